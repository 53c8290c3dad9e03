//! Explains to clients and operators why there is no leader.

use std::collections::BTreeSet;
use std::time::Duration;

use muster_cluster::election::Activity;
use muster_store::storage::DELETED_FILES_ADVICE;
use uuid::Uuid;

use super::ClusterView;
use super::eligibility::CONFLICTING_LOGS;
use super::members::voter_sets;

/// Gossip suspects a silent node within this time, unless other nodes still reach it.
const SUSPICION_DELAY: Duration = Duration::from_secs(3);

impl ClusterView {
    /// Explains why a request did not reach a leader: either no leader is known, or the leader did not respond.
    pub fn leader_unavailable_reason(&self) -> String {
        let why = self.no_leader_reason();
        match self.leader() {
            _ if self.raft_metrics().stopped.is_some() => why,
            Some(leader) => format!("timed out waiting for the leader {}", self.name(leader)),
            None if *self.activity.borrow() == Activity::OthersFollow => why,
            None => format!("there is no leader: {why}"),
        }
    }

    /// Explains why there is no leader.
    pub fn no_leader_reason(&self) -> String {
        // Check for local causes first.
        if let Some(why) = self.raft_metrics().stopped {
            // The error advises a restart, which would destroy the deleted files.
            let why =
                if self.has_deleted_files() { format!("its files were deleted; {DELETED_FILES_ADVICE}") } else { why };
            return format!("Raft has stopped on this node: {why}");
        }
        if self.is_disk_too_full_to_join() {
            return self.disk_full_message();
        }
        if self.cluster_id().is_none() {
            return "this node has no cluster yet: it is waiting for one to be bootstrapped, or for a leader to admit it"
                .to_owned();
        }
        let eligibility = self.eligibility.borrow().clone();
        if let Some(why) = eligibility.disqualification_message() {
            return why;
        }
        if eligibility.is_deadlocked {
            return CONFLICTING_LOGS.to_owned();
        }

        let barred = self.disqualified_voters();
        let mut count = String::new();
        // Next, check whether enough voters are up and may vote.
        let electorates = self.latest_voter_sets();
        // During a membership change, there are two sets of voters. The new set comes last, so `count` ends up
        // describing the new voters, which is what operators expect to see.
        for voters in &electorates {
            let (live, dead): (Vec<Uuid>, Vec<Uuid>) = voters.iter().partition(|id| self.appears_alive(**id));
            let needed = voters.len() / 2 + 1;
            count = format!("{} of {} voters are up, {needed} are needed", live.len(), voters.len());
            if live.len() < needed {
                let names = self.format_names(dead);
                let changing = if electorates.len() == 1 { "" } else { " while the voters are changing" };
                return format!("{count}{changing}; not seen: {names}");
            }
            let (unfit, able): (Vec<Uuid>, Vec<Uuid>) = live.into_iter().partition(|id| barred.contains(id));
            if able.len() < needed {
                let names = self.format_names(unfit);
                return format!(
                    "{count}, but only {} may vote: the disks of {names} may be old copies (check their `/readyz`)",
                    able.len()
                );
            }
        }
        if !eligibility.may_vote {
            return eligibility.not_voting_reason();
        }

        let last_leader = self.leadership.borrow().leader;
        if let Some(leader) = last_leader.filter(|id| *id != self.me && self.appears_alive(*id))
            && self.time_without_leader() > SUSPICION_DELAY
        {
            return format!(
                "the last leader, {}, is running, but this node does not hear from it; the link between them may be broken",
                self.name(leader)
            );
        }

        // A quorum seems to be available, so report the state of the election.
        let doing = match *self.activity.borrow() {
            Activity::Idle => "this node is not a voter and does not know a leader",
            Activity::Leading => "this node was the leader, but has lost contact with a quorum of the voters",
            Activity::Following => "the leader is not responding; an election will start soon",
            Activity::Listening => "waiting to hear from a leader before starting an election",
            Activity::NoMajority => "this node cannot reach a majority of the voters on the peer port",
            Activity::OthersFollow => "other voters still follow the last leader, which this node cannot reach",
            Activity::Unanswered => "no other voter responds to this node's election messages",
            Activity::Pausing | Activity::Asking | Activity::Deferring | Activity::Campaigning => {
                "an election is in progress"
            }
        };
        if count.is_empty() { doing.to_owned() } else { format!("{doing} (according to gossip, {count})") }
    }

    /// Returns whether a rollback has left no quorum of eligible voters that share one history.
    pub fn needs_recovery(&self) -> bool {
        let has_leader = self.leader().is_some();
        let eligibility = self.eligibility.borrow();
        eligibility.needs_recovery() || (eligibility.is_deadlocked && !has_leader)
    }

    /// Returns whether too few voters appear to be up for a quorum.
    pub fn sees_too_few_voters(&self) -> bool {
        let count_up = |voters: &BTreeSet<Uuid>| voters.iter().filter(|id| self.appears_alive(**id)).count();
        self.latest_voter_sets().iter().any(|voters| count_up(voters) <= voters.len() / 2)
    }

    /// Prefers the voters that peers have reported, because the membership may have changed while this node was down.
    fn latest_voter_sets(&self) -> Vec<BTreeSet<Uuid>> {
        let eligibility = self.eligibility.borrow().clone();
        match eligibility.newer_voters {
            Some(later) if eligibility.membership_index == self.membership_index() => vec![later],
            Some(_) | None => self.with_membership(|stored| voter_sets(stored.membership())),
        }
    }

    /// Returns the voters that are known to be disqualified from voting. This node only queries the other voters for
    /// their eligibility while there is no leader.
    fn disqualified_voters(&self) -> BTreeSet<Uuid> {
        if self.leader().is_some() {
            return BTreeSet::new();
        }
        let eligibility = self.eligibility.borrow();
        let mut barred = eligibility.disqualified_voters.clone();
        if eligibility.disqualification.is_some() {
            barred.insert(self.me);
        }
        barred
    }
}
