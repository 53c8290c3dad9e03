//! Tables for the decisions that could restore the wrong data, or delete the right data.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_cluster::keyring::{Key, Keyring};
use muster_common::archive::PointFlags;
use muster_store::log::LogRecord;
use muster_store::model::Position;
use muster_store::model::archive::{Divergence, TimelineId};
use uuid::Uuid;

use super::catalog::UnreadableTimeline;
use super::objects::SegmentName;
use super::*;
use crate::flags::ArchiveLocation;

fn id(number: u32) -> TimelineId {
    TimelineId { number, cluster: Uuid::nil(), nonce: 0 }
}

/// In these tests, the entry `at` creates the revision `at` at the time `at`.
fn end(at: u64) -> LogEnd {
    LogEnd { index: at, point: RestorePoint { revision: at, time: at }, ..LogEnd::default() }
}

/// Returns a timeline that knew that all older timelines had ended before its first snapshot.
fn timeline(number: u32, snapshots: &[u64], last: u64) -> Branch {
    let bucket = Bucket::new(ArchiveLocation::Directory("unused".into()));
    let created = snapshots.first().copied().unwrap_or(last);
    let snapshot = |&at: &u64| SnapshotInfo {
        id: UploadId { epoch: 1, serial: at },
        index: at,
        point: end(at).point,
        ..SnapshotInfo::default()
    };
    let predecessors = BTreeMap::from_iter((1..number).map(|older| (id(older), created)));
    let manifest = Manifest {
        id: UploadId { epoch: 1, serial: last },
        created,
        written: last,
        end: end(last),
        snapshots: snapshots.iter().map(snapshot).collect(),
        details: ManifestDetails { predecessors, ..ManifestDetails::default() },
    };
    Branch::new(Timeline::new(bucket, id(number), &Keyring::default()).unwrap(), manifest, Vec::new())
}

impl Branch {
    fn with(mut self, change: impl FnOnce(&mut ManifestDetails)) -> Self {
        change(&mut self.manifest.details);
        self
    }

    fn outlived(self, number: u32) -> Self {
        self.with(|details| details.outlived.extend([id(number)]))
    }

    /// All snapshots from `first` to `last` come from a wrong replica.
    fn suspect(self, first: u64, last: u64) -> Self {
        self.with(|details| {
            details.divergences.push(Divergence { node: Uuid::nil(), last_confirmed: first, index: last })
        })
    }

    /// This timeline has begun at a rotation of the secret, and the timeline `number` has gone on until its first snapshot.
    fn rotated_from(self, number: u32) -> Self {
        let stand_in = self.manifest.snapshots.is_empty().then(|| id(number));
        self.with(|details| {
            details.predecessors.insert(id(number), u64::MAX);
            (details.parent, details.stand_in) = (Some((id(number), 1)), stand_in);
        })
    }

    fn encrypted(mut self) -> Self {
        self.timeline.is_encrypted = true;
        self
    }
}

fn catalog(branches: impl IntoIterator<Item = Branch>) -> Catalog {
    let mut catalog = Catalog::default();
    branches.into_iter().for_each(|branch| catalog.insert(branch.timeline.id, Ok(vec![branch])));
    catalog
}

impl Catalog {
    fn with_unreadable(mut self, number: u32, error: fn(TimelineId) -> ArchiveError) -> Self {
        self.insert(
            id(number),
            Err(UnreadableTimeline { id: id(number), error: error(id(number)), last_manifest: None }),
        );
        self
    }

    fn with_secret(self) -> Self {
        Self { expects_encryption: true, ..self }
    }

    /// Returns the chosen timeline and snapshot, or the kind of the error.
    fn outcome(&self, target: Target, how: &PointFlags) -> String {
        match self.choose(target, how) {
            Ok(branch) => format!("{} from {}", branch.name, branch.snapshots_before(target).last().unwrap().index),
            Err(error) => format!("{error:?}").chars().take_while(char::is_ascii_alphabetic).collect(),
        }
    }
}

fn locked(id: TimelineId) -> ArchiveError {
    ArchiveError::NeedsSecret(id, Vec::new())
}

