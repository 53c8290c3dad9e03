//! The state machine of the archiver, which decides when each job runs. It has no clock and does no I/O.
//! `testdata/archiver.txt` shows its decisions.
//!
//! ```text
//! Following ── elected ──> TakingOver ──> Announcing ──> Uploading ──> Draining
//!                           ^   └─> Waiting ──┘              │             │
//!                           └──────────── Ended <────────────┴─────────────┘
//! ```
//!
//! - Only the core changes its state. A job returns a [`Finding`], or reports it at once if other jobs depend on it.
//! - Each job runs at most once at a time. After a failure, it is repeated until it has succeeded.
//! - A change of the leader and the end of a timeline cancel all jobs.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_store::model::ClusterVersion;
use muster_store::model::archive::{Succession, TimelineId};
use tokio::time::Instant;

use crate::archive::{
    ArchiveError, HEARTBEAT_INTERVAL, LogEnd, Manifest, REQUIRED_SILENCE, RingCopy, SnapshotInfo, UploadId,
};
use crate::flags::ArchiveFlags;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
pub(super) const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);
/// The time between two segments while a snapshot waits for the log, whatever `--archive-upload-interval` says.
pub(super) const MIN_SEGMENT_INTERVAL: Duration = Duration::from_secs(1);
/// A cluster counts as idle once no segment has been due for this long.
const IDLE_AFTER: Duration = Duration::from_secs(5);
/// A long log causes at most one snapshot in this time.
const MIN_SNAPSHOT_INTERVAL: Duration = Duration::from_secs(3_600);
/// The longest time between two runs of retention.
const RETENTION_INTERVAL: Duration = Duration::from_secs(3_600);
/// The longest time until retention is tried again. A store may forbid deletions permanently.
const MAX_RETENTION_RETRY_DELAY: Duration = Duration::from_secs(300);
/// How long after a takeover the previous leader's uploads are expected to keep arriving.
const MAX_UPLOAD_DELAY: Duration = Duration::from_secs(120);
/// How often some follower checks its access to the archive.
const ACCESS_CHECK_INTERVAL: Duration = Duration::from_secs(1_200);
/// How long the leader may take to create a timeline that it has announced.
const CREATION_DELAY: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum State {
    #[default]
    Following,
    TakingOver,
    /// The archive may belong to another live cluster.
    Waiting,
    /// This leader has an epoch, but no stored manifest yet.
    Announcing,
    Uploading,
    /// The log has a gap. A running snapshot may finish, or a bucket that is slower than the writes would never get one.
    Draining,
    /// The timeline cannot be continued.
    Ended,
}

/// The work that the driver does, the most important first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Job {
    TakeOver,
    Announce,
    Log,
    Snapshot,
    Heartbeat,
    Secrets,
    Retention,
    Ring,
    RecordOutage,
    CheckAccess,
}

/// What the driver sees of the node and its cluster.
#[derive(Debug, Clone, Default)]
pub(super) struct Facts {
    /// The term, if this node is the leader.
    pub(super) leading_term: Option<u64>,
    pub(super) nodes: u32,
    pub(super) wall_clock: Duration,
    pub(super) version: ClusterVersion,
    /// The timeline that the replicated cursor names.
    pub(super) timeline: Option<TimelineId>,
    pub(super) succession: Option<Succession>,
    pub(super) secret_names: Vec<String>,
    /// The end of the uploaded log.
    pub(super) end: LogEnd,
    pub(super) has_full_segment: bool,
    /// Whether the leader has recorded that the archive is behind.
    pub(super) has_outage: bool,
    pub(super) has_ring: bool,
    /// How often a stopping node has asked for a save of the ring.
    pub(super) ring_save_requests: u64,
    /// A snapshot must be newer than this log index, because of a request or a diverged replica.
    pub(super) snapshot_wanted_after: Option<u64>,
}

/// What a stored manifest says about the ring.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct StoredRing {
    pub(super) newest: Option<RingCopy>,
    /// The time between two saves.
    pub(super) interval: Duration,
    /// See [`RingDetails::interval`](crate::archive::RingDetails::interval).
    pub(super) max_age: Option<Duration>,
}

impl StoredRing {
    pub(super) fn new(manifest: &Manifest, interval: Duration) -> Self {
        Self { newest: manifest.ring_copies().pop(), interval, max_age: manifest.details.ring.interval }
    }
}

