//! What a leader uploads during one epoch: the log, manifests, and the data key for each new secret.

use std::ops::ControlFlow::{self, Break, Continue};
use std::time::Duration;

use muster_cluster::keyring::Keyring;
use muster_cluster::world;
use muster_store::log::Record;
use muster_store::model::archive::{ArchiveCursor, Divergence};
use muster_store::model::{ClusterOperation, Command};
use muster_store::state::StateChange;
use tokio::sync::{Mutex, SetOnce, watch};
use tokio::time::{Instant, sleep};

use super::audit::Audit;
use super::status::Task;
use super::{Archiver, POLL_INTERVAL, has_matching_encryption};
use crate::archive::{ArchiveError, Catalog, LogEnd, Manifest, RestorePoint, Timeline, UploadId, last_index_in_shard};
use crate::raft::offline;

/// The time between two segments while a snapshot waits for the log, whatever `--archive-upload-interval` says.
pub(super) const MIN_SEGMENT_INTERVAL: Duration = Duration::from_secs(1);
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
    /// The last manifest that the store has acknowledged.
    stored_manifest: parking_lot::Mutex<Option<UploadId>>,
    pub(super) end: watch::Sender<LogEnd>,
    /// Held while the log is uploaded.
    appending: Mutex<()>,
    /// Held while a snapshot is uploaded.
    pub(super) snapshotting: Mutex<()>,
    /// A snapshot that must be followed by a new one.
    pub(super) outdated_snapshot: parking_lot::Mutex<Option<UploadId>>,
    /// Lock this before `manifest`.
    pub(super) audit: Mutex<Audit>,
    /// Why the timeline cannot be continued.
    end_reason: SetOnce<&'static str>,
}

impl<'a> Uploader<'a> {
    pub(super) fn new(archiver: &'a Archiver, timeline: Timeline, manifest: Manifest) -> Self {
        Self {
            archiver,
            timeline,
            epoch: manifest.id.epoch,
            end: watch::Sender::new(manifest.end),
            manifest: Mutex::new(manifest),
            stored_manifest: parking_lot::Mutex::default(),
            appending: Mutex::default(),
            snapshotting: Mutex::default(),
            outdated_snapshot: parking_lot::Mutex::default(),
            audit: Mutex::default(),
            end_reason: SetOnce::new(),
        }
    }

