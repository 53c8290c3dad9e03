//! The checksum of a backup: its last 32 bytes are the SHA-256 of everything before them. etcd's snapshot files end in
//! the same way.

use std::io::{self, BufReader, Read};

use ring::digest::{Context, SHA256};

use crate::worker::Worker;

/// The length of the checksum.
pub const LENGTH: usize = 32;
/// The block size of a backup. The data before the checksum is a whole number of blocks.
pub const BLOCK: usize = 512;
/// The number of bytes that are read and hashed at a time.
pub const CHUNK_BYTES: usize = 256 << 10;

/// Computes and verifies the checksum of the bytes that are read through it or passed to [`Self::update`]. The hash
/// is computed on a separate thread, because it takes about as long as writing the bytes to disk.
pub struct Verifier<R> {
    reader: R,
    hasher: Worker<Vec<u8>, Context>,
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
        let hasher = Worker::spawn("checksum", Context::new(&SHA256), |sum, bytes: Vec<u8>| {
            sum.update(&bytes);
            Ok(())
        });
        Self { reader, hasher, tail: Vec::new() }
    }

    /// Feeds the next bytes to the verifier.
    pub fn update(&mut self, bytes: &[u8]) {
        self.tail.extend_from_slice(bytes);
        if self.tail.len() >= CHUNK_BYTES {
            let last = self.tail.split_off(self.tail.len() - BLOCK - LENGTH);
            self.hasher.send(std::mem::replace(&mut self.tail, last));
        }
    }

    /// Reads the rest of the file, and verifies the checksum.
    ///
    /// # Errors
    /// When the file cannot be read, or its checksum is wrong.
    pub fn finish(mut self) -> io::Result<Verified> {
        io::copy(&mut BufReader::with_capacity(CHUNK_BYTES, &mut self), &mut io::sink())?;
        let written = self.tail.split_off(self.tail.len().saturating_sub(LENGTH));
        let mut sum = self.hasher.finish()?;
        sum.update(&self.tail);
        if sum.finish().as_ref() != written {
            return Err(io::Error::other("checksum mismatch: the backup is incomplete or corrupt"));
        }
        let short_checksum = written.first_chunk().copied().map_or(0, u64::from_be_bytes);
        let last_block = self.tail.split_off(self.tail.len().saturating_sub(BLOCK));
        Ok(Verified { last_block, short_checksum })
    }
}

impl<R: Read> Read for Verifier<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.reader.read(buffer)?;
        self.update(&buffer[..length]);
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_chunk_counts_wherever_the_file_ends() {
        for length in [BLOCK, CHUNK_BYTES - LENGTH, CHUNK_BYTES, 3 * CHUNK_BYTES + BLOCK] {
            let mut file = Vec::from_iter((0..length).map(|at| (at % 251) as u8));
            file.extend(ring::digest::digest(&SHA256, &file).as_ref());
            assert_eq!(Verifier::new(&file[..]).finish().unwrap().last_block, file[length - BLOCK..length]);
            for at in [0, length / 2, length - 1, length] {
                file[at] ^= 1;
                assert!(Verifier::new(&file[..]).finish().is_err(), "byte {at} of {length}");
                file[at] ^= 1;
            }
        }
    }
}
