//! Compacts the log: takes a snapshot once the log has grown enough, and then purges the entries that the snapshot
//! covers.
//!
//! The tail of the log is kept for followers that are slightly behind. On a small or nearly full disk, the tail is
//! shorter. For a node that is down or far behind, the log grows until sending a snapshot would be cheaper. The archive
//! counts as such a node.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use muster_cluster::swim::MemberState;
use muster_store::disk::{DiskSpace, DiskState};
use muster_store::model::records;
use muster_store::storage::Storage;
use openraft::async_runtime::WatchReceiver;
use tokio::time::Instant;

use super::absences::Absences;
use super::snapshot_stream::SnapshotTransfers;
use crate::raft::store::Raft;
use crate::raft::view::ClusterView;

/// How often the size of the log is checked.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often the size of the log is checked while it grows fast. If the purge came late, the log would have to create
/// new segments and fill them with zeros.
const BUSY_INTERVAL: Duration = Duration::from_millis(20);
const BUSY_GROWTH: u64 = 256 << 10;
const FLUSH_TIMEOUT: Duration = Duration::from_secs(60);

/// The size thresholds for log compaction.
#[derive(Debug, Clone, Copy)]
pub struct Compaction {
    /// How many bytes the log may grow beyond `keep` before it is compacted.
    pub(crate) every: u64,
    /// How many bytes of log are retained after a compaction, so that a follower that was down briefly does not need a
    /// snapshot.
    pub(crate) keep: u64,
    /// Whether more log is kept for nodes that are down or far behind.
    pub(crate) waits_for_nodes: bool,
}

impl Compaction {
    /// Creates the settings from the flags. Without `keep`, the node keeps 64 MiB of log, and more while another node
    /// needs older entries.
    pub fn new(every: u64, keep: Option<u64>) -> Self {
        Self { every, keep: keep.unwrap_or(64 << 20), waits_for_nodes: keep.is_none() }
    }

    /// Returns whether a node with an empty log should get a snapshot instead of the `log_bytes` of the whole log.
    pub(super) fn prefers_snapshot(self, log_bytes: u64, unarchived_bytes: u64) -> bool {
        // By default this is 4 MiB. Less is replayed about as fast as a snapshot is installed.
        let is_long = log_bytes > self.every / 16;
        // The archiver saves its cursor twice as often, unless it is stuck. If the new node became the leader, it
        // would then need the entries to continue the archive without a gap.
        let is_archive_behind = unarchived_bytes > self.every / 4;
        is_long && !is_archive_behind
    }

    /// Lowers the sizes on a small disk, so that the log uses at most half of the space that is available to it.
    fn scaled_down_to_fit_disk(self, log: u64, disk: &DiskState) -> Self {
        let most = log.saturating_add(disk.free_bytes).saturating_sub(disk.needed_bytes) / 2;
        if most >= self.log_size_threshold_bytes() {
            self
        } else {
            Self { every: most - most / 2, keep: most / 2, ..self }
        }
    }

    /// Returns the log size in bytes that triggers a compaction.
    fn log_size_threshold_bytes(self) -> u64 {
        self.every.saturating_add(self.keep)
    }

    /// Returns the most log bytes to keep for a follower. Beyond that, sending a snapshot of `snapshot` bytes is
    /// cheaper.
    fn max_retained_bytes(self, snapshot: u64, disk: &DiskState) -> u64 {
        let worth_it = self.keep.saturating_add(self.every.max(snapshot));
        worth_it.min(disk.bytes_until_full())
    }
}

/// The log index below which a follower is sent a snapshot instead of entries. It is 0 until compaction first has to
/// purge entries that a follower still needed.
pub(crate) type MinLogIndex = Arc<AtomicU64>;