/// What a job has learned about the archive, or has done to it.
#[derive(Debug, Clone, Copy)]
pub(super) enum Finding {
    /// The cluster that this one has replaced may still write to the archive.
    PredecessorMayRun,
    /// This leader has claimed an epoch. `newest` and `ring` come from the timeline's last manifest, and `has_ended` says
    /// whether its previous writer has stopped cleanly.
    TookOver { newest: Option<SnapshotInfo>, ring: StoredRing, has_ended: bool },
    /// An upload that `began` then has stored a segment.
    StoredSegment { began: Instant },
    /// The archive has the log up to the entry `index`, which was the newest entry at the wall-clock time `time`.
    StoredLog { index: u64, time: Duration },
    /// The store has acknowledged a manifest, whose last snapshot is `newest`.
    StoredManifest { newest: Option<SnapshotInfo>, ring: StoredRing },
    /// All chunks of a new snapshot are stored.
    StoredChunks(SnapshotInfo),
    /// A stored manifest lists the new snapshot.
    PublishedSnapshot,
    /// This snapshot needs a successor, unless it already has one.
    OutdatedSnapshot(UploadId),
    /// The newest snapshot lacks a chunk.
    BrokenSnapshot,
    /// The newest writes cannot be restored.
    LostData,
    /// The log was compacted before it could be uploaded.
    LogCompacted,
    /// The timeline cannot be continued.
    TimelineEnded,
}

/// Everything that decides what the archiver does next.
#[derive(Debug, Default)]
pub(super) struct Core {
    state: State,
    /// The newest snapshot, unless it is known to need a successor.
    usable_snapshot: Option<SnapshotInfo>,
    /// The newest snapshot that a stored manifest lists.
    stored_snapshot: Option<SnapshotInfo>,
    stored_ring: StoredRing,
    /// When the last job began that has saved the ring, or has found it unchanged.
    last_ring_check: Option<Instant>,
    /// Whether a stopping node has asked for a save since the last one began.
    is_ring_save_requested: bool,
    /// Whether the archive has lost data, for which only a new snapshot makes up.
    has_lost_data: bool,
    /// When this leader first read the timelines of the cluster that it has replaced.
    predecessor_read_at: Option<Instant>,
    /// The last log index that is known to be restorable, and the last wall-clock time at which it was the newest.
    archived: Option<(u64, Duration)>,
    /// The wall-clock time at which the takeover began.
    leading_since: Duration,
    taken_over_at: Option<Instant>,
    /// Whether the previous writer may be the original of this cluster, which needs a while to notice the takeover.
    may_have_rival: bool,
    last_segment: Option<Instant>,
    last_retention: Option<Instant>,
    /// The pause after the last run of retention, if that has failed.
    retention_retry_delay: Option<Duration>,
    /// Whether this follower's last check of its access has passed, and was during the current outage.
    has_access_despite_outage: bool,
    facts: Facts,
    /// The earliest next start of each job.
    scheduled: BTreeMap<Job, Instant>,
    /// When each running job has started.
    running: BTreeMap<Job, Instant>,
    /// The last pause of each job whose last run has failed.
    retry_delays: BTreeMap<Job, Duration>,
}

impl Core {
    /// Returns whether the driver must cancel all running jobs.
    pub(super) fn handle_facts(&mut self, now: Instant, facts: Facts) -> bool {
        let is_same_term = facts.leading_term == self.facts.leading_term;
        let has_new_request = facts.ring_save_requests != self.facts.ring_save_requests;
        let is_drained = self.state == State::Draining && !self.running.contains_key(&Job::Snapshot);
        let starts_over = !is_same_term || is_drained || self.state == State::Ended;
        if starts_over {
            let has_lost_data = self.has_lost_data && is_same_term;
            *self = Self { has_lost_data, leading_since: facts.wall_clock, ..Self::default() };
        }
        match self.state {
            State::Following if facts.leading_term.is_some() => {
                self.state = State::TakingOver;
                // The pause avoids a busy loop if timelines keep ending.
                self.schedule(
                    &[Job::TakeOver, Job::RecordOutage],
                    if is_same_term { now + POLL_INTERVAL } else { now },
                );
            }
            State::Following if facts.timeline != self.facts.timeline => {
                self.schedule(&[Job::CheckAccess], now + CREATION_DELAY)
            }
            State::Following if facts.has_outage && !self.facts.has_outage => self.schedule(&[Job::CheckAccess], now),
            State::TakingOver | State::Waiting if facts.succession != self.facts.succession => {
                self.schedule(&[Job::TakeOver], now)
            }
            State::Uploading | State::Draining if facts.secret_names != self.facts.secret_names => {
                self.schedule(&[Job::Secrets], now)
            }
            _ => {}
        }
        if has_new_request && self.state != State::Following {
            self.is_ring_save_requested = true;
            self.schedule(&[Job::Ring], now);
        }
        self.has_access_despite_outage &= facts.has_outage;
        self.facts = facts;
        starts_over
    }

