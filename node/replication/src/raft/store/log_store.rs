//! Implements openraft's log storage on top of the segmented write-ahead log.
//!
//! Decoded entries are cached in memory until they are applied. By then, the leader has sent them to every follower
//! that keeps up. For slower followers, entries are read from disk in bounded chunks.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use muster_cluster::world::spawn_blocking;
use muster_store::log::recent::Recent;
use muster_store::log::{Callback, Log, LogError, LogRecord};
use muster_store::memory;
use muster_store::model::{Landmarks, LeaseId, Position};
use muster_store::state::State;
use openraft::OptionalSend;
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::lease_ends::LeaseEnds;
use super::state_machine::to_state_entry;
use super::stubs::into_stub;
use crate::raft::types::{Entry, LogId, Payload, TypeConfig, Vote, to_log_position, to_raft_log_id};
use crate::raft::wire::{Commit, FollowerState};

/// The capacity of the cache of recent entries, in encoded bytes. Decoded entries take two or three times as much.
const ENTRY_CACHE_BYTES: u64 = if cfg!(test) { 1 << 20 } else { 4 << 20 };

/// The most bytes that are read, or passed to a follower, at a time.
const CHUNK_BYTES: u64 = 1 << 20;

/// The pause before replication tries again to read a corrupt entry.
const CORRUPT_READ_DELAY: Duration = Duration::from_millis(250);

/// openraft's log storage, backed by the write-ahead log. Clones share the same log and cache.
#[derive(Debug, Clone)]
pub(crate) struct LogStore {
    log: Arc<Log>,
    /// The state machine's storage. Log entries are only purged once it has persisted them.
    state: Option<Arc<State>>,
    recent: Arc<Mutex<Recent<Entry>>>,
    lease_ends: Arc<Mutex<LeaseEnds>>,
}

impl LogStore {
    /// Creates a store that only purges entries once `state` has persisted them.
    pub(crate) fn new(log: Arc<Log>, state: Arc<State>) -> Self {
        Self {
            log,
            state: Some(state),
            recent: Arc::new(Mutex::new(Recent::new(ENTRY_CACHE_BYTES))),
            lease_ends: Arc::default(),
        }
    }

    /// Creates a store that purges entries without checking the state. openraft's tests purge entries that were never
    /// applied.
    #[cfg(test)]
    pub(in crate::raft) fn without_state_check(log: Arc<Log>) -> Self {
        Self {
            log,
            state: None,
            recent: Arc::new(Mutex::new(Recent::new(ENTRY_CACHE_BYTES))),
            lease_ends: Arc::default(),
        }
    }

    /// Returns the first entries of `from..to`, up to [`CHUNK_BYTES`], from the cache or else from disk.
    pub(super) async fn read_chunk(&self, from: u64, to: u64) -> io::Result<Vec<Entry>> {
        let to = to.min(self.log.bounds().last.map_or(0, |last| last.index + 1));
        if from >= to {
            return Ok(Vec::new());
        }
        {
            let recent = self.recent.lock();
            let mut left = CHUNK_BYTES;
            let fits = |size: &u64| {
                let fits = left >= *size;
                left = left.saturating_sub(*size);
                fits
            };
            let some = from + recent.item_sizes_from(from).take_while(fits).count().max(1) as u64;
            if let Some(entries) = recent.range(from, some.min(to)) {
                return Ok(entries);
            }
        }
        let log = self.log.clone();
        let read =
            move || log.read(from, to, CHUNK_BYTES)?.into_iter().map(decode_log_entry).collect::<Result<Vec<_>, _>>();
        spawn_blocking(read).await.map_err(io::Error::other)?.map_err(io::Error::other)
    }

    /// Returns the term and the applied index that this follower sends with a read index request. The term of the saved
    /// vote is recent enough, because openraft saves a vote before it grants that vote or acknowledges a leader.
    pub(in crate::raft) fn follower_state(&self, leader_run_id: Option<u64>) -> Option<FollowerState> {
        Some(FollowerState {
            term: self.saved_vote().ok()??.leader_id.term,
            applied: self.state.as_ref()?.applied()?.index,
            leader_run_id,
        })
    }

