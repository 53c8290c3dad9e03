//! Whether this node may vote and campaign. The vote guard makes the decision, and publishes it as an
//! [`Eligibility`].

use std::collections::BTreeSet;

use muster_doctor::RESTORED_DISKS_ADVICE;
use muster_store::datadir::identity::Takeover;
use muster_store::model::ReadError;
use muster_store::ring::RingProgress;
use uuid::Uuid;

use super::disqualification::Disqualification;

/// Explains [`Eligibility::is_deadlocked`].
pub(in crate::raft) const CONFLICTING_LOGS: &str =
    "the logs of the voters contradict each other because a disk was rolled back, and no quorum shares one history";

/// Whether this node may vote and campaign, and if not, why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Eligibility {
    /// Whether the node grants votes and acknowledges entries.
    pub(crate) may_vote: bool,
    /// Whether the node also campaigns.
    pub(crate) may_campaign: bool,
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
    /// Whether too few voters remain for a quorum without this node and the voters that need a rebuild.
    pub(in crate::raft) too_few_eligible_voters: bool,
    /// Whether the logs of the eligible voters conflict in such a way that no leader can commit.
    pub(in crate::raft) is_deadlocked: bool,
    /// The leader according to the peers' last responses. A disqualified node does not hear from the leader otherwise.
    pub reported_leader: Option<Uuid>,
    /// The highest term among the other voters that know their term to be current.
    pub(in crate::raft) current_peer_term: Option<u64>,
    /// Whether the reachable peers have had their chance to prove that this node's ring files are an old copy.
    pub(crate) has_asked_about_ring: bool,
    /// Whether this node has opened its ring files, without which the peers' reports prove nothing.
    pub(in crate::raft) has_opened_ring: bool,
    /// A peer's report that proves this node's ring files to be an old copy.
    pub(in crate::raft) lost_ring_progress: Option<RingProgress>,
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
            is_deadlocked: false,
            reported_leader: None,
            current_peer_term: None,
            has_asked_about_ring: false,
            has_opened_ring: false,
            lost_ring_progress: None,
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
        if self.needs_recovery() {
            return Some(format!(
                "{disqualification}. But too few voters are eligible to elect a leader. {RESTORED_DISKS_ADVICE}"
            ));
        }
        Some(disqualification.to_string())
    }

    /// Returns the takeover that has fenced this node, if any.
    pub fn takeover(&self) -> Option<&Takeover> {
        if let Some(Disqualification::Replaced(takeover)) = &self.disqualification { Some(takeover) } else { None }
    }

    /// Fails if this node is fenced. The clients of an accidental cluster are not sent to the older one, whose revisions
    /// do not continue theirs.
    pub fn check_not_fenced(&self) -> Result<(), ReadError> {
        match &self.disqualification {
            Some(accident @ Disqualification::Replaced(Takeover { is_accident: true, .. })) => {
                Err(ReadError::NotReady(accident.to_string()))
            }
            Some(Disqualification::Replaced(takeover)) => Err(ReadError::Fenced(takeover.successor)),
            Some(_) | None => Ok(()),
        }
    }

    /// Whether this node can only return to the cluster by rebuilding itself.
    pub(crate) fn needs_rebuild(&self) -> bool {
        matches!(self.disqualification, Some(Disqualification::RolledBack(_) | Disqualification::Diverged(_)))
    }

    /// Whether this node needs a rebuild, but no leader can be elected to permit it.
    pub(in crate::raft) fn needs_recovery(&self) -> bool {
        self.needs_rebuild() && self.too_few_eligible_voters
    }

    pub(in crate::raft) fn has_duplicate_id(&self) -> bool {
        matches!(self.disqualification, Some(Disqualification::Duplicate(_)))
    }
}
