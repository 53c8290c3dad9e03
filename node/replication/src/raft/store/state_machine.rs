//! Implements openraft's state machine on top of the state on disk.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use muster_cluster::world::spawn_blocking;
use muster_store::disk::DiskSpace;
use muster_store::error::StateError;
use muster_store::log::Log;
use muster_store::model::{ClusterOperation, Command, Write};
use muster_store::state;
use muster_store::state::snapshot::{SnapshotView, StagedSnapshot};
use muster_store::state::{State, StateChange};
use muster_store::threads::run_blocking_in_place;
use openraft::OptionalSend;
use openraft::storage::{ApplyResponder, EntryResponder, RaftSnapshotBuilder, RaftStateMachine};

use super::Snapshot;
use super::log_store::LogStore;
use super::stubs::StubLoader;
use crate::raft::types::{
    Applied, Entry, LogId, Payload, SnapshotMeta, StoredMembership, TypeConfig, to_log_position, to_raft_log_id,
};

/// The most bytes that are applied in one batch. The limit exists because no write of a batch gets its response until
/// the whole batch is applied, and the whole batch is in memory.
const BATCH_BYTES: usize = 1 << 20;

/// How often the free space is checked while the disk is full.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The most entries that are applied in one batch.
const BATCH_ENTRIES: usize = 512;

/// Batches up to this size are applied on the current thread, which blocks it for less than a millisecond.
const INLINE_BYTES: usize = 128 << 10;

/// The data of a snapshot.
#[derive(Debug)]
pub(crate) enum SnapshotData {
    /// A consistent view of the state, to be sent. Data is copied only when it is read.
    View(Box<SnapshotView>),
    /// A received snapshot that is complete and verified. It is on disk next to the state that it will replace.
    Staged(StagedSnapshot),
}

impl SnapshotData {
    /// Returns the view to send. Fails for a received snapshot.
    pub(crate) fn into_view(self) -> io::Result<Box<SnapshotView>> {
        match self {
            Self::View(view) => Ok(view),
            Self::Staged(_) => Err(io::Error::other("cannot send a snapshot that is staged for installation")),
        }
    }
}

/// openraft's state machine, backed by the `/kv` state on disk. Clones share the same state.
#[derive(Debug, Clone)]
pub(crate) struct StateMachine {
    state: Arc<State>,
    log: LogStore,
    disk: Option<DiskSpaceWaiter>,
}

/// Delays applying entries while the disk has no space for them.
#[derive(Debug, Clone)]
pub(crate) struct DiskSpaceWaiter {
    /// The write-ahead log, which measures the free space of the disk that the log and the state share.
    pub(crate) log: Arc<Log>,
    /// Whether to wait for disk space. False while Raft starts or shuts down, which must not block on a full disk.
    pub(crate) waits: Arc<AtomicBool>,
}

