//! Snapshots: the whole state as a stream of frames, in bounded memory on both sides.
//!
//! ```text
//! sender:   state ──view──> reader ──frames──> network
//! receiver: network ──frames──> writer ──> new generation ──finish──> staged ──install──> the state
//! ```
//!
//! The sender streams directly from the engine, without making a copy. The receiver installs a snapshot only after
//! verifying and fsyncing all of it.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;

use bytes::Bytes;
use lsm_tree::Slice;
use serde::{Deserialize, Serialize};

use super::reader::is_current_version;
use super::{Generation, read_applied_state};
use crate::disk::DISK_RESERVE_BYTES;
use crate::engine::{LiveValues, RowIter, SearchStep, Snapshot};
use crate::error::StateError;
use crate::event_log::record::parse_records;
use crate::event_log::{EventLog, EventLogPosition, EventLogView};
use crate::files::Access;
use crate::log::free_bytes;
use crate::model::{ClusterVersion, Position};
use crate::rows::{APPLIED, AppliedState};
use crate::values::{SequentialReader, ValueReceiver, full_row_len, len_in_value_log};

mod frame;

#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
#[cfg(test)]
mod tests;

use frame::Frame;

/// The target frame size, which balances the number of system calls against memory use.
const FRAME: usize = 256 << 10;

/// The maximum frame size: enough for an event with two maximum-size values, plus the earlier events in the same frame.
pub(crate) const MAX_FRAME: usize = 36 << 20;

/// The receiver fsyncs the history whenever this many bytes are unsynced, to keep the final fsync short.
const UNSYNCED: u64 = 8 << 20;

/// The number of frames queued for the receiver's disk. A full queue applies backpressure to the network.
const FRAMES_WAITING: usize = 2;

/// A consistent view of the state, to be sent. It does not change with later writes.
///
/// Don't keep a view longer than needed. While it exists, the engine cannot free its current memtables and tables, nor
/// those that it creates later.
pub struct SnapshotView {
    pub(crate) generation: Arc<Generation>,
    pub(crate) snapshot: Snapshot,
    /// The oldest revision whose events are sent, and a view of the event log.
    pub(crate) history: (u64, EventLogView),
    pub(crate) applied: AppliedState,
    pub(crate) membership: Option<Bytes>,
    pub(crate) version: ClusterVersion,
}

/// An estimate of the disk space that a snapshot needs on the receiving node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotSize {
    /// Bytes of the snapshot [without its history](SnapshotView::omit_history).
    pub state_bytes: u64,
    /// Bytes that the history adds.
    pub history_bytes: u64,
}

impl SnapshotSize {
    /// Returns the bytes of the snapshot with its history.
    pub fn total_bytes(&self) -> u64 {
        self.state_bytes.saturating_add(self.history_bytes)
    }
}

/// Encodes a [`SnapshotView`] as a sequence of frames.
pub struct SnapshotReader {
    /// Keeps the engine's directory from being deleted.
    _generation: Arc<Generation>,
    rows: RowIter,
    /// A row that did not fit into the last frame.
    leftover_row: Option<(Slice, Slice)>,
    /// A view of the event log, and the position of the first event that has not been sent yet.
    history: (EventLogView, EventLogPosition),
    /// The values that were not sent yet.
    values: Option<(LiveValues, SequentialReader)>,
    frames: u64,
    count: u64,
    bytes: u64,
    expected_bytes: u64,
    stage: Stage,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Head,
    Rows,
    Done,
}

/// Receives and verifies snapshot frames, and writes them to a new generation, which is a separate copy of the
/// state.
pub struct SnapshotWriter {
    dir: PathBuf,
    events: Arc<EventLog>,
    values: ValueReceiver,
    /// The event log address after the last received event, or `None` if no events have arrived.
    events_end: Option<u64>,
    /// Bytes that the writer leaves free on disk.
    reserve_bytes: u64,
    is_out_of_space: bool,
    frames: u64,
    last_key: Vec<u8>,
    count: u64,
    ended: bool,
    has_applied: bool,
    failed: bool,
    sender: Option<SyncSender<Vec<u8>>>,
    thread: Option<JoinHandle<Result<Generation, StateError>>>,
}

