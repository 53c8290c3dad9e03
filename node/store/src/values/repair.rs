//! Finds the keys of corrupt values, and overwrites those values with intact copies.
//!
//! ```text
//! a read fails ──RepairRequest──┐
//!                               ├──> the healer fetches a copy ──> ValueLog::rewrite_value
//! Engine::find_corrupt_values ──┘
//! ```
//!
//! - A copy is written only if it matches the length and the checksum in this node's own stub.
//! - A repair writes only over the corrupt value, so a crash in the middle leaves that value corrupt and harms no
//!   other.
//! - A file with a bad block is first replaced with a copy of its other blocks.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use bytes::Bytes;
use muster_api::users::KeyspaceKind;
use tokio::sync::mpsc;

use super::file::ValueFile;
use super::{Pointer, Stub, ValueLog, ValueLogView};
use crate::corruption::CorruptionMarks;
use crate::error::StateError;
use crate::files::{OpenError, media};
use crate::threads::run_blocking_in_place;

/// How long a read waits for a repair, which is enough to skip one hung peer. A simulation has only one thread, so its
/// reads cannot wait.
const REPAIR_TIMEOUT: Duration = if cfg!(simulated) { Duration::ZERO } else { Duration::from_secs(5) };

/// A value in the value log that does not match its checksum, or is missing.
#[derive(Debug, Clone)]
pub struct CorruptValue {
    /// The name of the value's row, without its first byte. In `/kv`, this is the key.
    pub key: Bytes,
    /// The address of the event that replaced the value, if only the history needs it.
    pub replaced_at: Option<u64>,
    /// Whether the value has been replaced, but is among the key's kept versions.
    pub(crate) is_kept_version: bool,
    /// The file in which the value was found.
    pub path: PathBuf,
    pub(crate) pointer: Pointer,
    pub(crate) summary: Bytes,
    /// Identifies the engine, because `pointer` is meaningless once a snapshot has replaced that engine.
    marks: Arc<CorruptionMarks>,
}

impl CorruptValue {
    pub(crate) fn new(values: &ValueLogView, key: &[u8], Stub { pointer, summary, .. }: Stub<'_>) -> Self {
        Self {
            key: Bytes::copy_from_slice(key),
            replaced_at: None,
            is_kept_version: false,
            path: values.locate_value(pointer).map_or(&*values.dir, |(file, _)| &file.path).to_owned(),
            pointer,
            summary: Bytes::copy_from_slice(summary),
            marks: values.marks.clone(),
        }
    }

    /// Returns the key as it appears in a URL, such as `/kv/greeting`.
    pub fn describe_key(&self, keyspace: KeyspaceKind) -> String {
        match keyspace {
            KeyspaceKind::Kv if self.is_kept_version => format!("/history/{}", self.key.escape_ascii()),
            KeyspaceKind::Kv => format!("/kv/{}", self.key.escape_ascii()),
            // The name of a ring record begins with the hash of its key.
            KeyspaceKind::Ring => format!("/d/{}", self.key.get(size_of::<u64>()..).unwrap_or_default().escape_ascii()),
        }
    }

    /// Returns the original row if `copy` matches the checksum. In `/kv`, a copy is only the value, because the row's
    /// header differs between replicas. In the ring, it is the whole record.
    pub fn restore_row(&self, keyspace: KeyspaceKind, copy: &Bytes) -> Option<Bytes> {
        let row: Bytes = match keyspace {
            KeyspaceKind::Kv => [&self.summary[..], copy].concat().into(),
            KeyspaceKind::Ring => copy.clone(),
        };
        (row.len() == self.pointer.length as usize && crc32fast::hash(&row) == self.pointer.checksum).then_some(row)
    }
}

/// A read's request to repair a value. Dropping it fails the read.
#[derive(Debug)]
pub struct RepairRequest {
    /// The keyspace whose value log has the value.
    pub keyspace: KeyspaceKind,
    /// The value to repair.
    pub value: CorruptValue,
    /// Takes the intact row.
    pub reply: SyncSender<Bytes>,
}

/// Passes the [`RepairRequest`]s of one keyspace to the healer. If the queue is full, the read fails at once, and the
/// healer finds the value later through its corruption mark.
#[derive(Debug, Clone)]
pub(crate) struct RepairQueue {
    pub(crate) keyspace: KeyspaceKind,
    pub(crate) requests: mpsc::Sender<RepairRequest>,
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

impl ValueLog {
    /// Overwrites a corrupt value with `row`, which must come from [`CorruptValue::restore_row`]. Returns false if the
    /// value has been repaired or freed in the meantime, or its file was deleted. Blocks.
    pub(crate) fn rewrite_value(&self, value: &CorruptValue, row: &[u8]) -> Result<bool, StateError> {
        let _alone = self.restoring.lock();
        let values = self.view();
        let Ok((file, offset)) = values.locate_value(value.pointer) else { return Ok(false) };
        if !Arc::ptr_eq(&value.marks, &values.marks) || file.is_deleted() || values.read(value.pointer).is_ok() {
            return Ok(false);
        }
        // Reading the whole file for each of its corrupt values would be slow, so look at the value's blocks first.
        if File::open(&file.path).is_ok_and(|handle| media::is_read_failing(&handle, offset, row.len())) {
            self.replace_if_unreadable(file)?;
        }
        self.restore_layout(file)?;
        let written = File::options().write(true).open(&file.path).and_then(|handle| {
            handle.write_all_at(row, offset)?;
            handle.sync_data()
        });
        written.map_err(|error| OpenError::io("write", &file.path, error))?;
        // The mark stays until `find_corrupt_values` has checked the rest of the file.
        Ok(true)
    }

    /// Restores the files that were missing at the start, are too short or have a corrupt index, and returns their paths.
    /// Blocks.
    pub(crate) fn restore_layouts(&self) -> Result<Vec<PathBuf>, OpenError> {
        let mut restored = Vec::new();
        for file in self.view().files.values() {
            let _alone = self.restoring.lock();
            if self.restore_layout(file)? {
                restored.push(file.path.clone());
            }
        }
        Ok(restored)
    }

    /// Returns the path of a file that is in use, but was deleted or replaced by another program. Blocks.
    pub(crate) fn find_deleted_file(&self) -> Option<PathBuf> {
        self.view().files.values().find(|file| self.is_deleted(file)).map(|file| file.path.clone())
    }

    /// Like [`Self::find_deleted_file`], but looks only at the file that has the latest values.
    pub(crate) fn is_last_file_deleted(&self) -> bool {
        self.view().files.values().next_back().is_some_and(|file| self.is_deleted(file))
    }

    fn is_deleted(&self, file: &ValueFile) -> bool {
        if !file.is_deleted() {
            return false;
        }
        // A repair replaces a file before it pins the new one.
        let _alone = self.restoring.lock();
        file.is_deleted()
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
        if file.is_deleted() || file.has_intact_layout()? {
            return Ok(false);
        }
        self.replace_if_unreadable(file)?;
        self.stop_appending_to(file);
        let restored = file.restore_layout().and_then(|()| self.sync_directory());
        restored.map_err(|error| OpenError::io("write", &file.path, error))?;
        Ok(true)
    }
}
