//! Reasons why a node must not vote.

use std::fmt;

/// A reason why a node must not vote. The texts are for people.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Disqualification {
    /// Two nodes run under its identity. Neither votes while both run.
    Duplicate(String),
    /// Its disk was rolled back to an earlier state.
    RolledBack(String),
    /// Another cluster replaced its own, in a recovery from one disk.
    Replaced(String),
}

impl fmt::Display for Disqualification {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Duplicate(why) => write!(
                f,
                "two nodes run under this node's identity ({why}): stop the one whose data dir is a copy; neither \
                 votes while both run"
            ),
            Self::RolledBack(why) => write!(
                f,
                "the data dir is an old copy ({why}): this node does not vote. Once another node leads, it sets the \
                 data aside and rejoins as a new node"
            ),
            Self::Replaced(why) => write!(
                f,
                "{why}. This disk does not belong to the new cluster, so this node does not vote. Start this machine \
                 with an empty data dir, and keep this one until you are sure that you need nothing in it. If that \
                 was a mistake, stop the nodes of the new cluster, then restart those of this one"
            ),
        }
    }
}