    /// Returns the next job to start. The driver passes its result to [`Self::handle_result`].
    pub(super) fn poll_job(&mut self, now: Instant, flags: &ArchiveFlags) -> Option<Job> {
        let mut due = self.scheduled.iter().filter(|(job, at)| **at <= now && !self.running.contains_key(job));
        let (&job, _) = due.find(|(job, _)| self.should_start(**job, now, flags))?;
        self.scheduled.remove(&job);
        self.running.insert(job, now);
        self.is_ring_save_requested &= job != Job::Ring;
        Some(job)
    }

    pub(super) fn handle_result(&mut self, now: Instant, job: Job, error: Option<&ArchiveError>) {
        let began = self.running.remove(&job).unwrap_or(now);
        let last_delay = self.retry_delays.remove(&job);
        let backoff = last_delay.map_or(POLL_INTERVAL, |delay| delay * 2);
        let has_recovered = last_delay.is_some() && error.is_none();
        if has_recovered && let Some(delay) = &mut self.retention_retry_delay {
            // The store works again, so retention probably does too.
            *delay = MAX_RETRY_DELAY;
        }
        if job == Job::CheckAccess {
            self.has_access_despite_outage = self.facts.has_outage && error.is_none();
        }
        let pause = match (job, error) {
            (Job::TakeOver, None) => HEARTBEAT_INTERVAL / 4,
            (Job::Announce, None) if self.state == State::Announcing => {
                self.state = State::Uploading;
                return self.schedule(&[Job::Log, Job::Snapshot, Job::Heartbeat, Job::Secrets, Job::Ring], now);
            }
            (Job::Announce | Job::Secrets, None) => return,
            (Job::Log, None) => POLL_INTERVAL,
            (Job::Heartbeat, None) => HEARTBEAT_INTERVAL,
            (Job::CheckAccess, None) if self.facts.has_outage => HEARTBEAT_INTERVAL,
            (Job::CheckAccess, None) => ACCESS_CHECK_INTERVAL * self.facts.nodes.max(1),
            (Job::RecordOutage, _) => Duration::from_secs(1),
            (Job::Snapshot, None) => {
                self.last_retention = None;
                POLL_INTERVAL
            }
            // The attempt has mostly waited for the store.
            (Job::Snapshot, Some(ArchiveError::Unavailable(_))) => MAX_RETRY_DELAY / 2,
            // A snapshot that keeps failing near its end must not keep the node busy.
            (Job::Snapshot, Some(_)) => MAX_RETRY_DELAY / 2 + (now - began) * 4,
            (Job::Ring, None) => {
                self.last_ring_check = Some(began);
                POLL_INTERVAL
            }
            // A slot may stay unavailable for days, and a scan that keeps failing must not keep the nodes busy.
            (Job::Ring, Some(_)) => backoff.min(HEARTBEAT_INTERVAL).max((now - began) * 4),
            (Job::Retention, _) => {
                let delay = self.retention_retry_delay.map_or(MAX_RETRY_DELAY, |delay| delay * 2);
                self.retention_retry_delay = error.map(|_| delay.min(MAX_RETENTION_RETRY_DELAY));
                self.last_retention = Some(now);
                POLL_INTERVAL
            }
            // A store may forbid deletions permanently, so this job is in no hurry.
            (Job::Secrets, Some(_)) => backoff.min(HEARTBEAT_INTERVAL),
            (_, Some(_)) => backoff.min(MAX_RETRY_DELAY),
        };
        if job == Job::Snapshot {
            // A snapshot renews the data key, perhaps for a secret that was being revoked.
            self.schedule(&[Job::Secrets], now);
        }
        self.retry_delays.extend(error.map(|_| (job, pause)));
        self.schedule(&[job], now + pause);
    }

