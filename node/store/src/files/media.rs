//! Tells a *bad block* from other read errors. A failed sector, and any corruption on a file system with checksums, shows
//! only as an I/O error.
//!
//! ```text
//! a read fails ──> not a media error ─────────────────────────────────> I/O error
//!                  retry each block ──> all succeed ──────────────────> the data
//!                                       another place fails too ──────> I/O error
//!                                       one fails on every attempt ───> a bad block, which is corruption
//! ```
//!
//! - The other place is read from the device, because the page cache would hide that the whole disk is gone.
//! - A repair moves a file with a bad block to a new file, because the block may stay bad when it is overwritten.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::time::{Duration, Instant};

#[cfg(simulated)]
pub(crate) use muster_cluster::world::disk::check_read;
use parking_lot::Mutex;
use rustix::io::Errno;

#[cfg(all(test, not(simulated)))]
pub(crate) use self::tests::check_read;
use super::sync_dir;

/// The unit in which disks and file systems fail.
pub(crate) const BLOCK: u64 = 4096;
/// The reason in the corruption mark of a file with a bad block.
pub(crate) const UNREADABLE: &str = "the disk cannot read a block of the file";
/// The temporary name of the copy that replaces a file.
pub(crate) const REPLACEMENT: &str = "replacement.new";

/// The pauses before the retries of [`Retries::Spread`].
const RETRY_DELAYS_MS: [u64; 8] = [0, 1, 10, 50, 200, 500, 1_000, 1_300];
/// A block that was found bad within this time is retried without pauses, because a repair reads it several times.
const REMEMBER_FOR: Duration = Duration::from_secs(60);
const MAX_REMEMBERED: usize = 4096;

/// A device, an inode and an offset.
type BlockId = (u64, u64, u64);
/// The blocks that were recently found bad. When the queue is full, the oldest block is forgotten.
static KNOWN_BAD_BLOCKS: Mutex<VecDeque<(BlockId, Instant)>> = Mutex::new(VecDeque::new());

/// How a block that fails is retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Retries {
    /// Without pauses. Use this only if mistaking a passing error for corruption does no harm.
    Immediate,
    /// Over three seconds.
    Spread,
}

/// The payload of the I/O error for a bad block.
#[derive(Debug, thiserror::Error)]
#[error("the disk cannot read the block at byte {0}")]
struct BadBlock(u64);

/// A part of a file, with zeros in place of its bad blocks.
#[derive(Debug)]
pub(crate) struct PartialRead {
    pub(crate) bytes: Vec<u8>,
    /// The file offsets of the bad blocks, in order.
    pub(crate) bad_blocks: Vec<u64>,
}

impl PartialRead {
    /// Returns the bytes, or an error that [`bad_block_offset`] recognizes.
    pub(crate) fn into_complete(self) -> io::Result<Vec<u8>> {
        match self.bad_blocks.first() {
            Some(offset) => Err(io::Error::new(ErrorKind::InvalidData, BadBlock(*offset))),
            None => Ok(self.bytes),
        }
    }
}

/// Returns the offset of the bad block, if `error` comes from this module and proves that there is one.
pub(crate) fn bad_block_offset(error: &io::Error) -> Option<u64> {
    error.get_ref()?.downcast_ref().map(|BadBlock(offset)| *offset)
}

/// Returns whether a bad block can cause this error. An unreachable disk causes the same errors.
pub(crate) fn is_media_error(error: &io::Error) -> bool {
    match Errno::from_io_error(error) {
        Some(Errno::IO | Errno::BADMSG | Errno::ILSEQ) => true,
        // A medium error of the block layer, a corrupt extent in ext4 or XFS, and a checksum error in ZFS.
        #[cfg(target_os = "linux")]
        Some(Errno::NODATA | Errno::UCLEAN | Errno::BADE) => true,
        _ => false,
    }
}

