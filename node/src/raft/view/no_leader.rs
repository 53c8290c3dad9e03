//! Explains to clients and operators why there is no leader.

use std::collections::BTreeSet;

use muster_cluster::election::Activity;
use uuid::Uuid;

use super::ClusterView;
use super::members::electorates;

impl ClusterView {
    /// Explains why a request did not reach a leader: there is none, or it did not respond.
    pub fn why_leader_unavailable(&self) -> String {
        let why = self.why_no_leader();
        match self.leader() {
            _ if self.raft_metrics().stopped.is_some() => why,
            Some(leader) => format!("{} leads and was not reached in time", self.name(leader)),
            None if *self.activity.borrow() == Activity::OthersFollow => why,
            None => format!("there is no leader: {why}"),
        }
    }

    /// Explains why there is no leader.
    pub fn why_no_leader(&self) -> String {
        // Start with the causes that lie in this node itself.
        if let Some(why) = self.raft_metrics().stopped {
            return format!("Raft has stopped on this node: {why}");
        }
        if self.is_full_before_join() {
            return self.why_disk_full();
        }
        if self.cluster_id().is_none() {
            return "this node has no cluster yet: it is waiting for one to be bootstrapped, or for a leader to admit it"
                .to_owned();
        }
        let eligibility = self.eligibility.borrow().clone();
        if let Some(why) = eligibility.why_barred() {
            return why;
        }

        let barred = self.disqualified_voters();
        let mut count = String::new();
        // Next, check whether enough voters are up and may vote. Prefer the voters that peers have reported, because
        // the membership may have changed while this node was down.
        let electorates = match eligibility.later_voters.clone() {
            Some(later) if eligibility.membership_index == self.membership_index() => vec![later],
            Some(_) | None => self.with_membership(|stored| electorates(stored.membership())),
        };
        // During a membership change, the new set of voters is checked last, so its count ends up in the message. That
        // is the number that operators expect.
        for voters in &electorates {
            let (live, dead): (Vec<Uuid>, Vec<Uuid>) = voters.iter().partition(|id| self.seen_alive(**id));
            let needed = voters.len() / 2 + 1;
            count = format!("{} of {} voters are alive, {needed} are needed", live.len(), voters.len());
            if live.len() < needed {
                let names = self.names(dead);
                let changing = if electorates.len() == 1 { "" } else { " while the voters are changing" };
                return format!("{count}{changing}; not seen: {names}");
            }
            let (unfit, able): (Vec<Uuid>, Vec<Uuid>) = live.into_iter().partition(|id| barred.contains(id));
            if able.len() < needed {
                let names = self.names(unfit);
                return format!(
                    "{count}, but only {} may vote: the disks may be old copies at {names} (see `/readyz` there)",
                    able.len()
                );
            }
        }
        if !eligibility.may_vote {
            return eligibility.why_no_vote();
        }

        // A quorum seems to be available, so report the state of the election.
        let doing = match *self.activity.borrow() {
            Activity::Idle => "this node does not vote and has not heard of a leader",
            Activity::Leading => "this node was the leader, but has lost contact with a quorum of the voters",
            Activity::Following => "the leader does not answer; an election follows",
            Activity::Listening => "waiting for a leader to be heard before an election begins",
            Activity::NoMajority => "this node cannot reach a majority of the voters on the peer port",
            Activity::OthersFollow => "other voters still follow the last leader, which this node cannot reach",
            Activity::Unanswered => "no other voter responds to this node's election messages",
            Activity::Pausing | Activity::Asking | Activity::Deferring | Activity::Campaigning => {
                "an election is in progress"
            }
        };
        if count.is_empty() { doing.to_owned() } else { format!("{doing} (by gossip, {count})") }
    }

    /// Returns the voters that are known to be disqualified from voting. This node only asks them while there is no
    /// leader.
    fn disqualified_voters(&self) -> BTreeSet<Uuid> {
        if self.leader().is_some() {
            return BTreeSet::new();
        }
        let eligibility = self.eligibility.borrow();
        let mut barred = eligibility.barred.clone();
        if eligibility.disqualification.is_some() {
            barred.insert(self.me);
        }
        barred
    }
}
