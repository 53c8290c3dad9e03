//! The rollback guard: a node whose disk went back in time must not vote, acknowledge entries or lead.
//!
//! A restored backup or an old image of a disk has forgotten votes and acknowledged entries. Only the other nodes can
//! tell. So each voter reports how far it has come, and the others keep that on their own disks.
//!
//! ```text
//!   before it votes:  Recall ---> every member that it reaches  "what do you remember of me?"
//!                            <--- PeerRecord                    the verdict: wait, vote, or rolled back
//!   each second:      Report ---> every other replica           "this is on my disk": kept there, in `witness`
//! ```
//!
//! - A report contains only what was synced: the stamp of the life, the term of the vote, the last committed entry. On
//!   an intact disk, none of these ever goes back.
//! - A node asks each peer before its first report there. So no answer speaks of the life that asks.
//!
//! [`core`] decides, [`verdict`] holds its rules, [`memory`] the file, and [`guard`] connects them to the network.

mod core;
mod disqualification;
mod guard;
mod memory;
mod verdict;

pub use disqualification::Disqualification;
pub use guard::Guard;
pub(super) use guard::{Context, held};
pub(super) use memory::{Mark, Memory};
#[cfg(any(test, feature = "fuzzing"))]
pub(super) use memory::{a_file, take_any};
pub use verdict::{Others, Registries};

pub use self::core::Eligibility;
