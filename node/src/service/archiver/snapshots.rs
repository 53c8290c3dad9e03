//! Uploads snapshots, and deletes the objects that they make obsolete.

use std::convert::Infallible;
use std::time::Duration;

use muster_api::backup::RingRecord;
use tokio::time::{Instant, sleep, timeout};

use super::run_blocking;
use super::status::Task;
use super::uploader::{SEGMENT_INTERVAL, Uploader};
use crate::archive::{ArchiveError, Chunk, HEARTBEAT_INTERVAL, RestorePoint, SnapshotInfo, Timeline, TimelineContents};
use crate::memory;
use crate::service::backup::{append_frame, to_backup_record};
use crate::service::ring::{RingError, RingScan};
use crate::storage::snapshot::SnapshotReader;

const CHUNK_BYTES: usize = 8 << 20;
/// A snapshot keeps old tables on the disk, so it is abandoned if one chunk takes longer than this.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(120);
/// How often the leader checks whether the newest snapshot is still a good start for a restore.
const REVIEW_INTERVAL: Duration = Duration::from_secs(3_600);

impl Uploader<'_> {
    pub(super) async fn upload_snapshots(&self) -> Infallible {
        let mut next_review = Instant::now();
        loop {
            let newest = self.manifest.lock().await.snapshots.last().copied();
            let mut is_due = newest.is_none_or(|newest| self.is_outdated(&newest));
            if Instant::now() >= next_review {
                next_review = Instant::now() + REVIEW_INTERVAL;
                if !is_due && !self.archiver.retry(Task::Snapshot, || self.has_newest_objects()).await {
                    let error = ArchiveError::local("objects are missing, so a new snapshot is being uploaded");
                    self.archiver.report(Task::Access, Some(&error));
                    is_due = true;
                }
            }
            if is_due {
                self.archiver.retry(Task::Snapshot, || self.upload_snapshot()).await;
                self.archiver.report(Task::Access, None);
                // Don't retry, because a store that forbids deletions must still get its next snapshot.
                self.archiver.report(Task::Retention, self.apply_retention().await.as_ref().err());
            }
            sleep(SEGMENT_INTERVAL).await;
        }
    }

    fn is_outdated(&self, snapshot: &SnapshotInfo) -> bool {
        let flags = &self.archiver.context.flags.archive;
        let end = *self.end.borrow();
        let age = self.archiver.view.clock.now().abs_diff(Duration::from_secs(snapshot.point.time));
        // The leader does not see the writes to the ring.
        let may_have_changed =
            end.point.revision > snapshot.point.revision || !self.archiver.ring.layout().slots.is_empty();
        let is_replay_slow = end.replay_cost.saturating_sub(snapshot.replay_cost) > snapshot.bytes;
        snapshot.version != self.archiver.view.cluster_version()
            || (age >= flags.snapshot_interval.0 && (may_have_changed || age >= flags.retention.0))
            || (age >= REVIEW_INTERVAL && is_replay_slow)
            || (age >= HEARTBEAT_INTERVAL
                && snapshot.is_ring_stale
                && self.archiver.replication.health.cached_health().unavailable_slot_count() == 0)
    }

    async fn has_newest_objects(&self) -> Result<bool, ArchiveError> {
        let secrets = self.archiver.context.secrets();
        TimelineContents::read(self.archiver.bucket.clone(), self.timeline.id, &secrets)
            .await?
            .has_newest_objects()
            .await
    }

    async fn upload_snapshot(&self) -> Result<(), ArchiveError> {
        let _snapshotting = self.snapshotting.lock().await;
        // A partial ring is better than nothing, but must not supersede a complete one.
        let allow_stale = self.manifest.lock().await.snapshots.iter().all(|snapshot| snapshot.is_ring_stale);
        let ring = self.archiver.ring.start_scan(allow_stale).await.map_err(ring_error)?;
        // This provides a new id, and shows that the store works before the snapshot pins any tables.
        let manifest = self.write_manifest(|_| {}).await?;
        let mut snapshot =
            SnapshotInfo { id: manifest.id, replay_cost: manifest.end.replay_cost, ..Default::default() };
        if let Err(error) = self.upload_and_verify_chunks(&mut snapshot, ring).await {
            // If this fails too, retention deletes the chunks later.
            let _: Result<_, _> = self.timeline.delete_snapshot(snapshot.id).await;
            return Err(error);
        }

        // The next leader can continue the timeline only if its log reaches the snapshot.
        let mut end = self.end.subscribe();
        let _: Result<_, _> = timeout(2 * SEGMENT_INTERVAL, end.wait_for(|end| end.index >= snapshot.index)).await;
        self.manifest.lock().await.snapshots.push(snapshot);
        self.archiver.retry(Task::Snapshot, || self.write_manifest(|_| {})).await;
        log::info!(
            event = "archive_snapshot", bytes = snapshot.bytes;
            "archived a snapshot of {} MiB at revision {}", snapshot.bytes.div_ceil(1 << 20), snapshot.point.revision
        );
        Ok(())
    }

    async fn upload_and_verify_chunks(&self, snapshot: &mut SnapshotInfo, ring: RingScan) -> Result<(), ArchiveError> {
        self.upload_state(snapshot).await?;
        self.upload_ring(snapshot, ring).await?;
        for number in 0..snapshot.chunks {
            self.timeline.read_chunk(snapshot.id, number).await?;
        }
        Ok(())
    }

    async fn upload_state(&self, snapshot: &mut SnapshotInfo) -> Result<(), ArchiveError> {
        let state = self.archiver.storage.state().clone();
        let (mut reader, view) = run_blocking(move || {
            let mut view = state.snapshot_view()?;
            view.omit_history()?;
            Ok((view.start_reading()?, view))
        })
        .await?;
        snapshot.index = view.applied().unwrap_or_default().index;
        snapshot.point = RestorePoint { revision: view.revision(), time: self.archiver.view.clock.now().as_secs() };
        snapshot.version = view.version();

        let disk = self.archiver.storage.subscribe_disk_state();
        let was_full = disk.borrow().is_full();
        while was_full || !disk.borrow().is_full() {
            let chunk;
            (chunk, reader) = run_blocking(move || Ok((read_chunk(&mut reader)?, reader))).await?;
            if chunk.size() == 0 {
                return Ok(());
            }
            self.upload_chunk(snapshot, chunk).await?;
        }
        Err(ArchiveError::local("this node's disk filled up while the snapshot kept old data on it"))
    }

    async fn upload_ring(&self, snapshot: &mut SnapshotInfo, mut scan: RingScan) -> Result<(), ArchiveError> {
        let mut pending = Vec::new();
        while let Some(page) = scan.next_page().await.map_err(ring_error)? {
            for record in page.into_iter().filter_map(|(key, record)| to_backup_record(key, record)) {
                append_frame(&Some(record), &mut pending)?;
                snapshot.ring_keys += 1;
            }
            if pending.len() >= memory::scale_to_memory_limit(CHUNK_BYTES) {
                self.upload_chunk(snapshot, Chunk::Ring(std::mem::take(&mut pending).into())).await?;
            }
        }
        snapshot.is_ring_stale = scan.is_stale();
        snapshot.missing_slots = scan.skipped_slot_count();
        append_frame(&None::<RingRecord>, &mut pending)?;
        self.upload_chunk(snapshot, Chunk::Ring(pending.into())).await
    }

    async fn upload_chunk(&self, snapshot: &mut SnapshotInfo, chunk: Chunk) -> Result<(), ArchiveError> {
        let (id, number) = (snapshot.id, snapshot.chunks);
        let upload = self.archiver.retry(Task::Snapshot, || self.timeline.write_chunk(id, number, chunk.clone()));
        timeout(CHUNK_TIMEOUT, upload)
            .await
            .map_err(|_| ArchiveError::Unavailable("the upload timed out".to_owned()))?;
        snapshot.chunks += 1;
        snapshot.bytes += chunk.size() as u64;
        Ok(())
    }

    /// Deletes everything that no restore within the retention needs.
    async fn apply_retention(&self) -> Result<(), ArchiveError> {
        // Both the cluster's clock and the store's must agree that an object is old.
        let latest = self.manifest.lock().await.clone();
        let now = latest.written.min(self.timeline.manifest_time(latest.id).await?);
        let cutoff = now.saturating_sub(self.archiver.context.flags.archive.retention.0.as_secs());
        let manifest = self.write_manifest(|manifest| manifest.expire_snapshots(cutoff)).await?;
        // A successor may have copied an earlier manifest, which still lists the expired snapshots.
        self.archiver.confirm_leadership().await?;
        self.timeline.delete_unused_objects(&manifest).await?;

        // An older timeline is obsolete once a newer one reaches back before the cutoff.
        let (bucket, secrets) = (&self.archiver.bucket, self.archiver.context.secrets());
        let mut is_window_covered = manifest.has_snapshot_before(cutoff);
        for id in Timeline::list(bucket).await?.into_iter().rev().skip_while(|id| *id >= self.timeline.id) {
            let older = TimelineContents::read(bucket.clone(), id, &secrets).await.ok();
            let is_expired = match &older {
                Some(older) => older.last_sign_of_life() < cutoff,
                None => Timeline::is_abandoned(bucket, id).await?,
            };
            if is_window_covered && is_expired {
                Timeline::delete(bucket, id).await?;
            }
            is_window_covered |= older.is_some_and(|older| older.manifest.has_snapshot_before(cutoff));
        }
        Ok(())
    }
}

/// Reads the next chunk, which is empty at the end of the snapshot. Blocks.
fn read_chunk(reader: &mut SnapshotReader) -> Result<Chunk, ArchiveError> {
    let mut frames = Vec::new();
    let mut bytes = 0;
    while bytes < memory::scale_to_memory_limit(CHUNK_BYTES)
        && let Some(frame) = reader.next_frame()?
    {
        bytes += frame.len();
        frames.push(frame);
    }
    Ok(Chunk::State(frames))
}

fn ring_error(error: RingError) -> ArchiveError {
    ArchiveError::local(format!("cannot read the ring: {error}"))
}
