//! The names and contents of an archive's objects. Every later release must be able to read them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use muster_api::time::Time;
use muster_store::model::ClusterVersion;
use muster_store::model::archive::{Divergence, TimelineId};
use serde::{Deserialize, Serialize};
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::RingDetails;

/// How often the leader writes a manifest, to show that the cluster is alive.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(if cfg!(simulated) { 2 } else { 60 });
/// A cluster that has written nothing for this long has stopped, or cannot reach the archive.
pub(crate) const REQUIRED_SILENCE: Duration = HEARTBEAT_INTERVAL.saturating_mul(2);

/// A revision, and a time at which the store had that revision.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestorePoint {
    /// The revision of `/kv`.
    pub(crate) revision: u64,
    /// Seconds since 1970.
    pub(crate) time: u64,
}

/// Names a manifest or a snapshot. Later uploads have higher ids.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct UploadId {
    pub(crate) epoch: u64,
    pub(crate) serial: u64,
}

/// The table of contents of a timeline.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub(crate) id: UploadId,
    /// When the timeline began, in seconds since 1970.
    pub(crate) created: u64,
    /// When this manifest was written, in seconds since 1970.
    pub(crate) written: u64,
    /// Where the log ended at that time. Later segments are found by listing.
    pub(crate) end: LogEnd,
    /// The verified snapshots, oldest first.
    pub(crate) snapshots: Vec<SnapshotInfo>,
    pub(crate) details: ManifestDetails,
}

/// Who has written a timeline, and how it relates to other timelines.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct ManifestDetails {
    /// The name and the address of the leader.
    pub(crate) writer: String,
    /// Whether the leader has stopped cleanly after this manifest. It may start again.
    pub(crate) has_ended: bool,
    /// The timelines that existed when this one began, each with the last entry that its stopped writer can have
    /// uploaded. That is `u64::MAX` for a timeline that was unreadable, or that became the [`Self::stand_in`].
    pub(crate) predecessors: BTreeMap<TimelineId, u64>,
    /// The timeline and the epoch whose data this timeline continues.
    pub(crate) parent: Option<(TimelineId, u64)>,
    /// The newer timelines that the leader has seen while a quorum confirmed its leadership.
    pub(crate) outlived: BTreeSet<TimelineId>,
    /// See [`Manifest::fork_search_start`].
    pub(crate) checked_end: Option<LogEnd>,
    /// The node that has taken each snapshot.
    pub(crate) snapshot_authors: BTreeMap<UploadId, Uuid>,
    pub(crate) divergences: Vec<Divergence>,
    #[serde(deserialize_with = "muster_replication::appended::or_default")]
    pub(crate) ring: RingDetails,
    /// The timeline from before a rotation of the secret, while this one awaits its first snapshot. It gets each entry
    /// before this one does, so a restore may use it instead. Release 6.0 does not do that, and drops this field.
    #[serde(deserialize_with = "muster_replication::appended::or_default")]
    pub(crate) stand_in: Option<TimelineId>,
}

/// The last entry of a timeline's log.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct LogEnd {
    pub(crate) index: u64,
    /// See [`entry_checksum`].
    pub(crate) checksum: u64,
    /// The newest point that the log is known to reach.
    pub(crate) point: RestorePoint,
    /// The size of the log from the start of the timeline, in bytes.
    pub(crate) replay_cost: u64,
}

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct SnapshotInfo {
    pub(crate) id: UploadId,
    /// The last log entry that the snapshot includes.
    pub(crate) index: u64,
    pub(crate) point: RestorePoint,
    pub(crate) version: ClusterVersion,
    pub(crate) chunks: u64,
    /// The size before compression.
    pub(crate) bytes: u64,
    /// The [`LogEnd::replay_cost`] when the snapshot began.
    pub(crate) replay_cost: u64,
    pub(crate) ring_keys: u64,
    /// Whether some slots of the ring had no quorum. See [`Manifest::ring_time`] for what the snapshot has instead.
    pub(crate) is_ring_stale: bool,
    /// The number of slots that had no owner at all.
    pub(crate) missing_slots: u64,
}

/// A part of a snapshot.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Chunk {
    /// Frames of a [snapshot of the state](muster_store::state::snapshot). Unlike a backup, it has the outcomes of recent
    /// writes, without which a replay would apply retried writes twice.
    State(Vec<Bytes>),
    /// Ring records, framed as in a backup.
    Ring(Bytes),
}

/// Consecutive entries of the log.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Segment {
    /// The checksum of the entry before the first one.
    pub(super) previous: u64,
    /// The term and the payload of each entry.
    pub(super) entries: Vec<(u64, Bytes)>,
}

/// The name of a segment. It begins with the last index, so that a listing can start at any index.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct SegmentName {
    pub(super) last: u64,
    pub(super) first: u64,
    pub(super) epoch: u64,
    /// The newest point that the log is known to reach with this segment.
    pub(super) point: RestorePoint,
}

/// Identifies a log entry. Its term and index are not enough, because a cluster whose disks were all rolled back uses
/// them again.
pub(crate) fn entry_checksum(term: u64, payload: &[u8]) -> u64 {
    xxh3_64_with_seed(payload, term)
}

