//! The value log: each large row is written once, and the tree and the history have [stubs](Stub) of it.
//!
//! ```text
//! tree       pod/a: stub ─────────────────────────────┐
//! history    event 9: previous stub ─┐     new stub ──┤
//!                                    v                v
//! values     │ packed ▓▓ ▓  ▓▓▓ │ plain ▓▓▓▓▓▓▓▓ │ plain ▓▓▓▓── end
//! ```
//!
//! So merges, counts, overwrites and deletes touch no large value. The blob files of `lsm-tree` cannot do this job,
//! because only the tree could point into them.
//!
//! - A value keeps its address for life. So the [collector] changes no row, and no write waits for it.
//! - The files cover all addresses without a gap, so a start notices a missing file.
//! - The engine syncs the value log before it writes a table. The row [`END`] says how far. A start cuts off the rest.
//! - One writer at a time appends values and commits their stubs.

mod collector;
mod conversion;
mod file;
mod live;
mod reader;
mod stub;

use std::cmp::Reverse;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use self::collector::Collection;
use self::file::{Packer, UNFINISHED, ValueFile};
pub(in crate::storage) use self::live::{LiveValues, Search};
pub(in crate::storage) use self::reader::{SequentialReader, Values};
pub(in crate::storage) use self::stub::{Pointer, Stub, separated_len, whole_len};
use crate::model::ClusterVersion;
use crate::storage::OpenError;
use crate::storage::corruption::CorruptionMarks;
use crate::storage::log::{create_dir, sync_dir};

/// The row with the address after the last value.
pub(super) const END: &[u8] = b"mvalues";

/// 2 KiB: a shorter row stays in the tree, where it shares a block with its neighbors. Tests have lower limits.
const LARGE: usize = if cfg!(simulated) {
    48
} else if cfg!(test) {
    256
} else {
    2 << 10
};
/// 8 MiB: the size of a file. The collector can rewrite one within the reserve of a full disk.
const FILE: u64 = if cfg!(any(test, simulated)) { 8 << 10 } else { 8 << 20 };
/// 1 MiB is worth a sync in the background. A long sync would delay the raft log.
const WORTH_A_SYNC: u64 = 1 << 20;
/// For each unsynced MiB beyond 16, a new byte waits 2 ns. So the writer slows down gradually to the pace of the disk.
const MANY_UNSYNCED: u64 = 16 << 20;
const NANOS_PER_EXCESS_MIB: u64 = 2;
/// At 64 MiB, the writer is down to 10 MB a second, and waits for a sync instead.
const MAX_UNSYNCED: u64 = 64 << 20;

/// The value log of one engine.
#[derive(Debug)]
pub(in crate::storage) struct ValueLog {
    dir: Arc<Path>,
    /// False while nodes of release 3.6 may need this data dir, or a snapshot of it.
    is_enabled: AtomicBool,
    /// No thread touches the disk while it holds this lock.
    current: Mutex<Values>,
    tail: Mutex<Tail>,
    /// Held during a sync. It has the kind of a failed sync, which is never repeated: the data may be lost.
    syncing: Mutex<Option<ErrorKind>>,
    unsynced_bytes: AtomicU64,
    bytes: AtomicU64,
    written: AtomicU64,
    /// The files that the collector has replaced.
    replaced: Mutex<Vec<Weak<ValueFile>>>,
    last_collection: Mutex<Option<Collection>>,
}

/// The end of the log.
#[derive(Debug, Default)]
struct Tail {
    end: u64,
    /// The file for the next value.
    open: Option<(Arc<ValueFile>, Arc<File>)>,
    /// The files that were filled since the last sync.
    filled: Vec<Arc<File>>,
    has_new_names: bool,
}

impl ValueLog {
    /// An empty log. Its folder is created with the first value.
    pub(super) fn new(dir: &Path, marks: Arc<CorruptionMarks>) -> Self {
        Self {
            dir: dir.into(),
            is_enabled: AtomicBool::new(false),
            current: Mutex::new(Values { dir: dir.into(), files: Default::default(), marks }),
            tail: Mutex::default(),
            syncing: Mutex::default(),
            unsynced_bytes: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            written: AtomicU64::new(0),
            replaced: Mutex::default(),
            last_collection: Mutex::default(),
        }
    }

