//! Counters for `/metrics` and `/cluster/ring`.

use std::sync::atomic::{AtomicU64, Ordering};

use muster_common::metrics::MetricsPage;

use super::wire::{KeyState, RingError};

/// The outcomes of requests: `ok`, or the code of the error that the client receives.
const OUTCOMES: [&str; 7] = ["ok", "too_few_copies", "timeout", "conflict", "not_ready", "internal", "disk_full"];

/// Counts requests and repairs.
#[derive(Debug, Default)]
pub(super) struct RingMetrics {
    outcomes: [AtomicU64; OUTCOMES.len()],
    with_siblings: AtomicU64,
    forwarded: AtomicU64,
    exchanged: AtomicU64,
}

impl RingMetrics {
    /// Counts a completed client request by its outcome.
    pub(super) fn count_request(&self, result: &Result<KeyState, RingError>) {
        let outcome = match result {
            Ok(_) => 0,
            Err(RingError::TooFew(_) | RingError::NotOwner | RingError::Moved(_)) => 1,
            Err(RingError::Unknown(_)) => 2,
            Err(RingError::TooManySiblings) => 3,
            Err(RingError::NotReady(_) | RingError::Fenced(_)) => 4,
            Err(RingError::Storage(_)) => 5,
            Err(RingError::DiskFull(_)) => 6,
        };
        self.outcomes[outcome].fetch_add(1, Ordering::Relaxed);
        if result.as_ref().is_ok_and(|found| found.record.versions().len() > 1) {
            self.with_siblings.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Counts an attempt to forward a client's request to another node.
    pub(super) fn count_forwarded_request(&self) {
        self.forwarded.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a record that was repaired between this node and another owner.
    pub(super) fn count_repaired_record(&self) {
        self.exchanged.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of records that anti-entropy or hinted handoff has repaired.
    pub(super) fn repaired_record_count(&self) -> u64 {
        self.exchanged.load(Ordering::Relaxed)
    }

    /// Adds the counters to `/metrics`.
    pub(super) fn collect_metrics(&self, records: Option<u64>, into: &mut MetricsPage) {
        let counts = self.outcomes.iter().map(|count| count.load(Ordering::Relaxed));
        into.add_labeled_counters(
            "muster_ring_requests_total",
            "Reads and writes of the ring that clients sent to this node, by outcome.",
            "outcome",
            OUTCOMES.into_iter().zip(counts),
        );
        into.add_counter(
            "muster_ring_requests_with_siblings_total",
            "Reads and writes of the ring whose key had concurrent values.",
            self.with_siblings.load(Ordering::Relaxed),
        );
        into.add_counter(
            "muster_ring_forwarded_requests_total",
            "Reads and writes of the ring that this node forwarded to an owner. Each attempt counts.",
            self.forwarded.load(Ordering::Relaxed),
        );
        into.add_counter(
            "muster_ring_repaired_records_total",
            "Records of the ring that differed between this node and another owner, and were merged.",
            self.exchanged.load(Ordering::Relaxed),
        );
        if let Some(records) = records {
            let help = "Keys of the ring on this node, deleted ones included. Absent until the node has counted them.";
            into.add_gauge("muster_ring_records", help, records);
        }
    }
}
