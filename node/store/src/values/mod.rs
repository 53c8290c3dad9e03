//! The value log stores each large row once. The LSM tree and the history store only stubs that point to it.
//!
//! ```text
//! tree       pod/a: stub ─────────────────────────────┐
//! history    event 9: previous stub ─┐     new stub ──┤
//!                                    v                v
//! values     │ packed ▓▓ ▓  ▓▓▓ │ plain ▓▓▓▓▓▓▓▓ │ plain ▓▓▓▓── end
//! ```
//!
//! Merges, counts, overwrites and deletes therefore never touch a large value. The blob files of `lsm-tree` are no
//! substitute, because the history could not point into them.
//!
//! - A value's address never changes, so the garbage collector rewrites no rows and blocks no writes.
//! - The files cover all addresses without a gap, so a missing file is detected at startup.
//! - The engine fsyncs the value log before it writes a table. The row `END` records the durable end, and anything
//!   beyond that end is truncated at startup.
//! - One writer at a time appends values and commits their stubs.
//! - The size of a row does not say whether it is a stub, and replicas may store the same row differently. A row stays
//!   where it was written until its key is written again.

mod file;
mod packing;
mod reader;
mod repair;
mod stub;

use std::cmp::Reverse;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use muster_common::worker::Worker;
use parking_lot::Mutex as UnscheduledMutex;

pub(crate) use self::file::{BUFFER, ValueFile, is_value_file};
use self::file::{PackedFileWriter, UNFINISHED};
pub(crate) use self::reader::{SequentialReader, ValueLogView};
pub(crate) use self::repair::RepairQueue;
pub use self::repair::{CorruptValue, RepairRequest};
pub(crate) use self::stub::{Pointer, Stub, full_row_len, hash_value, len_in_value_log};
use crate::corruption::CorruptionMarks;
use crate::files::{Access, OpenError, create_dir_durably, media, path_exists, recreate_subdir, sync_dir};
use crate::options::Thresholds;
use crate::threads::Mutex;

/// The name of the row that stores the value log's end address.
pub(crate) const END: &[u8] = b"mvalues";

/// The amount of unsynced data that triggers a background fsync. A long fsync would delay the Raft log.
const SYNC_THRESHOLD: u64 = 1 << 20;
/// The amount of unsynced data at which backpressure begins. Above it, each append sleeps in proportion to its own size
/// and to the excess (see [`NANOS_PER_EXCESS_MIB`]), so the writer gradually slows down to the speed of the disk.
const BACKPRESSURE_THRESHOLD: u64 = 16 << 20;
const NANOS_PER_EXCESS_MIB: u64 = 2;
/// The amount of unsynced data at which the writer fsyncs instead of sleeping, because the sleeps would already limit
/// the writer to 10 MB/s.
const MAX_UNSYNCED: u64 = 64 << 20;

/// The value log of one engine.
#[derive(Debug)]
pub(crate) struct ValueLog {
    dir: Arc<Path>,
    thresholds: &'static Thresholds,
    is_store_large: AtomicBool,
    /// The current files. This lock is never held during disk I/O. It is taken under the lock of the engine's status, where
    /// a test must not switch threads.
    current: UnscheduledMutex<ValueLogView>,
    tail: Mutex<Tail>,
    /// The error kind of a failed fsync, which is never retried because the data may be lost. The lock is held during
    /// an fsync.
    syncing: Mutex<Option<ErrorKind>>,
    /// Held while a file is restored or repaired, which may replace it with a copy.
    restoring: Mutex<()>,
    unsynced_bytes: AtomicU64,
    bytes: AtomicU64,
    written: AtomicU64,
    /// The files that the garbage collector has replaced. Readers may still keep them on disk.
    replaced: Mutex<Vec<Weak<ValueFile>>>,
}

/// The append state of the value log: its end address, and the files that are not fsynced yet.
#[derive(Debug, Default)]
struct Tail {
    end: u64,
    /// The file that the next value is appended to.
    open: Option<(Arc<ValueFile>, Arc<File>)>,
    /// The files that were filled since the last sync.
    filled: Vec<Arc<File>>,
    has_new_files: bool,
}

