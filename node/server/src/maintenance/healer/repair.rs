//! Repairs the data that is marked as corrupt, with the least drastic remedy that works.
//!
//! A repair writes only a value that matches this node's own checksum, or a ring record that is merged from all other
//! owners.

use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use muster_api::users::KeyspaceKind;
use muster_ring_core::Record;
use muster_store::corruption::Remedy;
use muster_store::error::StateError;
use muster_store::ring::RingKey;
use muster_store::storage::Storage;
use muster_store::values::{CorruptValue, RepairRequest};
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use super::rebuild::{RebuildCause, RebuildRefusal};
use super::wire::{HealerCall, HealerResponse, ValueId};
use super::{CALL_TIMEOUT, Healer, POLL_INTERVAL};

/// The number of values that are repaired at the same time.
const CONCURRENT_REPAIRS: usize = 8;
/// While corruption remains, the pause between two attempts is at least this long.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(3);
/// An attempt reads all rows, so the pause is also at least this many times as long as the attempt, up to
/// [`MAX_RETRY_DELAY`].
const RETRY_DELAY_FACTOR: u32 = 10;
const MAX_RETRY_DELAY: Duration = Duration::from_secs(600);
/// The most passes in one attempt. A disk that loses every repair would otherwise cause an endless loop.
const MAX_PASSES: usize = 4;
/// How long watches and transactions get to read the newest events before those events are dropped.
const HISTORY_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// How long an entry may take from the log to the state. A corrupt leader steps down, so this allows for an election.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// The result of the last attempt to repair the marked data.
#[derive(Debug, Default)]
pub(super) struct RepairStatus {
    /// Whether a check has ended, and no attempt has started since.
    pub(super) is_wanted: bool,
    pub(super) is_running: bool,
    /// The keys whose current value is corrupt, and could not be repaired.
    pub(super) unreadable_keys: Vec<String>,
    /// The ranges of keys in corrupt tables.
    pub(super) unreadable_ranges: Vec<String>,
    pub(super) error: Option<String>,
    pub(super) rebuild_blocker: Option<RebuildRefusal>,
}

/// The result of an attempt to repair one value.
enum ValueRepair {
    /// The value is intact again, and this is its row.
    Repaired(Bytes),
    /// No node has an intact copy.
    Lost,
    /// A node that may have a copy has not responded.
    Postponed,
}

impl Healer {
    /// Repairs marked data as it appears. Returns once that is not enough, and the leader has permitted a rebuild.
    pub(super) async fn repair_until_rebuild(&self) -> RebuildCause {
        let mut next_attempt = Instant::now();
        let mut was_member = false;
        loop {
            if self.progress.lock().repair.is_wanted || Instant::now() >= next_attempt {
                next_attempt = self.attempt_repairs().await;
            }

            let corruption = self.find_corruption_beyond_repair().await;
            let remaining = self.storage.corrupt_files();
            let mut rebuild_blocker = None;
            let disqualification = self.replication.guard.eligibility().borrow().disqualification.clone();
            if let Some(cause) = RebuildCause::of_running_node(disqualification, corruption) {
                match self.ask_for_rebuild(&cause).await {
                    Ok(()) => return cause,
                    // A node that was removed after the copy of its disk was made needs no permission. But a node that is
                    // retired while it waits must not come back.
                    Err(RebuildRefusal::NotAMember) if cause.is_rollback() && !was_member => return cause,
                    Err(refusal) => {
                        was_member |= !matches!(refusal, RebuildRefusal::NoLeader | RebuildRefusal::NotAMember);
                        rebuild_blocker = Some(refusal);
                    }
                }
            }
            {
                let status = &mut self.progress.lock().repair;
                if let Some(reason) = &rebuild_blocker
                    && status.rebuild_blocker.as_ref().is_none_or(|old| !old.is_like(reason))
                {
                    log::warn!(event = "rebuild_refused", reason:%; "this node cannot rebuild itself yet: {reason}");
                }
                // A corrupt leader may be handing over right now, so let `muster cluster check` wait for one more
                // request.
                let lacks_leader = |blocker: &Option<_>| *blocker == Some(RebuildRefusal::NoLeader);
                status.is_running = lacks_leader(&rebuild_blocker) && !lacks_leader(&status.rebuild_blocker);
                status.rebuild_blocker = rebuild_blocker;
            }

            // Ask again soon even if repairs are rare, because the leader forgets a node that stops asking.
            let pause = if remaining.is_empty() { POLL_INTERVAL } else { MIN_RETRY_DELAY };
            let _: Result<_, _> = timeout(pause, self.repair_wanted.notified()).await;
        }
    }

