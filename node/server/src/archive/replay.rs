//! Rebuilds the state at any point of a timeline, in a scratch directory.
//!
//! ```text
//! chunks ──> install the snapshot ──> apply the log, as a replica would ──> the state at the target
//! ```
//!
//! No timer runs during a replay. A lease expires only where the log says so.

use std::fs::File;
use std::io::{Seek, Write as _};
use std::ops::ControlFlow::{self, Break, Continue};
use std::path::PathBuf;
use std::pin::pin;

use futures_util::{StreamExt, stream};
use muster_api::time::Time;
use muster_cluster::world;
use muster_common::progress::Progress;
use muster_replication::raft::offline;
use muster_store::disk::DiskState;
use muster_store::log::free_bytes;
use muster_store::memory;
use muster_store::model::{ClusterOperation, Command, Position, Write};
use muster_store::options::StorageOptions;
use muster_store::state::{State, StateChange, StateEntry};
use tempfile::TempDir;

use super::objects::{Segment, SegmentName};
use super::time_search::find_time;
use super::{ArchiveError, Branch, Chunk, RestorePoint, SnapshotInfo, entry_checksum};

/// How many segments are fetched at a time. Most are tiny, so the round trips dominate.
const CONCURRENT_SEGMENTS: usize = 16;
const CONCURRENT_CHUNKS: usize = 2;
/// The history that a replay creates is dropped whenever it reaches this size.
const MAX_HISTORY_BYTES: u64 = if cfg!(simulated) { 64 << 10 } else { 256 << 20 };

/// Where a replay stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Target {
    Revision(u64),
    /// The start of this second since 1970, by the leader's clock.
    Time(u64),
    /// This log entry, or the end of the log if that comes first.
    Index(u64),
}

#[derive(Debug, Clone)]
pub(crate) struct ReplayOptions {
    /// The directory in which the scratch directory is created.
    pub(crate) dir: PathBuf,
    pub(crate) cache_bytes: u64,
    /// Whether to print the progress to standard error.
    pub(crate) shows_progress: bool,
}

/// Is called after each write that has created a revision.
type Observer<'a> = dyn FnMut(&Replay, &Write) -> Result<(), ArchiveError> + Send + 'a;

/// A state that is being rebuilt from an archive. Its methods block on the disk, so it needs a thread of its own.
#[derive(Debug)]
pub(crate) struct Replay {
    pub(crate) state: State,
    /// The ring's records, framed as in a backup.
    pub(crate) ring: File,
    /// The save that they come from, unless they are the snapshot's.
    pub(crate) ring_save: Option<SnapshotInfo>,
    pub(crate) snapshot: SnapshotInfo,
    /// The last entry that was applied.
    pub(crate) index: u64,
    /// That entry's checksum, unless the entry is part of the snapshot.
    checksum: Option<u64>,
    /// The last wall-clock time that the log has recorded, in seconds since 1970.
    time: u64,
    /// The highest value that `time` has had.
    highest_time: u64,
    progress: Option<Progress>,
    /// This field comes last, so that the state is closed before its files are deleted.
    scratch: TempDir,
}

impl Target {
    pub(crate) const LATEST: Self = Self::Index(u64::MAX);

    pub(super) fn is_reachable_from(self, snapshot: &SnapshotInfo) -> bool {
        match self {
            Self::Revision(revision) => snapshot.point.revision <= revision,
            Self::Time(time) => snapshot.point.time < time,
            Self::Index(index) => snapshot.index <= index,
        }
    }
}

impl Replay {
    /// Downloads and installs the last of `snapshots`. If there is a `ring_save`, it replaces the snapshot's ring.
    pub(crate) async fn start(
        branch: &Branch,
        snapshots: &[SnapshotInfo],
        ring_save: Option<SnapshotInfo>,
        options: &ReplayOptions,
    ) -> Result<Self, ArchiveError> {
        let (&snapshot, earlier) = snapshots.split_last().ok_or(ArchiveError::NoSnapshot(branch.timeline.id))?;
        let scratch = TempDir::with_prefix_in("muster-replay-", &options.dir)?;
        let storage = StorageOptions { cache_bytes: options.cache_bytes, ..StorageOptions::default() };
        let bytes = snapshot.bytes.saturating_add(ring_save.map_or(0, |save| save.bytes));
        let mut this = Self {
            state: State::open(&scratch.path().join("state"), &storage)?,
            ring: tempfile::tempfile_in(&scratch)?,
            ring_save,
            snapshot,
            index: snapshot.index,
            checksum: None,
            time: snapshot.point.time,
            highest_time: snapshot.point.time,
            progress: options.shows_progress.then(|| Progress::for_bytes("downloading", Some(bytes))),
            scratch,
        };
        // The save comes first, because a running cluster soon deletes it.
        match this.download_ring_save(branch).await {
            Err(error) if error.is_corruption() => return Err(ArchiveError::BrokenRingSave(error.into())),
            result => result?,
        }
        match this.install_snapshot(branch).await {
            Err(error) if error.is_corruption() => {
                Err(ArchiveError::BrokenSnapshot { cause: error.into(), earlier: earlier.last().map(|it| it.point) })
            }
            result => result.map(|()| this),
        }
    }

