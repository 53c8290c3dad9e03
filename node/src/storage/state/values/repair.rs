//! Finds the keys of corrupt values, and overwrites those values with intact copies.
//!
//! ```text
//! a read fails ──RepairRequest──┐
//!                               ├──> the healer fetches a copy ──> Engine::rewrite_value
//! Engine::find_corrupt_values ──┘
//! ```
//!
//! - A copy is written only if it matches the length and the checksum in this node's own stub.
//! - A repair writes only over the corrupt value, so a crash in the middle leaves that value corrupt and harms no
//!   other.
//! - A file with a bad block is first replaced with a copy of its other blocks.

use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use bytes::Bytes;
use muster_api::users::KeyspaceKind;
use tokio::sync::mpsc;

use super::file::{BUFFER, ValueFile};
use super::{Pointer, Stub, ValueLog, ValueLogView};
use crate::storage::corruption::{CorruptData, CorruptionMarks};
use crate::storage::media::{self, Retries};
use crate::storage::state::{Engine, StateError, parse_records, rows};
use crate::storage::{OpenError, run_blocking_in_place};

/// How long a read waits for a repair, which is enough to skip one hung peer. A simulation has only one thread, so its
/// reads cannot wait.
const REPAIR_TIMEOUT: Duration = if cfg!(simulated) { Duration::ZERO } else { Duration::from_secs(5) };
/// The most files that one search covers. Each has at most 16,384 values, so this bounds the size of the result.
const MAX_SEARCHED_FILES: usize = 16;

/// A value in the value log that does not match its checksum, or is missing.
#[derive(Debug, Clone)]
pub(crate) struct CorruptValue {
    /// The name of the value's row, without its first byte. In `/kv`, this is the key.
    pub(crate) key: Bytes,
    /// The address of the event that replaced the value, if only the history needs it.
    pub(crate) replaced_at: Option<u64>,
    /// The file in which the value was found.
    pub(crate) path: PathBuf,
    pub(in crate::storage) pointer: Pointer,
    pub(in crate::storage) summary: Bytes,
    /// Identifies the engine, because `pointer` is meaningless once a snapshot has replaced that engine.
    marks: Arc<CorruptionMarks>,
}

impl CorruptValue {
    pub(super) fn new(values: &ValueLogView, key: &[u8], Stub { pointer, summary, .. }: Stub<'_>) -> Self {
        Self {
            key: Bytes::copy_from_slice(key),
            replaced_at: None,
            path: values.locate_value(pointer).map_or(&*values.dir, |(file, _)| &file.path).to_owned(),
            pointer,
            summary: Bytes::copy_from_slice(summary),
            marks: values.marks.clone(),
        }
    }

    /// Returns the revision that wrote a value of `/kv`.
    pub(crate) fn revision(&self) -> u64 {
        rows::parse_key_row_header(&self.summary).map_or(0, |(head, _)| head.modify)
    }

    /// Returns the original row if `copy` matches the checksum. In `/kv`, a copy is only the value, because the row's
    /// header differs between replicas. In the ring, it is the whole record.
    pub(crate) fn restore_row(&self, keyspace: KeyspaceKind, copy: &Bytes) -> Option<Bytes> {
        let row: Bytes = match keyspace {
            KeyspaceKind::Kv => [&self.summary[..], copy].concat().into(),
            KeyspaceKind::Ring => copy.clone(),
        };
        (row.len() == self.pointer.length as usize && crc32fast::hash(&row) == self.pointer.checksum).then_some(row)
    }
}

/// A read's request to repair a value. Dropping it fails the read.
#[derive(Debug)]
pub(crate) struct RepairRequest {
    pub(crate) keyspace: KeyspaceKind,
    pub(crate) value: CorruptValue,
    /// Takes the intact row.
    pub(crate) reply: SyncSender<Bytes>,
}

