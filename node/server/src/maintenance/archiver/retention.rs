//! Deletes the objects that no restore within the retention needs. [`crate::archive::Catalog::plan_retention`] decides which.
//!
//! Deleting must work when the store is full, so it depends on no upload.

use muster_store::model::archive::TimelineId;
use muster_store::model::records;
use tokio::time::Instant;

use super::audit::{Audit, Scope};
use super::uploader::Uploader;
use crate::archive::{ArchiveError, Branch, Expiry, Manifest, RetentionWindow, Timeline, UploadId};

impl Uploader<'_> {
    pub(super) async fn apply_retention(&self) -> Result<(), ArchiveError> {
        // Retention must know which snapshots are suspect, in order to keep a trusted one.
        records::DIVERGED.check(&self.archiver.view.configuration())?;
        let mut audit = self.inspect_archive(Scope::Own).await?;
        let mut plan = self.plan_retention(&mut audit).await?;
        // What is known about the other timelines may be minutes old.
        if plan.iter().any(|(id, _)| *id != self.timeline.id) {
            drop(audit);
            audit = self.inspect_archive(Scope::All).await?;
            plan = self.plan_retention(&mut audit).await?;
        }

        // Even if nothing has expired, this leader's timeline has old manifests, and may have unfinished snapshots.
        if plan.iter().all(|(id, _)| *id != self.timeline.id) {
            plan.push((self.timeline.id, Expiry::Snapshots(Vec::new())));
        }
        for (id, expiry) in plan {
            match (expiry, audit.catalog.branches_of(id).last()) {
                (Expiry::Timeline, _) => Timeline::delete(&self.archiver.bucket, id).await?,
                (Expiry::Snapshots(expired), Some(branch)) => {
                    // The next manifest of a stand-in must not list them again.
                    let stand_in = self.stand_in.borrow().clone().filter(|it| it.timeline.id == id);
                    stand_in.as_deref().unwrap_or(self).expire_snapshots(branch, &expired).await?;
                }
                (Expiry::Snapshots(_), None) => {}
            }
        }
        Ok(())
    }

    async fn plan_retention(&self, audit: &mut Audit) -> Result<Vec<(TimelineId, Expiry)>, ArchiveError> {
        let Audit { catalog, store_time, .. } = audit;
        let Some(newest) = catalog.branches.iter().rfind(|it| it.timeline.id <= self.timeline.id) else {
            return Ok(Vec::new());
        };
        // Compute a lower bound of the store's time, which advances even while the store accepts no new objects.
        let last_upload = newest.last_upload_time().await?;
        store_time.take_if(|(known, _)| *known != last_upload);
        let (_, seen_at) = store_time.get_or_insert((last_upload, Instant::now()));
        let clocks = [self.archiver.view.clock.now().as_secs(), last_upload + seen_at.elapsed().as_secs()];
        let window = RetentionWindow { clocks, length: self.archiver.flags().retention.0 };
        Ok(catalog.plan_retention(self.timeline.id, &*self.manifest.lock().await, window))
    }

    async fn expire_snapshots(&self, branch: &Branch, expired: &[UploadId]) -> Result<(), ArchiveError> {
        let mut kept = branch.manifest.clone();
        kept.remove_snapshots(expired);
        // If the store is too full for a manifest, it keeps listing the expired snapshots until there is room.
        if branch.timeline.id != self.timeline.id {
            let id = UploadId { serial: kept.id.serial + 1, ..kept.id };
            let _: Result<_, _> = branch.timeline.write_manifest(Manifest { id, ..kept.clone() }).await;
        } else if !expired.is_empty() {
            let _: Result<_, _> = self.write_manifest(|manifest| manifest.remove_snapshots(expired)).await;
        }
        // The newest snapshot and the newest save may not be in a stored manifest yet.
        if branch.timeline.id == self.timeline.id {
            let next = self.manifest.lock().await;
            kept.snapshots.extend(&next.snapshots);
            kept.details.ring.saves.extend(&next.details.ring.saves);
        }
        // A successor may have copied an earlier manifest, which still lists the expired snapshots.
        self.archiver.confirm_leadership().await?;
        branch.timeline.delete_unused_objects(&kept).await
    }
}
