//! Which voters reported a full disk. Writes are refused while no majority has room, because they would only time out.
//! `rollback/guard.rs` exchanges the reports.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use uuid::Uuid;

/// An older report does not count: the node may have died since.
const FRESH: Duration = Duration::from_secs(5);

/// The last report of each replica: whether its disk is full, and when it said so.
#[derive(Debug, Default)]
pub(crate) struct FullDisks {
    reports: Mutex<BTreeMap<Uuid, (bool, Instant)>>,
    majority_full: AtomicBool,
}

impl FullDisks {
    pub(super) fn note(&self, id: Uuid, full: bool) {
        self.reports.lock().insert(id, (full, Instant::now()));
    }

    /// Whether a replica reported a full disk lately.
    pub(super) fn is_full(&self, id: Uuid) -> bool {
        self.reports.lock().get(&id).is_some_and(|(full, at)| *full && at.elapsed() < FRESH)
    }

    /// Whether so many voters are full that no majority can write.
    pub(super) fn majority_is_full(&self) -> bool {
        self.majority_full.load(Ordering::Relaxed)
    }

    /// Counts the full disks among these voters, and forgets old reports. `full` is about the disk of `me`.
    pub(super) fn count(&self, me: Uuid, full: bool, voters: &BTreeSet<Uuid>) {
        self.reports.lock().retain(|_, (_, at)| at.elapsed() < FRESH);
        let full = voters.iter().filter(|id| if **id == me { full } else { self.is_full(**id) }).count();
        self.majority_full.store(no_majority_writes(voters.len(), full), Ordering::Relaxed);
    }
}

/// Whether the voters with room are no majority, and full disks are the reason.
fn no_majority_writes(voters: usize, full: usize) -> bool {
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
            assert_eq!(no_majority_writes(voters, full), expected, "{full} of {voters}");
        }
    }

    #[test]
    fn writes_go_on_as_soon_as_one_voter_has_room_again() {
        let disks = FullDisks::default();
        let ids: BTreeSet<Uuid> = (1..=3).map(Uuid::from_u128).collect();
        let [one, two, three] = [1, 2, 3].map(Uuid::from_u128);
        disks.note(two, true);
        disks.count(one, true, &ids);
        assert!(disks.majority_is_full() && disks.is_full(two) && !disks.is_full(three));
        disks.note(two, false);
        disks.count(one, true, &ids);
        assert!(!disks.majority_is_full());
    }
}
