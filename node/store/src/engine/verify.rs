//! Verifies an engine's tables, and rereads the files that are marked as corrupt.

use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;

use lsm_tree::{AbstractTree, InternalValue, Slice, Table};
use xxhash_rust::xxh3::Xxh3Default;

use super::{Engine, precheck};
use crate::corruption::{CorruptData, CorruptionMarks, RecheckResult};
use crate::error::StateError;
use crate::files::media::{PartialRead, Retries, evict_from_page_cache};
use crate::files::pin::is_missing;
use crate::files::{OpenError, media};
use crate::rows::KEY;
use crate::values::Pointer;

const BUFFER: usize = 256 << 10;

impl Engine {
    /// Returns the corruption marks of the tables, the value log and the history.
    pub(crate) fn corruption_marks(&self) -> &Arc<CorruptionMarks> {
        &self.shared.corruption_marks
    }

    /// Rereads the data that was found corrupt, and clears the corruption marks of files that are now intact or no
    /// longer in use. Blocks.
    pub(crate) fn recheck_corrupt_files(&self) {
        self.corruption_marks().recheck_all(|subject| match subject {
            CorruptData::AnyTable => self.find_corrupt_tables(),
            CorruptData::Table { id } => RecheckResult::from_read(self.verify_table(id)),
            CorruptData::Value { address, length, checksum } => {
                self.value_log().view().recheck_value(Pointer { address, length, checksum })
            }
            CorruptData::HistorySegment { address } => {
                RecheckResult::from_read(self.event_log().view().verify_segment(address))
            }
            CorruptData::Metadata => RecheckResult::from_read(self.verify_metadata()),
            // Only the next comparison can tell.
            CorruptData::Diverged | CorruptData::Disputed => RecheckResult::Keep,
            CorruptData::LogRecord { .. } | CorruptData::LogEntries { .. } => RecheckResult::Clear,
        });
    }

    /// Returns the ids of the tables in use.
    pub(crate) fn table_ids(&self) -> Vec<u64> {
        self.shared.status.lock().view.tables.sizes.keys().copied().collect()
    }

    /// Returns the path of a file of the LSM tree that is in use, but was deleted. Blocks.
    pub(crate) fn find_deleted_tree_file(&self) -> Option<PathBuf> {
        let version = self.shared.tree.current_version();
        let tables = version.iter_tables().map(|table| format!("tables/{}", table.id()));
        let names = ["current".to_owned(), "tables".to_owned()].into_iter().chain(tables);
        let deleted = names.map(|name| self.shared.dir.join(name)).find(|path| is_missing(path));
        // `version` keeps its tables on disk, but a flush or a merge may replace their list during the check.
        let list = self.shared.dir.join(format!("v{}", version.id()));
        deleted
            .or_else(|| (is_missing(&list) && self.shared.tree.current_version().id() == version.id()).then_some(list))
    }

    /// Starts verifying a table. Returns `None` if the table is no longer in use. Blocks.
    pub(crate) fn start_table_check(&self, id: u64) -> Result<Option<TableCheck>, StateError> {
        let version = self.shared.tree.current_version();
        let Some(table) = version.iter_tables().find(|table| table.id() == id).cloned() else { return Ok(None) };
        let marks = self.corruption_marks().clone();
        let path = self.shared.dir.join("tables").join(id.to_string());
        evict_from_page_cache(&path, table.metadata.file_size);
        let file =
            File::open(&path).map_err(|error| marks.classify_read_error(CorruptData::Table { id }, &path, error))?;
        Ok(Some(TableCheck { table, path, file, offset: 0, hasher: Box::default(), marks }))
    }

    /// Verifies the files through which the next start finds the tables. Blocks.
    pub(crate) fn verify_metadata(&self) -> Result<(), StateError> {
        // The lock keeps flushes and merges from replacing the list of tables during the check.
        let versions = self.shared.tree.get_version_history_lock();
        let checked = precheck::check_table_list(&self.shared.dir);
        drop(versions);
        match checked {
            Err(OpenError::Corrupt(_)) => {
                let path = self.shared.dir.join("current");
                let reason = "the file or its list of tables is missing or does not match its checksum";
                Err(self.corruption_marks().record_corruption(CorruptData::Metadata, &path, reason))
            }
            checked => Ok(checked?),
        }
    }

