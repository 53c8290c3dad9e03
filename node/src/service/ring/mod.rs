//! The ring keyspace (`/d`): each key has a few owners, and a majority of them reads and writes it without a leader.
//!
//! ```text
//! request ──> any node ──> an owner, the coordinator ──> the other owners          request, coordinator, replica
//!
//! layout: which nodes own a key     committed by the log keyspace                   lead: proposes changes
//!                                   followed by every node                          layouts; fill: moves the records
//! records that an owner has missed                                                  hints, repair
//! the rate of moves and repairs                                                     throttle
//! keys of all nodes, in order                                                       list
//! counters for `/metrics`                                                           figures
//! ```
//!
//! The rules are in the package `muster-ring-core`. This folder connects them to the network, the disk and the clock.

mod actors;
mod coordinator;
mod figures;
mod fill;
mod hints;
mod layouts;
mod lead;
mod list;
mod repair;
mod replica;
mod request;
mod service;
#[cfg(simulated)]
mod simulated;
mod throttle;
mod wire;

use std::time::Duration;

pub(crate) use list::Keys;
use muster_cluster::world;
use muster_ring_core::record::timestamp;
pub(crate) use service::{Ring, RunningRing};
#[cfg(simulated)]
pub use simulated::BrokenRule;
#[cfg(simulated)]
pub use simulated::SimulatedRing;
pub(crate) use wire::{Change, Found, RING_STREAM, RingError, RingRequest};

/// The owners of a key, unless the cluster has fewer nodes.
pub(crate) const COPIES: usize = 3;

/// How long another node may take to answer one request. The other owners are asked at the same time.
const ANSWER: Duration = Duration::from_secs(2);

/// This machine's clock, as a timestamp.
fn clock() -> u64 {
    timestamp(world::wall_clock().as_millis() as u64)
}
