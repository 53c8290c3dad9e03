//! Enforces the age and size limits of the history.
//!
//! The leader enforces the age limit by proposing compactions. Each node enforces the size limit locally, because disks
//! differ, and a full disk may not accept any more log entries.
//!
//! With `history_keep = auto`, a revision that has passed the age limit of an hour stays for up to 30 days, as long as
//! the history fits into a small budget. The hour is measured with the monotonic clock, so a wrong wall clock cannot
//! shorten it. The 30 days come from the times in the history, so they survive restarts.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use muster_cluster::world;
use muster_common::warnings;
use muster_replication::raft::{ClusterView, Proposer};
use muster_store::disk::{DiskSpace, DiskState};
use muster_store::model::{Operation, settings};
use muster_store::state::State;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};

const TICK: Duration = Duration::from_secs(1);
/// The number of ticks between a compaction and the deletion of its history files. The delay lets watches catch up.
const DELETION_DELAY_TICKS: usize = 2;
/// Age-based compaction advances in steps of `history_keep / COMPACTION_STEPS`, so that it needs few Raft log entries.
const COMPACTION_STEPS: u32 = 100;

/// The factor by which the history may exceed its size limit while `muster revert` has paused compaction. A revert
/// needs the extra space because it writes about as much as the changes that it undoes. The growth must be bounded,
/// because any user with write access can start a revert.
const PAUSED_SIZE_FACTOR: u64 = 4;

/// How long `auto` keeps the revisions that fit into [`QUIET_HISTORY_BYTES`].
const QUIET_HISTORY_AGE: Duration = Duration::from_secs(30 * 24 * 3_600);
const QUIET_HISTORY_BYTES: u64 = 64 << 20;
/// How often the leader looks for revisions that have reached [`QUIET_HISTORY_AGE`]. The search scans all time rows.
const QUIET_SEARCH_INTERVAL: Duration = Duration::from_secs(3_600);

/// Estimates the current log time. The applied log time stands still while nothing is written, and a pause of the
/// retention must end on an idle cluster too.
#[derive(Debug, Default)]
pub(super) struct LogTimeEstimate(Mutex<Option<(u64, Instant)>>);

impl LogTimeEstimate {
    /// Returns `applied_ms` plus the time since the first call with that value.
    pub(super) fn now_ms(&self, applied_ms: u64) -> u64 {
        let mut seen = self.0.lock();
        seen.take_if(|(ms, _)| *ms != applied_ms);
        let (_, since) = seen.get_or_insert((applied_ms, Instant::now()));
        applied_ms.saturating_add(since.elapsed().as_millis() as u64)
    }
}

/// Decides how far `history_keep = auto` may compact.
#[derive(Debug, Default)]
struct QuietHistory {
    /// The revision that was current [`QUIET_HISTORY_AGE`] before the last search, if the history had it.
    expired: Option<u64>,
    last_search: Option<Instant>,
}

impl QuietHistory {
    /// Returns the revision up to which the history is too old or too large, or 0. `now` is the time since 1970, and
    /// `size_limit` is this node's limit in bytes.
    async fn find_compaction_target(&mut self, state: &Arc<State>, now: Duration, size_limit: u64) -> u64 {
        if self.last_search.is_none_or(|last| last.elapsed() >= QUIET_SEARCH_INTERVAL) {
            self.last_search = Some(Instant::now());
            let (state, cutoff) = (state.clone(), now.saturating_sub(QUIET_HISTORY_AGE).as_secs());
            let search = world::spawn_blocking(move || state.reader().ok()?.revision_at_time(cutoff).ok());
            self.expired = search.await.ok().flatten();
        }
        // Under a low limit, the node drops events before they exceed the budget. Only a compaction deletes their times
        // and authors.
        let history = state.subscribe_progress().borrow().history;
        let dropped = (size_limit < 2 * QUIET_HISTORY_BYTES).then(|| history.oldest_readable_revision());
        [self.expired, state.oldest_revision_within_size(QUIET_HISTORY_BYTES), dropped]
            .into_iter()
            .flatten()
            .max()
            .unwrap_or(0)
    }
}

/// Samples of when this node reached each revision. The samples are lost on restart, which only delays compaction.
#[derive(Debug, Default)]
struct RevisionSamples(VecDeque<(Instant, u64)>);

impl RevisionSamples {
    /// Records the current revision, and returns a revision that was current at least `keep` ago.
    fn record_sample_and_find_compaction_target(&mut self, now: Instant, revision: u64, keep: Duration) -> Option<u64> {
        if self.0.back().is_none_or(|(at, last)| *last != revision && now - *at >= keep / COMPACTION_STEPS) {
            self.0.push_back((now, revision));
        }
        let is_old = |(at, _): &(Instant, u64)| now - *at >= keep;
        while self.0.get(1).is_some_and(is_old) {
            self.0.pop_front();
        }
        self.0.front().filter(|first| is_old(first)).map(|(_, revision)| *revision)
    }
}

/// Returns the effective size limit of the history, given the configured limit `wanted` and the current size `bytes`.
/// The history may use at most half of the sum of its current size and the spare disk space.
fn history_size_limit(wanted: u64, bytes: u64, disk: &DiskState) -> u64 {
    let half = bytes.saturating_add(disk.free_bytes).saturating_sub(disk.needed_bytes) / 2;
    wanted.min(half.max(settings::HISTORY_SIZE.min.0))
}