#[test]
fn a_plain_restore_chooses_a_timeline_only_if_there_is_no_doubt() {
    use Target::{Revision, Time};
    const LATEST: Target = Target::LATEST;
    let one = |last| timeline(1, &[10, 50], last);
    let two = || timeline(2, &[100], 200);
    let concurrent = || two().with(|details| details.predecessors.clear());
    let rotating = |number| timeline(number, &[], 120).rotated_from(1);
    let rotated = || catalog([one(120), two().rotated_from(1)]);
    for (case, catalog, target, expected) in [
        ("no timeline", catalog([]), LATEST, "Empty"),
        ("one timeline", catalog([one(90)]), LATEST, "1 from 50"),
        ("a time between two snapshots", catalog([one(90)]), Time(50), "1 from 10"),
        ("the last second", catalog([one(90)]), Time(90), "1 from 50"),
        ("just after the end", catalog([one(90)]), Time(91), "NotCovered"),
        ("before the first snapshot", catalog([one(90)]), Revision(9), "NotCovered"),
        ("a successor", catalog([one(90), two()]), LATEST, "2 from 100"),
        ("before the successor", catalog([one(90), two()]), Time(80), "1 from 50"),
        ("between two timelines", catalog([one(90), two()]), Time(95), "NotCovered"),
        ("a late upload of the same log", catalog([one(100), two()]), LATEST, "2 from 100"),
        ("a successor without a snapshot", catalog([one(90), timeline(2, &[], 100)]), LATEST, "NoSnapshot"),
        ("during a rotation", catalog([one(120), rotating(2)]), LATEST, "1 from 50"),
        ("during two rotations", catalog([one(120), rotating(2), rotating(3)]), LATEST, "1 from 50"),
        ("the stand-in is locked", catalog([rotating(2).encrypted()]).with_unreadable(1, locked), LATEST, "NoSnapshot"),
        ("a copy rotates", catalog([one(120).outlived(2), rotating(2)]), LATEST, "Forked"),
        ("after a rotation", rotated(), LATEST, "2 from 100"),
        ("before its snapshot", rotated(), Time(100), "1 from 50"),
        ("a time in the overlap", rotated(), Time(110), "2 from 100"),
        ("a revision in the overlap", rotated(), Revision(110), "2 from 100"),
        ("an overlap with a copy", catalog([one(120).outlived(2), two().rotated_from(1)]), Revision(110), "Ambiguous"),
        (
            "its snapshot was lost later",
            catalog([one(120), rotating(2).with(|details| details.stand_in = None)]),
            LATEST,
            "NoSnapshot",
        ),
        ("the older timeline has grown", catalog([one(101), two()]), LATEST, "Forked"),
        ("the older timeline is idle, but alive", catalog([one(90).outlived(2), two()]), LATEST, "Forked"),
        ("two began at the same time", catalog([one(90), concurrent()]), LATEST, "Forked"),
        (
            "a deposed leader's timeline appears late",
            catalog([timeline(1, &[], 90), concurrent()]),
            LATEST,
            "2 from 100",
        ),
        ("before a fork", catalog([one(300), two()]), Time(80), "1 from 50"),
        ("only the copy covers the time", catalog([one(150), two()]), Time(180), "Forked"),
        ("only the original covers the time", catalog([one(300), two()]), Time(250), "Forked"),
        ("both have the revision", catalog([one(300), two()]), Revision(150), "Ambiguous"),
        ("only one has the revision", catalog([one(300), two()]), Revision(250), "1 from 50"),
        ("a successor of a fork", catalog([one(300), two(), timeline(3, &[400], 500)]), LATEST, "Forked"),
        ("the newest is locked", catalog([one(90)]).with_unreadable(2, locked), LATEST, "NeedsSecret"),
        (
            "the newest has just begun",
            catalog([one(90)]).with_unreadable(2, ArchiveError::NoSnapshot),
            LATEST,
            "NoSnapshot",
        ),
        (
            "the newest has begun, and was outlived",
            catalog([one(90).outlived(2)]).with_unreadable(2, ArchiveError::NoSnapshot),
            LATEST,
            "1 from 50",
        ),
        ("plain, but the reader has a secret", catalog([one(90)]).with_secret(), LATEST, "NotEncrypted"),
        ("plain after a locked one", catalog([two()]).with_unreadable(1, locked), LATEST, "NotEncrypted"),
        ("plain after an encrypted one", catalog([one(90).encrypted(), two()]), LATEST, "NotEncrypted"),
        ("secured later", catalog([one(90), two().encrypted()]).with_secret(), LATEST, "2 from 100"),
        ("before it was secured", catalog([one(90), two().encrypted()]).with_secret(), Time(80), "NotEncrypted"),
        ("the newest snapshot is suspect", catalog([one(90).suspect(20, 60)]), LATEST, "1 from 10"),
        ("all snapshots are suspect", catalog([one(90).suspect(0, 60)]), LATEST, "Suspect"),
        ("a later timeline knows that", catalog([one(90), two().suspect(20, 95)]), Time(80), "1 from 10"),
    ] {
        assert_eq!(catalog.outcome(target, &PointFlags::default()), expected, "{case}");
    }
}

