//! Reads the value log as it was at one moment.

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
use crate::storage::corruption::{self, CorruptionMarks, Subject, Verdict, data_loss};
use crate::storage::state::StateError;

/// The files of the value log at one moment. They are not deleted while a clone exists.
#[derive(Debug, Clone)]
pub(in crate::storage) struct Values {
    pub(super) dir: Arc<Path>,
    /// By their first addresses.
    pub(super) files: OrdMap<u64, Arc<ValueFile>>,
    pub(super) marks: Arc<CorruptionMarks>,
}

impl Values {
    /// The whole row, however it is stored. Blocks if it is a stub.
    pub(in crate::storage) fn resolve(&self, stored: Bytes) -> Result<Bytes, StateError> {
        let Some(Stub { pointer, .. }) = Stub::parse(&stored) else { return Ok(stored) };
        self.read(pointer).map(Bytes::from)
    }

    /// Reads a marked value again. Blocks.
    pub(in crate::storage) fn recheck(&self, pointer: Pointer) -> Verdict {
        match self.locate(pointer) {
            Ok((file, _)) if self.read(pointer).is_err() => Verdict::KeepIn(file.path.clone()),
            // If no file has the value, the collector has dropped it.
            Ok(_) | Err(_) => Verdict::Clear,
        }
    }

    fn read(&self, pointer: Pointer) -> Result<Vec<u8>, StateError> {
        let (file, offset) = self.locate(pointer)?;
        let mut value = vec![0; pointer.length as usize];
        let read = File::open(&file.path).and_then(|handle| handle.read_exact_at(&mut value, offset));
        read.map_err(|error| self.unreadable(file, pointer, error))?;
        self.verify(pointer, &value)?;
        Ok(value)
    }

    /// A reader for many values in the order of their addresses.
    pub(in crate::storage) fn in_order(self) -> SequentialReader {
        SequentialReader { values: self, open: None }
    }

    fn locate(&self, pointer: Pointer) -> Result<(&ValueFile, u64), StateError> {
        let found =
            self.files.get_prev(&pointer.address).and_then(|(_, file)| Some((&**file, file.offset_of(pointer)?)));
        found.ok_or_else(|| {
            corruption::error(&self.dir, &format!("no file has the value at address {}", pointer.address))
        })
    }

    fn verify(&self, pointer: Pointer, value: &[u8]) -> Result<(), StateError> {
        if crc32fast::hash(value) == pointer.checksum {
            return Ok(());
        }
        let (file, offset) = self.locate(pointer)?;
        Err(self.report(file, pointer, &format!("the value at byte {offset} does not match its checksum")))
    }

    fn unreadable(&self, file: &ValueFile, pointer: Pointer, error: io::Error) -> StateError {
        match data_loss(&error) {
            Some(reason) => self.report(file, pointer, reason),
            None => OpenError::io("read", &file.path, error).into(),
        }
    }

    fn report(&self, file: &ValueFile, pointer: Pointer, reason: &str) -> StateError {
        let Pointer { address, length, checksum } = pointer;
        self.marks.report(Subject::Value { address, length, checksum }, &file.path, reason)
    }
}

/// Reads values through a buffer.
pub(in crate::storage) struct SequentialReader {
    values: Values,
    open: Option<OpenFile>,
}

struct OpenFile {
    start: u64,
    reader: BufReader<File>,
    offset: u64,
}

impl SequentialReader {
    /// Reads a value, and checks it.
    pub(in crate::storage) fn read(&mut self, pointer: Pointer) -> Result<Vec<u8>, StateError> {
        let value = self.read_unchecked(pointer)?;
        self.values.verify(pointer, &value)?;
        Ok(value)
    }

    /// Reads a value even if it does not match its checksum. Its file is marked then.
    pub(super) fn read_even_if_corrupt(&mut self, pointer: Pointer) -> Result<Vec<u8>, StateError> {
        let value = self.read_unchecked(pointer)?;
        let _: Result<_, _> = self.values.verify(pointer, &value);
        Ok(value)
    }

    fn read_unchecked(&mut self, pointer: Pointer) -> Result<Vec<u8>, StateError> {
        let (file, offset) = self.values.locate(pointer)?;
        let failed = |error| self.values.unreadable(file, pointer, error);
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
