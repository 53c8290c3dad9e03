//! The digest by which replicas compare their state at one log index.
//!
//! ```text
//! keys      a  b  C  d  e  F  g      C and F are boundaries, chosen by their hash
//! node 1          17       42   9    the digest of all keys before each boundary, and of all keys
//! node 2          17       80   3    so the first difference is between C and F
//! ```
//!
//! - The digest covers what the log determines, and nothing that depends on the node: the addresses and the extent of
//!   its history, which rows are in the value log, and expired records that have not been removed yet.
//! - A stub has the hash of its value, so the value log is not read. The scrub verifies the values there.
//! - Two releases that share a cluster must compute the same digest, or the first upgraded node would be rebuilt. Make
//!   any change depend on the cluster version.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::apply::Sessions;
use super::{Generation, State};
use crate::corruption::CorruptData;
use crate::engine::{RowIter, Snapshot};
use crate::error::StateError;
use crate::model::{IdempotencyRecord, Versioned};
use crate::rows;
use crate::rows::{
    AUTHORS, AppliedState, CONFIGURATION, DEADLINE, GRANTED, IDEMPOTENCY, KEEP_RULES, KEPT_LIST, KEPT_MESSAGE,
    KEPT_VERSION, KEY, LAYOUT, LEASE, LEASED, MEMBERSHIP, TIME, USERS,
};
use crate::values::{Stub, hash_value};

/// The number of rows in one step, which takes about a millisecond.
const STEP_ROWS: usize = 256;
/// The least number of bytes that a row counts as, so that a limit on the rate also limits the CPU time.
const MIN_ROW_COST: usize = 256;

/// A digest of all replicated state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateDigest {
    keys: u128,
    leases: u128,
    users: u128,
    /// The settings, the membership and the layout of the ring.
    settings: u128,
    /// The sessions and the idempotency keys.
    retries: u128,
    /// The current revision, the last compaction, the times and authors of the revisions, and the kept versions.
    revisions: u128,
    /// The digest of all keys before each of these keys.
    boundaries: BTreeMap<Bytes, u128>,
}

impl StateDigest {
    /// Describes where two different digests differ, such as `the leases, the users`.
    pub fn describe_difference(&self, other: &Self) -> String {
        let keys = self.describe_first_differing_range(other);
        let parts = [
            (keys.as_str(), self.keys != other.keys),
            ("the leases", self.leases != other.leases),
            ("the users", self.users != other.users),
            ("the settings", self.settings != other.settings),
            ("the outcomes kept for retries", self.retries != other.retries),
            ("the revisions", self.revisions != other.revisions),
        ];
        parts.into_iter().filter(|(_, differs)| *differs).map(|(name, _)| name).collect::<Vec<_>>().join(", ")
    }

    fn describe_first_differing_range(&self, other: &Self) -> String {
        let mut from = "the start".to_owned();
        for (key, digest) in &self.boundaries {
            match other.boundaries.get(key) {
                Some(theirs) if theirs == digest => from = format!("`{}`", key.escape_ascii()),
                Some(_) => return format!("the keys from {from} up to `{}`", key.escape_ascii()),
                None => {}
            }
        }
        format!("the keys from {from} to the end")
    }
}

/// How a replica's digest relates to the digests of the voters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Agreement {
    /// A majority of the voters has the same digest.
    Confirmed,
    /// A majority of the voters agrees on another digest.
    Diverged,
    /// A voter has another digest, and no digest has a majority.
    Disputed,
}

/// The state as of one log entry, and the part of its digest that has been computed. It keeps the tables of that moment
/// on disk.
pub struct Checkpoint {
    generation: Arc<Generation>,
    snapshot: Snapshot,
    applied: AppliedState,
    /// The rows that have not been read yet, or `None` before the first step.
    rows: Option<RowIter>,
    digest: StateDigest,
    /// A key is a boundary if its hash ends with at least this many zero bits.
    boundary_bits: u32,
}

impl Checkpoint {
    /// Returns the index of the log entry.
    pub fn index(&self) -> u64 {
        self.applied.position.unwrap_or_default().index
    }

    /// Returns the number of the state's generation, for [`State::record_agreement`].
    pub fn generation_number(&self) -> u64 {
        self.generation.number
    }

    /// Adds some rows to the digest. Returns their cost in bytes, or 0 if no rows were left. Blocks briefly.
    pub fn hash_next_rows(&mut self) -> Result<u64, StateError> {
        if self.generation.engine()?.is_closing() {
            return Err(StateError::Closed);
        }
        let mut cost = 0;
        for _ in 0..STEP_ROWS {
            let Some(row) = self.rows.get_or_insert_with(|| self.snapshot.range(..)).next() else { break };
            let (name, stored) = row?;
            self.hash_row(&name, &stored)?;
            cost += MIN_ROW_COST.max(name.len() + stored.len());
        }
        Ok(cost as u64)
    }

    /// Hashes all that is left, and returns the digest. Blocks.
    pub fn finish(mut self) -> Result<StateDigest, StateError> {
        while self.hash_next_rows()? > 0 {}
        let AppliedState { revision, log_time_ms, history, .. } = self.applied;
        self.digest.revisions ^= hash_fields(&(revision, log_time_ms, history.floor))?;
        self.digest.retries ^= Sessions::read(&self.generation, &self.snapshot)?.digest(log_time_ms)?;
        Ok(self.digest)
    }

