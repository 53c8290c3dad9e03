//! The tokio driver, which runs a [`Swim`](crate::swim::Swim) state machine on real sockets.
//!
//! ```text
//!   Cluster (a cheap handle) --commands--> driver task <--datagrams--> UDP
//!        ^  watch: View                      | owns the Swim state machine
//!        +- broadcast: Event ----------------+  ^ frames
//!                                               |
//!   open_stream --dial--> PeerStream          exchange tasks
//!   IncomingStream <------- accept task <------- TCP, on the same port
//! ```
//!
//! A single task owns the state machine, so no lock is needed. Every stream begins with a preface, in which both sides
//! agree on their identities, the stream's purpose and the protocol version. Stream kinds 0 to 15 are reserved for the
//! membership protocol, and kinds 16 to 255 are for the application.
//!
//! The caller binds the two sockets. If the cluster has keys, the state machine encrypts datagrams, and
//! `streams::sealed` encrypts streams.

mod clock;
mod cluster;
mod counters;
mod driver;
mod options;
mod reporter;
mod seeds;
mod streams;
mod timestamp;

/// The fuzzers' entry points, see [`crate::fuzz`].
#[cfg(feature = "fuzzing")]
pub(crate) mod fuzz {
    pub(crate) use super::streams::sealed::fuzz::{fuzz_stream_handshake, fuzz_stream_records};
    pub(crate) use super::timestamp::fuzz_timestamp_file;
}

pub use cluster::{Cluster, LeaveError, RequestError, StartError, Stopped, View};
pub use counters::Metrics;
pub use options::{AddressFilter, Limits, Options};
pub use seeds::BadSeed;
pub use streams::accept::IncomingStream;
pub use streams::dial::{OpenError, Peer, Step};
pub use streams::stream::{PeerReader, PeerStream, PeerWriter};
pub use timestamp::{TimestampFile, TimestampStore};
