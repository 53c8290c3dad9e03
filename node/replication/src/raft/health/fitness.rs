//! Decides whether this node's links let it lead, and whether it should leave the leadership to others.
//!
//! ```text
//!   0 s     the leader's large packets are lost, and an entry does not commit
//!   2 s     the commits count as stalled, so the leader checks its links
//!   4.5 s   the links to a quorum have failed the check: all nodes are unready
//!   5 s     the other voters have confirmed their links to each other, and the leader hands over
//! ```
//!
//! A handover needs both failed work and a failed link check. Load, large values and slow disks cause only the former.
//!
//! Likewise, a link makes a node unready only if it has failed both real work and its check.

use std::time::Duration;

use muster_api::health::{LeaderFault, LeaderFaultKind};
use tokio::time::Instant;
use uuid::Uuid;

use super::model::ReplicaHealth;
use crate::timeouts::Timeouts;

/// After this many handovers, each further one needs a pause, which doubles. This ends the series if the fault follows
/// the leadership.
const HANDOVERS_WITHOUT_PAUSE: u32 = 3;
const FIRST_PAUSE: Duration = Duration::from_secs(60);
/// The handovers are forgotten once a leader has stayed for this long without a fault.
const STABLE_TIME: Duration = Duration::from_secs(600);

/// What this node has concluded about itself.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::raft) struct Fitness {
    /// The node's fault, if it is the leader.
    pub(in crate::raft) leader_fault: Option<LeaderFault>,
    /// Whether the node is the leader, and should hand over.
    pub(in crate::raft) should_hand_over: bool,
    /// Whether the node must not campaign.
    pub(in crate::raft) abstains: bool,
}

/// The history that a [`Fitness`] depends on.
#[derive(Debug)]
pub(super) struct FitnessTracker {
    timeouts: Timeouts,
    /// The commit index beyond which entries are waiting, and since when.
    waiting: Option<(u64, Instant)>,
    /// Since when this node has been cut off while no voter serves.
    outage: Option<Instant>,
    /// The number of recent handovers, and the time of the last one.
    handovers: Option<(u32, Instant)>,
}

impl FitnessTracker {
    pub(super) fn new(timeouts: Timeouts) -> Self {
        Self { timeouts, waiting: None, outage: None, handovers: None }
    }

    /// Records the commit index if this node leads and has uncommitted entries. Returns whether commits are stalled.
    pub(super) fn record_commits(&mut self, waiting_at: Option<u64>, now: Instant) -> bool {
        if waiting_at != self.waiting.map(|(index, _)| index) {
            self.waiting = waiting_at.map(|index| (index, now));
        }
        self.is_stalled(now)
    }

    pub(super) fn record_handover(&mut self, now: Instant) {
        self.handovers = Some((self.handovers.map_or(0, |(count, _)| count) + 1, now));
    }

    /// Records that no link is broken, and how long the current leader has led.
    pub(super) fn record_intact_links(&mut self, tenure: Duration) {
        self.outage = None;
        self.handovers.take_if(|_| tenure >= STABLE_TIME);
    }

    /// Assesses the node `me` while links are broken.
    pub(super) fn assess(&mut self, health: &ReplicaHealth, me: Uuid, now: Instant) -> Fitness {
        let is_cut_off = health.is_cut_off(me);
        let can_serve = |id: &Uuid| health.node_report(*id).is_some_and(|report| report.can_serve);
        let is_outage = is_cut_off && !health.voters().iter().any(can_serve);
        self.outage = is_outage.then(|| self.outage.unwrap_or(now));
        let abstains = is_cut_off && self.outage.is_none_or(|since| now - since < self.timeouts.abstention());

        let fault = health.find_leader_fault(me, self.is_stalled(now)).filter(|_| health.leader == Some(me));
        let Some(kind) = fault else { return Fitness { abstains, ..Fitness::default() } };
        let message = if kind == LeaderFaultKind::CannotReplicate {
            "cannot get its log entries to a quorum of the voters"
        } else {
            "cannot be called by a quorum of the voters"
        };
        let stays_because = if health.has_working_quorum_without(me) {
            self.reason_to_pause(now)
        } else {
            Some("the other voters cannot form a working quorum".to_owned())
        };
        let should_hand_over = stays_because.is_none();
        let leader_fault = Some(LeaderFault { kind, message: message.to_owned(), stays_because });
        Fitness { leader_fault, should_hand_over, abstains }
    }

    /// Returns the fault of a leader that has stalled, or whose recent commits have taken `slow_commit`.
    pub(super) fn find_slowness(&self, slow_commit: Option<Duration>, now: Instant) -> Option<LeaderFault> {
        let stall = self.stall(now);
        let long_stall = self.timeouts.long_commit_stall();
        let message = if stall >= long_stall {
            format!("has committed nothing for {} s", stall.as_secs())
        } else {
            format!("takes {} ms to commit a write", slow_commit?.as_millis())
        };
        let kind = if stall >= 2 * long_stall { LeaderFaultKind::Stalled } else { LeaderFaultKind::Slow };
        Some(LeaderFault { kind, message, stays_because: None })
    }

    fn reason_to_pause(&self, now: Instant) -> Option<String> {
        let (count, last) = self.handovers?;
        let pause = FIRST_PAUSE.saturating_mul(2_u32.saturating_pow(count.checked_sub(HANDOVERS_WITHOUT_PAUSE)?));
        let left = pause.checked_sub(now - last)?.as_secs();
        Some(format!("it has already handed over {count} times, and waits {left} s before the next time"))
    }

    fn is_stalled(&self, now: Instant) -> bool {
        self.stall(now) >= self.timeouts.commit_stall()
    }

    fn stall(&self, now: Instant) -> Duration {
        self.waiting.map_or(Duration::ZERO, |(_, since)| now - since)
    }
}
