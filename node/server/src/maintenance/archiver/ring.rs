//! Uploads [copies of the ring](crate::archive::RingDetails), as saves and as parts of snapshots.

use std::time::Duration;

use muster_api::backup::RingRecord;
use muster_store::memory;
use tokio::time::Instant;

use super::audit::Scope;
use super::core::Job;
use super::uploader::Uploader;
use crate::archive::{ArchiveError, Chunk, HEARTBEAT_INTERVAL, Manifest, RingCopy, SnapshotInfo, Timeline, UploadId};
use crate::service::backup::{append_frame, to_backup_record};
use crate::service::ring::{RingError, RingFingerprint};

/// What a leader knows about the ring's copies, besides its manifest.
#[derive(Debug, Default)]
pub(super) struct RingState {
    /// This leader's newest copy, and the ring's fingerprint before that scan.
    scanned: Option<(UploadId, RingFingerprint)>,
    /// Whether the last check has found the ring unchanged.
    is_idle: bool,
    /// This leader's displaced and unfinished saves. No new save begins until they are deleted.
    obsolete: Vec<UploadId>,
}

/// Where the records of a copy come from.
pub(super) enum RingSource {
    /// A scan that fails unless every slot has a quorum.
    Quorum,
    Archive(Timeline, RingCopy),
    /// A scan of the owners that respond.
    Partial,
}

/// What the manifest records about a copy whose chunks are stored.
#[derive(Default)]
pub(super) struct UploadedRing {
    /// The time up to which the copy has all writes, or `None` if it is incomplete.
    time: Option<Duration>,
    fingerprint: Option<RingFingerprint>,
    /// The size and the duration of a complete scan.
    cost: Option<(u64, Duration)>,
}

