//! Gossip-based membership and failure detection (SWIM with Lifeguard), and a bully algorithm that decides which node
//! campaigns in a leader election.
//!
//! ```text
//!                  your application
//!      events, members |  ^ broadcasts, messages, metadata
//!   +------------------v--+-------------------------------+
//!   | runtime: the driver, with UDP, TCP and timers       |   or a simulator
//!   +------------------+--^-------------------------------+
//!               Input  |  |  Output
//!   +------------------v--+---------------+  +------------+
//!   | swim: the members and their states  |  | election   |
//!   +-------------------------------------+  +------------+
//! ```
//!
//! Both protocols are sans-IO state machines, which take the current time and an input, and return outputs. They have
//! no sockets, clocks, threads or randomness of their own, so the simulator tests exactly the code that runs in
//! production. Incarnation numbers are timestamps from a hybrid logical clock (HLC).
//!
//! # Guarantees
//!
//! - **Views converge.** Members that can reach each other eventually see the same members with the same timestamps,
//!   even if packets were lost, repeated or reordered.
//! - **Only a member itself can announce a new incarnation.** Others may report its failure, but that report has no
//!   effect on a later incarnation.
//! - **A live member can refute its failure**, even with a wrong clock. After a partition, both sides find each other
//!   again.
//! - **Malformed packets are harmless.** They are counted and dropped. Without a cluster key, though, anyone who can
//!   reach the port can send valid packets, see [`keyring`].
//!
//! # What happens when a member restarts
//!
//! | the member returns | result |
//! |---|---|
//! | with another address | it is the same member, because its id is the same |
//! | with another id at the same address | it is a new member, and the old one fails |
//! | without its disk, or with an old copy | it outranks its old incarnation and reports [`Event::RolledBack`](swim::Event::RolledBack) |
//! | with its clock set back | its timestamps continue from the one on its disk |
//! | with its clock ahead | the others accept its timestamps, but do not adjust their clocks |
//! | with its clock more than ten years ahead | the others refuse its timestamps and do not see it |
//! | twice, from a copy | both copies are reported as [`Event::Duplicate`](swim::Event::Duplicate) |
//!
//! # Limits
//!
//! - A failure detector can only suspect that a member is dead. Leader election and locks also need a quorum.
//! - After a partition, each side first sees the members of the other as failed, until they have refuted it. That takes
//!   a round trip and an fsync.
//! - Broadcasts and messages may be lost, and arrive in any order. Data that must arrive belongs in the metadata, or on
//!   one of the application's streams.
//! - The state machine stores nothing. The driver must persist each new timestamp of the member
//!   ([`Output::PersistTimestamp`](swim::Output::PersistTimestamp)).
//!
//! Start reading at [`swim`]. `docs/internals/wire.md` describes the wire format.

pub mod election;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzz;
pub mod keyring;
#[cfg(feature = "runtime")]
pub mod runtime;
#[cfg(feature = "sim")]
pub mod sim;
pub mod swim;
pub mod time;
#[cfg(feature = "runtime")]
pub mod world;
