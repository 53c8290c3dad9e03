//! Fills an empty state from the items of a backup. The rows go straight into tables, in one sorted run.
//!
//! ```text
//! leases ──> sort by deadline or id ──> rows e, g
//! kept lists, and keys ───────────────> rows h, k
//! leases and their keys ──> sort by id ──> rows l
//! kept versions, and the keys of leases ──> sort ──> rows n, o, v
//! settings, users, rules and the applied position ──> one batch, which is committed last
//! ```
//!
//! Memory stays bounded however many keys and leases there are, because the sorts spill to disk.

use std::sync::atomic::Ordering;

use super::apply::encode_row_value;
use super::{ClusterRows, Generation, State, read, to_apply_progress};
use crate::engine::{RowSorter, Rows, WriteRow};
use crate::error::StateError;
use crate::model::backup::{Item, KeyOrder, KeyRecord};
use crate::model::quota::Owner;
use crate::model::{ClusterVersion, LeaseId, Position};
use crate::rows::{
    self, APPLIED, AppliedState, CLUSTER_VERSION, CONFIGURATION, KEEP_RULES, KEPT_LIST, KEPT_MESSAGE, KEPT_VERSION,
    KEY, Lease, LeaseKeys, RowHeader, USERS,
};
use crate::values;

impl State {
    /// Fills an empty state with the items of a backup, as if the entry at `position` had written them. Afterwards the
    /// store is at `revision`, its history begins there, and all leases start at `log_time_ms`. After an error, the
    /// state must be discarded. Blocks.
    pub fn load_backup(
        &self,
        position: Position,
        revision: u64,
        log_time_ms: u64,
        order: KeyOrder,
        items: impl FnOnce(&mut dyn FnMut(Item) -> Result<(), StateError>) -> Result<(), StateError>,
    ) -> Result<(), StateError> {
        let mut applier = self.lock_applier()?;
        let generation = self.current_generation();
        let engine = generation.engine()?;
        let mut applied = AppliedState { log_time_ms, ..AppliedState::from_position(position) };
        applied.skip_to_revision(revision);
        let mut batch = Rows::new();
        let mut version = ClusterVersion::FIRST;
        engine.ingest_sorted_rows(|write| {
            let new_sorter = || RowSorter::new(&generation.dir, self.options.thresholds.sort_buffer_bytes);
            let mut loader = BackupLoader {
                generation: &generation,
                applied: &mut applied,
                batch: &mut batch,
                tables: TableWriter { write, name: Vec::new(), previous_name: Vec::new() },
                lease_index: Some(new_sorter()),
                changes: (order == KeyOrder::History).then(new_sorter),
                leases: new_sorter(),
                last_rows: new_sorter(),
                buffer: Vec::new(),
            };
            items(&mut |item| {
                version = version.max(item.required_version());
                loader.add_item(item)
            })?;
            loader.finish()
        })?;
        if version > ClusterVersion::FIRST {
            self.upgrade_data_format(version)?;
            batch.insert(CLUSTER_VERSION.to_vec(), Some(version.0.to_string().into()));
        }
        batch.insert(APPLIED.to_vec(), Some(rows::encode_applied_state(&applied)?));
        self.newest_revision.store(applied.revision, Ordering::SeqCst);
        engine.commit(&batch, applied.position)?;
        engine.flush()?;

        *self.lock_lessor() = read::load_lessor(&generation)?;
        self.publish_cluster_rows(ClusterRows::read_latest(&generation)?);
        self.progress.send_replace(to_apply_progress(&applied));
        applier.applied = applied;
        Ok(())
    }
}

