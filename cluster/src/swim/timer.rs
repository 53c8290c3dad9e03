//! The state machine's timers. They cannot be cancelled: each handler must detect that its timer is stale.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use uuid::Uuid;

use super::membership::hlc::HlcTimestamp;
use crate::time::Mono;

/// The action of an expired timer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// Begin a protocol period.
    Probe,
    /// Probe through relays, because the direct ack is overdue. Ignored if the probe was acked in the meantime.
    ProbeTimeout { seq: u32 },
    /// End a probe, and suspect its target if no ack arrived.
    ProbeEnds { seq: u32 },
    /// Send a nack for a relayed probe. Ignored if the probe was acked in the meantime.
    RelayNack { seq: u32 },
    /// End a relayed probe.
    RelayEnds { seq: u32 },
    /// Declare a suspect failed. Ignored if this incarnation is no longer suspected.
    SuspicionEnds { id: Uuid, timestamp: HlcTimestamp },
    /// Send updates to random members.
    Gossip,
    /// Exchange the full state with a random member.
    Exchange,
    /// Ping one of the failed members.
    DeadProbe,
    /// Contact the seeds. Ignored if the seed list has changed since the timer was set.
    Seeds { round: u64 },
    /// Abort an exchange that has timed out. Ignored if the exchange has finished.
    StreamEnds { stream: u64 },
    /// Merge the next batch of statements from received frames.
    Merge,
    /// Send a refutation that was delayed because a duplicate process was detected.
    Refute,
    /// Delete expired broadcasts and tombstones.
    Sweep,
    /// Leave without waiting for more confirmations.
    LeaveEnds,
}

/// The running timers, ordered by deadline, then by the order in which they were set. The heap keeps its capacity, so
/// setting a timer rarely allocates.
#[derive(Debug, Default)]
pub(crate) struct Timers {
    running: BinaryHeap<Reverse<(Mono, u64, Timer)>>,
    next_sequence: u64,
}

impl Timers {
    pub(crate) fn set(&mut self, at: Mono, timer: Timer) {
        self.next_sequence += 1;
        self.running.push(Reverse((at, self.next_sequence, timer)));
    }

    pub(crate) fn next_deadline(&self) -> Option<Mono> {
        self.running.peek().map(|Reverse((at, _, _))| *at)
    }

    /// Removes the next expired timer and returns it with its deadline.
    pub(crate) fn pop_due(&mut self, now: Mono) -> Option<(Mono, Timer)> {
        if self.next_deadline()? > now {
            return None;
        }
        self.running.pop().map(|Reverse((at, _, timer))| (at, timer))
    }

    pub(crate) fn len(&self) -> usize {
        self.running.len()
    }

    pub(crate) fn clear(&mut self) {
        self.running.clear();
    }
}
