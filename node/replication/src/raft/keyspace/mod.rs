//! The operations of the log keyspace that need consensus: writes, linearizable reads and leases.
//!
//! Each of them works on any node. A follower forwards the operation to the leader.

mod backlog;
mod costly_writes;
mod key_expiry;
pub(super) mod leases;
mod log_clock;
pub(super) mod proposer;
pub(super) mod read_index;
mod renewal_window;
mod rounds;