/// Enforces the history's age and size limits once per tick, until the future is dropped.
pub(super) async fn enforce_history_limits(
    view: Arc<ClusterView>,
    proposer: Proposer,
    state: Arc<State>,
    disk: watch::Receiver<DiskState>,
    log_time: Arc<LogTimeEstimate>,
) {
    let mut ages = RevisionSamples::default();
    let mut quiet_history = QuietHistory::default();
    let mut earlier = VecDeque::new();
    let progress = state.subscribe_progress();
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let now = *progress.borrow();
        let disk = *disk.borrow();
        let configuration = view.subscribe_configuration().borrow().clone();
        let is_paused = settings::is_retention_paused(&configuration, log_time.now_ms(now.log_time_ms));
        let size =
            settings::HISTORY_SIZE.get(&configuration).0.saturating_mul(if is_paused { PAUSED_SIZE_FACTOR } else { 1 });
        let size_limit = history_size_limit(size, state.history_bytes(), &disk);
        state.set_history_size_limit(size_limit);
        let by_age = ages.record_sample_and_find_compaction_target(
            Instant::now(),
            now.revision,
            settings::HISTORY_KEEP.get(&configuration).period(),
        );
        if view.is_active_leader() && !is_paused {
            let mut floor = by_age.unwrap_or(0);
            if floor > now.history.floor && settings::HISTORY_KEEP.get(&configuration) == settings::Retention::Auto {
                floor = floor.min(quiet_history.find_compaction_target(&state, view.clock.now(), size_limit).await);
            }
            if floor > now.history.floor {
                let compact = Operation::Compact(floor).into();
                // The next tick retries if this fails.
                let _: Result<_, _> = proposer.propose_as_leader(vec![compact], Instant::now() + TICK).await;
            }
        }
        earlier.push_back(*progress.borrow());
        let due = if earlier.len() > DELETION_DELAY_TICKS { earlier.pop_front() } else { None };
        // Deleting history first flushes the state to a new table, which needs free space.
        if let Some(due) = due.filter(|due| state.has_history_to_delete(due) && disk.space != DiskSpace::Critical) {
            let state = state.clone();
            if let Ok(deleted) = world::spawn_blocking(move || state.delete_old_history(&due)).await {
                warnings::track_task("delete old history", &deleted);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use muster_store::model::{ClusterOperation, Write};

    use super::*;

    #[test]
    fn every_revision_of_the_last_hour_stays_readable() {
        let start = Instant::now();
        let hour = Duration::from_secs(3_600);
        let mut ages = RevisionSamples::default();
        for second in 0..10_000 {
            // One write a second, for 5,000 s.
            let floor = ages.record_sample_and_find_compaction_target(
                start + Duration::from_secs(second),
                second.min(5_000),
                hour,
            );
            let an_hour_ago = second.checked_sub(3_600).map(|then| then.min(5_000));
            assert!(floor <= an_hour_ago && floor.map(|floor| floor + 36) >= an_hour_ago, "{floor:?} at {second}");
            assert!(ages.0.len() <= 102);
        }
        assert_eq!(ages.record_sample_and_find_compaction_target(start + 9 * hour, 5_000, hour), Some(5_000));
    }

    #[tokio::test]
    async fn a_quiet_history_ends_after_30_days_or_at_its_budget() {
        use muster_store::model::{Position, Put};
        use muster_store::state::{StateChange, StateEntry};

        let dir = tempfile::tempdir().unwrap();
        let state = Arc::new(State::open(dir.path(), &Default::default()).unwrap());
        let day = |number: u64| Duration::from_secs(1_800_000_000 + number * 86_400);
        let apply = |writes: Vec<Write>| {
            let position = Position { term: 1, index: state.applied().map_or(1, |applied| applied.index + 1) };
            state
                .apply(&[StateEntry {
                    position,
                    change: StateChange::Writes { log_time_ms: 0, writes: writes.into() },
                }])
                .unwrap();
        };
        let write_on = |number: u64, bytes: usize| {
            let put = Operation::from(Put::new("k", vec![0; bytes]));
            apply(vec![ClusterOperation::NoteTime(day(number).as_secs()).into(), put.into()]);
        };
        let target = async |number| QuietHistory::default().find_compaction_target(&state, day(number), u64::MAX).await;
        [0, 10, 20].into_iter().for_each(|number| write_on(number, 1));
        assert_eq!([target(29).await, target(31).await, target(41).await, target(99).await], [0, 2, 3, 4]);

        (0..100).for_each(|_| write_on(21, 1 << 20));
        assert!((30..50).contains(&target(22).await), "{}", target(22).await);

        state.set_history_size_limit(16 << 20);
        let progress = *state.subscribe_progress().borrow();
        state.delete_old_history(&progress).unwrap();
        assert!(QuietHistory::default().find_compaction_target(&state, day(22), 16 << 20).await > 80);
    }

    #[tokio::test(start_paused = true)]
    async fn the_log_time_goes_on_without_writes() {
        let log_time = LogTimeEstimate::default();
        assert_eq!(log_time.now_ms(500), 500);
        tokio::time::advance(TICK).await;
        assert_eq!([log_time.now_ms(500), log_time.now_ms(900)], [1_500, 900]);
    }

    #[test]
    fn a_small_disk_has_a_short_history() {
        let disk = |free: u64| DiskState { free_bytes: free << 20, needed_bytes: 100 << 20, ..DiskState::default() };
        let mib = |bytes: u64, free| history_size_limit(1 << 30, bytes << 20, &disk(free)) >> 20;
        assert_eq!([mib(0, 10_000), mib(0, 240), mib(60, 180), mib(10, 50)], [1_024, 70, 70, 1]);
    }
}
