//! One restorable history in an archive. A timeline normally has one branch.
//!
//! A copy of a cluster's disks looks like a restart, so the copy continues the timeline under a new epoch. Until the
//! original notices that, both upload to the timeline, which then has two branches:
//!
//! ```text
//! epoch 7   a b c ─┬─ d e     branch 1.7
//! epoch 9          └─ x y     branch 1.9
//! ```
//!
//! A deposed leader can also upload after its successor, but it uploads the same entries. So only the entries decide.

use std::collections::BTreeMap;
use std::sync::Arc;

use muster_api::time::Time;
use muster_cluster::keyring::Keyring;
use muster_store::model::archive::{TimelineId, TimelinePosition};

use super::objects::{SegmentName, chain_segments};
use super::time_search::find_time;
use super::{
    ArchiveError, Bucket, LogEnd, Manifest, RestorePoint, SnapshotInfo, Target, Timeline, UploadId, entry_checksum,
};

/// What a branch contained when it was read.
#[derive(Debug, Clone)]
pub(crate) struct Branch {
    pub(crate) timeline: Timeline,
    /// The name for `--timeline`.
    pub(crate) name: String,
    /// The last epoch of this branch, if its timeline has several branches.
    pub(crate) epoch: Option<u64>,
    /// Whether a later epoch has replaced this branch in its timeline.
    pub(super) is_superseded: bool,
    pub(crate) manifest: Manifest,
    /// The newest manifest, if it is corrupt. The loss of the last segments would then go unnoticed.
    pub(super) corrupt_manifest: Option<UploadId>,
    /// The segments of all epochs after [`Manifest::fork_search_start`].
    pub(super) recent_segments: Vec<SegmentName>,
    /// The last segment, if the manifest does not include it.
    pub(super) last_segment: Option<SegmentName>,
}

impl Branch {
    /// Reads the branches of a timeline. The branch with the newest epoch comes last.
    pub(crate) async fn read(
        bucket: Arc<Bucket>,
        id: TimelineId,
        secrets: &Keyring,
    ) -> Result<Vec<Self>, ArchiveError> {
        let timeline = Timeline::open(bucket, id, secrets).await?;
        let (manifest, corrupt_manifest) = timeline.read_manifest().await?;
        let segments = timeline.list_log(manifest.fork_search_start().index, manifest.end.index).await?;
        let mut main = Self { corrupt_manifest, ..Self::new(timeline, manifest, segments) };

        let mut branches = Vec::new();
        for (epoch, last) in last_segment_of_each_epoch(&main.recent_segments) {
            match main.has_same_entries_as(last).await? {
                Some(true) if last.last > main.last_index() => main.last_segment = Some(last),
                Some(true) | None => {}
                Some(false) => branches.push(main.split_off(epoch, last)),
            }
        }
        branches.push(main);
        Ok(branches)
    }

    /// Returns the branch of the newest epoch. `segments` are those after [`Manifest::fork_search_start`].
    pub(super) fn new(timeline: Timeline, manifest: Manifest, segments: Vec<SegmentName>) -> Self {
        let last = segments.iter().copied().max_by_key(|it| (it.epoch, it.last));
        Self {
            name: timeline.id.number.to_string(),
            last_segment: last.filter(|it| it.epoch >= manifest.id.epoch && it.last > manifest.end.index),
            epoch: None,
            is_superseded: false,
            corrupt_manifest: None,
            recent_segments: segments,
            timeline,
            manifest,
        }
    }