/// Picks the segments that continue the log after `index`, up to the first gap.
///
/// Overlapping segments usually have the same entries. They differ only if a late upload has outlived a rollback of all
/// disks, and then the newer epoch is right. Preferring short segments ensures that its first segment is not skipped.
pub(super) fn chain_segments(mut index: u64, mut segments: Vec<SegmentName>) -> Vec<SegmentName> {
    segments.sort_by_key(|segment| Reverse(segment.first));
    let mut candidates = Vec::new();
    let mut chain = Vec::new();
    loop {
        while let Some(segment) = segments.pop_if(|segment| segment.first <= index + 1) {
            candidates.push(segment);
        }
        candidates.retain(|segment| segment.last > index);
        let Some(&next) = candidates.iter().max_by_key(|it| (it.epoch, Reverse(it.last))) else { return chain };
        chain.push(next);
        index = next.last;
    }
}

impl Chunk {
    pub(crate) fn size(&self) -> usize {
        match self {
            Self::State(frames) => frames.iter().map(Bytes::len).sum(),
            Self::Ring(records) => records.len(),
        }
    }
}

impl Manifest {
    pub(crate) fn has_snapshot_before(&self, time: u64) -> bool {
        self.snapshots.first().is_some_and(|snapshot| snapshot.point.time < time)
    }

    /// Whether all indexes are below 2^63, as in the names of objects.
    pub(super) fn has_valid_indexes(&self) -> bool {
        let ends = [self.end.index, self.fork_search_start().index];
        self.snapshots.iter().map(|it| it.index).chain(ends).all(|index| i64::try_from(index).is_ok())
    }

    /// Returns the point up to which the leader has checked that the log has only one branch.
    pub(crate) fn fork_search_start(&self) -> LogEnd {
        self.details.checked_end.unwrap_or(self.end)
    }

    /// Whether a snapshot may come from a replica whose data was later proven wrong.
    pub(crate) fn is_suspect(&self, snapshot: &SnapshotInfo) -> bool {
        let author = self.details.snapshot_authors.get(&snapshot.id);
        self.details.divergences.iter().any(|it| {
            author.is_none_or(|author| *author == it.node)
                && snapshot.point.time >= it.last_confirmed
                && snapshot.index <= it.index
        })
    }

    pub(crate) fn remove_snapshots(&mut self, ids: &[UploadId]) {
        self.snapshots.retain(|snapshot| !ids.contains(&snapshot.id));
        self.details.snapshot_authors.retain(|id, _| !ids.contains(id));
        // No restore uses a save that is older than all snapshots.
        let first = self.snapshots.first().map(|snapshot| snapshot.id);
        self.details.ring.saves.retain(|save| Some(save.id) > first);
    }
}

impl ManifestDetails {
    /// Removes what is true only of the leader that has written the manifest.
    pub(super) fn forget_writer(&mut self) {
        self.writer.clear();
        self.has_ended = false;
        self.outlived.clear();
    }
}

impl UploadId {
    pub(super) fn parse(name: &str) -> Option<Self> {
        parse_numbers(name).map(|[epoch, serial]| Self { epoch, serial })
    }
}

impl SegmentName {
    pub(super) fn parse(name: &str) -> Option<Self> {
        let [last, first, epoch, revision, time] = parse_numbers(name)?;
        (first <= last).then_some(Self { last, first, epoch, point: RestorePoint { revision, time } })
    }
}

/// Parses numbers that are joined by hyphens. They must be below 2^63, so that adding to them cannot overflow.
fn parse_numbers<const N: usize>(name: &str) -> Option<[u64; N]> {
    let numbers = name.split('-').map(|number| number.parse().ok().map(i64::cast_unsigned));
    numbers.collect::<Option<Vec<_>>>()?.try_into().ok()
}

impl fmt::Display for UploadId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:06}-{:08}", self.epoch, self.serial)
    }
}

impl fmt::Display for SegmentName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { last, first, epoch, point: RestorePoint { revision, time } } = self;
        write!(f, "{last:020}-{first}-{epoch}-{revision}-{time}")
    }
}

impl fmt::Display for RestorePoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "revision {} ({})", self.revision, Time::At(self.time))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chain_follows_the_newest_epoch_and_ends_at_a_gap() {
        let segments = [(10, 20, 1), (10, 12, 1), (16, 30, 2), (13, 15, 2), (1, 9, 1), (32, 40, 2)]
            .map(|(first, last, epoch)| SegmentName { first, last, epoch, ..SegmentName::default() });
        let chain = chain_segments(5, segments.into());
        assert_eq!(Vec::from_iter(chain.iter().map(|segment| segment.last)), [9, 12, 15, 30]);
    }

    #[test]
    fn objects_keep_their_layout() {
        let segment = SegmentName { last: 2, first: 1, epoch: 3, point: RestorePoint { revision: 4, time: 5 } };
        let mut section = muster_test_support::formats::Section::new("Archives");
        section
            .text("name of a manifest or a snapshot", &UploadId { epoch: 1, serial: 2 }.to_string())
            .text("name of a segment", &segment.to_string())
            .bytes("checksum of an entry", entry_checksum(1, b"payload").to_le_bytes())
            .layout::<Manifest>("a manifest")
            .layout::<Chunk>("a chunk of a snapshot")
            .layout::<Segment>("a segment");
        section.assert_reviewed();
    }
}