#[test]
fn flags_resolve_what_a_plain_restore_refuses() {
    let catalog = catalog([timeline(1, &[10], 300).suspect(0, 20), timeline(2, &[100], 200)]).with_secret();
    for (name, allow_suspect_snapshot, expected) in
        [("2", false, "2 from 100"), ("1", false, "Suspect"), ("1", true, "1 from 10"), ("3", false, "UnknownTimeline")]
    {
        let how = PointFlags { timeline: Some(name.to_owned()), allow_suspect_snapshot, to: None };
        assert_eq!(catalog.outcome(Target::LATEST, &how), expected);
    }
}

#[test]
fn retention_deletes_only_what_no_restore_needs() {
    let old = || timeline(1, &[10, 50], 90);
    let own = |snapshots: &[u64]| timeline(2, snapshots, 1_000);
    // The leader has found this snapshot damaged, but could not store a manifest since.
    let damaged = UploadId { epoch: 1, serial: 650 };
    // The window begins at 700, unless a clock is wrong.
    for (case, catalog, clocks, expected) in [
        ("the snapshot before the window stays", catalog([own(&[100, 600, 800])]), [1_000; 2], "2: 100"),
        ("the newest snapshot stays", catalog([own(&[100, 200, 300])]), [9_000; 2], "2: 100 200"),
        ("the cluster's clock is ahead", catalog([own(&[100, 800, 900])]), [9_000, 1_000], ""),
        ("the store's clock is ahead", catalog([own(&[100, 800, 900])]), [1_000, 9_000], ""),
        ("a snapshot seems too old", catalog([own(&[800, 5, 900])]), [1_000; 2], ""),
        ("the clock was behind", catalog([own(&[100, 600, 5, 6, 800])]), [1_000; 2], "2: 100"),
        ("that was before the window", catalog([own(&[500, 5, 600, 800])]), [1_000; 2], "2: 500 5"),
        ("a snapshot is from the future", catalog([own(&[100, 9_000, 600, 800])]), [1_000; 2], "2: 100 9000"),
        (
            "the newest snapshots are suspect",
            catalog([own(&[100, 200, 300, 400]).suspect(300, 450)]),
            [9_000; 2],
            "2: 100",
        ),
        ("the newest snapshot is damaged", catalog([own(&[100, 200, 650])]), [1_000; 2], "2: 100"),
        ("an obsolete timeline", catalog([old(), own(&[600])]), [1_000; 2], "1: all"),
        ("its successor is damaged", catalog([old(), own(&[650])]), [1_000; 2], "1: 10"),
        ("its successor is suspect", catalog([old(), own(&[600]).suspect(600, 600)]), [1_000; 2], "1: 10"),
        ("its successor has no snapshot", catalog([old(), own(&[])]), [1_000; 2], "1: 10"),
        ("it may still be written", catalog([timeline(1, &[10, 50], 950), own(&[990])]), [1_000; 2], ""),
        ("it has forked", catalog([old().outlived(2), own(&[100, 600])]), [1_000; 2], "2: 100"),
        ("a newer timeline", catalog([own(&[100]), timeline(3, &[200, 300], 400)]), [1_000; 2], ""),
        ("a locked timeline", catalog([own(&[600])]).with_unreadable(1, locked), [1_000; 2], ""),
        ("only keys", catalog([own(&[600])]).with_unreadable(1, ArchiveError::NoSnapshot), [1_000; 2], "1: all"),
    ] {
        let mut next_manifest = catalog.find("2").unwrap().manifest.clone();
        next_manifest.remove_snapshots(&[damaged]);
        let window = RetentionWindow { clocks, length: Duration::from_secs(300) };
        let plan = catalog.plan_retention(id(2), &next_manifest, window);
        let describe = |(id, expiry): &(TimelineId, Expiry)| match expiry {
            Expiry::Timeline => format!("{}: all", id.number),
            Expiry::Snapshots(ids) => {
                ids.iter().fold(format!("{}:", id.number), |text, it| format!("{text} {}", it.serial))
            }
        };
        assert_eq!(Vec::from_iter(plan.iter().map(describe)).join(", "), expected, "{case}");
    }
}

