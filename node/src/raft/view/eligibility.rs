//! Whether this node may vote and campaign. The rollback guard makes the decision, and publishes it as an
//! [`Eligibility`].

use std::collections::BTreeSet;

use uuid::Uuid;

use super::disqualification::Disqualification;

/// Tells the operator how to restart a cluster from old copies of its disks.
pub(in crate::raft) const RESTART_FROM_OLD_DISKS_HINT: &str = "stop all nodes, delete the file `witness` in each \
    data directory, and start them: the cluster continues with the older data";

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
    pub(in crate::raft) wait_reason: String,
    /// The other voters that are disqualified, according to their last responses. This node asks them while there is no
    /// leader.
    pub(in crate::raft) disqualified_voters: BTreeSet<Uuid>,
    /// The voters of the newest membership that a peer has reported, if they differ from the voters in this node's log.
    pub(in crate::raft) newer_voters: Option<BTreeSet<Uuid>>,
    /// The log index of this node's own membership when `newer_voters` was determined.
    pub(in crate::raft) membership_index: Option<u64>,
    /// Whether too few voters remain for a quorum without this node and the `disqualified_voters`.
    pub(in crate::raft) too_few_eligible_voters: bool,
    /// Whether the disk was rolled back and the cluster has a leader without this node, so that its data can be
    /// quarantined.
    pub may_quarantine_data: bool,
    /// Whether the node was removed from the cluster.
    pub removed: bool,
}

impl Default for Eligibility {
    fn default() -> Self {
        Self {
            may_vote: false,
            may_campaign: false,
            disqualification: None,
            wait_reason: "this node has just started".to_owned(),
            disqualified_voters: BTreeSet::new(),
            newer_voters: None,
            membership_index: None,
            too_few_eligible_voters: false,
            may_quarantine_data: false,
            removed: false,
        }
    }
}

impl Eligibility {
    /// Explains why this node does not vote.
    pub(in crate::raft) fn not_voting_reason(&self) -> String {
        self.disqualification_message().unwrap_or_else(|| self.wait_reason.clone())
    }

    /// Explains why this node is disqualified from voting and what to do about it. Returns `None` if the node is not
    /// disqualified.
    pub fn disqualification_message(&self) -> Option<String> {
        let disqualification = self.disqualification.as_ref()?;
        match disqualification {
            Disqualification::RolledBack(why) if self.too_few_eligible_voters => Some(format!(
                "the data dir is an old copy ({why}), and too few other voters are eligible to elect a leader. If \
                 their disks are old copies too, {RESTART_FROM_OLD_DISKS_HINT}"
            )),
            Disqualification::RolledBack(_) | Disqualification::Duplicate(_) | Disqualification::Replaced(_) => {
                Some(disqualification.to_string())
            }
        }
    }

    pub(in crate::raft) fn has_duplicate_id(&self) -> bool {
        matches!(self.disqualification, Some(Disqualification::Duplicate(_)))
    }
}
