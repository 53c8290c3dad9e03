//! A file of the value log. It covers a range of addresses.
//!
//! ```text
//! name              content
//! START             plain:  all bytes of the range
//! START-END-BYTES   packed: BYTES bytes of extents; then u64 address and u32 length of each; then their u32 CRC-32
//! ```
//!
//! An extent is a run of adjacent values. A packed file omits the garbage between its extents.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};

use super::Pointer;
use crate::files::media::Retries;
use crate::files::pin::FilePin;
use crate::files::{OpenError, media, path_exists, read_u32_le, read_u64_le, rename_to_new_name};

/// The temporary name of a packed file (a value file without garbage) while it is being written.
pub(super) const UNFINISHED: &str = "unfinished";
/// The buffer size for copying values.
pub(crate) const BUFFER: usize = 256 << 10;

#[derive(Debug)]
pub(crate) struct ValueFile {
    pub(super) path: PathBuf,
    pub(super) pin: FilePin,
    pub(crate) start: u64,
    /// The end address, which grows as values are appended.
    end: AtomicU64,
    /// The extents of a packed file, or `None` for a plain file.
    extents: Option<Box<[Extent]>>,
    /// Whether to delete the file once its last reader is gone.
    delete_on_drop: AtomicBool,
}

#[derive(Debug, Clone, Copy)]
struct Extent {
    address: u64,
    offset: u32,
    length: u32,
}

impl Extent {
    fn end(&self) -> u64 {
        self.address.saturating_add(self.length.into())
    }
}

fn total_extent_bytes(extents: &[Extent]) -> u32 {
    extents.last().map_or(0, |last| last.offset.saturating_add(last.length))
}

impl ValueFile {
    fn new(path: PathBuf, start: u64, end: u64, extents: Option<Box<[Extent]>>) -> Self {
        Self { pin: FilePin::new(&path), path, start, end: end.into(), extents, delete_on_drop: false.into() }
    }

    /// Describes an empty plain file without creating it.
    pub(super) fn plain(dir: &Path, start: u64) -> Self {
        Self::new(dir.join(format!("{start:020}")), start, start, None)
    }

    /// Opens a value file. Returns `None` if the path is not named like one.
    pub(super) fn open(path: PathBuf) -> Result<Option<Self>, OpenError> {
        let Some(numbers) = parse_file_name(&path) else { return Ok(None) };
        let failed = |error| OpenError::io("read", &path, error);
        let length = fs::metadata(&path).map_err(failed)?.len();
        match numbers[..] {
            [start] => Ok(Some(Self::new(path, start, start.saturating_add(length), None))),
            [start, end, bytes] => {
                let index_bytes = length.saturating_sub(bytes) as usize;
                let file = File::open(&path).map_err(failed)?;
                let index = media::read_exact_at(&file, &path, bytes, index_bytes, Retries::Spread).map_err(failed)?;
                let extents =
                    parse_extent_index(&index).filter(|extents| u64::from(total_extent_bytes(extents)) == bytes);
                let extents =
                    extents.ok_or_else(|| OpenError::corrupt(&path, bytes, "the value file's index is invalid"))?;
                Ok(Some(Self::new(path, start, end, Some(extents))))
            }
            _ => Ok(None),
        }
    }

    /// Returns the first address after the file's range.
    pub(crate) fn end(&self) -> u64 {
        self.end.load(SeqCst)
    }

    pub(super) fn set_end(&self, end: u64) {
        self.end.store(end, SeqCst);
    }

    pub(super) fn is_packed(&self) -> bool {
        self.extents.is_some()
    }

    /// Returns the size of the values in the file.
    pub(crate) fn bytes(&self) -> u64 {
        self.extents.as_deref().map_or_else(|| self.end() - self.start, |extents| total_extent_bytes(extents).into())
    }

    /// Returns the offset of a value in the file, or `None` if the file does not contain the whole value.
    pub(super) fn offset_of_value(&self, pointer: Pointer) -> Option<u64> {
        let end = pointer.address.checked_add(pointer.length.into())?;
        let Some(extents) = &self.extents else {
            return if end <= self.end() { pointer.address.checked_sub(self.start) } else { None };
        };
        let before = &extents[..extents.partition_point(|extent| extent.address <= pointer.address)];
        let extent = before.last().filter(|extent| end <= extent.end())?;
        Some(u64::from(extent.offset) + (pointer.address - extent.address))
    }

    /// Returns whether another program has deleted or replaced the file. Blocks.
    pub(super) fn is_deleted(&self) -> bool {
        self.pin.is_deleted_or_replaced(&self.path)
    }