    /// Compares an epoch, whose last segment is `last`, with the later epochs. Returns `None` if it has ended before
    /// they began, or if the entries cannot be read.
    async fn has_same_entries_as(&self, last: SegmentName) -> Result<Option<bool>, ArchiveError> {
        let of_epoch = Vec::from_iter(self.recent_segments.iter().copied().filter(|it| it.epoch == last.epoch));
        let later = Vec::from_iter(self.recent_segments.iter().copied().filter(|it| it.epoch > last.epoch));
        let end = self.manifest.end;
        let (index, ours) = match later.iter().map(|it| it.last).max() {
            Some(_) if later.iter().all(|it| it.first > last.last) => return Ok(None),
            Some(reached) => (reached.min(last.last), self.read_checksum(&later, reached.min(last.last)).await?),
            // The later epoch has recently uploaded nothing but a manifest.
            None if self.manifest.id.epoch > last.epoch && last.last > end.index => (end.index, Some(end.checksum)),
            None => return Ok(None),
        };
        Ok(self.read_checksum(&of_epoch, index).await?.zip(ours).map(|(theirs, ours)| theirs == ours))
    }

    /// Reads the checksum of the entry `index` from one of `segments`.
    async fn read_checksum(&self, segments: &[SegmentName], index: u64) -> Result<Option<u64>, ArchiveError> {
        let covering = segments.iter().filter(|it| it.first <= index + 1 && index <= it.last);
        let Some(&name) = covering.max_by_key(|it| it.epoch) else { return Ok(None) };
        let segment = match self.timeline.read_segment(name).await {
            Err(error) if error.is_corruption() => return Ok(None),
            segment => segment?,
        };
        let entry = index.checked_sub(name.first).and_then(|offset| segment.entries.get(offset as usize));
        Ok(Some(entry.map_or(segment.previous, |(term, payload)| entry_checksum(*term, payload))))
    }

    /// Returns the branch of `epoch`, which ends with `last`, and removes it from this branch.
    pub(super) fn split_off(&mut self, epoch: u64, last: SegmentName) -> Self {
        let mut side = Self { epoch: Some(epoch), is_superseded: true, last_segment: Some(last), ..self.clone() };
        side.manifest.snapshots.retain(|snapshot| snapshot.id.epoch <= epoch);
        self.epoch = Some(self.newest_epoch());
        // The manifest describes only one of the two branches.
        let other = if self.manifest.id.epoch > epoch {
            &mut side
        } else {
            let first = self.first_index_after_epoch(epoch);
            self.manifest.snapshots.retain(|snapshot| snapshot.index < first);
            self.last_segment = self.recent_segments.iter().copied().max_by_key(|it| (it.epoch, it.last));
            self
        };
        other.manifest.written = 0;
        other.manifest.details.forget_writer();
        other.manifest.forget_writers_ring();
        side
    }

    /// Returns the id of the timeline's newest manifest, even if that is corrupt.
    pub(super) fn newest_manifest(&self) -> UploadId {
        self.corrupt_manifest.unwrap_or(self.manifest.id)
    }

    /// Returns the highest epoch that has written to the timeline.
    pub(super) fn newest_epoch(&self) -> u64 {
        self.recent_segments.iter().map(|it| it.epoch).fold(self.manifest.id.epoch, u64::max)
    }

    /// Returns the first entry that an epoch after `epoch` has uploaded.
    pub(super) fn first_index_after_epoch(&self, epoch: u64) -> u64 {
        let later = self.recent_segments.iter().filter(|it| it.epoch > epoch);
        later.map(|it| it.first).min().unwrap_or(self.manifest.end.index + 1)
    }

    /// Fails if the timeline could be read only by falling back to an earlier manifest.
    pub(crate) fn check_manifest(&self) -> Result<(), ArchiveError> {
        self.corrupt_manifest.map_or(Ok(()), |_| Err(ArchiveError::BrokenManifest(self.timeline.id, self.end())))
    }

    /// Returns the index of the last entry in the log.
    pub(crate) fn last_index(&self) -> u64 {
        self.last_segment.map_or(self.manifest.end.index, |segment| segment.last)
    }

    /// Returns the newest point that the branch is known to reach.
    pub(crate) fn end(&self) -> RestorePoint {
        let log = self.last_segment.map_or(self.manifest.end.point, |segment| segment.point);
        match self.manifest.snapshots.last() {
            Some(snapshot) if snapshot.point.revision > log.revision => snapshot.point,
            Some(_) | None => log,
        }
    }