/// Reads `length` bytes of the open `file` at `path`, or fewer at its end. Blocks.
///
/// # Errors
/// After any error that does not prove a bad block.
pub(crate) fn read_at(
    file: &File,
    path: &Path,
    offset: u64,
    length: usize,
    retries: Retries,
) -> io::Result<PartialRead> {
    let error = match read_once(file, offset, length) {
        Err(error) if is_media_error(&error) => error,
        read => return read.map(|bytes| PartialRead { bytes, bad_blocks: Vec::new() }),
    };
    let metadata = file.metadata()?;
    let Some(reference) = find_readable_file(path, metadata.dev()) else { return Err(error) };
    let id = |block: &u64| (metadata.dev(), metadata.ino(), *block);

    // Read block by block, and retry the blocks that fail for as long as the disk responds elsewhere.
    let start = offset / BLOCK * BLOCK;
    let end = metadata.len().clamp(offset, offset + length as u64);
    let mut bytes = vec![0; (end - start).next_multiple_of(BLOCK) as usize];
    let mut bad_blocks = Vec::from_iter((start..end).step_by(BLOCK as usize));
    for delay in RETRY_DELAYS_MS {
        if retries == Retries::Spread && !bad_blocks.iter().map(id).all(is_known_bad) && !cfg!(any(test, simulated)) {
            std::thread::sleep(Duration::from_millis(delay));
        }
        for block in std::mem::take(&mut bad_blocks) {
            match read_block_from_device(file, block) {
                Ok(read) => bytes[(block - start) as usize..][..read.len()].copy_from_slice(&read),
                Err(error) if is_media_error(&error) => {
                    read_block_from_device(&reference, 0)?;
                    bad_blocks.push(block);
                }
                Err(error) => return Err(error),
            }
        }
    }
    if retries == Retries::Spread {
        bad_blocks.iter().map(id).for_each(remember_bad_block);
    }
    bytes.truncate((end - start) as usize);
    bytes.drain(..(offset - start) as usize);
    Ok(PartialRead { bytes, bad_blocks })
}

/// Like [`read_at`], but a bad block or the end of the file is an error.
pub(crate) fn read_exact_at(
    file: &File,
    path: &Path,
    offset: u64,
    length: usize,
    retries: Retries,
) -> io::Result<Vec<u8>> {
    let bytes = read_at(file, path, offset, length, retries)?.into_complete()?;
    if bytes.len() < length { Err(ErrorKind::UnexpectedEof.into()) } else { Ok(bytes) }
}

/// Like [`read_at`], for a whole file.
pub(crate) fn read_all(path: &Path) -> io::Result<PartialRead> {
    let file = File::open(path)?;
    read_at(&file, path, 0, file.metadata()?.len() as usize, Retries::Spread)
}

/// Reads a file whose content the caller verifies. Bad blocks become zeros, so they look like any other corruption.
pub fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    read_all(path).map(|read| read.bytes)
}

/// Returns whether a single read of this range fails with a media error.
pub(crate) fn is_read_failing(file: &File, offset: u64, length: usize) -> bool {
    read_once(file, offset, length).is_err_and(|error| is_media_error(&error))
}

/// Returns whether a file is proven to have a bad block. Reads the whole file.
pub(crate) fn has_bad_block(path: &Path) -> bool {
    find_bad_block(path).is_some()
}

/// Like `has_bad_block`, but returns the error for the first bad block. Its kind is [`ErrorKind::InvalidData`].
pub fn find_bad_block(path: &Path) -> Option<io::Error> {
    for_each_chunk(path, |chunk| chunk.into_complete().map(drop))
        .err()
        .filter(|error| bad_block_offset(error).is_some())
}

/// Copies a file to a new file and fsyncs the copy, which has zeros in place of the bad blocks.
pub(crate) fn copy_file(from: &Path, to: &Path) -> io::Result<()> {
    let mut copy = File::create_new(to)?;
    for_each_chunk(from, |chunk| copy.write_all(&chunk.bytes))?;
    copy.sync_all()
}

/// Durably replaces a file with a [copy](copy_file). Nothing may write to the file, or replace another file in its
/// directory, meanwhile.
pub(crate) fn replace_with_copy(path: &Path) -> io::Result<()> {
    let copy = path.with_file_name(REPLACEMENT);
    let _: Result<_, _> = fs::remove_file(&copy);
    copy_file(path, &copy).and_then(|()| fs::rename(&copy, path)).inspect_err(|_| drop(fs::remove_file(&copy)))?;
    path.parent().map_or(Ok(()), sync_dir)
}

