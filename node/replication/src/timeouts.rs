//! The timeouts that depend on each other: those of elections, link checks, probes and `safe-to-stop`. Each group builds
//! on the one before it. With the default flags:
//!
//! ```text
//! elections      heartbeat 50 ms  <  election 300 ms  <  quorum 600 ms  <  liveness window 1 s
//! link checks    5 attempts, 500 ms apart, fail after 2.5 s             <  verification 3 s
//! probes         liveness window + apply 1 s = 2 s; with a verification of the links, 5 s
//! safe-to-stop   catch up 3 s + probe 2 s + probe with links 5 s + catch up 3 s + probe 2 s = 15 s
//! ```
//!
//! The tests state each order with its reason. A timeout that depends on no other stays with the code that uses it.

use std::time::Duration;

// Elections.

/// The upper limit for the heartbeat interval while all followers respond. A longer interval would save little, and
/// other parts of the node treat half a second of silence as a fault.
const MAX_IDLE_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
/// After this long without contact to a leader, a node may have missed changes. A normal election takes less.
pub(crate) const MAX_CONTACT_GAP: Duration = Duration::from_secs(1);
/// How long a leader waits before it steps down if a quorum responds to pings, but not to heartbeats. This happens when
/// the voters' disks are slow. After this time, the leader assumes that their disks have stalled.
pub(crate) const MAX_TIME_WITHOUT_HEARTBEAT_ACKS: Duration = Duration::from_secs(3);
/// The shortest timeout for a vote request. Before it responds, a voter fsyncs its pending entries once and its vote
/// twice, and this timeout allows a second for each fsync.
const MIN_VOTE_TIMEOUT: Duration = Duration::from_secs(5);

// Link checks.

/// The bounds of the time between two attempts of a link check. It is longer for a distant peer.
pub(crate) const MIN_LINK_ATTEMPT_INTERVAL: Duration = Duration::from_millis(500);
pub(crate) const MAX_LINK_ATTEMPT_INTERVAL: Duration = Duration::from_secs(2);
/// A check fails after 2.5 s at the earliest, which allows for three retransmissions.
pub(crate) const MIN_LINK_ATTEMPTS: u32 = 5;
/// How long a check runs before the open connection is pinged.
pub(crate) const LINK_PING_DELAY: Duration = Duration::from_millis(250);
/// How long the open connection may take for a ping while new connections fail.
pub(crate) const LINK_PING_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node checks its links when a probe asks for that. A link that has not passed by then counts as broken.
pub(crate) const LINK_VERIFICATION_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a fault of its links must last before the leader hands over. After a partition has healed, the links take
/// this long to pass a check.
pub(crate) const LINK_RECOVERY_TIME: Duration = Duration::from_millis(600);
/// Commits are stalled if entries are waiting, and none has committed for this long. The leader then checks its links.
pub(crate) const COMMIT_STALL: Duration = Duration::from_secs(1);
/// A stall without a broken link is reported after this time, which is the default timeout of a write. After twice
/// that time, it counts as an outage.
pub(crate) const LONG_COMMIT_STALL: Duration = Duration::from_secs(5);
/// A node that is cut off campaigns after all once no voter has served for this long, because the others may be unable
/// to elect a leader for a reason that their reports do not show.
pub(crate) const MAX_ABSTENTION: Duration = Duration::from_secs(15);

// Probes.

/// The longest time between two rounds of periodic probes.
pub(crate) const MAX_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest timeout of a periodic probe. It allows for a new connection to a distant node.
const MIN_PERIODIC_PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// A probe may name a log index that the probed node should have applied. This is how long the node waits to reach that
/// index before it responds.
pub(crate) const PROBE_APPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a voter that is down or faulty keeps its vote. This is longer than a process restart.
pub(crate) const VOTER_GRACE_PERIOD: Duration = Duration::from_secs(10);

// `safe-to-stop`, and the removal of a member, which needs the same probes.

/// How long a node may take to catch up with the leader before it probes the other nodes.
pub const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a membership request waits for a leader. This is longer than an election takes.
pub(crate) const ADMIN_LEADER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a removal waits for a new leader to apply its first entry.
pub(crate) const FIRST_ENTRY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the leader works on a forwarded membership request.
pub(crate) const ADMIN_EXECUTION_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the forwarding node waits for the response.
pub(crate) const ADMIN_FORWARD_TIMEOUT: Duration = Duration::from_secs(13);

/// The two timeouts that an operator sets, and those that follow from them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timeouts {
    /// The heartbeat interval while a follower is not responding.
    pub heartbeat: Duration,
    /// How long the leader may be silent before the voters start an election. At least three heartbeats.
    pub election: Duration,
}

impl Timeouts {
    /// The defaults of `--heartbeat` and `--election-timeout`.
    pub const DEFAULT: Self = Self { heartbeat: Duration::from_millis(50), election: Duration::from_millis(300) };

    /// Returns the heartbeat interval while all followers respond. It is longer than `heartbeat`, because heartbeats
    /// are most of an idle node's work.
    pub(crate) fn idle_heartbeat(self) -> Duration {
        (self.heartbeat * 2).min(self.election / 3).min(MAX_IDLE_HEARTBEAT_INTERVAL).max(self.heartbeat)
    }

