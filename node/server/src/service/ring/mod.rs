//! The ring keyspace (`/d`): each key has a few owners, and is read and written by a quorum of them, without a leader.
//!
//! ```text
//! request ──> any node ──> an owner, which coordinates it ──> the other owners
//! ```
//!
//! [`Ring`] starts four components, and routes each client or peer call to the one that handles it:
//!
//! | component | role | state |
//! |---|---|---|
//! | `requests::coordinator` | reads and writes keys for clients | the requests in progress (`running`) |
//! | `background::repairer` | sends other owners the records that they missed | `hints`, the last complete round |
//! | `background::mover` | copies and hands off slots when the layout changes | the progress of the moves |
//! | `background::planner` | proposes layouts, which the log keyspace commits | the unresponsive members |
//!
//! They all use `shared`: the peers, the `layouts`, this node's `replica` of the records, and the `throttle`.
//!
//! The protocol logic is in `muster-ring-core`. This module connects it to the network, the disk and the clock.

mod background;
mod hints;
mod metrics;
mod requests;
mod service;
mod shared;
#[cfg(simulated)]
mod simulated;
mod stopping;
mod wire;

use std::time::Duration;

pub use requests::list::{KeyPage, PageRequest};
pub(crate) use requests::scan::RingScan;
pub use service::Ring;
pub(crate) use service::{RingFingerprint, RunningRing};
#[cfg(simulated)]
pub use simulated::SimulatedRing;
pub(crate) use stopping::SurveyResponse;
pub(crate) use wire::RING_STREAM;
pub use wire::{KeyState, RingChange, RingError, RingRequest};

/// The replication factor: the number of owners per key, unless the cluster has fewer nodes.
pub const REPLICATION_FACTOR: usize = 3;

/// The timeout for one call to another node. Calls to different owners run concurrently.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