    /// Returns whether the next start would accept the file: it exists, is long enough, and has an intact index.
    pub(super) fn has_intact_layout(&self) -> Result<bool, OpenError> {
        // Take the end first, because the file may grow.
        let end = self.end();
        if !path_exists(&self.path)? {
            return Ok(false);
        }
        match Self::open(self.path.clone()) {
            Ok(on_disk) => Ok(on_disk.is_some_and(|on_disk| on_disk.end() >= end)),
            Err(OpenError::Corrupt(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Restores the file's length and index from memory. Missing values become zeros, which do not match their checksums.
    ///
    /// No value may be appended to the file any more, and the caller must fsync the directory.
    pub(super) fn restore_layout(&self) -> io::Result<()> {
        let file = File::options().write(true).create(true).truncate(false).open(&self.path)?;
        let index = self.extents.as_deref().map(encode_extent_index).unwrap_or_default();
        file.set_len(self.bytes() + index.len() as u64)?;
        file.write_all_at(&index, self.bytes())?;
        file.sync_all()
    }

    /// Marks the file for deletion once its last reader is gone.
    pub(super) fn delete_on_drop(&self) {
        self.delete_on_drop.store(true, SeqCst);
    }
}

impl Drop for ValueFile {
    fn drop(&mut self) {
        if *self.delete_on_drop.get_mut()
            && let Err(error) = fs::remove_file(&self.path)
        {
            log::warn!(
                path:% = self.path.display(), error:%;
                "failed to remove {}: {error}; will retry at the next start",
                self.path.display()
            );
        }
    }
}

/// Returns whether a file in the value log's directory belongs to the value log.
pub(crate) fn is_value_file(path: &Path) -> bool {
    path.ends_with(UNFINISHED) || path.ends_with(media::REPLACEMENT) || parse_file_name(path).is_some()
}

fn parse_file_name(path: &Path) -> Option<Vec<u64>> {
    let name = path.file_name()?.to_str()?;
    let numbers: Vec<u64> = name.split('-').map(|number| number.parse().ok()).collect::<Option<_>>()?;
    // The padding tells a value file from a name such as 2027-01-31.
    (matches!(numbers.len(), 1 | 3) && name.starts_with(&format!("{:020}", numbers[0]))).then_some(numbers)
}

fn encode_extent_index(extents: &[Extent]) -> Vec<u8> {
    let mut index = Vec::new();
    for extent in extents {
        index.extend(extent.address.to_le_bytes());
        index.extend(extent.length.to_le_bytes());
    }
    index.extend(crc32fast::hash(&index).to_le_bytes());
    index
}

fn parse_extent_index(index: &[u8]) -> Option<Box<[Extent]>> {
    let (entries, checksum) = index.split_last_chunk()?;
    let mut extents = Vec::new();
    for entry in entries.as_chunks::<12>().0 {
        extents.push(Extent {
            address: read_u64_le(entry, 0),
            offset: total_extent_bytes(&extents),
            length: read_u32_le(entry, 8),
        });
    }
    (crc32fast::hash(entries) == u32::from_le_bytes(*checksum)).then(|| extents.into())
}

/// Writes a packed file. Only one such writer may use a directory at a time.
#[derive(Debug)]
pub(super) struct PackedFileWriter {
    dir: PathBuf,
    start: u64,
    writer: BufWriter<File>,
    extents: Vec<Extent>,
}

impl PackedFileWriter {
    pub(super) fn create(dir: &Path, start: u64) -> io::Result<Self> {
        let writer = BufWriter::with_capacity(BUFFER, File::create(dir.join(UNFINISHED))?);
        Ok(Self { dir: dir.to_owned(), start, writer, extents: Vec::new() })
    }

    /// Returns the address after the last value.
    pub(super) fn end(&self) -> u64 {
        self.extents.last().map_or(self.start, Extent::end)
    }

    pub(super) fn bytes(&self) -> u64 {
        total_extent_bytes(&self.extents).into()
    }

    /// Appends a value. `address` must not be lower than [`Self::end`].
    pub(super) fn add_value(&mut self, address: u64, value: &[u8]) -> io::Result<()> {
        let new = Extent { address, offset: total_extent_bytes(&self.extents), length: value.len() as u32 };
        match self.extents.last_mut() {
            Some(last) if last.end() == address => last.length += new.length,
            _ => self.extents.push(new),
        }
        self.writer.write_all(value)
    }

    /// Completes the file, which covers the addresses up to `end`. The caller must fsync the directory.
    pub(super) fn finish(self, end: u64) -> io::Result<ValueFile> {
        self.finish_with_fsync(end, File::sync_all)
    }

    /// Like [`Self::finish`], but calls `fsync` to make the file durable.
    pub(super) fn finish_with_fsync(
        mut self,
        end: u64,
        fsync: impl FnOnce(&File) -> io::Result<()>,
    ) -> io::Result<ValueFile> {
        self.writer.write_all(&encode_extent_index(&self.extents))?;
        self.writer.flush()?;
        fsync(self.writer.get_ref())?;
        let path = self.dir.join(format!("{:020}-{end}-{}", self.start, self.bytes()));
        rename_to_new_name(&self.dir.join(UNFINISHED), &path)?;
        Ok(ValueFile::new(path, self.start, end, Some(self.extents.as_slice().into())))
    }
}

impl Drop for PackedFileWriter {
    /// Removes the unfinished file, so that a failed attempt does not use up disk space.
    fn drop(&mut self) {
        let _: Result<_, _> = fs::remove_file(self.dir.join(UNFINISHED));
    }
}

#[cfg(test)]
mod tests {
    use muster_test_support::formats::Section;

    use super::*;
    use crate::values::Stub;

    #[test]
    fn stubs_and_packed_files_keep_their_layout() {
        let mut section = Section::new("Value log");
        for (label, length) in [("stub of a row below 2 KiB", 2_047), ("stub of a larger row", 2_048)] {
            let row = vec![7; length];
            section.bytes(label, Stub::new(1, &row, &row[..3]).encode());
        }
        let extents = [Extent { address: 1, offset: 0, length: 2 }, Extent { address: 5, offset: 2, length: 3 }];
        section.bytes("index of a packed file", encode_extent_index(&extents));
        section.assert_reviewed();
    }
}
