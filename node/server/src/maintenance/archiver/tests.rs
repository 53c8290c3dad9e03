//! The transcript of the core. Each line is an input, followed by the state and the jobs that start.

use std::fmt::Write as _;

use muster_store::model::archive::{Succession, SuccessionState, TimelineId};

use super::core::Job::*;
use super::core::StoredRing;
use super::*;
use crate::archive::{RingCopy, SnapshotInfo};

struct Script {
    core: Core,
    facts: Facts,
    flags: ArchiveFlags,
    now: Instant,
    running: Vec<Job>,
    text: String,
}

impl Script {
    fn new(title: &str) -> Self {
        let flags = crate::flags::try_parse(["muster-node".into()]).unwrap().archive;
        let timeline = Some(TimelineId { number: 1, cluster: uuid::Uuid::nil(), nonce: 0 });
        let facts = Facts { timeline, nodes: 3, ..Facts::default() };
        Self {
            core: Core::default(),
            facts,
            flags,
            now: Instant::now(),
            running: Vec::new(),
            text: format!("# {title}\n"),
        }
    }

    /// Begins with a leader that has just taken over a timeline with one snapshot.
    fn announcing(title: &str) -> Self {
        let claimed =
            Finding::TookOver { newest: Some(SnapshotInfo::default()), ring: StoredRing::default(), has_ended: false };
        let this = Self::new(title).step("elected", |it| it.facts.leading_term = Some(1));
        this.find("an epoch is claimed", claimed).succeed(TakeOver)
    }

    fn uploading(title: &str) -> Self {
        Self { text: format!("# {title}\n"), ..Self::announcing("").succeed(Announce).succeed(Secrets) }
    }

    fn step(mut self, what: &str, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        let mut effects = String::new();
        if self.core.handle_facts(self.now, self.facts.clone()) && !self.running.is_empty() {
            write!(effects, " cancel {:?}", std::mem::take(&mut self.running)).unwrap();
        }
        while let Some(job) = self.core.poll_job(self.now, &self.flags) {
            self.running.push(job);
            write!(effects, " {job:?}").unwrap();
        }
        let line = format!("{what:32}{:11}{effects}", format!("{:?}", self.core.state()));
        writeln!(self.text, "{}", line.trim_end()).unwrap();
        self
    }

    fn find(self, what: &str, finding: Finding) -> Self {
        self.step(what, |it| it.core.handle_finding(it.now, finding))
    }

    fn store_segment(self) -> Self {
        let began = self.now;
        self.find("a segment is stored", Finding::StoredSegment { began })
    }

    /// Stores a manifest whose newest copy of the ring has this serial number, and is current.
    fn store_ring(mut self, what: &str, serial: u64, interval_seconds: u64) -> Self {
        self.facts.has_ring = true;
        let info = SnapshotInfo { id: UploadId { epoch: 0, serial }, ..SnapshotInfo::default() };
        let newest = Some(RingCopy { info, time: self.facts.wall_clock });
        let ring = StoredRing { newest, interval: Duration::from_secs(interval_seconds), max_age: None };
        let newest = self.core.usable_snapshot();
        self.find(what, Finding::StoredManifest { newest, ring })
    }

    fn wait(mut self, ms: u64) -> Self {
        let time = Duration::from_millis(ms);
        self.facts.wall_clock += time;
        self.step(&format!("{time:?} later"), |it| it.now += time)
    }

    fn finish(mut self, job: Job, verb: &str, error: Option<&ArchiveError>) -> Self {
        assert!(self.running.contains(&job), "{job:?} is not running after\n{}", self.text);
        self.running.retain(|other| *other != job);
        self.step(&format!("{job:?} {verb}"), |it| it.core.handle_result(it.now, job, error))
    }

    fn succeed(self, job: Job) -> Self {
        self.finish(job, "succeeds", None)
    }

    fn fail(self, job: Job) -> Self {
        self.finish(job, "fails", Some(&ArchiveError::local("refused")))
    }
}