    /// Finds the files for the addresses before `end`, checks that none is missing, and removes the remains of a crash.
    pub(super) fn open(&self, end: u64) -> Result<(), OpenError> {
        let mut found = self.list()?;
        // A packed file comes before the files that it has replaced.
        found.sort_by_key(|file| (file.start, Reverse(file.end()), file.bytes()));
        let mut files = Vec::new();
        let mut remains = Vec::new();
        let mut covered = 0;
        for file in found {
            if file.start == covered && covered < end {
                covered = file.end();
                files.push(file);
            } else {
                remains.push(file);
            }
        }
        let last = files.last();
        // Only a plain file can be ahead of the tables.
        if covered < end || covered > end && last.is_some_and(ValueFile::is_packed) {
            let (path, offset) = last.map_or((&*self.dir, 0), |last| (&last.path, last.bytes()));
            return Err(OpenError::corrupt(path, offset, "it is cut short, or the next file of values is missing"));
        }
        self.cut_off(last, end, &remains).map_err(|error| OpenError::io("shorten", &self.dir, error))?;
        self.bytes.store(files.iter().map(ValueFile::bytes).sum(), SeqCst);
        self.current.lock().files = files.into_iter().map(|file| (file.start, Arc::new(file))).collect();
        self.tail.lock().end = end;
        self.is_enabled.store(end > 0, SeqCst);
        Ok(())
    }

