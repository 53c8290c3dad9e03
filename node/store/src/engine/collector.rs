//! The value log's garbage collector. It finds the live values, and *packs* files with too much garbage by copying
//! their live values into a new file.
//!
//! ```text
//! before   │ ▓░░▓░░░░ │ ░░░░░░░░ │ ░▓▓░░░░▓ │ ▓▓▓░▓▓▓▓ │
//! after    │ ▓▓▓▓▓                          │ ▓▓▓░▓▓▓▓ │
//! ```
//!
//! The collector finds live values from the tables and the history and ignores the memtables, so it keeps every value
//! that the state would need after a crash. A dead value never becomes live again, because writes copy stubs only from
//! live rows.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::{Engine, LiveValues, SearchStep};
use crate::disk::DiskState;
use crate::error::StateError;
use crate::values::{Pointer, ValueFile, ValueLog};

/// Facts about the last garbage collection, used to decide when the next collection is due.
#[derive(Debug, Clone, Copy)]
pub(super) struct LastCollection {
    inputs: CollectionInputs,
    /// The size of the value log after the collection.
    bytes: u64,
    pause_until: Instant,
}

/// Everything that the result of a garbage collection depends on. If nothing here has changed, another collection would
/// find nothing new.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct CollectionInputs {
    tables: u64,
    history_start: u64,
    lingering_bytes: u64,
    pressure: SpacePressure,
}

/// How urgently the disk needs space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SpacePressure {
    Low,
    High,
    Full,
}

impl SpacePressure {
    fn from_disk_state(disk: DiskState, value_bytes: u64) -> Self {
        if disk.is_full() {
            Self::Full
        } else if disk.bytes_until_full() < value_bytes / 2 {
            Self::High
        } else {
            Self::Low
        }
    }

    /// Returns whether a file has enough garbage to be worth rewriting. At a threshold of one half, the collector
    /// writes at most one byte for each byte that it frees.
    fn has_enough_garbage(self, bytes: u64, live_bytes: u64) -> bool {
        let tolerated = match self {
            Self::Low => bytes / 2,
            Self::High => bytes / 4,
            Self::Full => bytes / 16,
        };
        bytes.saturating_sub(live_bytes) > tolerated
    }
}

/// Adjacent value files whose live values are copied into a single packed file.
#[derive(Default)]
struct FileGroup {
    files: Vec<Arc<ValueFile>>,
    live: Vec<Pointer>,
}

fn total_value_bytes(pointers: &[Pointer]) -> u64 {
    pointers.iter().map(|pointer| u64::from(pointer.length)).sum()
}

/// A cursor over the live values in address order, which the collector advances one file at a time.
struct LiveValueCursor<'a> {
    engine: &'a Engine,
    search: LiveValues,
    next: SearchStep,
    took: Duration,
}

impl LiveValueCursor<'_> {
    /// Returns the remaining live values before the address `end`, or `None` if the engine is closing.
    fn take_live_values_before(&mut self, end: u64) -> Result<Option<Vec<Pointer>>, StateError> {
        let began = Instant::now();
        let mut pointers = Vec::new();
        loop {
            match self.next {
                _ if self.engine.is_closing() => return Ok(None),
                SearchStep::Found(pointer) if pointer.address < end => pointers.push(pointer),
                SearchStep::Found(_) | SearchStep::Done => break,
                SearchStep::Continues => {}
            }
            self.next = self.search.advance_search()?;
        }
        self.took += began.elapsed();
        Ok(Some(pointers))
    }
}

impl Engine {
    /// Frees the space of values that are no longer referenced, if a garbage collection is due. Blocks, but delays
    /// neither writes nor flushes.
    pub(crate) fn collect_value_garbage(&self, disk: DiskState) -> Result<(), StateError> {
        self.collect_values(disk, SpacePressure::from_disk_state(disk, self.value_log().bytes()))
    }

    /// Like [`Self::collect_value_garbage`], but frees as much as on a full disk.
    pub(crate) fn collect_all_value_garbage(&self, disk: DiskState) -> Result<(), StateError> {
        self.collect_values(disk, SpacePressure::Full)
    }

