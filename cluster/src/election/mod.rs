//! Decides when a node campaigns to become the leader.
//!
//! The state machine has no sockets, clocks or threads. It follows the bully algorithm, in which the highest-ranked
//! live node wins, with two changes that make it safe under partitions:
//!
//! - The algorithm only chooses who campaigns, and when. The caller then runs a majority vote, as in Raft, so there is
//!   one leader per term.
//! - A node that outranks a working leader does not replace it.
//!
//! The [`Rank`] compares the log first, then the priority, then the id.
//!
//! ```text
//! election.handle(now, Input::LeaderHeard { leader, term });
//! while let Some(output) = election.poll() {
//!     match output {
//!         Output::Send { to, message } => transport.send(to, message.encode()),
//!         Output::Campaign => vote.campaign(),          // then Input::Won or Input::CampaignFailed
//!         Output::DropLease { dead } => vote.drop_lease(dead),
//!     }
//! }
//! timer.reset(election.next_deadline());                // then Input::Tick
//! ```
//!
//! The caller is responsible for discovering members, detecting failures and persisting terms.

mod bully;
mod config;
mod core;
mod electorate;
#[cfg(feature = "fuzzing")]
pub(crate) mod fuzz;
mod io;
mod message;
mod rank;
#[cfg(test)]
mod tests;
mod waits;

pub use core::Election;

pub use config::{Config, ConfigError};
pub use io::{Activity, Input, Output};
pub use message::{DecodeError, MAX_TERM, Message, Stance};
pub use rank::{LastLogPosition, Rank};
pub use waits::{ROUND_TRIPS_OF_SILENCE, ROUND_TRIPS_PER_VOTE, SYNCS_OF_SILENCE, SYNCS_PER_VOTE};
