//! What a leader uploads during one epoch: the log, manifests, and the data key for each new secret.

use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::Arc;
use std::time::Duration;

use muster_cluster::world;
use muster_replication::raft::offline;
use muster_store::log::LogRecord;
use muster_store::model::archive::{ArchiveCursor, Divergence};
use muster_store::model::{ClusterOperation, Command, records};
use muster_store::state::StateChange;
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

use super::audit::Audit;
use super::core::{Finding, StoredRing};
use super::ring::RingState;
use super::{Archiver, has_matching_encryption};
use crate::archive::{ArchiveError, Catalog, LogEnd, Manifest, RestorePoint, Timeline, UploadId, last_index_in_shard};

pub(super) const SEGMENT_BYTES: u64 = 4 << 20;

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
    /// Lock this before `manifest`.
    pub(super) audit: Mutex<Audit>,
    pub(super) ring: parking_lot::Mutex<RingState>,
    /// Uploads to the timeline from before [a rotation](super::rotation), until this one has a snapshot.
    pub(super) stand_in: watch::Sender<Option<Arc<Uploader<'a>>>>,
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
            audit: Mutex::default(),
            ring: parking_lot::Mutex::default(),
            stand_in: watch::Sender::new(None),
        }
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
        let id = advance_id(&mut manifest);
        {
            // A stand-in counts by itself.
            let mut last = archiver.last_manifest.lock();
            *last = if last.epoch == id.epoch { id.max(*last) } else { id };
        }
        manifest.written = archiver.view.clock.now().as_secs();
        manifest.end = *self.end.borrow();
        manifest.details.writer = archiver.describe_self();
        // Keep what the manifest knows about a replica whose record has become unreadable.
        let divergences = archiver.divergences();
        manifest.details.divergences.retain(|old| divergences.iter().all(|new| new.node != old.node));
        manifest.details.divergences.extend(divergences);
        manifest.prune_ring_times();
        let interval = self.schedule_ring_saves(&mut manifest);
        self.timeline.write_manifest(manifest.clone()).await?;
        *self.stored_manifest.lock() = Some(manifest.id);
        // What can be restored is in the stand-in, until this timeline has a snapshot.
        if manifest.details.stand_in.is_none() {
            self.release_stand_in();
            let ring = StoredRing::new(&manifest, interval);
            archiver.report_finding(Finding::StoredManifest { newest: manifest.snapshots.last().copied(), ring });
        }
        Ok(manifest.clone())
    }

    /// Returns a new id without writing a manifest.
    pub(super) async fn reserve_id(&self) -> UploadId {
        advance_id(&mut *self.manifest.lock().await)
    }

    pub(super) fn last_stored_manifest(&self) -> Option<UploadId> {
        *self.stored_manifest.lock()
    }

    /// Uploads all entries that are applied by now. Breaks if the log no longer has some of them.
    pub(super) async fn upload_applied_entries(&self) -> Result<ControlFlow<()>, ArchiveError> {
        let _alone = self.appending.lock().await;
        let began = self.archiver.view.clock.now();
        let (applied, point) = self.archiver.applied();
        let first = self.with_stand_in(|old| async move { old.append_entries(applied, point).await }).await?;
        if first.is_some_and(|it| it.is_break()) || self.append_entries(applied, point).await?.is_break() {
            return Ok(Break(()));
        }
        self.record_archived(applied, point, began);
        Ok(Continue(()))
    }

    /// Extends the log to the entry `applied`, which reaches `point`.
    async fn append_entries(&self, applied: u64, point: RestorePoint) -> Result<ControlFlow<()>, ArchiveError> {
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
        self.end.send_modify(|end| end.point = point);
        Ok(Continue(()))
    }

    /// Leaves the new entries for a later segment if they only keep the time of leases, and returns whether it did. A
    /// restore restarts all leases anyway, and an idle cluster would otherwise upload every few seconds.
    async fn defer_lease_timekeeping(&self) -> bool {
        let began = self.archiver.view.clock.now();
        let (applied, point) = self.archiver.applied();
        let Some(archived) = self.archiver.core.lock().archived_index() else { return false };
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
        self.archiver.report_finding(Finding::StoredLog { index, time });
    }

    pub(super) async fn upload_log(&self) -> Result<Option<Finding>, ArchiveError> {
        let archiver = self.archiver;
        let (began, before) = (Instant::now(), self.last_index());
        let own_cursor = |index| ArchiveCursor { timeline: self.timeline.id, epoch: self.epoch, index };
        // Undo `muster archive forget`, which was sent to a node without an archive.
        let Some(cursor) = archiver.cursor() else {
            return archiver.save_cursor(own_cursor(before)).await.map(|()| None);
        };
        let is_idle = archiver.core.lock().is_idle(began, archiver.flags());
        if is_idle && !self.has_stand_in() && self.defer_lease_timekeeping().await {
            return Ok(None);
        }
        if self.upload_applied_entries().await?.is_break() {
            return archiver
                .end_timeline(Finding::LogCompacted, "the log was compacted before it could be uploaded")
                .await;
        }
        if self.last_index() == before {
            return Ok(None);
        }
        // Let all nodes compact the uploaded log, once that is worth a write. After a failure, they only keep more.
        if archiver.storage.log().bytes_after_index(cursor.index) > archiver.context.flags.snapshot_every.0 / 8 {
            let _: Result<_, _> = archiver.save_cursor(own_cursor(self.last_index())).await;
        }
        Ok(Some(Finding::StoredSegment { began }))
    }

    /// Lets the current secrets open the archive, and then revokes all others. Never returns if that needs a new data key.
    pub(super) async fn update_secrets(&self) -> Result<(), ArchiveError> {
        let secrets = &self.archiver.context.secrets();
        if !has_matching_encryption(&self.timeline, secrets) {
            return self.archiver.end_timeline(Finding::TimelineEnded, "encryption was turned on or off").await;
        }
        if !self.timeline.is_encrypted {
            self.archiver.details.lock().secrets = secrets.entry_names();
            return Ok(());
        }
        let catalog = Catalog::read(&self.archiver.bucket, secrets).await?;
        // The current data key is in memory, so it survives even if all secrets have changed during an outage.
        let mut timelines = vec![&self.timeline];
        timelines.extend(catalog.branches.iter().rev().map(|it| &it.timeline).filter(|it| it.id != self.timeline.id));
        for timeline in &timelines {
            if !timeline.has_data_key(secrets).await? {
                timeline.write_data_key(secrets).await?;
            }
        }
        self.archiver.details.lock().secrets = secrets.entry_names();

        for timeline in timelines {
            // Another cluster, or the original of this one, may still be running with the old secret.
            if timeline.id.cluster == self.timeline.id.cluster && timeline.has_other_secrets(secrets).await? {
                catalog.check_has_no_fork()?;
                // A deposed leader may have an outdated secret file.
                self.archiver.confirm_leadership().await?;
                if timeline.id == self.timeline.id {
                    return self.archiver.begin_rotation().await;
                }
                timeline.revoke_other_secrets(secrets).await?;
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
        records::DIVERGED.all_valid(&self.view.configuration()).into_values().collect()
    }

    /// Returns this node's name and address, by which a person can tell a copy of a cluster from its original.
    fn describe_self(&self) -> String {
        let name = &self.context.flags.name;
        self.view.member_list().members.get(&self.view.me()).map_or(name.clone(), |it| format!("{name} at {}", it.peer))
    }
}

fn advance_id(manifest: &mut Manifest) -> UploadId {
    // A copy of this process, such as a resumed memory image, has the same epoch. Random steps let it be noticed.
    manifest.id.serial += 1 + world::random() % 100;
    manifest.id
}

fn is_lease_timekeeping(record: &LogRecord) -> bool {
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
