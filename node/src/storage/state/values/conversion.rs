//! Moves the large rows that releases up to 3.6 have left in the tree into the value log.
//!
//! The node keeps serving requests meanwhile, because readers accept both forms of a row. Each batch also records where
//! the next batch begins, so the conversion resumes after a crash.

use std::sync::atomic::Ordering::SeqCst;

use bytes::Bytes;

use super::Stub;
use crate::storage::DiskState;
use crate::storage::state::engine::Rows;
use crate::storage::state::{Generation, StateError};

/// The row that stores the name of the next row to convert. Its value is empty once the conversion has finished.
const NEXT: &[u8] = b"mconvert";
/// The size of a batch. Writes are blocked while a batch is converted.
const BATCH_BYTES: u64 = if cfg!(test) { 1 << 10 } else { 1 << 20 };
/// The maximum number of batches per call.
const MAX_BATCHES: u64 = if cfg!(test) { 4 } else { 256 };

impl Generation {
    /// Moves some large rows with the name prefix `family` into the value log, if any are left and the disk has enough
    /// space. `summarize` builds a stub's summary from a row's name and value. `lock` must exclude all other writers.
    /// Blocks.
    pub(in crate::storage) fn convert_values<Guard>(
        &self,
        disk: DiskState,
        family: u8,
        summarize: impl Fn(&[u8], &Bytes) -> Result<Bytes, StateError>,
        lock: impl Fn() -> Result<Guard, StateError>,
    ) -> Result<(), StateError> {
        let engine = self.engine()?;
        let log = engine.values();
        // The tables shrink only after the conversion, so the disk needs space for a second copy of them, minus the
        // part that is already in the value log.
        let has_room = disk.spare_bytes().saturating_add(log.bytes()) > engine.table_bytes();
        if !log.is_enabled.load(SeqCst) || !has_room {
            return Ok(());
        }
        let end = [family + 1];
        let mut next = engine.get(NEXT)?.unwrap_or_else(|| vec![family].into());
        for _ in 0..MAX_BATCHES.min(disk.spare_bytes() / 4 / BATCH_BYTES) {
            if next.is_empty() || engine.is_closing() {
                break;
            }
            if next == end[..] {
                return self.finish_conversion(disk);
            }
            let large = self.take_large_rows(&mut next, &end)?;
            let mut rows = Rows::from([(NEXT.to_vec(), Some(next.clone()))]);
            // Fsync before taking the lock, so that other writers do not wait for the disk.
            log.sync().map_err(|error| engine.error(error))?;
            let _guard = lock()?;
            for (name, row) in large {
                if engine.get_stored(&name)?.as_ref() == Some(&row) {
                    let stub = engine.move_to_value_log(&row, &summarize(&name, &row)?, &mut rows)?;
                    rows.insert(name, Some(stub));
                }
            }
            engine.commit_without_log_entry(&rows)?;
        }
        Ok(())
    }

    /// Reads a batch of rows from `next` on, moves `next` past them, and returns those that need a conversion.
    fn take_large_rows(&self, next: &mut Bytes, end: &[u8]) -> Result<Vec<(Vec<u8>, Bytes)>, StateError> {
        let engine = self.engine()?;
        let mut large = Vec::new();
        let mut bytes = 0;
        for row in engine.snapshot().range(&next[..]..end) {
            let (name, value) = row?;
            if bytes >= BATCH_BYTES {
                *next = Bytes::copy_from_slice(&name);
                return Ok(large);
            }
            bytes += (name.len() + value.len()) as u64;
            if engine.values().should_store(value.len()) && Stub::parse(&value).is_none() {
                large.push((name.to_vec(), Bytes::from_owner(value)));
            }
        }
        *next = Bytes::copy_from_slice(end);
        Ok(large)
    }

    /// Forces a merge to remove the old rows. Stubs are so small that they would not trigger a merge for a long time.
    fn finish_conversion(&self, disk: DiskState) -> Result<(), StateError> {
        let engine = self.engine()?;
        let converted_at_most = engine.values().bytes();
        if self.has_garbage(converted_at_most, false)? {
            engine.flush()?;
            let is_merged = self.collect_garbage(disk.free_bytes)?;
            if !is_merged {
                log::info!("{}: later merges will free the old copies of the large values", self.dir.display());
            }
            if engine.is_closing() {
                return Ok(());
            }
            log::info!("{}: the large values have moved into the value log", self.dir.display());
        }
        engine.commit_without_log_entry(&Rows::from([(NEXT.to_vec(), Some(Bytes::new()))]))
    }
}
