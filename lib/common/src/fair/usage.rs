//! Tells light clients from heavy ones, by a usage that decays exponentially.
//!
//! Work that has entered a pipeline can no longer be overtaken. A short pipeline helps light clients, but costs some
//! throughput, so it is worth keeping short only while there are such clients.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::ClientId;

const HALF_LIFE: Duration = Duration::from_millis(250);
/// A client is light if another client has used this many times as much.
const HEAVY_FACTOR: u64 = 8;
/// How long after its last request a light client is expected back.
const LIGHT_CLIENT_TIMEOUT: Duration = Duration::from_secs(2);
/// When this many clients are known, those at or below the median are forgotten.
const MAX_CLIENTS: usize = 1_024;

/// The cost of the work that each client has recently submitted.
#[derive(Debug, Default)]
pub struct RecentUsage {
    costs: BTreeMap<ClientId, u64>,
    highest: u64,
    decayed_at: Option<Instant>,
    light_until: Option<Instant>,
}

impl RecentUsage {
    /// Adds `cost` to a client's usage, and returns whether the client is light.
    pub fn record(&mut self, client: ClientId, cost: u64, now: Instant) -> bool {
        let age = now.saturating_duration_since(*self.decayed_at.get_or_insert(now));
        if age >= HALF_LIFE {
            let halvings = (age.as_millis() / HALF_LIFE.as_millis()).min(63);
            self.costs.values_mut().for_each(|cost| *cost >>= halvings);
            self.highest >>= halvings;
            self.decayed_at = Some(now);
        }
        if self.costs.len() >= MAX_CLIENTS {
            let median = *Vec::from_iter(self.costs.values().copied()).select_nth_unstable(MAX_CLIENTS / 2).1;
            self.costs.retain(|_, cost| *cost > median);
        }
        let usage = self.costs.entry(client).or_default();
        *usage += cost;
        self.highest = self.highest.max(*usage);
        let is_light = *usage < self.highest / HEAVY_FACTOR;
        if is_light && client != ClientId::Internal {
            self.light_until = Some(now + LIGHT_CLIENT_TIMEOUT);
        }
        is_light
    }

    /// Returns whether a light client, other than the server itself, has submitted work in the last two seconds.
    pub fn has_light_client(&self, now: Instant) -> bool {
        self.light_until.is_some_and(|until| now < until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_is_light_only_beside_a_heavy_one() {
        let mut usage = RecentUsage::default();
        let now = Instant::now();
        assert!(!usage.record(ClientId::User(0), 1_000, now) && !usage.has_light_client(now));
        assert!((1..5_000).all(|user| usage.record(ClientId::User(user), 10, now)));
        assert!(usage.costs.len() <= MAX_CLIENTS && usage.has_light_client(now));
        assert!(!usage.record(ClientId::User(0), 10, now), "the heavy client was forgotten");
        let later = now + LIGHT_CLIENT_TIMEOUT;
        assert!(!usage.record(ClientId::User(1), 10, later) && !usage.has_light_client(later));
    }
}
