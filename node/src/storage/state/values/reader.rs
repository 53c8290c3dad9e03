//! Reads from a point-in-time view of the value log.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use imbl::OrdMap;

use super::file::{BUFFER, ValueFile};
use super::{Pointer, Stub};
use crate::storage::OpenError;
use crate::storage::corruption::{self, CorruptData, CorruptionMarks, RecheckResult, missing_or_truncated_reason};
use crate::storage::state::StateError;

/// The files of the value log at one moment. They are not deleted while a clone exists.
#[derive(Debug, Clone)]
pub(in crate::storage) struct ValueLogView {
    pub(super) dir: Arc<Path>,
    /// The files, keyed by their start addresses.
    pub(super) files: OrdMap<u64, Arc<ValueFile>>,
    pub(super) marks: Arc<CorruptionMarks>,
}

impl ValueLogView {
    /// Returns the complete row, reading it from the value log if `stored` is a stub. Blocks in that case.
    pub(in crate::storage) fn resolve_stub(&self, stored: Bytes) -> Result<Bytes, StateError> {
        let Some(Stub { pointer, .. }) = Stub::parse(&stored) else { return Ok(stored) };
        self.read(pointer).map(Bytes::from)
    }

    /// Rereads a value that is marked as corrupt. Blocks.
    pub(in crate::storage) fn recheck_value(&self, pointer: Pointer) -> RecheckResult {
        match self.locate_value(pointer) {
            Ok((file, _)) if self.read(pointer).is_err() => RecheckResult::KeepIn(file.path.clone()),
            // If no file has the value, the garbage collector has dropped the value.
            Ok(_) | Err(_) => RecheckResult::Clear,
        }
    }

    fn read(&self, pointer: Pointer) -> Result<Vec<u8>, StateError> {
        let (file, offset) = self.locate_value(pointer)?;
        let mut value = vec![0; pointer.length as usize];
        let read = File::open(&file.path).and_then(|handle| handle.read_exact_at(&mut value, offset));
        read.map_err(|error| self.classify_read_error(file, pointer, error))?;
        self.verify_checksum(pointer, &value)?;
        Ok(value)
    }

    /// Returns a buffered reader for reading many values in address order.
    pub(in crate::storage) fn into_sequential_reader(self) -> SequentialReader {
        SequentialReader { values: self, open: None }
    }

    fn locate_value(&self, pointer: Pointer) -> Result<(&ValueFile, u64), StateError> {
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
        Err(self.report_corruption(file, pointer, &format!("the value at byte {offset} does not match its checksum")))
    }

    fn classify_read_error(&self, file: &ValueFile, pointer: Pointer, error: io::Error) -> StateError {
        match missing_or_truncated_reason(&error) {
            Some(reason) => self.report_corruption(file, pointer, reason),
            None => OpenError::io("read", &file.path, error).into(),
        }
    }

    fn report_corruption(&self, file: &ValueFile, pointer: Pointer, reason: &str) -> StateError {
        let Pointer { address, length, checksum } = pointer;
        self.marks.record_corruption(CorruptData::Value { address, length, checksum }, &file.path, reason)
    }
}

/// Reads values through a buffer.
pub(in crate::storage) struct SequentialReader {
    values: ValueLogView,
    open: Option<OpenFile>,
}

struct OpenFile {
    start: u64,
    reader: BufReader<File>,
    offset: u64,
}

impl SequentialReader {
    /// Reads a value and verifies its checksum.
    pub(in crate::storage) fn read(&mut self, pointer: Pointer) -> Result<Vec<u8>, StateError> {
        let value = self.read_unchecked(pointer)?;
        self.values.verify_checksum(pointer, &value)?;
        Ok(value)
    }

    /// Reads a value even if it does not match its checksum, in which case its file is marked as corrupt.
    pub(super) fn read_even_if_corrupt(&mut self, pointer: Pointer) -> Result<Vec<u8>, StateError> {
        let value = self.read_unchecked(pointer)?;
        let _: Result<_, _> = self.values.verify_checksum(pointer, &value);
        Ok(value)
    }

    fn read_unchecked(&mut self, pointer: Pointer) -> Result<Vec<u8>, StateError> {
        let (file, offset) = self.values.locate_value(pointer)?;
        let failed = |error| self.values.classify_read_error(file, pointer, error);
        let mut open = match self.open.take() {
            Some(open) if open.start == file.start => open,
            _ => {
                let reader = BufReader::with_capacity(BUFFER, File::open(&file.path).map_err(failed)?);
                OpenFile { start: file.start, reader, offset: 0 }
            }
        };
        let mut value = vec![0; pointer.length as usize];
        open.reader.seek_relative(offset as i64 - open.offset as i64).map_err(failed)?;
        open.reader.read_exact(&mut value).map_err(failed)?;
        open.offset = offset + value.len() as u64;
        self.open = Some(open);
        Ok(value)
    }
}
