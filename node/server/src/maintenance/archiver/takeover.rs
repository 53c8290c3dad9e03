//! Decides whether a new leader continues the archive's timeline, or begins a new one.
//!
//! Committed entries are the same on all nodes, so a leader can continue wherever the archived log ends, provided that
//! its own log still has that entry. If it has a different entry there, all disks were rolled back.

use std::collections::BTreeMap;
use std::sync::Arc;

use muster_cluster::world;
use muster_store::log::LogRecord;
use muster_store::model::archive::{ArchiveCursor, SuccessionState, TimelineId};
use muster_store::model::records;

use super::core::{Finding, StoredRing};
use super::status::Problem;
use super::succession::describe_successor;
use super::uploader::Uploader;
use super::{Archiver, Outcome, has_matching_encryption, run_blocking};
use crate::archive::{
    ArchiveError, Branch, Catalog, LogEnd, Manifest, ManifestDetails, Timeline, UploadId, entry_checksum,
};

/// A takeover raises the epoch by up to this much.
const MAX_EPOCH_STEP: u64 = 50_000;

/// How this node's log relates to the last entry of a branch.
#[derive(Debug, Clone, Copy)]
enum LogMatch {
    Continues(LogEnd),
    Differs,
    /// The entry is compacted here, or cannot be read there.
    Unknown,
}

