//! Counts the votes that are refused to a campaign, so that the next one begins as soon as this one is lost.
//!
//! # Workaround for openraft 0.10.2
//!
//! openraft counts the granted votes only. A candidate that a majority has refused waits for the end of its election
//! time-out, and no API or metric tells that it has lost. <https://github.com/databendlabs/openraft/issues/357> asked
//! for that, and was closed with a longer wait after a refusal for an older log. A callback or a metric for a lost
//! election would make this file unnecessary.
//!
//! All answers pass through our network adapter, which reports the refusals here. They are a hint: they only decide how
//! soon the next try begins.

use std::collections::BTreeSet;

use tokio::sync::mpsc;
use tokio::time::Instant;
use uuid::Uuid;

/// Refusals that wait to be counted. Further ones are dropped, and the campaign ends with its time-out.
pub(super) const QUEUE: usize = 256;

/// The two rounds of a campaign.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Round {
    /// The pre-vote, which binds no voter.
    PreVote,
    /// The vote itself.
    Vote,
}

/// A voter that did not grant its vote, because it refused or could not be reached.
#[derive(Debug, Clone, Copy)]
pub(crate) struct VoteRefusal {
    pub(crate) round: Round,
    pub(crate) by: Uuid,
    /// When the candidate asked for it.
    pub(crate) asked: Instant,
}

/// Takes the reports of the network adapter.
pub(crate) type VoteRefusals = mpsc::Sender<VoteRefusal>;

/// The refusals of one campaign.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    began: Option<Instant>,
    refused: BTreeSet<(Round, Uuid)>,
}

impl Tally {
    /// Begins a campaign. Earlier refusals do not count. Voters out of reach count as refusals; if one comes back and
    /// grants its vote, openraft counts it.
    pub(crate) fn begin(&mut self, now: Instant, out_of_reach: &BTreeSet<Uuid>) {
        self.began = Some(now);
        self.refused = out_of_reach.iter().flat_map(|by| [(Round::PreVote, *by), (Round::Vote, *by)]).collect();
    }

    /// Counts a refusal. Returns true once, when the remaining voters are no majority any more.
    pub(crate) fn refuse(&mut self, refused: VoteRefusal, voters: &BTreeSet<Uuid>, majority: usize) -> bool {
        if self.began.is_none_or(|began| refused.asked < began) || !voters.contains(&refused.by) {
            return false;
        }
        self.refused.insert((refused.round, refused.by));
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
        let mut tally = Tally::default();
        let refused = |round, by, asked| VoteRefusal { round, by: Uuid::from_u128(by), asked };
        assert!(!tally.refuse(refused(Round::PreVote, 1, began), &voters, 3), "nothing runs");
        let before = Instant::now();
        let began = before + std::time::Duration::from_millis(1);
        tally.begin(began, &BTreeSet::new());
        assert!(!tally.refuse(refused(Round::PreVote, 1, before), &voters, 3), "of an earlier campaign");
        assert!(!tally.refuse(refused(Round::PreVote, 1, began), &voters, 3));
        assert!(!tally.refuse(refused(Round::PreVote, 1, began), &voters, 3), "the same voter again");
        assert!(!tally.refuse(refused(Round::PreVote, 9, began), &voters, 3), "no voter");
        assert!(!tally.refuse(refused(Round::PreVote, 2, began), &voters, 3), "three of five are left");
        assert!(!tally.refuse(refused(Round::Vote, 3, began), &voters, 3), "the other round");
        assert!(tally.refuse(refused(Round::PreVote, 4, began), &voters, 3));
        assert!(!tally.refuse(refused(Round::PreVote, 5, began), &voters, 3), "it is said once");
        tally.begin(began, &BTreeSet::from([Uuid::from_u128(5)]));
        assert!(!tally.refuse(refused(Round::PreVote, 1, began), &voters, 3));
        assert!(tally.refuse(refused(Round::PreVote, 2, began), &voters, 3), "one more is out of reach");
    }
}
