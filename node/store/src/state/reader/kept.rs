//! Reads the [kept versions](crate::model::kept). [`changes`](super::changes) combines them with the history.

use std::ops::ControlFlow::{self, Break, Continue};

use bytes::Bytes;

use super::Reader;
use crate::engine::Snapshot;
use crate::error::StateError;
use crate::model::backup::{Item, KeyRecord};
use crate::model::kept::{KeepRules, KeptList};
use crate::model::kv::times::{TimeSearch, UnknownTime};
use crate::model::{Keys, ReadError};
use crate::rows::{self, DELETED, Deletion, KEEP_RULES, KEPT_LIST, KEPT_MESSAGE, KEPT_VERSION, KEY, kept_row_name};
use crate::state::read;
use crate::values::full_row_len;

/// About the size of a list with one change.
const NEW_LIST_BYTES: usize = 32;

impl Reader {
    /// Returns the rules for kept versions.
    pub fn keep_rules(&self) -> Result<KeepRules, ReadError> {
        Ok(read::decode_row_or_default(&self.generation, &self.snapshot, KEEP_RULES)?)
    }

    /// Estimates how many bytes a rule for `prefix` would add at once. It copies each key's row, but shares a large value.
    pub fn estimate_new_rule_bytes(&self, prefix: &Bytes) -> Result<u64, ReadError> {
        if self.keep_rules()?.find_limit(prefix).is_some() {
            return Ok(0);
        }
        let mut bytes = 0;
        for row in self.snapshot.scan_range(&rows::row_name_range(&[KEY], &Keys::Prefix(prefix.clone()), None)) {
            let (name, stored) = row?;
            self.budget.consume_bytes(name.len() + stored.len())?;
            bytes += (2 * name.len() + stored.len() + NEW_LIST_BYTES) as u64;
        }
        Ok(bytes)
    }

    /// Returns a revision at which `key` was as it was at the start of `second`. Unlike [`Self::revision_at_time`], this
    /// also searches the key's kept versions.
    pub fn key_revision_at_time(&self, key: &[u8], second: u64) -> Result<u64, ReadError> {
        let in_history = self.revision_at_time(second);
        if !matches!(in_history, Err(ReadError::Time(UnknownTime::TooEarly(_) | UnknownTime::NoTimes))) {
            return in_history;
        }
        let list = self.read_kept_list(key)?;
        let mut search = TimeSearch::new(second);
        for change in list.changes.iter().rev() {
            search.record_revision_time(if change.time == 0 { list.began } else { change.time }, change.revision);
        }
        if list.changes.is_empty() { in_history } else { Ok(search.finish()?) }
    }

    /// Returns the revision to which the history must be compacted to hide all old values of `key`, or `None` if they are
    /// hidden already.
    pub fn find_last_replacement(&self, key: &[u8]) -> Result<Option<u64>, ReadError> {
        let head =
            self.snapshot.get(&rows::row_name(KEY, key))?.and_then(|row| Some(rows::parse_key_row_header(&row)?.0));
        let overwrite = head.filter(|head| head.version > 1).map(|head| head.modify);
        let deletion = self.snapshot.get(&rows::row_name(DELETED, key))?.and_then(|row| Deletion::parse(&row));
        Ok(overwrite.max(deletion.map(|it| it.revision)).filter(|last| *last > self.history().floor))
    }

    /// Visits the kept lists of `keys` in order. Passes the key, and the revision and the time of its delete if it is
    /// deleted.
    pub fn scan_kept_deletes(
        &self,
        keys: &Keys,
        mut visit: impl FnMut(&[u8], Option<(u64, u64)>) -> ControlFlow<()>,
    ) -> Result<(), ReadError> {
        self.scan_kept_lists(keys, |key, list| {
            Ok(visit(key, list.changes.last().filter(|last| last.is_delete).map(|last| (last.revision, last.time))))
        })
    }

    /// Visits the kept lists of `keys` in order. Passes the key, the number of its changes, and their size in bytes. A
    /// large current value does not count, because the key has the same stub.
    pub fn scan_kept_sizes(
        &self,
        keys: &Keys,
        mut visit: impl FnMut(&[u8], usize, u64) -> ControlFlow<()>,
    ) -> Result<(), ReadError> {
        self.scan_kept_lists(keys, |key, list| {
            let mut bytes = 0;
            for (age, change) in list.changes.iter().rev().enumerate() {
                let message = if change.has_message { self.read_kept_message(key, change.revision)? } else { None };
                let row = self.read_kept_row(key, change.revision)?;
                let row_bytes = if age == 0 { row.len() } else { full_row_len(&row) };
                bytes += key.len() + change.author.len() + message.map_or(0, |it| it.len()) + row_bytes;
            }
            Ok(visit(key, list.changes.len(), bytes as u64))
        })
    }