    /// Applies the log up to `target`. Call this only once.
    pub(crate) async fn run_to(
        &mut self,
        branch: &Branch,
        target: Target,
        observer: Option<&mut Observer<'_>>,
    ) -> Result<(), ArchiveError> {
        if self.progress.take().is_some() && observer.is_none() {
            let entries = branch.last_index().saturating_sub(self.index);
            self.progress = Some(Progress::for_items("replaying", "log entries", Some(entries)));
        }
        let mut result = self.apply_log(branch, target, observer).await;
        if let (Ok(()), Target::Time(time)) = (&result, target) {
            result = self.check_for_clock_jump(branch, time).await;
        }
        self.progress = None;
        match (result, target) {
            (Err(error), _) if error.is_corruption() => {
                Err(ArchiveError::BrokenLog { cause: error.into(), timeline: branch.name.clone(), last: self.point() })
            }
            (Ok(()), Target::Revision(_)) if !self.has_reached(target) => {
                Err(ArchiveError::NotCovered(target.to_string(), Some(self.point())))
            }
            // A slow bucket can have a snapshot that is newer than the end of its log. The time is in that gap.
            (Ok(()), Target::Time(_))
                if self.index >= branch.last_index() && self.point().revision < branch.end().revision =>
            {
                Err(ArchiveError::NotCovered(target.to_string(), Some(self.point())))
            }
            (result, _) => result,
        }
    }

    pub(crate) fn point(&self) -> RestorePoint {
        RestorePoint { revision: self.state.subscribe_progress().borrow().revision, time: self.time }
    }

    async fn download_ring_save(&mut self, branch: &Branch) -> Result<(), ArchiveError> {
        let Some(save) = self.ring_save else { return Ok(()) };
        for number in 0..save.chunks {
            let Chunk::Ring(records) = branch.timeline.read_chunk(save.id, number).await? else {
                return Err(ArchiveError::Corrupt(format!("the ring's save {}", save.id)));
            };
            self.show_progress(records.len());
            self.ring.write_all(&records)?;
        }
        Ok(())
    }

    async fn install_snapshot(&mut self, branch: &Branch) -> Result<(), ArchiveError> {
        let SnapshotInfo { id, chunks, .. } = self.snapshot;
        let chunks = stream::iter(0..chunks).map(|number| branch.timeline.read_chunk(id, number));
        let mut chunks = pin!(chunks.buffered(CONCURRENT_CHUNKS));
        let mut writer = self.state.receive_snapshot()?;
        while let Some(chunk) = chunks.next().await.transpose()? {
            self.show_progress(chunk.size());
            match chunk {
                Chunk::State(frames) => frames.iter().try_for_each(|frame| writer.write_frame(frame))?,
                Chunk::Ring(_) if self.ring_save.is_some() => {}
                Chunk::Ring(records) => self.ring.write_all(&records)?,
            }
        }
        self.ring.rewind()?;
        Ok(self.state.install_snapshot(writer.finish()?)?)
    }

    async fn apply_log(
        &mut self,
        branch: &Branch,
        target: Target,
        mut observer: Option<&mut Observer<'_>>,
    ) -> Result<(), ArchiveError> {
        let timeline = &branch.timeline;
        while self.index < branch.last_index() && !self.has_reached(target) {
            let names = branch.next_segments(self.index).await?;
            if names.is_empty() {
                return Err(ArchiveError::Missing(format!(
                    "the segment of {}/log with entry {}",
                    timeline.id,
                    self.index + 1
                )));
            }
            let segments = stream::iter(names).map(|name| async move { (name, timeline.read_segment(name).await) });
            let mut segments = pin!(segments.buffered(memory::scale_to_memory_limit(CONCURRENT_SEGMENTS).max(1)));
            while let Some((name, segment)) = segments.next().await {
                let entries = self.take_new_entries(name, segment?);
                let entries = entries.ok_or_else(|| ArchiveError::Corrupt(timeline.segment_path(name)))?;
                for entry in entries {
                    if self.apply_entry(entry, target, &mut observer)?.is_break() || self.has_reached(target) {
                        return Ok(());
                    }
                }
                self.free_disk_space()?;
            }
        }
        Ok(())
    }

