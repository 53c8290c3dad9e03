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
//! 4. otherwise                         decline, and report how much space is needed
//! ```
//!
//! The keys, the vote, the end of the log, the ring and quarantined data are never touched.

use std::sync::Arc;
use std::time::Duration;

use muster_cluster::world::spawn_blocking;
use muster_store::disk::{DISK_RESERVE_BYTES, DiskSpace};
use muster_store::model::Position;
use muster_store::state::snapshot::SnapshotSize;
use muster_store::storage::Storage;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::compaction::take_snapshot;
use crate::raft::view::{ClusterView, SnapshotShortage};

/// The minimum step by which the safety margin for snapshots grows. A follower adds that margin to a snapshot's
/// announced size when it checks for free space, and increases the margin each time a transfer runs out of space.
const MIN_MARGIN: u64 = 16 << 20;
/// How long the margin lasts after a failed transfer. Another program may have filled the disk only briefly.
const MARGIN_LIFETIME: Duration = Duration::from_secs(120);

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
    Wait,
}

/// Chooses the step for a snapshot of this `size`, with `available` bytes of disk space.
fn choose_next_step(size: SnapshotSize, available: u64, can_drop_history: bool) -> Step {
    if size.total_bytes() <= available {
        Step::Accept
    } else if can_drop_history {
        Step::DropHistory
    } else if size.state_bytes <= available {
        Step::AcceptWithoutHistory
    } else {
        Step::Wait
    }
}

/// Decides whether this node has enough disk space for a snapshot, and frees space if it does not.
pub(in crate::raft) struct SnapshotSpace {
    pub(super) view: Arc<ClusterView>,
    storage: Arc<Storage>,
    /// What this node has already tried in order to free disk space. Locked while disk space is being freed.
    attempts: Mutex<ReclaimAttempts>,
}

/// What this node has done to free disk space since it last applied an entry or a snapshot.
#[derive(Debug, Default)]
struct ReclaimAttempts {
    applied: Option<Position>,
    has_dropped_history: bool,
    /// What is added to the sizes that the leader announces.
    margin: SnapshotSize,
    last_failure: Option<Instant>,
}

impl SnapshotSpace {
    pub(in crate::raft) fn new(view: Arc<ClusterView>, storage: Arc<Storage>) -> Self {
        Self { view, storage, attempts: Mutex::default() }
    }

    /// Decides whether to accept a snapshot that ends at `last`. After [`OfferResponse::NoRoom`], call
    /// [`Self::free_disk_space`].
    pub(in crate::raft) async fn handle_snapshot_offer(
        &self,
        last: Option<Position>,
        size: SnapshotSize,
    ) -> OfferResponse {
        let Ok(mut attempts) = self.attempts.try_lock() else { return OfferResponse::NoRoom };
        let free_bytes = self.measure_free_bytes().await;
        let response = match self.next_step(&mut attempts, size, free_bytes) {
            Step::Accept => OfferResponse::Accept,
            Step::AcceptWithoutHistory => OfferResponse::AcceptWithoutHistory,
            Step::DropHistory => return OfferResponse::NoRoom,
            Step::Wait => {
                let bytes = size.state_bytes.saturating_add(attempts.margin.state_bytes);
                self.record_disk_space_shortage(last, bytes, free_bytes);
                return OfferResponse::NoRoom;
            }
        };
        *self.view.snapshot_shortage.lock() = None;
        response
    }

    /// Drops the history if that is the next step for an offered snapshot. This may take minutes.
    pub(in crate::raft) async fn free_disk_space(&self, last: Option<Position>, size: SnapshotSize) {
        let Ok(mut attempts) = self.attempts.try_lock() else { return };
        // Free nothing for a snapshot that is no newer than this node's state, such as a delayed offer from a former
        // leader.
        if last <= self.storage.state().applied() {
            return;
        }
        let free_bytes = self.measure_free_bytes().await;
        if self.next_step(&mut attempts, size, free_bytes) == Step::DropHistory {
            self.drop_history(&mut attempts).await;
        }
    }

    /// Handles a transfer that ran out of disk space after `received` bytes. This can happen because the size in an
    /// offer is only an estimate, and the ring or another program may have used the space.
    pub(in crate::raft) async fn handle_out_of_space(&self, received: u64, had_history: bool) {
        let Ok(mut attempts) = self.attempts.try_lock() else { return };
        attempts.last_failure = Some(Instant::now());
        // If the history was included, the snapshot may still fit without it.
        let margin = if had_history { &mut attempts.margin.history_bytes } else { &mut attempts.margin.state_bytes };
        *margin += (received / 4).max(MIN_MARGIN);
    }

    /// Returns the free space. If the operating system does not report it, any snapshot seems to fit, and the transfer
    /// fails if it does not.
    async fn measure_free_bytes(&self) -> u64 {
        let storage = self.storage.clone();
        spawn_blocking(move || storage.measure_free_bytes()).await.ok().flatten().unwrap_or(u64::MAX)
    }

    fn next_step(&self, attempts: &mut ReclaimAttempts, offered: SnapshotSize, free_bytes: u64) -> Step {
        let state = self.storage.state();
        if attempts.applied != state.applied() {
            *attempts = ReclaimAttempts { applied: state.applied(), ..ReclaimAttempts::default() };
        }
        if attempts.last_failure.take_if(|at| at.elapsed() > MARGIN_LIFETIME).is_some() {
            attempts.margin = SnapshotSize::default();
        }
        let size = SnapshotSize {
            state_bytes: offered.state_bytes.saturating_add(attempts.margin.state_bytes),
            history_bytes: offered.history_bytes.saturating_add(attempts.margin.history_bytes),
        };
        // Dropping the history begins with a flush, and a flush that finds no space stops the LSM tree.
        let can_flush = self.view.disk.borrow().space != DiskSpace::Critical;
        let has_history = state.applied().is_some() && !attempts.has_dropped_history;
        choose_next_step(size, free_bytes.saturating_sub(DISK_RESERVE_BYTES), has_history && can_flush)
    }

    fn record_disk_space_shortage(&self, last: Option<Position>, snapshot_bytes: u64, free_bytes: u64) {
        let needed_bytes = snapshot_bytes.saturating_add(DISK_RESERVE_BYTES);
        let shortage = SnapshotShortage { needed_bytes, free_bytes };
        if self.view.snapshot_shortage().is_none() {
            let (needed, free) = (needed_bytes >> 20, free_bytes >> 20);
            log::warn!(
                event = "snapshot_no_space", free_bytes, needed_bytes;
                "not enough disk space for the snapshot that this node needs: {free} MiB are free, {needed} MiB are \
                 needed; `muster doctor` lists the ways out"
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
}

#[cfg(test)]
mod tests {
    use super::Step::*;
    use super::*;

    #[test]
    fn the_least_destructive_step_comes_first() {
        let size = SnapshotSize { state_bytes: 100, history_bytes: 50 };
        let steps = |can_drop_history| [150, 149, 100, 99].map(|free| choose_next_step(size, free, can_drop_history));
        assert_eq!(steps(true), [Accept, DropHistory, DropHistory, DropHistory]);
        assert_eq!(steps(false), [Accept, AcceptWithoutHistory, AcceptWithoutHistory, Wait]);
    }
}