    /// Returns this node's last applied entry and its vote. The leader includes them in its response to forwarded
    /// writes, so that the follower can advance its commit index immediately.
    pub(in crate::raft) fn last_applied_entry_and_vote(&self, run_id: u64) -> Option<Commit> {
        let entry = to_raft_log_id(self.state.as_ref()?.applied()?);
        let vote = self.saved_vote().ok()??;
        Some(Commit { entry, vote, run_id })
    }

    /// Returns the last entry that this node has applied or knows to be committed.
    pub(in crate::raft) fn last_committed(&self) -> Option<Position> {
        #[cfg(simulated)]
        if muster_store::model::BrokenRule::TrustsEveryLeader.is_active() {
            return None;
        }
        self.state.as_ref()?.applied().max(self.log.committed())
    }

    /// Returns the index of the last entry that revokes or expires a lease. May omit entries that are applied, and
    /// omits those from before this node started.
    pub(in crate::raft) fn last_entry_ending_lease(&self, id: LeaseId) -> Option<u64> {
        self.lease_ends.lock().last_index(id)
    }

    /// See [`Log::record_disk_use`].
    pub(in crate::raft) fn record_disk_use(&self) {
        self.log.record_disk_use();
    }

    /// Returns the term of the saved vote, or 0 if there is none.
    pub(in crate::raft) fn saved_term(&self) -> u64 {
        self.saved_vote().ok().flatten().map_or(0, |vote| vote.leader_id.term)
    }

    /// Returns the landmarks of the log whose entries `entry_at` returns, or `None` if a read fails or the log has changed.
    /// Corruption only shortens the result, because a corrupt node needs a leader for its repair.
    pub(in crate::raft) async fn read_landmarks(
        &self,
        entry_at: impl Fn(u64) -> Option<Position>,
    ) -> Option<Landmarks> {
        let state = self.state.clone()?;
        let (applied, mut landmarks) = match spawn_blocking(move || state.read_landmarks()).await.ok()? {
            Ok(read) => read,
            Err(error) => return error.is_corruption().then(Landmarks::default),
        };
        // The state may have overtaken that log.
        if applied.is_some_and(|applied| entry_at(applied.index) != Some(applied)) {
            return Some(landmarks);
        }
        for position in (applied.map_or(0, |applied| applied.index + 1)..).map_while(entry_at) {
            if landmarks.has_identified(position.term) {
                continue;
            }
            let entry = self.read_chunk(position.index, position.index + 1).await.unwrap_or_default().pop();
            match entry.map(to_state_entry) {
                Some(Ok(entry)) if entry.position == position => entry.record_in(&mut landmarks),
                Some(_) | None => return self.log.is_corrupt().then_some(landmarks),
            };
        }
        Some(landmarks)
    }

    fn saved_vote(&self) -> io::Result<Option<Vote>> {
        let decode = |vote: Bytes| postcard::from_bytes(&vote).map_err(|error| decode_error("the vote", &error));
        self.log.vote().map(decode).transpose()
    }

    /// Persists the state up to `purged`. Returns false if the disk has no space for that.
    async fn persist_state_up_to(&self, purged: LogId) -> io::Result<bool> {
        let Some(state) = self.state.clone() else { return Ok(true) };
        let reached = |persisted: Option<Position>| persisted.is_some_and(|persisted| persisted.index >= purged.index);
        if reached(state.persisted_position()) {
            return Ok(true);
        }
        let persisting = state.clone();
        let persisted = spawn_blocking(move || persisting.persist()).await.map_err(io::Error::other)?;
        match persisted {
            Ok(persisted) if reached(persisted) => Ok(true),
            Ok(_) => Err(io::Error::other(format!("cannot purge entry {}: it has not been applied", purged.index))),
            Err(_) if state.ran_out_of_space() => Ok(false),
            Err(error) => Err(io::Error::other(error)),
        }
    }
}

