//! Reasons why a node must not vote.

use std::fmt;

use muster_doctor::{FENCED_ADVICE, LOST_DISK_ADVICE};
use muster_store::datadir::identity::Takeover;

/// A reason why a node must not vote. The strings are human-readable explanations.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Disqualification {
    /// Two nodes are running with the same id. Neither votes while both are running.
    Duplicate(String),
    /// The node's disk was rolled back to an earlier state.
    RolledBack(String),
    /// The node has committed entries that the leader lacks, because a majority of the disks was rolled back.
    Diverged(String),
    /// The node's cluster was replaced by another cluster in a recovery or a restore, or was bootstrapped by accident, so
    /// the node is fenced.
    Replaced(Takeover),
}

impl fmt::Display for Disqualification {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Duplicate(why) => write!(
                f,
                "two nodes are running with this node's id ({why}): stop the node whose data directory is a copy; \
                 neither node votes while both are running"
            ),
            Self::RolledBack(why) => write!(
                f,
                "the data dir is an old copy ({why}): this node does not vote. Once the leader permits it, it \
                 quarantines the data and rejoins as a new node"
            ),
            Self::Diverged(why) => write!(
                f,
                "the data dir holds writes that the cluster lacks ({why}), probably because other nodes were restored \
                 from older copies: this node serves no data and does not vote. Once the leader permits it, it \
                 quarantines the data and rejoins as a new node"
            ),
            Self::Replaced(Takeover { successor, address, is_accident: true, .. }) => write!(
                f,
                "this node is fenced, because it started without data and bootstrapped a second cluster: the older \
                 cluster {successor}, which has a node at {address}, lists a member with this node's name and \
                 address. It serves no data, and deletes none. {LOST_DISK_ADVICE}"
            ),
            Self::Replaced(Takeover { successor, address, .. }) => write!(
                f,
                "this node is fenced, because cluster {successor}, which has a node at {address}, has replaced its \
                 cluster. It serves no data, and deletes none. {FENCED_ADVICE}"
            ),
        }
    }
}
