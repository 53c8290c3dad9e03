//! The round-trip times to the voters, as measured by pings. Timeouts and batching adapt to them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use uuid::Uuid;

/// How many ping times are stored per voter. The lowest is used, because a busy CPU or a new connection can delay
/// individual pings.
const SAMPLES: usize = 3;
/// Samples are capped at this value, because no real network path has a longer round-trip time.
const MAX_ROUND_TRIP: Duration = Duration::from_millis(600);

/// The latest round-trip times to each voter. Clones share the data.
#[derive(Debug, Clone, Default)]
pub(in crate::raft) struct RoundTrips(Arc<Mutex<BTreeMap<Uuid, [Duration; SAMPLES]>>>);

impl RoundTrips {
    pub(in crate::raft) fn record_sample(&self, voter: Uuid, took: Duration) {
        let mut all = self.0.lock();
        let samples = all.entry(voter).or_default();
        samples.rotate_right(1);
        samples[0] = took.min(MAX_ROUND_TRIP);
    }

    /// Drops the samples of nodes that are no longer voters.
    pub(in crate::raft) fn retain_voters(&self, voters: &BTreeSet<Uuid>) {
        self.0.lock().retain(|id, _| voters.contains(id));
    }

    /// Returns the round-trip time to the most distant voter, or zero if it is not known yet.
    pub(in crate::raft) fn longest(&self) -> Duration {
        self.0.lock().values().filter_map(|samples| samples.iter().min()).max().copied().unwrap_or_default()
    }

    /// Returns the timeout for a call that doesn't touch the disk: `usual`, or longer if the voters are far apart.
    pub(in crate::raft) fn extend_timeout_to_cover_round_trips(&self, usual: Duration) -> Duration {
        // A pre-vote takes two round trips if the voter first compares its log with the candidate's.
        usual.max(self.longest() * 3)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_delay_counts_as_distance() {
        let trips = RoundTrips::default();
        let longest = [900, 1, 300, 310, 320, 2].map(|ms| {
            trips.record_sample(Uuid::nil(), Duration::from_millis(ms));
            trips.longest().as_millis()
        });
        assert_eq!(longest, [0, 0, 1, 1, 300, 2]);
    }
}
