//! Frees disk space on a follower for an incoming snapshot, which is stored next to the current state until it is
//! installed.
//!
//! The leader offers a snapshot with its size, and repeats the offer every few seconds. For each offer, the follower
//! takes the first of these steps that applies:
//!
//! ```text
//! 1. it fits                           accept it
//! 2. this node has a history or a log  drop the history, purge the log, and decline
//! 3. it fits without its history       accept it without the history
//! 4. it fits in place of the state     drop the state if a healthy quorum exists without this node, and decline
//! 5. otherwise                         decline
//! ```
//!
//! - A node drops its state only for a snapshot that ends after its log. So a majority without this node has committed
//!   everything that this node has, and two followers of three can never both drop their state.
//! - The vote, the end of the log, the identity, the ring and quarantined data are never touched.
//! - Before cluster version 4.0, the leader sends no offers. If a transfer runs out of space, the follower only takes
//!   step 2.

use std::sync::Arc;

use muster_cluster::world::spawn_blocking;
use muster_store::disk::DiskSpace;
use muster_store::model::Position;
use muster_store::state::snapshot::SnapshotSize;
use muster_store::storage::Storage;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use super::compaction::take_snapshot;
use crate::raft::health::HealthMonitor;
use crate::raft::view::{ClusterView, SnapshotShortage};

/// The minimum step by which the safety margin for snapshots grows. A follower adds that margin to a snapshot's
/// announced size when it checks for free space, and increases the margin each time a transfer runs out of space.
const MIN_MARGIN: u64 = 16 << 20;

/// The response to the offer of a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::raft) enum OfferResponse {
    Accept,
    AcceptWithoutHistory,
    NoRoom,
}

/// What to do about an offered snapshot. The module documentation lists the steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Accept,
    DropHistory,
    AcceptWithoutHistory,
    DropState,
    Wait,
}

/// The available disk space and the options for freeing more. This is the input of [`choose_next_step`].
#[derive(Debug, Clone, Copy, Default)]
struct SpaceEstimate {
    /// The disk space in bytes that is available for a snapshot now.
    available: u64,
    /// The disk space in bytes that would be available after dropping the state, or `None` if the state is already
    /// dropped.
    available_without_state: Option<u64>,
    can_drop_history: bool,
    /// The safety margin in bytes that is added to the snapshot size that the leader announced.
    margin: u64,
}

fn choose_next_step(size: SnapshotSize, room: SpaceEstimate) -> Step {
    let with_margin = size.state_bytes.saturating_add(room.margin);
    if with_margin.saturating_add(size.history_bytes) <= room.available {
        return Step::Accept;
    }
    if room.can_drop_history {
        return Step::DropHistory;
    }
    match room.available_without_state {
        Some(_) if with_margin <= room.available => Step::AcceptWithoutHistory,
        Some(available) if size.state_bytes <= available => Step::DropState,
        // There is nothing left to drop, so even a tight fit is worth a try.
        None if size.state_bytes <= room.available => Step::AcceptWithoutHistory,
        Some(_) | None => Step::Wait,
    }
}

/// Decides whether this node has enough disk space for a snapshot, and frees space if it does not.
pub(in crate::raft) struct SnapshotSpace {
    pub(super) view: Arc<ClusterView>,
    storage: Arc<Storage>,
    health: Arc<HealthMonitor>,
    /// What this node has already tried in order to free disk space. Locked while disk space is being freed.
    attempts: Mutex<ReclaimAttempts>,
}

/// What this node has done to free disk space since it last applied an entry or a snapshot.
#[derive(Debug, Default)]
struct ReclaimAttempts {
    applied: Option<Position>,
    has_dropped_history: bool,
    margin: u64,
}

impl SnapshotSpace {
    pub(in crate::raft) fn new(view: Arc<ClusterView>, storage: Arc<Storage>, health: Arc<HealthMonitor>) -> Self {
        Self { view, storage, health, attempts: Mutex::default() }
    }