    pub(super) fn handle_finding(&mut self, now: Instant, finding: Finding) {
        match finding {
            Finding::PredecessorMayRun => self.state = State::Waiting,
            Finding::TookOver { newest, ring, has_ended } => {
                self.state = State::Announcing;
                self.taken_over_at = Some(now);
                (self.stored_snapshot, self.usable_snapshot, self.stored_ring) = (newest, newest, ring);
                self.may_have_rival = newest.is_some() && !has_ended;
                self.schedule(&[Job::Announce, Job::Retention], now);
            }
            Finding::StoredSegment { began } => {
                self.last_segment = Some(began);
                // The next segment may already be full.
                self.schedule(&[Job::Log], began);
            }
            // Without a snapshot and all segments after it, the log restores nothing.
            Finding::StoredLog { .. } if self.stored_snapshot.is_none() || self.has_lost_data => {}
            Finding::StoredLog { index, time } => self.archived = Some((index, time)),
            Finding::StoredManifest { newest, ring } => (self.stored_snapshot, self.stored_ring) = (newest, ring),
            Finding::StoredChunks(snapshot) => self.usable_snapshot = Some(snapshot),
            Finding::PublishedSnapshot => self.has_lost_data = false,
            Finding::OutdatedSnapshot(id) => self.usable_snapshot = self.usable_snapshot.filter(|it| it.id != id),
            Finding::BrokenSnapshot => self.usable_snapshot = None,
            Finding::LostData => self.has_lost_data = true,
            Finding::LogCompacted if self.state == State::Ended => {}
            Finding::LogCompacted => self.state = State::Draining,
            Finding::TimelineEnded => self.state = State::Ended,
        }
    }

    /// Records a successful read of the predecessor's timelines, and returns when this leader first read them.
    pub(super) fn handle_predecessor_read(&mut self, now: Instant) -> Instant {
        *self.predecessor_read_at.get_or_insert(now)
    }

    /// Asks for a heartbeat, and returns whether it is worth waiting for.
    pub(super) fn request_heartbeat(&mut self, now: Instant) -> bool {
        let is_working = self.stored_snapshot.is_some() && !self.is_failing(&[Job::Announce, Job::Log, Job::Heartbeat]);
        self.schedule(&[Job::Heartbeat], now);
        is_working
    }

    /// Whether this leader is about to upload, as far as it knows.
    pub(super) fn is_starting(&self) -> bool {
        matches!(self.state, State::TakingOver | State::Announcing) && !self.is_failing(&[Job::TakeOver, Job::Announce])
    }

    pub(super) fn state(&self) -> State {
        self.state
    }

    pub(super) fn usable_snapshot(&self) -> Option<SnapshotInfo> {
        self.usable_snapshot
    }

    pub(super) fn stored_snapshot(&self) -> Option<SnapshotInfo> {
        self.stored_snapshot
    }

    pub(super) fn stored_ring(&self) -> StoredRing {
        self.stored_ring
    }

    pub(super) fn has_access_despite_outage(&self) -> bool {
        self.has_access_despite_outage
    }

    pub(super) fn has_lost_data(&self) -> bool {
        self.has_lost_data
    }

    /// Returns the last log index that is known to be restorable.
    pub(super) fn archived_index(&self) -> Option<u64> {
        self.archived.map(|(index, _)| index)
    }

    pub(super) fn is_heartbeat_pending(&self, now: Instant) -> bool {
        self.running.contains_key(&Job::Heartbeat) || self.scheduled.get(&Job::Heartbeat).is_some_and(|at| *at <= now)
    }

    /// Returns the age of the oldest write that cannot be restored yet, or `None` on a follower. `outage` is the start
    /// of the outage that a leader has recorded.
    pub(super) fn lag(&self, wall_clock: Duration, applied: u64, outage: Option<Duration>) -> Option<Duration> {
        let since = match self.archived {
            _ if self.state == State::Following => return None,
            Some((index, _)) if index >= applied && !self.has_lost_data => return Some(Duration::ZERO),
            Some((_, time)) => time,
            None => outage.unwrap_or(self.leading_since),
        };
        Some(wall_clock.saturating_sub(since).max(Duration::from_millis(1)))
    }

    /// Whether the cluster has been quiet, and nothing waits for its log.
    pub(super) fn is_idle(&self, now: Instant, flags: &ArchiveFlags) -> bool {
        let due = self.last_segment.map(|last| last + flags.upload_interval.0).or(self.taken_over_at);
        let is_awaited = self.facts.has_full_segment || self.running.contains_key(&Job::Snapshot);
        !is_awaited && !self.is_failing(&[Job::Log]) && due.is_some_and(|due| now > due + IDLE_AFTER)
    }