    /// Returns the corruption that only a rebuild can remove. A corrupt log entry counts until it is applied, so this
    /// first gives the newest entries time to be applied from memory.
    async fn find_corruption_beyond_repair(&self) -> Option<RebuildCause> {
        let find =
            || RebuildCause::from_files(self.storage.corrupt_files().iter().filter(|it| it.remedy == Remedy::Rebuild));
        find()?;
        let _: Result<_, _> = timeout(APPLY_TIMEOUT, self.storage.wait_until_log_is_applied()).await;
        find()
    }

    /// Tries to repair all marked data, and returns the earliest time for the next attempt.
    async fn attempt_repairs(&self) -> Instant {
        let began = Instant::now();
        {
            let status = &mut self.progress.lock().repair;
            (status.is_wanted, status.is_running) = (false, true);
        }
        self.repair_marked_data().await;
        for keyspace in [KeyspaceKind::Kv, KeyspaceKind::Ring] {
            if let Err(error) = self.repair_log(keyspace).await {
                self.progress.lock().repair.error = Some(error.to_string());
            }
        }
        if self.storage.corrupt_files().is_empty() {
            return began;
        }
        Instant::now() + (began.elapsed() * RETRY_DELAY_FACTOR).clamp(MIN_RETRY_DELAY, MAX_RETRY_DELAY)
    }

    /// Starts the next attempt of [`Self::repair_until_rebuild`] without a pause.
    pub(super) fn wake_repairs(&self) {
        self.progress.lock().repair.is_wanted = true;
        self.repair_wanted.notify_one();
    }

    /// Repairs the values that reads are waiting for.
    pub(super) async fn repair_values_for_reads(&self) -> Infallible {
        let requests = stream::unfold((), |()| async { Some((self.storage.next_repair_request().await?, ())) });
        requests.for_each_concurrent(CONCURRENT_REPAIRS, |request| self.handle_repair_request(request)).await;
        std::future::pending().await
    }

    async fn handle_repair_request(&self, RepairRequest { keyspace, value, reply }: RepairRequest) {
        // The next pass over the marked data meets any error again, and reports it.
        if let Ok(ValueRepair::Repaired(row)) = self.repair_value(keyspace, &value).await {
            let _: Result<_, _> = reply.try_send(row);
            self.wake_repairs();
        }
    }

    /// Repairs the marked values and history, and clears the marks of all data that is intact again.
    pub(super) async fn repair_marked_data(&self) {
        let _alone = self.repairing.lock().await;
        let mut unreadable_keys = Vec::new();
        let mut unreadable_ranges = Vec::new();
        let mut error = None;
        // Repairs need to write, and might close a deleted file.
        if !self.storage.corrupt_files().is_empty() && !self.storage.has_deleted_files() {
            for keyspace in [KeyspaceKind::Kv, KeyspaceKind::Ring] {
                match self.repair_keyspace(keyspace).await {
                    Ok(keys) => unreadable_keys.extend(keys),
                    Err(failure) => error = Some(failure),
                }
            }
            error = error.or(self.with_storage(Storage::recheck_corrupt_files).await.err());
            unreadable_ranges = self.with_storage(Storage::describe_unreadable_ranges).await.unwrap_or_default();
            self.journal.save().await;
        }
        let status = &mut self.progress.lock().repair;
        if let Some(first) = unreadable_keys.first()
            && unreadable_keys != status.unreadable_keys
        {
            let count = unreadable_keys.len();
            log::error!(event = "keys_unreadable", count; "found no intact copy of {first} ({count} such keys in all); run `muster cluster check`");
        }
        status.unreadable_keys = unreadable_keys;
        status.unreadable_ranges = unreadable_ranges;
        status.error = error.map(|error| error.to_string());
    }

