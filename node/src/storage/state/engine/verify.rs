//! Verifies the files of an engine that are marked as corrupt.

use std::fs::File;
use std::io::{self, Read};

use lsm_tree::{AbstractTree, Table};
use xxhash_rust::xxh3::Xxh3Default;

use super::Engine;
use crate::storage::corruption::{CorruptData, CorruptionMarks, RecheckResult, missing_or_truncated_reason};
use crate::storage::state::values::Pointer;

const BUFFER: usize = 256 << 10;

impl Engine {
    /// Returns the corruption marks of the tables, the value log and the history.
    pub(in crate::storage) fn corruption_marks(&self) -> &CorruptionMarks {
        &self.shared.corruption_marks
    }

    /// Rereads the data that was found corrupt, and clears the corruption marks of files that are now intact or no
    /// longer in use. Blocks.
    pub(in crate::storage) fn recheck_corrupt_files(&self) {
        self.corruption_marks().recheck_all(|subject| match subject {
            CorruptData::AnyTable => self.verify_tables(None),
            CorruptData::Table { id } => self.verify_tables(Some(id)),
            CorruptData::Value { address, length, checksum } => {
                self.value_log().view().recheck_value(Pointer { address, length, checksum })
            }
            CorruptData::HistorySegment { address } => self.event_log().view().recheck_segment(address),
            CorruptData::LogRecord { .. } => RecheckResult::Clear,
        });
    }

    /// Verifies the checksum of the table with the id `only`, or of all tables if `only` is `None`. Each corrupt table
    /// is recorded individually, which replaces the unspecific [`CorruptData::AnyTable`] mark.
    fn verify_tables(&self, only: Option<u64>) -> RecheckResult {
        // Hold the LSM tree's current version, so that its table files are not deleted during the check.
        let version = self.tree().current_version();
        let mut verdict = RecheckResult::Clear;
        for table in version.iter_tables().filter(|table| only.is_none_or(|id| id == table.id())) {
            if self.is_closing() {
                return RecheckResult::Keep;
            }
            let reason = match table_matches_checksum(table) {
                Ok(true) => continue,
                Ok(false) => Some("the table does not match its checksum"),
                Err(error) => missing_or_truncated_reason(&error),
            };
            if let Some(reason) = reason {
                self.corruption_marks().record_corruption(CorruptData::Table { id: table.id() }, &table.path, reason);
            }
            if only.is_some() || reason.is_none() {
                verdict = RecheckResult::Keep;
            }
        }
        verdict
    }
}

/// Returns whether a table's file matches its checksum. Bypasses the block cache, which may still have an intact copy.
fn table_matches_checksum(table: &Table) -> io::Result<bool> {
    let mut file = File::open(&*table.path)?;
    let mut hasher = Xxh3Default::new();
    let mut buffer = vec![0; BUFFER];
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(hasher.digest128() == table.checksum().into_u128()),
            length => hasher.update(&buffer[..length]),
        }
    }
}