/// Compacts the log whenever it has grown enough. Runs until the future is dropped or Raft stops.
pub(crate) async fn run_log_compaction(
    view: Arc<ClusterView>,
    storage: Arc<Storage>,
    snapshots: SnapshotTransfers,
    min_log_index: MinLogIndex,
    compaction: Compaction,
) {
    let log = storage.log();
    let mut disk = storage.subscribe_disk_state();
    let mut full = disk.clone();
    let raft = &view.raft;
    let mut absences = Absences::default();
    let mut written = log.bytes_written();
    loop {
        let growth = log.bytes_written() - written;
        written += growth;
        let pause = if growth > BUSY_GROWTH { BUSY_INTERVAL } else { POLL_INTERVAL };
        // Wake up early if the disk becomes full, because the space is needed immediately.
        let was_full = disk.borrow_and_update().space != DiskSpace::Ok;
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            Ok(_) = full.wait_for(|disk| disk.space != DiskSpace::Ok), if !was_full => {}
        }

        // By default, purge everything except the last `keep` bytes.
        let disk = *disk.borrow();
        let compaction = compaction.scaled_down_to_fit_disk(log.live_bytes(), &disk);
        let purged = log.bounds().purged.map_or(0, |purged| purged.index);
        let upto = log.last_purgeable_index(compaction.keep).unwrap_or(purged);

        // For each node that still needs the log, collect in `claims` the last index that can be purged without forcing
        // a snapshot on that node. Do this even if no purge is due, because `purge_limit_for_snapshots` also removes
        // the followers that have caught up from `snapshots`.
        let mut claims = vec![purge_limit_for_snapshots(raft, &snapshots, purged..upto)];
        // Keep the last archived entry too, because a new leader compares it with the archive.
        let archived = records::ARCHIVE_CURSOR.get_valid(&view.configuration.borrow()).map_or(0, |cursor| cursor.index);
        if archived > purged {
            claims.push(archived - 1);
        }
        let mut snapshot_bytes = snapshots.lock().values().map(|sent| sent.bytes).max().unwrap_or(0);
        if compaction.waits_for_nodes {
            claims.extend(purge_limits_for_lagging_nodes(&view, &mut absences, purged));
            snapshot_bytes = snapshot_bytes.max(storage.state().disk_usage_bytes() + storage.state().history_bytes());
        }
        // A flush into a deleted directory would stop Raft.
        if log.live_bytes() < compaction.log_size_threshold_bytes() || disk.has_deleted_kv_files {
            continue;
        }
        let longest = compaction.max_retained_bytes(snapshot_bytes, &disk);
        let is_long = log.live_bytes() >= longest || disk.is_full();
        if is_long {
            // The log is too long to retain entries for every node, so give up on the nodes that are furthest behind,
            // but only on those. For example, a dead node may have made the log too long, while its replacement is
            // catching up from a snapshot and still needs the recent entries.
            let oldest = log.last_purgeable_index(longest - longest / 4).unwrap_or(purged);
            claims.retain(|claim| *claim > oldest);
        }
        let upto = claims.into_iter().fold(upto, u64::min);
        // Each purge costs a flush, so skip a purge that frees little. A node that catches up slowly would otherwise
        // cause a purge on every pass.
        let frees_little = Some(upto) < log.last_purgeable_index(log.live_bytes().saturating_sub(compaction.every / 2));
        if upto <= purged || frees_little && !is_long {
            continue;
        }

        // Take the snapshot, and purge the entries that it covers.
        let Some(applied) = take_snapshot(raft).await else { continue };
        let upto = upto.min(applied);
        if is_long {
            min_log_index.fetch_max(upto, Ordering::Relaxed);
        }
        if raft.trigger().purge_log(upto).await.is_err() {
            return;
        }
    }
}

/// Raft has stopped, or has not purged the log in time.
#[derive(Debug, thiserror::Error)]
#[error("failed to purge the log")]
pub struct PurgeFailed;

/// Purges the log up to the applied entry `index`. Followers that need the entries get a snapshot.
pub(in crate::raft) async fn purge_now(
    raft: &Raft,
    min_log_index: &MinLogIndex,
    index: u64,
) -> Result<(), PurgeFailed> {
    take_snapshot(raft).await.filter(|applied| *applied >= index).ok_or(PurgeFailed)?;
    min_log_index.fetch_max(index, Ordering::Relaxed);
    raft.trigger().purge_log(index).await.map_err(|_| PurgeFailed)?;
    let wait = raft.wait(Some(FLUSH_TIMEOUT));
    let purged = wait.metrics(|metrics| metrics.purged.is_some_and(|purged| purged.index >= index), "a purge");
    purged.await.map(drop).map_err(|_| PurgeFailed)
}