impl ValueLog {
    /// Creates an empty log. Its directory is created along with the first value.
    pub(crate) fn new(dir: &Path, marks: Arc<CorruptionMarks>, thresholds: &'static Thresholds) -> Self {
        Self {
            thresholds,
            dir: dir.into(),
            is_store_large: AtomicBool::new(false),
            current: UnscheduledMutex::new(ValueLogView {
                dir: dir.into(),
                files: Default::default(),
                marks,
                repair_queue: Arc::default(),
            }),
            tail: Mutex::default(),
            syncing: Mutex::default(),
            restoring: Mutex::default(),
            unsynced_bytes: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            written: AtomicU64::new(0),
            replaced: Mutex::default(),
        }
    }

    /// Opens the files for the addresses before `end`, marks missing data as corrupt, and removes any data left over
    /// from a crash.
    pub(crate) fn open(&self, end: u64, access: Access) -> Result<(), OpenError> {
        if end > 0 && !path_exists(&self.dir)? {
            return Err(OpenError::corrupt(&self.dir, 0, "the directory is missing"));
        }
        let mut found = self.list_value_files()?;
        // Select files that cover the addresses without a gap. A crash during garbage collection can leave both a
        // packed file and the files that it replaces. The packed file sorts first, so it is selected, and the others
        // are deleted.
        found.sort_by_key(|file| (file.start, Reverse(file.end()), file.bytes()));
        let mut files: Vec<ValueFile> = Vec::new();
        let mut remains = Vec::new();
        for file in found {
            let is_replaced = files
                .last()
                .is_some_and(|last| file.start == last.start || (last.is_packed() && file.start < last.end()));
            if is_replaced || file.start >= end {
                remains.push(file);
            } else {
                self.cover_addresses_before(file.start, &mut files);
                files.push(file);
            }
        }
        // After a crash, a plain file may extend beyond `end`, but a packed file never does.
        if let Some(last) = files.last().filter(|last| last.is_packed() && last.end() > end) {
            return Err(OpenError::corrupt(&last.path, 0, "the file is newer than the tables"));
        }
        let last = files.last().filter(|last| last.end() >= end);
        if access == Access::ReadWrite {
            self.truncate_and_remove_leftovers(last, end, &remains)
                .map_err(|error| OpenError::io("truncate", &self.dir, error))?;
        }
        self.cover_addresses_before(end, &mut files);
        self.bytes.store(files.iter().map(ValueFile::bytes).sum(), SeqCst);
        self.current.lock().files = files.into_iter().map(|file| (file.start, Arc::new(file))).collect();
        self.tail.lock().end = end;
        Ok(())
    }

    /// Makes `files` end exactly at `end`. A gap is assigned to a plain file and marked as corrupt, so that its values
    /// can be repaired like any others. Changes no value file.
    fn cover_addresses_before(&self, end: u64, files: &mut Vec<ValueFile>) {
        let covered = files.last().map_or(0, ValueFile::end);
        if covered < end && files.last().is_none_or(ValueFile::is_packed) {
            files.push(ValueFile::plain(&self.dir, covered));
        }
        let Some(last) = files.last() else { return };
        last.set_end(end);
        if covered < end {
            let last_byte = Pointer { address: end - 1, length: 1, checksum: 0 };
            let reason = "the file is truncated, or a value file is missing";
            self.view().marks.record_corruption(last_byte.into(), &last.path, reason);
        }
    }

