//! Reads from a point-in-time view of the value log.

use std::io::{BufReader, Read, Seek, SeekFrom};
use std::path::Path;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use imbl::OrdMap;

use super::file::{BUFFER, ValueFile};
use super::{CorruptValue, Pointer, RepairQueue, Stub};
use crate::corruption;
use crate::corruption::{CorruptData, CorruptionMarks, RecheckResult};
use crate::error::StateError;
use crate::files::media;
use crate::files::media::{Retries, evict_from_page_cache};
use crate::files::pin::FileCursor;

/// The files of the value log at one moment. They are not deleted while a clone exists.
#[derive(Debug, Clone)]
pub(crate) struct ValueLogView {
    pub(super) dir: Arc<Path>,
    /// The files, keyed by their start addresses.
    pub(crate) files: OrdMap<u64, Arc<ValueFile>>,
    pub(super) marks: Arc<CorruptionMarks>,
    /// Where reads ask for the repair of a corrupt value. It is unset outside a data directory.
    pub(crate) repair_queue: Arc<OnceLock<RepairQueue>>,
}

impl ValueLogView {
    /// Returns the complete row of `key`, reading it from the value log if `stored` is a stub. Blocks in that case, and
    /// waits for a repair if the value is corrupt.
    pub(crate) fn resolve_stub(&self, key: &[u8], stored: Bytes) -> Result<Bytes, StateError> {
        let Some(stub) = Stub::parse(&stored) else { return Ok(stored) };
        if let Some(row) = self.try_read_from_open_file(stub.pointer) {
            return Ok(row.into());
        }
        match (self.read(stub.pointer), self.repair_queue.get()) {
            (Err(error), Some(queue)) if error.is_corruption() => {
                match queue.wait_for_repair(CorruptValue::new(self, key, stub)) {
                    Some(row) => Ok(row),
                    // The failure may stop the node, so make sure that the error is not a passing one.
                    None => self.read_with_retries(stub.pointer, Retries::Spread).map(Bytes::from),
                }
            }
            (read, _) => read.map(Bytes::from),
        }
    }

