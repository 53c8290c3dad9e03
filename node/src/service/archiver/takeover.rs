//! Decides whether a new leader continues the archive's timeline, or begins a new one.
//!
//! Committed entries are the same on all nodes, so a leader can continue wherever the archived log ends, provided that
//! its own log still has that entry. If it has a different entry there, all disks were rolled back.

use muster_cluster::world;

use super::status::Task;
use super::uploader::Uploader;
use super::{Archiver, has_matching_encryption, run_blocking};
use crate::archive::{ArchiveError, LogEnd, Manifest, Timeline, TimelineContents, UploadId, entry_checksum};
use crate::model::archive::{ArchiveCursor, TimelineId};
use crate::model::settings;
use crate::storage::log::Record;

impl Archiver {
    /// Claims a new epoch, and writes its first manifest.
    pub(super) async fn take_over(&self) -> Result<Uploader<'_>, ArchiveError> {
        // Catch up first, so that this node has applied everything that earlier leaders can have uploaded.
        self.confirm_leadership().await?;
        let cursor = self.cursor();
        let epoch = cursor.map_or(1, |cursor| cursor.epoch + 1);
        let timelines = Timeline::list(&self.bucket).await?;

        // The cluster knows of every timeline that it has begun, unless it was rolled back.
        let newest = timelines.iter().rfind(|id| Some(id.cluster) == self.view.cluster_id());
        let continued = match cursor {
            Some(cursor) if newest == Some(&cursor.timeline) => self.read_if_continuable(cursor).await?,
            Some(_) | None => None,
        };
        let (timeline, manifest) = match continued {
            Some((timeline, manifest)) => {
                self.save_cursor(ArchiveCursor { timeline: timeline.id, epoch, index: manifest.end.index }).await?;
                (timeline, manifest)
            }
            None => self.begin_timeline(&timelines, epoch).await?,
        };
        self.progress.lock().snapshot = manifest.snapshots.last().copied();
        let uploader = Uploader::new(self, timeline, Manifest { id: UploadId { epoch, serial: 0 }, ..manifest });
        self.retry(Task::Log, || uploader.write_manifest(|_| {})).await;
        Ok(uploader)
    }

    /// Uploads the entries that this node has applied and the archive lacks, under the epoch of the last leader.
    pub(super) async fn upload_remaining_log(&self) -> Result<(), ArchiveError> {
        let cursor = self.cursor().filter(|cursor| Some(cursor.timeline.cluster) == self.view.cluster_id());
        let cursor = cursor.ok_or_else(|| ArchiveError::local("this cluster has not uploaded anything yet"))?;
        let contents = TimelineContents::read(self.bucket.clone(), cursor.timeline, &self.context.secrets()).await?;
        if contents.manifest.snapshots.is_empty() {
            return Err(ArchiveError::local("its first snapshot is not complete"));
        }
        let end = contents.read_log_end().await?;
        if end.index > self.applied().0 {
            return Ok(());
        }
        // The first manifest of the cursor's epoch may still arrive, and would hide segments of earlier epochs.
        let id = UploadId { epoch: cursor.epoch.max(contents.manifest.id.epoch), serial: 0 };
        let uploader = Uploader::new(self, contents.timeline, Manifest { id, end, ..contents.manifest });
        if !self.has_entry(end).await? || uploader.upload_applied_entries().await?.is_break() {
            return Err(ArchiveError::local("this node's log does not continue the archived log"));
        }
        // Record the end of the log, so that a restore notices if the last segments disappear.
        let own = *self.last_manifest.lock();
        if own.epoch == id.epoch {
            uploader.write_manifest(|manifest| manifest.id = own).await?;
        }
        Ok(())
    }

    pub(super) async fn save_cursor(&self, cursor: ArchiveCursor) -> Result<(), ArchiveError> {
        self.configure(settings::ARCHIVE_CURSOR, serde_json::json!(cursor).to_string()).await
    }

    /// Reads about `max_bytes` of the entries `first..=last`. Returns none if the log no longer has the first entry.
    pub(super) async fn read_log(&self, first: u64, last: u64, max_bytes: u64) -> Result<Vec<Record>, ArchiveError> {
        let log = self.storage.log().clone();
        let records = run_blocking(move || log.read(first, last + 1, max_bytes).map_err(ArchiveError::local)).await?;
        Ok(if records.first().is_some_and(|record| record.position.index == first) { records } else { Vec::new() })
    }

    /// Returns the cursor's timeline with an up-to-date manifest, if this node's log continues it.
    async fn read_if_continuable(&self, cursor: ArchiveCursor) -> Result<Option<(Timeline, Manifest)>, ArchiveError> {
        let secrets = self.context.secrets();
        let reading = async {
            let contents = TimelineContents::read(self.bucket.clone(), cursor.timeline, &secrets).await?;
            Ok((contents.read_log_end().await?, contents))
        };
        let (end, TimelineContents { timeline, manifest, .. }) = match reading.await {
            Ok(found) => found,
            Err(error @ (ArchiveError::Unavailable(_) | ArchiveError::Local(_))) => return Err(error),
            Err(error) => {
                log::warn!(
                    event = "archive_timeline", reason:% = error;
                    "cannot continue the archive's timeline: {error}"
                );
                return Ok(None);
            }
        };
        // A later epoch proves a rollback. A snapshot beyond the end of the log could hide a rollback.
        let is_continuable = manifest.id.epoch <= cursor.epoch
            && manifest.snapshots.iter().all(|snapshot| snapshot.index <= end.index)
            && has_matching_encryption(&timeline, &secrets)
            && self.has_entry(end).await?;
        Ok(is_continuable.then_some((timeline, Manifest { end, ..manifest })))
    }

    async fn begin_timeline(&self, existing: &[TimelineId], epoch: u64) -> Result<(Timeline, Manifest), ArchiveError> {
        let cluster = self.view.cluster_id().unwrap_or_default();
        let predecessors = self.view.replaced_clusters();
        if let Some(other) = existing.last()
            && !existing.iter().any(|id| id.cluster == cluster || predecessors.contains(&id.cluster))
        {
            return Err(ArchiveError::OtherCluster(other.cluster));
        }
        let newest = existing.last().copied().max(self.cursor().map(|cursor| cursor.timeline));
        let number = newest.map_or(1, |id| id.number.saturating_add(1));
        let id = TimelineId { number, cluster, nonce: world::random() as u32 };
        // Commit the name before using it, so that a deposed leader cannot begin a timeline that looks like the newest.
        self.save_cursor(ArchiveCursor { timeline: id, epoch, index: self.applied().0 }).await?;

        let secrets = self.context.secrets();
        let timeline = Timeline::new(self.bucket.clone(), id, &secrets)?;
        self.retry(Task::Log, || timeline.wrap_data_key(&secrets)).await;
        log::info!(event = "archive_timeline"; "began timeline {number} in the archive {}", self.bucket.location);
        let (index, point) = self.applied();
        let checksum = self.read_checksum(index).await?.unwrap_or_default();
        let end = LogEnd { index, checksum, point, replay_cost: 0 };
        Ok((timeline, Manifest { created: point.time, end, ..Manifest::default() }))
    }

    async fn has_entry(&self, end: LogEnd) -> Result<bool, ArchiveError> {
        Ok(end.index <= self.applied().0 && self.read_checksum(end.index).await? == Some(end.checksum))
    }

    async fn read_checksum(&self, index: u64) -> Result<Option<u64>, ArchiveError> {
        let record = self.read_log(index, index, 1).await?.pop();
        Ok(record.map(|record| entry_checksum(record.position.term, &record.payload)))
    }
}