impl Uploader<'_> {
    /// Saves the ring, unless it is unchanged.
    pub(super) async fn save_ring(&self) -> Result<(), ArchiveError> {
        if !self.ring.lock().obsolete.is_empty() {
            self.publish_and_delete_obsolete_saves().await?;
        }
        let was_idle = self.ring.lock().is_idle;
        if self.check_ring_is_unchanged().await {
            // From now on, the heartbeats tell readers that the copy is current.
            let written = if was_idle { Ok(()) } else { self.write_manifest(|_| {}).await.map(drop) };
            // Otherwise the retry would succeed without a write, and report that the store works again.
            self.ring.lock().is_idle &= written.is_ok();
            return written;
        }
        drop(self.archiver.ring.start_scan(false).await?);

        let mut save = SnapshotInfo { id: self.reserve_id().await, ..SnapshotInfo::default() };
        self.ring.lock().obsolete.push(save.id);
        let uploaded = self.upload_ring(Job::Ring, &mut save, &RingSource::Quorum).await?;
        self.verify_chunks(Job::Ring, &save).await?;
        // This entry places the save in the log. Even if `/kv` is idle, the log then shows a jump of the clock, and a
        // copy of the cluster that saves its own ring here.
        self.archiver.confirm_cursor().await?;
        (save.index, save.point) = self.archiver.applied();
        {
            let mut manifest = self.manifest.lock().await;
            let mut displaced = manifest.details.ring.add_save(save);
            // The saves of an earlier epoch may belong to a rival that still runs, so they are left to retention.
            displaced.retain(|id| id.epoch == save.id.epoch);
            self.ring.lock().obsolete = displaced;
            self.record_ring_copy(&mut manifest, save.id, uploaded);
        }
        self.publish_and_delete_obsolete_saves().await
    }

    async fn publish_and_delete_obsolete_saves(&self) -> Result<(), ArchiveError> {
        self.write_manifest(|_| {}).await?;
        // A successor may have copied an earlier manifest, which still lists the displaced save.
        self.archiver.confirm_leadership().await?;
        let obsolete = self.ring.lock().obsolete.clone();
        for id in obsolete {
            self.timeline.delete_snapshot(id).await.map_err(|error| {
                ArchiveError::local(format!(
                    "only snapshots have the ring until an old save can be deleted; if the store forbids that, set \
                     --archive-ring-interval to the snapshot interval: {error}"
                ))
            })?;
        }
        self.ring.lock().obsolete.clear();
        Ok(())
    }

    /// Returns whether the newest copy still has all writes. If so, the next manifest says that.
    pub(super) async fn check_ring_is_unchanged(&self) -> bool {
        let now = self.archiver.view.clock.now();
        let fingerprint = self.archiver.ring.fetch_fingerprint().await;
        let mut manifest = self.manifest.lock().await;
        let mut state = self.ring.lock();
        let newest = manifest.ring_copies().pop().map(|copy| copy.info.id);
        let current = newest.zip(fingerprint).filter(|it| it.1.is_unused() || state.scanned.as_ref() == Some(it));
        state.is_idle = current.is_some();
        manifest.details.ring.times.extend(current.map(|(id, _)| (id, now)));
        state.is_idle
    }

    /// Drops the newest save if it lacks a chunk, which makes the next save due.
    pub(super) async fn check_ring_save(&self) -> Result<(), ArchiveError> {
        let Some(save) = self.manifest.lock().await.newest_ring_save() else { return Ok(()) };
        if !self.timeline.has_all_chunks(&save).await? {
            let saves = &mut self.manifest.lock().await.details.ring.saves;
            // Later saves may have displaced it meanwhile.
            if saves.pop_if(|newest| newest.id == save.id).is_some() {
                log::warn!(event = "archive_failed"; "a save of the ring is missing from the archive; saving it again");
            }
        }
        Ok(())
    }

    /// Returns the time between two saves, and records in `manifest` how old the newest copy may become.
    pub(super) fn schedule_ring_saves(&self, manifest: &mut Manifest) -> Duration {
        let (flags, ring) = (self.archiver.flags(), &mut manifest.details.ring);
        let interval = flags.ring_interval.map_or(ring.default_interval(), |it| it.0).min(flags.snapshot_interval.0);
        let renewal = if self.ring.lock().is_idle { interval.max(HEARTBEAT_INTERVAL) } else { interval };
        // A copy is as of the start of its scan, so it is already that old when it is listed.
        ring.interval = self.archiver.has_ring().then(|| renewal.saturating_add(ring.scan_duration()));
        interval
    }

    /// Returns what a snapshot can use while the ring has no quorum, the best source first.
    pub(super) async fn list_ring_fallbacks(&self) -> Result<Vec<RingSource>, ArchiveError> {
        let audit = self.inspect_archive(Scope::All).await?;
        let catalog = &audit.catalog;
        let rivals = catalog.branches_of(self.timeline.id).flat_map(|own| catalog.forked_from(own)).collect::<Vec<_>>();
        // A recovery continues the ring of its predecessor, whereas a restore begins a new ring.
        let layout = self.archiver.ring.layout();
        let has_same_ring = |cluster| {
            [self.timeline.id.cluster, layout.cluster].contains(&cluster)
                || layout.former_horizons.contains_key(&cluster)
        };
        let earlier = catalog.branches.iter().rev().filter(|it| {
            it.timeline.id < self.timeline.id
                && has_same_ring(it.timeline.id.cluster)
                // A copy of this cluster has a ring of its own. A predecessor that still runs has the disks that this
                // ring waits for.
                && (it.timeline.id.cluster != self.timeline.id.cluster || !rivals.contains(&&it.name))
                // Anyone who can write to the store can forge a timeline without encryption.
                && (it.timeline.is_encrypted || !self.timeline.is_encrypted)
        });

        let own = self.manifest.lock().await;
        let mut sources = Vec::new();
        for (timeline, manifest) in
            [(&self.timeline, &*own)].into_iter().chain(earlier.map(|it| (&it.timeline, &it.manifest)))
        {
            sources
                .extend(manifest.ring_copies().into_iter().rev().map(|it| RingSource::Archive(timeline.clone(), it)));
        }
        sources.push(RingSource::Partial);
        Ok(sources)
    }

    /// Appends the ring to the chunks of `target`. Fails with [`ArchiveError::Ring`] if the fault is in `source`.
    pub(super) async fn upload_ring(
        &self,
        job: Job,
        target: &mut SnapshotInfo,
        source: &RingSource,
    ) -> Result<UploadedRing, ArchiveError> {
        let RingSource::Archive(timeline, RingCopy { info, time }) = source else {
            return self.scan_ring(job, target, matches!(source, RingSource::Partial)).await;
        };
        for number in 0..info.chunks {
            match self.retry_through_outage(job, || timeline.read_chunk(info.id, number)).await {
                Ok(Chunk::State(_)) => {}
                Ok(records @ Chunk::Ring(_)) => self.upload_chunk(job, target, records).await?,
                Err(error) if error.is_corruption() => return Err(ArchiveError::Ring(error.to_string())),
                Err(error) => return Err(error),
            }
        }
        (target.ring_keys, target.is_ring_stale) = (info.ring_keys, true);
        Ok(UploadedRing { time: Some(*time), ..UploadedRing::default() })
    }

    async fn scan_ring(
        &self,
        job: Job,
        target: &mut SnapshotInfo,
        allow_stale: bool,
    ) -> Result<UploadedRing, ArchiveError> {
        let (began, time, bytes_before) = (Instant::now(), self.archiver.view.clock.now(), target.bytes);
        // The fingerprint comes first, so that a write during the scan counts as a change.
        let fingerprint = self.archiver.ring.fetch_fingerprint().await;
        let mut scan = self.archiver.ring.start_scan(allow_stale).await?;
        let mut pending = Vec::new();
        let mut tombstone_bytes = 0;
        while let Some(page) = scan.next_page().await? {
            let tombstones = page.iter().filter(|(_, record)| !record.has_live_value());
            tombstone_bytes += tombstones.map(|(key, record)| (key.len() + record.size()) as u64).sum::<u64>();
            for record in page.into_iter().filter_map(|(key, record)| to_backup_record(key, record)) {
                append_frame(&Some(record), &mut pending)?;
                target.ring_keys += 1;
            }
            if pending.len() >= memory::ARCHIVE_CHUNK.bytes() {
                self.upload_chunk(job, target, Chunk::Ring(std::mem::take(&mut pending).into())).await?;
            }
        }
        append_frame(&None::<RingRecord>, &mut pending)?;
        self.upload_chunk(job, target, Chunk::Ring(pending.into())).await?;
        (target.is_ring_stale, target.missing_slots) = (scan.is_stale(), scan.skipped_slot_count());
        if target.is_ring_stale {
            return Ok(UploadedRing::default());
        }
        let bytes = target.bytes - bytes_before + tombstone_bytes;
        Ok(UploadedRing { time: Some(time), fingerprint, cost: Some((bytes, began.elapsed())) })
    }

    /// Completes the entry of a copy that was just added to `manifest`.
    pub(super) fn record_ring_copy(&self, manifest: &mut Manifest, id: UploadId, uploaded: UploadedRing) {
        manifest.details.ring.times.extend(uploaded.time.map(|time| (id, time)));
        if let Some((bytes, duration)) = uploaded.cost {
            manifest.details.ring.record_scan(bytes, duration);
        }
        // A save can overtake a snapshot.
        if manifest.ring_copies().last().is_some_and(|newest| newest.info.id == id) {
            manifest.details.ring.log_entries = uploaded.fingerprint.as_ref().map(|it| (id, it.log_entries.clone()));
            let mut state = self.ring.lock();
            (state.scanned, state.is_idle) = (uploaded.fingerprint.map(|it| (id, it)), false);
        }
    }
}

impl From<RingError> for ArchiveError {
    fn from(error: RingError) -> Self {
        Self::Ring(error.to_string())
    }
}
