//! Remembers what small reads have found in the tables and the event log, so that similar reads need no blocking thread.
//!
//! `lsm-tree` cannot tell whether a read will need the disk, so its own cache does not help with that.
//!
//! ```text
//! set of tables 17, row ka           absent
//! set of tables 17, kb/ up to kb0    kb/1, kb/2, and no more
//! set of tables 17, kc/ up to kc0    kc/1, and perhaps more
//! event log, address 8,203           the next few records
//! ```
//!
//! Events and sets of tables never change, and readers merge the rows with the memtables as usual. So writes invalidate nothing.
//! After a flush or a merge, the old entries are no longer found, and are evicted in time.

use std::io::ErrorKind;
use std::ops::Bound;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use lsm_tree::{InternalValue, Slice, ValueType};

use super::background::EngineShared;
use super::cache::Cache;
use super::view::{RawTableRows, Tables};
use crate::error::StateError;
use crate::model::ReadError;

/// A scan that reads more than this is not remembered.
const MAX_ENTRY_BYTES: usize = 16 << 10;
/// In a smaller cache, a shard would have no room for a few rows.
const MIN_CACHE_BYTES: u64 = 512 << 10;

/// The first byte of an entry, which says whether the scan reached the end of its range. The live rows follow, each as
/// the lengths of its name and its value (u32), its name and its value.
const INCOMPLETE: u8 = 0;
const COMPLETE: u8 = 1;
/// In the key of an entry, this byte follows the number of the tables for a lookup. Scans use higher ones.
const LOOKUP: u8 = 0;

/// How a snapshot reads the tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TableAccess {
    Direct,
    /// Reads the tables, and caches small results.
    Caching,
    /// Never blocks. A read fails unless its result is cached.
    CacheOnly,
}

/// The cache of one engine. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ReadCache(Arc<Cache>);

/// A scan that stores the rows that it has returned when it is dropped.
struct RecordingScan {
    rows: RawTableRows,
    cache: ReadCache,
    key: Vec<u8>,
    /// `None` after an error, or once the rows are too large.
    entry: Option<Vec<u8>>,
}

impl TableAccess {
    /// Converts the error of a read. Without access to the files, it can only be a cache miss.
    pub(super) fn convert_error(self, shared: &EngineShared, error: &lsm_tree::Error) -> StateError {
        match self {
            Self::CacheOnly => StateError::Read(ReadError::Interrupted),
            Self::Direct | Self::Caching => shared.convert_read_error(error),
        }
    }
}

impl ReadCache {
    pub(super) fn new(bytes: u64) -> Self {
        Self(Arc::new(Cache::new(bytes.max(MIN_CACHE_BYTES), usize::MAX)))
    }

    /// Returns cached records of the event log that begin at `address`. Their key is shorter than those of the tables.
    pub(crate) fn get_events(&self, address: u64) -> Option<Bytes> {
        self.0.get(address.to_le_bytes()).ok()
    }

    /// Caches whole, verified records that begin at `address`.
    pub(crate) fn insert_events(&self, address: u64, records: &[u8]) {
        self.0.set_or_remove(address.to_le_bytes(), Some(Bytes::copy_from_slice(records)));
    }

    /// Looks up a row in `tables`.
    pub(super) fn get(&self, tables: &Tables, access: TableAccess, row: &[u8]) -> lsm_tree::Result<Option<Bytes>> {
        let key = || [&tables.number.to_le_bytes()[..], &[LOOKUP], row].concat();
        match access {
            TableAccess::Direct => (tables.get)(row),
            TableAccess::Caching => {
                let value = (tables.get)(row)?;
                let mut entry = vec![COMPLETE];
                if let Some(value) = &value {
                    append_row(&mut entry, row, value);
                }
                self.0.set_or_remove(key(), Some(entry.into_boxed_slice().into()));
                Ok(value)
            }
            TableAccess::CacheOnly => {
                let mut rows = self.0.get(key()).map_err(|_| not_cached_error())?.slice(1..);
                Ok(take_row(&mut rows).map(|(_, value)| value))
            }
        }
    }

    /// Like [`Tables::scan`], but may leave out tombstones.
    pub(super) fn scan(&self, tables: &Tables, access: TableAccess, start: Slice, end: Bound<Slice>) -> RawTableRows {
        if access == TableAccess::Direct {
            return tables.scan(start, end);
        }
        let key = scan_key(tables, &start, end.as_ref().map(|end| &end[..]));
        if access == TableAccess::Caching {
            let (rows, entry) = (tables.scan(start, end), Some(vec![INCOMPLETE]));
            return Box::new(RecordingScan { rows, cache: self.clone(), key, entry });
        }
        let mut rows = self.0.get(key).unwrap_or(Bytes::from_static(&[INCOMPLETE]));
        let rest = (rows.get_u8() == INCOMPLETE).then(|| Err(not_cached_error()));
        let cached = std::iter::from_fn(move || take_row(&mut rows))
            .map(|(name, value)| Ok(InternalValue::from_components(&name[..], &value[..], 0, ValueType::Value)));
        Box::new(cached.chain(rest))
    }
}

impl Iterator for RecordingScan {
    type Item = lsm_tree::Result<InternalValue>;

    fn next(&mut self) -> Option<Self::Item> {
        let next = self.rows.next();
        if let Some(entry) = &mut self.entry {
            match &next {
                None => entry[0] = COMPLETE,
                Some(Ok(row)) if row.is_tombstone() => {}
                Some(Ok(row)) if entry.len() + row.value.len() < MAX_ENTRY_BYTES => {
                    append_row(entry, &row.key.user_key, &row.value);
                }
                Some(Ok(_) | Err(_)) => self.entry = None,
            }
        }
        next
    }
}

impl Drop for RecordingScan {
    fn drop(&mut self) {
        if let Some(entry) = &self.entry {
            // Copy the entry, because the cache does not count spare capacity.
            self.cache.0.set_or_remove(&self.key, Some(Bytes::copy_from_slice(entry)));
        }
    }
}

fn scan_key(tables: &Tables, start: &[u8], end: Bound<&[u8]>) -> Vec<u8> {
    let (kind, end) = match end {
        Bound::Included(end) => (LOOKUP + 1, end),
        Bound::Excluded(end) => (LOOKUP + 2, end),
        Bound::Unbounded => (LOOKUP + 3, &[][..]),
    };
    [&tables.number.to_le_bytes()[..], &[kind], &start.len().to_le_bytes(), start, end].concat()
}

fn append_row(entry: &mut Vec<u8>, name: &[u8], value: &[u8]) {
    entry.reserve(2 * size_of::<u32>() + name.len() + value.len());
    entry.put_u32(name.len() as u32);
    entry.put_u32(value.len() as u32);
    entry.put_slice(name);
    entry.put_slice(value);
}

fn take_row(rows: &mut Bytes) -> Option<(Bytes, Bytes)> {
    let (name, value) = (rows.try_get_u32().ok()?, rows.get_u32());
    Some((rows.split_to(name as usize), rows.split_to(value as usize)))
}

fn not_cached_error() -> lsm_tree::Error {
    lsm_tree::Error::Io(ErrorKind::WouldBlock.into())
}
