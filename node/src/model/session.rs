//! How the state recognises a retried write of a session (see [`muster_api::session`]).
//!
//! The state remembers the outcomes of the writes that are not settled: a few for each client, not ten minutes of
//! writes. A node also opens a session of its own, for writes that came without any.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

pub use muster_api::session::WriteId;
use serde::{Deserialize, Serialize};

use super::idempotency::REMEMBERED_MS;
use super::operation::Outcome;

/// 65,536 sessions take about 50 MB on each node. Clients beyond that send idempotency keys, which are kept on disk.
/// Replicas decide by this number, so a change needs a new cluster version.
pub const MAX_SESSIONS: usize = 1 << 16;

/// The owner of a session. New variants go at the end.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SessionOwner {
    /// The session began without authentication, or with a legacy mark. The next user that writes in it owns it.
    #[default]
    Unknown,
    /// A node.
    Node,
    /// A user.
    User(String),
}

impl SessionOwner {
    /// Whether it may open another session, if it has `own` of `all` sessions. A user leaves as many places free as it
    /// takes. So one user gets half of the table at most, and the next one half of the rest.
    pub fn has_room(&self, own: usize, all: usize) -> bool {
        let free = MAX_SESSIONS.saturating_sub(all);
        match self {
            Self::Node => true,
            Self::Unknown => free > 0,
            Self::User(_) => free > own,
        }
    }
}

/// The outcomes that the state remembers for one session. They are the same on every replica after the same entries.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SessionOutcomes {
    settled_below: u64,
    log_time_ms: u64,
    outcomes: BTreeMap<u64, SessionWrite>,
}

/// An applied write of a session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionWrite {
    /// The digest of its request. Writes in a node's own session and writes with a legacy mark have none.
    pub digest: Option<u64>,
    /// Its outcome.
    pub outcome: Outcome,
}

/// The past of a write, before the state applies it.
#[derive(Debug, PartialEq, Eq)]
pub enum Past {
    /// It was not applied yet.
    New,
    /// It was applied, with this outcome.
    Applied(Outcome),
    /// Another request was applied under its number.
    Taken,
    /// The client has settled it, so its outcome is forgotten. It must not be applied (again).
    Settled,
}

impl SessionOutcomes {
    /// Looks a write up.
    pub fn past(&self, id: WriteId, digest: Option<u64>) -> Past {
        match self.outcomes.get(&id.number) {
            Some(first) if first.digest.zip(digest).is_some_and(|(first, now)| first != now) => Past::Taken,
            Some(first) => Past::Applied(first.outcome.clone()),
            None if id.number < self.settled_below => Past::Settled,
            None => Past::New,
        }
    }

    /// Adds the outcome of a write, and forgets those that the write declares settled.
    pub fn remember(&mut self, id: WriteId, write: SessionWrite, now_ms: u64) {
        self.log_time_ms = self.log_time_ms.max(now_ms);
        self.settled_below = self.settled_below.max(id.settled_below);
        self.outcomes.insert(id.number, write);
        while let Some(lowest) = self.outcomes.first_entry()
            && *lowest.key() < self.settled_below
        {
            lowest.remove();
        }
    }

    /// Adds a part of what was stored, in any order.
    pub fn restore(
        &mut self,
        settled_below: u64,
        log_time_ms: u64,
        outcomes: impl IntoIterator<Item = (u64, SessionWrite)>,
    ) {
        self.log_time_ms = self.log_time_ms.max(log_time_ms);
        self.settled_below = self.settled_below.max(settled_below);
        self.outcomes.extend(outcomes);
        self.outcomes = self.outcomes.split_off(&self.settled_below);
    }

    /// All writes below this number are settled.
    pub fn settled_below(&self) -> u64 {
        self.settled_below
    }

    /// The stamp of the last entry with a write of this session.
    pub fn log_time_ms(&self) -> u64 {
        self.log_time_ms
    }

    /// The remembered outcomes within a range of numbers.
    pub fn outcomes(&self, numbers: RangeInclusive<u64>) -> impl Iterator<Item = (u64, &SessionWrite)> {
        self.outcomes.range(numbers).map(|(number, outcome)| (*number, outcome))
    }

    /// Whether the session was idle for so long that its client may be gone.
    pub fn is_forgotten(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.log_time_ms) >= REMEMBERED_MS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(revision: u64) -> Outcome {
        Outcome::Put { revision, created: false }
    }

    fn applied(revision: u64) -> SessionWrite {
        SessionWrite { digest: None, outcome: outcome(revision) }
    }

    fn write(number: u64, settled_below: u64) -> WriteId {
        WriteId { session: 7, number, settled_below }
    }

    #[test]
    fn a_write_is_applied_once_and_never_after_it_is_settled() {
        let mut session = SessionOutcomes::default();
        session.remember(write(1, 1), applied(10), 0);
        session.remember(write(3, 1), applied(11), 0);
        assert_eq!(session.past(write(1, 1), None), Past::Applied(outcome(10)));
        assert_eq!(session.past(write(2, 1), None), Past::New, "write 3 overtook it");
        session.remember(write(4, 3), applied(12), 0);
        assert_eq!(session.past(write(1, 1), None), Past::Settled);
        assert_eq!(session.past(write(2, 1), None), Past::Settled, "it may have been applied");
        assert_eq!(session.past(write(3, 1), None), Past::Applied(outcome(11)));
        // An older proposal with a lower limit brings nothing back.
        session.remember(write(5, 1), applied(13), 0);
        assert_eq!(session.past(write(2, 1), None), Past::Settled);
    }

    #[test]
    fn it_is_forgotten_ten_minutes_after_its_last_write() {
        let mut session = SessionOutcomes::default();
        session.remember(write(1, 1), applied(1), 5_000);
        session.remember(write(2, 1), applied(1), 4_000);
        assert!(!session.is_forgotten(5_000 + REMEMBERED_MS - 1));
        assert!(session.is_forgotten(5_000 + REMEMBERED_MS));
        assert!(!session.is_forgotten(0));
    }
}
