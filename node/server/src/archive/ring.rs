//! The ring's copies in a timeline. The ring has no log, so each copy is a scan of all its keys.
//!
//! Every snapshot has a copy. Between snapshots, the leader adds *saves*, which have nothing but the ring. They are
//! stored like snapshots but listed apart, so 5.0 restores the snapshot's ring, and deletes them as unfinished snapshots.
//!
//! - Of two complete copies, the one with the higher id is newer. That needs no clock.
//! - A save ends with an entry in the log, and belongs only to the points after that entry.
//! - A snapshot that cannot scan the ring repeats the last complete copy, so retention never deletes that copy.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_ring_core::NodeNumber;
use serde::{Deserialize, Serialize};

use super::{Manifest, SnapshotInfo, Target, UploadId};

/// The newest save, and a spare for a restore that has just read the previous manifest.
const KEPT_SAVES: usize = 2;
/// The default interval of a small ring.
const MIN_INTERVAL: Duration = Duration::from_secs(if cfg!(simulated) { 1 } else { 60 });
/// The default interval is at least this many times as long as a scan takes.
const INTERVAL_PER_SCAN: u32 = 100;
/// The scan of a ring up to this size mostly waits for round trips, so its duration says nothing about its cost.
const SMALL_RING_BYTES: u64 = 1 << 20;
/// 10 GB a day.
const MAX_BYTES_PER_SECOND: u64 = 10_000_000_000 / 86_400;

/// What a manifest says about the ring.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct RingDetails {
    /// The verified saves, oldest first. Their `index` and `point` say when they ended.
    pub(crate) saves: Vec<SnapshotInfo>,
    /// For each complete copy, the time since 1970 up to which it has all writes. This advances while the ring is
    /// unchanged.
    pub(crate) times: BTreeMap<UploadId, Duration>,
    /// The age up to which the newest copy is on schedule, or `None` if the ring is unused, or 5.0 is the writer.
    pub(crate) interval: Option<Duration>,
    /// The size of the last scan before compression, including the tombstones that it has skipped.
    bytes: u64,
    /// How long the last two scans took, with their uploads.
    durations: [Duration; 2],
    /// A copy, and the length of each responding owner's log before its scan. Release 6.0 drops this.
    #[serde(deserialize_with = "muster_replication::appended::or_default")]
    pub(crate) log_entries: Option<(UploadId, BTreeMap<NodeNumber, u64>)>,
}

/// A complete copy of the ring, in a save or in a snapshot.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RingCopy {
    pub(crate) info: SnapshotInfo,
    /// See [`RingDetails::times`].
    pub(crate) time: Duration,
}

impl RingDetails {
    pub(crate) fn record_scan(&mut self, bytes: u64, duration: Duration) {
        (self.bytes, self.durations) = (bytes, [self.durations[1], duration]);
    }

    /// Returns how long a scan takes. One slow scan may only have waited for an outage, so it does not count.
    pub(crate) fn scan_duration(&self) -> Duration {
        self.durations[0].min(self.durations[1])
    }

    /// Whether a save can be expected to finish within `time`.
    pub(crate) fn can_be_saved_within(&self, time: Duration) -> bool {
        self.bytes <= SMALL_RING_BYTES || self.scan_duration() < time
    }

    /// Returns the time between two saves that a ring of this size can afford.
    pub(crate) fn default_interval(&self) -> Duration {
        if self.bytes <= SMALL_RING_BYTES {
            return MIN_INTERVAL;
        }
        let by_time = self.scan_duration().saturating_mul(INTERVAL_PER_SCAN);
        MIN_INTERVAL.max(by_time).max(Duration::from_secs(self.bytes.div_ceil(MAX_BYTES_PER_SECOND)))
    }

    /// Lists a new save, and returns the saves that it has displaced.
    pub(crate) fn add_save(&mut self, save: SnapshotInfo) -> Vec<UploadId> {
        self.saves.push(save);
        self.saves.drain(..self.saves.len().saturating_sub(KEPT_SAVES)).map(|it| it.id).collect()
    }
}

impl Manifest {
    /// Returns the time up to which the ring in a snapshot or a save has all writes, or `None` if it is incomplete.
    pub(crate) fn ring_time(&self, copy: &SnapshotInfo) -> Option<Duration> {
        let recorded = self.details.ring.times.get(&copy.id).copied();
        recorded.or((!copy.is_ring_stale).then_some(Duration::from_secs(copy.point.time)))
    }

    /// Returns the complete copies of the ring, oldest first.
    pub(crate) fn ring_copies(&self) -> Vec<RingCopy> {
        let all = self.snapshots.iter().chain(&self.details.ring.saves);
        let mut copies = Vec::from_iter(all.filter_map(|&info| Some(RingCopy { info, time: self.ring_time(&info)? })));
        copies.sort_by_key(|copy| copy.info.id);
        copies
    }

