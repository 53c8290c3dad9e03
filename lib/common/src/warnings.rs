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

/// A task is reported once it has been failing for this long. Most errors pass sooner.
const GRACE_PERIOD: Duration = Duration::from_secs(5);
/// A failure is no longer reported after this long. On a quiet node, some tasks have no reason to run again.
const MAX_FAILURE_AGE: Duration = Duration::from_secs(60);

static WARNINGS: Mutex<Warnings> = Mutex::new(Warnings { permanent: BTreeMap::new(), failing_tasks: BTreeMap::new() });

/// How much a permanent warning matters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Severity {
    /// The operator may have a good reason for the condition.
    Note,
    /// The condition puts the node or its data at risk.
    Warning,
}

struct Warnings {
    permanent: BTreeMap<String, (Severity, String)>,
    failing_tasks: BTreeMap<&'static str, Failures>,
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

/// Keeps a warning until the process exits, and returns `message` for the log. It replaces an earlier warning about
/// the same `subject`.
pub fn keep(subject: &str, severity: Severity, message: String) -> String {
    lock().permanent.insert(subject.to_owned(), (severity, message.clone()));
    message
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

/// Returns the warnings that [`keep`] has recorded.
pub fn permanent() -> Vec<(Severity, String)> {
    lock().permanent.values().cloned().collect()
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