/// A snapshot that has been completely received and verified, but has not replaced the current state yet. Dropping it
/// deletes its files.
#[derive(Debug)]
pub struct StagedSnapshot {
    pub(crate) generation: Generation,
    applied: Option<Position>,
}

impl StagedSnapshot {
    /// Returns the last log entry that the snapshot includes.
    pub fn applied(&self) -> Option<Position> {
        self.applied
    }
}

impl SnapshotView {
    /// Returns the last log entry that the snapshot includes.
    pub fn applied(&self) -> Option<Position> {
        self.applied.position
    }

    /// Returns the last revision that the snapshot includes.
    pub fn revision(&self) -> u64 {
        self.applied.revision
    }

    /// Returns the snapshot's cluster version.
    pub fn version(&self) -> ClusterVersion {
        self.version
    }

    /// Estimates the snapshot's size, excluding garbage on this node's disk. Reads all rows, but no large values.
    /// Blocks.
    pub fn estimate_size(&self) -> Result<SnapshotSize, StateError> {
        let mut state_bytes = 0;
        for row in self.snapshot.range(..) {
            let (name, stored) = row?;
            // A key and its newest kept version share a large value, which is sent once.
            let is_shared = len_in_value_log(&stored) > 0 && is_current_version(&self.snapshot, &name)?;
            state_bytes += (name.len() + if is_shared { stored.len() } else { full_row_len(&stored) }) as u64;
        }
        Ok(self.add_history_to_size(state_bytes))
    }

    /// Like [`Self::estimate_size`], but reads no rows, and so counts the garbage too.
    pub fn estimate_size_with_garbage(&self) -> Result<SnapshotSize, StateError> {
        Ok(self.add_history_to_size(self.generation.engine()?.disk_usage_bytes() + self.snapshot.memtable_bytes()))
    }

    fn add_history_to_size(&self, state_bytes: u64) -> SnapshotSize {
        let (oldest, events) = &self.history;
        let last_segment = events.bytes_from_revision(u64::MAX);
        let history_bytes = events.bytes_from_revision(*oldest) - last_segment;
        SnapshotSize { state_bytes: state_bytes + last_segment, history_bytes }
    }

    /// Leaves out the history, for a receiver that has no room for it. The receiver then serves no earlier revisions.
    pub fn omit_history(&mut self) -> Result<(), StateError> {
        let (oldest, _) = &mut self.history;
        *oldest = self.snapshot.hide_history(self.applied.clone())?.max(*oldest);
        Ok(())
    }

    /// Returns the snapshot's membership, as encoded by the Raft layer.
    pub fn membership(&self) -> Option<&Bytes> {
        self.membership.as_ref()
    }

    /// Starts reading the snapshot from the beginning.
    pub fn start_reading(&self) -> Result<SnapshotReader, StateError> {
        let (oldest, events) = &self.history;
        let first = events.find_revision(*oldest).ok_or(StateError::CorruptHistory)?;
        let history_bytes = events.end_address() - first.address;
        let values = (
            LiveValues::new(self.snapshot.clone(), events.clone(), first.address)?,
            self.snapshot.values.clone().into_sequential_reader(),
        );
        Ok(SnapshotReader {
            values: (self.snapshot.value_log_end()? > 0).then_some(values),
            history: (events.clone(), first),
            rows: self.snapshot.range(..),
            leftover_row: None,
            frames: 0,
            count: 0,
            bytes: 0,
            expected_bytes: (self.generation.engine()?.disk_usage_bytes() + history_bytes).max(1),
            _generation: self.generation.clone(),
            stage: Stage::Head,
        })
    }
}

