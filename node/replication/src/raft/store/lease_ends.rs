//! Tracks the log entries that revoke or expire a lease, from their append until they are applied.
//!
//! Every proposal passes through the log, whichever node or term it comes from, and even if its caller has given up.

use std::collections::VecDeque;

use muster_store::model::{ClusterOperation, Command, LeaseId, Operation, Write};

/// The leases that unapplied entries may end, with the indexes of these entries, in log order. The lease of a key with
/// a TTL also ends when the key is overwritten or deleted, which is not tracked.
#[derive(Debug, Default)]
pub(super) struct LeaseEnds(VecDeque<(u64, LeaseId)>);

impl LeaseEnds {
    pub(super) fn record_entry(&mut self, index: u64, writes: &[Write]) {
        for write in writes {
            match &write.command {
                Command::Kv(Operation::Revoke(id)) => self.0.push_back((index, *id)),
                Command::Cluster(ClusterOperation::Expire { leases, .. }) => {
                    self.0.extend(leases.iter().map(|id| (index, *id)));
                }
                Command::Kv(_) | Command::Cluster(_) => {}
            }
        }
    }

    pub(super) fn purge_up_to(&mut self, applied: u64) {
        self.0.drain(..self.0.partition_point(|(index, _)| *index <= applied));
    }

    pub(super) fn truncate_after(&mut self, last: Option<u64>) {
        self.0.retain(|(index, _)| Some(*index) <= last);
    }

    /// Returns the index of the last entry that may end the lease.
    pub(super) fn last_index(&self, id: LeaseId) -> Option<u64> {
        self.0.iter().rfind(|(_, lease)| *lease == id).map(|(index, _)| *index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_end_is_pending_until_it_is_applied_or_truncated() {
        let ids @ [first, second, _] = ["1", "2", "3"].map(|id| id.parse().unwrap());
        let mut ends = LeaseEnds::default();
        ends.record_entry(5, &[ClusterOperation::Expire { term: 1, seen: 4, leases: vec![first, second] }.into()]);
        ends.record_entry(6, &[Operation::Grant { id: Some(first), ttl_ms: 1, owner: Default::default() }.into()]);
        ends.record_entry(7, &[Operation::Revoke(first).into()]);
        ends.purge_up_to(4);
        assert_eq!(ids.map(|id| ends.last_index(id)), [Some(7), Some(5), None]);
        ends.truncate_after(Some(5));
        assert_eq!(ids.map(|id| ends.last_index(id)), [Some(5), Some(5), None]);
        ends.purge_up_to(5);
        assert_eq!(ids.map(|id| ends.last_index(id)), [None; 3]);
    }
}
