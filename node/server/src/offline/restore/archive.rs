//! An archive as the source of a restore. Once it is replayed, it provides the same items as a backup file.

use std::collections::BTreeSet;
use std::ops::ControlFlow::{Break, Continue};
use std::time::Duration;
use std::{fs, io};

use muster_api::backup::Summary;
use muster_api::time::Time;
use muster_cluster::keyring::Keyring;
use muster_cluster::world;
use muster_common::archive::RevisionOrTime;
use muster_common::progress::Progress;
use muster_store::files::layout::REPLAY;
use muster_store::files::remove_path_if_exists;
use muster_store::model::archive::{Succession, SuccessionState};
use muster_store::model::backup::Item;
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

use super::{BackupSummary, Source};
use crate::archive::{ArchiveError, Branch, Bucket, Catalog, Replay, ReplayOptions, Target};
use crate::flags::{ArchiveLocation, Flags, Restore};
use crate::offline::archive::{CommandRuntime, describe_time};
use crate::service::backup::BackupHeader;

/// The point of an archive that a restore has chosen.
pub(crate) struct ArchivePlan {
    runtime: CommandRuntime,
    pub(super) catalog: Catalog,
    pub(super) branch: Branch,
    target: Target,
    /// All clusters that have written to the archive. The restored cluster replaces them.
    pub(super) clusters: BTreeSet<Uuid>,
    /// The end of the timeline with the highest revision, which clients may have seen.
    pub(super) highest: BackupHeader,
    /// What the restored cluster needs in order to tell whether the old cluster is still running.
    pub(super) succession: Succession,
}

/// The worst defect of an archive with which a replay goes on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tolerance {
    Nothing,
    /// The cluster lacked a part of the ring when it saved it.
    MissingSlots,
    /// A manifest, a snapshot or a save of the ring is corrupt, but an earlier one is intact.
    Corruption,
}

/// The replayed state of an archive.
pub(super) struct ArchiveSource {
    pub(super) plan: ArchivePlan,
    pub(super) replay: Replay,
    summary: Summary,
    shows_progress: bool,
}

impl ArchivePlan {
    /// Reads the archive's manifests, and chooses the timeline. Blocks.
    pub(super) fn new(location: &ArchiveLocation, secrets: &Keyring, how: &Restore) -> Result<Self, ArchiveError> {
        let now = world::wall_clock();
        let target = match how.point.to {
            None => Target::LATEST,
            Some(RevisionOrTime::Revision(revision)) => Target::Revision(revision),
            Some(RevisionOrTime::Time(time)) => Target::Time(time.second(now)),
        };
        let runtime = CommandRuntime::new()?;
        let bucket = Bucket::with_retries(location.clone(), how.store.timeout);
        let mut catalog = runtime.block_on(Catalog::read(&bucket, secrets))?;
        catalog.expects_encryption &= !how.allow_unauthenticated;
        let branch = runtime.block_on(catalog.choose_and_check_time(target, &how.point))?;
        let source = Some(branch.id());
        let clusters = catalog.ids().iter().map(|id| id.cluster).collect();
        let end = catalog.branches.iter().map(Branch::end).max_by_key(|end| end.revision).unwrap_or_default();
        let highest = BackupHeader { cluster: None, revision: end.revision, made: end.time };
        let succession = Succession {
            state: SuccessionState::Waiting,
            seen: catalog.positions(),
            was_silent: false,
            location: None,
            source,
        };
        Ok(Self { runtime, catalog, branch, target, clusters, highest, succession })
    }

    /// Plans the restore of an archive that this node has already seen silent for long enough. Blocks.
    pub(crate) fn after_silence(location: &ArchiveLocation, secrets: &Keyring) -> Result<Self, ArchiveError> {
        let mut this = Self::new(location, secrets, &Restore::default())?;
        this.succession.was_silent = true;
        Ok(this)
    }

