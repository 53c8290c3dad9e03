//! Uploads a snapshot.

use std::time::Duration;

use muster_store::corruption::Remedy;
use muster_store::memory;
use muster_store::state::snapshot::SnapshotReader;
use tokio::time::{Instant, sleep, timeout};

use super::audit::Scope;
use super::core::{Finding, Job, MAX_RETRY_DELAY, MIN_SEGMENT_INTERVAL, POLL_INTERVAL};
use super::ring::{RingSource, UploadedRing};
use super::run_blocking;
use super::status::Problem;
use super::uploader::Uploader;
use crate::archive::{ArchiveError, Chunk, Manifest, RestorePoint, SnapshotInfo};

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
        let (snapshot, ring) = self.upload_with_best_ring().await?;

        // The next leader can continue the timeline only if its log reaches the snapshot.
        let mut end = self.end.subscribe();
        let _: Result<_, _> = timeout(2 * MIN_SEGMENT_INTERVAL, end.wait_for(|end| end.index >= snapshot.index)).await;
        self.complete_stand_in().await?;
        {
            let mut manifest = self.manifest.lock().await;
            manifest.snapshots.push(snapshot);
            manifest.details.stand_in = None;
            self.record_ring_copy(&mut manifest, snapshot.id, ring);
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
        self.retry_through_outage(Job::Snapshot, || self.write_manifest(|_| {})).await?;
        self.archiver.report_finding(Finding::PublishedSnapshot);
        self.archiver.report_message(Problem::LostData, None);
        self.retry_through_outage(Job::Snapshot, || self.check_new_snapshot()).await
    }

    /// Uploads the chunks of a snapshot. An unavailable ring must not keep `/kv` from getting snapshots, because a
    /// timeline restores nothing without one, and retention could never delete its log.
    async fn upload_with_best_ring(&self) -> Result<(SnapshotInfo, UploadedRing), ArchiveError> {
        let mut result = match self.archiver.ring.start_scan(false).await.map(drop) {
            Ok(()) => self.upload_chunks(&RingSource::Quorum).await,
            Err(error) => Err(error.into()),
        };
        if matches!(result, Err(ArchiveError::Ring(_))) && self.archiver.has_ring() {
            for source in self.list_ring_fallbacks().await? {
                result = self.upload_chunks(&source).await;
                if !matches!(result, Err(ArchiveError::Ring(_))) {
                    break;
                }
            }
        }
        result
    }

    async fn upload_chunks(&self, source: &RingSource) -> Result<(SnapshotInfo, UploadedRing), ArchiveError> {
        // This provides a new id, and shows that the store works before the snapshot pins any tables. It also renews the
        // key, so that the snapshot survives a lifecycle rule that deletes old objects.
        let Manifest { id, end, .. } = self.announce().await?;
        let uploading = async {
            let mut snapshot = SnapshotInfo { id, replay_cost: end.replay_cost, ..Default::default() };
            // An archived ring comes first, because new saves may soon displace it. A scan comes last, so that it has
            // all writes from before the snapshot.
            let is_scan = !matches!(source, RingSource::Archive(..));
            if is_scan {
                self.upload_state(&mut snapshot).await?;
            }
            let ring = self.upload_ring(Job::Snapshot, &mut snapshot, source).await?;
            if !is_scan {
                self.upload_state(&mut snapshot).await?;
            }
            self.verify_chunks(Job::Snapshot, &snapshot).await?;
            Ok((snapshot, ring))
        };
        let result = uploading.await;
        if result.is_err() {
            // If this fails too, retention deletes the chunks later.
            let _: Result<_, _> = self.timeline.delete_snapshot(id).await;
        }
        result
    }

    pub(super) async fn verify_chunks(&self, job: Job, snapshot: &SnapshotInfo) -> Result<(), ArchiveError> {
        for number in 0..snapshot.chunks {
            self.retry_through_outage(job, || self.timeline.read_chunk(snapshot.id, number)).await?;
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
            self.upload_chunk(Job::Snapshot, snapshot, chunk).await?;
        }
        Err(ArchiveError::local("this node's disk filled up while the snapshot kept old data on it"))
    }

    pub(super) async fn upload_chunk(
        &self,
        job: Job,
        snapshot: &mut SnapshotInfo,
        chunk: Chunk,
    ) -> Result<(), ArchiveError> {
        let (id, number) = (snapshot.id, snapshot.chunks);
        self.retry_through_outage(job, || self.timeline.write_chunk(id, number, chunk.clone())).await?;
        snapshot.chunks += 1;
        snapshot.bytes += chunk.size() as u64;
        Ok(())
    }

    /// Repeats a request while the store is unavailable, so that a short outage does not restart the snapshot. A slow
    /// request is never cancelled.
    pub(super) async fn retry_through_outage<T, F>(&self, job: Job, attempt: impl Fn() -> F) -> Result<T, ArchiveError>
    where
        F: Future<Output = Result<T, ArchiveError>>,
    {
        // Retention cannot run meanwhile, although it may be what ends the outage.
        let limit = OUTAGE_TIMEOUT.min(self.archiver.flags().retention.0 / 2);
        let mut failing_since = None;
        let mut delay = POLL_INTERVAL;
        loop {
            let result = attempt().await;
            self.archiver.report(job, result.as_ref().err());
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