    fn collect_values(&self, disk: DiskState, pressure: SpacePressure) -> Result<(), StateError> {
        let mut last = self.shared.last_collection.lock();
        let log = self.value_log();
        let file_bytes = self.thresholds().value_file_bytes;
        let inputs = CollectionInputs {
            tables: self.table_set_version(),
            history_start: self.event_log().view().start_address(),
            lingering_bytes: log.undeleted_replaced_bytes(),
            pressure,
        };
        let is_due = last.is_none_or(|last| {
            let pause_is_over = Instant::now() >= last.pause_until;
            let has_grown = log.bytes() > last.bytes + last.bytes / 4;
            inputs != last.inputs && (pause_is_over || has_grown || pressure != SpacePressure::Low)
        });
        if !is_due || log.bytes() < file_bytes {
            return Ok(());
        }
        let room = (disk.bytes_until_full() / 2 + 2 * file_bytes).min(disk.free_bytes / 2);
        let searched = self.rewrite_files_with_garbage(pressure, room);
        let pause =
            searched.as_ref().copied().unwrap_or(Duration::from_secs(1)) * self.thresholds().collection_pause_factor;
        let inputs = CollectionInputs { lingering_bytes: log.undeleted_replaced_bytes(), ..inputs };
        *last = Some(LastCollection { inputs, bytes: log.bytes(), pause_until: Instant::now() + pause });
        searched.map(drop)
    }

    /// Rewrites the files that are small or contain too much garbage, using at most `room` bytes of extra disk space.
    /// Returns how long the search for live values took.
    fn rewrite_files_with_garbage(&self, pressure: SpacePressure, room: u64) -> Result<Duration, StateError> {
        let log = self.value_log();
        let file_bytes = self.thresholds().value_file_bytes;
        // Search for the values that the tables or the history refer to. A file can be packed only if it is closed for
        // appends and the rows of all its values have been flushed.
        let flushed = self.flushed_snapshot();
        let files = log.closed_files_before(flushed.value_log_end()?);
        let events = self.event_log().view();
        let first_event = events.start_address();
        let search = LiveValues::new(flushed, events, first_event)?;
        let mut marks = LiveValueCursor { engine: self, search, next: SearchStep::Continues, took: Duration::ZERO };
        // Group adjacent files that need packing. A group ends at a file that needs no packing, or when the group's
        // live values would exceed the target file size.
        let mut group = FileGroup::default();
        let mut garbage_bytes = 0;
        for file in files {
            let Some(live) = marks.take_live_values_before(file.end())? else { return Ok(marks.took) };
            let is_wanted =
                pressure.has_enough_garbage(file.bytes(), total_value_bytes(&live)) || file.bytes() < file_bytes / 4;
            if !is_wanted || total_value_bytes(&group.live) + total_value_bytes(&live) > file_bytes {
                garbage_bytes += rewrite_files_if_worthwhile(log, std::mem::take(&mut group), pressure, room)?;
            }
            if is_wanted {
                group.files.push(file);
                group.live.extend(live);
            } else {
                garbage_bytes += file.bytes().saturating_sub(total_value_bytes(&live));
            }
        }
        garbage_bytes += rewrite_files_if_worthwhile(log, group, pressure, room)?;
        self.shared.status.lock().value_garbage_bytes = garbage_bytes;
        Ok(marks.took)
    }
}

/// Rewrites a group of files as one packed file, if that would free space or reduce the number of files, and if the
/// live values fit into `room` bytes. Returns the bytes of garbage that remain.
fn rewrite_files_if_worthwhile(
    log: &ValueLog,
    group: FileGroup,
    pressure: SpacePressure,
    room: u64,
) -> Result<u64, StateError> {
    let live_bytes = total_value_bytes(&group.live);
    let is_worthwhile = match &group.files[..] {
        [only] => pressure.has_enough_garbage(only.bytes(), live_bytes),
        _ => true,
    };
    if is_worthwhile && live_bytes <= room.saturating_sub(log.undeleted_replaced_bytes()) {
        log.rewrite_without_garbage(&group.files, group.live)?;
        return Ok(0);
    }
    Ok(group.files.iter().map(|file| file.bytes()).sum::<u64>().saturating_sub(live_bytes))
}