    /// Returns when the cluster last wrote to this branch, in seconds since 1970 by the cluster's clock.
    pub(crate) fn last_sign_of_life(&self) -> u64 {
        self.manifest.written.max(self.end().time)
    }

    /// Returns when the cluster last wrote to this branch, in seconds since 1970 by the store's clock.
    pub(crate) async fn last_upload_time(&self) -> Result<u64, ArchiveError> {
        let timeline = &self.timeline;
        let name = self.last_segment.map_or(timeline.manifest_path(self.manifest.id), |it| timeline.segment_path(it));
        timeline.bucket.modification_time(&name).await
    }

    /// Returns the timeline and the last epoch, which identify the branch even if the timeline forks later.
    pub(crate) fn id(&self) -> (TimelineId, u64) {
        (self.timeline.id, self.epoch.unwrap_or(self.manifest.id.epoch))
    }

    /// Returns the timeline that is or was this one's [stand-in](super::ManifestDetails::stand_in). The two have the same
    /// history where they overlap.
    pub(crate) fn overlapped_timeline(&self) -> Option<TimelineId> {
        let details = &self.manifest.details;
        let (parent, _) = details.parent?;
        (parent.cluster == self.timeline.id.cluster && details.predecessors.get(&parent) == Some(&u64::MAX))
            .then_some(parent)
    }

    pub(super) fn position(&self) -> TimelinePosition {
        let UploadId { epoch, serial } = self.newest_manifest();
        TimelinePosition { timeline: self.timeline.id, manifest: (epoch, serial), index: self.last_index() }
    }

    /// Describes what tells this branch apart from others.
    pub(crate) fn describe(&self) -> String {
        let Manifest { created, details, .. } = &self.manifest;
        let writer = if details.writer.is_empty() { String::new() } else { format!(" by {}", details.writer) };
        format!(
            "timeline {} of cluster {}, begun at {}, and written{writer} up to {}",
            self.name,
            self.timeline.id.cluster,
            Time::At(*created),
            self.end()
        )
    }

    /// Reads the last entry of the log, from which a leader continues.
    pub(crate) async fn read_log_end(&self) -> Result<LogEnd, ArchiveError> {
        let Some(name) = self.last_segment else { return Ok(self.manifest.end) };
        let segment = self.timeline.read_segment(name).await?;
        let checksum = segment.entries.last().map_or(0, |(term, payload)| entry_checksum(*term, payload));
        Ok(LogEnd { index: name.last, checksum, point: name.point, ..self.manifest.end })
    }

    /// Returns the snapshots from which a replay can reach `target`, oldest first.
    pub(crate) fn snapshots_before(&self, target: Target) -> &[SnapshotInfo] {
        let snapshots = &self.manifest.snapshots;
        &snapshots[..snapshots.iter().take_while(|snapshot| target.is_reachable_from(snapshot)).count()]
    }

    /// Returns the first and last point of each range that can be restored from `snapshots` and the log after them.
    /// Goes by the names of the objects, so it finds missing objects but not corrupt ones.
    pub(crate) async fn list_ranges(&self, snapshots: &[SnapshotInfo]) -> Result<Vec<[RestorePoint; 2]>, ArchiveError> {
        let mut ranges = Vec::new();
        let mut index = 0;
        for snapshot in snapshots {
            if snapshot.index <= index || !self.timeline.has_all_chunks(snapshot).await? {
                continue;
            }
            let segments = self.list_segments_until_gap(snapshot.index).await?;
            index = segments.last().map_or(snapshot.index, |last| last.last);
            let points = segments.iter().map(|segment| segment.point);
            let reached = points.fold(snapshot.point, |a, b| std::cmp::max_by_key(a, b, |point| point.revision));
            ranges.push([snapshot.point, if index >= self.last_index() { self.end() } else { reached }]);
        }
        Ok(ranges)
    }

