//! Limits how many passwords an address may try for a user: ten different ones in a minute.
//!
//! An application that repeats an outdated password counts once, so it locks no other client out.

use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use muster_listener::{Consumer, Remote};
use parking_lot::Mutex;
use tokio::time::Instant;

const MAX_GUESSES: usize = 10;
const PERIOD: Duration = Duration::from_secs(60);
/// Pairs of an address and a user. A full table first forgets the names that are no users.
const MAX_PAIRS: usize = 16_384;

/// The recent guesses. It keeps only keyed hashes of names and passwords.
#[derive(Debug, Default)]
pub(super) struct Guesses {
    pairs: Mutex<HashMap<u64, Tried>>,
    hasher: RandomState,
}

#[derive(Debug)]
struct Tried {
    since: Instant,
    passwords: BTreeSet<u64>,
    is_user: bool,
}

impl Guesses {
    /// Whether the client has used up its guesses. Even the right password fails then, or guessing would go on.
    pub(super) fn are_used_up(&self, client: Remote, name: &str) -> bool {
        let is_used_up = |tried: &Tried| tried.passwords.len() >= MAX_GUESSES && tried.since.elapsed() < PERIOD;
        self.pairs.lock().get(&self.pair(client, name)).is_some_and(is_used_up)
    }

    /// Counts a password before it is checked. A client learns something from a refusal for overload, too.
    pub(super) fn note(&self, client: Remote, name: &str, password: &str, is_user: bool) {
        let mut pairs = self.pairs.lock();
        if pairs.len() >= MAX_PAIRS {
            let recent = pairs.drain().filter(|(_, tried)| tried.is_user && tried.since.elapsed() < PERIOD);
            *pairs = recent.take(MAX_PAIRS / 2).collect();
        }
        let fresh = || Tried { since: Instant::now(), passwords: BTreeSet::new(), is_user };
        let tried = pairs.entry(self.pair(client, name)).or_insert_with(fresh);
        if tried.since.elapsed() >= PERIOD {
            *tried = fresh();
        }
        tried.passwords.insert(self.hasher.hash_one(password));
    }

    /// Takes a password back that was right.
    pub(super) fn forgive(&self, client: Remote, name: &str, password: &str) {
        if let Some(tried) = self.pairs.lock().get_mut(&self.pair(client, name)) {
            tried.passwords.remove(&self.hasher.hash_one(password));
        }
    }

    fn pair(&self, client: Remote, name: &str) -> u64 {
        let [_, address] = Consumer::of(client);
        self.hasher.hash_one((address, name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_different_passwords_count_and_only_for_a_minute() {
        let guesses = Guesses::default();
        let at = |address: &str| address.parse().ok();
        (0..50).for_each(|_| guesses.note(at("10.0.0.1:1"), "ann", "old", true));
        assert!(!guesses.are_used_up(at("10.0.0.1:1"), "ann"));
        (0..9).for_each(|guess| guesses.note(at("10.0.0.1:1"), "ann", &guess.to_string(), true));
        (0..MAX_PAIRS).for_each(|name| guesses.note(at("10.0.0.1:1"), &name.to_string(), "", false));
        assert!(guesses.are_used_up(at("10.0.0.1:2"), "ann"));
        assert!(!guesses.are_used_up(at("10.0.0.2:1"), "ann") && !guesses.are_used_up(at("10.0.0.1:1"), "bob"));
        tokio::time::advance(PERIOD).await;
        assert!(!guesses.are_used_up(at("10.0.0.1:1"), "ann"));
    }
}
