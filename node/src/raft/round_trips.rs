//! How far away the voters are, as pings measure it. Timeouts and batches adapt to that distance.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use uuid::Uuid;

/// The fastest of the last three pings counts, because a busy processor or a new connection delays single pings.
const SAMPLES: usize = 3;
/// No place on earth is farther away.
const MAX_ROUND_TRIP: Duration = Duration::from_millis(600);

/// The latest round trips to each voter. Clones share them.
#[derive(Debug, Clone, Default)]
pub(super) struct RoundTrips(Arc<Mutex<BTreeMap<Uuid, [Duration; SAMPLES]>>>);

impl RoundTrips {
    pub(super) fn note(&self, voter: Uuid, took: Duration) {
        let mut all = self.0.lock();
        let samples = all.entry(voter).or_default();
        samples.rotate_right(1);
        samples[0] = took.min(MAX_ROUND_TRIP);
    }

    /// Forgets all other nodes.
    pub(super) fn retain(&self, voters: &BTreeSet<Uuid>) {
        self.0.lock().retain(|id, _| voters.contains(id));
    }

    /// The round trip to the most distant voter; zero while it is not known.
    pub(super) fn longest(&self) -> Duration {
        self.0.lock().values().filter_map(|samples| samples.iter().min()).max().copied().unwrap_or_default()
    }

    /// The timeout for a call that needs no disk. It is `usual` on a fast network.
    pub(super) fn timeout(&self, usual: Duration) -> Duration {
        usual.max(self.longest() * 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_delay_counts_as_distance() {
        let trips = RoundTrips::default();
        let longest = [900, 1, 300, 310, 320, 2].map(|ms| {
            trips.note(Uuid::nil(), Duration::from_millis(ms));
            trips.longest().as_millis()
        });
        assert_eq!(longest, [0, 0, 1, 1, 300, 2]);
    }
}
