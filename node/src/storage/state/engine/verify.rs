//! Verifies the files of an engine that are marked as corrupt.

use std::fs::File;
use std::io::{self, Read};

use lsm_tree::{AbstractTree, Table};
use xxhash_rust::xxh3::Xxh3Default;

use super::Engine;
use crate::storage::corruption::{CorruptionMarks, Subject, Verdict, data_loss_reason};
use crate::storage::state::values::Pointer;

const BUFFER: usize = 256 << 10;

impl Engine {
    /// Returns the corruption marks of the tables, the value log and the history.
    pub(in crate::storage) fn marks(&self) -> &CorruptionMarks {
        &self.shared.marks
    }

    /// Rereads the data that was found corrupt, and clears the corruption marks of files that are now intact or no
    /// longer in use. Blocks.
    pub(in crate::storage) fn recheck_marks(&self) {
        self.marks().recheck(|subject| match subject {
            Subject::AnyTable => self.verify_tables(None),
            Subject::Table { id } => self.verify_tables(Some(id)),
            Subject::Value { address, length, checksum } => {
                self.values().current().recheck(Pointer { address, length, checksum })
            }
            Subject::HistorySegment { address } => self.events().contents().recheck(address),
            Subject::LogRecord { .. } => Verdict::Clear,
        });
    }

    /// Verifies the checksum of the table with the id `only`, or of all tables if that is `None`. Each corrupt table is
    /// recorded individually, which replaces the unspecific [`Subject::AnyTable`] mark.
    fn verify_tables(&self, only: Option<u64>) -> Verdict {
        // Holding the version prevents its files from being deleted.
        let version = self.tree().current_version();
        let mut verdict = Verdict::Clear;
        for table in version.iter_tables().filter(|table| only.is_none_or(|id| id == table.id())) {
            if self.is_closing() {
                return Verdict::Keep;
            }
            let reason = match matches_checksum(table) {
                Ok(true) => continue,
                Ok(false) => Some("the table does not match its checksum"),
                Err(error) => data_loss_reason(&error),
            };
            if let Some(reason) = reason {
                self.marks().report(Subject::Table { id: table.id() }, &table.path, reason);
            }
            if only.is_some() || reason.is_none() {
                verdict = Verdict::Keep;
            }
        }
        verdict
    }
}

/// Returns whether a table's file matches its checksum. Bypasses the block cache, which may still have an intact copy.
fn matches_checksum(table: &Table) -> io::Result<bool> {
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
