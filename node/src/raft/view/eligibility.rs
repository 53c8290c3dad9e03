//! Whether this node may vote and campaign. The rollback guard decides that, and the rest of the node reads it here.

use std::collections::BTreeSet;

use uuid::Uuid;

use super::disqualification::Disqualification;

/// Tells the operator how to restart a cluster from old copies of its disks.
pub(in crate::raft) const CONTINUE: &str = "stop all nodes, delete the file `witness` in each data directory, and \
                                            start them: the cluster continues with the older data";

/// Whether this node may vote and campaign, and if not, why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Eligibility {
    /// Whether the node grants votes and acknowledges entries.
    pub may_vote: bool,
    /// Whether the node also campaigns.
    pub may_campaign: bool,
    /// The reason why the node must not vote, if any.
    pub disqualification: Option<Disqualification>,
    /// A description of what the node is waiting for before it votes.
    pub(in crate::raft) waits_for: String,
    /// The other voters that are disqualified, according to their last responses. This node asks them while there is no
    /// leader.
    pub(in crate::raft) barred: BTreeSet<Uuid>,
    /// The voters of the newest membership that a peer has reported, if they differ from the voters in this node's log.
    pub(in crate::raft) later_voters: Option<BTreeSet<Uuid>>,
    /// The log index of this node's own membership when `later_voters` was determined.
    pub(in crate::raft) membership_index: Option<u64>,
    /// Whether too few voters remain for a quorum without this node and the `barred` voters.
    pub(in crate::raft) leaves_no_majority: bool,
    /// Whether the disk was rolled back and the cluster has a leader without this node, so that its data can be
    /// quarantined.
    pub replaceable: bool,
    /// Whether the node was removed from the cluster.
    pub removed: bool,
}

impl Default for Eligibility {
    fn default() -> Self {
        Self {
            may_vote: false,
            may_campaign: false,
            disqualification: None,
            waits_for: "this node has just started".to_owned(),
            barred: BTreeSet::new(),
            later_voters: None,
            membership_index: None,
            leaves_no_majority: false,
            replaceable: false,
            removed: false,
        }
    }
}

impl Eligibility {
    /// Explains why this node does not vote.
    pub(in crate::raft) fn why_no_vote(&self) -> String {
        self.why_barred().unwrap_or_else(|| self.waits_for.clone())
    }

    /// Explains why this node is disqualified from voting and what to do about it. Returns `None` if it is not.
    pub fn why_barred(&self) -> Option<String> {
        let disqualification = self.disqualification.as_ref()?;
        match disqualification {
            Disqualification::RolledBack(why) if self.leaves_no_majority => Some(format!(
                "the data dir is an old copy ({why}), and too few other voters may vote to elect a leader. If \
                 their disks are old copies too, {CONTINUE}"
            )),
            Disqualification::RolledBack(_) | Disqualification::Duplicate(_) | Disqualification::Replaced(_) => {
                Some(disqualification.to_string())
            }
        }
    }

    pub(in crate::raft) fn has_duplicate(&self) -> bool {
        matches!(self.disqualification, Some(Disqualification::Duplicate(_)))
    }
}
