//! Records the leader's commit index over time, so that a replica's lag can be expressed in seconds.
//!
//! ```text
//! samples    10:00:00 commit 40    10:00:03 commit 52    10:00:07 commit 90
//! a replica at index 60 has every write up to 10:00:03, so at 10:00:09 it lags by at most 6 s
//! ```

use std::time::Duration;

use tokio::time::Instant;

/// The shortest time between two samples.
const RESOLUTION: Duration = Duration::from_millis(100);
/// The most samples that are kept. Beyond that, every second sample is dropped, so older samples are further apart.
const MAX_SAMPLES: usize = 256;

/// The leader's commit index over time, as this node has seen it.
#[derive(Debug, Default)]
pub(super) struct CommitTimes {
    /// The samples, oldest first. Each is `(time, index)`, where `time` is when `index` was last seen as the commit
    /// index.
    samples: Vec<(Instant, u64)>,
    began: Option<Instant>,
}

impl CommitTimes {
    /// Records the leader's commit index.
    pub(super) fn record_commit_index(&mut self, now: Instant, commit: u64) {
        self.began.get_or_insert(now);
        match self.samples.last_mut() {
            Some((seen, last)) if commit <= *last => *seen = now,
            Some((seen, _)) if now - *seen < RESOLUTION => {}
            Some(_) | None => self.samples.push((now, commit)),
        }
        if self.samples.len() > MAX_SAMPLES {
            self.samples = self.samples.iter().copied().step_by(2).collect();
        }
    }

    /// Returns the time since a replica at `index` last had all committed writes. If the replica fell behind before the
    /// first sample, returns the age of that sample.
    pub(super) fn staleness_at_index(&self, now: Instant, index: u64) -> Duration {
        let covered = self.samples.partition_point(|(_, commit)| *commit <= index);
        let seen = self.samples[..covered].last().map(|(seen, _)| *seen);
        seen.or(self.began).map_or(Duration::ZERO, |seen| now - seen)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn the_first_write_after_an_idle_hour_is_not_an_hour_of_lag() {
        let start = Instant::now();
        let mut commits = CommitTimes::default();
        for (second, commit) in [(0, 9), (1, 10), (3_600, 10), (3_601, 11)] {
            commits.record_commit_index(start + SECOND * second, commit);
        }
        let staleness = |index| commits.staleness_at_index(start + SECOND * 3_601, index).as_secs();
        assert_eq!([11, 10, 9, 0].map(staleness), [0, 1, 3_601, 3_601]);
    }

    #[test]
    fn a_replica_that_starts_behind_an_idle_leader_lags() {
        let start = Instant::now();
        let mut commits = CommitTimes::default();
        commits.record_commit_index(start, 10);
        commits.record_commit_index(start + SECOND * 60, 10);
        assert_eq!(commits.staleness_at_index(start + SECOND * 60, 3), SECOND * 60);
    }

    #[test]
    fn the_samples_stay_few_and_never_understate_the_lag() {
        let start = Instant::now();
        let mut commits = CommitTimes::default();
        for second in 0..=10_000 {
            commits.record_commit_index(start + SECOND * second, second.into());
        }
        assert!(commits.samples.len() <= MAX_SAMPLES);
        for behind in [0, 3, 100, 5_000] {
            let staleness = commits.staleness_at_index(start + SECOND * 10_000, 10_000 - behind).as_secs();
            assert!(staleness >= behind && (behind > 3 || staleness <= behind + 2), "{behind}: {staleness}");
        }
    }
}
