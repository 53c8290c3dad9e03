//! Reports how current the archive is, and what keeps it from being current.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use muster_api::archive::ArchiveStatus;
use muster_common::metrics::MetricsPage;
use muster_store::model::settings;
use tokio::time::{Instant, sleep};

use super::Archiver;
use crate::archive::{ArchiveError, SnapshotInfo};

/// A lag that exceeds the upload interval by this much is recorded in the replicated configuration, so that a failover or
/// a restart does not reset it.
const OUTAGE_THRESHOLD: Duration = Duration::from_secs(4);

/// The activities that can fail independently, the most important first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Task {
    Log,
    /// The archive may belong to another live cluster.
    Succession,
    Snapshot,
    /// The archive has lost data, and only a new snapshot makes up for that.
    Repair,
    /// A plain restore would not choose this leader's timeline.
    Restore,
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
    /// When this leader first read the timelines of the cluster that it has replaced.
    pub(super) predecessor_read_at: Option<Instant>,
    /// The last log index that is known to be restorable, and the last wall-clock time at which it was the newest.
    pub(super) archived: Option<(u64, Duration)>,
    pub(super) snapshot: Option<SnapshotInfo>,
    /// The newest snapshot that this leader has taken, and has then found complete.
    pub(super) checked_snapshot: Option<SnapshotInfo>,
    /// The names of the timelines without encryption, if the leader's own timeline has it.
    pub(super) plain_timelines: Vec<String>,
    /// The names of the secrets that are known to open the archive.
    pub(super) secrets: Vec<String>,
}

impl Progress {
    pub(super) fn of_new_leader(now: Duration) -> Self {
        Self { leading_since: Some(now), ..Self::default() }
    }

    /// Forgets the timeline that has ended, but not that it has lost data.
    pub(super) fn start_over(&mut self, now: Duration) {
        self.errors.retain(|task, _| *task == Task::Repair);
        *self = Self { errors: std::mem::take(&mut self.errors), ..Self::of_new_leader(now) };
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
            snapshot_index: progress.checked_snapshot.map(|snapshot| snapshot.index),
            is_ring_incomplete: progress.snapshot.is_some_and(|snapshot| snapshot.is_ring_stale),
            upload_interval_ms: Some(self.context.flags.archive.upload_interval.0.as_millis() as u64),
            plain_timelines: progress.plain_timelines.clone(),
            secrets: progress.secrets.clone(),
            error: progress.errors.values().next().cloned(),
        }
    }

    /// Records the result of a task's latest attempt.
    pub(super) fn report(&self, task: Task, error: Option<&ArchiveError>) {
        let action = match task {
            Task::Snapshot => "upload a snapshot to",
            Task::Retention => "delete old objects from",
            Task::Access => "read",
            _ => "write to",
        };
        let location = &self.bucket.location;
        self.report_message(task, error.map(|error| format!("failed to {action} the archive {location}: {error}")));
    }

    /// Reports that the newest writes cannot be restored until the next snapshot is complete.
    pub(super) fn report_loss(&self, reason: &str) {
        let location = &self.bucket.location;
        let message = format!("has found that the archive {location} lacks data, and takes a new snapshot: {reason}");
        self.report_message(Task::Repair, Some(message));
    }

    /// Sets or clears the problem of a task, and logs when the archive starts or stops failing.
    pub(super) fn report_message(&self, task: Task, message: Option<String>) {
        let errors = &mut self.progress.lock().errors;
        let Some(message) = message else {
            if errors.remove(&task).is_some() && errors.is_empty() {
                log::info!(event = "archive_recovered"; "the archive {} works again", self.bucket.location);
            }
            return;
        };
        // The errors of requests differ in details, but each of the leader's own findings is worth a line.
        let previous = errors.insert(task, message.clone());
        if previous.is_none_or(|it| it != message && matches!(task, Task::Succession | Task::Restore)) {
            log::warn!(event = "archive_failed", error = message; "this node {message}");
        }
    }

    pub(super) fn has_error(&self, task: Task) -> bool {
        self.progress.lock().errors.contains_key(&task)
    }

    /// Records the start and the end of each outage in the replicated configuration.
    pub(super) async fn record_outages(&self) -> Infallible {
        loop {
            sleep(Duration::from_secs(1)).await;
            let lag = self.lag().unwrap_or_default();
            let value =
                match (lag > self.context.flags.archive.upload_interval.0 + OUTAGE_THRESHOLD, self.recorded_outage()) {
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
            Some((index, _)) if index >= applied && !progress.errors.contains_key(&Task::Repair) => {
                return Some(Duration::ZERO);
            }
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

pub(crate) fn collect_metrics(status: &ArchiveStatus, into: &mut MetricsPage) {
    let is_failing = u32::from(status.error.is_some());
    into.add_gauge("muster_archive_failing", "Whether this node cannot use the archive.", is_failing);
    if let Some(lag_ms) = status.lag_ms {
        into.add_gauge("muster_archive_lag_seconds", "Age of the oldest write that is not archived.", lag_ms / 1_000);
    }
    if let Some(age_ms) = status.snapshot_age_ms {
        into.add_gauge("muster_archive_snapshot_age_seconds", "Age of the newest archived snapshot.", age_ms / 1_000);
    }
}
