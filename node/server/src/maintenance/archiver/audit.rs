//! Checks at each heartbeat that a restore would return what this leader has uploaded.
//!
//! | it finds | the leader |
//! |---|---|
//! | a missing key or manifest | writes it again |
//! | a missing chunk or segment | takes a new snapshot |
//! | a missing save of the ring | saves the ring again |
//! | another writer in its timeline, or no timeline | begins a new timeline |
//! | a newer timeline | records that it has outlived that timeline, and takes one snapshot |
//! | any other reason why a restore would refuse | reports it |
//!
//! A new timeline is written by nobody else, so two live writers begin at most one timeline each.
//!
//! An idle leader sends nine requests in two heartbeats, however large the archive is. It keeps the catalog, and
//! reads a timeline again only if a listing shows a change.

use muster_api::escape::shell_quote;
use muster_common::archive::PointFlags;
use tokio::sync::MutexGuard;
use tokio::time::Instant;

use super::core::Finding;
use super::status::Problem;
use super::succession::describe_successor;
use super::uploader::Uploader;
use crate::archive::{ArchiveError, Branch, Catalog, LogEnd, Target, Timeline, Verdict};

/// For this many heartbeats after a takeover, an earlier writer may not have noticed it yet.
const CONTESTED_BEATS: u64 = 3;
/// How many segments an idle leader may list per heartbeat, on average. One request lists up to 1,000.
const IDLE_LISTING_RATE: usize = 250;
/// The same for a leader that uploads segments anyway.
const BUSY_LISTING_RATE: usize = 10_000;

/// What the leader has last read from the archive.
#[derive(Debug, Default)]
pub(super) struct Audit {
    pub(super) catalog: Catalog,
    /// The end of the log before the leader's own timeline was read.
    end: LogEnd,
    /// The number of heartbeats since the takeover.
    beat: u64,
    /// The number of listed segments that the listing rate has not yet made up for.
    listing_debt: usize,
    /// Whether a plain restore would not return this leader's timeline.
    is_disputed: bool,
    /// The store's time of its newest object, and when the leader first saw that object.
    pub(super) store_time: Option<(u64, Instant)>,
}

/// Which timelines to read again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    Own,
    All,
}

