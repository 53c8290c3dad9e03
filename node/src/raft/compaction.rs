//! Keeps the log short: takes a snapshot once the log has grown enough, then purges what the snapshot covers.
//!
//! A part of the log is kept for followers that are a little behind. On a small disk, or one that is nearly full, that
//! part is smaller.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;

use super::snapshot_stream::Progress;
use super::types::Raft;
use crate::storage::{DiskSpace, DiskState, Storage};

/// How often the size of the log is checked.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// When to compact.
#[derive(Debug, Clone, Copy)]
pub struct Compaction {
    /// How much the log grows, beyond the part that is kept, before a snapshot.
    pub every: u64,
    /// How much log is kept behind a snapshot, so that a follower that was away for a moment does not need the whole
    /// state.
    pub keep: u64,
}

impl Compaction {
    /// Lowers the sizes on a small disk: the log gets at most half of the space that is free or that it takes now.
    fn on_disk(self, log: u64, disk: &DiskState) -> Self {
        let most = log.saturating_add(disk.free_bytes).saturating_sub(disk.needed_bytes) / 2;
        if most >= self.length() { self } else { Self { every: most - most / 2, keep: most / 2 } }
    }

    /// The length at which the log is compacted.
    fn length(self) -> u64 {
        self.every.saturating_add(self.keep)
    }

    /// The longest log that is kept for a follower that was sent a snapshot of this size. The follower needs the entries
    /// behind the snapshot. If they are longer than this, sending another snapshot is cheaper.
    fn longest(self, snapshot: u64, disk: &DiskState) -> u64 {
        let worth_it = self.keep.saturating_add(self.every.max(snapshot));
        worth_it.min(disk.free_bytes.saturating_sub(disk.needed_bytes))
    }
}

/// A follower whose log ends before this entry is sent a snapshot. 0 until the log was shortened although a follower
/// still needed it.
pub(crate) type Begin = Arc<AtomicU64>;

/// Runs until the engine stops.
pub(crate) async fn run(raft: Raft, storage: Arc<Storage>, snapshots: Progress, begin: Begin, compaction: Compaction) {
    let log = storage.log();
    let mut disk = storage.disk();
    let mut full = disk.clone();
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    loop {
        // A disk that becomes full needs the space at once.
        let was_full = disk.borrow_and_update().space != DiskSpace::Ok;
        tokio::select! {
            _ = ticks.tick() => {}
            Ok(_) = full.wait_for(|disk| disk.space != DiskSpace::Ok), if !was_full => {}
        }
        let disk = *disk.borrow();
        let compaction = compaction.on_disk(log.live_bytes(), &disk);
        let purged = log.bounds().purged.map_or(0, |purged| purged.index);
        let upto = log.index_keeping(compaction.keep).unwrap_or(purged);
        // Called each time, so that a follower that caught up is forgotten, even if it dies later.
        let needed = needed(&raft, &snapshots, purged..upto);
        if log.live_bytes() < compaction.length() {
            continue;
        }
        let sent = snapshots.lock().values().map(|sent| sent.bytes).max();
        let is_long = log.live_bytes() >= compaction.longest(sent.unwrap_or(0), &disk) || disk.space != DiskSpace::Ok;
        let upto = if is_long { upto } else { needed };
        if upto <= purged {
            continue;
        }
        let applied = raft.metrics().borrow_watched().last_applied;
        if raft.trigger().snapshot().await.is_err() {
            return;
        }
        let covered = raft.wait(Some(Duration::from_secs(60)));
        let Some(applied) = applied else { continue };
        if covered.metrics(|metrics| metrics.snapshot >= Some(applied), "a snapshot for compaction").await.is_err() {
            continue;
        }
        let upto = upto.min(applied.index);
        if is_long {
            begin.store(upto, Ordering::Relaxed);
        }
        if raft.trigger().purge_log(upto).await.is_err() {
            return;
        }
    }
}

/// The last entry that can be purged without harm to the followers that are catching up from a snapshot. Without the
/// log behind it, they would need another one.
fn needed(raft: &Raft, snapshots: &Progress, log: Range<u64>) -> u64 {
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
    const DEFAULT: Compaction = Compaction { every: 64 * MIB, keep: 64 * MIB };

    fn disk(free: u64, needed: u64) -> DiskState {
        DiskState { free_bytes: free * MIB, needed_bytes: needed * MIB, ..DiskState::default() }
    }

    #[test]
    fn a_small_disk_has_a_short_log() {
        let length = |log, free, needed| DEFAULT.on_disk(log * MIB, &disk(free, needed)).length() / MIB;
        assert_eq!(length(0, 10_000, 64), 128, "as set");
        assert_eq!(length(16, 240, 64), 96, "256 MB, new");
        assert_eq!(length(112, 75, 90), 48, "256 MB, nearly full: a snapshot is due");
        assert_eq!(length(16, 10, 90), 0, "the log keeps nothing that it can purge");
        let kept = DEFAULT.on_disk(112 * MIB, &disk(75, 90)).keep;
        assert_eq!(kept / MIB, 24, "half of that stays");
    }

    #[test]
    fn the_log_kept_for_a_follower_is_bounded_by_snapshot_and_disk() {
        let longest = |snapshot, free, needed| DEFAULT.longest(snapshot * MIB, &disk(free, needed)) / MIB;
        assert_eq!(longest(0, 1_000, 64), 128);
        assert_eq!(longest(200, 1_000, 264), 264, "as much as the snapshot");
        assert_eq!(longest(1_000, 1_000, 264), 736, "the state merges its tables beside it");
        assert_eq!(longest(200, 100, 264), 0);
    }
}
