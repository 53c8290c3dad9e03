//! openraft's state machine over the state on disk.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use muster_cluster::world::spawn_blocking;
use openraft::OptionalSend;
use openraft::storage::{ApplyResponder, EntryResponder, RaftSnapshotBuilder, RaftStateMachine};

use super::types::{
    Applied, Entry, LogId, Payload, Snapshot, SnapshotMeta, StoredMembership, TypeConfig, log_id, position,
};
use crate::model::{ClusterOperation, Command, Write};
use crate::storage::log::Log;
use crate::storage::snapshot::{SnapshotView, StagedSnapshot};
use crate::storage::state::{self, State, StateChange, StateError};
use crate::storage::{DiskSpace, in_place};

/// Bytes of writes that are applied together. The first write waits for the last one, and all of them are in memory.
const TOGETHER_BYTES: usize = 1 << 20;

/// How often a full disk is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Entries that are applied together.
const TOGETHER: usize = 512;

/// Up to this size, writes are applied on the present thread. That blocks it for less than a millisecond.
const AT_ONCE_BYTES: usize = 128 << 10;

/// The data of a snapshot.
#[derive(Debug)]
pub(crate) enum SnapshotData {
    /// A consistent view of the state, to be sent. Data is copied only when it is read.
    View(Box<SnapshotView>),
    /// A received snapshot: complete, checked, and on the disk beside the state that it will replace.
    Staged(StagedSnapshot),
}

impl SnapshotData {
    /// Returns the view to send. Fails for a received snapshot.
    pub(crate) fn into_view(self) -> io::Result<Box<SnapshotView>> {
        match self {
            Self::View(view) => Ok(view),
            Self::Staged(_) => Err(io::Error::other("a received snapshot is installed, not sent")),
        }
    }
}

/// The state as openraft sees it. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct StateMachine {
    state: Arc<State>,
    disk: Option<DiskGuard>,
}

/// Holds entries back while the disk has no space for them.
#[derive(Debug, Clone)]
pub(crate) struct DiskGuard {
    /// On the same disk as the state.
    pub(crate) log: Arc<Log>,
    /// False while the engine starts and while it stops: then nothing waits.
    pub(crate) waits: Arc<AtomicBool>,
}