    /// Returns how long a leader may go without acknowledgements from a quorum before it stops reporting itself as the
    /// leader and rejects writes.
    pub(crate) fn quorum(self) -> Duration {
        self.election * 2
    }

    /// Returns the timeout for a vote request.
    pub(crate) fn vote(self) -> Duration {
        MIN_VOTE_TIMEOUT.max(self.election)
    }

    /// Returns how long a replica counts as alive after it has acknowledged a heartbeat: one second, or five heartbeats
    /// if that is longer.
    pub(crate) fn liveness_window(self) -> Duration {
        Duration::from_secs(1).max(self.heartbeat * 5)
    }

    /// Returns the time after which a node that has not responded to a periodic probe is down.
    pub(crate) fn periodic_probe(self) -> Duration {
        MIN_PERIODIC_PROBE_TIMEOUT.max(self.liveness_window())
    }

    /// Returns the timeout of a probe for which a decision waits.
    pub(crate) fn probe(self, verifies_links: bool) -> Duration {
        let for_links = if verifies_links { LINK_VERIFICATION_TIMEOUT } else { Duration::ZERO };
        self.liveness_window() + PROBE_APPLY_TIMEOUT + for_links
    }
}

#[cfg(test)]
mod tests {
    use muster_api::health::MAX_SAFE_TO_STOP_TIME;

    use super::*;

    const DEFAULT: Timeouts = Timeouts::DEFAULT;

    fn timeouts(heartbeat_ms: u64, election_ms: u64) -> Timeouts {
        Timeouts { heartbeat: Duration::from_millis(heartbeat_ms), election: Duration::from_millis(election_ms) }
    }

    /// Each row has a time, a time that must not be shorter, and what would happen otherwise.
    fn assert_order(rows: &[(Duration, Duration, &str)]) {
        for (shorter, longer, otherwise) in rows {
            assert!(shorter <= longer, "{shorter:?} is longer than {longer:?}, so {otherwise}");
        }
    }

    #[test]
    fn elections_are_in_order_with_any_flags() {
        for it in [DEFAULT, timeouts(1, 3), timeouts(1, 60_000), timeouts(200, 1_500), timeouts(20_000, 60_000)] {
            assert_order(&[
                (it.idle_heartbeat() * 3, it.election, "two lost heartbeats depose a healthy leader"),
                (it.election + it.idle_heartbeat(), it.quorum(), "the leader gives up before its followers do"),
                (it.idle_heartbeat() * 4, it.liveness_window(), "an idle replica looks dead"),
                (it.election, it.vote(), "a candidate gives up before a voter's lease has ended"),
                (it.liveness_window(), it.periodic_probe(), "a probe fails for a replica that counts as alive"),
            ]);
        }
    }

    #[test]
    fn each_wait_covers_the_steps_that_it_waits_for() {
        let link_check = MIN_LINK_ATTEMPT_INTERVAL * MIN_LINK_ATTEMPTS;
        let stall_diagnosis = COMMIT_STALL + MAX_PROBE_INTERVAL + link_check;
        let handover = stall_diagnosis + LINK_RECOVERY_TIME + DEFAULT.probe(true);
        let probe_round = MAX_PROBE_INTERVAL + DEFAULT.periodic_probe();
        let stop_probes = DEFAULT.probe(false) + DEFAULT.probe(true) + DEFAULT.probe(false);
        assert_order(&[
            (DEFAULT.quorum(), MAX_CONTACT_GAP, "each election looks like a gap in the contact"),
            (DEFAULT.quorum(), MAX_TIME_WITHOUT_HEARTBEAT_ACKS, "slow disks get no more time than dead voters"),
            (DEFAULT.quorum(), COMMIT_STALL, "a leader without a quorum blames its links"),
            (LINK_PING_DELAY + LINK_PING_TIMEOUT, link_check, "a failed check waits for its ping"),
            (link_check, LINK_VERIFICATION_TIMEOUT, "a verification cannot name the fault of a link"),
            (MIN_LINK_ATTEMPT_INTERVAL, LINK_RECOVERY_TIME, "the leader hands over when a partition heals"),
            (stall_diagnosis, LONG_COMMIT_STALL, "a broken link is reported as a slow leader"),
            (handover, MAX_ABSTENTION, "a node that is cut off competes with the successor"),
            (probe_round * 2, VOTER_GRACE_PERIOD, "one missed probe costs a voter its vote"),
            (DEFAULT.quorum(), CATCH_UP_TIMEOUT, "an election fails `safe-to-stop`"),
            (CATCH_UP_TIMEOUT * 2 + stop_probes, MAX_SAFE_TO_STOP_TIME, "clients give up on `safe-to-stop`"),
            (DEFAULT.quorum(), ADMIN_LEADER_TIMEOUT, "an election fails a membership request"),
            (FIRST_ENTRY_TIMEOUT + stop_probes, ADMIN_EXECUTION_TIMEOUT, "a refusal cannot name its reason"),
            (ADMIN_EXECUTION_TIMEOUT + DEFAULT.liveness_window(), ADMIN_FORWARD_TIMEOUT, "the response comes too late"),
        ]);
    }
}