    fn list(&self) -> Result<Vec<ValueFile>, OpenError> {
        let entries = match fs::read_dir(&self.dir).and_then(Iterator::collect) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            entries => entries.map_err(|error| OpenError::io("list", &self.dir, error))?,
        };
        entries.iter().filter_map(|entry| ValueFile::open(entry.path()).transpose()).collect()
    }

    /// New files will begin at other addresses, so the removed bytes must not return after a power failure.
    fn cut_off(&self, last: Option<&ValueFile>, end: u64, remains: &[ValueFile]) -> io::Result<()> {
        let _: Result<_, _> = fs::remove_file(self.dir.join(UNFINISHED));
        // A killed process may not have synced the name of a packed file.
        self.sync_names()?;
        remains.iter().try_for_each(|file| fs::remove_file(&file.path))?;
        if let Some(last) = last.filter(|last| !last.is_packed()) {
            let handle = File::options().write(true).open(&last.path)?;
            handle.set_len(end - last.start)?;
            handle.sync_all()?;
            last.set_end(end);
        }
        if remains.is_empty() { Ok(()) } else { self.sync_names() }
    }

    /// Begins to take values if all nodes of a cluster with this version can read them.
    pub(in crate::storage) fn allow_formats_of(&self, version: ClusterVersion) {
        self.is_enabled.fetch_or(version >= ClusterVersion::V3_7, SeqCst);
    }

    /// Whether a row of this length belongs here.
    pub(in crate::storage) fn takes(&self, length: usize) -> bool {
        length >= LARGE && self.is_enabled.load(SeqCst)
    }

    /// Appends a row. Returns its stub, and the new value of the row [`END`]. Blocks.
    pub(super) fn append(&self, row: &[u8], summary: &[u8]) -> io::Result<(Bytes, u64)> {
        self.keep_pace(row.len() as u64)?;
        let mut tail = self.tail.lock();
        let (file, handle) = match tail.open.clone() {
            Some(open) => open,
            None => self.begin_file(&mut tail)?,
        };
        let pointer = Pointer { address: tail.end, length: row.len() as u32, checksum: crc32fast::hash(row) };
        handle.write_all_at(row, pointer.address - file.start)?;
        tail.end += row.len() as u64;
        file.set_end(tail.end);
        for counter in [&self.unsynced_bytes, &self.bytes, &self.written] {
            counter.fetch_add(row.len() as u64, SeqCst);
        }
        if file.bytes() >= FILE {
            tail.open = None;
            tail.filled.push(handle);
        }
        Ok((Stub { pointer, summary }.encode(), tail.end))
    }

    fn keep_pace(&self, bytes: u64) -> io::Result<()> {
        let unsynced = self.unsynced_bytes.load(SeqCst);
        if unsynced > MAX_UNSYNCED {
            return self.sync();
        }
        if let Some(excess) = unsynced.checked_sub(MANY_UNSYNCED) {
            std::thread::sleep(Duration::from_nanos(bytes * (excess >> 20) * NANOS_PER_EXCESS_MIB));
        }
        Ok(())
    }

    fn begin_file(&self, tail: &mut Tail) -> io::Result<(Arc<ValueFile>, Arc<File>)> {
        if tail.end == 0 {
            // If the data dir was deleted, no part of it may be created again.
            fs::metadata(self.dir.parent().unwrap_or(&self.dir))?;
            create_dir(&self.dir)?;
        }
        let (file, handle) = ValueFile::create(&self.dir, tail.end)?;
        let file = Arc::new(file);
        self.current.lock().files.insert(file.start, file.clone());
        tail.has_new_names = true;
        Ok(tail.open.insert((file, Arc::new(handle))).clone())
    }

    /// Whether a thread should call [`Self::sync`]. After a failure on any thread, that call stops the engine.
    pub(super) fn is_worth_a_sync(&self) -> bool {
        let has_failed = self.syncing.try_lock().is_some_and(|failed| failed.is_some());
        has_failed || self.unsynced_bytes.load(SeqCst) >= WORTH_A_SYNC
    }

    /// Brings all values to the disk. Blocks.
    pub(super) fn sync(&self) -> io::Result<()> {
        let mut failed = self.syncing.lock();
        if let Some(kind) = *failed {
            return Err(io::Error::new(kind, "an earlier sync of the value log has failed"));
        }
        let mut tail = self.tail.lock();
        let bytes = self.unsynced_bytes.load(SeqCst);
        if bytes == 0 {
            return Ok(());
        }
        let has_new_names = std::mem::take(&mut tail.has_new_names);
        let mut handles = std::mem::take(&mut tail.filled);
        handles.extend(tail.open.iter().map(|(_, handle)| handle.clone()));
        drop(tail);
        let sync = || {
            handles.iter().try_for_each(|handle| handle.sync_data())?;
            if has_new_names { sync_dir(&self.dir) } else { Ok(()) }
        };
        sync().inspect_err(|error| *failed = Some(error.kind()))?;
        self.unsynced_bytes.fetch_sub(bytes, SeqCst);
        Ok(())
    }

    /// Syncs the folder, if it exists.
    pub(super) fn sync_names(&self) -> io::Result<()> {
        if self.dir.try_exists()? { sync_dir(&self.dir) } else { Ok(()) }
    }

    /// The files as they are now.
    pub(in crate::storage) fn current(&self) -> Values {
        self.current.lock().clone()
    }

    /// Bytes of all values, including garbage.
    pub(in crate::storage) fn bytes(&self) -> u64 {
        self.bytes.load(SeqCst)
    }

    /// Bytes that were written since the log was opened.
    pub(super) fn written(&self) -> u64 {
        self.written.load(SeqCst)
    }

    /// Begins to fill this empty log with the values of a snapshot.
    pub(in crate::storage) fn receive(&self) -> ValueReceiver {
        ValueReceiver { dir: self.dir.clone(), packer: None }
    }
}

/// Stores the values of a snapshot under their addresses.
#[derive(Debug)]
pub(in crate::storage) struct ValueReceiver {
    dir: Arc<Path>,
    packer: Option<Packer>,
}

impl ValueReceiver {
    pub(in crate::storage) fn add(&mut self, address: u64, value: &[u8]) -> io::Result<()> {
        let mut packer = self.packer_before(address)?;
        if packer.bytes() >= FILE {
            packer.finish(address)?;
            packer = Packer::create(&self.dir, address)?;
        }
        self.packer.insert(packer).add(address, value)
    }

    /// Completes the files for the addresses before `end`. They are on the disk when this returns.
    pub(in crate::storage) fn finish(&mut self, end: u64) -> io::Result<()> {
        if end > 0 {
            self.packer_before(end)?.finish(end)?;
            sync_dir(&self.dir)?;
        }
        Ok(())
    }

    fn packer_before(&mut self, address: u64) -> io::Result<Packer> {
        match self.packer.take() {
            Some(packer) if packer.end() <= address => Ok(packer),
            Some(_) => Err(io::Error::other("its values are not in order")),
            None => create_dir(&self.dir).and_then(|()| Packer::create(&self.dir, 0)),
        }
    }
}
