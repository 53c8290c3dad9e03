//! Deduplication of retried writes.
//!
//! A node that gets no response from one owner sends the same write to another one, as another *attempt*. The first
//! owner may only be slow. So each owner votes for one attempt of a write, and only an attempt with a quorum of votes
//! may apply it:
//!
//! ```text
//! n1 votes for attempt 0, and fails      n2 and n3 vote for attempt 1    ──> n2 applies the write
//! n1 and n3 store the write              n3 reports the write as stored  ──> n2 stores n3's copy at a quorum
//! n1 and n3 vote for attempt 0           only n2 votes for attempt 1     ──> the outcome is unknown
//! ```
//!
//! An owner forgets its votes after a while, and when it restarts. No clock can tell how late an attempt is, because a
//! suspended machine does not notice that time has passed. So an owner votes only for an attempt that carries one of its
//! [`DedupToken`]s, and only if it has forgotten nothing since it issued that token. A later attempt may add a token that
//! was missing, but never replaces one.
//!
//! The model is `testing/models/ring.pml`.

use std::collections::HashMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::record::Record;

/// The maximum duration of a request.
pub const MAX_REQUEST: Duration = Duration::from_secs(60);

/// An owner remembers each write for at least this long, unless [`MAX_WRITES`] newer writes arrive first. It is as long
/// as `/kv` keeps an idempotency key, so that one retry policy suits both keyspaces.
pub const RETENTION: Duration = Duration::from_secs(600);

/// The maximum number of writes in each of the two generations of [`RecentWrites`]. A full generation takes about 18
/// MB.
pub const MAX_WRITES: usize = 900_000;

/// One of the attempts to apply a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    /// The [id](crate::Write::id) of the write.
    pub write: u64,
    /// Distinguishes the attempts of one write. The first attempt has number 0, and the sender picks a new random
    /// number after each attempt whose outcome is unknown.
    pub number: u32,
    /// The time since the write's first attempt was sent, ignoring attempts that are known to have had no effect.
    pub age: Duration,
    /// The token of the owner that is asked.
    pub token: DedupToken,
}

/// A moment in the life of one [`RecentWrites`]. The default value is never valid.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DedupToken {
    instance: u64,
    /// The number of the generation that took new writes at that moment, starting at 1.
    generation: u64,
}

/// Whether an owner has seen a write before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum DedupStatus {
    /// The owner has seen no other attempt of the write.
    #[default]
    New,
    /// The owner has already voted for a different attempt at this write, or might have done so and forgotten the vote.
    Unsure,
    /// The owner has already stored the write.
    Known,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WriteState {
    Voted(u32),
    Stored,
}

/// The ids of the writes that an owner has voted for or stored recently: in the last one to two retention periods.
#[derive(Debug)]
pub struct RecentWrites {
    /// The start of the period that `older` and `newer` cover. Writes from before this time may have been forgotten.
    since: Duration,
    older: HashMap<u64, WriteState>,
    newer_since: Duration,
    newer: HashMap<u64, WriteState>,
    max_writes: usize,
    retention: Duration,
    token: DedupToken,
}

impl RecentWrites {
    /// Creates an empty set. `now` must come from a monotonic clock, and `instance` must be random. The usual limits
    /// are [`MAX_WRITES`] and [`RETENTION`].
    pub fn new(now: Duration, instance: u64, max_writes: usize, retention: Duration) -> Self {
        let token = DedupToken { instance, generation: 1 };
        Self {
            max_writes,
            retention,
            token,
            since: now,
            older: HashMap::new(),
            newer_since: now,
            newer: HashMap::new(),
        }
    }

    /// Returns a token for writes that have not had a token of this owner yet.
    pub fn issue_token(&self) -> DedupToken {
        self.token
    }

    /// Whether this owner would still remember every earlier attempt of the write.
    fn remembers_since_first(&self, attempt: Attempt, now: Duration) -> bool {
        let kept = (self.token.generation - 1).max(1)..=self.token.generation;
        let is_valid = attempt.token.instance == self.token.instance && kept.contains(&attempt.token.generation);
        // The retry of a client has new tokens, so only its age covers the earlier requests.
        is_valid && now.saturating_sub(self.since) >= attempt.age
    }

    /// Records the writes contained in a stored copy.
    pub fn record_stored_writes(&mut self, copy: &Record, now: Duration) {
        self.expire_old_writes(now);
        self.newer.extend(copy.versions().iter().map(|version| (version.write, WriteState::Stored)));
    }