impl SnapshotReader {
    /// Returns the next frame, or `None` after the last one. Blocks on the disk.
    pub fn next_frame(&mut self) -> Result<Option<Bytes>, StateError> {
        let frame = match self.stage {
            Stage::Head => {
                self.stage = Stage::Rows;
                frame::encode_head_frame(frame::VERSION)
            }
            Stage::Rows => match self.next_data_frame()? {
                Some(frame) => frame,
                None => {
                    self.stage = Stage::Done;
                    frame::encode_end_frame(self.frames, self.count)
                }
            },
            Stage::Done => return Ok(None),
        };
        self.frames += 1;
        Ok(Some(Bytes::from(frame)))
    }

    /// Estimates the percentage of the snapshot that has been read. It is inexact, because the expected total counts
    /// compressed tables and omits rows in memory.
    pub fn percent_done(&self) -> u8 {
        match self.stage {
            Stage::Done => 100,
            Stage::Head | Stage::Rows => (self.bytes.saturating_mul(100) / self.expected_bytes).min(99) as u8,
        }
    }

    /// Returns the estimated size of the snapshot: the bytes of the tables, the value log and the history. Never 0.
    pub fn expected_bytes(&self) -> u64 {
        self.expected_bytes
    }

    /// Returns the next data frame. Values are sent first, then events, then rows.
    fn next_data_frame(&mut self) -> Result<Option<Vec<u8>>, StateError> {
        if let Some(frame) = self.next_values_frame()? {
            return Ok(Some(frame));
        }
        match self.next_events_frame()? {
            Some(frame) => Ok(Some(frame)),
            None => self.next_rows_frame(),
        }
    }

    fn next_values_frame(&mut self) -> Result<Option<Vec<u8>>, StateError> {
        let Some((live, reader)) = &mut self.values else { return Ok(None) };
        reader.prefetch_next_file();
        // Leave room for the last value, which exceeds the target size.
        let mut frame = frame::begin_values_frame(self.frames, FRAME + FRAME / 4);
        while frame.len() < FRAME {
            match live.advance_search()? {
                SearchStep::Found(pointer) => {
                    frame::add_row(&mut frame, &pointer.address.to_le_bytes(), &reader.read(pointer)?);
                    self.bytes += u64::from(pointer.length);
                }
                // Send the frame even if it is empty, so that the receiver knows that the sender is alive during a long
                // search for live values.
                SearchStep::Continues => break,
                SearchStep::Done => {
                    self.values = None;
                    break;
                }
            }
        }
        Ok(Some(frame::finish_frame(frame)))
    }

    fn next_events_frame(&mut self) -> Result<Option<Vec<u8>>, StateError> {
        let (events, next) = &mut self.history;
        if next.address >= events.end_address() {
            return Ok(None);
        }
        let start = *next;
        let bytes = events.read(next.address, FRAME)?.ok_or(StateError::CorruptHistory)?;
        let last = parse_records(&bytes, start.address).last().flatten().ok_or(StateError::CorruptHistory)?;
        *next = EventLogPosition { address: start.address + bytes.len() as u64, after_revision: last.at.revision };
        self.bytes += bytes.len() as u64;
        Ok(Some(frame::encode_events_frame(self.frames, start, &bytes)))
    }

    fn next_rows_frame(&mut self) -> Result<Option<Vec<u8>>, StateError> {
        let mut frame: Option<Vec<u8>> = None;
        loop {
            let row = match self.leftover_row.take() {
                Some(row) => Some(row),
                None => self.rows.next().transpose()?,
            };
            let Some((key, value)) = row else { return Ok(frame.map(frame::finish_frame)) };
            let size = key.len() + value.len() + 8;
            if frame.as_ref().is_some_and(|frame| frame.len() + size > FRAME) {
                self.leftover_row = Some((key, value));
                return Ok(frame.map(frame::finish_frame));
            }
            let frame =
                frame.get_or_insert_with(|| frame::begin_rows_frame(self.frames, FRAME.min(2 * size).max(4096)));
            frame::add_row(frame, &key, &value);
            self.count += 1;
            self.bytes += size as u64;
        }
    }
}

