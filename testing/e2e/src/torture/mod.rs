//! Tries to break Muster's promise: an acknowledged write is never lost.
//!
//! ```text
//! Plan ──> World: machines on a switch, a node on each    Worker: clients, driven by a seeded Script ──> Recorder
//!            └─ faults/, in a random order from the seed  watch: which nodes claim to lead ──────────────────┘
//!                                                                                         Record ──> checkers/
//! ```

mod caches;
pub mod client;
mod counter;
pub(crate) mod filler;
mod final_status;
mod grpc_transport;
mod python;
mod replay;
pub(crate) mod ring_client;
mod run;
mod semaphore;
mod transport;
mod watch;
pub mod world;

pub use run::{Plan, Report, run};
pub use world::World;