impl Uploader<'_> {
    /// Reads the archive, and deals with any damage to this leader's timeline. Never returns if the timeline has to end.
    pub(super) async fn inspect_archive(&self, scope: Scope) -> Result<MutexGuard<'_, Audit>, ArchiveError> {
        let mut audit = self.audit.lock().await;
        let (bucket, secrets) = (&self.archiver.bucket, self.archiver.context.secrets());
        let (end, was_announced) = (*self.end.borrow(), self.last_stored_manifest().is_some());
        if scope == Scope::All || Timeline::list(bucket).await? != audit.catalog.ids() {
            audit.catalog = Catalog::read(bucket, &secrets).await?;
        } else if audit.catalog.ids().contains(&self.timeline.id) {
            audit.catalog.read_timeline(bucket, self.timeline.id, &secrets).await?;
        }
        // Any other writer is a successor in this cluster, unless this node still leads after reading its uploads.
        self.archiver.confirm_leadership().await?;

        let last_manifest = self.manifest.lock().await.id;
        match audit.catalog.judge(self.timeline.id, last_manifest, end.index) {
            Verdict::Intact(own) => self.check_chunks(own).await?,
            Verdict::Gap(own) => {
                self.replace_snapshot(own, "a segment is missing");
                // Retention relies on the newest snapshot until its replacement is stored.
                self.check_chunks(own).await?;
            }
            Verdict::Deleted | Verdict::Unreadable(_) if !was_announced => {}
            Verdict::Unreadable(error) => {
                self.announce().await?;
                // The retry reads the timeline again.
                return Err(ArchiveError::local(format!("{error}; this node has replaced it, and checks again")));
            }
            Verdict::Deleted => return self.abandon_timeline("the timeline has disappeared").await,
            Verdict::Contested => {
                // Upload a fresh entry, so that readers see the fork even if this cluster has been idle.
                self.archiver.confirm_cursor().await?;
                let _: Result<_, _> = self.upload_applied_entries().await;
                return self.abandon_timeline("another cluster has written to the timeline").await;
            }
        }
        audit.end = end;
        Ok(audit)
    }

    /// Checks all objects after a new snapshot, and then lets `muster archive snapshot` return.
    pub(super) async fn check_new_snapshot(&self) -> Result<(), ArchiveError> {
        let mut audit = self.inspect_archive(Scope::Own).await?;
        self.check_log(&mut audit).await?;
        let snapshot = self.archiver.core.lock().usable_snapshot();
        let lost = || ArchiveError::Missing("an object that was just uploaded".to_owned());
        self.archiver.details.lock().snapshot_index = Some(snapshot.ok_or_else(lost)?.index);
        Ok(())
    }

    pub(super) async fn write_heartbeat(&self) -> Result<(), ArchiveError> {
        self.check_ring_save().await?;
        self.check_ring_is_unchanged().await;
        let scope = self.find_changes().await?;
        let mut audit = match scope {
            Some(scope) => self.inspect_archive(scope).await?,
            None => {
                // The manifest will say that the archive has all writes up to now.
                self.archiver.confirm_leadership().await?;
                self.audit.lock().await
            }
        };
        let newer = Vec::from_iter(audit.catalog.ids().into_iter().filter(|id| *id > self.timeline.id));
        // An idle leader knows that its log still ends at the same entry, at a later time.
        let checked_end = Some(*self.end.borrow()).filter(|end| end.index == audit.end.index).unwrap_or(audit.end);
        let is_settled = audit.beat >= CONTESTED_BEATS;
        let writing = self.write_manifest(|manifest| {
            // The other writer may already have deleted objects that this leader relies on.
            if manifest.details.outlived.is_empty() && !newer.is_empty() {
                self.request_snapshot_after(manifest.snapshots.last());
            }
            manifest.details.outlived = newer.into_iter().collect();
            if is_settled {
                manifest.details.checked_end = Some(checked_end);
            }
        });
        let manifest = writing.await?;
        self.write_heartbeat_of_stand_in().await?;
        for own in audit.catalog.branches.iter_mut().filter(|branch| branch.timeline.id == self.timeline.id) {
            own.manifest = manifest.clone();
        }
        self.check_restore_outcome(&mut audit);
        audit.beat += 1;
        Ok(())
    }

    /// Returns which timelines may have changed since they were read, other than by this leader's heartbeats.
    async fn find_changes(&self) -> Result<Option<Scope>, ArchiveError> {
        let mut audit = self.audit.lock().await;
        let bucket = &self.archiver.bucket;
        let mut others = audit.catalog.positions();
        others.retain(|it| it.timeline != self.timeline.id);
        let is_idle = audit.end.index == self.last_index();
        let rate = if is_idle { IDLE_LISTING_RATE } else { BUSY_LISTING_RATE };
        audit.listing_debt = audit.listing_debt.saturating_sub(rate);

        // An idle leader cannot afford all checks at each heartbeat, so they take turns.
        let is_turn_of_chunks = audit.beat % 2 == 1;
        let is_turn_of_others = audit.beat % 4 == 3 && !others.is_empty();
        let is_turn_of_log = !is_idle || (is_turn_of_chunks && !is_turn_of_others);
        if is_turn_of_log && audit.listing_debt == 0 {
            self.check_log(&mut audit).await?;
        }
        if audit.beat < CONTESTED_BEATS || audit.is_disputed {
            return Ok(Some(Scope::All));
        }
        // A newer timeline that had only its key was probably just being created, so it cannot wait for its turn.
        for newer in audit.catalog.unreadable.iter().filter(|it| it.id > self.timeline.id && it.is_abandoned()) {
            #[cfg(simulated)]
            if muster_store::model::BrokenRule::IgnoresHalfCreatedTimelines.is_active() {
                break;
            }
            if !Timeline::is_abandoned(bucket, newer.id).await? {
                return Ok(Some(Scope::All));
            }
        }
        if is_turn_of_others {
            let other = others[(audit.beat / 4) as usize % others.len()];
            let found = Timeline::last_manifest(bucket, other.timeline).await?.unwrap_or_default();
            if (found.epoch, found.serial) != other.manifest {
                return Ok(Some(Scope::All));
            }
        }

        let Some(own) = audit.catalog.branches_of(self.timeline.id).last() else { return Ok(Some(Scope::Own)) };
        if !is_idle
            || Timeline::list(bucket).await? != audit.catalog.ids()
            || Timeline::last_manifest(bucket, self.timeline.id).await? != self.last_stored_manifest()
        {
            return Ok(Some(Scope::Own));
        }
        let has_objects = match own.manifest.snapshots.last() {
            Some(newest) if is_turn_of_chunks => self.timeline.has_all_chunks(newest).await?,
            Some(_) | None => self.timeline.has_data_key(&self.archiver.context.secrets()).await?,
        };
        Ok((!has_objects).then_some(Scope::Own))
    }

    async fn abandon_timeline<T>(&self, reason: &str) -> T {
        self.archiver.report_loss(reason);
        self.archiver.end_timeline(Finding::TimelineEnded, reason).await
    }

    async fn check_chunks(&self, own: &Branch) -> Result<(), ArchiveError> {
        if let Some(newest) = own.manifest.snapshots.last()
            && !self.timeline.has_all_chunks(newest).await?
        {
            // Until the next snapshot is complete, a restore can start from the previous one.
            self.manifest.lock().await.remove_snapshots(&[newest.id]);
            self.archiver.report_finding(Finding::BrokenSnapshot);
            self.archiver.report_loss("a part of the newest snapshot is missing");
        }
        Ok(())
    }

    /// Checks the whole log after the newest snapshot. The longer that is, the later the next check comes.
    async fn check_log(&self, audit: &mut Audit) -> Result<(), ArchiveError> {
        let Some(own) = audit.catalog.branches_of(self.timeline.id).last() else { return Ok(()) };
        let Some(newest) = own.manifest.snapshots.last() else { return Ok(()) };
        match own.count_segments_after(newest).await? {
            Some(count) => audit.listing_debt = count,
            None => self.replace_snapshot(own, "a segment is missing"),
        }
        Ok(())
    }

    fn replace_snapshot(&self, own: &Branch, reason: &str) {
        let newest = own.manifest.snapshots.last();
        // The catalog may be older than the snapshot that has already closed the gap.
        if newest.map(|it| it.id) == self.archiver.core.lock().stored_snapshot().map(|it| it.id) {
            self.request_snapshot_after(newest);
            self.archiver.report_loss(reason);
        }
    }

    /// Asks the selection code of a restore which branch it would choose, and reports if that is not this leader's.
    fn check_restore_outcome(&self, Audit { catalog, is_disputed, .. }: &mut Audit) {
        let Some(own) = catalog.branches_of(self.timeline.id).last() else { return };
        let location = &self.archiver.bucket.location;
        let rivals = Vec::from_iter(catalog.rivals_of(own).iter().map(|it| format!("--timeline {}", it.name)));
        let problem = match catalog.choose(Target::LATEST, &PointFlags::default()) {
            _ if let Some(successor) = self.archiver.find_successor(self.timeline.id, &catalog.ids()) => {
                Some(describe_successor(successor))
            }
            _ if !rivals.is_empty() => Some(format!(
                "another cluster has written to it too. If this cluster is a copy, give it another --archive. \
                 Otherwise stop the other cluster, save the writes that you need from it, and delete its history with `muster archive drop {} {}`",
                shell_quote(location.to_string()),
                rivals.join(" ")
            )),
            Ok(chosen) if chosen.name == catalog.stand_in_for(own).unwrap_or(own).name => None,
            Ok(chosen) => Some(format!("it would choose {}", chosen.describe())),
            // The lag already shows that the first snapshot is not complete.
            Err(ArchiveError::NoSnapshot(id)) if id == self.timeline.id => None,
            Err(error) => Some(error.to_string()),
        };
        let describe = |why| {
            format!(
                "writes timeline {} of the archive {location}, which a plain restore would not return: {why}",
                own.name
            )
        };
        *is_disputed = problem.is_some();
        self.archiver.report_message(Problem::Restore, problem.map(describe));

        let plain = catalog.branches.iter().filter(|it| self.timeline.is_encrypted && !it.timeline.is_encrypted);
        self.archiver.details.lock().plain_timelines = plain.map(|branch| branch.name.clone()).collect();
    }
}