    /// Whether the newest complete copy is known to have the first `entries` writes that the owner `node` has stored.
    pub(crate) fn has_ring_writes(&self, node: NodeNumber, entries: u64) -> bool {
        let newest = self.ring_copies().pop().map(|copy| copy.info.id);
        let recorded = self.details.ring.log_entries.as_ref().filter(|(id, _)| Some(*id) == newest);
        recorded.and_then(|(_, lengths)| lengths.get(&node)).copied().unwrap_or(0) >= entries
    }

    /// Returns the newest complete copy of the ring, if that is a save.
    pub(crate) fn newest_ring_save(&self) -> Option<SnapshotInfo> {
        let newest = self.ring_copies().pop()?.info.id;
        self.details.ring.saves.iter().find(|save| save.id == newest).copied()
    }

    /// Returns the saves that a restore from the last of `snapshots` to `target` prefers to that snapshot's ring, oldest
    /// first.
    pub(crate) fn ring_saves_before(&self, target: Target, snapshots: &[SnapshotInfo]) -> Vec<SnapshotInfo> {
        let complete = snapshots.last().filter(|it| self.ring_time(it).is_some()).map(|it| it.id);
        let has_ended = |save: &SnapshotInfo| match target {
            // The target is the moment of that revision's write, so a save at the same revision is later.
            Target::Revision(revision) => save.point.revision < revision,
            Target::Time(_) | Target::Index(_) => target.is_reachable_from(save),
        };
        self.details.ring.saves.iter().filter(|save| Some(save.id) > complete && has_ended(save)).copied().collect()
    }

    /// Removes the times of the copies that are no longer listed.
    pub(crate) fn prune_ring_times(&mut self) {
        let RingDetails { saves, times, .. } = &mut self.details.ring;
        times.retain(|id, _| self.snapshots.iter().chain(&*saves).any(|copy| copy.id == *id));
    }

    /// Removes what the manifest's writer has recorded about its own ring, which is not the ring of another branch.
    pub(super) fn forget_writers_ring(&mut self) {
        let cap = |it: &SnapshotInfo| Some((it.id, self.ring_time(it)?.min(Duration::from_secs(it.point.time))));
        self.details.ring =
            RingDetails { times: self.snapshots.iter().filter_map(cap).collect(), ..Default::default() };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::archive::RestorePoint;

    #[test]
    fn a_larger_ring_is_saved_less_often() {
        for (case, bytes, scans_ms, seconds) in [
            ("empty", 0, &[][..], 60),
            ("small, with distant owners", 100_000, &[7_000, 8_000], 60),
            ("6 MB", 6_000_000, &[300, 300], 60),
            ("100 MB", 100_000_000, &[3_000, 3_000], 865),
            ("1 GB, before its second scan", 1_000_000_000, &[30_000], 8_641),
            ("slow to scan", 2_000_000, &[30_000, 40_000], 3_000),
            ("delayed by one outage", 2_000_000, &[200, 100_000], 60),
        ] {
            let mut ring = RingDetails::default();
            scans_ms.iter().for_each(|ms| ring.record_scan(bytes, Duration::from_millis(*ms)));
            assert_eq!(ring.default_interval().as_secs(), seconds, "{case}");
        }
    }

    #[test]
    fn a_restore_uses_the_newest_save_that_has_ended_before_its_target() {
        use Target::{Revision, Time};
        let copy = |at| SnapshotInfo {
            id: UploadId { epoch: 1, serial: at },
            index: at,
            point: RestorePoint { revision: at, time: at },
            ..SnapshotInfo::default()
        };
        let partial = |at| SnapshotInfo { is_ring_stale: true, ..copy(at) };
        let mut manifest = Manifest::default();
        let displaced = [10, 20, 30].map(|at| manifest.details.ring.add_save(copy(at)));
        assert_eq!(displaced.concat(), [copy(10).id]);
        manifest.details.ring.times.insert(copy(50).id, Duration::from_secs(30));
        for (case, snapshot, target, expected) in [
            ("the end", copy(5), Target::LATEST, &[20, 30][..]),
            ("a snapshot between the saves", copy(25), Target::LATEST, &[30]),
            ("a newer snapshot", copy(40), Target::LATEST, &[]),
            ("a newer snapshot with a part of the ring", partial(40), Target::LATEST, &[20, 30]),
            ("a newer snapshot that repeats the last save", partial(50), Target::LATEST, &[]),
            ("the second in which a save ended", copy(5), Time(30), &[20]),
            ("the next second", copy(5), Time(31), &[20, 30]),
            ("the revision at which a save ended", copy(5), Revision(20), &[]),
            ("the next revision", copy(5), Revision(21), &[20]),
        ] {
            let saves = manifest.ring_saves_before(target, &[snapshot]);
            assert_eq!(Vec::from_iter(saves.iter().map(|save| save.index)), expected, "{case}");
        }
    }
}