    fn list_value_files(&self) -> Result<Vec<ValueFile>, OpenError> {
        let entries = match fs::read_dir(&self.dir).and_then(Iterator::collect) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            entries => entries.map_err(|error| OpenError::io("list", &self.dir, error))?,
        };
        entries.iter().filter_map(|entry| ValueFile::open(entry.path()).transpose()).collect()
    }

    /// Removes the leftover files, and truncates the log at `end`. Both changes are fsynced, because data that
    /// reappeared after a power failure could overlap the files that are written next.
    fn truncate_and_remove_leftovers(
        &self,
        last: Option<&ValueFile>,
        end: u64,
        remains: &[ValueFile],
    ) -> io::Result<()> {
        let _: Result<_, _> = fs::remove_file(self.dir.join(UNFINISHED));
        // A killed process may not have fsynced the directory after renaming a packed file.
        self.sync_directory()?;
        remains.iter().try_for_each(|file| fs::remove_file(&file.path))?;
        if let Some(last) = last.filter(|last| !last.is_packed()) {
            media::truncate(&last.path, end - last.start)?.sync_all()?;
            // A file with a bad block has been replaced with a copy.
            last.pin.pin(&last.path);
        }
        if remains.is_empty() { Ok(()) } else { self.sync_directory() }
    }

    /// Adapts [`Self::min_row_bytes`] to the number of keys in the store.
    pub(crate) fn set_key_count(&self, keys: u64) {
        self.is_store_large.store(keys > self.thresholds.small_store_keys, SeqCst);
    }

    /// Returns the size from which new rows go into the value log.
    pub(crate) fn min_row_bytes(&self) -> usize {
        if self.is_store_large.load(SeqCst) {
            self.thresholds.medium_row_bytes
        } else {
            self.thresholds.large_row_bytes
        }
    }

    /// Returns whether a row of this length belongs in the value log.
    pub(crate) fn should_store_row_of_len(&self, length: usize) -> bool {
        length >= self.min_row_bytes()
    }

    /// Appends a row. Returns its stub, and the new value of the row [`END`]. Blocks.
    pub(crate) fn append(&self, row: &[u8], summary: &[u8]) -> io::Result<(Bytes, u64)> {
        self.apply_backpressure(row.len() as u64)?;
        let mut tail = self.tail.lock();
        let (file, handle) = match tail.open.clone() {
            Some(open) => open,
            None => self.create_next_file(&mut tail)?,
        };
        let stub = Stub::new(tail.end, row, summary);
        if media::write_at(&handle, &file.path, row, tail.end - file.start)? {
            let last_byte = Pointer { address: tail.end.saturating_sub(1), length: 1, checksum: 0 };
            self.view().marks.record_corruption(last_byte.into(), &file.path, media::UNREADABLE);
        }
        tail.end += row.len() as u64;
        file.set_end(tail.end);
        for counter in [&self.unsynced_bytes, &self.bytes, &self.written] {
            counter.fetch_add(row.len() as u64, SeqCst);
        }
        if file.bytes() >= self.thresholds.value_file_bytes {
            tail.open = None;
            tail.filled.push(handle);
        }
        Ok((stub.encode(), tail.end))
    }

    fn apply_backpressure(&self, bytes: u64) -> io::Result<()> {
        let unsynced = self.unsynced_bytes.load(SeqCst);
        if unsynced > MAX_UNSYNCED {
            return self.sync();
        }
        if let Some(excess) = unsynced.checked_sub(BACKPRESSURE_THRESHOLD) {
            std::thread::sleep(Duration::from_nanos(bytes * (excess >> 20) * NANOS_PER_EXCESS_MIB));
        }
        Ok(())
    }

    fn create_next_file(&self, tail: &mut Tail) -> io::Result<(Arc<ValueFile>, Arc<File>)> {
        recreate_subdir(&self.dir)?;
        let file = Arc::new(ValueFile::plain(&self.dir, tail.end));
        let handle = File::create_new(&file.path)?;
        file.pin.pin(&file.path);
        self.current.lock().files.insert(file.start, file.clone());
        tail.has_new_files = true;
        Ok(tail.open.insert((file, Arc::new(handle))).clone())
    }

    /// Returns whether the background thread should call [`Self::sync`]. This is also true after a failed fsync on any
    /// thread, so that the call reports the failure and stops the engine.
    pub(crate) fn needs_sync(&self) -> bool {
        let has_failed = self.syncing.try_lock().is_some_and(|failed| failed.is_some());
        has_failed || self.unsynced_bytes.load(SeqCst) >= SYNC_THRESHOLD
    }

    /// Fsyncs all appended values. Blocks.
    pub(crate) fn sync(&self) -> io::Result<()> {
        let mut failed = self.syncing.lock();
        if let Some(kind) = *failed {
            return Err(io::Error::new(kind, "an earlier sync of the value log has failed"));
        }
        let mut tail = self.tail.lock();
        let bytes = self.unsynced_bytes.load(SeqCst);
        if bytes == 0 {
            return Ok(());
        }
        let has_new_files = std::mem::take(&mut tail.has_new_files);
        let mut handles = std::mem::take(&mut tail.filled);
        handles.extend(tail.open.iter().map(|(_, handle)| handle.clone()));
        drop(tail);
        let sync = || {
            handles.iter().try_for_each(|handle| handle.sync_data())?;
            if has_new_files { self.sync_directory() } else { Ok(()) }
        };
        sync().inspect_err(|error| *failed = Some(error.kind()))?;
        self.unsynced_bytes.fetch_sub(bytes, SeqCst);
        Ok(())
    }

    /// Fsyncs the log's directory, if it exists.
    pub(crate) fn sync_directory(&self) -> io::Result<()> {
        if self.dir.try_exists()? { sync_dir(&self.dir) } else { Ok(()) }
    }

    /// Returns a point-in-time view of the files.
    pub(crate) fn view(&self) -> ValueLogView {
        self.current.lock().clone()
    }

    /// Returns a view from which no value can be read, and which keeps no file from being deleted.
    pub(crate) fn view_without_files(&self) -> ValueLogView {
        let ValueLogView { dir, marks, repair_queue, files: _ } = &*self.current.lock();
        ValueLogView {
            dir: dir.clone(),
            files: Default::default(),
            marks: marks.clone(),
            repair_queue: repair_queue.clone(),
        }
    }

    /// Returns the address after the last value.
    pub(crate) fn end_address(&self) -> u64 {
        self.tail.lock().end
    }

    /// Returns the size of all values, including garbage.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(SeqCst)
    }

    /// Returns the bytes written since the log was opened.
    pub(crate) fn bytes_written(&self) -> u64 {
        self.written.load(SeqCst)
    }

    /// Starts filling this empty log with the values of a snapshot.
    pub(crate) fn start_receiving_snapshot(&self) -> ValueReceiver {
        ValueReceiver { dir: self.dir.clone(), thresholds: self.thresholds, packer: None, fsync: None }
    }
}

