//! Changes keys. Each change writes the key's row and an event, and all changes of a write share one revision.

use bytes::Bytes;

use super::Applier;
use crate::engine::Garbage;
use crate::error::StateError;
use crate::event_log::EventLogPosition;
use crate::event_log::record::{EXPIRED, EventRecord};
use crate::model::quota::Owner;
use crate::model::{
    Compare, Cursor, Increment, IncrementError, Keys, Lifetime, MAX_STORED_BYTES, Operation, Outcome, Put, Rejection,
    Step, Txn, Versioned,
};
use crate::rows;
use crate::rows::{DELETED, Deletion, KEY, RowHeader};
use crate::values::{full_row_len, len_in_value_log};

/// The maximum number of rows to read at a time.
pub(super) const ROWS_PER_READ: usize = 1024;

/// A key's row as the LSM tree stores it (a stub if the row is in the value log), and the row's parsed header.
type Row = (Bytes, RowHeader);

impl Applier<'_> {
    pub(super) fn apply_operation(&mut self, operation: &Operation) -> Result<Outcome, StateError> {
        Ok(match operation {
            Operation::Put(put, condition) => {
                let previous = self.read_key_row(&put.key)?;
                let current = previous.as_ref().map(|(_, head)| head.modify);
                if !condition.is_satisfied_by(current) {
                    return Ok(Outcome::ConditionFailed { current });
                }
                if let Some(rejection) = self.validate_put(put)? {
                    return Ok(Outcome::Rejected(rejection));
                }
                self.put_key(put, previous)?;
                Outcome::Put { revision: self.finish_revision(), created: current.is_none() }
            }
            Operation::Delete(key, condition) => {
                let previous = self.read_key_row(key)?;
                let current = previous.as_ref().map(|(_, head)| head.modify);
                if !condition.is_satisfied_by(current) {
                    return Ok(Outcome::ConditionFailed { current });
                }
                if let Some(previous) = previous {
                    self.delete_key(key, previous)?;
                }
                Outcome::Deleted { revision: self.finish_revision(), existed: current.is_some() }
            }
            Operation::FreeLock { key, token } => match self.read_key_row(key)? {
                Some(previous) if previous.1.create == *token => {
                    self.delete_key(key, previous)?;
                    Outcome::Deleted { revision: self.finish_revision(), existed: true }
                }
                Some(_) | None => Outcome::Rejected(Rejection::NoKey),
            },
            Operation::DeletePrefix(prefix) => {
                let deleted = self.delete_keys(&Keys::Prefix(prefix.clone()))?;
                Outcome::PrefixDeleted { revision: self.finish_revision(), deleted }
            }
            // Check the limit on the values read only when the transaction starts. A non-empty `part.path` means that
            // it is being resumed after a crash, and has passed the check already.
            Operation::Txn(_) if self.part.path.is_empty() && self.exceeds_value_read_limit(operation)? => {
                Outcome::Rejected(Rejection::TooManyKeys)
            }
            Operation::Txn(txn) => self.apply_txn(txn)?,
            Operation::Grant { id, ttl_ms, owner } => self.grant_lease(*id, *ttl_ms, owner)?,
            Operation::Revoke(id) => match self.read_lease(*id)? {
                Some(lease) => {
                    let deleted = self.revoke_lease(*id, lease)?;
                    Outcome::PrefixDeleted { revision: self.finish_revision(), deleted }
                }
                None => Outcome::Rejected(Rejection::NoLease(*id)),
            },
            Operation::Compact(revision) => {
                if let Some(rejection) = self.check_revision_readable(*revision) {
                    return Ok(Outcome::Rejected(rejection));
                }
                let history = &mut self.applier_state.applied.history;
                if history.floor == *revision {
                    return Ok(Outcome::Rejected(Rejection::Compacted { oldest: *revision }));
                }
                history.floor = *revision;
                self.delete_times_and_authors_before(*revision)?;
                Outcome::Configured
            }
        })
    }

    /// Returns whether the operation would read more than [`MAX_STORED_BYTES`] of values. The leader checked the limit
    /// before proposing, but the values may have grown since.
    fn exceeds_value_read_limit(&self, operation: &Operation) -> Result<bool, StateError> {
        let mut bytes = 0;
        for key in operation.data_read_when_applied().keys_whose_values_are_read() {
            bytes += self.read_key_row(key)?.and_then(|(stored, _)| rows::value_len(&stored)).unwrap_or(0);
        }
        Ok(bytes > MAX_STORED_BYTES)
    }

    fn apply_txn(&mut self, txn: &Txn) -> Result<Outcome, StateError> {
        // Evaluate the conditions and validate all chosen steps before changing anything. A transaction that is resumed
        // after a crash has already stored its choice of branches in `part.path`.
        if self.part.path.is_empty() {
            let mut compared = 0;
            let path = txn.choose_branches(&mut |compare| self.evaluate_compare(compare, &mut compared))?;
            if compared > MAX_STORED_BYTES {
                return Ok(Outcome::Rejected(Rejection::TooManyKeys));
            }
            for (at, step) in txn.executed_steps(&path).into_iter().enumerate() {
                let rejection = match step {
                    Step::Put(put) => self.validate_put(put)?,
                    Step::Increment(increment) => {
                        let planned = self.plan_increment(increment, self.read_key_row(&increment.key)?.as_ref())?;
                        planned.err().map(|error| Rejection::Increment { succeeded: path[0], step: at, error })
                    }
                    Step::Read(query) => query.revision.and_then(|revision| self.check_revision_readable(revision)),
                    Step::Delete(_) | Step::Txn(_) => None,
                };
                if let Some(rejection) = rejection {
                    return Ok(Outcome::Rejected(rejection));
                }
            }
            self.part.path = path;
        }
        // Run the steps, skipping any that completed before a crash. Read steps do nothing here: their results are read
        // from the history afterwards.
        for step in txn.executed_steps(&self.part.path).into_iter().skip(self.part.numbers.len()) {
            self.commit_partial_entry_if_batch_is_large()?;
            let number = match step {
                Step::Put(put) => {
                    let previous = self.read_key_row(&put.key)?;
                    let existed = previous.is_some();
                    self.put_key(put, previous)?;
                    existed.into()
                }
                Step::Increment(increment) => self.increment_key(increment)?.cast_unsigned(),
                Step::Delete(keys) => self.delete_keys(keys)?,
                Step::Read(_) | Step::Txn(_) => 0,
            };
            self.part.numbers.push(number);
        }
        let path = std::mem::take(&mut self.part.path);
        let numbers = std::mem::take(&mut self.part.numbers);
        Ok(Outcome::Txn { revision: self.finish_revision(), path, numbers })
    }

    /// Evaluates a condition, and adds the bytes that it reads from a range to `compared`. The result is meaningless
    /// once `compared` exceeds [`MAX_STORED_BYTES`].
    fn evaluate_compare(&self, compare: &Compare, compared: &mut usize) -> Result<bool, StateError> {
        if let Keys::One(key) = &compare.keys {
            return match self.read_key_row(key)? {
                Some(row) => self.evaluate_compare_on_row(compare, key, row),
                None => Ok(compare.is_satisfied_by(None)),
            };
        }
        let mut range = rows::row_name_range(&[KEY], &compare.keys, None);
        let mut any = false;
        while !range.is_empty() {
            for (name, row) in self.read_next_rows(&mut range, ROWS_PER_READ)? {
                // Count the row's full size, even if only a stub that points to the value log is stored here. Replicas
                // may store the same row differently, but must all reach the same total.
                *compared += name.len() + full_row_len(&row);
                if *compared > MAX_STORED_BYTES
                    || !self.evaluate_compare_on_row(compare, &name[1..], self.parse_row_header(&name, row)?)?
                {
                    return Ok(false);
                }
                any = true;
            }
        }
        Ok(any || compare.is_satisfied_by(None))
    }

    /// Evaluates a condition for an existing key. Reads the value only if its length does not decide the result.
    fn evaluate_compare_on_row(&self, compare: &Compare, key: &[u8], (stored, head): Row) -> Result<bool, StateError> {
        if let Some(holds) = rows::value_len(&stored).and_then(|length| compare.evaluate_by_length(length)) {
            return Ok(holds);
        }
        let found = if compare.needs_value() { self.read_value(key, stored)? } else { head.without_value() };
        Ok(compare.is_satisfied_by(Some(&found)))
    }

    fn validate_put(&self, put: &Put) -> Result<Option<Rejection>, StateError> {
        if (put.value.is_none() || put.lifetime == Lifetime::Unchanged) && self.read_key_row(&put.key)?.is_none() {
            return Ok(Some(Rejection::NoKey));
        }
        let Lifetime::Lease(id) = put.lifetime else { return Ok(None) };
        Ok(match self.read_lease(id)? {
            Some(lease) => lease.is_key_ttl.then_some(Rejection::LeaseOfAKey(id)),
            None => Some(Rejection::NoLease(id)),
        })
    }

    /// Returns the sum of an increment and the put that stores it, given the key's current row.
    fn plan_increment(
        &self,
        increment: &Increment,
        row: Option<&Row>,
    ) -> Result<Result<(i64, Put), IncrementError>, StateError> {
        Ok(match row {
            None => increment.to_put(None),
            Some((stored, _)) if rows::value_len(stored) > Some(Increment::MAX_VALUE_BYTES) => {
                Err(IncrementError::TooLong)
            }
            Some((stored, _)) => increment.to_put(Some(self.read_value(&increment.key, stored.clone())?)),
        })
    }

    /// Applies an increment that has been validated, and returns the sum.
    fn increment_key(&mut self, increment: &Increment) -> Result<i64, StateError> {
        let previous = self.read_key_row(&increment.key)?;
        // No other step may write this key, so only corruption can have changed it since the validation.
        let planned = self.plan_increment(increment, previous.as_ref())?;
        let (sum, put) = planned.map_err(|_| self.generation.corrupt_row_error(&increment.key))?;
        self.put_key(&put, previous)?;
        Ok(sum)
    }

    /// Returns a rejection if `revision` is in the future or has been compacted. Only the replicated compaction
    /// revision counts, not the history files on this node, because those files differ between replicas.
    fn check_revision_readable(&self, revision: u64) -> Option<Rejection> {
        let applied = &self.applier_state.applied;
        rows::check_revision_in_range(revision, applied.history.floor, applied.revision).err()
    }

    fn put_key(&mut self, put: &Put, previous: Option<Row>) -> Result<(), StateError> {
        let (previous, before) = previous.unzip();
        let lease = match put.lifetime {
            Lifetime::Unlimited => None,
            Lifetime::Lease(id) => Some(id),
            Lifetime::Ttl(ttl_ms) => Some(self.create_lease(None, ttl_ms, true, Owner::Unknown)?),
            Lifetime::Unchanged => before.and_then(|before| before.lease),
        };
        self.move_key_between_leases(&put.key, before.and_then(|before| before.lease), lease)?;
        let revision = self.applier_state.applied.revision + 1;
        let head = RowHeader {
            create: before.map_or(revision, |before| before.create),
            modify: revision,
            version: before.map_or(1, |before| before.version + 1),
            lease,
            address: Some(self.applier_state.applied.history.end),
        };
        let row = match &put.value {
            Some(value) => rows::encode_key_row(head, put.content_type.as_deref(), value),
            None => {
                let kept = self.read_value(&put.key, previous.clone().unwrap_or_default())?;
                rows::encode_key_row(head, kept.content_type.as_deref(), &kept.value)
            }
        };
        let stored = self.store_key_row(&put.key, row)?;
        self.record_event(false, &put.key, &stored, previous.as_deref().unwrap_or_default());
        self.keep_change(&put.key, Some(&stored))
    }

    /// Stores the row of a key, moving it to the value log if it is large. Returns what the tree stores: the row or its
    /// stub.
    fn store_key_row(&mut self, key: &[u8], row: Bytes) -> Result<Bytes, StateError> {
        let engine = self.generation.engine()?;
        let name = rows::row_name(KEY, key);
        if !engine.value_log().should_store_row_of_len(row.len()) {
            self.set_row(name, Some(row.clone()));
            return Ok(row);
        }
        let summary = rows::row_without_value(&row).ok_or_else(|| self.generation.corrupt_row_error(key))?;
        let stub = engine.move_to_value_log(&row, &summary, &mut self.batch.rows)?;
        self.set_row(name.clone(), Some(stub.clone()));
        self.batch.bytes += row.len();
        self.batch.full_rows.insert(name, row);
        Ok(stub)
    }

    fn read_value(&self, key: &[u8], stored: Bytes) -> Result<Versioned, StateError> {
        let row = self.generation.engine()?.value_log().view().resolve_stub(key, stored)?;
        rows::parse_key_row(&row).ok_or_else(|| self.generation.corrupt_row_error(key))
    }

    pub(super) fn delete_key(&mut self, key: &[u8], (previous, head): Row) -> Result<(), StateError> {
        self.move_key_between_leases(key, head.lease, None)?;
        let name = rows::row_name(DELETED, key);
        let earlier = self.get_row(&name)?;
        let deletion = self.record_delete(key, earlier.as_deref(), &previous)?;
        self.set_row(name, Some(Bytes::copy_from_slice(&deletion.encode())));
        self.set_row(rows::row_name(KEY, key), None);
        Ok(())
    }

    /// Records the event of deleting the row `previous`. `earlier` is the key's last [`Deletion`]. Returns the new one.
    pub(super) fn record_delete(
        &mut self,
        key: &[u8],
        earlier: Option<&[u8]>,
        previous: &[u8],
    ) -> Result<Deletion, StateError> {
        let revision = self.applier_state.applied.revision + 1;
        let history = &mut self.applier_state.applied.history;
        history.last_delete = revision;
        let deletion = Deletion { revision, address: history.end };
        let never = Deletion::default().encode();
        let earlier = earlier.unwrap_or(&never);
        if self.is_expiring {
            self.record_event(true, key, &[earlier, &[EXPIRED]].concat(), previous);
        } else {
            self.record_event(true, key, earlier, previous);
        }
        self.keep_change(key, None)?;
        Ok(deletion)
    }

    /// Deletes all keys in `keys`, and returns how many were deleted.
    pub(super) fn delete_keys(&mut self, keys: &Keys) -> Result<u64, StateError> {
        if let Keys::One(key) = keys {
            let Some(row) = self.read_key_row(key)? else { return Ok(0) };
            self.delete_key(key, row)?;
            return Ok(1);
        }
        self.delete_listed_keys(&[KEY], keys)
    }

    /// Adds the history event for one changed key to the batch. The event belongs to the revision that the current
    /// write will get.
    fn record_event(&mut self, is_delete: bool, key: &[u8], row: &[u8], previous: &[u8]) {
        let at = Cursor { revision: self.applier_state.applied.revision + 1, index: self.part.events };
        self.part.events += 1;
        self.batch.has_multi_key_revision |= at.index > 0;
        if !previous.is_empty() {
            let name_bytes = 1 + key.len() as u64;
            self.batch.garbage.add(Garbage {
                rows: name_bytes + previous.len() as u64,
                deletions: if is_delete { name_bytes + size_of::<Deletion>() as u64 } else { 0 },
                unflushed_values: len_in_value_log(previous) as u64,
            });
        }
        self.batch.bytes += len_in_value_log(previous);
        let history = &mut self.applier_state.applied.history;
        let address = history.end;
        let start = EventLogPosition::of_event(at, address);
        let record = EventRecord { at, is_delete, key, row, previous };
        let (start, records) = self.batch.events.get_or_insert((start, Vec::new()));
        debug_assert_eq!(start.address + records.len() as u64, address, "the events of a batch have a gap");
        record.encode(address, records);
        history.end += record.size() as u64;
    }

    /// Advances the revision if any key changed, and returns the store's revision.
    pub(super) fn finish_revision(&mut self) -> u64 {
        let applied = &mut self.applier_state.applied;
        if self.part.events > 0 {
            applied.revision += 1;
        }
        self.part.events = 0;
        applied.revision
    }

    pub(super) fn read_key_row(&self, key: &[u8]) -> Result<Option<Row>, StateError> {
        let name = rows::row_name(KEY, key);
        self.get_row(&name)?.map(|row| self.parse_row_header(&name, row)).transpose()
    }

    pub(super) fn parse_row_header(&self, name: &[u8], row: Bytes) -> Result<Row, StateError> {
        let (head, _) = rows::parse_key_row_header(&row).ok_or_else(|| self.generation.corrupt_row_error(name))?;
        Ok((row, head))
    }
}
