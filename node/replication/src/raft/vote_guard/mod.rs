//! The vote guard decides whether this node may vote, acknowledge entries and lead. It withholds that while
//!
//! - the node's disk may have been rolled back to an earlier state,
//! - the node's log contradicts the leader's,
//! - another process runs with the node's id, or
//! - another cluster has replaced the node's cluster.
//!
//! Its exchange of reports also tells a node that it was removed, and the leader which disks are full. A node believes
//! that it was removed only if a majority of the voters says so.
//!
//! # Old disks
//!
//! A restored backup or an old disk image has forgotten votes and acknowledged entries, which only the other nodes can
//! detect. So each voter reports its durable state (incarnation, term and log index), and the other nodes store the
//! reports on their own disks.
//!
//! ```text
//!   before it votes:  Recall ---> every member that it reaches  "what do you remember of me?"
//!                            <--- PeerRecord                    the verdict: wait, vote, or rolled back
//!   each second:      Report ---> every other replica           "this is on my disk": kept there, in `witness`
//! ```
//!
//! - A report only contains what was fsynced: the gossip incarnation, the term of the vote, and the last committed
//!   entry. On an intact disk, none of these ever decreases.
//! - A node queries each peer before it first reports to that peer, so a response never reflects the node's current
//!   incarnation.
//!
//! [`core`] is the state machine, [`verdict`] has its rules, [`witness`] stores the reports, and [`driver`] connects
//! them to the network. If a majority of the disks was rolled back, the reports may be lost too. [`lineage`] then finds
//! the nodes that have committed more than the new leader has. [`ring`] extends the reports to the ring's files.

mod core;
mod driver;
mod lineage;
mod ring;
mod verdict;
mod witness;

pub use driver::VoteGuard;
pub(super) use driver::{Context, read_durable_state};
pub(super) use lineage::Lineage;
pub use verdict::{MemberHints, RegistryListing};
pub(super) use witness::Witness;
#[cfg(any(test, feature = "fuzzing"))]
pub(super) use witness::{fuzz_decode, sample_file};
