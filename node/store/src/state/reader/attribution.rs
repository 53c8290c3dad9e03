//! Finds out who made a change, when and why. The history knows that back to the last compaction, and a kept list knows
//! it for as long as it has the change.

use bytes::Bytes;

use super::Reader;
use crate::model::ReadError;
use crate::model::kept::{KeepRules, KeptChange};
use crate::state::history::authors::AuthorLookup;
use crate::state::history::times::TimeLookup;

/// Who made a change, when and why, as far as that is known.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Attribution {
    /// When the revision was written, in seconds since 1970.
    pub time: Option<u64>,
    /// Who wrote the revision.
    pub author: Option<String>,
    /// The message of the write.
    pub message: Option<String>,
}

/// Attributes changes. It is fastest if they come newest first.
pub(super) struct Attributor<'a> {
    reader: &'a Reader,
    pub(super) rules: KeepRules,
    times: TimeLookup,
    authors: AuthorLookup,
}

impl Reader {
    /// Attributes changes, which are given by their keys and revisions, oldest first.
    pub fn attribute_changes(&self, changes: &[(Bytes, u64)]) -> Result<Vec<Attribution>, ReadError> {
        let mut attributor = Attributor::new(self)?;
        let newest_first = changes.iter().rev().map(|(key, revision)| attributor.attribute(key, *revision));
        let mut found = newest_first.collect::<Result<Vec<_>, _>>()?;
        found.reverse();
        Ok(found)
    }
}

impl<'a> Attributor<'a> {
    pub(super) fn new(reader: &'a Reader) -> Result<Self, ReadError> {
        Ok(Self { reader, rules: reader.keep_rules()?, times: TimeLookup::default(), authors: AuthorLookup::default() })
    }

    pub(super) fn attribute(&mut self, key: &[u8], revision: u64) -> Result<Attribution, ReadError> {
        let reader = self.reader;
        reader.budget.consume_bytes(key.len())?;
        // A compaction deletes the times and the authors before it.
        if revision < reader.history().floor {
            let list = reader.read_kept_list(key)?;
            let change = list.position(revision).map(|at| self.attribute_kept(key, &list.changes[at]));
            return Ok(change.transpose()?.unwrap_or_default());
        }
        let is_kept = self.rules.find_limit(key).is_some();
        Ok(Attribution {
            time: self.find_time(revision)?,
            author: self.authors.find(&reader.snapshot, revision)?,
            message: if is_kept { reader.read_kept_message(key, revision)? } else { None },
        })
    }

    pub(super) fn attribute_kept(&self, key: &[u8], change: &KeptChange) -> Result<Attribution, ReadError> {
        Ok(Attribution {
            time: Some(change.time).filter(|time| *time > 0),
            author: Some(change.author.to_string()).filter(|author| !author.is_empty()),
            message: if change.has_message { self.reader.read_kept_message(key, change.revision)? } else { None },
        })
    }

    /// Returns the time of a revision that has not been compacted.
    pub(super) fn find_time(&mut self, revision: u64) -> Result<Option<u64>, ReadError> {
        Ok(self.times.find(&self.reader.snapshot, revision)?)
    }
}