    /// Uploads until the timeline cannot be continued, and returns the reason.
    pub(super) async fn run(&self) -> &'static str {
        // If the previous writer is the original of this cluster, it needs a while to notice the takeover.
        let may_have_rival = {
            let manifest = self.manifest.lock().await;
            !manifest.snapshots.is_empty() && !manifest.details.has_ended
        };
        self.manifest.lock().await.details.has_ended = false;
        let uploading = async {
            self.archiver.retry(Task::Log, || self.announce()).await;
            self.archiver.retry(Task::Log, || self.archiver.finish_succession()).await;
            tokio::select! {
                () = self.upload_log() => "the log was compacted before it could be uploaded",
                () = self.follow_secrets() => "encryption was turned on or off",
                never = self.write_heartbeats() => match never {},
            }
        };
        tokio::select! {
            reason = uploading => reason,
            reason = self.end_reason.wait() => reason,
            never = self.maintain_snapshots(may_have_rival) => match never {},
        }
    }

    /// Makes [`Self::run`] return, because the timeline no longer protects the data.
    pub(super) async fn end_timeline<T>(&self, reason: &'static str) -> T {
        self.archiver.report_loss(reason);
        let _: Result<_, _> = self.end_reason.set(reason);
        std::future::pending().await
    }

    /// Writes the data key and a manifest, which make the timeline readable.
    pub(super) async fn announce(&self) -> Result<Manifest, ArchiveError> {
        self.timeline.write_data_key(&self.archiver.context.secrets()).await?;
        self.write_manifest(|_| {}).await
    }

    /// Applies `change` to the manifest, and writes the result under a new id. The change stays even if the write
    /// fails, because a failed write may still arrive.
    pub(super) async fn write_manifest(&self, change: impl FnOnce(&mut Manifest)) -> Result<Manifest, ArchiveError> {
        let archiver = self.archiver;
        let mut manifest = self.manifest.lock().await;
        change(&mut manifest);
        // A copy of this process, such as a resumed memory image, has the same epoch. Random steps let it be noticed.
        manifest.id.serial += 1 + world::random() % 100;
        *archiver.last_manifest.lock() = manifest.id;
        manifest.written = archiver.view.clock.now().as_secs();
        manifest.end = *self.end.borrow();
        manifest.details.writer = archiver.describe_self();
        manifest.details.divergences = archiver.divergences();
        self.timeline.write_manifest(manifest.clone()).await?;
        *self.stored_manifest.lock() = Some(manifest.id);
        archiver.progress.lock().snapshot = manifest.snapshots.last().copied();
        Ok(manifest.clone())
    }

    pub(super) fn last_stored_manifest(&self) -> Option<UploadId> {
        *self.stored_manifest.lock()
    }

    /// Uploads all entries that are applied by now. Breaks if the log no longer has some of them.
    pub(super) async fn upload_applied_entries(&self) -> Result<ControlFlow<()>, ArchiveError> {
        let _alone = self.appending.lock().await;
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
        let is_broken = self.archiver.has_error(Task::Repair);
        let mut progress = self.archiver.progress.lock();
        if progress.snapshot.is_some() && !is_broken {
            progress.archived = Some((index, time));
        }
    }

    /// Uploads the log as it grows. Returns after a gap.
    async fn upload_log(&self) {
        let log = self.archiver.storage.log();
        let (started, mut last_upload) = (Instant::now(), None);
        loop {
            let (began, before) = (Instant::now(), self.last_index());
            // Undo `muster archive forget`, which was sent to a node without an archive.
            if self.archiver.cursor().is_none() {
                let cursor = ArchiveCursor { timeline: self.timeline.id, epoch: self.epoch, index: before };
                self.archiver.retry(Task::Log, || self.archiver.save_cursor(cursor)).await;
            }
            let interval = match self.snapshotting.try_lock() {
                Ok(_) => self.archiver.context.flags.archive.upload_interval.0,
                Err(_) => MIN_SEGMENT_INTERVAL,
            };
            let due = last_upload.map_or(started, |last| last + interval);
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
                last_upload = Some(began);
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

    /// Keeps the archive readable through a rotation of the secret. Returns if encryption is turned on or off.
    async fn follow_secrets(&self) {
        loop {
            let secrets = self.archiver.context.secrets();
            if !has_matching_encryption(&self.timeline, &secrets) {
                return;
            }
            let may_have_fork = self.archiver.has_error(Task::Restore);
            if self.timeline.is_encrypted {
                self.archiver.retry(Task::Secrets, || self.rewrap_data_keys(&secrets)).await;
            }
            self.archiver.progress.lock().secrets = secrets.entry_names();
            while self.archiver.context.secrets() == secrets && self.archiver.has_error(Task::Restore) == may_have_fork
            {
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    async fn rewrap_data_keys(&self, secrets: &Keyring) -> Result<(), ArchiveError> {
        let catalog = Catalog::read(&self.archiver.bucket, secrets).await?;
        let has_fork = catalog.check_has_no_fork().is_err();
        // The current data key is in memory, so it survives even if all secrets have changed during an outage.
        let others = catalog.branches.iter().rev().map(|it| &it.timeline).filter(|it| it.id != self.timeline.id);
        for timeline in [&self.timeline].into_iter().chain(others) {
            if !timeline.has_data_key(secrets).await? {
                timeline.write_data_key(secrets).await?;
            }
            // Another cluster, or the original of this one, may still be running with the old secret.
            if timeline.id.cluster == self.timeline.id.cluster && !has_fork {
                // A deposed leader may have an outdated secret file.
                self.archiver.confirm_leadership().await?;
                self.archiver.report(Task::Retention, timeline.revoke_other_secrets(secrets).await.as_ref().err());
            }
        }
        Ok(())
    }

    pub(super) fn last_index(&self) -> u64 {
        self.end.borrow().index
    }
}

impl Archiver {
    pub(super) fn divergences(&self) -> Vec<Divergence> {
        Divergence::all_from_configuration(&self.view.subscribe_configuration().borrow())
    }

    /// Returns this node's name and address, by which a person can tell a copy of a cluster from its original.
    fn describe_self(&self) -> String {
        let name = &self.context.flags.name;
        self.view.member_list().members.get(&self.view.me()).map_or(name.clone(), |it| format!("{name} at {}", it.peer))
    }
}

fn is_lease_timekeeping(record: &Record) -> bool {
    let change = offline::decode_entry(record.position, &record.payload).map(|entry| entry.change);
    let Ok(StateChange::Writes { writes, .. }) = change else { return false };
    writes.iter().all(|write| match &write.command {
        Command::Cluster(
            ClusterOperation::NoteTime(_) | ClusterOperation::IdentifyLeader(_) | ClusterOperation::Renew(_),
        ) => true,
        Command::Cluster(ClusterOperation::Expire { leases, .. }) => leases.is_empty(),
        _ => false,
    })
}