/// Turns the items of a backup into rows, in the order of their names.
struct BackupLoader<'a> {
    generation: &'a Generation,
    applied: &'a mut AppliedState,
    /// The few rows that are committed after the tables are complete.
    batch: &'a mut Rows,
    tables: TableWriter<'a>,
    /// The rows that index the leases. They sort first, so this is `None` once another row has been written.
    lease_index: Option<RowSorter>,
    /// For [`KeyOrder::History`]: each change of a key, with an empty row for a delete.
    changes: Option<RowSorter>,
    /// By lease id: the row of each lease, and then each of its keys. A byte before the value tells them apart.
    leases: RowSorter,
    /// The rows that sort after the leases: kept versions, and the keys of the leases that have several.
    last_rows: RowSorter,
    /// The row or stub of the last key.
    buffer: Vec<u8>,
}

const LEASE_TAG: u8 = 0;
const KEY_TAG: u8 = 1;

impl BackupLoader<'_> {
    fn add_item(&mut self, item: Item) -> Result<(), StateError> {
        match item {
            Item::Setting(name, value) => {
                self.batch.insert(rows::row_name(CONFIGURATION, name), Some(value.into()));
            }
            Item::Users(users) => {
                self.batch.insert(USERS.to_vec(), Some(encode_row_value(&users)?));
            }
            Item::Lease { id, ttl_ms, is_key_ttl } => self.add_lease(id, ttl_ms, is_key_ttl)?,
            Item::Key(key, found) => {
                let mut stored = std::mem::take(&mut self.buffer);
                stored.clear();
                if let Some(found) = found {
                    self.store_row(found, &mut stored)?;
                }
                match &mut self.changes {
                    Some(changes) => changes.push(&key, &[&stored])?,
                    None => self.write_key(&key, &stored)?,
                }
                self.buffer = stored;
            }
            Item::KeepRules(rules) => {
                self.batch.insert(KEEP_RULES.to_vec(), Some(encode_row_value(&rules)?));
            }
            Item::KeptList(key, list) => {
                self.write_lease_index()?;
                self.tables.write(&[KEPT_LIST], &key, &encode_row_value(&list.to_row())?)?;
            }
            Item::KeptVersion { key, revision, record, message } => {
                let mut stored = Vec::new();
                if let Some(record) = record {
                    self.store_row(record, &mut stored)?;
                }
                push_kept_version(&mut self.last_rows, revision, &key, &stored, message)?;
            }
            Item::KeptCurrent { message } => {
                let last_key = self.tables.name.strip_prefix(&[KEY]).zip(rows::parse_key_row_header(&self.buffer));
                let (key, (head, _)) = last_key.ok_or(StateError::UnorderedBackup)?;
                push_kept_version(&mut self.last_rows, head.modify, key, &self.buffer, message)?;
            }
            Item::End | Item::Version(_) => {}
        }
        Ok(())
    }

    fn add_lease(&mut self, id: LeaseId, ttl_ms: u64, is_key_ttl: bool) -> Result<(), StateError> {
        let log_time_ms = self.applied.log_time_ms;
        let lease = Lease { ttl_ms, index: 0, log_time_ms, is_key_ttl, keys: LeaseKeys::None, owner: Owner::Unknown };
        self.applied.key_ttls += u64::from(is_key_ttl);
        self.lease_index.as_mut().ok_or(StateError::UnorderedBackup)?.push(&lease.index_row_name(id), &[])?;
        self.leases.push(&rows::lease_row_name(id), &[&[LEASE_TAG], &encode_row_value(&lease)?])
    }

    /// Encodes a key into the empty `row`. A large row moves to the value log, and leaves its stub there.
    fn store_row(&mut self, found: KeyRecord, row: &mut Vec<u8>) -> Result<(), StateError> {
        let KeyRecord { value, content_type, create_revision, modify_revision, version, lease } = found;
        let head = RowHeader { create: create_revision, modify: modify_revision, version, lease, address: None };
        rows::append_key_row(head, content_type.as_deref(), &value, row);
        let engine = self.generation.engine()?;
        if !engine.value_log().should_store_row_of_len(row.len()) {
            return Ok(());
        }
        let summary = &row[..row.len() - value.len()];
        let (stub, end) = engine.value_log().append(row, summary).map_err(|error| engine.convert_error(error))?;
        self.batch.insert(values::END.to_vec(), Some(end.to_le_bytes().to_vec().into()));
        engine.sync_values_in_background();
        stub[..].clone_into(row);
        Ok(())
    }

    /// Writes the final row or stub of a key. Does nothing if `stored` is empty, which means that the key is deleted.
    fn write_key(&mut self, key: &[u8], stored: &[u8]) -> Result<(), StateError> {
        let Some((head, _)) = rows::parse_key_row_header(stored) else { return Ok(()) };
        self.write_lease_index()?;
        if let Some(id) = head.lease {
            self.leases.push(&rows::lease_row_name(id), &[&[KEY_TAG], key])?;
        }
        self.tables.write(&[KEY], key, stored)
    }

    fn write_lease_index(&mut self) -> Result<(), StateError> {
        if let Some(index) = self.lease_index.take() {
            self.tables.write_all(index)?;
        }
        Ok(())
    }

    fn finish(mut self) -> Result<(), StateError> {
        self.write_lease_index()?;
        if let Some(changes) = self.changes.take() {
            let mut changes = changes.into_sorted()?;
            while let Some((key, stored)) = changes.next_row()? {
                // Only the last change of a key counts.
                if changes.peek_name() != Some(&key[..]) {
                    self.write_key(&key, &stored)?;
                }
            }
        }

        let Self { generation, mut tables, leases, mut last_rows, .. } = self;
        let mut leases = leases.into_sorted()?;
        while let Some((name, tagged)) = leases.next_row()? {
            // A key may name a lease that the backup lacks. It then never expires.
            let [LEASE_TAG, encoded @ ..] = &tagged[..] else { continue };
            let parsed = rows::parse_lease_row_name(&name).zip(postcard::from_bytes::<Lease>(encoded).ok());
            let (id, mut lease) = parsed.ok_or_else(|| generation.corrupt_row_error(&name))?;
            while leases.peek_name() == Some(&name[..])
                && let Some((_, tagged)) = leases.next_row()?
            {
                let [KEY_TAG, key @ ..] = &tagged[..] else { return Err(StateError::UnorderedBackup) };
                for key in lease.keys.attach(key) {
                    last_rows.push(&rows::leased_row_name(id, &key), &[])?;
                }
            }
            tables.write(&[], &name, &encode_row_value(&lease)?)?;
        }
        tables.write_all(last_rows)
    }
}