impl SnapshotWriter {
    pub(crate) fn new(generation: Generation) -> Result<Self, StateError> {
        let events = generation.engine()?.event_log().clone();
        let values = generation.engine()?.value_log().start_receiving_snapshot();
        let (sender, frames) = sync_channel(FRAMES_WAITING);
        let dir = generation.dir.clone();
        let thread = std::thread::Builder::new().name("snapshot-in".to_owned());
        let thread = thread.spawn(move || ingest_row_frames(generation, &frames)).ok();
        Ok(Self {
            dir,
            events,
            values,
            events_end: None,
            reserve_bytes: DISK_RESERVE_BYTES,
            is_out_of_space: false,
            frames: 0,
            last_key: Vec::new(),
            count: 0,
            ended: false,
            has_applied: false,
            failed: thread.is_none(),
            sender: Some(sender),
            thread,
        })
    }

    /// Verifies and stores the next frame. Blocks on disk I/O. After an error, the whole snapshot has to be sent again.
    pub fn write_frame(&mut self, frame: &[u8]) -> Result<(), StateError> {
        if self.failed {
            return Err(invalid_snapshot_error("failed to store an earlier frame"));
        }
        let result = self.verify_and_store_frame(frame);
        self.failed = result.is_err();
        result
    }

    /// Returns whether a frame was refused because the disk had no room for it.
    pub fn is_out_of_space(&self) -> bool {
        self.is_out_of_space
    }

    /// Completes the snapshot after its last frame. The snapshot is durable when this returns.
    pub fn finish(mut self) -> Result<StagedSnapshot, StateError> {
        if self.failed || !self.ended || !self.has_applied {
            return Err(invalid_snapshot_error("the snapshot is incomplete"));
        }
        drop(self.sender.take());
        let generation = self.join_ingest_thread()?;
        let applied = read_applied_state(&generation)?;
        self.events.sync().map_err(|error| invalid_snapshot_error(&error.to_string()))?;
        self.events
            .open(applied.history, Access::ReadWrite)
            .map_err(|error| invalid_snapshot_error(&error.to_string()))?;
        let engine = generation.engine()?;
        self.values
            .finish(engine.snapshot().value_log_end()?)
            .map_err(|error| invalid_snapshot_error(&error.to_string()))?;
        engine.open_value_log(Access::ReadWrite).map_err(|error| invalid_snapshot_error(&error.to_string()))?;
        if !engine.corruption_marks().corrupt_data().is_empty() {
            return Err(invalid_snapshot_error("a part of the history or of the values is missing"));
        }
        Ok(StagedSnapshot { generation, applied: applied.position })
    }

