//! What a leader uploads during one epoch: the log, heartbeats, and the data key for each new secret.

use std::ops::ControlFlow::{self, Break, Continue};
use std::time::Duration;

use muster_cluster::keyring::Keyring;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep};

use super::status::Task;
use super::{Archiver, POLL_INTERVAL, has_matching_encryption};
use crate::archive::{ArchiveError, HEARTBEAT_INTERVAL, LogEnd, Manifest, RestorePoint, Timeline, last_index_in_shard};
use crate::model::archive::ArchiveCursor;
use crate::model::{ClusterOperation, Command};
use crate::raft::offline;
use crate::storage::log::Record;
use crate::storage::state::StateChange;

/// The least time between two segments that are not full. It bounds both the loss and the number of requests.
pub(super) const SEGMENT_INTERVAL: Duration = Duration::from_secs(1);
const SEGMENT_BYTES: u64 = 4 << 20;
/// A cluster counts as idle once no segment has been due for this long.
const IDLE_AFTER: Duration = Duration::from_secs(5);

/// Uploads to one timeline under one epoch.
pub(super) struct Uploader<'a> {
    pub(super) archiver: &'a Archiver,
    pub(super) timeline: Timeline,
    epoch: u64,
    /// The last manifest. It stays locked while the next one is written.
    pub(super) manifest: Mutex<Manifest>,
    pub(super) end: watch::Sender<LogEnd>,
    /// Held while a snapshot is uploaded.
    pub(super) snapshotting: Mutex<()>,
}

impl<'a> Uploader<'a> {
    pub(super) fn new(archiver: &'a Archiver, timeline: Timeline, manifest: Manifest) -> Self {
        let (epoch, end) = (manifest.id.epoch, watch::Sender::new(manifest.end));
        Self { archiver, timeline, epoch, manifest: Mutex::new(manifest), end, snapshotting: Mutex::default() }
    }