impl DiskSpaceWaiter {
    async fn wait_for_disk_space(&self, must_wait: impl Fn(DiskSpace) -> bool) {
        let disk = self.log.subscribe_disk_state();
        while self.waits.load(Ordering::Relaxed) && must_wait(disk.borrow().space) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

impl StateMachine {
    /// Creates a state machine that applies nothing while the disk is at [`DiskSpace::Critical`]. The log keeps the
    /// entries, and reads see the state as last applied.
    pub(crate) fn new(state: Arc<State>, log: LogStore, disk: DiskSpaceWaiter) -> Self {
        Self { state, log, disk: Some(disk) }
    }

    #[cfg(test)]
    pub(in crate::raft) fn without_disk_guard(state: Arc<State>, log: LogStore) -> Self {
        Self { state, log, disk: None }
    }

    /// If `result` is an out-of-space error, waits until the disk has space again before returning it. Any error stops
    /// Raft, so the delay lets the node keep serving reads. When Raft then stops and the node restarts, there is space
    /// to apply the remaining entries.
    async fn delay_error_while_disk_full<T>(&self, result: io::Result<T>) -> io::Result<T> {
        if let Some(disk) = &self.disk
            && result.is_err()
            && self.state.ran_out_of_space()
            && disk.log.measure_disk().space != DiskSpace::Ok
        {
            log::error!(
                event = "disk_full";
                "the disk is full: nothing is applied until there is space, so reads on this node may be stale"
            );
            disk.wait_for_disk_space(|space| space != DiskSpace::Ok).await;
        }
        result
    }

    async fn snapshot_current_state(&self) -> io::Result<Snapshot> {
        let state = self.state.clone();
        let view =
            self.delay_error_while_disk_full(run_on_blocking_thread(move || state.snapshot_view()).await).await?;
        let meta = SnapshotMeta {
            last_log_id: view.applied().map(to_raft_log_id),
            last_membership: decode_membership(view.membership().map(|bytes| &bytes[..]))?,
        };
        Ok(Snapshot { meta, snapshot: SnapshotData::View(Box::new(view)) })
    }

    /// Applies a batch and sends its outcomes. A small batch is applied on this thread unless the LSM tree might delay
    /// it, because a thread switch would cost as much as the batch itself.
    fn apply_batch(
        &self,
        entries: &[state::StateEntry],
        bytes: usize,
        responders: Vec<Option<ApplyResponder<TypeConfig>>>,
    ) -> io::Result<()> {
        let small = bytes <= INLINE_BYTES && !entries.iter().any(|entry| may_apply_slowly(&entry.change));
        let inline = if small { self.state.try_apply_nonblocking(entries) } else { None };
        let outcomes =
            inline.unwrap_or_else(|| run_blocking_in_place(|| self.state.apply(entries))).map_err(io::Error::other)?;
        for (responder, outcomes) in responders.into_iter().zip(outcomes) {
            if let Some(responder) = responder {
                responder.send(Applied { outcomes });
            }
        }
        Ok(())
    }
}

impl RaftSnapshotBuilder<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;

    /// Persists the state, and returns a snapshot of it. openraft purges the log next, and persisting now means that
    /// the purge doesn't have to wait for a flush.
    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let state = self.state.clone();
        self.delay_error_while_disk_full(run_on_blocking_thread(move || state.persist()).await).await?;
        self.snapshot_current_state().await
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let applied = self.state.applied().map(to_raft_log_id);
        let membership = self.state.read_membership().map_err(io::Error::other)?;
        Ok((applied, decode_membership(membership.as_deref())?))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut loader = StubLoader::default();
        loop {
            let mut batch = Vec::new();
            let mut responders = Vec::new();
            let mut bytes = 0;
            while batch.len() < BATCH_ENTRIES && bytes < BATCH_BYTES {
                let Some(next) = entries.next().await else { break };
                let (entry, responder) = next?;
                let entry = to_state_entry(loader.load(&self.log, entry, entries.size_hint().0).await?)?;
                // Even a small entry may copy large stored values. Such an entry ends the batch, so that the free space
                // is checked again before the next entry.
                bytes += if copies_stored_values(&entry.change) { BATCH_BYTES } else { entry.change.size() };
                batch.push(entry);
                responders.push(responder);
            }
            if batch.is_empty() {
                return Ok(());
            }
            if let Some(disk) = &self.disk {
                disk.wait_for_disk_space(|space| space == DiskSpace::Critical).await;
            }
            let applied = self.apply_batch(&batch, bytes, responders);
            self.delay_error_while_disk_full(applied).await?;
            // Measure the free space after each full batch, because a follower that is catching up can fill the disk
            // between two periodic measurements.
            if let Some(disk) = &self.disk
                && bytes >= BATCH_BYTES
            {
                run_blocking_in_place(|| disk.log.measure_disk());
            }
        }
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        self.clone()
    }

    async fn install_snapshot(&mut self, _: &SnapshotMeta, snapshot: SnapshotData) -> Result<(), io::Error> {
        let state = self.state.clone();
        let installed = run_on_blocking_thread(move || {
            let staged = match snapshot {
                SnapshotData::Staged(staged) => staged,
                // openraft installs the node's own snapshot at startup and in its tests.
                SnapshotData::View(view) => {
                    let mut reader = view.start_reading()?;
                    let mut writer = state.receive_snapshot()?;
                    while let Some(frame) = reader.next_frame()? {
                        writer.write_frame(&frame)?;
                    }
                    writer.finish()?
                }
            };
            state.install_snapshot(staged)
        });
        self.delay_error_while_disk_full(installed.await).await
    }

    /// Returns a snapshot of the current state, or `None` if nothing has been applied yet. It writes nothing, because
    /// openraft calls this at every start, even on a full disk.
    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        if self.state.applied().is_none() {
            return Ok(None);
        }
        self.snapshot_current_state().await.map(Some)
    }
}

