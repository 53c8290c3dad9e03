//! Moves the large rows that releases up to 3.6 have left in the tree into the value log.
//!
//! The node serves meanwhile, because readers accept both forms of a row. Each batch also stores where the next one
//! begins, so the conversion continues after a crash.

use std::sync::atomic::Ordering::SeqCst;

use bytes::Bytes;

use super::Stub;
use crate::storage::DiskState;
use crate::storage::state::engine::Rows;
use crate::storage::state::{Generation, StateError};

/// The row with the name of the next row to convert. It is empty after the conversion.
const NEXT: &[u8] = b"mconvert";
/// Writes wait while 1 MiB of rows is converted.
const BATCH_BYTES: u64 = if cfg!(test) { 1 << 10 } else { 1 << 20 };
/// The batches of one call.
const MAX_BATCHES: u64 = if cfg!(test) { 4 } else { 256 };

impl Generation {
    /// Converts some rows of a family, if any are left and the disk has room. `summarize` gets the name and the value of
    /// a row. `lock` keeps all other writers away. Blocks.
    pub(in crate::storage) fn convert_values<Guard>(
        &self,
        disk: DiskState,
        family: u8,
        summarize: impl Fn(&[u8], &Bytes) -> Result<Bytes, StateError>,
        lock: impl Fn() -> Result<Guard, StateError>,
    ) -> Result<(), StateError> {
        let engine = self.engine()?;
        let log = engine.values();
        // The tables shrink only at the end. The value log has the part of them that is done.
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
            // Here, the wait for the disk holds up no other writer.
            log.sync().map_err(|error| engine.error(error))?;
            let _alone = lock()?;
            for (name, row) in large {
                if engine.get_stored(&name)?.as_ref() == Some(&row) {
                    let stub = engine.separate(&row, &summarize(&name, &row)?, &mut rows)?;
                    rows.insert(name, Some(stub));
                }
            }
            engine.amend(&rows)?;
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
            if engine.values().takes(value.len()) && Stub::parse(&value).is_none() {
                large.push((name.to_vec(), Bytes::from_owner(value)));
            }
        }
        *next = Bytes::copy_from_slice(end);
        Ok(large)
    }

    /// Merges the old rows away. Stubs are so small that they would not cause a merge for a long time.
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
        engine.amend(&Rows::from([(NEXT.to_vec(), Some(Bytes::new()))]))
    }
}