    /// Repairs what can be repaired in one keyspace, and returns the keys that stay unreadable.
    async fn repair_keyspace(&self, keyspace: KeyspaceKind) -> Result<Vec<String>, StateError> {
        if keyspace == KeyspaceKind::Kv {
            self.drop_corrupt_history().await?;
        }
        let mut unreadable_keys = Vec::new();
        // Each search also verifies the repairs of the previous pass, and clears their marks.
        for _ in 0..MAX_PASSES {
            unreadable_keys.clear();
            let generation = self.storage.state().generation_number();
            let values = self.with_storage(move |storage| storage.find_corrupt_values(keyspace)).await?;
            let repairs =
                stream::iter(values).map(|value| async move { (self.repair_value(keyspace, &value).await, value) });
            let mut repairs = std::pin::pin!(repairs.buffered(CONCURRENT_REPAIRS));
            let mut has_repaired = false;
            let mut last_lost_event = None;
            while let Some((repair, value)) = repairs.next().await {
                match (repair?, value.replaced_at) {
                    (ValueRepair::Repaired(_), _) => has_repaired = true,
                    (ValueRepair::Lost | ValueRepair::Postponed, None) => {
                        unreadable_keys.push(value.describe_key(keyspace))
                    }
                    (ValueRepair::Lost, Some(event)) => last_lost_event = last_lost_event.max(Some(event)),
                    (ValueRepair::Postponed, Some(_)) => {}
                }
            }
            if let Some(address) = last_lost_event {
                self.drop_history_through(generation, address).await?;
            } else if !has_repaired {
                break;
            }
        }
        Ok(unreadable_keys)
    }

    /// Drops the history up to its last corrupt segment, if a second read confirms the corruption.
    async fn drop_corrupt_history(&self) -> Result<(), StateError> {
        if self.last_corrupt_history_segment().is_some() {
            self.with_storage(Storage::recheck_corrupt_files).await?;
        }
        let generation = self.storage.state().generation_number();
        match self.last_corrupt_history_segment() {
            Some(address) => self.drop_history_through(generation, address).await,
            None => Ok(()),
        }
    }

    fn last_corrupt_history_segment(&self) -> Option<u64> {
        let files = self.storage.corrupt_files().into_iter();
        files.filter_map(|file| if let Remedy::DropHistory(address) = file.remedy { Some(address) } else { None }).max()
    }

    async fn drop_history_through(&self, generation: u64, address: u64) -> Result<(), StateError> {
        self.with_storage(move |storage| storage.state().seal_history_segment(address)).await?;
        sleep(HISTORY_GRACE_PERIOD).await;
        let dropped = self.with_storage(move |storage| storage.state().drop_history_through(generation, address));
        let Some(first_kept) = dropped.await? else { return Ok(()) };
        let action = format!("dropped its history up to revision {}, because a part of it was corrupt", first_kept - 1);
        self.journal.add_repair(self.view.clock.now(), action, None);
        Ok(())
    }

    async fn repair_value(&self, keyspace: KeyspaceKind, value: &CorruptValue) -> Result<ValueRepair, StateError> {
        match keyspace {
            KeyspaceKind::Kv => self.repair_kv_value(value).await,
            KeyspaceKind::Ring => self.repair_ring_record(value).await,
        }
    }

    /// Asks one replica after the other for its copy. This node comes first, because its cache may have one.
    async fn repair_kv_value(&self, value: &CorruptValue) -> Result<ValueRepair, StateError> {
        let health = self.replication.health.cached_health();
        let me = self.view.me();
        let mut replicas = Vec::from_iter(&self.view.voters() | &self.view.learners());
        replicas.sort_by_key(|id| (*id != me, !health.is_up(*id)));
        let id = ValueId::Kv { key: value.key.clone(), revision: value.revision() };
        let mut is_lost = self.view.leader().is_some();
        for replica in replicas {
            match self.call(replica, HealerCall::ReadCopy(id.clone()), CALL_TIMEOUT).await {
                HealerResponse::Copy { value: Some(copy) }
                    if let Some(row) = value.restore_row(KeyspaceKind::Kv, &copy) =>
                {
                    return self.rewrite_value(KeyspaceKind::Kv, value, row, copy.len()).await;
                }
                HealerResponse::Copy { .. } => {}
                // `Lost` only drops history, so don't wait for nodes that are down.
                _ => is_lost &= !health.is_up(replica),
            }
        }
        Ok(if is_lost { ValueRepair::Lost } else { ValueRepair::Postponed })
    }

