//! Finds out what an archive can restore, and chooses the timeline for a restore.

use std::sync::Arc;

use muster_cluster::keyring::Keyring;

use super::objects::{SegmentName, chain_segments};
use super::{
    ArchiveError, Bucket, HEARTBEAT_INTERVAL, LogEnd, Manifest, RestorePoint, SnapshotInfo, Target, Timeline,
    entry_checksum,
};
use crate::model::archive::TimelineId;

/// All timelines of an archive.
#[derive(Debug)]
pub(crate) struct Catalog {
    /// The contents of each timeline, or why it cannot be used. Oldest first.
    pub(crate) timelines: Vec<(TimelineId, Result<TimelineContents, ArchiveError>)>,
}

/// What a timeline contained when it was read.
#[derive(Debug, Clone)]
pub(crate) struct TimelineContents {
    pub(crate) timeline: Timeline,
    pub(crate) manifest: Manifest,
    /// False if a newer manifest is corrupt. The loss of the last segments would then go unnoticed.
    is_manifest_current: bool,
    /// The last segment, if it was written after the manifest.
    last_segment: Option<SegmentName>,
}

impl Catalog {
    /// Reads the manifests of all timelines. Fails if there are none, or if the store is unavailable.
    pub(crate) async fn read(bucket: &Arc<Bucket>, secrets: &Keyring) -> Result<Self, ArchiveError> {
        let mut timelines = Vec::new();
        let ids = Timeline::list(bucket).await?;
        for &id in &ids {
            let contents = match TimelineContents::read(bucket.clone(), id, secrets).await {
                Err(error @ ArchiveError::Unavailable(_)) => return Err(error),
                Err(_) if ids.last() != Some(&id) && Timeline::is_abandoned(bucket, id).await? => continue,
                Ok(it) if !it.timeline.is_encrypted && !secrets.accepts_plaintext() => {
                    Err(ArchiveError::NotEncrypted(id))
                }
                contents => contents,
            };
            timelines.push((id, contents));
        }
        if timelines.is_empty() { Err(ArchiveError::Empty) } else { Ok(Self { timelines }) }
    }

    pub(crate) fn readable(&self) -> impl Iterator<Item = &TimelineContents> {
        self.timelines.iter().filter_map(|(_, contents)| contents.as_ref().ok())
    }

    /// Keeps only the timeline with this number or full name.
    pub(crate) fn restrict_to(&mut self, name: &str) -> Result<(), ArchiveError> {
        self.timelines.retain(|(id, _)| name.parse() == Ok(id.number) || name == id.to_string());
        if self.timelines.is_empty() { Err(ArchiveError::UnknownTimeline(name.to_owned())) } else { Ok(()) }
    }

    /// Returns the timeline from which to restore `target`. If there is any doubt, a person must choose.
    pub(crate) fn choose(mut self, target: Target) -> Result<TimelineContents, ArchiveError> {
        match Vec::from_iter(self.readable().filter(|contents| contents.covers(target)))[..] {
            [only] => return Ok(only.clone()),
            [.., one, other] => return Err(ArchiveError::Ambiguous(one.timeline.id, other.timeline.id)),
            [] => {}
        }

        // The target is the end of the archive, or may be just before it. Never fall back to an older timeline, which
        // would silently lose writes.
        let (id, newest) = self.timelines.pop().ok_or(ArchiveError::Empty)?;
        let newest = newest?;
        if newest.manifest.snapshots.is_empty() {
            return Err(ArchiveError::NoSnapshot(id));
        }
        // An idle cluster confirms only with each heartbeat that nothing has changed.
        let is_too_late =
            matches!(target, Target::Time(time) if time > newest.end().time + HEARTBEAT_INTERVAL.as_secs());
        if is_too_late || newest.snapshots_before(target).is_empty() {
            let ends = self.readable().chain([&newest]).filter(|it| !it.snapshots_before(target).is_empty());
            return Err(ArchiveError::NotCovered(target.to_string(), ends.last().map(TimelineContents::end)));
        }
        // Another cluster may have kept running, for example behind a partition, after this one was restored from it.
        let (own, others): (Vec<_>, Vec<_>) = self.readable().partition(|it| it.timeline.id.cluster == id.cluster);
        let began = own.first().map_or(newest.manifest.created, |first| first.manifest.created);
        match others.iter().find(|other| other.last_sign_of_life() > began) {
            Some(rival) => Err(ArchiveError::Ambiguous(rival.timeline.id, id)),
            None => Ok(newest),
        }
    }
}

