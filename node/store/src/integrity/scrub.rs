//! The scrub reads all data of a keyspace from the disk, and marks the files that are corrupt.
//!
//! ```text
//! metadata ──> log segments ──> tables ──> history segments ──> live values ──> key counters (only /kv)
//! ```
//!
//! - The scrub advances in short steps. Its caller limits the rate, and saves the [`ScrubCursor`] for a restart.
//! - Each stage covers the data that existed when the stage began, so it ends however fast new data arrives.
//! - Data that is deleted in the meantime is skipped.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::corruption::CorruptionMarks;
use crate::engine::{Engine, LiveValues, SearchStep, TableCheck};
use crate::error::StateError;
use crate::log::Log;
use crate::state::Generation;
use crate::values::Pointer;

/// About how many bytes a step reads. A segment of the log or the history is always read in one step.
const STEP_BYTES: u64 = 256 << 10;

/// How far the scrub of a keyspace has come.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScrubCursor {
    /// The kind of data that is being read.
    pub stage: Stage,
    /// The ids of the files, or the addresses of the values, that the stage has not verified yet.
    remaining: Range<u64>,
}

/// The kind of data that the scrub is reading.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    /// The log's control file, and the list of tables.
    #[default]
    Metadata,
    /// The segments of the log.
    Log,
    /// The tables of the LSM tree.
    Tables,
    /// The segments of the event log.
    History,
    /// The live values in the value log.
    Values,
    /// Nothing is left.
    Done,
}

/// A scrub in progress.
pub struct Scrub {
    /// The position to save for a restart.
    pub cursor: ScrubCursor,
    /// The work that the last step left unfinished.
    unfinished: Option<Unfinished>,
    /// Identifies the engine of the last step.
    marks: Option<Weak<CorruptionMarks>>,
    /// The first key whose counter has not been checked. The cursor omits it, because a restart counts all keys again.
    next_key_to_count: Option<Bytes>,
}

enum Unfinished {
    Table(u64, TableCheck),
    Search(Box<LiveValues>),
    /// The live values to read. The files before the address `evicted_to` have been dropped from the page cache.
    Values {
        pointers: VecDeque<Pointer>,
        evicted_to: u64,
    },
}

impl Scrub {
    /// Continues a scrub at `cursor`. The default cursor starts a new one.
    pub fn resume(cursor: ScrubCursor) -> Self {
        Self { cursor, unfinished: None, marks: None, next_key_to_count: Some(Bytes::new()) }
    }

    /// Verifies some data. Returns the number of bytes read, or `None` at the end. Without `log`, verifies only the
    /// engine. Blocks.
    ///
    /// # Errors
    /// When some data could not be checked. The next step continues after that data. Corruption is not an error.
    pub(crate) fn step(&mut self, log: Option<&Log>, engine: &Engine) -> Result<Option<u64>, StateError> {
        // Start over if a snapshot has replaced the engine since the last step.
        let marks = Arc::downgrade(engine.corruption_marks());
        if self.marks.as_ref().is_some_and(|previous| !previous.ptr_eq(&marks)) {
            *self = Self::resume(ScrubCursor::default());
        }
        self.marks = Some(marks);
        let bytes = match self.unfinished.take() {
            None if self.cursor.stage == Stage::Done => return Ok(None),
            None => self.start_next_item(log, engine)?,
            Some(Unfinished::Table(id, check)) => self.continue_table(id, check)?,
            Some(Unfinished::Search(search)) => self.continue_search(search)?,
            Some(Unfinished::Values { pointers, evicted_to }) => self.read_values(engine, pointers, evicted_to)?,
        };
        Ok(Some(bytes))
    }

    /// Compares one key counter with a scan. Returns the same as [`Self::step`]. Blocks.
    pub(crate) fn check_next_key_counter(&mut self, generation: &Generation) -> Result<Option<u64>, StateError> {
        let Some(key) = self.next_key_to_count.take() else { return Ok(None) };
        let recount = ignore_corruption(generation.recount_span(&key))?;
        self.next_key_to_count = recount.next;
        Ok(Some(recount.bytes_read))
    }