    /// Restores a record from an owner with an identical copy. If there is none, because this node has missed a write,
    /// replaces the record with the merged copies of all other owners, which together have every acknowledged write.
    async fn repair_ring_record(&self, value: &CorruptValue) -> Result<ValueRepair, StateError> {
        let key = RingKey::from(value);
        let layout = self.ring.layout();
        let (Some(slot), Some(store)) = (layout.slot_for_hash(key.hash()), self.ring.local_store().await?) else {
            return Ok(ValueRepair::Postponed);
        };
        let health = self.replication.health.cached_health();
        let me = self.view.me();
        let mut others: Vec<Uuid> = slot.data_holders().into_iter().filter_map(|node| layout.node_id(node)).collect();
        others.retain(|id| *id != me);
        others.sort_by_key(|id| !health.is_up(*id));

        let id = ValueId::Ring { hash: key.hash(), key: key.key_bytes() };
        let mut copies = Vec::new();
        for owner in std::iter::once(me).chain(others.iter().copied()) {
            match self.call(owner, HealerCall::ReadCopy(id.clone()), CALL_TIMEOUT).await {
                HealerResponse::Copy { value: Some(copy) }
                    if let Some(row) = value.restore_row(KeyspaceKind::Ring, &copy) =>
                {
                    store.set_lost(value, false);
                    return self.rewrite_value(KeyspaceKind::Ring, value, row, copy.len()).await;
                }
                HealerResponse::Copy { value: copy } if owner != me => copies.push(copy),
                _ => {}
            }
        }
        if copies.len() < others.len() || !self.ring.layout().is_slot_in_epoch(key.hash(), slot.epoch) {
            return Ok(ValueRepair::Postponed);
        }

        let merged = merge_copies(copies);
        store.set_lost(value, merged.is_none());
        let Some(record) = merged else { return Ok(ValueRepair::Lost) };
        let row = postcard::to_vec(&record).map_err(StateError::Encode)?;
        let corrupt = value.clone();
        self.with_storage(move |_| store.replace_corrupt_record(&corrupt, record)).await?.await?;
        self.record_repaired_file(&value.path, Some(row.len()));
        Ok(ValueRepair::Repaired(row.into()))
    }

    async fn rewrite_value(
        &self,
        keyspace: KeyspaceKind,
        value: &CorruptValue,
        row: Bytes,
        copied_bytes: usize,
    ) -> Result<ValueRepair, StateError> {
        let (corrupt, intact) = (value.clone(), row.clone());
        if self.with_storage(move |storage| storage.rewrite_value(keyspace, &corrupt, &intact)).await? {
            self.record_repaired_file(&value.path, Some(copied_bytes));
        }
        Ok(ValueRepair::Repaired(row))
    }

    pub(super) fn record_repaired_file(&self, path: &Path, value_bytes: Option<usize>) {
        let action = format!("repaired {}", self.storage.relative_path(path));
        self.journal.add_repair(self.view.clock.now(), action, value_bytes);
    }

    /// Returns this node's copy of a value, or `None` if it has no intact one.
    pub(super) async fn read_intact_copy(&self, id: ValueId) -> Result<Option<Bytes>, StateError> {
        match id {
            ValueId::Kv { key, revision } => {
                self.with_storage(move |storage| {
                    storage.state().read_intact_copy(&key, revision).map_err(StateError::Read)
                })
                .await
            }
            ValueId::Ring { hash, key } => {
                let store = self.ring.local_store().await?.ok_or(StateError::NotInRing)?;
                self.with_storage(move |_| store.read_intact_copy(&RingKey::new(hash, &key))).await
            }
        }
    }
}

/// Merges the other owners' copies of a ring record. Returns `None` if one of them is corrupt too, or if no owner knows
/// the key, because the result might then lack an acknowledged write.
fn merge_copies(copies: Vec<Option<Bytes>>) -> Option<Record> {
    let mut merged = Record::default();
    for copy in copies {
        let copy = copy?;
        if !copy.is_empty() {
            merged.merge(&postcard::from_bytes(&copy).ok()?);
        }
    }
    (merged != Record::default()).then_some(merged)
}