impl TimelineContents {
    pub(crate) async fn read(bucket: Arc<Bucket>, id: TimelineId, secrets: &Keyring) -> Result<Self, ArchiveError> {
        let timeline = Timeline::open(bucket, id, secrets).await?;
        let (manifest, is_manifest_current) = timeline.read_manifest().await?;
        let mut last_segment = None;
        // Ignore late uploads from earlier epochs. The manifest's author uploads those entries again, if it has them.
        let (mut epoch, mut index) = (manifest.id.epoch, manifest.end.index);
        while let Some(last) =
            timeline.list_segments_after(index).await?.into_iter().max_by_key(|it| (it.epoch, it.last))
            && last.epoch >= epoch
        {
            (epoch, index) = (last.epoch, last.last);
            last_segment = Some(last);
        }
        Ok(Self { timeline, manifest, is_manifest_current, last_segment })
    }

    /// Fails if the timeline could be read only by falling back to an earlier manifest.
    pub(crate) fn check_manifest(&self) -> Result<(), ArchiveError> {
        if self.is_manifest_current { Ok(()) } else { Err(ArchiveError::BrokenManifest(self.timeline.id, self.end())) }
    }

    /// Returns the index of the last entry in the log.
    pub(crate) fn last_index(&self) -> u64 {
        self.last_segment.map_or(self.manifest.end.index, |segment| segment.last)
    }

    /// Returns the newest point that the timeline is known to reach.
    pub(crate) fn end(&self) -> RestorePoint {
        let log = self.last_segment.map_or(self.manifest.end.point, |segment| segment.point);
        match self.manifest.snapshots.last() {
            Some(snapshot) if snapshot.point.revision > log.revision => snapshot.point,
            Some(_) | None => log,
        }
    }

    /// Returns when the cluster last wrote to this timeline, in seconds since 1970.
    pub(crate) fn last_sign_of_life(&self) -> u64 {
        self.manifest.written.max(self.end().time)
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
            index = snapshot.index;
            let mut reached = snapshot.point;
            while let Some(last) = self.next_segments(index).await?.pop() {
                index = last.last;
                reached = std::cmp::max_by_key(reached, last.point, |point| point.revision);
            }
            ranges.push([snapshot.point, if index >= self.last_index() { self.end() } else { reached }]);
        }
        Ok(ranges)
    }

    /// Whether the store has the newest snapshot, and all of the log after it.
    pub(crate) async fn has_newest_objects(&self) -> Result<bool, ArchiveError> {
        let ranges = self.list_ranges(self.manifest.snapshots.last().copied().as_slice()).await?;
        Ok(ranges.last().is_some_and(|[_, last]| *last == self.end()))
    }

    /// Returns some segments that continue the log after `index`, or none at a gap or at the end of the log.
    pub(super) async fn next_segments(&self, index: u64) -> Result<Vec<SegmentName>, ArchiveError> {
        if index >= self.last_index() {
            return Ok(Vec::new());
        }
        let mut chain = chain_segments(index, self.timeline.list_segments_after(index).await?);
        chain.truncate(chain.partition_point(|segment| segment.last < self.last_index()) + 1);
        Ok(chain)
    }

    fn covers(&self, target: Target) -> bool {
        let is_before_end = match target {
            Target::Revision(revision) => revision <= self.end().revision,
            Target::Time(time) => time <= self.end().time,
            Target::Index(_) => false,
        };
        is_before_end && !self.snapshots_before(target).is_empty()
    }
}