    /// Whether the store has the newest snapshot, all of the log after it, and the newest copy of the ring.
    pub(crate) async fn has_newest_objects(&self) -> Result<bool, ArchiveError> {
        let Some(newest) = self.manifest.snapshots.last() else { return Ok(false) };
        if let Some(save) = self.manifest.newest_ring_save()
            && !self.timeline.has_all_chunks(&save).await?
        {
            return Ok(false);
        }
        Ok(self.timeline.has_all_chunks(newest).await? && self.count_segments_after(newest).await?.is_some())
    }

    /// Returns the number of segments after a snapshot, or `None` if one is missing.
    pub(crate) async fn count_segments_after(&self, snapshot: &SnapshotInfo) -> Result<Option<usize>, ArchiveError> {
        let segments = self.list_segments_until_gap(snapshot.index).await?;
        let reached = segments.last().map_or(snapshot.index, |last| last.last);
        Ok((reached >= self.last_index()).then_some(segments.len()))
    }

    /// Returns the index after which entries may be from the second `wanted` or later. Fails if the cluster's clock has
    /// jumped past the start of that second.
    pub(crate) async fn check_time(&self, wanted: u64) -> Result<u64, ArchiveError> {
        let mut segments: Vec<SegmentName> = Vec::new();
        for snapshot in &self.manifest.snapshots {
            if segments.last().is_none_or(|last| last.last < snapshot.index) {
                segments.extend(self.list_segments_until_gap(snapshot.index).await?);
            }
        }
        let first_late =
            segments.get(find_time(wanted, segments.iter().map(|it| it.point.time).chain([self.end().time]))?);

        // Snapshots and segments are not uploaded in a fixed order, so each is a series of readings of its own. Only the
        // snapshots up to the start of the replay matter, and that start must not lie in the late part of the log.
        let snapshots = &self.manifest.snapshots;
        if let Some(start) = snapshots.iter().rposition(|it| it.point.time < wanted) {
            find_time(wanted, snapshots[..=start].iter().map(|it| it.point.time))?;
            if first_late.is_some_and(|late| snapshots[start].index > late.last) {
                return Err(ArchiveError::AmbiguousTime(Time::At(wanted)));
            }
        }
        Ok(first_late.map_or(u64::MAX, |late| late.first.saturating_sub(1)))
    }

    /// Returns some segments that continue the log after `index`, or none at a gap or at the end of the log.
    pub(super) async fn next_segments(&self, index: u64) -> Result<Vec<SegmentName>, ArchiveError> {
        if index >= self.last_index() {
            return Ok(Vec::new());
        }
        let mut segments = self.timeline.list_segments_after(index).await?;
        segments.retain(|segment| self.epoch.is_none_or(|epoch| segment.epoch <= epoch));
        let mut chain = chain_segments(index, segments);
        chain.truncate(chain.partition_point(|segment| segment.last < self.last_index()) + 1);
        Ok(chain)
    }

    async fn list_segments_until_gap(&self, mut index: u64) -> Result<Vec<SegmentName>, ArchiveError> {
        let mut segments = Vec::new();
        loop {
            let next = self.next_segments(index).await?;
            let Some(last) = next.last() else { return Ok(segments) };
            index = last.last;
            segments.extend(next);
        }
    }

    /// Whether the branch is known to reach `target`. The part that it shares with a later epoch counts for that epoch.
    pub(super) fn covers(&self, target: Target) -> bool {
        let is_at_most = |point: RestorePoint| match target {
            Target::Revision(revision) => revision <= point.revision,
            Target::Time(time) => time <= point.time,
            Target::Index(_) => false,
        };
        let is_shared = self.is_superseded && is_at_most(self.manifest.fork_search_start().point);
        is_at_most(self.end()) && !is_shared && !self.snapshots_before(target).is_empty()
    }
}

fn last_segment_of_each_epoch(segments: &[SegmentName]) -> BTreeMap<u64, SegmentName> {
    let mut sorted = segments.to_vec();
    sorted.sort_by_key(|segment| segment.last);
    sorted.into_iter().map(|segment| (segment.epoch, segment)).collect()
}