    /// Starts on the stage's next file or batch of values, or moves on to the next stage.
    fn start_next_item(&mut self, log: Option<&Log>, engine: &Engine) -> Result<u64, StateError> {
        let ScrubCursor { stage, remaining } = self.cursor.clone();
        let next_file = file_ids(stage, log, engine).into_iter().filter(|id| remaining.contains(id)).min();
        if let Some(id) = next_file {
            self.cursor.remaining.start = id + 1;
        }
        match (stage, next_file, log) {
            (Stage::Metadata, ..) => {
                self.start_next_stage(log, engine);
                ignore_corruption(log.map_or(Ok(()), Log::verify_control_file))?;
                ignore_corruption(engine.verify_metadata())?;
            }
            (Stage::Log, Some(id), Some(log)) => return ignore_corruption(log.verify_segment(id)),
            (Stage::Tables, Some(id), _) => {
                if let Some(check) = ignore_corruption(engine.start_table_check(id))? {
                    return self.continue_table(id, check);
                }
            }
            (Stage::History, Some(id), _) => return ignore_corruption(engine.event_log().view().verify_segment(id)),
            (Stage::Values, ..) if !remaining.is_empty() => {
                let snapshot = engine.snapshot();
                let events = engine.event_log().view();
                let first_event = events.start_address();
                let search =
                    LiveValues::new(snapshot, events, first_event).inspect_err(|_| self.cursor.stage = Stage::Done)?;
                self.unfinished = Some(Unfinished::Search(Box::new(search.within(remaining))));
            }
            _ => self.start_next_stage(log, engine),
        }
        Ok(0)
    }

    fn start_next_stage(&mut self, log: Option<&Log>, engine: &Engine) {
        let stage = match self.cursor.stage {
            Stage::Metadata => Stage::Log,
            Stage::Log => Stage::Tables,
            Stage::Tables => Stage::History,
            Stage::History => Stage::Values,
            Stage::Values | Stage::Done => Stage::Done,
        };
        let end = match stage {
            Stage::Values => engine.value_log().end_address(),
            _ => file_ids(stage, log, engine).into_iter().max().map_or(0, |last| last + 1),
        };
        self.cursor = ScrubCursor { stage, remaining: 0..end };
    }

    fn continue_table(&mut self, id: u64, mut check: TableCheck) -> Result<u64, StateError> {
        let read = check.read_next_chunk();
        if let Ok(1..) = read {
            // After a restart, read this table again from its beginning.
            self.cursor.remaining.start = id;
            self.unfinished = Some(Unfinished::Table(id, check));
        } else {
            self.cursor.remaining.start = id + 1;
        }
        ignore_corruption(read)
    }

    fn continue_search(&mut self, mut search: Box<LiveValues>) -> Result<u64, StateError> {
        match search.advance_search().inspect_err(|_| self.cursor.stage = Stage::Done)? {
            SearchStep::Continues => self.unfinished = Some(Unfinished::Search(search)),
            // End the search before reading the values, because it keeps old tables and history on the disk.
            SearchStep::Found(first) => {
                let pointers = std::iter::once(first).chain(search.into_found()).collect();
                self.unfinished = Some(Unfinished::Values { pointers, evicted_to: 0 });
            }
            SearchStep::Done => self.cursor.stage = Stage::Done,
        }
        Ok(STEP_BYTES)
    }

    fn read_values(
        &mut self,
        engine: &Engine,
        mut pointers: VecDeque<Pointer>,
        mut evicted_to: u64,
    ) -> Result<u64, StateError> {
        let values = engine.value_log().view();
        let mut reader = values.clone().into_sequential_reader();
        let mut bytes = 0;
        let mut read = Ok(());
        while bytes < STEP_BYTES && read.is_ok() {
            let Some(pointer) = pointers.pop_front() else { return Ok(bytes) };
            if pointer.address >= evicted_to {
                evicted_to = values.evict_file_from_page_cache(pointer.address);
            }
            // Reading a value that has been freed since the search fails too, but sets no mark.
            read = ignore_corruption(reader.read(pointer).map(drop));
            bytes += u64::from(pointer.length);
            self.cursor.remaining.start = pointer.address + u64::from(pointer.length);
        }
        self.unfinished = Some(Unfinished::Values { pointers, evicted_to });
        read.map(|()| bytes)
    }
}

fn file_ids(stage: Stage, log: Option<&Log>, engine: &Engine) -> Vec<u64> {
    match stage {
        Stage::Log => log.map(Log::segment_ids).unwrap_or_default(),
        Stage::Tables => engine.table_ids(),
        Stage::History => engine.event_log().view().segment_addresses(),
        Stage::Metadata | Stage::Values | Stage::Done => Vec::new(),
    }
}

/// Treats a read that found corruption as a success, because the read has already marked the file.
fn ignore_corruption<T: Default>(read: Result<T, StateError>) -> Result<T, StateError> {
    match read {
        Err(error) if error.is_corruption() => Ok(T::default()),
        read => read,
    }
}
