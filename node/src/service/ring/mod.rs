//! The ring keyspace (`/d`): each key has a few owners, and a majority of them reads and writes it without a leader.
//!
//! ```text
//! request ──> any node ──> an owner, which coordinates it ──> the other owners
//! ```
//!
//! [`Ring`] starts four parts, and passes each call of a client or a peer to the part that answers it:
//!
//! | part | task | its own state |
//! |---|---|---|
//! | `coordinator` | reads and writes keys for clients | the requests that are `running` |
//! | `repairer` | sends other owners the records that they have missed | `hints`, the last complete comparison |
//! | `mover` | copies and hands off slots when the layout changes | the progress of the moves |
//! | `planner` | proposes layouts, which the log keyspace commits | the members that are silent |
//!
//! All parts use `shared`: the other nodes, the `layouts`, this node's `replica` of the records, and the `throttle`.
//!
//! The rules are in the package `muster-ring-core`. This folder connects them to the network, the disk and the clock.

mod actors;
mod coordinator;
mod hints;
mod layouts;
mod list;
mod metrics;
mod mover;
mod planner;
mod repairer;
mod replica;
mod running;
mod scan;
mod service;
mod shared;
#[cfg(simulated)]
mod simulated;
mod throttle;
mod wire;

use std::time::Duration;

pub(crate) use list::Keys;
pub(crate) use scan::RingScan;
pub(crate) use service::{Ring, RunningRing};
#[cfg(simulated)]
pub use simulated::BrokenRule;
#[cfg(simulated)]
pub use simulated::SimulatedRing;
pub(crate) use wire::{Found, RING_STREAM, RingChange, RingError, RingRequest};

/// The owners of a key, unless the cluster has fewer nodes.
pub(crate) const COPIES: usize = 3;

/// How long another node may take to answer one request. The other owners are asked at the same time.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
