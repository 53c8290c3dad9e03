//! Admission control for writes that the proposer's limit on bytes in flight does not cover adequately: very large
//! writes, and writes that read or copy stored data when they are applied.
//!
//! ```text
//! 8 KB: 128 puts with `ignore_value` ──> measured: 128 MiB ──> rejected, and never in the log
//! 1 KB:  10 puts with `ignore_value` ──> measured:  10 MiB ──> waits for the budget ──> an entry of its own
//! ```
//!
//! - The costly writes that a node has in flight share a budget of [`MAX_STORED_BYTES`]. Other writes are not held up
//!   by it.
//! - A write that reads stored values takes the whole budget, because the values may grow before it is applied. If they
//!   outgrow the limit, the state rejects the write.
//! - The leader runs admission for every write, including forwarded writes, and refuses a write if its disk lacks the
//!   space.

use std::sync::Arc;

use muster_cluster::world;
use muster_common::fair::{ClientId, FairSemaphore};
use muster_store::model::{Command, MAX_STORED_BYTES, ReadError, StoredReads};
use muster_store::storage::Storage;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Writes above this size count as costly. They are only possible with a raised `--max-value-size`.
const LARGE_WRITE_BYTES: usize = 4 << 20;
/// The factor by which a write's size is multiplied to estimate its disk usage. A write is stored in the log and in the
/// state, and its keys also in the history.
const COPIES_ON_DISK: usize = 3;
/// The number of permits in the budget for costly writes. Each permit stands for 256 KiB, and each costly write takes
/// at least one.
const PERMITS: u32 = 64;
const PERMIT_BYTES: usize = MAX_STORED_BYTES / PERMITS as usize;

/// Limits the total cost of the costly writes that one node has in flight. Clients share the admission fairly.
#[derive(Debug)]
pub(super) struct CostlyWrites {
    storage: Arc<Storage>,
    budget: Arc<Semaphore>,
    /// Locked by the write that is being admitted, so that only one write's cost is measured at a time.
    admission_lock: FairSemaphore,
}

/// The decision on a costly write.
#[derive(Debug)]
pub(super) enum Admission {
    /// The write may be proposed. Keep the permit until it is applied.
    Granted(OwnedSemaphorePermit),
    /// The write would read more than [`MAX_STORED_BYTES`] of values.
    ReadsTooMuchData,
    /// The write could exhaust the disk's reserve.
    DiskFull,
}

/// How many bytes of stored data a write reads, from single values and from key ranges.
#[derive(Debug, Default)]
struct Cost {
    values: usize,
    ranges: usize,
}

/// Returns whether a command needs admission control, because it is very large or reads stored data when it is applied.
pub(super) fn is_costly_write(command: &Command) -> bool {
    command.size() > LARGE_WRITE_BYTES || !command.data_read_when_applied().is_empty()
}

impl CostlyWrites {
    pub(super) fn new(storage: Arc<Storage>) -> Self {
        Self { storage, budget: Arc::new(Semaphore::new(PERMITS as usize)), admission_lock: FairSemaphore::new(1) }
    }

    /// Waits for the budget, and decides whether to admit a command. Only the leader refuses commands.
    pub(super) async fn wait_for_admission(
        &self,
        client: ClientId,
        command: &Command,
        is_leader: bool,
    ) -> Result<Admission, ReadError> {
        let _head = self.admission_lock.acquire_for(client, 1).await;
        let reads_values = command.data_read_when_applied().keys_whose_values_are_read().next().is_some();
        let mut permit = self.acquire_budget(if reads_values { PERMITS } else { 1 }).await?;
        let cost = self.measure_cost(command).await?;
        // A follower's state may be stale, so it leaves the decision to the leader.
        if is_leader && cost.values > MAX_STORED_BYTES {
            return Ok(Admission::ReadsTooMuchData);
        }
        let written = COPIES_ON_DISK * command.size();
        let permits = (written + cost.ranges).div_ceil(PERMIT_BYTES).min(PERMITS as usize);
        permit.merge(self.acquire_budget(permits.saturating_sub(permit.num_permits()) as u32).await?);

        let needs_space = matches!(command, Command::Kv(operation) if operation.needs_disk_space());
        if is_leader && needs_space {
            // Measure the free disk space now, because the periodic measurement may not include the previous costly
            // write.
            let log = self.storage.log().clone();
            let disk = world::spawn_blocking(move || log.measure_disk()).await.map_err(storage_error)?;
            if !disk.has_space_for((written + cost.values) as u64) {
                return Ok(Admission::DiskFull);
            }
        }
        Ok(Admission::Granted(permit))
    }

    async fn acquire_budget(&self, permits: u32) -> Result<OwnedSemaphorePermit, ReadError> {
        self.budget.clone().acquire_many_owned(permits).await.map_err(storage_error)
    }

    async fn measure_cost(&self, command: &Command) -> Result<Cost, ReadError> {
        let storage = self.storage.clone();
        let command = command.clone();
        world::spawn_blocking(move || measure_stored_reads(&storage, &command.data_read_when_applied()))
            .await
            .map_err(storage_error)?
    }
}

/// Measures how much stored data a write reads. Blocks on disk I/O.
fn measure_stored_reads(storage: &Storage, reads: &StoredReads<'_>) -> Result<Cost, ReadError> {
    let reader = storage.state().reader()?;
    let mut cost = Cost::default();
    for key in reads.keys_whose_values_are_read() {
        cost.values += reader.value_len(key)?;
        // A replica that cannot read the value would have to stop, so find that out before the write is in the log.
        if cost.values <= MAX_STORED_BYTES {
            reader.get(key, None)?;
        }
    }
    for keys in &reads.ranges {
        cost.ranges += reader.stored_size_of_keys(keys, MAX_STORED_BYTES.saturating_sub(cost.ranges))?;
    }
    Ok(cost)
}

fn storage_error(error: impl ToString) -> ReadError {
    ReadError::Storage(error.to_string())
}
