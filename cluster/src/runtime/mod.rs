//! The tokio driver: runs a [`Swim`](crate::swim::Swim) core on real sockets.
//!
//! ```text
//!   Cluster (a cheap handle) --commands--> driver task <--datagrams--> UDP
//!        ^  watch: View                      | runs the Swim core
//!        +- broadcast: Event ----------------+  ^ frames
//!                                               |
//!   open_stream --dial--> PeerStream          exchange tasks
//!   IncomingStream <------- accept task <------- TCP, on the same port
//! ```
//!
//! One task owns the core, so it needs no lock. Every stream begins with a preface, in which both sides agree on the
//! identities, the purpose and the protocol version. Streams of kinds 0 to 15 belong to the membership. Kinds 16 to 255
//! are for the application.
//!
//! The caller binds the two sockets. If the cluster has keys, the core encrypts datagrams, and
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
    pub(crate) use super::streams::sealed::fuzz::{head as stream_head, records as stream_records};
    pub(crate) use super::timestamp::fuzz as timestamp;
}

pub use cluster::{Cluster, LeaveError, RequestError, StartError, Stopped, View};
pub use counters::Metrics;
pub use options::{Limits, Options};
pub use seeds::BadSeed;
pub use streams::accept::IncomingStream;
pub use streams::dial::{OpenError, Peer, Step};
pub use streams::stream::{PeerReader, PeerStream, PeerWriter};
pub use timestamp::{TimestampFile, TimestampStore};