/// Writes `bytes` to the open `file` at `path`. To write a part of a block, the kernel must first read it, so a bad block
/// is erased first. Returns whether that has happened, in which case the caller must mark the file as corrupt.
pub(crate) fn write_at(file: &File, path: &Path, bytes: &[u8], offset: u64) -> io::Result<bool> {
    let error = match file.write_all_at(bytes, offset) {
        Err(error) if is_media_error(&error) => error,
        written => return written.map(|()| false),
    };
    let start = offset / BLOCK * BLOCK;
    let end = offset + bytes.len() as u64;
    let read = File::open(path).and_then(|file| read_at(&file, path, start, (end - start) as usize, Retries::Spread));
    let bad_blocks = read.map(|read| read.bad_blocks).unwrap_or_default();
    if bad_blocks.is_empty() {
        return Err(error);
    }
    let length = file.metadata()?.len();
    evict_from_page_cache(path, length.next_multiple_of(BLOCK));
    bad_blocks.iter().try_for_each(|block| file.write_all_at(&[0; BLOCK as usize], *block))?;
    file.set_len(length)?;
    file.write_all_at(bytes, offset).map(|()| true)
}

/// Shortens a file, even if its new last block is bad, and returns the open file.
pub(crate) fn truncate(path: &Path, length: u64) -> io::Result<File> {
    let attempt = || {
        let file = File::options().write(true).open(path)?;
        file.set_len(length).map(|()| file)
    };
    match attempt() {
        Err(error) if is_media_error(&error) && has_bad_block(path) => replace_with_copy(path).and_then(|()| attempt()),
        truncated => truncated,
    }
}

fn for_each_chunk(path: &Path, mut visit: impl FnMut(PartialRead) -> io::Result<()>) -> io::Result<()> {
    const CHUNK: usize = 4 << 20;
    let file = File::open(path)?;
    for offset in (0..file.metadata()?.len()).step_by(CHUNK) {
        visit(read_at(&file, path, offset, CHUNK, Retries::Spread)?)?;
    }
    Ok(())
}

fn read_once(file: &File, offset: u64, length: usize) -> io::Result<Vec<u8>> {
    check_read(file, offset, length)?;
    read_without_retries(file, offset, length)
}

