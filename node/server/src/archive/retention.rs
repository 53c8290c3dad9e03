//! Decides what to delete from an archive: by age, or because an operator drops a branch.
//!
//! - The newest snapshot that is not suspect, and the log after it, are always kept.
//! - While the archive has a fork, a leader deletes only from its own timeline.
//! - A timeline that may still be written by another cluster is left alone.

use std::sync::Arc;
use std::time::Duration;

use muster_cluster::keyring::Keyring;
use muster_common::archive::PointFlags;
use muster_store::model::archive::TimelineId;

use super::catalog::UnreadableTimeline;
use super::{
    ArchiveError, Branch, Bucket, Catalog, Manifest, REQUIRED_SILENCE, SnapshotInfo, Target, Timeline, UploadId,
};

/// The times that retention goes by.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RetentionWindow {
    /// The current time by the cluster's clock and by the store's, in seconds since 1970. Either may be wrong.
    pub(crate) clocks: [u64; 2],
    pub(crate) length: Duration,
}

/// What retention deletes from one timeline.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Expiry {
    /// These snapshots, and the log before the first remaining one.
    Snapshots(Vec<UploadId>),
    Timeline,
}

/// The branches that an operator wants to delete, after it was checked that they may be deleted.
#[derive(Debug)]
pub(crate) struct DropPlan {
    bucket: Arc<Bucket>,
    pub(crate) branches: Vec<Branch>,
    pub(crate) unreadable: Vec<UnreadableTimeline>,
    pub(crate) remaining: Catalog,
}

impl RetentionWindow {
    /// Returns the time `age` ago. Both clocks must agree that something is older than that.
    fn ago(self, age: Duration) -> u64 {
        self.clocks[0].min(self.clocks[1]).saturating_sub(age.as_secs())
    }

    /// Returns the number of leading snapshots that no restore within the window needs, or `None` if no usable
    /// snapshot reaches back to the start of the window.
    fn count_expired(self, snapshots: &[SnapshotInfo], is_usable: impl Fn(&SnapshotInfo) -> bool) -> Option<usize> {
        let (cutoff, now) = (self.ago(self.length), self.clocks[0].max(self.clocks[1]));
        // A time in the future is wrong, and must not keep the snapshots after it.
        let old = snapshots.iter().take_while(|it| it.point.time < cutoff || it.point.time > now).count();
        // The last of them may have been taken while the clock was behind, and contain writes from within the window.
        // A restore can tell only from the snapshot before it, so keep the one with the highest time.
        let candidates = snapshots[..old].iter().enumerate().filter(|(_, it)| it.point.time < cutoff && is_usable(it));
        candidates.max_by_key(|(_, it)| it.point.time).map(|(position, _)| position)
    }
}

impl Catalog {
    /// Returns what the leader that writes the timeline `own` deletes.
    ///
    /// `next_manifest` is what that leader uploads next. While uploads fail, the stored manifest may list more
    /// snapshots, such as one that has lost a chunk. Those make nothing obsolete.
    pub(crate) fn plan_retention(
        &self,
        own: TimelineId,
        next_manifest: &Manifest,
        window: RetentionWindow,
    ) -> Vec<(TimelineId, Expiry)> {
        let has_fork = !self.forks().is_empty();
        let mut plan = Vec::new();
        // An older timeline is obsolete once a newer one reaches back to the start of the window.
        let mut is_window_covered = false;
        for id in self.ids().into_iter().rev().filter(|id| *id == own || (*id < own && !has_fork)) {
            let [branch] = Vec::from_iter(self.branches_of(id))[..] else {
                if is_window_covered && self.unreadable.iter().any(|it| it.id == id && it.is_abandoned()) {
                    plan.push((id, Expiry::Timeline));
                }
                continue;
            };
            let Branch { manifest, .. } = branch;
            // Another cluster may still write to that timeline, unless it is this leader's own stand-in.
            let is_foreign = id != own && next_manifest.details.stand_in != Some(id);
            if is_foreign && !manifest.details.has_ended && branch.last_sign_of_life() >= window.ago(REQUIRED_SILENCE) {
                continue;
            }
            let expired = window.count_expired(&manifest.snapshots, |snapshot| {
                let stays_listed = id != own || next_manifest.snapshots.iter().any(|it| it.id == snapshot.id);
                stays_listed && !manifest.is_suspect(snapshot)
            });
            if is_window_covered && branch.last_sign_of_life() < window.ago(window.length) {
                plan.push((id, Expiry::Timeline));
            } else if let Some(count @ 1..) = expired {
                plan.push((id, Expiry::Snapshots(manifest.snapshots[..count].iter().map(|it| it.id).collect())));
            }
            is_window_covered |= expired.is_some();
        }
        plan
    }
}