/// Sends a request to the log and waits until it completes.
async fn submit_and_wait(ask: impl FnOnce(Callback)) -> io::Result<()> {
    let (sender, wait_for_log) = oneshot::channel();
    // The receiver is gone if openraft is shutting down.
    ask(Box::new(move |result| drop(sender.send(result))));
    match wait_for_log.await {
        Ok(result) => result.map_err(io::Error::other),
        Err(_) => Err(io::Error::other(LogError::Closed)),
    }
}

fn decode_log_entry(record: LogRecord) -> Result<Entry, LogError> {
    let index = record.position.index;
    let payload: Payload = postcard::from_bytes(&record.payload)
        .map_err(|error| LogError::Corrupt(format!("failed to decode entry {index}: {error}")))?;
    Ok(Entry::new(to_raft_log_id(record.position), payload))
}

fn encode_error(what: &str, error: &impl std::error::Error) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("failed to encode {what}: {error}"))
}

fn decode_error(what: &str, error: &impl std::error::Error) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("failed to decode {what}: {error}"))
}

/// Converts a range to a half-open pair of indexes.
fn to_half_open_bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(from) => *from,
        Bound::Excluded(before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(last) => last.saturating_add(1),
        Bound::Excluded(to) => *to,
        Bound::Unbounded => u64::MAX,
    };
    (from, to)
}

impl RaftLogReader<TypeConfig> for LogStore {
    /// Returns [stubs](super::stubs) in place of the entries that have writes.
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let (mut from, to) = to_half_open_bounds(&range);
        let mut entries: Vec<Entry> = Vec::new();
        loop {
            let chunk = self.read_chunk(from, to).await?;
            let Some(last) = chunk.last() else { return Ok(entries) };
            from = last.log_id.index + 1;
            entries.extend(chunk.into_iter().map(into_stub));
        }
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        match self.read_chunk(start, end).await {
            // Only replication calls this method. An error would stop Raft, so this is a workaround: openraft's contract
            // forbids an empty result, but 0.10.2 logs a warning and retries. Meanwhile the healer purges the corrupt
            // entry, and the follower gets a snapshot.
            Err(_) if self.log.is_corrupt() => {
                tokio::time::sleep(CORRUPT_READ_DELAY).await;
                Ok(Vec::new())
            }
            read => read,
        }
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        self.saved_vote()
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let bounds = self.log.bounds();
        Ok(LogState {
            last_purged_log_id: bounds.purged.map(to_raft_log_id),
            last_log_id: bounds.last.map(to_raft_log_id),
        })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let vote = postcard::to_vec(vote).map_err(|error| encode_error("the vote", &error))?;
        submit_and_wait(|done| self.log.save_vote(vote.into(), done)).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        let committed = committed.map(to_log_position);
        // A snapshot may commit entries that were never in this log. Don't save such an index, because after a restart
        // openraft would try to read those entries from the log.
        if committed.map(|committed| committed.index) <= self.log.bounds().last.map(|last| last.index) {
            self.log.save_committed(committed);
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.log.committed().map(to_raft_log_id))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        if self.log.unwritten_bytes() > memory::UNWRITTEN_LOG.bytes() as u64 {
            submit_and_wait(|done| self.log.notify_when_durable(done)).await?;
        }
        let mut records = Vec::new();
        let mut decoded = Vec::new();
        for entry in entries {
            let payload = postcard::to_vec(&entry.payload).map_err(|error| encode_error("an entry", &error))?;
            records.push(LogRecord { position: to_log_position(entry.log_id), payload: payload.into() });
            if let Payload::Normal(batch) = &entry.payload {
                self.lease_ends.lock().record_entry(entry.log_id.index, &batch.writes);
            }
            decoded.push(entry);
        }
        let sizes: Vec<u64> = records.iter().map(|record| record.payload.len() as u64).collect();
        let done = move |result: Result<(), LogError>| callback.io_completed(result.map_err(io::Error::other));
        self.log.append(records, Box::new(done)).map_err(io::Error::other)?;
        let applied = self.state.as_ref().and_then(|state| state.applied());
        let mut recent = self.recent.lock();
        if let Some(applied) = applied {
            recent.purge_up_to(applied.index);
            self.lease_ends.lock().purge_up_to(applied.index);
        }
        for (entry, size) in decoded.into_iter().zip(sizes) {
            recent.push(entry.log_id.index, entry, size);
        }
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        let last = last_log_id.map(|last| last.index);
        // The vote guard refuses every request that could lead here. The log may lack the committed entry if that
        // came with a snapshot.
        if let Some(committed) = self.last_committed()
            && last < Some(committed.index)
            && let [entry] = &self.read_chunk(committed.index, committed.index + 1).await?[..]
            && to_log_position(entry.log_id) == committed
        {
            return Err(io::Error::other(format!("cannot truncate entry {}: it is committed", committed.index)));
        }
        self.recent.lock().truncate_after(last);
        self.lease_ends.lock().truncate_after(last);
        submit_and_wait(|done| self.log.truncate_after(last, done)).await
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        if !self.persist_state_up_to(log_id).await? {
            // The disk is too full to persist the state, so the entries must be kept. openraft finds them after the
            // next restart, and retries the purge.
            return Ok(());
        }
        self.recent.lock().purge_up_to(log_id.index);
        // openraft sends no heartbeats while it waits for a purge, so normally return without waiting. There are two
        // exceptions: a purge that empties the log must finish before the next append, and openraft's storage tests
        // (where `state` is `None`) expect a synchronous purge.
        let keeps_entries = self.log.bounds().last.is_some_and(|last| last.index > log_id.index);
        if keeps_entries && self.state.is_some() {
            // The result of the purge can be ignored. If the purge fails, the log rejects its next request, which
            // reports the error.
            self.log.purge(to_log_position(log_id), Box::new(drop));
            return Ok(());
        }
        submit_and_wait(|done| self.log.purge(to_log_position(log_id), done)).await
    }
}

