//! Deduplication of retried writes.
//!
//! A node that gets no response from one owner sends the same write to another one, as another *attempt*. The first
//! owner may only be slow. So each owner votes for one attempt of a write, and only an attempt with a quorum of votes
//! may apply it:
//!
//! ```text
//! n1 votes for attempt 0, and fails      n2 and n3 vote for attempt 1    ──> n2 applies the write
//! n1 and n3 store the write              n3 recalls it                   ──> n2 stores n3's copy at a quorum
//! n1 and n3 vote for attempt 0           only n2 votes for attempt 1     ──> the outcome is unknown
//! ```

use std::collections::HashMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::record::Record;

/// The maximum duration of a request. Each write is remembered at least this long, unless [`MAX_WRITES`] others follow
/// it sooner.
pub const MAX_REQUEST: Duration = Duration::from_secs(60);

/// The number of writes per generation of [`Recent`], which takes about 18 MB. An owner remembers at most two
/// generations.
pub const MAX_WRITES: usize = 900_000;

/// One of the attempts to apply a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    /// The [id](crate::Write::id) of the write.
    pub write: u64,
    /// Distinguishes the attempts of one write. The first attempt has number 0, and the sender picks a new random
    /// number after each attempt whose outcome is unknown.
    pub number: u32,
    /// How long ago the write was first sent. Attempts that certainly had no effect do not count.
    pub age: Duration,
}

/// Whether an owner has seen a write before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum Recall {
    /// The owner has seen no other attempt of the write.
    #[default]
    New,
    /// The owner has voted for another attempt, or may have done so and forgotten the vote.
    Unsure,
    /// The owner has already stored the write.
    Known,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Noted {
    Voted(u32),
    Stored,
}

/// The ids of the writes that an owner has voted for or stored in the last one to two minutes.
#[derive(Debug)]
pub struct Recent {
    /// The time since which every write is recorded in `older` or `newer`.
    since: Duration,
    older: HashMap<u64, Noted>,
    newer_since: Duration,
    newer: HashMap<u64, Noted>,
    max_writes: usize,
}

impl Recent {
    /// Creates an empty set. `now` must come from a monotonic clock.
    pub fn new(now: Duration) -> Self {
        Self::with_limit(now, MAX_WRITES)
    }

    /// Like [`Self::new`], with a custom limit instead of [`MAX_WRITES`].
    pub fn with_limit(now: Duration, max_writes: usize) -> Self {
        Self { max_writes, since: now, older: HashMap::new(), newer_since: now, newer: HashMap::new() }
    }

    /// Records the writes contained in a stored copy.
    pub fn note(&mut self, copy: &Record, now: Duration) {
        self.expire(now);
        self.newer.extend(copy.versions().iter().map(|version| (version.write, Noted::Stored)));
    }

    /// Returns whether this owner has stored the write, or has voted for another attempt.
    pub fn recall(&self, attempt: Attempt, now: Duration) -> Recall {
        match self.newer.get(&attempt.write).or_else(|| self.older.get(&attempt.write)) {
            Some(Noted::Stored) => Recall::Known,
            Some(Noted::Voted(number)) if *number == attempt.number => Recall::New,
            None if now.saturating_sub(self.since) >= attempt.age => Recall::New,
            Some(Noted::Voted(_)) | None => Recall::Unsure,
        }
    }

    /// Like [`Self::recall`], but if the result is [`Recall::New`], also records a vote for `attempt`. Other attempts
    /// of the same write can then no longer get that result.
    pub fn vote(&mut self, attempt: Attempt, now: Duration) -> Recall {
        self.expire(now);
        let recall = self.recall(attempt, now);
        if recall == Recall::New {
            self.newer.insert(attempt.write, Noted::Voted(attempt.number));
        }
        recall
    }

    /// Forgets old writes. Call this periodically, so that an idle owner frees their memory.
    pub fn expire(&mut self, now: Duration) {
        if now.saturating_sub(self.newer_since) > MAX_REQUEST || self.newer.len() >= self.max_writes {
            let capacity = self.newer.len();
            self.older = std::mem::replace(&mut self.newer, HashMap::with_capacity(capacity));
            self.since = self.newer_since;
            self.newer_since = now;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Actor, Seen, Write};

    const AT: fn(u64) -> Duration = Duration::from_secs;

    fn attempt(write: u64, number: u32, age: u64) -> Attempt {
        Attempt { write, number, age: AT(age) }
    }

    #[test]
    fn a_write_is_recalled_for_a_minute() {
        let actor = Actor(1);
        let mut record = Record::default();
        record
            .write(Write {
                id: 7,
                is_repeated: false,
                actor,
                now: 1,
                seen: Seen::All,
                value: None,
                metadata: Default::default(),
            })
            .unwrap();
        let mut recent = Recent::new(AT(100));
        recent.note(&record, AT(110));
        assert_eq!(recent.recall(attempt(8, 1, 5), AT(111)), Recall::New);
        assert_eq!(recent.recall(attempt(8, 1, 12), AT(111)), Recall::Unsure, "sent before the start");
        assert_eq!(recent.vote(attempt(7, 1, 59), AT(169)), Recall::Known);
        assert_eq!(recent.vote(attempt(7, 1, 130), AT(240)), Recall::Unsure);
    }

    #[test]
    fn an_owner_votes_for_one_attempt() {
        let mut recent = Recent::new(AT(0));
        let votes = [1, 0, 1].map(|number| recent.vote(attempt(7, number, 0), AT(5)));
        assert_eq!(votes, [Recall::New, Recall::Unsure, Recall::New]);
    }

    #[test]
    fn an_owner_without_room_knows_that_it_has_forgotten() {
        let mut recent = Recent::new(AT(0));
        recent.vote(attempt(0, 0, 0), AT(1));
        (1..=2 * MAX_WRITES as u64).for_each(|write| _ = recent.vote(attempt(write, 0, 0), AT(2)));
        assert_eq!(recent.older.len() + recent.newer.len(), MAX_WRITES + 1);
        assert_eq!(recent.recall(attempt(0, 1, 2), AT(3)), Recall::Unsure);
    }
}
