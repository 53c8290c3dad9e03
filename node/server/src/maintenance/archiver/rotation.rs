//! Gives the archive a new data key when the cluster drops a secret. Deleting that secret's copy of the key is not enough,
//! because a versioned bucket, a mirror or a thief keeps it.
//!
//! ```text
//! timeline 1, old key   ── log and ring ─────────────────────┐
//! timeline 2, new key              ├── log ── first snapshot ┴── log and ring ──
//!                                  the secret is dropped
//! ```
//!
//! - Until a stored manifest lists the new timeline's first snapshot, the old timeline is its *stand-in*: it gets each entry
//!   first, and the saves of the ring, and a plain restore uses it. From then on, it gets nothing.
//! - The old timeline's log reaches that snapshot, so every point is in one of the two.
//! - The archive itself shows what is left to do, so any later leader goes on. First that is the dropped secret's copy of
//!   the key, which is deleted only after the new timeline has a manifest. Then it is that manifest.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use muster_store::model::archive::ArchiveCursor;

use super::Archiver;
use super::core::{Finding, Job};
use super::uploader::Uploader;
use crate::archive::{ArchiveError, Catalog, Manifest, Timeline};

impl Archiver {
    /// Whether a secret that the cluster has dropped opens `timeline`. During a fork, the other cluster may still need it.
    pub(super) async fn needs_new_key(&self, timeline: &Timeline, catalog: &Catalog) -> Result<bool, ArchiveError> {
        let may_revoke = timeline.is_encrypted && catalog.check_has_no_fork().is_ok();
        Ok(may_revoke && timeline.has_other_secrets(&self.context.secrets()).await?)
    }

    /// Returns the timeline that a plain restore uses, if a rotation is replacing it and this node's log continues it.
    pub(super) async fn find_stand_in(
        &self,
        catalog: &Catalog,
        cursor: ArchiveCursor,
    ) -> Result<Option<(Timeline, Manifest)>, ArchiveError> {
        let Some(at) = catalog.branches.iter().rposition(|it| !it.manifest.snapshots.is_empty()) else {
            return Ok(None);
        };
        let (old, later) = (&catalog.branches[at], &catalog.branches[at + 1..]);
        let (id, outlived) = (old.timeline.id, &old.manifest.details.outlived);
        // Any other later timeline expects that this one has ended.
        let may_grow = catalog.check_has_no_fork().is_ok()
            && later.iter().all(|it| it.manifest.details.stand_in == Some(id))
            && catalog.unreadable.iter().all(|it| it.id < id || it.is_abandoned() || outlived.contains(&it.id));
        if !may_grow || (later.is_empty() && !self.needs_new_key(&old.timeline, catalog).await?) {
            return Ok(None);
        }
        self.continue_branch(old, cursor).await
    }

    /// Ends the timeline, so that the next takeover begins one with a new key.
    pub(super) async fn begin_rotation<T>(&self) -> T {
        log::info!(event = "archive_timeline"; "the secret was rotated, so the archive gets a new data key");
        self.report_old_key(true);
        self.report_finding(Finding::TimelineEnded);
        self.core_changed.notify_one();
        std::future::pending().await
    }

    /// Records whether new writes still go to a timeline that a dropped secret may open.
    pub(super) fn report_old_key(&self, is_in_use: bool) {
        self.uses_old_key.store(is_in_use, Ordering::Relaxed);
    }

    pub(super) fn warn_about_old_key(&self) -> Option<String> {
        // The warning must not wait for the job that acts on a reload of the secrets.
        let current = self.context.secrets().entry_names();
        let has_dropped = self.details.lock().secrets.iter().any(|name| name != "plain" && !current.contains(name));
        let location = &self.bucket.location;
        (has_dropped || self.uses_old_key.load(Ordering::Relaxed)).then(|| {
            format!("is giving the archive {location} a new data key; until its next snapshot, the old secret may open new writes")
        })
    }
}

impl<'a> Uploader<'a> {
    pub(super) fn has_stand_in(&self) -> bool {
        self.stand_in.borrow().is_some()
    }

    /// Runs `work` on the stand-in, if there is one, and cancels it as soon as the first snapshot is published.
    pub(super) async fn with_stand_in<T, F>(
        &self,
        work: impl FnOnce(Arc<Uploader<'a>>) -> F,
    ) -> Result<Option<T>, ArchiveError>
    where
        F: Future<Output = Result<T, ArchiveError>>,
    {
        let mut receiver = self.stand_in.subscribe();
        let Some(stand_in) = receiver.borrow_and_update().clone() else { return Ok(None) };
        tokio::select! {
            biased;
            _ = receiver.changed() => Ok(None),
            result = work(stand_in) => result.map(Some),
        }
    }

    /// Uploads the entries from before the new timeline began. A restore relies on them once that has a manifest.
    pub(super) async fn announce_stand_in(&self) -> Result<(), ArchiveError> {
        let announce = |old: Arc<Self>| async move {
            // If the log was compacted, the next upload finds that too.
            let _: std::ops::ControlFlow<()> = old.upload_applied_entries().await?;
            old.announce().await
        };
        self.with_stand_in(announce).await.map(drop)
    }

    /// Records that the stand-in has all writes up to now, even if the cluster is idle.
    pub(super) async fn write_heartbeat_of_stand_in(&self) -> Result<(), ArchiveError> {
        let write = |old: Arc<Self>| async move {
            old.check_ring_is_unchanged().await;
            old.write_manifest(|_| {}).await
        };
        self.with_stand_in(write).await.map(drop)
    }

    /// Lets the stand-in reach the revision and the time of the snapshot that is about to be published.
    pub(super) async fn complete_stand_in(&self) -> Result<(), ArchiveError> {
        if !self.has_stand_in() {
            return Ok(());
        }
        let complete = || async {
            let _: std::ops::ControlFlow<()> = self.upload_applied_entries().await?;
            self.with_stand_in(|old| async move { old.write_manifest(|_| {}).await }).await.map(drop)
        };
        self.retry_through_outage(Job::Snapshot, complete).await
    }

    /// Stops writing to the stand-in, because a stored manifest lists the first snapshot.
    pub(super) fn release_stand_in(&self) {
        if self.has_stand_in() {
            self.stand_in.send_replace(None);
            self.archiver.report_old_key(false);
            log::info!(event = "archive_timeline"; "from now on, only the current secret opens new writes in the archive");
        }
    }
}