#[test]
fn the_core_makes_the_reviewed_decisions() {
    let rotate = |it: &mut Script| it.facts.secret_names.push("new".to_owned());
    let request = |it: &mut Script| it.facts.snapshot_wanted_after = Some(0);
    let resumed = Succession {
        state: SuccessionState::Permitted,
        seen: Vec::new(),
        was_silent: false,
        location: None,
        source: None,
    };
    let scripts = [
        Script::new("a follower only checks its access")
            .wait(0)
            .wait(2_000)
            .fail(CheckAccess)
            .wait(100)
            .succeed(CheckAccess)
            .wait(3_599_000)
            .wait(1_000),
        Script::announcing("a new leader deletes nothing while a rival may be running")
            .succeed(Announce)
            .wait(119_000)
            .wait(1_000)
            .step("deposed", |it| it.facts.leading_term = None),
        Script::announcing("a store that is too full for a manifest is still cleaned")
            .fail(Announce)
            .wait(119_000)
            .wait(1_000),
        Script::new("a restored cluster waits for its predecessor")
            .step("elected", |it| it.facts.leading_term = Some(1))
            .find("the predecessor may be alive", Finding::PredecessorMayRun)
            .succeed(TakeOver)
            .wait(15_000)
            .succeed(TakeOver)
            .step("muster archive resume", |it| it.facts.succession = Some(resumed)),
        Script::uploading("a revocation is repeated until it succeeds, whatever retention does")
            .wait(120_000)
            .step("the secrets change", rotate)
            .fail(Secrets)
            .succeed(Retention)
            .wait(100)
            .fail(Secrets)
            .wait(100)
            .wait(100)
            .step("the secrets change", rotate)
            .succeed(Secrets)
            .succeed(Secrets)
            .wait(60_000),
        Script::uploading("a segment waits for the interval, unless it is full")
            .store_segment()
            .succeed(Log)
            .wait(900)
            .wait(100)
            .store_segment()
            .succeed(Log)
            .step("the next one is full", |it| it.facts.has_full_segment = true),
        Script::uploading("snapshots and retention take turns")
            .wait(120_000)
            .step("muster archive snapshot", request)
            .fail(Retention)
            .wait(1_000)
            .fail(Snapshot)
            .wait(6_000)
            .wait(500)
            .succeed(Retention)
            .succeed(Snapshot),
        Script::uploading("failed retention is retried soon, and sooner once the store works again")
            .wait(120_000)
            .fail(Retention)
            .wait(5_000)
            .fail(Retention)
            .wait(5_000)
            .wait(5_000)
            .fail(Retention)
            .fail(Heartbeat)
            .wait(5_000)
            .succeed(Heartbeat),
        Script::uploading("only changed data gets a daily snapshot")
            .wait(86_400_000)
            .succeed(Retention)
            .step("a write is uploaded", |it| it.facts.end.point.revision += 1),
        Script::uploading("the ring is saved at its interval, in turns with retention but beside a snapshot")
            .store_ring("the ring is in use", 0, 60)
            .wait(59_000)
            .wait(1_000)
            .wait(60_000)
            .succeed(Ring)
            .wait(100)
            .succeed(Retention)
            .succeed(Ring)
            .step("muster archive snapshot", request)
            .wait(59_000)
            .wait(1_000),
        Script::uploading("a ring that is too large for more saves is still in the daily snapshot")
            .store_ring("the ring is in use", 0, 86_400)
            .wait(86_400_000),
        Script::uploading("a snapshot without a current ring gets a successor once a save has succeeded")
            .find(
                "the ring has no quorum",
                Finding::StoredChunks(SnapshotInfo { is_ring_stale: true, ..Default::default() }),
            )
            .store_ring("its last copy is repeated", 0, 60)
            .wait(60_000)
            .fail(Ring)
            .wait(100)
            .fail(Ring)
            .wait(100)
            .wait(100)
            .store_ring("a save is stored", 1, 60),
        Script::uploading("a snapshot outlasts a gap in the log")
            .step("muster archive snapshot", request)
            .find("the log was compacted", Finding::LogCompacted)
            .succeed(Snapshot)
            .wait(100),
        Script::uploading("a rival ends the timeline at once")
            .find("a segment is missing", Finding::LostData)
            .find("another cluster has written", Finding::TimelineEnded)
            .wait(100),
        Script::uploading("a stopping leader needs a heartbeat that begins after the signal")
            .step("SIGTERM", |it| assert!(it.core.request_heartbeat(it.now)))
            .succeed(Heartbeat)
            .succeed(Heartbeat),
        Script::uploading("a stopping node gets a save of the ring that begins after its request")
            .store_ring("the ring is in use", 0, 86_400)
            .step("a node asks for a save", |it| it.facts.ring_save_requests += 1)
            .step("another node asks", |it| it.facts.ring_save_requests += 1)
            .succeed(Ring)
            .succeed(Ring)
            .wait(1_000),
    ];
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/archiver.txt");
    muster_test_support::transcript::assert_matches(path, &scripts.map(|script| script.text).join("\n"));
}

#[test]
fn only_a_complete_archive_counts_as_restorable() {
    use Finding::*;
    let snapshot = |serial| SnapshotInfo { id: UploadId { epoch: 1, serial }, ..SnapshotInfo::default() };
    let (first, second) = (snapshot(1), snapshot(2));
    let log = StoredLog { index: 7, time: Duration::ZERO };
    let listed = |snapshot| StoredManifest { newest: Some(snapshot), ring: StoredRing::default() };
    let unlisted = StoredManifest { newest: None, ring: StoredRing::default() };
    let outdated = OutdatedSnapshot(first.id);
    // After a takeover of a timeline that has the first snapshot: the restorable index, and whether a snapshot is due.
    for (case, findings, expected) in [
        ("intact", &[log][..], (Some(7), false)),
        ("no snapshot is listed", &[BrokenSnapshot, unlisted, log], (None, true)),
        ("a segment is missing", &[outdated, LostData, log], (None, true)),
        ("the next snapshot is not published", &[outdated, LostData, StoredChunks(second), log], (None, true)),
        (
            "it is published",
            &[LostData, StoredChunks(second), listed(second), PublishedSnapshot, log],
            (Some(7), false),
        ),
        ("another writer may have deleted objects", &[outdated, log], (Some(7), true)),
        ("a late finding about an older snapshot", &[StoredChunks(second), outdated, log], (Some(7), false)),
    ] {
        let Script { mut core, flags, now, .. } = Script::new(case);
        core.handle_finding(now, TookOver { newest: Some(first), ring: StoredRing::default(), has_ended: false });
        findings.iter().for_each(|finding| core.handle_finding(now, *finding));
        assert_eq!((core.archived_index(), core.is_snapshot_due(&flags)), expected, "{case}");
    }
}
