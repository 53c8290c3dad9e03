//! Replaces ring records that are corrupt. A merge cannot do that, because it has to read the old record.

use std::path::PathBuf;

use bytes::Bytes;
use muster_ring_core::Record;

use super::journal::EncodedMerge;
use super::member::MEMBER;
use super::rows::{KEY, live_key_row_name};
use super::{MergeFuture, RingKey, RingStore};
use crate::error::StateError;
use crate::files::json_file;
use crate::values::{CorruptValue, Stub};

impl From<&CorruptValue> for RingKey {
    fn from(value: &CorruptValue) -> Self {
        Self([&[KEY], &value.key[..]].concat().into())
    }
}

impl RingStore {
    /// Returns a key's encoded record, which is empty if the key is unknown. Returns `None` if the record is corrupt.
    /// Blocks.
    pub fn read_intact_copy(&self, key: &RingKey) -> Result<Option<Bytes>, StateError> {
        if let Ok(cached) = self.shared.cache.get(&key.0) {
            return Ok(Some(cached));
        }
        let snapshot = self.shared.generation.engine()?.snapshot();
        snapshot.values.resolve_stub_if_intact(snapshot.get(&key.0)?.unwrap_or_default())
    }

    /// Replaces a corrupt record with `record`, unless the key has been written since. Blocks briefly.
    pub fn replace_corrupt_record(&self, corrupt: &CorruptValue, record: Record) -> Result<MergeFuture, StateError> {
        let key = RingKey::from(corrupt);
        let mut waiting = self.shared.waiting.lock();
        let stored = self.shared.generation.engine()?.get_row_or_stub(&key.0)?.unwrap_or_default();
        let is_current = Stub::parse(&stored).is_some_and(|stub| stub.pointer == corrupt.pointer);
        if is_current && !waiting.records.contains_key(&key) {
            let digest_before = u64::from_le_bytes(self.shared.decode_row(&corrupt.summary)?);
            // As in a replay of the log, the old record's index rows are unknown. A sweep removes the outdated ones.
            let index_rows_before = vec![(live_key_row_name(key.key()), Bytes::new())];
            let index = waiting.next;
            waiting.batch.push(EncodedMerge::encode(index, key.clone(), &record, index_rows_before)?);
            waiting.next += 1;
            waiting.update_range_digest(&key, digest_before, key.record_digest(&record));
            waiting.records.insert(key, (index, record));
        }
        Ok(self.subscribe_to_current_batch(&mut waiting))
    }

    /// Records whether a corrupt record is lost, which means that the other owners cannot restore it.
    pub fn set_lost(&self, corrupt: &CorruptValue, is_lost: bool) {
        if is_lost {
            self.lost.lock().insert(corrupt.into(), corrupt.clone());
        } else {
            self.lost.lock().remove(&corrupt.into());
        }
    }

    /// Like [`Self::load_into_cache`], but a client's write (`is_write`) discards a record that is
    /// [lost](Self::set_lost). Otherwise the key could never be written or deleted again.
    pub async fn load_for_request(&self, key: &RingKey, is_write: bool) -> Result<usize, StateError> {
        let loaded = self.load_into_cache(key).await;
        if loaded.is_ok() || !is_write {
            return loaded;
        }
        let Some(corrupt) = self.lost.lock().remove(key) else { return loaded };
        self.replace_corrupt_record(&corrupt, Record::default())?.await?;
        Ok(0)
    }

    /// Rewrites `member.json` if it is corrupt or missing, and returns its path in that case. Blocks.
    pub fn repair_member_file(&self) -> Result<Option<PathBuf>, StateError> {
        Ok(json_file::rewrite_if_corrupt(&self.shared.dir.join(MEMBER), &*self.member.lock())?)
    }
}
