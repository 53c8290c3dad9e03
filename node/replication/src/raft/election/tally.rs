//! Counts the refused votes of a campaign, so that the next campaign can start as soon as the current campaign is lost.
//!
//! # Workaround for openraft 0.10.2
//!
//! openraft only counts granted votes. A candidate that a majority has refused waits out its election timeout, and no
//! API or metric reveals that it has lost. <https://github.com/databendlabs/openraft/issues/357> asked for such a
//! signal, and was closed by adding a longer wait after a refusal due to a stale log. A callback or a metric for a lost
//! election would make this file unnecessary.
//!
//! All responses pass through our network adapter, which reports the refusals here. The refusals are only a hint that
//! decides how soon the next campaign starts.

use std::collections::BTreeSet;

use tokio::sync::mpsc;
use tokio::time::Instant;
use uuid::Uuid;

/// The capacity of the queue of refusals. When it is full, refusals are dropped and the campaign ends by timeout.
pub(in crate::raft) const REFUSAL_QUEUE_CAPACITY: usize = 256;

/// The two rounds of a campaign.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum VoteRound {
    /// The pre-vote, which only asks whether a node would grant its vote.
    PreVote,
    /// The vote itself.
    Vote,
}

/// A voter that did not grant its vote, because it refused or could not be reached.
#[derive(Debug, Clone, Copy)]
pub(crate) struct VoteRefusal {
    pub(crate) round: VoteRound,
    pub(crate) voter: Uuid,
    /// When the candidate sent the request.
    pub(crate) requested_at: Instant,
}

/// The channel on which the network adapter reports refusals.
pub(crate) type VoteRefusals = mpsc::Sender<VoteRefusal>;

/// The refusals of one campaign.
#[derive(Debug, Default)]
pub(crate) struct RefusalTally {
    began: Option<Instant>,
    refused: BTreeSet<(VoteRound, Uuid)>,
}

impl RefusalTally {
    /// Starts counting the refusals of a new campaign. The voters in `out_of_reach` count as refusals from the start.
    /// If one of them returns and grants its vote, openraft still counts that vote.
    pub(crate) fn start_campaign(&mut self, now: Instant, out_of_reach: &BTreeSet<Uuid>) {
        self.began = Some(now);
        self.refused = out_of_reach.iter().flat_map(|by| [(VoteRound::PreVote, *by), (VoteRound::Vote, *by)]).collect();
    }

    /// Counts a refusal. Returns true exactly once, when the remaining voters can no longer form a quorum.
    pub(crate) fn record_refusal(&mut self, refused: VoteRefusal, voters: &BTreeSet<Uuid>, majority: usize) -> bool {
        if self.began.is_none_or(|began| refused.requested_at < began) || !voters.contains(&refused.voter) {
            return false;
        }
        self.refused.insert((refused.round, refused.voter));
        let refusals = self.refused.iter().filter(|(round, by)| *round == refused.round && voters.contains(by)).count();
        let lost = voters.len() - refusals < majority;
        if lost {
            self.began = None;
        }
        lost
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_campaign_is_lost_when_no_majority_is_left() {
        let voters: BTreeSet<Uuid> = (1..=5).map(Uuid::from_u128).collect();
        let began = Instant::now();
        let mut tally = RefusalTally::default();
        let refused = |round, by, asked| VoteRefusal { round, voter: Uuid::from_u128(by), requested_at: asked };
        assert!(!tally.record_refusal(refused(VoteRound::PreVote, 1, began), &voters, 3), "nothing runs");
        let before = Instant::now();
        let began = before + std::time::Duration::from_millis(1);
        tally.start_campaign(began, &BTreeSet::new());
        assert!(!tally.record_refusal(refused(VoteRound::PreVote, 1, before), &voters, 3), "of an earlier campaign");
        assert!(!tally.record_refusal(refused(VoteRound::PreVote, 1, began), &voters, 3));
        assert!(!tally.record_refusal(refused(VoteRound::PreVote, 1, began), &voters, 3), "the same voter again");
        assert!(!tally.record_refusal(refused(VoteRound::PreVote, 9, began), &voters, 3), "no voter");
        assert!(!tally.record_refusal(refused(VoteRound::PreVote, 2, began), &voters, 3), "three of five are left");
        assert!(!tally.record_refusal(refused(VoteRound::Vote, 3, began), &voters, 3), "the other round");
        assert!(tally.record_refusal(refused(VoteRound::PreVote, 4, began), &voters, 3));
        assert!(!tally.record_refusal(refused(VoteRound::PreVote, 5, began), &voters, 3), "it is said once");
        tally.start_campaign(began, &BTreeSet::from([Uuid::from_u128(5)]));
        assert!(!tally.record_refusal(refused(VoteRound::PreVote, 1, began), &voters, 3));
        assert!(tally.record_refusal(refused(VoteRound::PreVote, 2, began), &voters, 3), "one more is out of reach");
    }
}
