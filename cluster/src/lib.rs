//! Membership and failure detection for programs that run on several machines, and the timing of leader elections.
//!
//! ```text
//!                  your program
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
//! The two protocols are cores without I/O: state machines that take the time and an input, and return outputs. They
//! use no sockets, clocks, threads or random numbers of their own. So the simulator tests exactly the code that runs in
//! production.
//!
//! # Guarantees
//!
//! - **Views converge.** Members that can reach each other eventually see the same members with the same stamps, even
//!   if packets were lost, repeated or reordered.
//! - **Only a member itself can announce a new start.** Others may report its failure, but such a report is void for
//!   any later start.
//! - **A live member can refute its failure**, even with a wrong clock. After a partition, both sides find each other
//!   again.
//! - **Malformed packets are harmless.** They are counted and dropped. Without a cluster key, though, anyone who can
//!   reach the port can send valid packets, see [`keyring`].
//!
//! # Changes between two starts of a member
//!
//! | the member returns | result |
//! |---|---|
//! | with another address | it is the same member, because its id is the same |
//! | with another id at the same address | it is a new member, and the old one fails |
//! | without its disk, or with an old copy | it learns its last stamp from the others, takes a higher one, and reports [`Event::RolledBack`](swim::Event::RolledBack) |
//! | with its clock set back | its stamps continue from the one on its disk |
//! | with its clock ahead | the others accept its stamps, but do not adjust their clocks |
//! | with its clock more than ten years ahead | the others refuse its stamps and do not see it |
//! | twice, from a copy | both copies are reported as [`Event::Duplicate`](swim::Event::Duplicate) |
//!
//! # Limits
//!
//! - A failure detector can only suspect that a member is dead. Programs with a leader or a lock also need a majority
//!   vote.
//! - After a partition, each side first sees the members of the other as failed, until they have refuted it. That takes
//!   a round trip and a disk sync.
//! - Broadcasts and messages may be lost, and arrive in any order. Data that must arrive belongs in the metadata, or on
//!   one of the program's streams.
//! - The core stores nothing. The driver must save each new stamp of the member
//!   ([`Output::PersistStamp`](swim::Output::PersistStamp)).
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