    /// Decides whether to accept a snapshot that ends at `last`. After [`OfferResponse::NoRoom`], call
    /// [`Self::free_disk_space`].
    pub(in crate::raft) async fn handle_snapshot_offer(
        &self,
        last: Option<Position>,
        size: SnapshotSize,
    ) -> OfferResponse {
        let Ok(mut attempts) = self.attempts.try_lock() else { return OfferResponse::NoRoom };
        let (room, free_bytes) = self.measure_free_space(&mut attempts).await;
        let response = match choose_next_step(size, room) {
            Step::Accept => OfferResponse::Accept,
            Step::AcceptWithoutHistory => OfferResponse::AcceptWithoutHistory,
            Step::DropHistory => {
                let bytes = size.state_bytes.saturating_add(size.history_bytes).saturating_add(room.margin);
                self.record_disk_space_shortage(last, bytes, free_bytes);
                return OfferResponse::NoRoom;
            }
            Step::DropState | Step::Wait => {
                self.record_disk_space_shortage(last, size.state_bytes.saturating_add(room.margin), free_bytes);
                return OfferResponse::NoRoom;
            }
        };
        *self.view.snapshot_shortage.lock() = None;
        response
    }

    /// Takes the next step that frees space for an offered snapshot. The step may take minutes.
    pub(in crate::raft) async fn free_disk_space(&self, last: Option<Position>, size: SnapshotSize) {
        let Ok(mut attempts) = self.attempts.try_lock() else { return };
        // Free nothing for a snapshot that is no newer than this node's state, such as a delayed offer from a former
        // leader.
        if last <= self.storage.state().applied() && !self.view.has_dropped_state() {
            return;
        }
        let (room, _) = self.measure_free_space(&mut attempts).await;
        match choose_next_step(size, room) {
            Step::DropHistory => self.drop_history(&mut attempts).await,
            Step::DropState => self.drop_state(last).await,
            Step::Accept | Step::AcceptWithoutHistory | Step::Wait => {}
        }
    }

    /// Handles a transfer that ran out of disk space after `received` bytes. This can happen because the size in an
    /// offer is only an estimate, and the ring or another program may have used the space.
    pub(in crate::raft) async fn handle_out_of_space(&self, last: Option<Position>, received: u64, was_offered: bool) {
        let Ok(mut attempts) = self.attempts.try_lock() else { return };
        // The partial snapshot is deleted in the background, so the measurement may or may not include its space.
        let (room, free_bytes) = self.measure_free_space(&mut attempts).await;
        self.record_disk_space_shortage(last, received, free_bytes);
        if was_offered {
            attempts.margin += (received / 4).max(MIN_MARGIN);
        }
        if room.can_drop_history {
            self.drop_history(&mut attempts).await;
        }
    }

    /// Returns the disk space that is available for a snapshot, and the total free bytes of the disk.
    async fn measure_free_space(&self, attempts: &mut ReclaimAttempts) -> (SpaceEstimate, u64) {
        let state = self.storage.state();
        if attempts.applied != state.applied() {
            *attempts = ReclaimAttempts { applied: state.applied(), ..ReclaimAttempts::default() };
        }
        let storage = self.storage.clone();
        // If the operating system does not report the free space, assume that the snapshot fits. The transfer fails if
        // it doesn't.
        let free = spawn_blocking(move || storage.measure_free_bytes()).await.ok().flatten().unwrap_or(u64::MAX);
        let is_dropped = state.is_dropped();
        let without_state = free.saturating_add(state.disk_usage_bytes() + state.history_bytes());
        // Dropping the history begins with a flush, and a flush that finds no space stops the LSM tree.
        let can_flush = self.view.disk.borrow().space != DiskSpace::Critical;
        let has_history = state.applied().is_some() && !is_dropped && !attempts.has_dropped_history;
        let room = SpaceEstimate {
            available: free.saturating_sub(SnapshotSize::required_free_bytes(is_dropped)),
            available_without_state: (!is_dropped)
                .then(|| without_state.saturating_sub(SnapshotSize::required_free_bytes(true))),
            can_drop_history: has_history && can_flush,
            margin: attempts.margin,
        };
        (room, free)
    }

