//! The writes that an owner has had lately.
//!
//! A node that gets no answer from one owner sends the same write to another one, as another *attempt*. The first owner
//! may only be slow. So each owner votes for one attempt of a write, and only an attempt with a majority may apply it:
//!
//! ```text
//! n1 votes for attempt 0, and fails      n2 and n3 vote for attempt 1    ──> n2 applies the write
//! n1 and n3 store the write              n3 recalls it                   ──> n2 stores n3's copy at a majority
//! n1 and n3 vote for attempt 0           only n2 votes for attempt 1     ──> the outcome is unknown
//! ```

use std::collections::HashMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::record::Record;

/// No request may take longer. So each write is recalled for this time, unless [`MAX_WRITES`] others follow it sooner.
pub const MAX_REQUEST: Duration = Duration::from_secs(60);

/// 900,000 writes take 18 MB. An owner keeps twice as many at most.
pub const MAX_WRITES: usize = 900_000;

/// One of the attempts to apply a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    /// The [id](crate::Write::id) of the write.
    pub write: u64,
    /// 0 at first. The sender chooses another number at random whenever an attempt has an unknown outcome.
    pub number: u32,
    /// How long ago the write was first sent. Attempts that certainly had no effect do not count.
    pub age: Duration,
}

/// Whether an owner has seen a write before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum Recall {
    /// It has seen no other attempt.
    #[default]
    New,
    /// It has voted for another attempt, or may have done so and forgotten it.
    Unsure,
    /// It has stored the write.
    Known,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Noted {
    Voted(u32),
    Stored,
}

/// The writes of the last one or two minutes, by their ids.
#[derive(Debug)]
pub struct Recent {
    /// Every write since then is in one of the maps.
    since: Duration,
    older: HashMap<u64, Noted>,
    newer_since: Duration,
    newer: HashMap<u64, Noted>,
    max_writes: usize,
}

impl Recent {
    /// Begins at `now`, on a clock that never goes back.
    pub fn new(now: Duration) -> Self {
        Self::with_limit(now, MAX_WRITES)
    }

    /// Like [`Self::new`], with another limit than [`MAX_WRITES`].
    pub fn with_limit(now: Duration, max_writes: usize) -> Self {
        Self { max_writes, since: now, older: HashMap::new(), newer_since: now, newer: HashMap::new() }
    }

    /// Notes the writes of a copy that was stored.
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

    /// Like [`Self::recall`], but [`Recall::New`] is a vote: no other attempt gets this answer afterwards.
    pub fn vote(&mut self, attempt: Attempt, now: Duration) -> Recall {
        self.expire(now);
        let recall = self.recall(attempt, now);
        if recall == Recall::New {
            self.newer.insert(attempt.write, Noted::Voted(attempt.number));
        }
        recall
    }

    /// Forgets old writes. Call this now and then, so that an idle owner frees their memory.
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
