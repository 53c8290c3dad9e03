//! Tracks which voters have reported a full disk. While too few voters have free space to form a quorum, writes are
//! refused instead of timing out. `vote_guard/driver.rs` exchanges the reports.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use uuid::Uuid;

/// How long a report of a full disk is valid. Older reports are ignored, because the node may have died since.
const REPORT_TTL: Duration = Duration::from_secs(5);

/// The last report of each replica: whether its disk is full, and when the report arrived.
#[derive(Debug, Default)]
pub(crate) struct FullDisks {
    reports: Mutex<BTreeMap<Uuid, (bool, Instant)>>,
    majority_full: AtomicBool,
}

impl FullDisks {
    pub(in crate::raft) fn record_report(&self, id: Uuid, full: bool) {
        self.reports.lock().insert(id, (full, Instant::now()));
    }

    /// Whether a replica has recently reported a full disk.
    pub(in crate::raft) fn is_full(&self, id: Uuid) -> bool {
        self.reports.lock().get(&id).is_some_and(|(full, at)| *full && at.elapsed() < REPORT_TTL)
    }

    /// Whether so many voters have a full disk that no quorum can write.
    pub(in crate::raft) fn majority_is_full(&self) -> bool {
        self.majority_full.load(Ordering::Relaxed)
    }

    /// Recounts the full disks among the voters, and drops old reports. `full` says whether the disk of this node,
    /// `me`, is full.
    pub(in crate::raft) fn recount_full_voters(&self, me: Uuid, full: bool, voters: &BTreeSet<Uuid>) {
        self.reports.lock().retain(|_, (_, at)| at.elapsed() < REPORT_TTL);
        let full = voters.iter().filter(|id| if **id == me { full } else { self.is_full(**id) }).count();
        self.majority_full.store(full_disks_prevent_quorum(voters.len(), full), Ordering::Relaxed);
    }
}

/// Whether full disks leave too few voters for a quorum.
fn full_disks_prevent_quorum(voters: usize, full: usize) -> bool {
    full > 0 && (voters - full) * 2 <= voters
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_disks_stop_writes_when_no_majority_has_room() {
        let table =
            [(1, 0, false), (1, 1, true), (2, 1, true), (3, 1, false), (3, 2, true), (5, 2, false), (5, 3, true)];
        for (voters, full, expected) in table {
            assert_eq!(full_disks_prevent_quorum(voters, full), expected, "{full} of {voters}");
        }
    }

    #[test]
    fn writes_go_on_as_soon_as_one_voter_has_room_again() {
        let disks = FullDisks::default();
        let ids: BTreeSet<Uuid> = (1..=3).map(Uuid::from_u128).collect();
        let [one, two, three] = [1, 2, 3].map(Uuid::from_u128);
        disks.record_report(two, true);
        disks.recount_full_voters(one, true, &ids);
        assert!(disks.majority_is_full() && disks.is_full(two) && !disks.is_full(three));
        disks.record_report(two, false);
        disks.recount_full_voters(one, true, &ids);
        assert!(!disks.majority_is_full());
    }
}