/// Stores the values of a snapshot at their original addresses.
#[derive(Debug)]
pub(crate) struct ValueReceiver {
    dir: Arc<Path>,
    thresholds: &'static Thresholds,
    packer: Option<PackedFileWriter>,
    /// Fsyncs the full files while the next ones arrive. They may get their final names before they are durable, because
    /// a crash discards the whole snapshot.
    fsync: Option<Worker<File>>,
}

impl ValueReceiver {
    pub(crate) fn add_value(&mut self, address: u64, value: &[u8]) -> io::Result<()> {
        let mut packer = self.take_or_create_file_writer(address)?;
        if packer.bytes() >= self.thresholds.value_file_bytes {
            let fsync = self.fsync.get_or_insert_with(Worker::spawn_fsync);
            packer.finish_with_fsync(address, |file| file.try_clone().map(|file| fsync.send(file)))?;
            packer = PackedFileWriter::create(&self.dir, address)?;
        }
        self.packer.insert(packer).add_value(address, value)
    }

    /// Completes the files for the addresses before `end`. The files are durable when this returns.
    pub(crate) fn finish(&mut self, end: u64) -> io::Result<()> {
        if let Some(fsync) = self.fsync.take() {
            fsync.finish()?;
        }
        if end > 0 {
            self.take_or_create_file_writer(end)?.finish(end)?;
            sync_dir(&self.dir)?;
        }
        Ok(())
    }

    fn take_or_create_file_writer(&mut self, address: u64) -> io::Result<PackedFileWriter> {
        match self.packer.take() {
            Some(packer) if packer.end() <= address => Ok(packer),
            Some(_) => Err(io::Error::other("received values out of order")),
            None => create_dir_durably(&self.dir).and_then(|()| PackedFileWriter::create(&self.dir, 0)),
        }
    }
}