/// Converts a Raft log entry to the storage layer's entry type.
pub(in crate::raft) fn to_state_entry(entry: Entry) -> io::Result<state::StateEntry> {
    let change = match entry.payload {
        Payload::Blank => StateChange::Nothing,
        Payload::Normal(command) => StateChange::Writes { log_time_ms: command.log_time_ms, writes: command.writes },
        Payload::Membership(membership) => {
            let stored = StoredMembership::new(Some(entry.log_id), membership);
            StateChange::Membership(postcard::to_vec(&stored).map_err(io::Error::other)?.into())
        }
    };
    Ok(state::StateEntry { position: to_log_position(entry.log_id), change })
}

fn decode_membership(bytes: Option<&[u8]>) -> io::Result<StoredMembership> {
    bytes.map_or_else(|| Ok(StoredMembership::default()), |bytes| postcard::from_bytes(bytes).map_err(io::Error::other))
}

/// Whether a change may take much longer than its size suggests.
fn may_apply_slowly(change: &StateChange) -> bool {
    let may_take_long = |write: &Write| match &write.command {
        Command::Kv(operation) => operation.may_be_slow_to_apply(),
        Command::Cluster(ClusterOperation::Expire { .. } | ClusterOperation::PurgeVersions(_)) => true,
        Command::Cluster(_) => write.command.may_visit_many_keys(),
    };
    matches!(change, StateChange::Writes { writes, .. } if writes.iter().any(may_take_long))
}

/// Whether a change contains a put that copies the key's stored value.
fn copies_stored_values(change: &StateChange) -> bool {
    let StateChange::Writes { writes, .. } = change else { return false };
    writes.iter().any(|write| !write.command.data_read_when_applied().copied.is_empty())
}

/// Runs blocking disk I/O on the blocking thread pool.
async fn run_on_blocking_thread<T: Send + 'static>(
    run: impl FnOnce() -> Result<T, StateError> + Send + 'static,
) -> io::Result<T> {
    spawn_blocking(run).await.map_err(io::Error::other)?.map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use futures_util::stream;
    use muster_store::options::StorageOptions;
    use muster_store::storage::Storage;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_full_disk_delays_applying_until_there_is_room() {
        let dir = tempfile::tempdir().unwrap();
        // No disk has that much free.
        let options = StorageOptions { cache_bytes: 1 << 20, reserve_bytes: 1 << 60, ..StorageOptions::default() };
        let storage = Storage::open(dir.path(), &options).unwrap();
        let disk = DiskSpaceWaiter { log: storage.log().clone(), waits: Arc::new(AtomicBool::new(true)) };
        let log = LogStore::new(storage.log().clone(), storage.state().clone());
        let mut machine = StateMachine::new(storage.state().clone(), log, disk.clone());
        let entry = Entry {
            log_id: to_raft_log_id(muster_store::model::Position { term: 1, index: 0 }),
            payload: Payload::Blank,
        };
        let entries = stream::iter([Ok((entry, None))]);
        let applying = machine.apply(entries);
        tokio::pin!(applying);
        tokio::select! {
            applied = &mut applying => panic!("applied without space: {applied:?}"),
            () = tokio::time::sleep(Duration::from_secs(60)) => {}
        }
        assert_eq!(storage.state().applied(), None);
        disk.waits.store(false, Ordering::Relaxed);
        applying.await.unwrap();
        assert_eq!(storage.state().applied().map(|applied| applied.index), Some(0));
    }

    #[tokio::test]
    async fn a_snapshot_for_a_follower_syncs_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let options = StorageOptions { cache_bytes: 1 << 20, ..StorageOptions::default() };
        let storage = Storage::open(dir.path(), &options).unwrap();
        let log = LogStore::new(storage.log().clone(), storage.state().clone());
        let mut machine = StateMachine::without_disk_guard(storage.state().clone(), log);
        let entry = Entry {
            log_id: to_raft_log_id(muster_store::model::Position { term: 1, index: 0 }),
            payload: Payload::Blank,
        };
        machine.apply(stream::iter([Ok((entry, None))])).await.unwrap();
        assert!(machine.get_current_snapshot().await.unwrap().is_some());
        // openraft calls this twice a second while a follower is away that needs a snapshot, and applies nothing
        // meanwhile.
        assert_eq!(storage.state().persisted_position(), None);
        machine.build_snapshot().await.unwrap();
        assert!(storage.state().persisted_position().is_some(), "the log is purged behind this");
    }
}