    /// Uploads until the timeline cannot be continued, and returns the reason.
    pub(super) async fn run(&self) -> &'static str {
        tokio::select! {
            () = self.upload_log() => "the log was compacted before it could be uploaded",
            () = self.write_heartbeats() => "its key has disappeared from the archive",
            () = self.follow_secrets() => "encryption was turned on or off",
            never = self.upload_snapshots() => match never {},
        }
    }

    /// Applies `change` to the manifest, and writes the result under a new id. The change stays even if the write
    /// fails, because a failed write may still arrive.
    pub(super) async fn write_manifest(&self, change: impl FnOnce(&mut Manifest)) -> Result<Manifest, ArchiveError> {
        let mut manifest = self.manifest.lock().await;
        change(&mut manifest);
        manifest.id.serial += 1;
        *self.archiver.last_manifest.lock() = manifest.id;
        manifest.written = self.archiver.view.clock.now().as_secs();
        manifest.end = *self.end.borrow();
        self.timeline.write_manifest(manifest.clone()).await?;
        self.archiver.progress.lock().snapshot = manifest.snapshots.last().copied();
        Ok(manifest.clone())
    }

    /// Uploads all entries that are applied by now. Breaks if the log no longer has some of them.
    pub(super) async fn upload_applied_entries(&self) -> Result<ControlFlow<()>, ArchiveError> {
        let began = self.archiver.view.clock.now();
        let (applied, point) = self.archiver.applied();
        let mut end = *self.end.borrow();
        while end.index < applied {
            let first = end.index + 1;
            let records = self.archiver.read_log(first, applied.min(last_index_in_shard(first)), SEGMENT_BYTES).await?;
            let Some(last) = records.last() else { return Ok(Break(())) };
            // The revisions of the entries in between are unknown.
            let reached = if last.position.index == applied { point } else { end.point };
            end = self.timeline.append_segment(self.epoch, end, records, reached).await?;
            self.end.send_replace(end);
        }
        self.record_archived(applied, point, began);
        Ok(Continue(()))
    }

    /// Leaves the new entries for a later segment if they only keep the time of leases, and returns whether it did. A
    /// restore restarts all leases anyway, and an idle cluster would otherwise upload every few seconds.
    async fn defer_lease_timekeeping(&self) -> bool {
        let began = self.archiver.view.clock.now();
        let (applied, point) = self.archiver.applied();
        let Some((archived, _)) = self.archiver.progress.lock().archived else { return false };
        // A snapshot waits for the log to reach it.
        if self.snapshotting.try_lock().is_err() {
            return false;
        }
        if archived < applied {
            let records = self.archiver.read_log(archived + 1, applied, SEGMENT_BYTES).await.unwrap_or_default();
            if records.len() as u64 != applied - archived || !records.iter().all(is_lease_timekeeping) {
                return false;
            }
        }
        self.record_archived(applied, point, began);
        true
    }

    /// Records that the archive restores the data as of the entry `index`, which was the newest entry at `time`.
    fn record_archived(&self, index: u64, point: RestorePoint, time: Duration) {
        self.end.send_modify(|end| end.point = point);
        // Without a snapshot, the log restores nothing.
        let mut progress = self.archiver.progress.lock();
        if progress.snapshot.is_some() {
            progress.archived = Some((index, time));
        }
    }

    /// Uploads the log as it grows. Returns after a gap.
    async fn upload_log(&self) {
        let log = self.archiver.storage.log();
        let mut due = Instant::now();
        loop {
            let (began, before) = (Instant::now(), self.last_index());
            let may_wait = began < due || (began > due + IDLE_AFTER && self.defer_lease_timekeeping().await);
            if may_wait && log.bytes_after_index(before) < SEGMENT_BYTES {
                sleep(POLL_INTERVAL).await;
                continue;
            }
            if self.archiver.retry(Task::Log, || self.upload_applied_entries()).await.is_break() {
                // Let a snapshot finish. Otherwise a bucket that is slower than the writes would never get one.
                let _finished = self.snapshotting.lock().await;
                return;
            }
            if self.last_index() == before {
                sleep(POLL_INTERVAL).await;
            } else {
                due = began + SEGMENT_INTERVAL;
                self.release_uploaded_log().await;
            }
        }
    }

    /// Lets all nodes compact the uploaded part of the log, once that is large enough to be worth a write.
    async fn release_uploaded_log(&self) {
        let Some(cursor) = self.archiver.cursor() else { return };
        let retained = self.archiver.storage.log().bytes_after_index(cursor.index);
        if retained > self.archiver.context.flags.snapshot_every.0 / 8 {
            // After a failure, the nodes only keep more log until the next segment.
            let _: Result<_, _> = self.archiver.save_cursor(ArchiveCursor { index: self.last_index(), ..cursor }).await;
        }
    }

    /// Writes a manifest every minute. Returns if someone has deleted the timeline.
    async fn write_heartbeats(&self) {
        for beat in 1_u64.. {
            let before = self.last_index();
            sleep(HEARTBEAT_INTERVAL).await;
            self.archiver.retry(Task::Heartbeat, || self.write_manifest(|_| {})).await;
            if beat.is_multiple_of(60) {
                self.archiver.report(Task::Retention, self.timeline.delete_old_manifests().await.as_ref().err());
            }
            // An idle cluster checks less often, to save requests.
            if self.last_index() != before || beat.is_multiple_of(15) {
                let secrets = self.archiver.context.secrets();
                let opened = Timeline::open(self.archiver.bucket.clone(), self.timeline.id, &secrets).await;
                if opened.is_err_and(|error| error.is_corruption()) {
                    return;
                }
            }
        }
    }

    /// Keeps the archive readable through a rotation of the secret. Returns if encryption is turned on or off.
    async fn follow_secrets(&self) {
        loop {
            let secrets = self.archiver.context.secrets();
            if !has_matching_encryption(&self.timeline, &secrets) {
                return;
            }
            if self.timeline.is_encrypted {
                self.archiver.retry(Task::Secrets, || self.rewrap_data_keys(&secrets)).await;
            }
            self.archiver.progress.lock().secrets = secrets.entry_names();
            while self.archiver.context.secrets() == secrets {
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    async fn rewrap_data_keys(&self, secrets: &Keyring) -> Result<(), ArchiveError> {
        // The current data key is in memory, so it survives even if all secrets have changed during an outage.
        self.timeline.wrap_data_key(secrets).await?;
        for id in Timeline::list(&self.archiver.bucket).await? {
            let timeline = match Timeline::open(self.archiver.bucket.clone(), id, secrets).await {
                Ok(timeline) => timeline,
                Err(error @ ArchiveError::Unavailable(_)) => return Err(error),
                Err(_) => continue,
            };
            timeline.wrap_data_key(secrets).await?;
            // Another cluster may still be running with the old secret.
            if id.cluster == self.timeline.id.cluster {
                // A deposed leader may have an outdated secret file.
                self.archiver.confirm_leadership().await?;
                self.archiver.report(Task::Retention, timeline.revoke_other_secrets(secrets).await.as_ref().err());
            }
        }
        Ok(())
    }

    fn last_index(&self) -> u64 {
        self.end.borrow().index
    }
}

fn is_lease_timekeeping(record: &Record) -> bool {
    let change = offline::decode_entry(record.position, &record.payload).map(|entry| entry.change);
    let Ok(StateChange::Writes { writes, .. }) = change else { return false };
    writes.iter().all(|write| match &write.command {
        Command::Cluster(ClusterOperation::NoteTime(_) | ClusterOperation::Renew(_)) => true,
        Command::Cluster(ClusterOperation::Expire { leases, .. }) => leases.is_empty(),
        _ => false,
    })
}
