//! Notices when the leader's commits are slow. Nothing but `doctor` acts on that.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A commit is slow if it takes this long, which is more than a round trip between continents.
const SLOW: Duration = Duration::from_millis(500);
/// Commits must be slow for this long, because one hiccup delays all commits that are in flight.
const MIN_DURATION: Duration = Duration::from_secs(3);
/// How long a slow commit counts if no other commit follows it.
const MEMORY: Duration = Duration::from_secs(15);

/// The current series of slow commits.
#[derive(Debug, Default)]
pub(in crate::raft) struct SlowCommits(Mutex<Option<Series>>);

#[derive(Debug, Clone, Copy)]
struct Series {
    first: Instant,
    last: Instant,
    last_took: Duration,
}

impl SlowCommits {
    /// Records that an entry that was proposed at `proposed` has just been applied.
    pub(in crate::raft) fn record_commit(&self, proposed: Instant) {
        let now = Instant::now();
        let mut series = self.0.lock();
        if now - proposed < SLOW {
            // On a flapping link, fast commits lie between the slow ones.
            series.take_if(|it| now - it.last >= MIN_DURATION);
            return;
        }
        let first = series.filter(|it| now - it.last < MEMORY).map_or(now, |it| it.first);
        *series = Some(Series { first, last: now, last_took: now - proposed });
    }

    /// Returns how long the last slow commit took, if commits have been slow for a while.
    pub(in crate::raft) fn latest(&self) -> Option<Duration> {
        let series = (*self.0.lock())?;
        (series.last - series.first >= MIN_DURATION && series.last.elapsed() < MEMORY).then_some(series.last_took)
    }
}
