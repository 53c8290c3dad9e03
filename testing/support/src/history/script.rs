//! Chooses the operations of a client from a seed.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::operation::{Call, Condition, Freshness, Micros, Seen};

/// 4 s: after that, a key is no longer used. This keeps the history of each key short enough to check.
const AGE: Micros = 4_000_000;
/// 4 keys at a time, so that the clients often use the same ones.
const KEYS: u32 = 4;

/// 10,000 random bytes. The LSM tree stores such a value separately, and a power failure may lose sectors in the
/// middle of it.
const LONG: usize = 10_000;
/// One in 8 of a client's own keys has such a value. More would overload slow links.
const LARGE_ONE_IN: u64 = 8;

/// The random choices of one client.
#[derive(Debug)]
pub struct Script {
    client: usize,
    rng: StdRng,
    /// Counter that makes values and idempotency keys unique.
    next: u64,
    /// The last known revision of each key.
    seen: BTreeMap<String, u64>,
}

/// The next action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// A single request.
    Once(Call),
    /// A write, and at once a local read of its key through the same node.
    ReadBack(Call),
    /// A write with an idempotency key, repeated after this many microseconds whether it was answered or not.
    Twice(Call, Micros),
}

/// Performs the actions of a script.
pub trait Executor: Sync {
    /// Current time of the run.
    fn now(&self) -> Micros;

    /// Number of nodes.
    fn nodes(&self) -> usize;

    /// Performs and records a call. It goes to the client's own node, or to the one `behind` places after it.
    fn perform(&self, call: &Call, behind: usize) -> impl Future<Output = Seen> + Send;
}

impl Script {
    /// The same seed and client number give the same actions, as long as the results are the same.
    pub fn new(seed: u64, client: usize) -> Self {
        let rng = StdRng::seed_from_u64(seed ^ (client as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15));
        Self { client, rng, next: 0, seen: BTreeMap::new() }
    }

    /// Performs actions with a pause after each, until it is told to stop. Then it completes the current action.
    pub async fn play(mut self, executor: &impl Executor, pace: Duration, stop: &AtomicBool) {
        while !stop.load(Ordering::Relaxed) {
            match self.next_action(executor.now()) {
                Action::Once(call) => {
                    let seen = executor.perform(&call, 0).await;
                    self.saw(&call, &seen);
                }
                Action::ReadBack(call) => {
                    executor.perform(&call, 0).await;
                    let key = call.key().unwrap_or_default().to_owned();
                    executor.perform(&Call::Get { key, freshness: Freshness::Local }, 0).await;
                }
                Action::Twice(call, pause) => {
                    let elsewhere = self.below(executor.nodes().max(1));
                    let later = async {
                        tokio::time::sleep(Duration::from_micros(pause)).await;
                        executor.perform(&call, elsewhere).await
                    };
                    let (first, again) = tokio::join!(executor.perform(&call, 0), later);
                    self.saw(&call, &first);
                    self.saw(&call, &again);
                    if matches!((first, again), (Seen::Unknown(_), Seen::Unknown(_))) {
                        executor.perform(&call, elsewhere + 1).await;
                    }
                }
            }
            tokio::time::sleep(pace).await;
        }
    }

    /// Chooses an action for the current time.
    fn next_action(&mut self, now: Micros) -> Action {
        let prefix = format!("reg/{}/", now / AGE);
        let key = format!("{prefix}{}", self.rng.random_range(0..KEYS));
        self.next += 1;
        let n = self.next;
        let value = format!("{}-{n}", self.client);
        let known = self.seen.get(&key).copied();
        let again = format!("torture-{}-{n}", self.client);
        let freshness = match self.rng.random_range(0..10) {
            0..5 => Freshness::Linearizable,
            5..9 => Freshness::Local,
            _ => Freshness::Within(500_000),
        };
        let condition = match (self.rng.random_range(0..3), known) {
            (0, _) => Condition::Absent,
            (1, Some(revision)) => Condition::At(revision),
            _ => Condition::Always,
        };
        // Deleting a key on the condition that it is absent makes no sense, and the library does not support it.
        let removal = if condition == Condition::Absent { Condition::Always } else { condition };
        let own = format!("own/{}/{}", self.client, n % 3);
        let put = |key, condition, again| Call::Put { key, value: value.clone(), condition, again };
        match self.rng.random_range(0..100) {
            0..22 => Action::Once(put(key, condition, None)),
            22..28 => Action::Once(put(key, condition, Some(again))),
            28..38 => Action::Twice(put(key, condition, Some(again)), self.rng.random_range(0..20_000)),
            38..43 => Action::Once(Call::Delete { key, condition: removal, again: None }),
            43..46 => Action::Twice(Call::Delete { key, condition: removal, again: Some(again) }, 1_000),
            46..56 => Action::Once(put(format!("once/{}/{n}", self.client), Condition::Absent, None)),
            56..61 => {
                let more = if n.is_multiple_of(LARGE_ONE_IN) { LONG } else { 0 };
                let more = (0..more).map(|_| char::from(self.rng.random_range(b' '..=b'~')));
                let value = value.chars().chain(more).collect();
                Action::ReadBack(Call::Put { key: own, value, condition: Condition::Always, again: None })
            }
            61..66 => Action::Once(Call::Get { key: own, freshness: Freshness::Local }),
            66..93 => Action::Once(Call::Get { key, freshness }),
            93 => Action::Once(Call::DeletePrefix { prefix, again: None }),
            94 => Action::Twice(Call::DeletePrefix { prefix, again: Some(again) }, 1_000),
            _ => Action::Once(Call::List { prefix, freshness }),
        }
    }

    /// Remembers the revisions in a result.
    fn saw(&mut self, call: &Call, seen: &Seen) {
        let (Some(key), Some(revision)) = (call.key(), revision_in(seen)) else { return };
        self.seen.insert(key.to_owned(), revision);
    }

    /// A random number below `end`.
    fn below(&mut self, end: usize) -> usize {
        self.rng.random_range(0..end)
    }
}

fn revision_in(seen: &Seen) -> Option<u64> {
    match seen {
        Seen::Wrote { revision, .. } => Some(*revision),
        Seen::Refused { current } => *current,
        Seen::Read { found, .. } => found.as_ref().map(|found| found.revision),
        Seen::Cleared { .. } | Seen::Listed { .. } | Seen::Failed(_) | Seen::Unknown(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_gives_the_same_actions_of_every_kind() {
        let actions = |seed| {
            let mut script = Script::new(seed, 3);
            (0..500).map(|n| script.next_action(n * 1_000)).collect::<Vec<_>>()
        };
        assert_eq!(actions(1), actions(1));
        assert_ne!(actions(1), actions(2));
        let twice = actions(1).iter().filter(|action| matches!(action, Action::Twice(..))).count();
        assert!((30..120).contains(&twice), "{twice}");
        let lists = |action: &&Action| matches!(action, Action::Once(Call::List { .. }));
        assert!(actions(1).iter().filter(lists).count() > 5);
    }
}