impl DiskGuard {
    async fn wait_while(&self, has_to_wait: impl Fn(DiskSpace) -> bool) {
        let disk = self.log.disk();
        while self.waits.load(Ordering::Relaxed) && has_to_wait(disk.borrow().space) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

impl StateMachine {
    /// A state machine that applies nothing while the disk is at [`DiskSpace::Critical`]. The log keeps the entries,
    /// and reads see what was applied.
    pub(crate) fn new(state: Arc<State>, disk: DiskGuard) -> Self {
        Self { state, disk: Some(disk) }
    }

    #[cfg(test)]
    pub(super) fn unguarded(state: Arc<State>) -> Self {
        Self { state, disk: None }
    }

    /// An error ends the engine. After a write that found no space, the error is held back until there is space: until
    /// then the node serves reads, and the restart that follows can apply the rest.
    async fn held_back<T>(&self, result: io::Result<T>) -> io::Result<T> {
        if let Some(disk) = &self.disk
            && result.is_err()
            && self.state.ran_out_of_space()
            && disk.log.measure_disk().space != DiskSpace::Ok
        {
            log::error!(
                "the disk is full: nothing is applied until there is space, and reads show what was applied before"
            );
            disk.wait_while(|space| space != DiskSpace::Ok).await;
        }
        result
    }

    async fn snapshot(&self) -> io::Result<Snapshot> {
        let state = self.state.clone();
        let view = self.held_back(blocking(move || state.view()).await).await?;
        let meta = SnapshotMeta {
            last_log_id: view.applied().map(log_id),
            last_membership: decode_membership(view.membership().map(|bytes| &bytes[..]))?,
        };
        Ok(Snapshot { meta, snapshot: SnapshotData::View(Box::new(view)) })
    }

    /// Small batches are applied on this thread, unless the state's engine may delay them. Changing the thread would
    /// cost as much as applying them.
    fn apply_together(
        &self,
        entries: &[state::StateEntry],
        bytes: usize,
        responders: Vec<Option<ApplyResponder<TypeConfig>>>,
    ) -> io::Result<()> {
        let small = bytes <= AT_ONCE_BYTES && !entries.iter().any(|entry| is_long(&entry.change));
        let at_once = small.then(|| self.state.apply_at_once(entries)).flatten();
        let outcomes = at_once.unwrap_or_else(|| in_place(|| self.state.apply(entries))).map_err(io::Error::other)?;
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

    /// Brings the state to the disk. openraft purges the log up to here next, which then need not wait.
    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let state = self.state.clone();
        self.held_back(blocking(move || state.persist()).await).await?;
        self.snapshot().await
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let applied = self.state.applied().map(log_id);
        let membership = self.state.membership().map_err(io::Error::other)?;
        Ok((applied, decode_membership(membership.as_deref())?))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        loop {
            let mut together = Vec::new();
            let mut responders = Vec::new();
            let mut bytes = 0;
            while together.len() < TOGETHER && bytes < TOGETHER_BYTES {
                let Some(next) = entries.next().await else { break };
                let (entry, responder) = next?;
                let entry = to_state(entry)?;
                // A short entry may copy large values, so the free space is checked again before the next entry.
                bytes += if copies_values(&entry.change) { TOGETHER_BYTES } else { entry.change.size() };
                together.push(entry);
                responders.push(responder);
            }
            if together.is_empty() {
                return Ok(());
            }
            if let Some(disk) = &self.disk {
                disk.wait_while(|space| space == DiskSpace::Critical).await;
            }
            let applied = self.apply_together(&together, bytes, responders);
            self.held_back(applied).await?;
            // The periodic measurement is too slow for a follower that catches up.
            if let Some(disk) = &self.disk
                && bytes >= TOGETHER_BYTES
            {
                in_place(|| disk.log.measure_disk());
            }
        }
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        self.clone()
    }

    async fn install_snapshot(&mut self, _: &SnapshotMeta, snapshot: SnapshotData) -> Result<(), io::Error> {
        let state = self.state.clone();
        let installed = blocking(move || {
            let staged = match snapshot {
                SnapshotData::Staged(staged) => staged,
                // openraft installs its own snapshots at a start and in its tests.
                SnapshotData::View(view) => {
                    let mut reader = view.reader()?;
                    let mut writer = state.receive_snapshot()?;
                    while let Some(frame) = reader.next_frame()? {
                        writer.write_frame(&frame)?;
                    }
                    writer.finish()?
                }
            };
            state.install(staged)
        });
        self.held_back(installed.await).await
    }

    /// A snapshot of the present state; `None` if nothing was applied yet. Writes nothing, because openraft calls this
    /// at each start, also on a full disk.
    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        if self.state.applied().is_none() {
            return Ok(None);
        }
        self.snapshot().await.map(Some)
    }
}

/// Converts an entry for the state.
fn to_state(entry: Entry) -> io::Result<state::StateEntry> {
    let change = match entry.payload {
        Payload::Blank => StateChange::Nothing,
        Payload::Normal(command) => StateChange::Writes { log_time_ms: command.log_time_ms, writes: command.writes },
        Payload::Membership(membership) => {
            let stored = StoredMembership::new(Some(entry.log_id), membership);
            StateChange::Membership(postcard::to_stdvec(&stored).map_err(io::Error::other)?.into())
        }
    };
    Ok(state::StateEntry { position: position(entry.log_id), change })
}

fn decode_membership(bytes: Option<&[u8]>) -> io::Result<StoredMembership> {
    bytes.map_or_else(|| Ok(StoredMembership::default()), |bytes| postcard::from_bytes(bytes).map_err(io::Error::other))
}

/// Whether a change may take much longer than its size suggests.
fn is_long(change: &StateChange) -> bool {
    let may_take_long = |write: &Write| match &write.command {
        Command::Kv(operation) => operation.may_take_long(),
        Command::Cluster(operation) => matches!(operation, ClusterOperation::Expire { .. }),
    };
    matches!(change, StateChange::Writes { writes, .. } if writes.iter().any(may_take_long))
}

/// Whether a change writes stored values again.
fn copies_values(change: &StateChange) -> bool {
    let StateChange::Writes { writes, .. } = change else { return false };
    writes.iter().any(|write| !write.command.stored_reads().copied.is_empty())
}

/// Runs a call that waits for the disk on a blocking thread.
async fn blocking<T: Send + 'static>(run: impl FnOnce() -> Result<T, StateError> + Send + 'static) -> io::Result<T> {
    spawn_blocking(run).await.map_err(io::Error::other)?.map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use futures_util::stream;

    use super::*;
    use crate::storage::{Storage, StorageOptions};

    #[tokio::test(start_paused = true)]
    async fn a_full_disk_delays_applying_until_there_is_room() {
        let dir = tempfile::tempdir().unwrap();
        // No disk has that much free.
        let options = StorageOptions { cache_bytes: 1 << 20, reserve_bytes: 1 << 60, ..StorageOptions::default() };
        let storage = Storage::open(dir.path(), &options).unwrap();
        let disk = DiskGuard { log: storage.log().clone(), waits: Arc::new(AtomicBool::new(true)) };
        let mut machine = StateMachine::new(storage.state().clone(), disk.clone());
        let entry = Entry { log_id: log_id(crate::storage::Position { term: 1, index: 0 }), payload: Payload::Blank };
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
        let mut machine = StateMachine::unguarded(storage.state().clone());
        let entry = Entry { log_id: log_id(crate::storage::Position { term: 1, index: 0 }), payload: Payload::Blank };
        machine.apply(stream::iter([Ok((entry, None))])).await.unwrap();
        assert!(machine.get_current_snapshot().await.unwrap().is_some());
        // openraft calls this twice a second while a follower is away that needs a snapshot, and applies nothing
        // meanwhile.
        assert_eq!(storage.state().persisted_position(), None);
        machine.build_snapshot().await.unwrap();
        assert!(storage.state().persisted_position().is_some(), "the log is purged behind this");
    }
}
