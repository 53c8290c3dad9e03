//! Finds out what an archive can restore, and chooses the branch for a restore.
//!
//! Two branches have *forked* if one was still written after the other began. That needs no clock:
//!
//! | evidence | left by |
//! |---|---|
//! | two epochs of a timeline have different entries | both leaders' segments |
//! | an older timeline has grown beyond what the newer one expected | the newer timeline, when it began |
//! | an older timeline has outlived the newer one | the older timeline, at its next heartbeat |
//! | a newer timeline did not know the older one | two clusters that began at the same time |
//!
//! Once a catalog is read, all decisions are pure functions.
//!
//! A restore never chooses between the two branches of a fork, and retention deletes neither.

use std::collections::BTreeSet;
use std::sync::Arc;

use muster_cluster::keyring::Keyring;
use muster_common::archive::PointFlags;
use muster_store::model::archive::{TimelineId, TimelinePosition};

use super::objects::chain_segments;
use super::{ArchiveError, Branch, Bucket, Target, Timeline, UploadId};

/// All timelines of an archive.
#[derive(Debug, Default)]
pub(crate) struct Catalog {
    /// Oldest first.
    pub(crate) branches: Vec<Branch>,
    /// Oldest first.
    pub(crate) unreadable: Vec<UnreadableTimeline>,
    /// Whether the reader has a secret, and so does not trust a timeline without encryption.
    pub(crate) expects_encryption: bool,
}

/// A timeline that cannot be restored.
#[derive(Debug)]
pub(crate) struct UnreadableTimeline {
    pub(crate) id: TimelineId,
    /// [`ArchiveError::NoSnapshot`] if it has nothing but keys, because its creation or deletion was interrupted.
    pub(crate) error: ArchiveError,
    pub(crate) last_manifest: Option<UploadId>,
}

