//! Throttles password guessing: an address may try ten different passwords per user per minute.
//!
//! Repeating the same wrong password counts once, so an application with an outdated password cannot lock out other
//! clients.

use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use muster_listener::{Consumer, RemoteAddr};
use parking_lot::Mutex;
use tokio::time::Instant;

const MAX_GUESSES: usize = 10;
const PERIOD: Duration = Duration::from_secs(60);
/// The maximum number of (address, user) pairs. When the table is full, entries for nonexistent users are evicted
/// first.
const MAX_PAIRS: usize = 16_384;

/// Recent password attempts. Names and passwords are stored only as keyed hashes.
#[derive(Debug, Default)]
pub(super) struct PasswordThrottle {
    pairs: Mutex<HashMap<u64, Attempts>>,
    hasher: RandomState,
}

#[derive(Debug)]
struct Attempts {
    since: Instant,
    passwords: BTreeSet<u64>,
    is_user: bool,
}

impl PasswordThrottle {
    /// Whether the client has used up its password attempts for the user `name`. If so, even the correct password must
    /// be rejected, or the client could keep guessing.
    pub(super) fn is_out_of_attempts(&self, client: RemoteAddr, name: &str) -> bool {
        let is_used_up =
            |attempts: &Attempts| attempts.passwords.len() >= MAX_GUESSES && attempts.since.elapsed() < PERIOD;
        self.pairs.lock().get(&self.address_and_user_hash(client, name)).is_some_and(is_used_up)
    }

    /// Records a password attempt. Call this before verifying the password, so that attempts rejected as "overloaded"
    /// count too. The correct password is usually cached and never gets that error, so the error tells an attacker that
    /// the guess was wrong.
    pub(super) fn record_attempt(&self, client: RemoteAddr, name: &str, password: &str, is_user: bool) {
        let mut pairs = self.pairs.lock();
        if pairs.len() >= MAX_PAIRS {
            let recent = pairs.drain().filter(|(_, attempts)| attempts.is_user && attempts.since.elapsed() < PERIOD);
            *pairs = recent.take(MAX_PAIRS / 2).collect();
        }
        let fresh = || Attempts { since: Instant::now(), passwords: BTreeSet::new(), is_user };
        let attempts = pairs.entry(self.address_and_user_hash(client, name)).or_insert_with(fresh);
        if attempts.since.elapsed() >= PERIOD {
            *attempts = fresh();
        }
        attempts.passwords.insert(self.hasher.hash_one(password));
    }

    /// Removes an attempt whose password turned out to be correct.
    pub(super) fn remove_attempt(&self, client: RemoteAddr, name: &str, password: &str) {
        if let Some(attempts) = self.pairs.lock().get_mut(&self.address_and_user_hash(client, name)) {
            attempts.passwords.remove(&self.hasher.hash_one(password));
        }
    }

    fn address_and_user_hash(&self, client: RemoteAddr, name: &str) -> u64 {
        let [_, address] = Consumer::for_client(client);
        self.hasher.hash_one((address, name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_different_passwords_count_and_only_for_a_minute() {
        let throttle = PasswordThrottle::default();
        let at = |address: &str| address.parse().ok();
        (0..50).for_each(|_| throttle.record_attempt(at("10.0.0.1:1"), "ann", "old", true));
        assert!(!throttle.is_out_of_attempts(at("10.0.0.1:1"), "ann"));
        (0..9).for_each(|guess| throttle.record_attempt(at("10.0.0.1:1"), "ann", &guess.to_string(), true));
        (0..MAX_PAIRS).for_each(|name| throttle.record_attempt(at("10.0.0.1:1"), &name.to_string(), "", false));
        assert!(throttle.is_out_of_attempts(at("10.0.0.1:2"), "ann"));
        assert!(
            !throttle.is_out_of_attempts(at("10.0.0.2:1"), "ann")
                && !throttle.is_out_of_attempts(at("10.0.0.1:1"), "bob")
        );
        tokio::time::advance(PERIOD).await;
        assert!(!throttle.is_out_of_attempts(at("10.0.0.1:1"), "ann"));
    }
}