/// Passes the [`RepairRequest`]s of one keyspace to the healer. If the queue is full, the read fails at once, and the
/// healer finds the value later through its corruption mark.
#[derive(Debug, Clone)]
pub(in crate::storage) struct RepairQueue {
    pub(in crate::storage) keyspace: KeyspaceKind,
    pub(in crate::storage) requests: mpsc::Sender<RepairRequest>,
}

impl RepairQueue {
    /// Returns the intact row, or `None` if no peer has supplied it in time. Blocks.
    pub(super) fn wait_for_repair(&self, value: CorruptValue) -> Option<Bytes> {
        let (reply, row) = sync_channel(1);
        // Send from inside the blocking section. Otherwise tokio might schedule the healer on this very thread.
        run_blocking_in_place(|| {
            self.requests.try_send(RepairRequest { keyspace: self.keyspace, value, reply }).ok()?;
            row.recv_timeout(REPAIR_TIMEOUT).ok()
        })
    }
}

impl Engine {
    /// Lists the corrupt values that the keys or the history need, in the files that are marked as corrupt. Also clears
    /// the marks of the values that nothing needs any more. Reads all rows and events, and blocks.
    pub(in crate::storage) fn find_corrupt_values(&self) -> Result<Vec<CorruptValue>, StateError> {
        let marked = self.marked_values();
        if marked.is_empty() {
            return Ok(Vec::new());
        }
        let snapshot = self.snapshot();
        let events = self.event_log().view();
        let files = snapshot.values.files.values().map(|file| file.start..file.end());
        let marked_files = files.filter(|file| marked.iter().any(|value| file.contains(&value.address)));
        let files = marked_files.take(MAX_SEARCHED_FILES).collect();
        let mut search = CorruptValueSearch { values: &snapshot.values, files, found: BTreeMap::new() };

        for row in snapshot.range(..) {
            let (name, stored) = row?;
            search.check_row(&name[1..], &stored, None)?;
            if self.is_closing() {
                return Err(StateError::Closed);
            }
        }
        let mut address = events.start_address();
        while address < events.end_address() {
            let bytes = events.read(address, BUFFER)?.ok_or(StateError::CorruptHistory)?;
            for record in parse_records(&bytes, address) {
                let record = record.ok_or(StateError::CorruptHistory)?;
                search.check_row(record.key, record.previous, Some(address))?;
                address += record.size() as u64;
            }
        }

        let is_resolved =
            |pointer: &Pointer| search.covers(pointer.address) && !search.found.contains_key(&pointer.address);
        let resolved = Vec::from_iter(marked.into_iter().filter(is_resolved));
        // A crash must not bring back a row that needs a corrupt value whose mark is gone. Don't flush otherwise, because
        // a restart restores the unflushed values from the log.
        if resolved.iter().any(|pointer| snapshot.values.read(*pointer).is_err()) {
            self.flush()?;
        }
        self.corruption_marks().clear_if(|subject| resolved.iter().any(|pointer| subject == (*pointer).into()));
        // A file has only a few marks, so its remaining corrupt values may have none now. Reading them marks them.
        Ok(search.found.into_values().filter(|value| snapshot.values.read(value.pointer).is_err()).collect())
    }

    /// Overwrites a corrupt value with `row`, which must come from [`CorruptValue::restore_row`]. Returns false if the
    /// value has been repaired or freed in the meantime. Blocks.
    pub(in crate::storage) fn rewrite_value(&self, value: &CorruptValue, row: &[u8]) -> Result<bool, StateError> {
        let _alone = self.value_log().restoring.lock();
        let values = self.value_log().view();
        let Ok((file, offset)) = values.locate_value(value.pointer) else { return Ok(false) };
        if !Arc::ptr_eq(&value.marks, &values.marks) || values.read(value.pointer).is_ok() {
            return Ok(false);
        }
        // Reading the whole file for each of its corrupt values would be slow, so look at the value's blocks first.
        if File::open(&file.path).is_ok_and(|handle| media::is_read_failing(&handle, offset, row.len())) {
            self.value_log().replace_if_unreadable(file)?;
        }
        self.value_log().restore_layout(file)?;
        let written = File::options().write(true).open(&file.path).and_then(|handle| {
            handle.write_all_at(row, offset)?;
            handle.sync_data()
        });
        written.map_err(|error| OpenError::io("write", &file.path, error))?;
        // The mark stays until `find_corrupt_values` has checked the rest of the file.
        Ok(true)
    }