#[cfg(test)]
mod tests {
    use futures_util::StreamExt;
    use muster_store::model::ClusterOperation;
    use muster_store::options::StorageOptions;
    use muster_store::state;
    use muster_store::storage::Storage;
    use openraft::testing::log_id as test_log_id;
    use openraft::type_config::TypeConfigExt;

    use super::*;
    use crate::raft::store::stubs::StubLoader;
    use crate::raft::types::{Batch, NodeId};

    fn open(dir: &tempfile::TempDir) -> Storage {
        let options = StorageOptions { cache_bytes: 1 << 20, reserve_bytes: 0, ..StorageOptions::default() };
        Storage::open(dir.path(), &options).unwrap()
    }

    fn entry(term: u64, index: u64) -> Entry {
        let operation = ClusterOperation::Configure { name: "name".into(), value: "x".repeat(100_000) };
        let payload = Payload::Normal(Batch::new(index, vec![operation.into()]));
        Entry::new(test_log_id::<TypeConfig>(term, NodeId::default(), index), payload)
    }

    async fn append(store: &mut LogStore, entries: Vec<Entry>) {
        let (sender, done) = TypeConfig::oneshot();
        store.append(entries, IOFlushed::signal(sender)).await.unwrap();
        done.await.unwrap().unwrap();
    }

    fn indices(entries: &[Entry]) -> Vec<u64> {
        entries.iter().map(|entry| entry.log_id.index).collect()
    }

    #[tokio::test]
    async fn old_entries_are_read_from_the_disk_in_pieces() {
        let dir = tempfile::tempdir().unwrap();
        let storage = open(&dir);
        let mut store = LogStore::new(storage.log().clone(), storage.state().clone());
        let entries: Vec<_> = (0..100).map(|index| entry(1, index)).collect();
        append(&mut store, entries.clone()).await;
        assert!(store.recent.lock().range(90, 100).is_some() && store.recent.lock().range(0, 10).is_none());
        for from in [0, 90] {
            let chunk = store.limited_get_log_entries(from, 100).await.unwrap();
            assert!((5..12).contains(&chunk.len()), "{} entries of 100 kB are about a piece", chunk.len());
            assert_eq!(chunk, entries[from as usize..][..chunk.len()]);
        }
    }