impl DropPlan {
    /// Reads the archive, and checks that the branches with these names may be deleted. `now` is the store's time,
    /// in seconds since 1970.
    ///
    /// # Errors
    /// If a branch is still being written, or if no other branch can be restored.
    pub(crate) async fn new(
        bucket: Arc<Bucket>,
        secrets: &Keyring,
        names: &[String],
        now: u64,
    ) -> Result<Self, ArchiveError> {
        let mut remaining = Catalog::read(&bucket, secrets).await?;
        let mut dropped = Vec::new();
        let mut unreadable = Vec::new();
        for name in names {
            match remaining.find(name).map(|branch| branch.name.clone()) {
                Ok(name) => dropped.push(name),
                Err(error @ ArchiveError::Ambiguous(_)) => return Err(error),
                Err(error) => {
                    let at = remaining.unreadable.iter().position(|it| it.id.is_named(name)).ok_or(error)?;
                    unreadable.push(remaining.unreadable.remove(at));
                }
            }
        }
        let branches = remaining.branches.extract_if(.., |branch| dropped.contains(&branch.name)).collect();
        let this = Self { bucket, branches, unreadable, remaining };
        this.check_are_silent(now).await?;
        this.check_another_branch_is_restorable().await?;
        Ok(this)
    }

    /// Deletes the branches. This can be repeated after an interruption.
    pub(crate) async fn execute(&self) -> Result<(), ArchiveError> {
        for timeline in &self.unreadable {
            Timeline::delete(&self.bucket, timeline.id).await?;
        }
        for branch in &self.branches {
            let id = branch.timeline.id;
            match (self.remaining.branches_of(id).last(), branch.epoch) {
                (Some(_), Some(epoch)) if branch.is_superseded => {
                    let first = branch.first_index_after_epoch(epoch);
                    branch.timeline.delete_segments(first, |it| it.epoch == epoch && it.last >= first).await?;
                }
                (Some(kept), _) => delete_later_epochs(kept).await?,
                (None, _) => Timeline::delete(&self.bucket, id).await?,
            }
        }
        Ok(())
    }

    async fn check_are_silent(&self, now: u64) -> Result<(), ArchiveError> {
        let mut uploads = Vec::new();
        for branch in self.branches.iter().filter(|branch| !branch.manifest.details.has_ended) {
            uploads.push((branch.name.clone(), branch.last_upload_time().await?));
        }
        for UnreadableTimeline { id, last_manifest, .. } in &self.unreadable {
            if let Some(manifest) = last_manifest {
                uploads.push((id.to_string(), Timeline::manifest_time(&self.bucket, *id, *manifest).await?));
            }
        }
        let silent_since = now.saturating_sub(REQUIRED_SILENCE.as_secs());
        match uploads.into_iter().find(|(_, time)| *time >= silent_since) {
            Some((name, time)) => Err(ArchiveError::StillWritten { name, wait_seconds: time - silent_since + 1 }),
            None => Ok(()),
        }
    }

    async fn check_another_branch_is_restorable(&self) -> Result<(), ArchiveError> {
        let drops_encrypted = self.branches.iter().any(|it| it.timeline.is_encrypted)
            || self.unreadable.iter().any(|it| matches!(it.error, ArchiveError::NeedsSecret(..)));
        for branch in self.remaining.branches.iter().rev() {
            // With a secret, a plain branch does not count as a replacement for an encrypted branch.
            let is_trusted = branch.timeline.is_encrypted || !(drops_encrypted && self.remaining.expects_encryption);
            let how = PointFlags { timeline: Some(branch.name.clone()), ..PointFlags::default() };
            if let Ok(chosen) = self.remaining.choose(Target::LATEST, &how)
                && is_trusted
                && chosen.has_newest_objects().await?
            {
                return Ok(());
            }
        }
        let locked = self.remaining.unreadable.iter().rfind(|it| matches!(it.error, ArchiveError::NeedsSecret(..)));
        Err(locked.map_or(ArchiveError::LastRestorable, |it| it.error.clone()))
    }
}

/// Makes a superseded branch the only branch of its timeline.
async fn delete_later_epochs(kept: &Branch) -> Result<(), ArchiveError> {
    let (timeline, epoch) = (&kept.timeline, kept.epoch.unwrap_or(u64::MAX));
    // The manifests of the kept epoch may be gone. The new one takes effect once the later ones are deleted.
    let id = UploadId { epoch, serial: i64::MAX.cast_unsigned() / 2 };
    timeline.write_manifest(Manifest { id, end: kept.read_log_end().await?, ..kept.manifest.clone() }).await?;
    timeline.delete_manifests(|id| id.epoch > epoch).await?;
    timeline.delete_snapshots(|id| id.epoch > epoch).await?;
    // The segments go last, because they are what shows that the timeline has two branches.
    timeline.delete_segments(kept.first_index_after_epoch(epoch), |segment| segment.epoch > epoch).await
}