/// Flushes the state, and returns the index up to which the log may then be purged. Returns `None` if the flush failed
/// or timed out.
pub(in crate::raft) async fn take_snapshot(raft: &Raft) -> Option<u64> {
    let applied = raft.metrics().borrow_watched().last_applied?;
    raft.trigger().snapshot().await.ok()?;
    let flushed = raft.wait(Some(FLUSH_TIMEOUT));
    flushed.metrics(|metrics| metrics.snapshot >= Some(applied), "a snapshot for compaction").await.ok()?;
    Some(applied.index)
}

/// Returns, for each node that is down or behind, the last entry that can be purged without forcing a snapshot on it.
fn purge_limits_for_lagging_nodes(view: &ClusterView, absences: &mut Absences, purged: u64) -> Vec<u64> {
    let members =
        view.member_list().members.iter().map(|(id, entry)| (*id, entry.state == MemberState::Alive)).collect();
    absences.update_from_gossip(&members, purged, Instant::now());
    let of_absent =
        absences.nodes_needing_log(purged, Instant::now()).filter(|id| !view.is_removed(*id)).map(|_| purged);
    let of_replicas = view.match_indexes().into_values().flatten().filter(|matched| *matched >= purged);
    of_absent.chain(of_replicas).collect()
}

/// Returns the last entry that can be purged without affecting the followers that are catching up from a snapshot.
/// Without the entries after that snapshot, they would need a second snapshot.
fn purge_limit_for_snapshots(raft: &Raft, snapshots: &SnapshotTransfers, log: Range<u64>) -> u64 {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let Some(replication) = &metrics.replication else { return log.end };
    let mut snapshots = snapshots.lock();
    snapshots.retain(|id, sent| {
        // A node that no longer replicates needs no log.
        let Some(matching) = replication.get(id).copied() else { return sent.percent.is_some() };
        sent.last = sent.last.max(matching.map_or(0, |matching| matching.index));
        sent.percent.is_some() || log.contains(&sent.last)
    });
    snapshots.values().map(|sent| sent.last).filter(|last| log.contains(last)).min().unwrap_or(log.end)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const DEFAULT: Compaction = Compaction { every: 64 * MIB, keep: 64 * MIB, waits_for_nodes: true };

    fn disk(free: u64, needed: u64) -> DiskState {
        DiskState { free_bytes: free * MIB, needed_bytes: needed * MIB, ..DiskState::default() }
    }

    #[test]
    fn a_small_disk_has_a_short_log() {
        let length = |log, free, needed| {
            DEFAULT.scaled_down_to_fit_disk(log * MIB, &disk(free, needed)).log_size_threshold_bytes() / MIB
        };
        assert_eq!(length(0, 10_000, 64), 128, "as set");
        assert_eq!(length(16, 240, 64), 96, "256 MB, new");
        assert_eq!(length(112, 75, 90), 48, "256 MB, nearly full: a snapshot is due");
        assert_eq!(length(16, 10, 90), 0, "the log keeps nothing that it can purge");
        let kept = DEFAULT.scaled_down_to_fit_disk(112 * MIB, &disk(75, 90)).keep;
        assert_eq!(kept / MIB, 24, "half of that stays");
    }

    #[test]
    fn a_new_node_gets_a_long_log_only_if_the_archive_needs_it() {
        let prefers_snapshot = |(log, unarchived)| DEFAULT.prefers_snapshot(log * MIB, unarchived * MIB);
        assert_eq!([(3, 0), (5, 0), (100, 8), (100, 17)].map(prefers_snapshot), [false, true, true, false]);
    }

    #[test]
    fn the_log_kept_for_a_follower_is_bounded_by_snapshot_and_disk() {
        let longest = |snapshot, free, needed| DEFAULT.max_retained_bytes(snapshot * MIB, &disk(free, needed)) / MIB;
        assert_eq!(longest(0, 1_000, 64), 128);
        assert_eq!(longest(200, 1_000, 264), 264, "as much as the snapshot");
        assert_eq!(longest(1_000, 1_000, 264), 736, "the state merges its tables beside it");
        assert_eq!(longest(200, 100, 264), 0);
    }
}