    fn hash_row(&mut self, name: &[u8], stored: &[u8]) -> Result<(), StateError> {
        let part = match name {
            [KEY, key @ ..] => return self.hash_key(key, stored),
            [LEASE | LEASED | GRANTED | DEADLINE, ..] => &mut self.digest.leases,
            USERS => &mut self.digest.users,
            [CONFIGURATION, ..] | LAYOUT | MEMBERSHIP => &mut self.digest.settings,
            [KEPT_VERSION, ..] => {
                self.digest.revisions ^= hash_key_row(name, stored)?;
                return Ok(());
            }
            [TIME | AUTHORS | KEPT_LIST | KEPT_MESSAGE, ..] | KEEP_RULES => &mut self.digest.revisions,
            [IDEMPOTENCY, ..] if !is_expired(stored, self.applied.log_time_ms) => &mut self.digest.retries,
            _ => return Ok(()),
        };
        *part ^= hash_fields(&(name, stored))?;
        Ok(())
    }

    fn hash_key(&mut self, key: &[u8], stored: &[u8]) -> Result<(), StateError> {
        let boundaries = &mut self.digest.boundaries;
        if is_boundary(key, self.boundary_bits) {
            boundaries.insert(Bytes::copy_from_slice(key), self.digest.keys);
        }
        if boundaries.len() > self.generation.engine()?.thresholds().digest_boundaries {
            self.boundary_bits += 1;
            boundaries.retain(|key, _| is_boundary(key, self.boundary_bits));
        }
        self.digest.keys ^= hash_key_row(key, stored)?;
        Ok(())
    }
}

/// Hashes the row or stub of a key, without what differs between replicas.
fn hash_key_row(name: &[u8], stored: &[u8]) -> Result<u128, StateError> {
    let stub = Stub::parse(stored);
    let row = Bytes::copy_from_slice(stub.map_or(stored, |stub| stub.summary));
    let Some(found) = rows::parse_key_row(&row) else { return hash_fields(&(name, stored)) };
    let Versioned { value, content_type, create_revision, modify_revision, version, lease } = found;
    let checksum = stub.map_or_else(|| hash_value(stored.len(), &value), Stub::value_hash);
    let length = rows::value_len(stored);
    hash_fields(&(name, content_type, create_revision, modify_revision, version, lease, length, checksum))
}

impl std::fmt::Debug for Checkpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Checkpoint({})", self.index())
    }
}

impl State {
    /// Keeps the current state for a comparison, without copying any data. The caller must hold the applier's lock.
    pub(super) fn save_checkpoint(&self, applied: AppliedState) -> Result<(), StateError> {
        let checkpoint = self.create_checkpoint(applied)?;
        let index = checkpoint.index();
        *self.checkpoint.lock() = Some(checkpoint);
        self.checkpoint_index.send_replace(index);
        Ok(())
    }

    /// Returns the applied index, and the digest of the state as text.
    #[cfg(simulated)]
    pub fn current_digest(&self) -> Result<(u64, String), StateError> {
        let checkpoint = self.create_checkpoint(self.lock_applier()?.applied.clone())?;
        Ok((checkpoint.index(), format!("{:x?}", checkpoint.finish()?)))
    }

    fn create_checkpoint(&self, applied: AppliedState) -> Result<Checkpoint, StateError> {
        let generation = self.current_generation();
        let snapshot = generation.engine()?.snapshot();
        Ok(Checkpoint { generation, snapshot, applied, rows: None, digest: StateDigest::default(), boundary_bits: 0 })
    }

    /// Subscribes to the log index of the last request to compare the replicas, which is 0 until one is applied.
    pub fn subscribe_checkpoint_index(&self) -> tokio::sync::watch::Receiver<u64> {
        self.checkpoint_index.subscribe()
    }

    /// Takes the state as of the last request to compare the replicas.
    pub fn take_checkpoint(&self) -> Option<Checkpoint> {
        self.checkpoint.lock().take()
    }

    /// Marks the state as corrupt if it differs from other replicas, and removes an earlier such mark otherwise. Does
    /// nothing if a snapshot has replaced the generation that was compared. Blocks.
    pub fn record_agreement(&self, generation_number: u64, agreement: Agreement) -> Result<(), StateError> {
        let generation = self.current_generation();
        if generation.number != generation_number {
            return Ok(());
        }
        let marks = generation.engine()?.corruption_marks();
        let dir = generation.dir.join("tables");
        match agreement {
            Agreement::Confirmed => {
                marks.clear_if(|subject| matches!(subject, CorruptData::Diverged | CorruptData::Disputed));
            }
            Agreement::Diverged => {
                marks.record_corruption(CorruptData::Diverged, &dir, "the data differs from a majority of the voters");
                marks.clear_if(|subject| subject == CorruptData::Disputed);
            }
            Agreement::Disputed => {
                marks.record_corruption(CorruptData::Disputed, &dir, "the replicas differ, and no majority agrees");
            }
        }
        Ok(())
    }
}

/// Returns a 128-bit hash of a tuple. The digest of a set is the XOR of the hashes of its elements.
pub(super) fn hash_fields(fields: &impl Serialize) -> Result<u128, StateError> {
    Ok(xxh3_128(&postcard::to_vec(fields).map_err(StateError::Encode)?))
}

fn is_boundary(key: &[u8], bits: u32) -> bool {
    xxh3_64(key).trailing_zeros() >= bits
}

fn is_expired(idempotency_record: &[u8], log_time_ms: u64) -> bool {
    postcard::from_bytes::<IdempotencyRecord>(idempotency_record).is_ok_and(|record| record.is_expired(log_time_ms))
}
