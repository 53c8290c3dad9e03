//! Writes a backup to its file, and verifies and fsyncs it while the download continues.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;

use muster_common::worker::Worker;

/// The number of bytes between two background fsyncs.
const SYNC_BYTES: u64 = 32 << 20;

/// Reads back all that it writes. The download's checksum then holds for the file too, without hashing it again.
pub(super) struct VerifyingWriter<'a> {
    file: &'a File,
    length: u64,
    next_sync: u64,
    read_back: Vec<u8>,
    fsync: Worker<File>,
}

impl<'a> VerifyingWriter<'a> {
    /// Starts writing to an empty file.
    pub(super) fn new(file: &'a File) -> Self {
        Self { file, length: 0, next_sync: SYNC_BYTES, read_back: Vec::new(), fsync: Worker::spawn_fsync() }
    }

    /// Waits until the whole file is durable.
    pub(super) fn finish(self) -> io::Result<()> {
        self.fsync.finish()?;
        self.file.sync_all()
    }
}

impl Write for VerifyingWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write_all(bytes)?;
        self.read_back.resize(bytes.len(), 0);
        self.file.read_exact_at(&mut self.read_back, self.length)?;
        if self.read_back != bytes {
            return Err(io::Error::other("the file differs from the data that was written to it"));
        }
        self.length += bytes.len() as u64;
        if self.length >= self.next_sync {
            self.fsync.send(self.file.try_clone()?);
            self.next_sync = self.length + SYNC_BYTES;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