    /// Returns whether this owner has stored the write, or has voted for another attempt.
    pub fn dedup_status(&self, attempt: Attempt, now: Duration) -> DedupStatus {
        match self.newer.get(&attempt.write).or_else(|| self.older.get(&attempt.write)) {
            Some(WriteState::Stored) => DedupStatus::Known,
            Some(WriteState::Voted(number)) if *number == attempt.number => DedupStatus::New,
            None if self.remembers_since_first(attempt, now) => DedupStatus::New,
            Some(WriteState::Voted(_)) | None => DedupStatus::Unsure,
        }
    }

    /// Like [`Self::dedup_status`], but if the result is [`DedupStatus::New`], also records a vote for `attempt`. Other
    /// attempts of the same write can then no longer get that result.
    pub fn vote_for_attempt(&mut self, attempt: Attempt, now: Duration) -> DedupStatus {
        self.expire_old_writes(now);
        let recall = self.dedup_status(attempt, now);
        if recall == DedupStatus::New {
            self.newer.insert(attempt.write, WriteState::Voted(attempt.number));
        }
        recall
    }

    /// Forgets old writes. Call this periodically, so that the memory is freed even if no new writes arrive.
    pub fn expire_old_writes(&mut self, now: Duration) {
        if now.saturating_sub(self.newer_since) > self.retention || self.newer.len() >= self.max_writes {
            let capacity = self.newer.len();
            self.older = std::mem::replace(&mut self.newer, HashMap::with_capacity(capacity));
            self.since = self.newer_since;
            self.newer_since = now;
            self.token.generation += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Actor, CausalContext, Write};

    const AT: fn(u64) -> Duration = Duration::from_secs;

    fn start(now: u64, instance: u64) -> RecentWrites {
        RecentWrites::new(AT(now), instance, MAX_WRITES, RETENTION)
    }

    fn attempt(write: u64, number: u32, age: u64) -> Attempt {
        Attempt { write, number, age: AT(age), token: DedupToken { instance: 1, generation: 1 } }
    }

    #[test]
    fn a_write_is_recalled_for_ten_minutes() {
        let actor = Actor(1);
        let mut record = Record::default();
        record
            .apply_write(Write {
                id: 7,
                is_repeated: false,
                actor,
                now: 1,
                seen: CausalContext::All,
                value: None,
                metadata: Default::default(),
            })
            .unwrap();
        let mut recent = start(100, 1);
        recent.record_stored_writes(&record, AT(110));
        assert_eq!(recent.dedup_status(attempt(8, 1, 5), AT(111)), DedupStatus::New);
        assert_eq!(recent.dedup_status(attempt(8, 1, 12), AT(111)), DedupStatus::Unsure, "sent before the start");
        assert_eq!(recent.vote_for_attempt(attempt(7, 1, 599), AT(709)), DedupStatus::Known);
        assert_eq!(recent.vote_for_attempt(attempt(7, 1, 1_210), AT(1_320)), DedupStatus::Unsure);
    }

    #[test]
    fn an_owner_votes_for_one_attempt() {
        let mut recent = start(0, 1);
        let votes = [1, 0, 1].map(|number| recent.vote_for_attempt(attempt(7, number, 0), AT(5)));
        assert_eq!(votes, [DedupStatus::New, DedupStatus::Unsure, DedupStatus::New]);
    }

    #[test]
    fn an_owner_without_room_knows_that_it_has_forgotten() {
        let mut recent = start(0, 1);
        recent.vote_for_attempt(attempt(0, 0, 0), AT(1));
        for write in 1..=2 * MAX_WRITES as u64 {
            recent.vote_for_attempt(Attempt { token: recent.issue_token(), ..attempt(write, 0, 0) }, AT(2));
        }
        assert_eq!(recent.older.len() + recent.newer.len(), MAX_WRITES + 1);
        let retry = Attempt { token: recent.issue_token(), ..attempt(0, 1, 2) };
        assert_eq!(recent.dedup_status(retry, AT(3)), DedupStatus::Unsure);
    }

    #[test]
    fn a_token_is_valid_until_a_later_vote_may_be_forgotten() {
        let mut recent = start(0, 0);
        let late = Attempt { token: recent.issue_token(), ..attempt(7, 0, 0) };
        let without_token = Attempt { token: DedupToken::default(), ..late };
        assert_eq!(recent.dedup_status(without_token, AT(0)), DedupStatus::Unsure);
        assert_eq!(start(0, 1).dedup_status(late, AT(9)), DedupStatus::Unsure, "after a restart");
        recent.expire_old_writes(AT(601));
        assert_eq!(recent.dedup_status(late, AT(601)), DedupStatus::New);
        recent.expire_old_writes(AT(1_202));
        assert_eq!(recent.dedup_status(late, AT(1_202)), DedupStatus::Unsure);
    }
}