    fn record_disk_space_shortage(&self, last: Option<Position>, snapshot_bytes: u64, free_bytes: u64) {
        let needed_bytes =
            snapshot_bytes.saturating_add(SnapshotSize::required_free_bytes(self.storage.state().is_dropped()));
        let shortage = SnapshotShortage { needed_bytes, free_bytes };
        if self.view.snapshot_shortage().is_none() {
            let (needed, free) = (needed_bytes >> 20, free_bytes >> 20);
            log::warn!(
                event = "snapshot_no_space", free_bytes, needed_bytes;
                "not enough disk space for the snapshot that this node needs: {free} MiB are free, {needed} MiB are \
                 needed"
            );
        }
        *self.view.snapshot_shortage.lock() = Some((last, shortage));
    }

    async fn drop_history(&self, attempts: &mut ReclaimAttempts) {
        attempts.has_dropped_history = true;
        let disk = *self.view.disk.borrow();
        log::warn!(
            event = "snapshot_no_space", free_bytes = disk.free_bytes;
            "dropping this node's history and its applied log entries to make room for a snapshot"
        );
        if let Some(applied) = take_snapshot(&self.view.raft).await
            && let Err(error) = self.view.raft.trigger().purge_log(applied).await
        {
            log::warn!(index = applied, error:%; "failed to purge the log: {error}");
        }
        let state = self.storage.state().clone();
        if let Ok(Err(error)) = spawn_blocking(move || state.drop_history(disk)).await {
            log::warn!(error:%; "failed to drop the history: {error}");
        }
    }

    async fn drop_state(&self, last: Option<Position>) {
        if !self.has_healthy_quorum_without_this_node().await {
            log::warn!(
                event = "snapshot_no_space";
                "cannot drop the outdated /kv data to make room for a snapshot: there is no healthy quorum without \
                 this node"
            );
            return;
        }
        let Some(last) = last.filter(|last| Some(*last) > self.storage.log().bounds().last) else { return };
        log::warn!(
            event = "snapshot_no_space";
            "dropping the outdated /kv data to make room for a snapshot; this node serves no reads until it is \
             installed"
        );
        let state = self.storage.state().clone();
        if let Ok(Err(error)) = spawn_blocking(move || state.drop_keys(last)).await {
            log::warn!(error:%; "failed to drop the outdated /kv data: {error}");
        }
    }

    async fn has_healthy_quorum_without_this_node(&self) -> bool {
        self.health.probe_all_members().await.has_kv_quorum_without(self.view.me())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_destructive_step_comes_first() {
        let size = SnapshotSize { state_bytes: 100, history_bytes: 50 };
        for (available, available_without_state, has_dropped_history, margin, expected) in [
            (150, Some(250), false, 0, Step::Accept),
            (149, Some(250), false, 0, Step::DropHistory),
            (149, Some(250), true, 0, Step::AcceptWithoutHistory),
            (99, Some(250), false, 0, Step::DropHistory),
            (99, Some(100), true, 0, Step::DropState),
            // Dropping the state would not help.
            (10, Some(99), true, 0, Step::Wait),
            // A transfer has shown that the offer is too low.
            (110, Some(250), true, 20, Step::DropState),
            (110, None, true, 20, Step::AcceptWithoutHistory),
            (150, None, true, 0, Step::Accept),
            (99, None, true, 0, Step::Wait),
        ] {
            let room =
                SpaceEstimate { available, available_without_state, can_drop_history: !has_dropped_history, margin };
            assert_eq!(choose_next_step(size, room), expected, "{room:?}");
        }
    }
}