impl Archiver {
    /// Claims a new epoch, unless this cluster must not write to the archive yet.
    pub(super) async fn take_over(&self) -> Result<Outcome<'_>, ArchiveError> {
        // Catch up first, so that this node has applied everything that earlier leaders can have uploaded.
        self.confirm_leadership().await?;
        self.check_records()?;
        if !self.may_write().await? {
            // This cluster has written nothing that a rotation of the secret could lock away.
            self.details.lock().secrets = self.context.secrets().entry_names();
            return Ok(Outcome { finding: Some(Finding::PredecessorMayRun), uploader: None });
        }
        let cursor = self.cursor();
        let epoch = cursor.map_or(0, |cursor| cursor.epoch) + 1 + world::random() % MAX_EPOCH_STEP;
        let catalog = Catalog::read(&self.bucket, &self.context.secrets()).await?;
        let (continued, stand_in) = match cursor {
            Some(cursor) => {
                (self.find_continuable(&catalog, cursor).await?, self.find_stand_in(&catalog, cursor).await?)
            }
            None => (None, None),
        };
        let (timeline, mut manifest) = match continued {
            Some((timeline, manifest)) => {
                self.save_cursor(ArchiveCursor { timeline: timeline.id, epoch, index: manifest.end.index }).await?;
                (timeline, manifest)
            }
            None => self.begin_timeline(&catalog, epoch, stand_in.as_ref()).await?,
        };
        // The secrets may have changed between the two searches.
        let stand_in = stand_in.filter(|(old, _)| old.id != timeline.id);
        manifest.details.stand_in = stand_in.as_ref().map(|(old, _)| old.id);
        self.report_old_key(stand_in.is_some());
        let ring = StoredRing::new(&manifest, manifest.details.ring.default_interval());
        let finding = Finding::TookOver {
            newest: manifest.snapshots.last().copied(),
            ring,
            has_ended: manifest.details.has_ended,
        };
        self.report_message(Problem::Succession, None);
        let start = |(timeline, mut manifest): (Timeline, Manifest)| {
            manifest.details.has_ended = false;
            Uploader::new(self, timeline, Manifest { id: UploadId { epoch, serial: 0 }, ..manifest })
        };
        let uploader = start((timeline, manifest));
        uploader.stand_in.send_replace(stand_in.map(start).map(Arc::new));
        Ok(Outcome { finding: Some(finding), uploader: Some(uploader) })
    }

    /// Reads the branches that this cluster's leader writes, beginning with the one that a restore uses. There are two
    /// during [a rotation](super::rotation). This needs no quorum.
    pub(super) async fn read_own_branches(&self) -> Result<(ArchiveCursor, Branch, Option<Branch>), ArchiveError> {
        self.check_records()?;
        let location = Some(self.bucket.location.to_string());
        if self.succession().is_some_and(|it| it.state == SuccessionState::Refused && it.location == location) {
            return Err(ArchiveError::local("the cluster that this one has replaced still writes there"));
        }
        let cursor = self.cursor().filter(|cursor| Some(cursor.timeline.cluster) == self.view.cluster_id());
        let cursor = cursor.ok_or_else(|| ArchiveError::local("this cluster has not uploaded anything yet"))?;
        if let Some(successor) = self.find_successor(cursor.timeline, &Timeline::list(&self.bucket).await?) {
            return Err(ArchiveError::local(describe_successor(successor)));
        }
        let own = self.read_branch(cursor.timeline, cursor.epoch).await?;
        match own.manifest.details.stand_in {
            Some(id) => Ok((cursor, self.read_branch(id, cursor.epoch).await?, Some(own))),
            None if own.manifest.snapshots.is_empty() => Err(ArchiveError::NoSnapshot(cursor.timeline)),
            None => Ok((cursor, own, None)),
        }
    }

    async fn read_branch(&self, id: TimelineId, epoch: u64) -> Result<Branch, ArchiveError> {
        let branches = Branch::read(self.bucket.clone(), id, &self.context.secrets()).await?;
        branches.into_iter().find(|branch| branch.epoch.is_none_or(|own| own == epoch)).ok_or_else(not_continued)
    }

    /// Uploads the entries that this node has applied and `branch` lacks, under the epoch of the last leader.
    pub(super) async fn upload_remaining_log(&self, cursor: ArchiveCursor, branch: Branch) -> Result<(), ArchiveError> {
        if branch.last_index() > self.applied().0 {
            return Ok(());
        }
        let LogMatch::Continues(end) = self.match_log(&branch).await? else { return Err(not_continued()) };
        // The first manifest of the cursor's epoch may still arrive, and would hide segments of earlier epochs.
        let stored = branch.manifest.id;
        let id = UploadId { epoch: branch.epoch.unwrap_or(cursor.epoch.max(stored.epoch)), serial: 0 };
        let uploader = Uploader::new(self, branch.timeline, Manifest { id, end, ..branch.manifest });
        if uploader.upload_applied_entries().await?.is_break() {
            return Err(not_continued());
        }
        // Record the end of the log, so that a restore notices if the last segments disappear, and a restored cluster
        // need not wait for this one.
        let own = *self.last_manifest.lock();
        if own.epoch == stored.epoch {
            uploader.write_manifest(|manifest| (manifest.id, manifest.details.has_ended) = (own, true)).await?;
        }
        Ok(())
    }

    /// Writes the cursor again, which appends an entry to the log.
    pub(super) async fn confirm_cursor(&self) -> Result<(), ArchiveError> {
        self.save_cursor(self.cursor().ok_or(ArchiveError::NotLeader)?).await
    }

    pub(super) async fn save_cursor(&self, cursor: ArchiveCursor) -> Result<(), ArchiveError> {
        self.configure(records::ARCHIVE_CURSOR.set(cursor)).await
    }

    /// Reads about `max_bytes` of the entries `first..=last`. Returns none if the log no longer has the first entry.
    pub(super) async fn read_log(&self, first: u64, last: u64, max_bytes: u64) -> Result<Vec<LogRecord>, ArchiveError> {
        let log = self.storage.log().clone();
        let records = run_blocking(move || log.read(first, last + 1, max_bytes).map_err(ArchiveError::local)).await?;
        Ok(if records.first().is_some_and(|record| record.position.index == first) { records } else { Vec::new() })
    }

    /// Returns the cursor's timeline with an up-to-date manifest, if this node's log continues it.
    async fn find_continuable(
        &self,
        catalog: &Catalog,
        cursor: ArchiveCursor,
    ) -> Result<Option<(Timeline, Manifest)>, ArchiveError> {
        if let Some(unreadable) = catalog.unreadable.iter().find(|it| it.id == cursor.timeline) {
            let reason = &unreadable.error;
            log::warn!(event = "archive_timeline", reason:%; "cannot continue the archive's timeline: {reason}");
        }
        let [branch] = Vec::from_iter(catalog.branches_of(cursor.timeline))[..] else { return Ok(None) };
        // An unknown newer timeline means that this cluster was rolled back, or that it was copied.
        let is_known = |id: &TimelineId| *id <= cursor.timeline || branch.manifest.details.outlived.contains(id);
        if !catalog.ids().iter().all(is_known) || self.needs_new_key(&branch.timeline, catalog).await? {
            return Ok(None);
        }
        self.continue_branch(branch, cursor).await
    }

    /// Returns the timeline of `branch` with an up-to-date manifest, if this node's log continues it.
    pub(super) async fn continue_branch(
        &self,
        branch: &Branch,
        cursor: ArchiveCursor,
    ) -> Result<Option<(Timeline, Manifest)>, ArchiveError> {
        let Branch { timeline, manifest, .. } = branch;
        let LogMatch::Continues(end) = self.match_log(branch).await? else { return Ok(None) };
        // A later epoch means that this cluster was rolled back, or that it was copied. A snapshot beyond the end of the
        // log could hide a rollback.
        let is_continuable = Some(timeline.id.cluster) == self.view.cluster_id()
            && manifest.id.epoch <= cursor.epoch
            && manifest.snapshots.iter().all(|snapshot| snapshot.index <= end.index)
            && has_matching_encryption(timeline, &self.context.secrets());
        let details = ManifestDetails { checked_end: Some(manifest.fork_search_start()), ..manifest.details.clone() };
        Ok(is_continuable.then(|| (timeline.clone(), Manifest { end, details, ..manifest.clone() })))
    }

    async fn begin_timeline(
        &self,
        catalog: &Catalog,
        epoch: u64,
        stand_in: Option<&(Timeline, Manifest)>,
    ) -> Result<(Timeline, Manifest), ArchiveError> {
        let cluster = self.view.cluster_id().unwrap_or_default();
        let previous = self.cursor();
        let newest = catalog.ids().pop().max(previous.map(|cursor| cursor.timeline));
        let number = newest.map_or(1, |id| id.number.saturating_add(1));
        let id = TimelineId { number, cluster, nonce: world::random() as u32 };
        let own_branches = self.find_branches_with_own_log(catalog).await?;
        // Commit the name before using it, so that a deposed leader cannot begin a timeline that looks like the newest.
        let archived = stand_in.map_or(self.applied().0, |(_, manifest)| manifest.end.index);
        self.save_cursor(ArchiveCursor { timeline: id, epoch, index: archived }).await?;

        let timeline = Timeline::new(self.bucket.clone(), id, &self.context.secrets())?;
        log::info!(event = "archive_timeline"; "began timeline {number} in the archive {}", self.bucket.location);
        let (index, point) = self.applied();
        let checksum = self.read_checksum(index).await?.unwrap_or_default();
        let end = LogEnd { index, checksum, point, replay_cost: 0 };

        // A deposed leader may still upload this cluster's log up to here, even to a timeline that is not visible yet.
        let announced = previous.map(|cursor| cursor.timeline).filter(|id| id.cluster == cluster);
        let mut predecessors = BTreeMap::from_iter(announced.map(|id| (id, index)));
        for id in catalog.ids() {
            // The end of an unreadable timeline is unknown, so it must never suggest a fork.
            let found = catalog.branches_of(id).map(Branch::last_index).max().unwrap_or(u64::MAX);
            let has_own_log = own_branches.iter().any(|branch| branch.timeline.id == id);
            predecessors.insert(id, if has_own_log { found.max(index) } else { found });
        }
        let parent = own_branches.last().map(|it| it.id()).or(self.succession().and_then(|record| record.source));
        let parent = stand_in.map(|(old, _)| (old.id, epoch)).or(parent);
        predecessors.extend(stand_in.map(|(old, _)| (old.id, u64::MAX)));
        let details = ManifestDetails { predecessors, parent, ..ManifestDetails::default() };
        Ok((timeline, Manifest { created: point.time, end, details, ..Manifest::default() }))
    }

    /// Returns the branches that this cluster has written, as opposed to a copy of it or its state before a rollback.
    async fn find_branches_with_own_log<'a>(&self, catalog: &'a Catalog) -> Result<Vec<&'a Branch>, ArchiveError> {
        let epoch = self.cursor().map(|cursor| cursor.epoch);
        let mut own = Vec::new();
        for branch in catalog.branches.iter().filter(|it| Some(it.timeline.id.cluster) == self.view.cluster_id()) {
            let is_own = match self.match_log(branch).await? {
                LogMatch::Continues(_) => true,
                LogMatch::Differs => false,
                LogMatch::Unknown => branch.epoch.is_none() || branch.epoch == epoch,
            };
            own.extend(is_own.then_some(branch));
        }
        Ok(own)
    }

    async fn match_log(&self, branch: &Branch) -> Result<LogMatch, ArchiveError> {
        if branch.last_index() > self.applied().0 {
            return Ok(LogMatch::Differs);
        }
        let end = match branch.read_log_end().await {
            Err(error) if error.is_corruption() => return Ok(LogMatch::Unknown),
            end => end?,
        };
        Ok(match self.read_checksum(end.index).await? {
            Some(checksum) if checksum == end.checksum => LogMatch::Continues(end),
            Some(_) => LogMatch::Differs,
            None => LogMatch::Unknown,
        })
    }

    async fn read_checksum(&self, index: u64) -> Result<Option<u64>, ArchiveError> {
        let record = self.read_log(index, index, 1).await?.pop();
        Ok(record.map(|record| entry_checksum(record.position.term, &record.payload)))
    }
}

fn not_continued() -> ArchiveError {
    ArchiveError::local("this node's log does not continue the archived log")
}