    /// Calls `visit` with the rules and the lists of a backup.
    pub(super) fn export_kept_lists(
        &self,
        rules: &KeepRules,
        visit: &mut impl FnMut(Item) -> ControlFlow<()>,
    ) -> Result<ControlFlow<()>, ReadError> {
        let mut flow = if rules.0.is_empty() { Continue(()) } else { visit(Item::KeepRules(rules.clone())) };
        if flow.is_continue() {
            self.scan_kept_lists(&Keys::ALL, |key, list| {
                flow = visit(Item::KeptList(Bytes::copy_from_slice(key), list));
                Ok(flow)
            })?;
        }
        Ok(flow)
    }

    /// Returns the item that follows a key with the row `stored` in a backup, if that key is kept.
    pub(super) fn export_kept_current(&self, key: &[u8], stored: &[u8]) -> Result<Option<Item>, ReadError> {
        let revision = self.parse_row(key, stored)?.head.modify;
        if self.snapshot.get(&kept_row_name(KEPT_VERSION, revision, key))?.is_none() {
            return Ok(None);
        }
        Ok(Some(Item::KeptCurrent { message: self.read_kept_message(key, revision)? }))
    }

    /// Calls `visit` with the other kept versions of a backup.
    pub(super) fn export_kept_versions(
        &self,
        visit: &mut impl FnMut(Item) -> ControlFlow<()>,
    ) -> Result<(), ReadError> {
        for row in self.snapshot.scan_prefix(&[KEPT_VERSION]) {
            let (name, stored) = row?;
            let (revision, key) = self.parse_kept_row_name(&name)?;
            if is_current_version(&self.snapshot, &name)? {
                continue;
            }
            let found = (!stored.is_empty()).then(|| self.parse_row(key, &stored)?.read()).transpose()?;
            let (record, message) = (found.map(KeyRecord::from), self.read_kept_message(key, revision)?);
            if visit(Item::KeptVersion { key: Bytes::copy_from_slice(key), revision, record, message }).is_break() {
                break;
            }
        }
        Ok(())
    }

    pub(super) fn scan_kept_lists(
        &self,
        keys: &Keys,
        mut visit: impl FnMut(&[u8], KeptList) -> Result<ControlFlow<()>, ReadError>,
    ) -> Result<(), ReadError> {
        for row in self.snapshot.scan_range(&rows::row_name_range(&[KEPT_LIST], keys, None)) {
            let (name, row) = row?;
            if visit(&name[1..], self.parse_kept_list(&name[1..], &row)?)? == Break(()) {
                break;
            }
        }
        Ok(())
    }

    /// Returns the kept changes of a key. The list is empty if there are none.
    pub(super) fn read_kept_list(&self, key: &[u8]) -> Result<KeptList, ReadError> {
        match self.snapshot.get(&rows::row_name(KEPT_LIST, key))? {
            Some(row) => self.parse_kept_list(key, &row),
            None => Ok(KeptList::default()),
        }
    }

    /// Returns the row or stub that a change in a key's list has written, which is empty for a delete.
    pub(super) fn read_kept_row(&self, key: &[u8], revision: u64) -> Result<Bytes, ReadError> {
        let row = self.snapshot.get(&kept_row_name(KEPT_VERSION, revision, key))?;
        Ok(row.ok_or_else(|| self.generation.corrupt_row_error(key))?)
    }

    pub(super) fn read_kept_message(&self, key: &[u8], revision: u64) -> Result<Option<String>, ReadError> {
        let row = self.snapshot.get(&kept_row_name(KEPT_MESSAGE, revision, key))?;
        Ok(row.map(|row| String::from_utf8_lossy(&row).into_owned()))
    }

    pub(super) fn parse_kept_row_name<'a>(&self, name: &'a [u8]) -> Result<(u64, &'a [u8]), ReadError> {
        Ok(rows::parse_kept_row_name(name).ok_or_else(|| self.generation.corrupt_row_error(name))?)
    }

    /// Parses a list, and hides the change of a write that is only partially applied.
    fn parse_kept_list(&self, key: &[u8], row: &[u8]) -> Result<KeptList, ReadError> {
        self.budget.consume_bytes(key.len() + row.len())?;
        let mut list = KeptList::parse(row).ok_or_else(|| self.generation.corrupt_row_error(key))?;
        list.changes.pop_if(|last| last.revision > self.revision());
        Ok(list)
    }
}

/// Returns whether a row is a kept version that its key still has.
pub(in crate::state) fn is_current_version(snapshot: &Snapshot, name: &[u8]) -> Result<bool, StateError> {
    match (name.first(), rows::parse_kept_row_name(name)) {
        (Some(&KEPT_VERSION), Some((revision, key))) => {
            let current = snapshot.get(&rows::row_name(KEY, key))?.unwrap_or_default();
            Ok(rows::parse_key_row_header(&current).is_some_and(|(head, _)| head.modify == revision))
        }
        _ => Ok(false),
    }
}
