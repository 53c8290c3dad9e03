//! Maintains the [kept versions](crate::model::kept).
//!
//! The applier copies each change as it happens. A copy at compaction would not do, because each node also drops history
//! by itself. A change costs one read and three rows, however many versions are kept:
//!
//! ```text
//! h flags/dark           the list gains the change, and loses its oldest one
//! v <new> flags/dark     is added: the key's new row or stub, which shares a large value with the key
//! v <oldest> flags/dark  is removed
//! ```

use std::sync::Arc;

use bytes::Bytes;
use muster_api::versions::MAX_RULES;

use super::keys::ROWS_PER_READ;
use super::{Applier, encode_row_value};
use crate::engine::Garbage;
use crate::error::StateError;
use crate::model::kept::{KeepRules, KeptChange, KeptList};
use crate::model::{Keys, Outcome, Rejection};
use crate::rows::{self, KEEP_RULES, KEPT_LIST, KEPT_MESSAGE, KEPT_VERSION, KEY, kept_row_name};
use crate::state::history::authors::AuthorLookup;
use crate::state::history::times::TimeLookup;
use crate::values::len_in_value_log;

impl Applier<'_> {
    /// Keeps a change of the current write if a rule covers `key`. `row` is the key's new row or stub, or `None` for a
    /// delete.
    pub(super) fn keep_change(&mut self, key: &[u8], row: Option<&Bytes>) -> Result<(), StateError> {
        let Some(limit) = self.keep_rules()?.find_limit(key) else { return Ok(()) };
        let bytes_before = self.batch.bytes;
        let time = self.latest_wall_clock_time()?;
        let mut list = match (self.read_kept_list(key)?, row.and_then(|row| rows::parse_key_row_header(row))) {
            (Some(list), _) => list,
            (None, Some((head, _))) if head.lease.is_none() => {
                KeptList { created: head.create, began: time, changes: Vec::new() }
            }
            (None, _) => return Ok(()),
        };
        let revision = self.applier_state.applied.revision + 1;
        let (author, has_message) = (self.current_author().into(), self.message.is_some());
        list.changes.push(KeptChange { revision, time, author, is_delete: row.is_none(), has_message });
        self.set_row(kept_row_name(KEPT_VERSION, revision, key), Some(row.cloned().unwrap_or_default()));
        if let Some(message) = &self.message {
            self.set_row(kept_row_name(KEPT_MESSAGE, revision, key), Some(Bytes::copy_from_slice(message.as_bytes())));
        }
        self.store_kept_list(key, list, limit)?;
        // The rows that were replaced and trimmed are about as large as the new ones.
        let bytes = self.batch.bytes - bytes_before;
        self.batch.garbage.rows += bytes as u64;
        self.batch.kept_bytes += bytes;
        Ok(())
    }

    /// Sets the rule for `prefix`, or removes it if `versions` is 0.
    ///
    /// May commit in between, and starts over after a crash. A new rule is stored first and an old one is removed last,
    /// so that no list is ever without a rule, and a second attempt has the same outcome.
    pub(super) fn set_keep_rule(&mut self, prefix: &Bytes, versions: u32) -> Result<Outcome, StateError> {
        self.part.deleted = 1;
        let mut rules = self.keep_rules()?.clone();
        if versions == 0 {
            if rules.0.remove(prefix).is_none() {
                return Ok(Outcome::Rejected(Rejection::NoKeepRule));
            }
            self.trim_kept_lists(prefix, &rules)?;
            self.store_keep_rules(rules)?;
        } else {
            if rules.0.insert(prefix.clone(), versions).is_none() && rules.0.len() > MAX_RULES {
                return Ok(Outcome::Rejected(Rejection::TooManyKeepRules));
            }
            self.store_keep_rules(rules.clone())?;
            self.trim_kept_lists(prefix, &rules)?;
            self.start_kept_lists(prefix)?;
        }
        Ok(Outcome::Configured)
    }

    /// Forgets all changes of `key` except the latest one.
    pub(super) fn purge_versions(&mut self, key: &[u8]) -> Result<Outcome, StateError> {
        let Some(list) = self.read_kept_list(key)? else { return Ok(Outcome::Purged(0)) };
        let purged = list.changes.len().saturating_sub(1) as u64;
        self.shorten_kept_list(key, list, 1)?;
        Ok(Outcome::Purged(purged))
    }

    /// Forgets each key whose list ends with the given revision. A key that has returned since is spared.
    pub(super) fn forget_deleted_keys(&mut self, deletes: &[(Bytes, u64)]) -> Result<(), StateError> {
        for (key, revision) in deletes {
            if let Some(list) = self.read_kept_list(key)?
                && list.changes.last().is_some_and(|last| last.is_delete && last.revision == *revision)
            {
                self.shorten_kept_list(key, list, 0)?;
                self.commit_partial_entry_if_batch_is_large()?;
            }
        }
        Ok(())
    }

    /// Shortens the lists under `prefix` to what `rules` allow.
    fn trim_kept_lists(&mut self, prefix: &Bytes, rules: &KeepRules) -> Result<(), StateError> {
        let mut range = rows::row_name_range(&[KEPT_LIST], &Keys::Prefix(prefix.clone()), None);
        while !range.is_empty() {
            for (name, row) in self.read_next_rows(&mut range, ROWS_PER_READ)? {
                let list = KeptList::parse(&row).ok_or_else(|| self.generation.corrupt_row_error(&name))?;
                self.shorten_kept_list(&name[1..], list, rules.find_limit(&name[1..]).unwrap_or(0))?;
                self.commit_partial_entry_if_batch_is_large()?;
            }
        }
        Ok(())
    }

    /// Starts a list for each key under `prefix` that has neither a list nor a lease.
    fn start_kept_lists(&mut self, prefix: &Bytes) -> Result<(), StateError> {
        let began = self.latest_wall_clock_time()?;
        let (mut times, mut authors) = (TimeLookup::default(), AuthorLookup::default());
        let mut range = rows::row_name_range(&[KEY], &Keys::Prefix(prefix.clone()), None);
        while !range.is_empty() {
            // The lookups of times and authors do not see the pending batch.
            self.commit_partial_entry()?;
            let snapshot = self.generation.engine()?.snapshot();
            for (name, row) in self.read_next_rows(&mut range, ROWS_PER_READ)? {
                let (key, (row, head)) = (&name[1..], self.parse_row_header(&name, row)?);
                if head.lease.is_some() || self.read_kept_list(key)?.is_some() {
                    continue;
                }
                let mut change = KeptChange { revision: head.modify, ..KeptChange::default() };
                if head.modify >= self.applier_state.applied.history.floor {
                    change.time = times.find(&snapshot, head.modify)?.unwrap_or(0);
                    change.author = authors.find(&snapshot, head.modify)?.map(Arc::from).unwrap_or_default();
                }
                self.set_row(kept_row_name(KEPT_VERSION, head.modify, key), Some(row));
                self.store_kept_list(key, KeptList { created: head.create, began, changes: vec![change] }, 1)?;
            }
        }
        Ok(())
    }

    /// Drops all but the last `limit` changes of a list. Reports their exact size as garbage, so that a full disk soon
    /// gets their space back.
    fn shorten_kept_list(&mut self, key: &[u8], list: KeptList, limit: usize) -> Result<(), StateError> {
        if list.changes.len() <= limit {
            return Ok(());
        }
        for change in list.changes.iter().rev().skip(limit) {
            let name = kept_row_name(KEPT_VERSION, change.revision, key);
            let row = self.get_row(&name)?.unwrap_or_default();
            let (rows, unflushed_values) = ((name.len() + row.len()) as u64, len_in_value_log(&row) as u64);
            self.batch.garbage.add(Garbage { rows, unflushed_values, deletions: 0 });
        }
        self.store_kept_list(key, list, limit)
    }

    /// Stores the last `limit` changes of a list, and removes the rows of the others.
    fn store_kept_list(&mut self, key: &[u8], mut list: KeptList, limit: usize) -> Result<(), StateError> {
        for change in list.changes.drain(..list.changes.len().saturating_sub(limit)) {
            self.set_row(kept_row_name(KEPT_VERSION, change.revision, key), None);
            if change.has_message {
                self.set_row(kept_row_name(KEPT_MESSAGE, change.revision, key), None);
            }
        }
        let row = (limit > 0).then(|| encode_row_value(&list.to_row())).transpose()?;
        self.set_row(rows::row_name(KEPT_LIST, key), row);
        Ok(())
    }

    fn read_kept_list(&self, key: &[u8]) -> Result<Option<KeptList>, StateError> {
        let name = rows::row_name(KEPT_LIST, key);
        let parse = |row: Bytes| KeptList::parse(&row).ok_or_else(|| self.generation.corrupt_row_error(&name));
        self.get_row(&name)?.map(parse).transpose()
    }

    fn keep_rules(&mut self) -> Result<&KeepRules, StateError> {
        if self.applier_state.keep_rules.is_none() {
            self.applier_state.keep_rules = self.get_decoded_row(KEEP_RULES)?;
        }
        Ok(self.applier_state.keep_rules.get_or_insert_default())
    }

    fn store_keep_rules(&mut self, rules: KeepRules) -> Result<(), StateError> {
        self.set_row(KEEP_RULES.to_vec(), Some(encode_row_value(&rules)?));
        self.applier_state.keep_rules = Some(rules);
        Ok(())
    }
}
