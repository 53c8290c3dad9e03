//! Uploads a snapshot.

use std::time::Duration;

use muster_api::backup::RingRecord;
use muster_store::corruption::Remedy;
use muster_store::memory;
use muster_store::state::snapshot::SnapshotReader;
use tokio::time::{Instant, sleep, timeout};

use super::audit::Scope;
use super::core::{Finding, Job, MAX_RETRY_DELAY, MIN_SEGMENT_INTERVAL, POLL_INTERVAL};
use super::run_blocking;
use super::status::Problem;
use super::uploader::Uploader;
use crate::archive::{ArchiveError, Chunk, RestorePoint, SnapshotInfo};
use crate::service::backup::{append_frame, to_backup_record};
use crate::service::ring::{RingError, RingScan};

/// A snapshot keeps old tables on the disk, so it is abandoned if the store is unavailable for this long.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(120);

impl Uploader<'_> {
    /// Makes a snapshot due, unless one has already followed `outdated`.
    pub(super) fn request_snapshot_after(&self, outdated: Option<&SnapshotInfo>) {
        if let Some(outdated) = outdated {
            self.archiver.report_finding(Finding::OutdatedSnapshot(outdated.id));
        }
    }

    pub(super) async fn upload_snapshot(&self) -> Result<(), ArchiveError> {
        // If none is due, the last attempt has failed only in its last step.
        if !self.archiver.core.lock().is_snapshot_due(self.archiver.flags()) {
            return self.publish_snapshot().await;
        }
        // A snapshot is wasted on a timeline that another cluster has taken over.
        drop(self.inspect_archive(Scope::Own).await?);
        // A partial ring is better than nothing, but must not supersede a complete one.
        let allow_stale = self.manifest.lock().await.snapshots.iter().all(|snapshot| snapshot.is_ring_stale);
        let ring = self.archiver.ring.start_scan(allow_stale).await.map_err(ring_error)?;
        // This provides a new id, and shows that the store works before the snapshot pins any tables. It also renews the
        // key, so that the snapshot survives a lifecycle rule that deletes old objects.
        let manifest = self.announce().await?;
        let mut snapshot =
            SnapshotInfo { id: manifest.id, replay_cost: manifest.end.replay_cost, ..Default::default() };
        if let Err(error) = self.upload_and_verify_chunks(&mut snapshot, ring).await {
            // If this fails too, retention deletes the chunks later.
            let _: Result<_, _> = self.timeline.delete_snapshots(|id| id == snapshot.id).await;
            return Err(error);
        }

        // The next leader can continue the timeline only if its log reaches the snapshot.
        let mut end = self.end.subscribe();
        let _: Result<_, _> = timeout(2 * MIN_SEGMENT_INTERVAL, end.wait_for(|end| end.index >= snapshot.index)).await;
        {
            let mut manifest = self.manifest.lock().await;
            manifest.snapshots.push(snapshot);
            self.archiver.report_finding(Finding::StoredChunks(snapshot));
            manifest.details.snapshot_authors.insert(snapshot.id, self.archiver.view.me());
        }
        self.publish_snapshot().await?;
        log::info!(
            event = "archive_snapshot", bytes = snapshot.bytes;
            "archived a snapshot of {} MiB at revision {}", snapshot.bytes.div_ceil(1 << 20), snapshot.point.revision
        );
        Ok(())
    }

    /// Lists the newest snapshot in a manifest, and checks that a restore finds all that it needs.
    async fn publish_snapshot(&self) -> Result<(), ArchiveError> {
        self.retry_through_outage(|| self.write_manifest(|_| {})).await?;
        self.archiver.report_finding(Finding::PublishedSnapshot);
        self.archiver.report_message(Problem::LostData, None);
        self.retry_through_outage(|| self.check_new_snapshot()).await
    }

    async fn upload_and_verify_chunks(&self, snapshot: &mut SnapshotInfo, ring: RingScan) -> Result<(), ArchiveError> {
        self.upload_state(snapshot).await?;
        self.upload_ring(snapshot, ring).await?;
        let id = snapshot.id;
        for number in 0..snapshot.chunks {
            self.retry_through_outage(|| self.timeline.read_chunk(id, number)).await?;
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

        // Check this after taking the view. If the replica is proven wrong later, the record of that covers the view.
        if self.archiver.storage.corrupt_files().iter().any(|file| file.remedy == Remedy::Rebuild && !file.in_ring) {
            return Err(ArchiveError::local("this node's data is corrupt; run `muster cluster transfer-leader`"));
        }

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
            if pending.len() >= memory::ARCHIVE_CHUNK.bytes() {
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
        self.retry_through_outage(|| self.timeline.write_chunk(id, number, chunk.clone())).await?;
        snapshot.chunks += 1;
        snapshot.bytes += chunk.size() as u64;
        Ok(())
    }

    /// Repeats a request while the store is unavailable, so that a short outage does not restart the snapshot. A slow
    /// request is never cancelled.
    async fn retry_through_outage<T, F>(&self, attempt: impl Fn() -> F) -> Result<T, ArchiveError>
    where
        F: Future<Output = Result<T, ArchiveError>>,
    {
        // Retention cannot run meanwhile, although it may be what ends the outage.
        let limit = OUTAGE_TIMEOUT.min(self.archiver.flags().retention.0 / 2);
        let mut failing_since = None;
        let mut delay = POLL_INTERVAL;
        loop {
            let result = attempt().await;
            self.archiver.report(Job::Snapshot, result.as_ref().err());
            if !matches!(result, Err(ArchiveError::Unavailable(_)))
                || failing_since.get_or_insert_with(Instant::now).elapsed() >= limit
            {
                return result;
            }
            sleep(delay).await;
            delay = MAX_RETRY_DELAY.min(delay * 2);
        }
    }
}

/// Reads the next chunk, which is empty at the end of the snapshot. Blocks.
fn read_chunk(reader: &mut SnapshotReader) -> Result<Chunk, ArchiveError> {
    let mut frames = Vec::new();
    let mut bytes = 0;
    while bytes < memory::ARCHIVE_CHUNK.bytes()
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