/// What has become of a leader's uploads.
#[derive(Debug)]
pub(crate) enum Verdict<'a> {
    Intact(&'a Branch),
    /// A recent segment is missing, so a restore would not reach the last upload.
    Gap(&'a Branch),
    /// The key or the manifests are missing or corrupt.
    Unreadable(&'a ArchiveError),
    Deleted,
    /// Another writer has uploaded to the timeline.
    Contested,
}

impl Catalog {
    /// Reads the manifests of all timelines. Fails if the store is unavailable, or if the archive is too old.
    pub(crate) async fn read(bucket: &Arc<Bucket>, secrets: &Keyring) -> Result<Self, ArchiveError> {
        let mut this = Self::default();
        let ids = Timeline::list(bucket).await?;
        Timeline::check_releases(bucket, &ids).await?;
        for id in ids {
            this.read_timeline(bucket, id, secrets).await?;
        }
        Ok(this)
    }

    /// Reads one timeline, and replaces what was known about it.
    pub(crate) async fn read_timeline(
        &mut self,
        bucket: &Arc<Bucket>,
        id: TimelineId,
        secrets: &Keyring,
    ) -> Result<(), ArchiveError> {
        let found = match Branch::read(bucket.clone(), id, secrets).await {
            Ok(branches) => Ok(branches),
            Err(error @ (ArchiveError::Unavailable(_) | ArchiveError::Local(_))) => return Err(error),
            Err(error) => {
                let error =
                    if Timeline::is_abandoned(bucket, id).await? { ArchiveError::NoSnapshot(id) } else { error };
                Err(UnreadableTimeline { id, error, last_manifest: Timeline::last_manifest(bucket, id).await? })
            }
        };
        self.expects_encryption = secrets.encryption_key().is_some();
        self.insert(id, found);
        Ok(())
    }

    pub(super) fn insert(&mut self, id: TimelineId, found: Result<Vec<Branch>, UnreadableTimeline>) {
        self.branches.retain(|branch| branch.timeline.id != id);
        self.unreadable.retain(|timeline| timeline.id != id);
        match found {
            Ok(branches) => self.branches.extend(branches),
            Err(timeline) => self.unreadable.push(timeline),
        }
        self.branches.sort_by_key(|branch| branch.timeline.id);
        self.unreadable.sort_by_key(|timeline| timeline.id);

        // Only a cluster's newest timeline knows of all its divergences.
        let mut divergences = BTreeSet::new();
        for Branch { timeline, manifest, .. } in &self.branches {
            divergences.extend(manifest.details.divergences.iter().map(|it| (timeline.id.cluster, *it)));
        }
        let ids = self.ids();
        for branch in &mut self.branches {
            let id = branch.timeline.id;
            let own = divergences.iter().filter(|(cluster, _)| *cluster == id.cluster);
            branch.manifest.details.divergences = own.map(|(_, divergence)| *divergence).collect();
            branch.name = short_name(id, &ids) + &branch.epoch.map(|epoch| format!(".{epoch}")).unwrap_or_default();
        }
    }

    /// Returns the ids of all timelines, oldest first.
    pub(crate) fn ids(&self) -> Vec<TimelineId> {
        let ids = self.branches.iter().map(|it| it.timeline.id).chain(self.unreadable.iter().map(|it| it.id));
        BTreeSet::from_iter(ids).into_iter().collect()
    }

    /// Returns how far each timeline has got. A live cluster changes that at least once per heartbeat.
    pub(crate) fn positions(&self) -> Vec<TimelinePosition> {
        let unreadable = self.unreadable.iter().map(|it| {
            let UploadId { epoch, serial } = it.last_manifest.unwrap_or_default();
            TimelinePosition { timeline: it.id, manifest: (epoch, serial), index: 0 }
        });
        self.branches.iter().map(Branch::position).chain(unreadable).collect()
    }

    /// Whether the last cluster has stopped cleanly, and no other one is known to write.
    pub(crate) fn has_ended(&self) -> bool {
        self.forks().is_empty() && self.newest().is_ok_and(|newest| newest.manifest.details.has_ended)
    }

    /// Returns the pairs of branches that have forked, each with the older branch first.
    pub(super) fn forks(&self) -> Vec<[&Branch; 2]> {
        let mut forks = Vec::new();
        for (at, newer) in self.branches.iter().enumerate() {
            forks.extend(self.branches[..at].iter().filter(|it| have_forked(it, newer)).map(|older| [older, newer]));
        }
        forks
    }

    /// Returns the names of the branches that have forked from `branch`.
    pub(crate) fn forked_from(&self, branch: &Branch) -> Vec<&String> {
        let forks = self.forks().into_iter().filter(|pair| pair.iter().any(|it| it.name == branch.name));
        forks.flatten().map(|it| &it.name).filter(|name| **name != branch.name).collect()
    }

    pub(crate) fn check_has_no_fork(&self) -> Result<(), ArchiveError> {
        let forked = self.forked_branches();
        if forked.is_empty() { Ok(()) } else { Err(ArchiveError::Forked(describe(&forked))) }
    }

    /// Returns the branches of all forks, except `own` and the branches that led up to it.
    pub(crate) fn rivals_of<'a>(&'a self, own: &'a Branch) -> Vec<&'a Branch> {
        let mut lineage = vec![&own.name];
        let mut child = own;
        while let Some((id, epoch)) = child.manifest.details.parent
            && let Some(parent) = self.branches_of(id).find(|it| !it.is_superseded || it.epoch == Some(epoch))
            && id < child.timeline.id
            && !have_forked(parent, child)
        {
            lineage.push(&parent.name);
            child = parent;
        }
        let mut rivals = self.forked_branches();
        rivals.retain(|branch| !lineage.contains(&&branch.name));
        rivals
    }

    /// Returns the branches of the timeline `id`.
    pub(crate) fn branches_of(&self, id: TimelineId) -> impl Iterator<Item = &Branch> {
        self.branches.iter().filter(move |branch| branch.timeline.id == id)
    }

    /// Returns the branch that has all entries of `branch`, while that awaits its first snapshot after a rotation.
    pub(crate) fn stand_in_for(&self, branch: &Branch) -> Option<&Branch> {
        let [only] = Vec::from_iter(self.branches_of(branch.manifest.details.stand_in?))[..] else { return None };
        Some(only)
    }

    /// Returns the branch with this number or name.
    pub(crate) fn find(&self, name: &str) -> Result<&Branch, ArchiveError> {
        let (timeline, epoch) = name.split_once('.').map_or((name, None), |(name, epoch)| (name, Some(epoch)));
        let has_epoch =
            |branch: &Branch| epoch.is_none_or(|epoch| branch.epoch.is_some_and(|own| epoch.parse() == Ok(own)));
        let found =
            Vec::from_iter(self.branches.iter().filter(|it| it.timeline.id.is_named(timeline) && has_epoch(it)));
        match (&found[..], self.unreadable.iter().find(|it| it.id.is_named(name))) {
            ([only], _) => Ok(only),
            ([], Some(unreadable)) => Err(unreadable.error.clone()),
            ([], None) => Err(ArchiveError::UnknownTimeline(name.to_owned())),
            (several, _) => Err(ArchiveError::Ambiguous(describe(several))),
        }
    }

    /// Like [`Self::choose`], but also fails for a time that a jump of the clock has made ambiguous.
    pub(crate) async fn choose_and_check_time(&self, target: Target, how: &PointFlags) -> Result<Branch, ArchiveError> {
        let chosen = self.choose(target, how);
        let concerned = match (&chosen, &how.timeline) {
            (Ok(branch), _) => Some(branch),
            // A snapshot with a false time can make it seem that the time is not covered.
            (Err(ArchiveError::NotCovered(..)), Some(name)) => self.find(name).ok(),
            (Err(ArchiveError::NotCovered(..)), None) => self.branches.last(),
            (Err(_), _) => None,
        };
        let (Some(branch), Target::Time(time)) = (concerned, target) else { return chosen };
        let last_early = branch.check_time(time).await?;
        let mut chosen = chosen?;
        // A snapshot with later entries may have been taken while the clock was behind. The log knows their times.
        let snapshots = &mut chosen.manifest.snapshots;
        snapshots.truncate(snapshots.partition_point(|snapshot| snapshot.index <= last_early).max(1));
        chosen.manifest.details.ring.saves.retain(|save| save.index <= last_early);
        Ok(chosen)
    }

    /// Returns the branch from which to restore `target`, without its suspect snapshots. If there is any doubt, a
    /// person must choose.
    pub(crate) fn choose(&self, target: Target, how: &PointFlags) -> Result<Branch, ArchiveError> {
        let branch = match &how.timeline {
            Some(name) => self.find(name)?,
            None => self.choose_by_target(target)?,
        };
        if branch.manifest.snapshots.is_empty() {
            return Err(ArchiveError::NoSnapshot(branch.timeline.id));
        }
        // A revision beyond the known end may still be in the last segments, so the replay decides about it.
        if branch.snapshots_before(target).is_empty() || matches!(target, Target::Time(it) if it > branch.end().time) {
            let candidates = self.branches.iter().filter(|it| how.timeline.is_none() || it.name == branch.name);
            let last = candidates.rev().find(|it| !it.snapshots_before(target).is_empty());
            return Err(ArchiveError::NotCovered(target.to_string(), last.map(Branch::end)));
        }
        let mut chosen = branch.clone();
        if !how.allow_suspect_snapshot {
            chosen.manifest.snapshots.retain(|snapshot| !branch.manifest.is_suspect(snapshot));
        }
        if chosen.snapshots_before(target).is_empty() {
            return Err(ArchiveError::Suspect(chosen.name));
        }
        Ok(chosen)
    }

    /// Judges the uploads of the leader that writes `timeline`. Its last manifest has at most the id `last_manifest`,
    /// and it had uploaded the log up to `end` before this catalog was read.
    pub(crate) fn judge(&self, timeline: TimelineId, last_manifest: UploadId, end: u64) -> Verdict<'_> {
        let unreadable = self.unreadable.iter().find(|it| it.id == timeline);
        let own = match (&Vec::from_iter(self.branches_of(timeline))[..], unreadable) {
            ([], None) => return Verdict::Deleted,
            ([], Some(it)) if it.last_manifest <= Some(last_manifest) => return Verdict::Unreadable(&it.error),
            ([own], _) if own.newest_manifest() <= last_manifest && own.newest_epoch() <= last_manifest.epoch => *own,
            _ => return Verdict::Contested,
        };
        let Some(newest) = own.manifest.snapshots.last() else { return Verdict::Intact(own) };
        let start = newest.index.max(own.manifest.fork_search_start().index);
        let reached = chain_segments(start, own.recent_segments.clone()).last().map_or(start, |last| last.last);
        if reached >= end { Verdict::Intact(own) } else { Verdict::Gap(own) }
    }

    /// Returns the only branch that `target` can mean.
    fn choose_by_target(&self, target: Target) -> Result<&Branch, ArchiveError> {
        let mut covering = Vec::from_iter(self.branches.iter().filter(|branch| branch.covers(target)));
        let overlapped = Vec::from_iter(covering.iter().filter_map(|it| it.overlapped_timeline()));
        covering.retain(|branch| !overlapped.contains(&branch.timeline.id) || !self.forked_from(branch).is_empty());
        // Never fall back to an older timeline if the newest is unusable, which would silently lose writes.
        let chosen = covering.last().copied().map_or_else(|| self.newest(), Ok)?;
        let chosen = self.stand_in_for(chosen).unwrap_or(chosen);
        self.check_is_authentic(chosen)?;
        // Even if only one branch covers a time, the other may be the real cluster, which has stopped earlier.
        let is_after = |[older, newer]: &[&Branch; 2]| match target {
            Target::Index(_) => true,
            Target::Time(time) if older.timeline.id == newer.timeline.id => {
                time > older.manifest.fork_search_start().point.time
            }
            Target::Time(time) => time > newer.manifest.created,
            Target::Revision(_) => covering.is_empty(),
        };
        if self.forks().iter().any(is_after) {
            self.check_has_no_fork()?;
        }
        if covering.len() > 1 { Err(ArchiveError::Ambiguous(describe(&covering))) } else { Ok(chosen) }
    }

    /// Returns the newest branch, or why the newest timeline cannot be read.
    fn newest(&self) -> Result<&Branch, ArchiveError> {
        let newest = self.branches.last();
        // A timeline without data does not count once the cluster of an older timeline has proven to be alive.
        let is_outlived = |id| self.branches.iter().any(|branch| branch.manifest.details.outlived.contains(&id));
        let mut relevant = self.unreadable.iter().filter(|it| !(it.is_abandoned() && is_outlived(it.id)));
        match relevant.next_back() {
            Some(it) if newest.is_none_or(|newest| newest.timeline.id < it.id) => Err(it.error.clone()),
            Some(_) | None => newest.ok_or(ArchiveError::Empty),
        }
    }

    /// Fails for a branch without encryption if there is a sign that the cluster has a secret. Anyone who can write to
    /// the store can create such a branch.
    fn check_is_authentic(&self, branch: &Branch) -> Result<(), ArchiveError> {
        let readable = self.branches.iter().filter(|it| it.timeline.is_encrypted).map(|it| it.timeline.id);
        let locked = self.unreadable.iter().filter(|it| matches!(it.error, ArchiveError::NeedsSecret(..)));
        let encrypted = readable.max().or(locked.map(|it| it.id).max());
        if branch.timeline.is_encrypted || (encrypted.is_none() && !self.expects_encryption) {
            return Ok(());
        }
        let encrypted = encrypted.map(|id| short_name(id, &self.ids()));
        Err(ArchiveError::NotEncrypted { name: branch.name.clone(), encrypted })
    }

    fn forked_branches(&self) -> Vec<&Branch> {
        let forked = self.forks().concat();
        self.branches.iter().filter(|branch| forked.iter().any(|it| it.name == branch.name)).collect()
    }
}

impl UnreadableTimeline {
    pub(crate) fn is_abandoned(&self) -> bool {
        matches!(self.error, ArchiveError::NoSnapshot(_))
    }
}

/// Whether `older` was still written after `newer` began.
fn have_forked(older: &Branch, newer: &Branch) -> bool {
    let (older_id, newer_id) = (older.timeline.id, newer.timeline.id);
    if older_id == newer_id || older.manifest.details.outlived.contains(&newer_id) {
        return true;
    }
    match newer.manifest.details.predecessors.get(&older_id) {
        Some(limit) => older.last_index() > *limit,
        // The first objects of a deposed leader's timeline can arrive late, but they do not list a snapshot.
        None => !older.manifest.snapshots.is_empty(),
    }
}

/// Returns the number of a timeline, or its full name if another one of `all` has the same number.
fn short_name(id: TimelineId, all: &[TimelineId]) -> String {
    let is_unique = all.iter().all(|other| *other == id || other.number != id.number);
    if is_unique { id.number.to_string() } else { id.to_string() }
}

fn describe(branches: &[&Branch]) -> String {
    Vec::from_iter(branches.iter().map(|branch| branch.describe())).join("; ")
}
