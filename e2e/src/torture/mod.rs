//! Tries to break Muster's promise: an acknowledged write is never lost.
//!
//! ```text
//! Plan ──> World: machines on a switch, a node on each    Worker: clients, driven by a seeded Script ──> Recorder
//!            └─ faults/, in a random order from the seed  watch: which nodes claim to lead ──────────────────┘
//!                                                                                         Record ──> judges/
//! ```

pub(crate) mod ballast;
pub mod client;
pub mod coordination;
mod door;
mod grpc_door;
pub mod impatient;
pub mod operation;
pub mod record;
mod replay;
pub mod ring;
pub(crate) mod ring_client;
mod run;
pub mod script;
mod standing;
mod watch;
pub mod world;

pub use client::Control;
pub use run::{Plan, Report, run};
pub use world::World;
