//! Reads a bbolt file, the B+ tree in which etcd stores its data. The Rust ports of bbolt are unmaintained.
//!
//! ```text
//! page      u64 id, u16 kind (1: branch, 2: leaf), u16 elements, u32 further pages, then the elements
//! branch    u32 offset, u32 length of the key, u64 page
//! leaf      u32 flags, u32 offset, u32 length of the key, u32 length of the value
//! meta      pages 0 and 1: u32 magic, u32 version, u32 page size, u32 flags, bucket, u64, u64, u64 transaction,
//!           checksum
//! bucket    u64 root page, u64 sequence. If the root page is 0, the bucket's only page follows inline
//! ```
//!
//! Numbers are little-endian. Each offset is relative to the start of its element.

use std::collections::HashSet;
use std::io::{self, Read, Seek, SeekFrom};

use bytes::Bytes;

const MAGIC: u64 = 0xED0C_DAED;
/// The size of a page header, an element, and a bucket header.
const UNIT: usize = 16;

/// A reader for a bbolt database file.
pub(super) struct Bolt<F> {
    file: F,
    page_size: u64,
    /// The header of the root bucket, whose entries are the named buckets.
    root: Bytes,
}

impl<F: Read + Seek> Bolt<F> {
    /// Opens a file, or returns `None` if it is not a bbolt file.
    pub(super) fn open(mut file: F) -> io::Result<Option<Self>> {
        let first = read_at(&mut file, 0, 5 * UNIT as u64)?;
        if parse_le_uint(&first, UNIT, 4).ok() != Some(MAGIC) {
            return Ok(None);
        }
        let page_size = parse_le_uint(&first, UNIT + 8, 4)?;
        let metas = [read_at(&mut file, page_size, 5 * UNIT as u64)?, first];
        let is_valid = |meta: &&Bytes| parse_le_uint(meta, 72, 8).is_ok_and(|sum| sum == fnv1a_hash(&meta[UNIT..72]));
        let newest = metas
            .iter()
            .filter(is_valid)
            .max_by_key(|meta| parse_le_uint(meta, 64, 8).ok())
            .ok_or_else(corrupt_page_error)?;
        Ok(Some(Self { file, page_size, root: newest.slice(2 * UNIT..3 * UNIT) }))
    }

    /// Visits the keys and values of a bucket in order. A missing bucket is empty.
    pub(super) fn for_each_in_bucket(
        &mut self,
        name: &str,
        mut visit: impl FnMut(Bytes, Bytes) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut bucket = None;
        self.walk_bucket(&self.root.clone(), &mut |key, value| {
            if bucket.is_none() && key == name {
                bucket = Some(value);
            }
            Ok(())
        })?;
        bucket.map_or(Ok(()), |bucket| self.walk_bucket(&bucket, &mut visit))
    }

    fn walk_bucket(
        &mut self,
        bucket: &Bytes,
        visit: &mut impl FnMut(Bytes, Bytes) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut open = vec![parse_le_uint(bucket, 0, 8)?];
        let mut seen = HashSet::new();
        while let Some(id) = open.pop() {
            // A corrupt file may have a cycle.
            if !seen.insert(id) {
                return Err(corrupt_page_error());
            }
            let page = if id == 0 {
                checked_slice(bucket, UNIT, bucket.len().saturating_sub(UNIT))?
            } else {
                self.read_page(id)?
            };
            let elements = (1..=parse_le_uint(&page, 10, 2)? as usize).map(|nth| nth * UNIT);
            match parse_le_uint(&page, 8, 2)? {
                1 => open
                    .extend(elements.rev().map(|at| parse_le_uint(&page, at + 8, 8)).collect::<io::Result<Vec<_>>>()?),
                2 => {
                    for at in elements {
                        let field = |nth: usize| parse_le_uint(&page, at + 4 * nth, 4).map(|number| number as usize);
                        let start = at + field(1)?;
                        let key = field(2)?;
                        let value = field(3)?;
                        visit(checked_slice(&page, start, key)?, checked_slice(&page, start + key, value)?)?;
                    }
                }
                _ => return Err(corrupt_page_error()),
            }
        }
        Ok(())
    }

    fn read_page(&mut self, id: u64) -> io::Result<Bytes> {
        let start = id.checked_mul(self.page_size).ok_or_else(corrupt_page_error)?;
        let first = read_at(&mut self.file, start, self.page_size)?;
        match parse_le_uint(&first, 12, 4)? {
            0 => Ok(first),
            further => read_at(&mut self.file, start, (further + 1).saturating_mul(self.page_size)),
        }
    }
}

/// Reads up to `length` bytes at offset `start`. The buffer grows only as data is read, so a corrupt length cannot
/// cause a huge allocation.
fn read_at(file: &mut (impl Read + Seek), start: u64, length: u64) -> io::Result<Bytes> {
    let mut bytes = Vec::with_capacity(length.min(1 << 16) as usize);
    file.seek(SeekFrom::Start(start))?;
    file.take(length).read_to_end(&mut bytes)?;
    Ok(bytes.into())
}

fn checked_slice(bytes: &Bytes, start: usize, length: usize) -> io::Result<Bytes> {
    bytes.get(start..start + length).map(|_| bytes.slice(start..start + length)).ok_or_else(corrupt_page_error)
}

fn parse_le_uint(bytes: &[u8], start: usize, length: usize) -> io::Result<u64> {
    let digits = bytes.get(start..start + length).ok_or_else(corrupt_page_error)?;
    Ok(digits.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte)))
}

/// The 64-bit hash FNV-1a.
pub(super) fn fnv1a_hash(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3))
}

fn corrupt_page_error() -> io::Error {
    io::Error::other("corrupt page in the etcd snapshot")
}