    #[tokio::test]
    async fn entries_that_wait_to_be_applied_hold_no_writes() {
        let dir = tempfile::tempdir().unwrap();
        let storage = open(&dir);
        let mut store = LogStore::new(storage.log().clone(), storage.state().clone());
        let mut entries: Vec<_> = (0..100).map(|index| entry(1, index)).collect();
        entries[5].payload = Payload::Blank;
        append(&mut store, entries.clone()).await;
        let stubs: Vec<_> = store.entries_stream(3..97).await.map(Result::unwrap).collect().await;
        assert_eq!(indices(&stubs), Vec::from_iter(3..97));
        let mut loader = StubLoader::default();
        for stub in stubs {
            let whole = &entries[stub.log_id.index as usize];
            if let Payload::Normal(batch) = &stub.payload {
                assert!(batch.writes.is_empty());
                postcard::to_vec(&stub).expect_err("a stub must reach no log");
            }
            assert_eq!(&loader.load(&store, stub, 96 - whole.log_id.index as usize).await.unwrap(), whole);
        }
    }

    #[tokio::test]
    async fn applied_entries_leave_the_memory() {
        let dir = tempfile::tempdir().unwrap();
        let storage = open(&dir);
        let mut store = LogStore::new(storage.log().clone(), storage.state().clone());
        let entries: Vec<_> = (0..3).map(|index| entry(1, index)).collect();
        append(&mut store, entries[..2].to_vec()).await;
        let first =
            state::StateEntry { position: to_log_position(entries[0].log_id), change: state::StateChange::Nothing };
        storage.state().apply(&[first]).unwrap();
        append(&mut store, entries[2..].to_vec()).await;
        assert!(store.recent.lock().range(0, 3).is_none() && store.recent.lock().range(1, 3).is_some());
        assert_eq!(store.limited_get_log_entries(0, 3).await.unwrap(), entries);
    }

    #[tokio::test]
    async fn entries_that_the_state_lacks_are_not_purged() {
        let dir = tempfile::tempdir().unwrap();
        let storage = open(&dir);
        let mut store = LogStore::new(storage.log().clone(), storage.state().clone());
        append(&mut store, vec![entry(1, 0), entry(1, 1)]).await;
        let refused = store.purge(test_log_id::<TypeConfig>(1, NodeId::default(), 0)).await.unwrap_err();
        assert!(refused.to_string().contains("has not been applied"), "{refused}");
        let change = state::StateChange::Nothing;
        let applied = state::StateEntry { position: Position { term: 1, index: 0 }, change };
        storage.state().apply(&[applied]).unwrap();
        assert_eq!(storage.state().persisted_position(), None);
        store.purge(test_log_id::<TypeConfig>(1, NodeId::default(), 0)).await.unwrap();
        assert_eq!(storage.state().persisted_position(), Some(Position { term: 1, index: 0 }));
        submit_and_wait(|done| storage.log().notify_when_durable(done)).await.unwrap();
        assert_eq!(indices(&store.try_get_log_entries(..).await.unwrap()), [1]);
    }

    #[tokio::test]
    async fn committed_entries_are_not_truncated() {
        let dir = tempfile::tempdir().unwrap();
        let storage = open(&dir);
        let mut store = LogStore::new(storage.log().clone(), storage.state().clone());
        append(&mut store, (0..3).map(|index| entry(1, index)).collect()).await;
        store.save_committed(Some(entry(1, 1).log_id)).await.unwrap();
        store.truncate_after(Some(entry(1, 0).log_id)).await.unwrap_err();
        store.truncate_after(Some(entry(1, 1).log_id)).await.unwrap();
        assert_eq!(indices(&store.try_get_log_entries(..).await.unwrap()), [0, 1]);
    }

    #[tokio::test]
    async fn a_commit_index_from_a_snapshot_is_not_saved() {
        let dir = tempfile::tempdir().unwrap();
        {
            let storage = open(&dir);
            let mut store = LogStore::new(storage.log().clone(), storage.state().clone());
            append(&mut store, vec![entry(1, 0)]).await;
            store.save_committed(Some(test_log_id::<TypeConfig>(1, NodeId::default(), 70))).await.unwrap();
            assert_eq!(store.read_committed().await.unwrap(), None);
        }
        open(&dir);
    }
}