    /// Describes the keys of `/kv` in the unreadable blocks of each corrupt table. The blocks hold the keys' names too,
    /// so only their readable neighbors can be named. Blocks.
    pub(crate) fn describe_unreadable_ranges(&self) -> Vec<String> {
        let marked = self.corruption_marks().corrupt_data();
        let version = self.shared.tree.current_version();
        let tables = version.iter_tables().filter(|table| marked.contains(&CorruptData::Table { id: table.id() }));
        tables.filter_map(describe_unreadable_range).collect()
    }

    /// Verifies all tables. Each corrupt table gets its own mark, which replaces [`CorruptData::AnyTable`].
    fn find_corrupt_tables(&self) -> RecheckResult {
        let mut verdict = RecheckResult::Clear;
        for id in self.table_ids() {
            if self.verify_table(id).is_err_and(|error| !error.is_corruption()) {
                verdict = RecheckResult::Keep;
            }
        }
        verdict
    }

    fn verify_table(&self, id: u64) -> Result<(), StateError> {
        let Some(mut check) = self.start_table_check(id)? else { return Ok(()) };
        while check.read_next_chunk()? > 0 {
            if self.is_closing() {
                return Err(StateError::Closed);
            }
        }
        Ok(())
    }
}

/// Returns `None` if all keys in the table can be read, for example because the corrupt block is still cached.
fn describe_unreadable_range(table: &Table) -> Option<String> {
    let first = last_row_before_error(table.iter(), table.metadata.key_range.min())?;
    let last = last_row_before_error(table.iter().rev(), table.metadata.key_range.max())?;
    if first.first() > Some(&KEY) || last.first() < Some(&KEY) {
        return None;
    }
    let [first, last] = [&first, &last].map(|row| row.strip_prefix(&[KEY]).map(<[u8]>::escape_ascii));
    Some(match (first, last) {
        (Some(first), Some(last)) => format!("the keys from /kv/{first} to /kv/{last}"),
        (Some(first), None) => format!("the keys after /kv/{first}"),
        (None, Some(last)) => format!("the keys before /kv/{last}"),
        (None, None) => "keys anywhere in /kv".to_owned(),
    })
}

/// Returns `start` if the first row already fails, and `None` if no row fails.
fn last_row_before_error(rows: impl Iterator<Item = lsm_tree::Result<InternalValue>>, start: &Slice) -> Option<Slice> {
    let mut last = start.clone();
    for row in rows {
        let Ok(row) = row else { return Some(last) };
        last = row.key.user_key;
    }
    None
}

/// Compares a table's file with its checksum, one chunk at a time. It bypasses the block cache, which may still have an
/// intact copy.
pub(crate) struct TableCheck {
    table: Table,
    path: PathBuf,
    file: File,
    offset: u64,
    hasher: Box<Xxh3Default>,
    marks: Arc<CorruptionMarks>,
}

impl TableCheck {
    /// Returns the number of bytes read, or 0 once the whole table has been verified. Blocks.
    pub(crate) fn read_next_chunk(&mut self) -> Result<u64, StateError> {
        let subject = CorruptData::Table { id: self.table.id() };
        let read = media::read_at(&self.file, &self.path, self.offset, BUFFER, Retries::Spread)
            .and_then(PartialRead::into_complete);
        let chunk = read.map_err(|error| self.marks.classify_read_error(subject, &self.path, error))?;
        self.hasher.update(&chunk);
        self.offset += chunk.len() as u64;
        if chunk.is_empty() && self.hasher.digest128() != self.table.checksum().into_u128() {
            return Err(self.marks.record_corruption(subject, &self.path, "the table does not match its checksum"));
        }
        Ok(chunk.len() as u64)
    }
}
