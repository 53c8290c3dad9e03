//! The vote that the simulated nodes run: that of Raft, with pre-vote, leases and the comparison of logs.
//!
//! Each append carries the whole log. A vote can be given a flaw, to show that the checks detect it.

use std::collections::BTreeSet;

use muster_cluster::election::LastLogPosition;
use muster_cluster::time::Mono;

/// A defect of the vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flaw {
    None,
    /// A single vote counts as a majority.
    OneVoteWins,
    /// Voters do not compare logs.
    IgnoresLogs,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Ballot {
    /// `real` is false in a pre-vote.
    Ask {
        real: bool,
        campaign: u64,
        term: u64,
        last: LastLogPosition,
    },
    Reply {
        real: bool,
        campaign: u64,
        term: u64,
        granted: bool,
    },
    Append {
        term: u64,
        log: Vec<u64>,
    },
    Appended {
        term: u64,
        len: usize,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    Follower,
    Candidate { real: bool, campaign: u64, votes: BTreeSet<usize> },
    Leader { acks: BTreeSet<usize>, at: usize, reported: bool },
}

/// The state that survives a crash.
#[derive(Clone, Debug, Default)]
pub(crate) struct Disk {
    pub(crate) term: u64,
    pub(crate) voted: Option<usize>,
    /// The term of each entry.
    pub(crate) log: Vec<u64>,
}

impl Disk {
    pub(crate) fn last(&self) -> LastLogPosition {
        LastLogPosition { term: self.log.last().copied().unwrap_or(0), index: self.log.len() as u64 }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Voter {
    pub(crate) disk: Disk,
    pub(crate) role: Role,
    /// The voter grants no vote before this time.
    pub(crate) lease: Mono,
    appended_in: u64,
}

impl Voter {
    pub(crate) fn new(disk: Disk, lease: Mono) -> Self {
        Self { disk, role: Role::Follower, lease, appended_in: 0 }
    }

    pub(crate) fn leads(&self) -> bool {
        matches!(self.role, Role::Leader { .. })
    }

    /// Adopts a higher term. Returns whether the voter led until now.
    pub(crate) fn observe(&mut self, term: u64) -> bool {
        if term <= self.disk.term {
            return false;
        }
        self.disk.term = term;
        self.disk.voted = None;
        let led = self.leads();
        self.role = Role::Follower;
        led
    }

    /// Decides on a request for a vote.
    pub(crate) fn grants(
        &mut self,
        now: Mono,
        from: usize,
        real: bool,
        term: u64,
        last: LastLogPosition,
        flaw: Flaw,
    ) -> bool {
        let is_fresh = last >= self.disk.last() || flaw == Flaw::IgnoresLogs;
        if now < self.lease || self.leads() || !is_fresh {
            return false;
        }
        if !real {
            return term > self.disk.term;
        }
        self.observe(term);
        let is_free = term == self.disk.term && self.disk.voted.is_none_or(|other| other == from);
        if is_free {
            self.disk.voted = Some(from);
        }
        is_free
    }

    /// Handles the log of a leader. Returns whether the leader's term is current.
    pub(crate) fn append(&mut self, lease: Mono, term: u64, log: Vec<u64>) -> bool {
        if term < self.disk.term {
            return false;
        }
        self.observe(term);
        self.role = Role::Follower;
        self.lease = lease;
        // In one term the log only grows, so a shorter one arrived late.
        if term > self.appended_in || log.len() > self.disk.log.len() {
            self.disk.log = log;
            self.appended_in = term;
        }
        true
    }
}