    /// Replays the archive up to the target. Blocks.
    pub(super) fn replay(self, flags: &Flags, tolerance: Tolerance) -> Result<(BackupHeader, Source), ArchiveError> {
        if let Err(error) = self.branch.check_manifest() {
            match tolerance {
                Tolerance::Nothing | Tolerance::MissingSlots => return Err(error),
                Tolerance::Corruption => log::warn!(error:%; "{error}"),
            }
        }
        // A running node has only its log on standard error.
        let shows_progress = flags.command.is_some();
        let options =
            ReplayOptions { dir: flags.data_dir.join(REPLAY), cache_bytes: flags.cache_size().0, shows_progress };
        remove_path_if_exists(&options.dir)?;
        fs::create_dir(&options.dir)?;
        let mut snapshots = self.branch.snapshots_before(self.target);
        let mut broken_saves = 0;
        let mut replay = loop {
            let save =
                self.branch.manifest.ring_saves_before(self.target, snapshots).into_iter().nth_back(broken_saves);
            match self.runtime.block_on(Replay::start(&self.branch, snapshots, save, &options)) {
                Err(ArchiveError::BrokenRingSave(cause)) if tolerance == Tolerance::Corruption => {
                    log::warn!(error:% = cause; "{cause}; using an EARLIER COPY OF THE RING");
                    broken_saves += 1;
                }
                Err(ArchiveError::BrokenSnapshot { cause, earlier: Some(earlier) })
                    if tolerance == Tolerance::Corruption =>
                {
                    log::warn!(error:% = cause; "{cause}; using the earlier snapshot at {earlier}");
                    snapshots = &snapshots[..snapshots.len() - 1];
                }
                started => break started?,
            }
        };
        let ring = replay.ring_save.unwrap_or(replay.snapshot);
        if tolerance == Tolerance::Nothing && ring.missing_slots > 0 {
            return Err(ArchiveError::local(
                "its snapshot lacks a part of the ring; `muster restore` restores the rest",
            ));
        }
        self.runtime.block_on(replay.run_to(&self.branch, self.target, None))?;

        let summary = Summary {
            cluster: Some(self.branch.timeline.id.cluster),
            made: replay.point().time,
            revision: replay.point().revision,
            ring_keys: Some(ring.ring_keys),
            stale: self.branch.manifest.ring_time(&ring).is_none(),
            missing_slots: ring.missing_slots,
            secured: self.branch.timeline.is_encrypted,
            ..Summary::default()
        };
        let header = BackupHeader { cluster: summary.cluster, revision: summary.revision, made: summary.made };
        Ok((header, Source::Archive(Box::new(ArchiveSource { plan: self, replay, summary, shows_progress }))))
    }
}

impl ArchiveSource {
    pub(super) fn for_each_item(&mut self, visit: &mut impl FnMut(Item) -> io::Result<()>) -> io::Result<()> {
        let mut progress = self.shows_progress.then(|| Progress::for_keys("restoring", None));
        let mut visited = Ok(());
        let reader = self.replay.state.reader().map_err(io::Error::other)?;
        let exported = reader.export_backup_items(|item| {
            item.count_in(&mut self.summary);
            if let Some(progress) = &mut progress {
                progress.advance(1);
            }
            visited = visit(item);
            if visited.is_ok() { Continue(()) } else { Break(()) }
        });
        exported.map_err(io::Error::other).and(visited)
    }

    pub(super) fn summarize(mut self, without_ring: bool) -> BackupSummary {
        let Replay { snapshot, ring_save, index, .. } = self.replay;
        let timeline = self.plan.branch.timeline.id;
        let mut ages = format!("/kv is as of {}, from timeline {}", Time::At(self.summary.made), self.plan.branch.name);
        if self.plan.branch.manifest.is_suspect(&snapshot) {
            ages += ".\nThe snapshot comes from a node whose data was later proven wrong, so some values MAY BE WRONG";
        }
        let ring = ring_save.unwrap_or(snapshot);
        let recorded = self.plan.branch.manifest.ring_time(&ring).unwrap_or(Duration::from_secs(ring.point.time));
        // The ring may have stayed unchanged until after the restored point.
        let ring_time = match self.plan.target {
            Target::Time(time) => recorded.min(Duration::from_secs(time)),
            Target::Revision(_) => recorded.min(Duration::from_secs(self.summary.made)),
            Target::Index(_) => recorded,
        };
        // The first use of the ring logs a layout, so the replayed state knows of it even if the snapshot does not.
        let has_ring = ring.ring_keys > 0 || !self.replay.state.subscribe_layout().borrow().slots.is_empty();
        if without_ring {
            self.summary.ring_keys = None;
        } else if has_ring {
            ages += &format!(".\nThe ring is as of {}, so it LACKS any later writes", describe_time(ring_time));
        }
        let save = ring_save.map(|save| format!(" {}", save.id)).unwrap_or_default();
        let source = format!("{timeline} {} {index} {}{save}", snapshot.id, self.summary.revision);
        BackupSummary {
            is_isolated: false,
            description: format!("{}.\n{ages}", self.summary),
            checksum: xxh3_64(source.as_bytes()),
            // A ring that was never used lacks no writes, so it is as recent as `/kv`.
            ring_time: Some(if has_ring { ring_time.as_secs() } else { self.summary.made }),
            is_secured: self.summary.secured,
        }
    }
}