/// Reads `length` bytes, or fewer at the end of the file.
pub(crate) fn read_without_retries(file: &File, offset: u64, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; length];
    let mut filled = 0;
    while filled < length {
        match file.read_at(&mut bytes[filled..], offset + filled as u64) {
            Ok(0) => break,
            Ok(read) => filled += read,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    bytes.truncate(filled);
    Ok(bytes)
}

/// Reads one block, on Linux without the page cache. That also spares the neighbors of a bad block, which the page cache
/// may read and fail together with it.
fn read_block_from_device(file: &File, offset: u64) -> io::Result<Vec<u8>> {
    #[cfg(all(target_os = "linux", not(simulated)))]
    {
        use std::os::fd::AsRawFd;

        use rustix::fs::{Advice, Mode, OFlags, fadvise, open};

        #[repr(align(4096))]
        struct Aligned([u8; BLOCK as usize]);
        check_read(file, offset, BLOCK as usize)?;
        let mut block = Aligned([0; _]);
        let direct =
            open(format!("/proc/self/fd/{}", file.as_raw_fd()), OFlags::DIRECT | OFlags::CLOEXEC, Mode::empty());
        match direct.and_then(|direct| rustix::io::pread(direct, &mut block.0[..], offset)) {
            Ok(length) => return Ok(block.0[..length].to_vec()),
            // The file system has no direct I/O, or `/proc` is not mounted.
            Err(Errno::INVAL | Errno::NOENT) => fadvise(file, 0, None, Advice::DontNeed)?,
            Err(error) => return Err(error.into()),
        }
    }
    read_once(file, offset, BLOCK as usize)
}

/// Returns a file near `path` whose first block the same device can read. Every keyspace has such files in `log/`.
/// Shorter files prove nothing, because some file systems keep them in their cached metadata.
fn find_readable_file(path: &Path, device: u64) -> Option<File> {
    const MAX_CANDIDATES: usize = 8;
    let log = path.ancestors().map(|dir| dir.join("log")).find(|log| log.join("control").exists());
    let dirs = log.as_deref().into_iter().chain(path.parent());
    let mut paths = Vec::from_iter(dirs.flat_map(fs::read_dir).flatten().flatten().map(|entry| entry.path()));
    paths.retain(|path| path.metadata().is_ok_and(|it| it.is_file() && it.dev() == device && it.len() >= BLOCK));
    paths.sort();
    paths.iter().take(MAX_CANDIDATES).flat_map(File::open).find(|file| read_block_from_device(file, 0).is_ok())
}

fn is_known_bad(block: BlockId) -> bool {
    KNOWN_BAD_BLOCKS.lock().iter().any(|(known, found)| *known == block && found.elapsed() < REMEMBER_FOR)
}

fn remember_bad_block(block: BlockId) {
    let mut known = KNOWN_BAD_BLOCKS.lock();
    known.retain(|(other, _)| *other != block);
    known.push_front((block, Instant::now()));
    known.truncate(MAX_REMEMBERED);
}

/// Does nothing. Tests and the simulation inject read errors here.
#[cfg(not(any(test, simulated)))]
pub(crate) fn check_read(_: &File, _: u64, _: usize) -> io::Result<()> {
    Ok(())
}

/// Reads a small file from the disk instead of the page cache.
pub(crate) fn read_uncached(path: &Path) -> io::Result<Vec<u8>> {
    evict_from_page_cache(path, path.metadata()?.len());
    read_file(path)
}

/// Drops the first `length` bytes of a file from the page cache, so that the next read comes from the disk. That read
/// also reports any error. Only Linux supports this.
#[cfg_attr(any(simulated, not(target_os = "linux")), expect(unused_variables, reason = "the body is empty"))]
pub(crate) fn evict_from_page_cache(path: &Path, length: u64) {
    #[cfg(all(target_os = "linux", not(simulated)))]
    if let Ok(file) = File::open(path) {
        let _: Result<_, _> =
            rustix::fs::fadvise(file, 0, std::num::NonZeroU64::new(length), rustix::fs::Advice::DontNeed);
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// The file stays open, so that no other file gets its inode.
    struct Fault {
        file: File,
        block: u64,
        error: Errno,
        reads_left: u32,
    }

    static FAULTS: Mutex<Vec<Fault>> = Mutex::new(Vec::new());

    /// Makes the block that contains `offset` unreadable until its file is replaced.
    pub(crate) fn break_block(path: &Path, offset: u64) {
        fail_reads(path, offset, Errno::IO, u32::MAX);
    }

    fn fail_reads(path: &Path, offset: u64, error: Errno, reads_left: u32) {
        FAULTS.lock().push(Fault { file: File::open(path).unwrap(), block: offset / BLOCK, error, reads_left });
    }

    pub(crate) fn check_read(file: &File, offset: u64, length: usize) -> io::Result<()> {
        let blocks = offset / BLOCK..(offset + length as u64).div_ceil(BLOCK);
        for fault in FAULTS.lock().iter_mut().filter(|fault| fault.reads_left > 0 && blocks.contains(&fault.block)) {
            if fault.file.metadata()?.ino() == file.metadata()?.ino() {
                fault.reads_left -= 1;
                return Err(fault.error.into());
            }
        }
        Ok(())
    }

    #[test]
    fn only_a_lasting_media_error_at_one_place_is_a_bad_block() {
        const ALWAYS: u32 = u32::MAX;
        for (error, times, blocks, expected) in [
            (Errno::IO, ALWAYS, 1..2, Some(vec![BLOCK])),
            (Errno::BADMSG, ALWAYS, 1..3, Some(vec![BLOCK, 2 * BLOCK])),
            (Errno::IO, 1, 1..2, Some(vec![])),
            (Errno::IO, 8, 1..2, Some(vec![])),
            (Errno::IO, ALWAYS, 0..3, None),
            (Errno::ACCESS, ALWAYS, 1..2, None),
            (Errno::NOMEM, ALWAYS, 1..2, None),
            (Errno::MFILE, ALWAYS, 1..2, None),
            (Errno::TIMEDOUT, ALWAYS, 1..2, None),
            (Errno::STALE, ALWAYS, 1..2, None),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("file");
            fs::write(&path, [7; 10_000]).unwrap();
            blocks.for_each(|block| fail_reads(&path, block * BLOCK, error, times));
            assert_eq!(read_all(&path).ok().map(|read| read.bad_blocks), expected, "{error}, {times} times");
        }
    }

    #[test]
    fn only_the_bad_block_is_lost() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let mut bytes = Vec::from_iter((0..10_000).map(|at| (at % 251) as u8));
        fs::write(&path, &bytes).unwrap();
        break_block(&path, 5_000);
        bytes[4096..8192].fill(0);
        let read = read_at(&File::open(&path).unwrap(), &path, 100, 20_000, Retries::Immediate).unwrap();
        assert_eq!(read.bytes, bytes[100..]);
        replace_with_copy(&path).unwrap();
        assert_eq!(read_all(&path).unwrap().into_complete().unwrap(), bytes);
    }
}
