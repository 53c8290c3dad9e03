//! Reports how current the archive is, and what keeps it from being current.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use muster_api::archive::ArchiveStatus;
use muster_common::metrics::MetricsPage;
use tokio::time::sleep;

use super::Archiver;
use crate::archive::{ArchiveError, SnapshotInfo};
use crate::model::settings;

/// A lag beyond this is recorded in the replicated configuration, so that a failover or a restart does not reset it.
const OUTAGE_THRESHOLD: Duration = Duration::from_secs(5);

/// The activities that can fail independently, the most important first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Task {
    Log,
    Snapshot,
    Heartbeat,
    Secrets,
    Retention,
    Access,
}

#[derive(Debug, Default)]
pub(super) struct Progress {
    errors: BTreeMap<Task, String>,
    /// The wall-clock time at which this node began to upload. `None` on a follower.
    leading_since: Option<Duration>,
    /// The last log index that is known to be restorable, and the last wall-clock time at which it was the newest.
    pub(super) archived: Option<(u64, Duration)>,
    pub(super) snapshot: Option<SnapshotInfo>,
    /// The names of the secrets that are known to open the archive.
    pub(super) secrets: Vec<String>,
}

impl Progress {
    pub(super) fn of_new_leader(now: Duration) -> Self {
        Self { leading_since: Some(now), ..Self::default() }
    }
}

impl Archiver {
    pub(crate) fn status(&self) -> ArchiveStatus {
        let lag = self.lag();
        let now = self.view.clock.now().as_secs();
        let progress = self.progress.lock();
        ArchiveStatus {
            location: self.bucket.location.to_string(),
            lag_ms: lag.map(|lag| lag.as_millis() as u64),
            snapshot_age_ms: progress.snapshot.map(|snapshot| now.saturating_sub(snapshot.point.time) * 1_000),
            secrets: progress.secrets.clone(),
            error: progress.errors.values().next().cloned(),
        }
    }

    pub(crate) fn collect_metrics(&self, into: &mut MetricsPage) {
        let status = self.status();
        into.add_gauge(
            "muster_archive_failing",
            "Whether this node cannot use the archive.",
            u32::from(status.error.is_some()),
        );
        if let Some(lag_ms) = status.lag_ms {
            into.add_gauge(
                "muster_archive_lag_seconds",
                "Age of the oldest write that is not archived.",
                lag_ms / 1_000,
            );
        }
        if let Some(age_ms) = status.snapshot_age_ms {
            into.add_gauge(
                "muster_archive_snapshot_age_seconds",
                "Age of the newest archived snapshot.",
                age_ms / 1_000,
            );
        }
    }

    /// Records the result of a task's latest attempt, and logs when the archive starts or stops failing.
    pub(super) fn report(&self, task: Task, error: Option<&ArchiveError>) {
        let errors = &mut self.progress.lock().errors;
        let location = &self.bucket.location;
        let Some(error) = error else {
            if errors.remove(&task).is_some() && errors.is_empty() {
                log::info!(event = "archive_recovered"; "the archive {location} works again");
            }
            return;
        };
        let action = match task {
            Task::Log | Task::Heartbeat | Task::Secrets => "write to",
            Task::Snapshot => "upload a snapshot to",
            Task::Retention => "delete old objects from",
            Task::Access => "read",
        };
        let message = format!("failed to {action} the archive {location}: {error}");
        if errors.insert(task, message.clone()).is_none() {
            log::warn!(event = "archive_failed", error:%; "{message}");
        }
    }

    /// Records the start and the end of each outage in the replicated configuration.
    pub(super) async fn record_outages(&self) -> Infallible {
        loop {
            sleep(Duration::from_secs(1)).await;
            let lag = self.lag().unwrap_or_default();
            let value = match (lag > OUTAGE_THRESHOLD, self.recorded_outage()) {
                (true, None) => self.view.clock.now().saturating_sub(lag).as_secs().to_string(),
                (false, Some(_)) => String::new(),
                (true, Some(_)) | (false, None) => continue,
            };
            // After a failure, the next round tries again.
            let _: Result<_, _> = self.configure(settings::ARCHIVE_BEHIND_SINCE, value).await;
        }
    }

    /// Returns the age of the oldest write that cannot be restored yet, or `None` on a follower.
    fn lag(&self) -> Option<Duration> {
        let (applied, _) = self.applied();
        let outage = self.recorded_outage();
        let progress = self.progress.lock();
        let leading_since = progress.leading_since?;
        let since = match progress.archived {
            Some((index, _)) if index >= applied => return Some(Duration::ZERO),
            Some((_, time)) => time,
            None => outage.unwrap_or(leading_since),
        };
        Some(self.view.clock.now().saturating_sub(since).max(Duration::from_millis(1)))
    }

    fn recorded_outage(&self) -> Option<Duration> {
        let configuration = self.view.subscribe_configuration().borrow().clone();
        configuration.get(settings::ARCHIVE_BEHIND_SINCE)?.parse().ok().map(Duration::from_secs)
    }
}