fn push_kept_version(
    sorter: &mut RowSorter,
    revision: u64,
    key: &[u8],
    stored: &[u8],
    message: Option<String>,
) -> Result<(), StateError> {
    if let Some(message) = message {
        sorter.push(&rows::kept_row_name(KEPT_MESSAGE, revision, key), &[message.as_bytes()])?;
    }
    sorter.push(&rows::kept_row_name(KEPT_VERSION, revision, key), &[stored])
}

/// Writes rows into tables, and refuses those that are out of order, because `lsm-tree` would panic.
struct TableWriter<'a> {
    write: &'a mut WriteRow<'a>,
    name: Vec<u8>,
    previous_name: Vec<u8>,
}

impl TableWriter<'_> {
    /// Writes the row named `prefix` followed by `key`.
    fn write(&mut self, prefix: &[u8], key: &[u8], value: &[u8]) -> Result<(), StateError> {
        std::mem::swap(&mut self.name, &mut self.previous_name);
        prefix.clone_into(&mut self.name);
        self.name.extend_from_slice(key);
        if self.name <= self.previous_name {
            return Err(StateError::UnorderedBackup);
        }
        (self.write)(&self.name, value)
    }

    fn write_all(&mut self, rows: RowSorter) -> Result<(), StateError> {
        let mut rows = rows.into_sorted()?;
        while let Some((name, value)) = rows.next_row()? {
            self.write(&[], &name, &value)?;
        }
        Ok(())
    }
}
