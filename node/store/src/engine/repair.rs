//! Finds the keys of the corrupt values in the value log.

use std::collections::BTreeMap;
use std::ops::Range;

use super::Engine;
use crate::corruption::CorruptData;
use crate::error::StateError;
use crate::event_log::record::parse_records;
use crate::files::media::Retries;
use crate::rows::{self, KEPT_VERSION};
use crate::values::{BUFFER, CorruptValue, Pointer, Stub, ValueLogView};

/// The most files that one search covers. Each has at most 16,384 values, so this bounds the size of the result.
const MAX_SEARCHED_FILES: usize = 16;

impl CorruptValue {
    /// Returns the revision that wrote a value of `/kv`.
    pub fn revision(&self) -> u64 {
        rows::parse_key_row_header(&self.summary).map_or(0, |(head, _)| head.modify)
    }
}

impl Engine {
    /// Lists the corrupt values that the keys, the kept versions or the history need, in the files that are marked as corrupt. Also clears
    /// the marks of the values that nothing needs any more. Reads all rows and events, and blocks.
    pub(crate) fn find_corrupt_values(&self) -> Result<Vec<CorruptValue>, StateError> {
        let marked = self.marked_values();
        if marked.is_empty() {
            return Ok(Vec::new());
        }
        let snapshot = self.snapshot();
        let events = self.event_log().view();
        let files = snapshot.values.files.values().map(|file| file.start..file.end());
        let marked_files = files.filter(|file| marked.iter().any(|value| file.contains(&value.address)));
        let files = marked_files.take(MAX_SEARCHED_FILES).collect();
        let mut search = CorruptValueSearch { values: &snapshot.values, files, found: BTreeMap::new() };

        for row in snapshot.range(..) {
            let (name, stored) = row?;
            // The ring has no rows in this family.
            match (name[0], rows::parse_kept_row_name(&name)) {
                (KEPT_VERSION, Some((_, key))) => {
                    search.check_row(key, &stored, |value| value.is_kept_version = true)?
                }
                _ => search.check_row(&name[1..], &stored, |_| ())?,
            }
            if self.is_closing() {
                return Err(StateError::Closed);
            }
        }
        let mut address = events.start_address();
        while address < events.end_address() {
            let bytes = events.read(address, BUFFER)?.ok_or(StateError::CorruptHistory)?;
            for record in parse_records(&bytes, address) {
                let record = record.ok_or(StateError::CorruptHistory)?;
                search.check_row(record.key, record.previous, |value| value.replaced_at = Some(address))?;
                address += record.size() as u64;
            }
        }

        let is_resolved =
            |pointer: &Pointer| search.covers(pointer.address) && !search.found.contains_key(&pointer.address);
        let resolved = Vec::from_iter(marked.into_iter().filter(is_resolved));
        // A crash must not bring back a row that needs a corrupt value whose mark is gone. Don't flush otherwise, because
        // a restart restores the unflushed values from the log.
        if resolved.iter().any(|pointer| snapshot.values.read(*pointer).is_err()) {
            self.flush()?;
        }
        self.corruption_marks().clear_if(|subject| resolved.iter().any(|pointer| subject == (*pointer).into()));
        // A file has only a few marks, so its remaining corrupt values may have none now. Reading them marks them.
        Ok(search.found.into_values().filter(|value| snapshot.values.read(value.pointer).is_err()).collect())
    }

    fn marked_values(&self) -> Vec<Pointer> {
        let mut pointers = Vec::new();
        for subject in self.corruption_marks().corrupt_data() {
            if let CorruptData::Value { address, length, checksum } = subject {
                pointers.push(Pointer { address, length, checksum });
            }
        }
        pointers
    }
}

/// Verifies the values in some files of the value log, and collects the corrupt ones by address.
struct CorruptValueSearch<'a> {
    values: &'a ValueLogView,
    files: Vec<Range<u64>>,
    found: BTreeMap<u64, CorruptValue>,
}

impl CorruptValueSearch<'_> {
    fn covers(&self, address: u64) -> bool {
        self.files.iter().any(|file| file.contains(&address))
    }

    /// Verifies the value of a stub. If several rows and events share a corrupt value, the first one describes it: the key,
    /// its kept version, or else the history.
    fn check_row(
        &mut self,
        key: &[u8],
        stored: &[u8],
        describe: impl FnOnce(&mut CorruptValue),
    ) -> Result<(), StateError> {
        let Some(stub) = Stub::parse(stored).filter(|stub| self.covers(stub.pointer.address)) else { return Ok(()) };
        // The healer gives up a value that no peer has, so it must not find one that only a passing error hides.
        match self.values.read_with_retries(stub.pointer, Retries::Spread) {
            Err(error) if error.is_corruption() => {
                let mut value = CorruptValue::new(self.values, key, stub);
                describe(&mut value);
                self.found.entry(stub.pointer.address).or_insert(value);
                Ok(())
            }
            read => read.map(drop),
        }
    }
}
