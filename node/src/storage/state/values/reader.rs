//! Reads the value log as it was at one moment.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use imbl::OrdMap;

use super::file::{BUFFER, ValueFile};
use super::{Pointer, Stub};
use crate::storage::OpenError;
use crate::storage::state::StateError;

/// The files of the value log at one moment. They are not deleted while a clone exists.
#[derive(Debug, Clone)]
pub(in crate::storage) struct Values {
    pub(super) dir: Arc<Path>,
    /// By their first addresses.
    pub(super) files: OrdMap<u64, Arc<ValueFile>>,
    /// The first damage that any reader has met. No merge reads the values, so the engine would not notice it.
    pub(super) damage: Arc<OnceLock<StateError>>,
}

impl Values {
    /// The whole row, however it is stored. Blocks if it is a stub.
    pub(in crate::storage) fn resolve(&self, stored: Bytes) -> Result<Bytes, StateError> {
        let Some(Stub { pointer, .. }) = Stub::parse(&stored) else { return Ok(stored) };
        let (file, offset) = self.locate(pointer)?;
        let mut value = vec![0; pointer.length as usize];
        let read = File::open(&file.path).and_then(|handle| handle.read_exact_at(&mut value, offset));
        read.map_err(|error| unreadable(file, error))?;
        self.verify(pointer, &value)?;
        Ok(value.into())
    }

    /// A reader for many values in the order of their addresses.
    pub(in crate::storage) fn in_order(self) -> SequentialReader {
        SequentialReader { values: self, open: None }
    }

    fn locate(&self, pointer: Pointer) -> Result<(&ValueFile, u64), StateError> {
        let found =
            self.files.get_prev(&pointer.address).and_then(|(_, file)| Some((&**file, file.offset_of(pointer)?)));
        found.ok_or_else(|| OpenError::damaged(&self.dir, pointer.address, "a value is missing").into())
    }

    fn verify(&self, pointer: Pointer, value: &[u8]) -> Result<(), StateError> {
        if crc32fast::hash(value) == pointer.checksum {
            return Ok(());
        }
        let (file, offset) = self.locate(pointer)?;
        let error = StateError::from(OpenError::damaged(&file.path, offset, "a value does not fit its checksum"));
        if self.damage.set(error.clone()).is_ok() {
            log::error!("{error}");
        }
        Err(error)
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

    pub(super) fn read_unchecked(&mut self, pointer: Pointer) -> Result<Vec<u8>, StateError> {
        let (file, offset) = self.values.locate(pointer)?;
        let failed = |error| unreadable(file, error);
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

fn unreadable(file: &ValueFile, error: io::Error) -> StateError {
    OpenError::io("read", &file.path, error).into()
}
