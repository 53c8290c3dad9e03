//! An archive as the source of a restore. Once it is replayed, it provides the same items as a backup file.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::ops::ControlFlow::{Break, Continue};

use muster_api::backup::Summary;
use muster_api::time::Time;
use muster_cluster::keyring::Keyring;
use muster_cluster::world;
use muster_common::archive::{PointFlags, RevisionOrTime};
use muster_common::progress::Progress;
use tokio::runtime::Runtime;
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

use super::{BackupSummary, Source};
use crate::archive::{ArchiveError, Bucket, Catalog, Replay, ReplayOptions, Target, TimelineContents};
use crate::datadir::remove_path_if_exists;
use crate::flags::{ArchiveLocation, Flags};
use crate::model::backup::Item;
use crate::service::backup::BackupHeader;
use crate::storage::layout::REPLAY;

/// The point of an archive that a restore has chosen.
pub(super) struct ArchivePlan {
    runtime: Runtime,
    contents: TimelineContents,
    target: Target,
    /// All clusters that have written to the archive. The restored cluster replaces them.
    pub(super) clusters: BTreeSet<Uuid>,
    /// The end of the timeline with the highest revision, which clients may have seen.
    pub(super) highest: BackupHeader,
}

/// What to do if a manifest or a snapshot is corrupt, but an earlier one is intact.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OnCorruption {
    Fail,
    FallBack,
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
    pub(super) fn new(location: &ArchiveLocation, secrets: &Keyring, point: &PointFlags) -> Result<Self, ArchiveError> {
        let now = world::wall_clock();
        let target = match point.to {
            None => Target::LATEST,
            Some(RevisionOrTime::Revision(revision)) => Target::Revision(revision),
            Some(RevisionOrTime::Time(time)) => Target::Time(time.second(now)),
        };
        let runtime = Runtime::new()?;
        let mut catalog = runtime.block_on(Catalog::read(&Bucket::new(location.clone()), secrets))?;
        let clusters = catalog.timelines.iter().map(|(id, _)| id.cluster).collect();
        let end = catalog.readable().map(TimelineContents::end).max_by_key(|end| end.revision).unwrap_or_default();
        let highest = BackupHeader { cluster: None, revision: end.revision, made: end.time };
        if let Some(timeline) = &point.timeline {
            catalog.restrict_to(timeline)?;
        }
        Ok(Self { runtime, contents: catalog.choose(target)?, target, clusters, highest })
    }

    /// Replays the archive up to the target. Blocks.
    pub(super) fn replay(
        self,
        flags: &Flags,
        on_corruption: OnCorruption,
    ) -> Result<(BackupHeader, Source), ArchiveError> {
        if let Err(error) = self.contents.check_manifest() {
            match on_corruption {
                OnCorruption::Fail => return Err(error),
                OnCorruption::FallBack => log::warn!(error:%; "{error}"),
            }
        }
        // A running node has only its log on standard error.
        let shows_progress = flags.command.is_some();
        let options =
            ReplayOptions { dir: flags.data_dir.join(REPLAY), cache_bytes: flags.cache_size.0, shows_progress };
        remove_path_if_exists(&options.dir)?;
        fs::create_dir(&options.dir)?;
        let mut snapshots = self.contents.snapshots_before(self.target);
        let mut replay = loop {
            match self.runtime.block_on(Replay::start(&self.contents, snapshots, &options)) {
                Err(ArchiveError::BrokenSnapshot { cause, earlier: Some(earlier) })
                    if on_corruption == OnCorruption::FallBack =>
                {
                    log::warn!(error:% = cause; "{cause}; using the earlier snapshot at {earlier}");
                    snapshots = &snapshots[..snapshots.len() - 1];
                }
                started => break started?,
            }
        };
        if on_corruption == OnCorruption::Fail && replay.snapshot.missing_slots > 0 {
            return Err(ArchiveError::local(
                "its snapshot lacks a part of the ring; `muster restore` restores the rest",
            ));
        }
        self.runtime.block_on(replay.run_to(&self.contents, self.target, None))?;

        let summary = Summary {
            cluster: Some(self.contents.timeline.id.cluster),
            made: replay.point().time,
            revision: replay.point().revision,
            ring_keys: Some(replay.snapshot.ring_keys),
            stale: replay.snapshot.is_ring_stale,
            missing_slots: replay.snapshot.missing_slots,
            secured: self.contents.timeline.is_encrypted,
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
        let Replay { snapshot, index, .. } = self.replay;
        let timeline = self.plan.contents.timeline.id;
        let mut ages = format!("/kv is as of {}, from timeline {}", Time::At(self.summary.made), timeline.number);
        if without_ring {
            self.summary.ring_keys = None;
        } else {
            ages += &format!(
                ".\nThe ring is only in snapshots, so it LACKS any writes after {}",
                Time::At(snapshot.point.time)
            );
        }
        BackupSummary {
            description: format!("{}.\n{ages}", self.summary),
            checksum: xxh3_64(format!("{timeline} {} {index} {}", snapshot.id, self.summary.revision).as_bytes()),
            is_secured: self.summary.secured,
        }
    }
}