    pub(super) fn is_snapshot_due(&self, flags: &ArchiveFlags) -> bool {
        let (Some(newest), facts) = (self.usable_snapshot, &self.facts) else { return true };
        let age = facts.wall_clock.abs_diff(Duration::from_secs(newest.point.time));
        // A save shows that the ring has a quorum again. Restores to a later point need a snapshot that has it.
        let has_ring_recovered =
            newest.is_ring_stale && self.stored_ring.newest.is_some_and(|it| it.info.id > newest.id);
        // Only the newest saves of the ring are kept, so they do not replace its snapshots.
        let may_have_changed = facts.end.point.revision > newest.point.revision || facts.has_ring;
        // A snapshot then adds less to the archive than the log since the last one has.
        let is_log_long = facts.end.replay_cost.saturating_sub(newest.replay_cost) > newest.bytes;
        facts.snapshot_wanted_after >= Some(newest.index)
            || self.has_lost_data
            || newest.version != facts.version
            || (age >= flags.snapshot_interval.0 && (may_have_changed || age >= flags.retention.0))
            || (age >= MIN_SNAPSHOT_INTERVAL && is_log_long)
            || (age >= HEARTBEAT_INTERVAL && has_ring_recovered)
    }

    fn is_ring_save_due(&self, now: Instant, flags: &ArchiveFlags) -> bool {
        let StoredRing { newest, interval, .. } = self.stored_ring;
        let Some(snapshot) = self.stored_snapshot.filter(|_| self.facts.has_ring) else { return false };
        let do_snapshots_suffice = interval >= flags.snapshot_interval.0 && !snapshot.is_ring_stale;
        let is_on_schedule = !do_snapshots_suffice
            && newest.is_none_or(|copy| self.facts.wall_clock.abs_diff(copy.time) >= interval)
            && self.last_ring_check.is_none_or(|last| now - last >= interval);
        is_on_schedule || self.is_ring_save_requested
    }

    fn should_start(&self, job: Job, now: Instant, flags: &ArchiveFlags) -> bool {
        let is_running = |job| self.running.contains_key(&job);
        let has_passed = |time, since: Option<Instant>| since.is_none_or(|since| now - since >= time);
        match (job, self.state) {
            (Job::Log, State::Uploading) => {
                let interval = if is_running(Job::Snapshot) { MIN_SEGMENT_INTERVAL } else { flags.upload_interval.0 };
                let is_urgent = self.facts.has_full_segment || self.facts.timeline.is_none() || self.is_failing(&[job]);
                is_urgent || has_passed(interval, self.last_segment)
            }
            // Snapshots and retention take turns, because retention deletes the chunks of unfinished snapshots.
            (Job::Snapshot, State::Uploading) => {
                !is_running(Job::Retention) && (self.is_snapshot_due(flags) || self.is_failing(&[job]))
            }
            // So do saves of the ring and retention. A long snapshot does not hold up the saves.
            (Job::Ring, State::Uploading) => {
                !is_running(Job::Retention) && (self.is_ring_save_due(now, flags) || self.is_failing(&[job]))
            }
            (Job::Retention, State::Announcing | State::Uploading)
                if !is_running(Job::Snapshot) && !is_running(Job::Ring) =>
            {
                // Uploads may be failing because the store is full.
                let is_failing = self.is_failing(&[Job::Announce, Job::Log, Job::Snapshot]);
                let interval = if is_failing { HEARTBEAT_INTERVAL } else { RETENTION_INTERVAL };
                let interval = self.retention_retry_delay.map_or(interval, |delay| delay.min(interval));
                let wait = match self.state {
                    // A delayed manifest could still become the newest, and list a snapshot that now looks unfinished.
                    State::Announcing => MAX_UPLOAD_DELAY,
                    _ if self.may_have_rival && !is_failing => REQUIRED_SILENCE,
                    _ => Duration::ZERO,
                };
                has_passed(wait, self.taken_over_at)
                    && has_passed(interval.min(flags.retention.0 / 2), self.last_retention)
            }
            (Job::TakeOver, State::TakingOver | State::Waiting)
            | (Job::Heartbeat | Job::Secrets, State::Uploading | State::Draining)
            | (Job::Announce | Job::RecordOutage | Job::CheckAccess, _) => true,
            (
                Job::TakeOver | Job::Log | Job::Snapshot | Job::Heartbeat | Job::Secrets | Job::Retention | Job::Ring,
                _,
            ) => false,
        }
    }

    fn is_failing(&self, jobs: &[Job]) -> bool {
        jobs.iter().any(|job| self.retry_delays.contains_key(job))
    }

    /// Lets `jobs` start at `time`, unless they may already start earlier.
    fn schedule(&mut self, jobs: &[Job], time: Instant) {
        for job in jobs {
            self.scheduled.entry(*job).and_modify(|at| *at = time.min(*at)).or_insert(time);
        }
    }
}
