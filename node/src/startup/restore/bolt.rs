//! Reads a file of bbolt, the B+ tree in which etcd keeps its data. The Rust ports of it are no longer maintained.
//!
//! ```text
//! page      u64 id, u16 kind (1: branch, 2: leaf), u16 elements, u32 further pages, then the elements
//! branch    u32 offset, u32 length of the key, u64 page
//! leaf      u32 flags, u32 offset, u32 length of the key, u32 length of the value
//! meta      pages 0 and 1: u32 magic, u32 version, u32 page size, u32 flags, bucket, u64, u64, u64 transaction, checksum
//! bucket    u64 root page, u64 sequence. With the root 0, its only page follows
//! ```
//!
//! Numbers are little-endian. An offset counts from its element.

use std::collections::HashSet;
use std::io::{self, Read, Seek, SeekFrom};

use bytes::Bytes;

const MAGIC: u64 = 0xED0C_DAED;
/// The length of a page's head, of an element, and of a bucket's head.
const UNIT: usize = 16;

/// An open file.
pub(super) struct Bolt<F> {
    file: F,
    page_size: u64,
    /// The bucket of all buckets.
    root: Bytes,
}

impl<F: Read + Seek> Bolt<F> {
    /// `None`: the file is something else.
    pub(super) fn open(mut file: F) -> io::Result<Option<Self>> {
        let first = read(&mut file, 0, 5 * UNIT as u64)?;
        if number(&first, UNIT, 4).ok() != Some(MAGIC) {
            return Ok(None);
        }
        let page_size = number(&first, UNIT + 8, 4)?;
        let metas = [read(&mut file, page_size, 5 * UNIT as u64)?, first];
        let is_valid = |meta: &&Bytes| number(meta, 72, 8).is_ok_and(|sum| sum == fnv(&meta[UNIT..72]));
        let newest = metas.iter().filter(is_valid).max_by_key(|meta| number(meta, 64, 8).ok()).ok_or_else(corrupt)?;
        Ok(Some(Self { file, page_size, root: newest.slice(2 * UNIT..3 * UNIT) }))
    }

    /// Visits the keys and values of a bucket in order. A missing bucket is empty.
    pub(super) fn each(&mut self, name: &str, mut visit: impl FnMut(Bytes, Bytes) -> io::Result<()>) -> io::Result<()> {
        let mut bucket = None;
        self.walk(&self.root.clone(), &mut |key, value| {
            bucket = bucket.take().or((key == name).then_some(value));
            Ok(())
        })?;
        bucket.map_or(Ok(()), |bucket| self.walk(&bucket, &mut visit))
    }

    fn walk(&mut self, bucket: &Bytes, visit: &mut impl FnMut(Bytes, Bytes) -> io::Result<()>) -> io::Result<()> {
        let mut open = vec![number(bucket, 0, 8)?];
        let mut seen = HashSet::new();
        while let Some(id) = open.pop() {
            // A damaged file may have a cycle.
            seen.insert(id).then_some(()).ok_or_else(corrupt)?;
            let page = if id == 0 { part(bucket, UNIT, bucket.len().saturating_sub(UNIT))? } else { self.page(id)? };
            let elements = (1..=number(&page, 10, 2)? as usize).map(|nth| nth * UNIT);
            match number(&page, 8, 2)? {
                1 => open.extend(elements.rev().map(|at| number(&page, at + 8, 8)).collect::<io::Result<Vec<_>>>()?),
                2 => {
                    for at in elements {
                        let field = |nth: usize| number(&page, at + 4 * nth, 4).map(|number| number as usize);
                        let start = at + field(1)?;
                        let key = field(2)?;
                        let value = field(3)?;
                        visit(part(&page, start, key)?, part(&page, start + key, value)?)?;
                    }
                }
                _ => return Err(corrupt()),
            }
        }
        Ok(())
    }

    fn page(&mut self, id: u64) -> io::Result<Bytes> {
        let start = id.checked_mul(self.page_size).ok_or_else(corrupt)?;
        let first = read(&mut self.file, start, self.page_size)?;
        match number(&first, 12, 4)? {
            0 => Ok(first),
            further => read(&mut self.file, start, (further + 1).saturating_mul(self.page_size)),
        }
    }
}

/// Reads up to `length` bytes. Memory grows only with the bytes that the file has.
fn read(file: &mut (impl Read + Seek), start: u64, length: u64) -> io::Result<Bytes> {
    let mut bytes = Vec::with_capacity(length.min(1 << 16) as usize);
    file.seek(SeekFrom::Start(start))?;
    file.take(length).read_to_end(&mut bytes)?;
    Ok(bytes.into())
}

fn part(bytes: &Bytes, start: usize, length: usize) -> io::Result<Bytes> {
    bytes.get(start..start + length).map(|_| bytes.slice(start..start + length)).ok_or_else(corrupt)
}

fn number(bytes: &[u8], start: usize, length: usize) -> io::Result<u64> {
    let digits = bytes.get(start..start + length).ok_or_else(corrupt)?;
    Ok(digits.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte)))
}

/// The 64-bit hash FNV-1a.
pub(super) fn fnv(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3))
}

fn corrupt() -> io::Error {
    io::Error::other("a page in it is damaged")
}