    fn verify_and_store_frame(&mut self, bytes: &[u8]) -> Result<(), StateError> {
        if bytes.len() > MAX_FRAME {
            return Err(invalid_snapshot_error(&format!(
                "a frame has {} bytes; the limit is {MAX_FRAME}",
                bytes.len()
            )));
        }
        if let Some(free) = free_bytes(&self.dir)
            && free < self.reserve_bytes.saturating_add(bytes.len() as u64)
        {
            self.is_out_of_space = true;
            return Err(invalid_snapshot_error(&format!("not enough disk space: only {free} bytes are free")));
        }
        let number = self.frames;
        self.frames += 1;
        match frame::parse_frame(bytes, number).map_err(|error| invalid_snapshot_error(&error.to_string()))? {
            _ if self.ended => Err(invalid_snapshot_error("received a frame after the end frame")),
            Frame::Head(frame::VERSION) if number == 0 => Ok(()),
            Frame::Head(version) if number == 0 => Err(invalid_snapshot_error(&format!(
                "unsupported snapshot format {version}; run the same release on both nodes"
            ))),
            Frame::Rows(content) if number > 0 => {
                for row in frame::parse_rows(content) {
                    let (key, _) = row.map_err(|error| invalid_snapshot_error(&error.to_string()))?;
                    if key <= self.last_key.as_slice() {
                        return Err(invalid_snapshot_error("received rows out of order"));
                    }
                    self.has_applied |= key == APPLIED;
                    self.count += 1;
                    self.last_key.clear();
                    self.last_key.extend_from_slice(key);
                }
                let sent = self.sender.as_ref().map(|sender| sender.send(content.to_vec()));
                // Sending fails only if the ingest thread has exited with an error, so join the thread to get that
                // error.
                if let Some(Ok(())) = sent {
                    Ok(())
                } else {
                    self.join_ingest_thread().and(Err(invalid_snapshot_error("failed to store the received rows")))
                }
            }
            Frame::Events(start, content) if number > 0 && self.events_end.is_none_or(|end| end == start.address) => {
                self.events_end = start.address.checked_add(content.len() as u64);
                if self.events_end.is_none() || parse_records(content, start.address).any(|record| record.is_none()) {
                    return Err(invalid_snapshot_error("received a corrupt history event"));
                }
                let appended = self.events.append(start, Bytes::copy_from_slice(content));
                appended
                    .and_then(|()| self.events.sync_if_unsynced_exceeds(UNSYNCED))
                    .map_err(|error| invalid_snapshot_error(&error.to_string()))
            }
            Frame::Values(content) if number > 0 => frame::parse_rows(content).try_for_each(|value| {
                let (address, value) = value.map_err(|error| invalid_snapshot_error(&error.to_string()))?;
                let address = address.try_into().map_err(|_| invalid_snapshot_error("invalid value log address"))?;
                self.values
                    .add_value(u64::from_le_bytes(address), value)
                    .map_err(|error| invalid_snapshot_error(&error.to_string()))
            }),
            Frame::End(rows) if number > 0 && rows == self.count => {
                self.ended = true;
                Ok(())
            }
            Frame::End(rows) if number > 0 => {
                Err(invalid_snapshot_error(&format!("received {} rows, expected {rows}", self.count)))
            }
            Frame::Head(_) | Frame::Rows(_) | Frame::Events(..) | Frame::Values(_) | Frame::End(_) => {
                Err(invalid_snapshot_error("unexpected frame for this point in the snapshot"))
            }
        }
    }

    fn join_ingest_thread(&mut self) -> Result<Generation, StateError> {
        self.sender = None;
        match self.thread.take().map(JoinHandle::join) {
            Some(Ok(result)) => result,
            Some(Err(_)) | None => Err(invalid_snapshot_error("the thread that stores the snapshot panicked")),
        }
    }
}

/// Writes rows straight into tables, in the order of their arrival.
fn ingest_row_frames(generation: Generation, frames: &Receiver<Vec<u8>>) -> Result<Generation, StateError> {
    generation.engine()?.ingest_sorted_rows(|write| {
        for content in frames {
            for row in frame::parse_rows(&content) {
                let (key, value) = row.map_err(|error| invalid_snapshot_error(&error.to_string()))?;
                write(key, value)?;
            }
        }
        Ok(())
    })?;
    Ok(generation)
}

fn invalid_snapshot_error(why: &str) -> StateError {
    StateError::InvalidSnapshot(why.to_owned())
}

impl Drop for SnapshotWriter {
    /// Discards the received rows, unless the snapshot was finished.
    fn drop(&mut self) {
        drop(self.sender.take());
        if let Some(thread) = self.thread.take() {
            drop(thread.join());
        }
    }
}

impl fmt::Debug for SnapshotView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SnapshotView({:?})", self.applied())
    }
}

impl fmt::Debug for SnapshotReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SnapshotReader({} frames, {:?})", self.frames, self.stage)
    }
}

impl fmt::Debug for SnapshotWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SnapshotWriter({} frames)", self.frames)
    }
}
