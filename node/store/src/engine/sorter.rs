//! An external merge sort for rows. Each full buffer is sorted and appended to a temporary file as one run.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use crate::error::StateError;

/// The size of the reads and writes of a run. The merge has one such buffer for each run.
const IO_BYTES: usize = 32 << 10;
/// A row is stored as the u32 lengths of its name and of its value, followed by both.
const HEADER_BYTES: usize = 8;

/// Sorts rows by name in bounded memory. Rows with the same name keep their order.
pub(crate) struct RowSorter {
    dir: PathBuf,
    buffer_bytes: usize,
    /// The rows of the next run.
    buffer: Vec<u8>,
    locations: Vec<Location>,
    /// Is created with the first run, and has no name, so not even a crash leaves it behind.
    file: Option<File>,
    runs: Vec<Range<u64>>,
}

/// Where a row is in the buffer.
struct Location {
    /// The first bytes of the name. They decide most comparisons, without a cache miss.
    prefix: [u64; 2],
    offset: u32,
    name_len: u32,
    value_len: u32,
}

/// Merges the runs of a [`RowSorter`].
pub(crate) struct MergedRows {
    runs: Vec<BufReader<Run>>,
    /// The next row of each run.
    heads: BinaryHeap<Reverse<Head>>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Head {
    name: Vec<u8>,
    run: usize,
    value: Vec<u8>,
}

/// The part of a run that has not been read yet. All runs share one file descriptor.
struct Run {
    file: Rc<File>,
    unread: Range<u64>,
}

/// The name and the value of a row.
type Row = (Vec<u8>, Vec<u8>);

impl RowSorter {
    /// Creates a sorter that holds about `buffer_bytes` in memory, and the rest in `dir`.
    pub(crate) fn new(dir: &Path, buffer_bytes: usize) -> Self {
        let dir = dir.to_owned();
        Self { dir, buffer_bytes, buffer: Vec::new(), locations: Vec::new(), file: None, runs: Vec::new() }
    }

    /// Adds a row whose value is the concatenation of `parts`. Blocks.
    pub(crate) fn push(&mut self, name: &[u8], parts: &[&[u8]]) -> Result<(), StateError> {
        let mut prefix = [0; 16];
        let shared = name.len().min(prefix.len());
        prefix[..shared].copy_from_slice(&name[..shared]);
        let prefix = u128::from_be_bytes(prefix);
        self.locations.push(Location {
            prefix: [(prefix >> 64) as u64, prefix as u64],
            offset: self.buffer.len() as u32,
            name_len: name.len() as u32,
            value_len: parts.iter().map(|part| part.len() as u32).sum(),
        });
        self.buffer.extend_from_slice(name);
        parts.iter().for_each(|part| self.buffer.extend_from_slice(part));
        if self.buffer.len() + size_of_val(&self.locations[..]) >= self.buffer_bytes {
            self.write_run().map_err(StateError::io)?;
        }
        Ok(())
    }

    /// Returns all rows in order. Blocks.
    pub(crate) fn into_sorted(mut self) -> Result<MergedRows, StateError> {
        self.write_run().map_err(StateError::io)?;
        let mut merged = MergedRows { runs: Vec::new(), heads: BinaryHeap::new() };
        let Some(file) = self.file.map(Rc::new) else { return Ok(merged) };
        for (number, unread) in self.runs.into_iter().enumerate() {
            merged.runs.push(BufReader::with_capacity(IO_BYTES, Run { file: file.clone(), unread }));
            merged.read_head(number).map_err(StateError::io)?;
        }
        Ok(merged)
    }

    fn write_run(&mut self) -> io::Result<()> {
        if self.locations.is_empty() {
            return Ok(());
        }
        let name = |row: &Location| &self.buffer[row.offset as usize..][..row.name_len as usize];
        self.locations.sort_by(|left, right| left.prefix.cmp(&right.prefix).then_with(|| name(left).cmp(name(right))));

        let file = match self.file.take() {
            Some(file) => file,
            None => tempfile::tempfile_in(&self.dir)?,
        };
        let mut writer = BufWriter::with_capacity(IO_BYTES, self.file.insert(file));
        for Location { offset, name_len, value_len, .. } in self.locations.drain(..) {
            writer.write_all([name_len, value_len].map(u32::to_le_bytes).as_flattened())?;
            writer.write_all(&self.buffer[offset as usize..][..(name_len + value_len) as usize])?;
        }
        writer.flush()?;
        let start = self.runs.last().map_or(0, |previous| previous.end);
        self.runs.push(start..writer.stream_position()?);
        self.buffer.clear();
        Ok(())
    }
}

impl MergedRows {
    /// Returns the name of the next row.
    pub(crate) fn peek_name(&self) -> Option<&[u8]> {
        self.heads.peek().map(|Reverse(head)| &head.name[..])
    }

    /// Returns the name and the value of the next row. Blocks.
    pub(crate) fn next_row(&mut self) -> Result<Option<Row>, StateError> {
        let Some(Reverse(Head { name, run, value })) = self.heads.pop() else { return Ok(None) };
        self.read_head(run).map_err(StateError::io)?;
        Ok(Some((name, value)))
    }

    fn read_head(&mut self, run: usize) -> io::Result<()> {
        let reader = &mut self.runs[run];
        if reader.buffer().is_empty() && reader.get_ref().unread.is_empty() {
            return Ok(());
        }
        let mut lengths = [[0; HEADER_BYTES / 2]; 2];
        reader.read_exact(lengths.as_flattened_mut())?;
        let [mut name, mut value] = lengths.map(|length| vec![0; u32::from_le_bytes(length) as usize]);
        reader.read_exact(&mut name)?;
        reader.read_exact(&mut value)?;
        self.heads.push(Reverse(Head { name, run, value }));
        Ok(())
    }
}

impl Read for Run {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let wanted = (self.unread.end - self.unread.start).min(buffer.len() as u64) as usize;
        let length = self.file.read_at(&mut buffer[..wanted], self.unread.start)?;
        self.unread.start += length as u64;
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn the_sort_is_stable_across_runs() {
        for seed in muster_test_support::seeds::all(0..8) {
            let mut random = StdRng::seed_from_u64(seed);
            let dir = tempfile::tempdir().unwrap();
            let mut sorter = RowSorter::new(dir.path(), 1 << random.random_range(0..20));
            let mut expected = Vec::new();
            for number in 0..random.random_range(0..1_000_u32) {
                // Names differ before and after the end of the prefix, and in trailing zeros.
                let name = [vec![0; random.random_range(0..20)], vec![1; random.random_range(0..3)]].concat();
                let padding = vec![7; if number % 100 == 0 { 2 * IO_BYTES } else { 0 }];
                sorter.push(&name, &[&number.to_le_bytes(), &padding]).unwrap();
                expected.push((name, [&number.to_le_bytes()[..], &padding].concat()));
            }
            expected.sort_by(|left, right| left.0.cmp(&right.0));
            let mut merged = sorter.into_sorted().unwrap();
            assert!(std::iter::from_fn(|| merged.next_row().unwrap()).eq(expected), "seed {seed}");
            assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
        }
    }
}