    /// Fails if a jump of the clock may have made the replay stop too early or too late. The names of the segments
    /// miss a jump that is corrected between two uploads, so this reads up to the first upload after `wanted`.
    async fn check_for_clock_jump(&self, branch: &Branch, wanted: u64) -> Result<(), ArchiveError> {
        // The clock may have been behind when the last applied entry was written.
        find_time(wanted, [self.highest_time, self.time])?;

        // The 0 stands for the entries before these segments, which are earlier than `wanted`.
        let mut times = vec![0];
        for name in branch.next_segments(self.index).await? {
            for (index, (term, payload)) in (name.first..).zip(branch.timeline.read_segment(name).await?.entries) {
                let entry = offline::decode_entry(Position { term, index }, &payload);
                times.extend(entry.ok().as_ref().and_then(recorded_time));
            }
            if name.point.time >= wanted {
                times.push(name.point.time);
                break;
            }
        }
        // If the archive ends while the cluster's clock is ahead, only this machine's clock reveals the jump. This
        // clock may itself be a little behind, so it never counts as earlier than `wanted`.
        times.push(world::wall_clock().as_secs().max(wanted));
        find_time(wanted, times).map(drop)
    }

    /// Decodes the entries that are not applied yet. Returns `None` if the segment continues a different log.
    fn take_new_entries(&mut self, name: SegmentName, segment: Segment) -> Option<Vec<StateEntry>> {
        let mut previous = segment.previous;
        let mut entries = Vec::new();
        for (index, (term, payload)) in (name.first..).zip(segment.entries) {
            if index == self.index + 1 && self.checksum.is_some_and(|own| own != previous) {
                return None;
            }
            if index > self.index {
                entries.push(offline::decode_entry(Position { term, index }, &payload).ok()?);
            }
            previous = entry_checksum(term, &payload);
        }
        self.checksum = Some(previous);
        Some(entries)
    }

    /// Applies an entry, or breaks if the target lies before its end.
    fn apply_entry(
        &mut self,
        entry: StateEntry,
        target: Target,
        observer: &mut Option<&mut Observer<'_>>,
    ) -> Result<ControlFlow<()>, ArchiveError> {
        let time = recorded_time(&entry).unwrap_or(self.time);
        if matches!(target, Target::Time(end) if time >= end) {
            return Ok(Break(()));
        }
        self.time = time;
        self.highest_time = self.highest_time.max(time);
        let position = entry.position;
        match entry.change {
            StateChange::Writes { log_time_ms, writes }
                if observer.is_some() || matches!(target, Target::Revision(_)) =>
            {
                for (offset, write) in split_by_revision(&writes) {
                    if self.has_reached(target) {
                        return Ok(Break(()));
                    }
                    let before = self.point();
                    self.state.apply_single_write(position, log_time_ms, offset, &write)?;
                    if let Some(observer) = observer
                        && self.point() != before
                    {
                        observer(self, &write)?;
                    }
                }
            }
            change => drop(self.state.apply(&[StateEntry { position, change }])?),
        }
        self.index = position.index;
        self.show_progress(1);
        Ok(Continue(()))
    }

    fn has_reached(&self, target: Target) -> bool {
        match target {
            Target::Revision(revision) => self.point().revision >= revision,
            Target::Index(index) => self.index >= index,
            // Only the next entry can tell.
            Target::Time(_) => false,
        }
    }

    fn free_disk_space(&self) -> Result<(), ArchiveError> {
        if self.state.history_bytes() > MAX_HISTORY_BYTES {
            self.state.drop_history_through(self.state.generation_number(), u64::MAX)?;
            let free_bytes = free_bytes(self.scratch.path()).unwrap_or(u64::MAX);
            self.state.collect_value_garbage(DiskState { free_bytes, ..DiskState::default() })?;
        }
        Ok(())
    }

    fn show_progress(&mut self, steps: usize) {
        if let Some(progress) = &mut self.progress {
            progress.advance(steps);
        }
    }
}

/// Returns the wall-clock time that the leader has recorded in an entry, as it does once a second.
fn recorded_time(entry: &StateEntry) -> Option<u64> {
    let StateChange::Writes { writes, .. } = &entry.change else { return None };
    writes.iter().find_map(|write| match write.command {
        Command::Cluster(ClusterOperation::NoteTime(time)) => Some(time),
        _ => None,
    })
}

/// Splits an entry into writes that create at most one revision each, and returns them with their offsets in the entry.
fn split_by_revision(writes: &[Write]) -> Vec<(u64, Write)> {
    let mut steps = Vec::new();
    for (offset, write) in (0..).zip(writes) {
        if let Command::Cluster(ClusterOperation::Expire { term, seen, ref leases }) = write.command
            && leases.len() > 1
        {
            for &lease in leases {
                steps.push((offset, ClusterOperation::Expire { term, seen, leases: vec![lease] }.into()));
            }
        } else {
            steps.push((offset, write.clone()));
        }
    }
    steps
}

impl std::fmt::Display for Target {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Revision(revision) => write!(f, "revision {revision}"),
            Self::Time(time) => Time::At(*time).fmt(f),
            Self::Index(index) => write!(f, "log entry {index}"),
        }
    }
}
