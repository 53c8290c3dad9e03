//! Content of a file, and the blocks that it occupies.

use std::collections::BTreeSet;
use std::ops::Range;

/// 4 KiB: the unit of disk space.
pub(super) const BLOCK: u64 = 4096;

/// The bytes of a file. Ranges that were never written are holes and read as zeros.
#[derive(Debug, Default)]
pub(super) struct Content {
    pub(super) bytes: Vec<u8>,
    /// The blocks that have been written. The others are holes and occupy no space.
    blocks: BTreeSet<usize>,
}

impl Content {
    /// Writes at an offset. A gap before it becomes a hole.
    pub(super) fn put(&mut self, at: usize, new: &[u8]) {
        let end = at + new.len();
        self.extend_to(end);
        self.bytes[at..end].copy_from_slice(new);
        self.blocks.extend(blocks(at, new.len()));
    }

    /// Bytes of disk space that a write would newly occupy.
    pub(super) fn missing(&self, at: usize, length: usize) -> u64 {
        blocks(at, length).filter(|block| !self.blocks.contains(block)).count() as u64 * BLOCK
    }

    /// Truncates the file, or extends it with a hole.
    pub(super) fn resize(&mut self, length: usize) {
        self.extend_to(length);
        self.bytes.truncate(length);
        self.blocks.split_off(&blocks(0, length).end);
    }

    /// Bytes of disk space that the file occupies.
    pub(super) fn allocated_bytes(&self) -> u64 {
        self.blocks.len() as u64 * BLOCK
    }

    /// Appends zeros. Without optimization, `Vec::resize` writes them one at a time, and the node waits for its disk.
    fn extend_to(&mut self, length: usize) {
        self.bytes.append(&mut vec![0; length.saturating_sub(self.bytes.len())]);
    }
}

/// The blocks that a write touches.
fn blocks(at: usize, length: usize) -> Range<usize> {
    at / BLOCK as usize..(at + length).div_ceil(BLOCK as usize)
}
