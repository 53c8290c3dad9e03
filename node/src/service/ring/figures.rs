//! Counters and ages for `/metrics` and `/cluster/ring`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use muster_api::ring::Repair;
use muster_cluster::world;
use muster_ring_core::record::milliseconds;
use uuid::Uuid;

use super::clock;
use super::service::Ring;
use super::wire::{Found, RingAnswer, RingCall, RingError};
use crate::metrics::{Kind, Text};

/// The outcomes of requests: `ok`, or the code of the error that the client receives.
const OUTCOMES: [&str; 6] = ["ok", "too_few_copies", "timeout", "conflict", "not_ready", "internal"];

/// How long another node may take to send its figures. It has them in memory.
const PATIENCE: Duration = Duration::from_millis(500);

/// Counts requests and repairs.
#[derive(Debug, Default)]
pub(super) struct Figures {
    outcomes: [AtomicU64; OUTCOMES.len()],
    forwarded: AtomicU64,
    exchanged: AtomicU64,
}

impl Figures {
    /// Counts a client's request that has ended.
    pub(super) fn answered(&self, result: &Result<Found, RingError>) {
        let outcome = match result {
            Ok(_) => 0,
            Err(RingError::TooFew(_) | RingError::NotOwner | RingError::Moved(_)) => 1,
            Err(RingError::Unknown(_)) => 2,
            Err(RingError::TooManySiblings { .. }) => 3,
            Err(RingError::NotReady(_)) => 4,
            Err(RingError::Storage(_)) => 5,
        };
        self.outcomes[outcome].fetch_add(1, Ordering::Relaxed);
    }

    /// Counts an attempt to have another node carry out a client's request.
    pub(super) fn forwarded(&self) {
        self.forwarded.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a record that differed between this node and another owner, and is the same now.
    pub(super) fn exchanged(&self) {
        self.exchanged.fetch_add(1, Ordering::Relaxed);
    }
}

impl Ring {
    /// How long this node has seen no new layout.
    pub(crate) fn unchanged_for(&self) -> Duration {
        self.layouts.unchanged_for()
    }

    /// The age of the oldest delete that this node keeps.
    pub(crate) async fn oldest_delete(&self) -> Result<Option<Duration>, RingError> {
        let Some(store) = self.opened() else { return Ok(None) };
        let oldest = store.oldest_tombstone().await.map_err(|error| RingError::NotReady(error.0))?;
        Ok(oldest.map(|timestamp| world::wall_clock().saturating_sub(Duration::from_millis(milliseconds(timestamp)))))
    }

    /// Asks a node for the state of its repair. `None`: it does not answer.
    pub(crate) async fn repair_of(&self, id: Uuid) -> Option<Repair> {
        let answer = self.ask(id, RingCall::Figures, PATIENCE).await?;
        let RingAnswer::Figures { keys, repaired, hints, compared_ms } = answer else { return None };
        Some(Repair { keys, repaired, hints, compared_ms })
    }

    /// Answers [`RingCall::Figures`].
    pub(super) fn own_figures(&self) -> RingAnswer {
        let compared = self.settled.load(Ordering::Relaxed);
        RingAnswer::Figures {
            keys: self.records(),
            repaired: self.figures.exchanged.load(Ordering::Relaxed),
            hints: self.hints.count(),
            compared_ms: (compared > 0).then(|| milliseconds(clock().saturating_sub(compared))),
        }
    }

    /// Adds the counters to `/metrics`.
    pub(crate) fn collect(&self, into: &mut Text) {
        let name = "muster_ring_requests_total";
        into.family(name, Kind::Counter, "Reads and writes of the ring that clients sent to this node, by outcome.");
        for (outcome, count) in OUTCOMES.iter().zip(&self.figures.outcomes) {
            into.sample(name, &[("outcome", outcome)], count.load(Ordering::Relaxed));
        }
        into.counter(
            "muster_ring_forwarded_requests_total",
            "Reads and writes of the ring that this node forwarded to an owner. Each attempt counts.",
            self.figures.forwarded.load(Ordering::Relaxed),
        );
        into.counter(
            "muster_ring_repaired_records_total",
            "Records of the ring that differed between this node and another owner, and were merged.",
            self.figures.exchanged.load(Ordering::Relaxed),
        );
        if let Some(records) = self.records() {
            let help = "Keys of the ring on this node, deleted ones included. Absent until the node has counted them.";
            into.gauge("muster_ring_records", help, records);
        }
    }
}
