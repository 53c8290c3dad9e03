//! Admission control for writes that cost more than the proposer's window accounts for: very large writes, and writes that
//! read or copy stored data when they are applied.
//!
//! ```text
//! 8 KB: 128 puts with `ignore_value` ──> measured: 128 MiB ──> rejected, and never in the log
//! 1 KB:  10 puts with `ignore_value` ──> measured:  10 MiB ──> waits for the budget ──> an entry of its own
//! ```
//!
//! - The costly writes that a node has in flight cost about [`MAX_STORED_BYTES`] together. Other writes pass between them.
//! - A write that reads stored values takes the whole budget, because the values may grow before it is applied. If they
//!   outgrow the limit, the state rejects the write.
//! - The leader admits every write, also a forwarded one, and refuses it if its disk lacks the room.

use std::sync::Arc;

use muster_cluster::world;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};

use crate::model::{Command, MAX_STORED_BYTES, ReadError, StoredReads};
use crate::storage::Storage;

/// 4 MiB: a larger write is costly. Only a raised `--max-value-size` allows such writes.
const LARGE: usize = 4 << 20;
/// A write is stored in the log and in the state, and its keys also in the history.
const COPIES_ON_DISK: usize = 3;
/// The budget has 64 permits of 256 KiB, and each costly write takes at least one.
const PERMITS: u32 = 64;
const PERMIT_BYTES: usize = MAX_STORED_BYTES / PERMITS as usize;

/// The budget of one node. Writes wait for it in order of arrival.
#[derive(Debug)]
pub(super) struct CostlyWrites {
    storage: Arc<Storage>,
    budget: Arc<Semaphore>,
    /// Held by the write at the head of the queue, so that only one thread measures.
    head: Mutex<()>,
}

/// The decision on a costly write.
#[derive(Debug)]
pub(super) enum Admission {
    /// The write may be proposed. Keep the permit until it is applied.
    Granted(OwnedSemaphorePermit),
    /// The write would read more than [`MAX_STORED_BYTES`] of values.
    TooManyValues,
    /// The write could exhaust the disk's reserve.
    NoRoom,
}

/// The bytes of stored data that a write reads.
#[derive(Debug, Default)]
struct Cost {
    values: usize,
    ranges: usize,
}

/// Whether a command needs an [`Admission`].
pub(super) fn is_costly(command: &Command) -> bool {
    command.size() > LARGE || !command.stored_reads().is_empty()
}

impl CostlyWrites {
    pub(super) fn new(storage: Arc<Storage>) -> Self {
        Self { storage, budget: Arc::new(Semaphore::new(PERMITS as usize)), head: Mutex::default() }
    }

    /// Waits for the budget and decides on a command. Only the leader refuses one.
    pub(super) async fn admit(&self, command: &Command, is_leader: bool) -> Result<Admission, ReadError> {
        let _head = self.head.lock().await;
        let reads_values = command.stored_reads().values().next().is_some();
        let mut permit = self.acquire(if reads_values { PERMITS } else { 1 }).await?;
        let cost = self.measure(command).await?;
        // A follower's state may be stale, so it leaves the verdict to the leader.
        if is_leader && cost.values > MAX_STORED_BYTES {
            return Ok(Admission::TooManyValues);
        }
        let written = COPIES_ON_DISK * command.size();
        let permits = (written + cost.ranges).div_ceil(PERMIT_BYTES).min(PERMITS as usize);
        permit.merge(self.acquire(permits.saturating_sub(permit.num_permits()) as u32).await?);

        let needs_space = matches!(command, Command::Kv(operation) if operation.needs_space());
        if is_leader && needs_space {
            // The periodic measurement may predate the previous costly write.
            let log = self.storage.log().clone();
            let disk = world::spawn_blocking(move || log.measure_disk()).await.map_err(failed)?;
            if !disk.has_room_for((written + cost.values) as u64) {
                return Ok(Admission::NoRoom);
            }
        }
        Ok(Admission::Granted(permit))
    }

    async fn acquire(&self, permits: u32) -> Result<OwnedSemaphorePermit, ReadError> {
        self.budget.clone().acquire_many_owned(permits).await.map_err(failed)
    }

    async fn measure(&self, command: &Command) -> Result<Cost, ReadError> {
        let storage = self.storage.clone();
        let command = command.clone();
        world::spawn_blocking(move || measure(&storage, &command.stored_reads())).await.map_err(failed)?
    }
}

/// Blocks.
fn measure(storage: &Storage, reads: &StoredReads<'_>) -> Result<Cost, ReadError> {
    let reader = storage.state().reader()?;
    let mut cost = Cost::default();
    for key in reads.values() {
        cost.values += reader.value_len(key)?;
    }
    for keys in &reads.ranges {
        cost.ranges += reader.stored_bytes(keys, MAX_STORED_BYTES.saturating_sub(cost.ranges))?;
    }
    Ok(cost)
}

fn failed(error: impl ToString) -> ReadError {
    ReadError::Storage(error.to_string())
}