    /// Like [`Self::resolve_stub`], but returns `None` for a corrupt value instead of waiting for a repair. Two nodes
    /// that ask each other for the same value would otherwise wait for each other.
    pub(crate) fn resolve_stub_if_intact(&self, stored: Bytes) -> Result<Option<Bytes>, StateError> {
        let Some(stub) = Stub::parse(&stored) else { return Ok(Some(stored)) };
        match self.read(stub.pointer) {
            Ok(row) => Ok(Some(row.into())),
            Err(error) if error.is_corruption() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// If `stored` is a stub, asks the kernel to start reading its value.
    pub(crate) fn prefetch(&self, stored: &[u8]) {
        if let Some(Stub { pointer, .. }) = Stub::parse(stored)
            && let Ok((file, offset)) = self.locate_value(pointer)
        {
            prefetch_file_range(file, offset, pointer.length.into());
        }
    }

    /// Drops the file that contains `address` from the page cache, and returns the end of that file's addresses.
    pub(crate) fn evict_file_from_page_cache(&self, address: u64) -> u64 {
        let Some((_, file)) = self.files.get_prev(&address) else { return address };
        evict_from_page_cache(&file.path, file.bytes());
        file.end()
    }

    /// Rereads a value that is marked as corrupt. Blocks.
    pub(crate) fn recheck_value(&self, pointer: Pointer) -> RecheckResult {
        match self.locate_value(pointer) {
            Ok((file, _)) if self.read(pointer).is_err() => RecheckResult::KeepIn(file.path.clone()),
            // If no file has the value, the garbage collector has dropped the value.
            Ok(_) | Err(_) => RecheckResult::Clear,
        }
    }

    /// Reads and verifies a value without opening its file, which would cost more than the read. Returns `None` on any
    /// failure, because only the file that now has the name counts for corruption.
    fn try_read_from_open_file(&self, pointer: Pointer) -> Option<Vec<u8>> {
        let (file, offset) = self.locate_value(pointer).ok()?;
        let mut cursor = FileCursor::new(file.pin.pinned_file()?);
        let mut value = vec![0; pointer.length as usize];
        cursor.seek(SeekFrom::Start(offset)).and_then(|_| cursor.read_exact(&mut value)).ok()?;
        (crc32fast::hash(&value) == pointer.checksum).then_some(value)
    }

    /// Reads and verifies a value. It does not wait for a media error to pass, because a peer's copy arrives sooner.
    pub(crate) fn read(&self, pointer: Pointer) -> Result<Vec<u8>, StateError> {
        self.read_with_retries(pointer, Retries::Immediate)
    }

    pub(crate) fn read_with_retries(&self, pointer: Pointer, retries: Retries) -> Result<Vec<u8>, StateError> {
        let value = self.read_unchecked(pointer, retries)?;
        self.verify_checksum(pointer, &value)?;
        Ok(value)
    }

    fn read_unchecked(&self, pointer: Pointer, retries: Retries) -> Result<Vec<u8>, StateError> {
        let (file, offset) = self.locate_value(pointer)?;
        let length = pointer.length as usize;
        let read = file
            .pin
            .open(&file.path)
            .and_then(|handle| media::read_exact_at(&handle, &file.path, offset, length, retries));
        read.map_err(|error| self.marks.classify_read_error(pointer.into(), &file.path, error))
    }

    /// Returns a buffered reader for reading many values in address order.
    pub(crate) fn into_sequential_reader(self) -> SequentialReader {
        SequentialReader { values: self, open: None }
    }

    pub(super) fn locate_value(&self, pointer: Pointer) -> Result<(&ValueFile, u64), StateError> {
        let found =
            self.files.get_prev(&pointer.address).and_then(|(_, file)| Some((&**file, file.offset_of_value(pointer)?)));
        found.ok_or_else(|| {
            corruption::corrupt_file_error(
                &self.dir,
                &format!("value at address {} not found in the value log", pointer.address),
            )
        })
    }

    fn verify_checksum(&self, pointer: Pointer, value: &[u8]) -> Result<(), StateError> {
        if crc32fast::hash(value) == pointer.checksum {
            return Ok(());
        }
        let (file, offset) = self.locate_value(pointer)?;
        let reason = format!("the value at byte {offset} does not match its checksum");
        Err(self.marks.record_corruption(pointer.into(), &file.path, &reason))
    }
}

impl From<Pointer> for CorruptData {
    fn from(Pointer { address, length, checksum }: Pointer) -> Self {
        Self::Value { address, length, checksum }
    }
}

/// Reads values through a buffer.
pub(crate) struct SequentialReader {
    values: ValueLogView,
    open: Option<OpenFile>,
}

struct OpenFile {
    start: u64,
    reader: BufReader<FileCursor>,
    offset: u64,
    /// How many bytes of the next file have been prefetched.
    prefetched: u64,
}

impl SequentialReader {
    /// Reads a value and verifies its checksum.
    pub(crate) fn read(&mut self, pointer: Pointer) -> Result<Vec<u8>, StateError> {
        let value = self.read_unchecked(pointer)?;
        self.values.verify_checksum(pointer, &value)?;
        Ok(value)
    }

    /// Reads a value without verifying its checksum.
    pub(super) fn read_unchecked(&mut self, pointer: Pointer) -> Result<Vec<u8>, StateError> {
        let (file, offset) = self.values.locate_value(pointer)?;
        let failed = |error| self.values.marks.classify_read_error(pointer.into(), &file.path, error);
        let mut open = match self.open.take() {
            Some(open) if open.start == file.start => open,
            _ => {
                let reader =
                    BufReader::with_capacity(BUFFER, FileCursor::new(file.pin.open(&file.path).map_err(failed)?));
                OpenFile { start: file.start, reader, offset: 0, prefetched: 0 }
            }
        };
        let mut value = vec![0; pointer.length as usize];
        open.reader.seek_relative(offset as i64 - open.offset as i64).map_err(failed)?;
        if open.reader.read_exact(&mut value).is_err() {
            // The error may come from a later value in the buffer.
            return self.values.read_unchecked(pointer, Retries::Spread);
        }
        open.offset = offset + value.len() as u64;
        self.open = Some(open);
        Ok(value)
    }

    /// Prefetches as much of the next file as has been read of the current file. The kernel's own readahead starts
    /// from scratch in each file, which leaves the disk idle for much of the time.
    pub(crate) fn prefetch_next_file(&mut self) {
        if let Some(open) = &mut self.open
            && let Some((_, next)) = self.values.files.get_next(&(open.start + 1))
        {
            prefetch_file_range(next, open.prefetched, open.offset.saturating_sub(open.prefetched));
            open.prefetched = open.offset;
        }
    }
}

/// Asks the kernel to start reading part of a file. Only Linux supports this. The actual read reports any error.
#[cfg_attr(not(target_os = "linux"), expect(unused_variables, reason = "the body is empty"))]
fn prefetch_file_range(file: &ValueFile, offset: u64, length: u64) {
    #[cfg(target_os = "linux")]
    if let Some(length) = std::num::NonZeroU64::new(length)
        && let Some(handle) = file.pin.pinned_file().or_else(|| file.pin.open(&file.path).ok())
    {
        let _: Result<_, _> = rustix::fs::fadvise(handle, offset, Some(length), rustix::fs::Advice::WillNeed);
    }
}
