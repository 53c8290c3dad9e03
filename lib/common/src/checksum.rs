//! The checksum of a backup: its last 32 bytes are the SHA-256 of everything before them. etcd's snapshot files end in
//! the same way.

use std::io::{self, Read};

use ring::digest::{Context, SHA256};

/// The length of the checksum.
pub const LENGTH: usize = 32;
/// The block size of a backup. The data before the checksum is a whole number of blocks.
pub const BLOCK: usize = 512;

/// Computes and verifies the checksum of the bytes that are read through it or passed to [`Self::update`].
pub struct Verifier<R> {
    reader: R,
    sum: Context,
    /// The most recently read bytes. They are not hashed yet, because the file may end here, in which case they include
    /// the checksum itself.
    tail: Vec<u8>,
}

/// The result of verifying a file whose checksum is valid.
#[derive(Debug)]
pub struct Verified {
    /// The last [`BLOCK`] bytes before the checksum.
    pub last_block: Vec<u8>,
    /// The first eight bytes of the checksum.
    pub short_checksum: u64,
}

impl<R: Read> Verifier<R> {
    /// Creates a verifier for a reader that is at the start of a file.
    pub fn new(reader: R) -> Self {
        Self { reader, sum: Context::new(&SHA256), tail: Vec::new() }
    }

    /// Feeds the next bytes to the verifier.
    pub fn update(&mut self, bytes: &[u8]) {
        self.tail.extend_from_slice(bytes);
        let settled = self.tail.len().saturating_sub(BLOCK + LENGTH);
        self.sum.update(self.tail.drain(..settled).as_slice());
    }

    /// Reads the rest of the file, and verifies the checksum.
    ///
    /// # Errors
    /// When the file cannot be read, or its checksum is wrong.
    pub fn finish(mut self) -> io::Result<Verified> {
        io::copy(&mut self, &mut io::sink())?;
        let written = self.tail.split_off(self.tail.len().saturating_sub(LENGTH));
        self.sum.update(&self.tail);
        if self.sum.finish().as_ref() != written {
            return Err(io::Error::other("checksum mismatch: the backup is incomplete or corrupt"));
        }
        let short_checksum = written.first_chunk().copied().map_or(0, u64::from_be_bytes);
        Ok(Verified { last_block: self.tail, short_checksum })
    }
}

impl<R: Read> Read for Verifier<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.reader.read(buffer)?;
        self.update(&buffer[..length]);
        Ok(length)
    }
}