#[test]
fn a_leader_notices_what_has_happened_to_its_uploads() {
    let with_log = |segments: &[(u64, u64, u64)]| {
        let Branch { timeline, manifest, .. } = timeline(1, &[10], 50);
        let name =
            |&(first, last, epoch): &(u64, u64, u64)| SegmentName { first, last, epoch, ..SegmentName::default() };
        catalog([Branch::new(timeline, manifest, segments.iter().map(name).collect())])
    };
    for (case, catalog, expected) in [
        ("all is there", with_log(&[(51, 55, 1), (56, 60, 1)]), "Intact"),
        ("a stopping follower has uploaded more", with_log(&[(51, 60, 1), (61, 62, 1)]), "Intact"),
        ("the last segment is missing", with_log(&[(51, 55, 1)]), "Gap"),
        ("an earlier segment is missing", with_log(&[(56, 60, 1)]), "Gap"),
        ("a later epoch has uploaded", with_log(&[(51, 60, 1), (61, 62, 2)]), "Contested"),
        ("a later manifest", catalog([timeline(1, &[10], 60)]), "Contested"),
        (
            "the key is missing",
            catalog([]).with_unreadable(1, |id| ArchiveError::Missing(id.to_string())),
            "Unreadable",
        ),
        ("the timeline is gone", catalog([timeline(2, &[10], 50)]), "Deleted"),
    ] {
        let verdict = format!("{:?}", catalog.judge(id(1), UploadId { epoch: 1, serial: 50 }, 60));
        assert!(verdict.starts_with(expected), "{case}: {verdict:.20}");
    }
}

#[tokio::test]
async fn only_different_entries_fork_a_timeline() {
    // Each writer continues after entry 10, with one entry for each letter. The second one has written the manifest.
    for (case, first, second, expected) in [
        ("a takeover", "", "ab", "1 to 12"),
        ("a deposed leader's late upload", "a", "abc", "1 to 13"),
        ("which is ahead of its successor", "abc", "a", "1 to 13"),
        ("whose successor has only written a manifest", "ab", "", "1 to 12"),
        ("a clone", "ab", "xyz", "1.1 to 12, 1.2 to 13"),
        ("a clone with a common start", "abcd", "abx", "1.1 to 14, 1.2 to 13"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let bucket = Bucket::new(ArchiveLocation::Directory(dir.path().into()));
        let secrets = Keyring::from_key(Key::new([7; 32]));
        let writer = Timeline::new(bucket.clone(), id(1), &secrets).unwrap();
        writer.write_data_key(&secrets).await.unwrap();
        let manifest = Manifest { id: UploadId { epoch: 2, serial: 1 }, ..timeline(1, &[10], 10).manifest };
        writer.write_manifest(manifest).await.unwrap();
        for (epoch, letters) in [(1, first), (2, second)] {
            let record =
                |(index, letter)| LogRecord { position: Position { term: 1, index }, payload: vec![letter].into() };
            let records = (11..).zip(letters.bytes()).map(record).collect();
            writer.append_segment(epoch, end(10), records, end(11).point).await.unwrap();
        }
        let branches = Catalog::read(&bucket, &secrets).await.unwrap().branches;
        let found = Vec::from_iter(branches.iter().map(|it| format!("{} to {}", it.name, it.last_index())));
        assert_eq!(found.join(", "), expected, "{case}");
    }
}

#[tokio::test]
async fn forged_names_and_indexes_neither_stall_nor_fool_a_reader() {
    let dir = tempfile::tempdir().unwrap();
    let bucket = Bucket::new(ArchiveLocation::Directory(dir.path().into()));
    let secrets = Keyring::default();
    let writer = Timeline::new(bucket.clone(), id(1), &secrets).unwrap();
    writer.write_data_key(&secrets).await.unwrap();
    let manifest = timeline(1, &[10], 10).manifest;
    writer.write_manifest(manifest.clone()).await.unwrap();
    let read = async || Catalog::read(&bucket, &secrets).await.unwrap();

    let segment = SegmentName { first: 1, last: 1 << 62, epoch: 1, ..SegmentName::default() };
    bucket.put(&writer.segment_path(segment), "".into(), |_| false).await.unwrap();
    assert!(matches!(read().await.judge(id(1), manifest.id, 10), Verdict::Intact(own) if own.last_index() == 10));

    for (serial, index, readable_end) in [(11, u64::MAX, 10), (12, 1 << 62, 1 << 62)] {
        let details = ManifestDetails { checked_end: Some(end(10)), ..ManifestDetails::default() };
        let forged = Manifest { id: UploadId { epoch: 1, serial }, end: end(index), details, ..manifest.clone() };
        writer.write_manifest(forged).await.unwrap();
        assert_eq!(read().await.branches[0].last_index(), readable_end);
        assert!(matches!(read().await.judge(id(1), manifest.id, 10), Verdict::Contested));
    }
}

#[tokio::test]
async fn a_drop_deletes_exactly_what_it_names() {
    for name in ["1.", "1.x", "1.1"] {
        assert!(catalog([timeline(1, &[10], 10)]).find(name).is_err(), "{name}");
    }
    let dir = tempfile::tempdir().unwrap();
    let bucket = Bucket::new(ArchiveLocation::Directory(dir.path().into()));
    std::fs::create_dir_all(dir.path().join(format!("{}/log/000000", id(1)))).unwrap();
    Timeline::delete(&bucket, id(1)).await.unwrap();
    assert_eq!(Timeline::list(&bucket).await.unwrap(), []);
}
