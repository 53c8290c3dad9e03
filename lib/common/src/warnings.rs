//! Warnings about lasting conditions of this process. They are logged, and also kept for `muster doctor`.
//!
//! ```
//! # use muster_common::warnings;
//! # let result: Result<(), &str> = Ok(());
//! warnings::track_task("write the witness file", &result);
//! ```

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use muster_api::health::Condition;

use crate::paths::with_given_paths;

/// A task is reported once it has been failing for this long. Most errors pass sooner.
const GRACE_PERIOD: Duration = Duration::from_secs(5);
/// A failure is no longer reported after this long. On a quiet node, some tasks have no reason to run again.
const MAX_FAILURE_AGE: Duration = Duration::from_secs(60);

/// A fault that repeats counts as ended after this long without a repetition.
const QUIET_PERIOD: Duration = Duration::from_secs(15 * 60);
/// This many faults within a [`QUIET_PERIOD`] are no accident.
const MIN_REPETITIONS: usize = 3;
const MAX_RECORDED_REPETITIONS: usize = 100;

static WARNINGS: Mutex<Warnings> = Mutex::new(Warnings { kept: BTreeMap::new(), failing_tasks: BTreeMap::new() });

struct Warnings {
    /// The conditions by their keys, each with the time at which it ends.
    kept: BTreeMap<String, (Condition, Option<Instant>)>,
    failing_tasks: BTreeMap<&'static str, Failures>,
}

/// The times at which a fault has occurred since the last quiet period, oldest first. The caller chooses the clock.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RepeatedFault(pub Vec<Duration>);

impl RepeatedFault {
    /// Records that the fault has occurred.
    pub fn record(&mut self, now: Duration) {
        if self.time_until_quiet(now).is_none() {
            self.0.clear();
        }
        self.0.drain(..self.0.len().saturating_sub(MAX_RECORDED_REPETITIONS - 1));
        self.0.push(now);
    }

    /// Returns for how much longer the fault is reported unless it recurs, or `None` if it is rare or has ended.
    pub fn remaining(&self, now: Duration) -> Option<Duration> {
        let is_burst = |times: &[Duration]| times[MIN_REPETITIONS - 1].abs_diff(times[0]) <= QUIET_PERIOD;
        if self.0.windows(MIN_REPETITIONS).any(is_burst) { self.time_until_quiet(now) } else { None }
    }

    /// A clock that was set back must not prolong the warning, so a large step in either direction ends it.
    fn time_until_quiet(&self, now: Duration) -> Option<Duration> {
        QUIET_PERIOD.checked_sub(now.abs_diff(*self.0.last()?))
    }
}

/// The failures of a task since its last success.
struct Failures {
    first: Instant,
    last: Instant,
    last_error: String,
}

fn lock() -> MutexGuard<'static, Warnings> {
    WARNINGS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Keeps a condition until the process exits, and returns its description for the log. It replaces an earlier condition
/// with the same `key`.
pub fn keep(key: &str, condition: Condition) -> String {
    keep_until(key, condition, None)
}

/// Like [`keep`], for a condition that may have an end.
pub fn keep_until(key: &str, mut condition: Condition, end: Option<Instant>) -> String {
    let what = with_given_paths(&condition.what).into_owned();
    condition.what.clone_from(&what);
    lock().kept.insert(key.to_owned(), (condition, end));
    what
}

/// Records the result of a task that is repeated until it succeeds, and logs an error unless it is the same as last
/// time. `task` completes the words "failed to".
pub fn track_task<T>(task: &'static str, result: &Result<T, impl Display>) {
    let Err(error) = result else {
        lock().failing_tasks.remove(task);
        return;
    };
    let error = error.to_string();
    let previous = {
        let mut warnings = lock();
        let last = Instant::now();
        let first = warnings.failing_tasks.get(task).map_or(last, |failures| failures.first);
        warnings.failing_tasks.insert(task, Failures { first, last, last_error: error.clone() })
    };
    if previous.is_none_or(|previous| previous.last_error != error) {
        log::warn!(error:%; "failed to {task}, will retry: {error}");
    }
}

/// Returns the conditions that [`keep`] has recorded, unless they have ended.
pub fn kept() -> Vec<Condition> {
    let warnings = lock();
    let current = warnings.kept.values().filter(|(_, end)| end.is_none_or(|end| Instant::now() < end));
    current.map(|(condition, _)| condition.clone()).collect()
}

/// Describes each task that has been failing for at least five seconds, and has failed in the last minute.
pub fn failing_tasks() -> Vec<String> {
    let warnings = lock();
    let lasting = warnings
        .failing_tasks
        .iter()
        .filter(|(_, it)| it.first.elapsed() >= GRACE_PERIOD && it.last.elapsed() < MAX_FAILURE_AGE);
    lasting.map(|(task, failures)| format!("keeps failing to {task}: {}", failures.last_error)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn three_faults_in_a_quarter_of_an_hour_are_reported_until_a_quiet_one_has_passed() {
        let minutes = |count: u64| Duration::from_secs(60 * count);
        for (case, times, now, left) in [
            ("two", &[0, 1][..], 1, None),
            ("three", &[0, 1, 15], 20, Some(10)),
            ("three that are far apart", &[0, 10, 20], 20, None),
            ("a later one prolongs the warning", &[0, 1, 2, 16], 30, Some(1)),
            ("it ends", &[0, 1, 2], 18, None),
            ("the count starts over", &[0, 1, 2, 18], 18, None),
            ("the clock was set back", &[100, 101, 102], 0, None),
        ] {
            let mut fault = RepeatedFault::default();
            times.iter().for_each(|time| fault.record(minutes(*time)));
            assert_eq!(fault.remaining(minutes(now)), left.map(minutes), "{case}");
        }
    }

    #[test]
    fn a_task_is_reported_after_its_grace_period_and_until_it_succeeds() {
        track_task("test", &Err::<(), _>("first"));
        assert!(failing_tasks().is_empty());
        lock().failing_tasks.get_mut("test").unwrap().first -= GRACE_PERIOD;
        track_task("test", &Err::<(), _>("second"));
        assert_eq!(failing_tasks(), ["keeps failing to test: second"]);
        lock().failing_tasks.get_mut("test").unwrap().last -= MAX_FAILURE_AGE;
        assert!(failing_tasks().is_empty());
        track_task("test", &Err::<(), _>("third"));
        track_task("test", &Ok::<_, &str>(()));
        assert!(failing_tasks().is_empty());
    }
}