    fn marked_values(&self) -> Vec<Pointer> {
        let mut pointers = Vec::new();
        for subject in self.corruption_marks().corrupt_data() {
            if let CorruptData::Value { address, length, checksum } = subject {
                pointers.push(Pointer { address, length, checksum });
            }
        }
        pointers
    }
}

impl ValueLog {
    /// Restores the files that are missing, are too short or have a corrupt index, and returns their paths. Blocks.
    pub(in crate::storage) fn restore_layouts(&self) -> Result<Vec<PathBuf>, OpenError> {
        let mut restored = Vec::new();
        for file in self.view().files.values() {
            let _alone = self.restoring.lock();
            if self.restore_layout(file)? {
                restored.push(file.path.clone());
            }
        }
        Ok(restored)
    }

    /// Restores the files that were deleted while in use, and adds their paths to `restored`. Blocks.
    ///
    /// # Errors
    /// Returns the path of the first file that cannot be restored.
    pub(in crate::storage) fn restore_deleted_files(&self, restored: &mut Vec<PathBuf>) -> Result<(), PathBuf> {
        for file in self.view().files.values().filter(|file| file.pin.is_deleted_or_replaced(&file.path)) {
            let _alone = self.restoring.lock();
            self.restore_layout(file).map_err(|_| file.path.clone())?;
            restored.push(file.path.clone());
        }
        Ok(())
    }

    /// Replaces a file that has bad blocks. The values in those blocks then fail their checksums until they are repaired.
    fn replace_if_unreadable(&self, file: &ValueFile) -> Result<(), OpenError> {
        if !media::has_bad_block(&file.path) {
            return Ok(());
        }
        self.stop_appending_to(file);
        let replaced = media::replace_with_copy(&file.path);
        file.pin.pin(&file.path);
        replaced.map_err(|error| OpenError::io("replace", &file.path, error))
    }

    fn stop_appending_to(&self, file: &ValueFile) {
        let mut tail = self.tail.lock();
        if let Some((_, handle)) = tail.open.take_if(|(open, _)| open.start == file.start) {
            tail.filled.push(handle);
        }
    }

    /// The caller must hold `restoring`.
    fn restore_layout(&self, file: &ValueFile) -> Result<bool, OpenError> {
        if file.has_intact_layout()? {
            return Ok(false);
        }
        self.replace_if_unreadable(file)?;
        // The open handle may belong to a deleted file.
        self.stop_appending_to(file);
        let restored = file.restore_layout().and_then(|()| self.sync_directory());
        restored.map_err(|error| OpenError::io("write", &file.path, error))?;
        Ok(true)
    }
}

/// Verifies the values in some files of the value log, and collects the corrupt ones by address.
struct CorruptValueSearch<'a> {
    values: &'a ValueLogView,
    files: Vec<Range<u64>>,
    found: BTreeMap<u64, CorruptValue>,
}

impl CorruptValueSearch<'_> {
    fn covers(&self, address: u64) -> bool {
        self.files.iter().any(|file| file.contains(&address))
    }

    fn check_row(&mut self, key: &[u8], stored: &[u8], replaced_at: Option<u64>) -> Result<(), StateError> {
        let Some(stub) = Stub::parse(stored).filter(|stub| self.covers(stub.pointer.address)) else { return Ok(()) };
        // The healer gives up a value that no peer has, so it must not find one that only a passing error hides.
        match self.values.read_with_retries(stub.pointer, Retries::Spread) {
            Err(error) if error.is_corruption() => {
                let value = CorruptValue { replaced_at, ..CorruptValue::new(self.values, key, stub) };
                self.found.insert(stub.pointer.address, value);
                Ok(())
            }
            read => read.map(drop),
        }
    }
}
