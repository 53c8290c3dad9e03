//! Reports how current the archive is, and what keeps it from being current.

use std::time::Duration;

use muster_api::archive::ArchiveStatus;
use muster_common::metrics::MetricsPage;
use muster_store::model::records;

use super::Archiver;
use super::core::{Finding, Job};
use crate::archive::ArchiveError;

/// A lag that exceeds the upload interval by this much is recorded in the replicated configuration, so that a failover or
/// a restart does not reset it.
const OUTAGE_THRESHOLD: Duration = Duration::from_secs(4);

/// What can be wrong at the same time, the most important first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Problem {
    Upload(Job),
    Succession,
    LostData,
    /// A plain restore would not choose this leader's timeline.
    Restore,
    Upkeep(Job),
}

impl Archiver {
    pub(crate) fn status(&self) -> ArchiveStatus {
        let now = self.view.clock.now();
        let snapshot = self.core.lock().stored_snapshot();
        let ring = self.core.lock().stored_ring();
        let max_ring_age = ring.max_age.or(Some(ring.interval)).filter(|_| snapshot.is_some() && self.has_ring());
        // A snapshot can fail for other reasons than the store.
        let writes = [Job::TakeOver, Job::Announce, Job::Log].map(Problem::Upload);
        let is_write = |problem: &Problem| writes.contains(problem) || *problem == Problem::Upkeep(Job::Heartbeat);
        let cannot_write = self.problems.lock().keys().any(is_write);
        let has_access =
            if cannot_write { Some(false) } else { self.core.lock().has_access_despite_outage().then_some(true) };
        let error = self.problems.lock().values().next().cloned();
        let error = match (error, self.warn_about_old_key()) {
            (Some(error), Some(warning)) => Some(format!("{error}. It {warning}")),
            (error, warning) => error.or(warning),
        };
        ArchiveStatus {
            location: self.bucket.location.to_string(),
            lag_ms: self.lag().map(|lag| lag.as_millis() as u64),
            snapshot_age_ms: snapshot.map(|snapshot| now.as_secs().saturating_sub(snapshot.point.time) * 1_000),
            is_ring_incomplete: snapshot.is_some_and(|snapshot| snapshot.is_ring_stale),
            ring_age_ms: max_ring_age.and(ring.newest).map(|copy| now.abs_diff(copy.time).as_millis() as u64),
            ring_interval_ms: max_ring_age.map(|age| age.as_millis() as u64),
            upload_interval_ms: Some(self.flags().upload_interval.0.as_millis() as u64),
            error,
            has_access,
            ..self.details.lock().clone()
        }
    }

    /// Forgets the timeline that has ended, but not that it has lost data.
    pub(super) fn reset_status(&self) {
        let has_lost_data = self.core.lock().has_lost_data();
        self.problems.lock().retain(|problem, _| *problem == Problem::LostData && has_lost_data);
        *self.details.lock() = ArchiveStatus::default();
    }

    /// Shows the result of a job's latest attempt.
    pub(super) fn report(&self, job: Job, error: Option<&ArchiveError>) {
        let (problem, action) = match job {
            Job::TakeOver | Job::Announce | Job::Log => (Problem::Upload(job), "write to"),
            Job::Snapshot => (Problem::Upload(job), "upload a snapshot to"),
            Job::Heartbeat | Job::RecordOutage => (Problem::Upkeep(job), "write to"),
            Job::Secrets => (Problem::Upkeep(job), "update the keys, so an old secret may still open"),
            Job::Retention => (Problem::Upkeep(job), "delete old objects from"),
            Job::Ring => (Problem::Upkeep(job), "save the ring to"),
            Job::CheckAccess => (Problem::Upkeep(job), "read"),
        };
        let location = &self.bucket.location;
        self.report_message(problem, error.map(|error| format!("failed to {action} the archive {location}: {error}")));
    }

    /// Records that the newest writes cannot be restored until the next snapshot is complete.
    pub(super) fn report_loss(&self, reason: &str) {
        self.report_finding(Finding::LostData);
        let location = &self.bucket.location;
        let message = format!("has found that the archive {location} lacks data, and takes a new snapshot: {reason}");
        self.report_message(Problem::LostData, Some(message));
    }

    /// Sets or clears a problem, and logs when the archive starts or stops failing.
    pub(super) fn report_message(&self, problem: Problem, message: Option<String>) {
        let mut problems = self.problems.lock();
        let Some(message) = message else {
            if problems.remove(&problem).is_some() && problems.is_empty() {
                log::info!(event = "archive_recovered"; "the archive {} works again", self.bucket.location);
            }
            return;
        };
        // The errors of requests differ in details, but each of the leader's own findings is worth a line.
        let previous = problems.insert(problem, message.clone());
        if previous.is_none_or(|it| it != message && matches!(problem, Problem::Succession | Problem::Restore)) {
            log::warn!(event = "archive_failed", error = message; "this node {message}");
        }
    }

    /// Records the start or the end of an outage in the replicated configuration.
    pub(super) async fn record_outage(&self) {
        let Ok(recorded) = records::ARCHIVE_BEHIND_SINCE.get(&self.view.configuration()) else { return };
        let lag = self.lag().unwrap_or_default();
        let value = match (lag > self.flags().upload_interval.0 + OUTAGE_THRESHOLD, recorded) {
            (true, None) => Some(self.view.clock.now().saturating_sub(lag).as_secs()),
            (false, Some(_)) => None,
            (true, Some(_)) | (false, None) => return,
        };
        // After a failure, the next round tries again.
        let _: Result<_, _> = self.configure(records::ARCHIVE_BEHIND_SINCE.set(value)).await;
    }

    fn lag(&self) -> Option<Duration> {
        let outage = records::ARCHIVE_BEHIND_SINCE.get_valid(&self.view.configuration()).map(Duration::from_secs);
        let (now, applied) = (self.view.clock.now(), self.applied().0);
        self.core.lock().lag(now, applied, outage)
    }
}

pub(crate) fn collect_metrics(status: &ArchiveStatus, into: &mut MetricsPage) {
    if let Some(lag_ms) = status.lag_ms {
        into.add_gauge("muster_archive_lag_seconds", "Age of the oldest write that is not archived.", lag_ms / 1_000);
    }
    if let Some(age_ms) = status.snapshot_age_ms {
        into.add_gauge("muster_archive_snapshot_age_seconds", "Age of the newest archived snapshot.", age_ms / 1_000);
    }
    if let Some(age_ms) = status.ring_age_ms {
        into.add_gauge("muster_archive_ring_age_seconds", "Age of the archive's copy of the ring.", age_ms / 1_000);
    }
}
