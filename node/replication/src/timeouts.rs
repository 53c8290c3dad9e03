//! The timeouts that depend on each other: those of elections, link checks, probes and `safe-to-stop`. Each group builds
//! on the one before it. With the default flags:
//!
//! ```text
//! elections      heartbeat 50 ms  <  election 300 ms  <  quorum 600 ms  <  contact gap 1 s
//! link checks    5 attempts, 500 ms apart, fail after 2.5 s             <  verification 3 s
//! probes         liveness window 1 s + apply 1 s = 2 s; with a verification of the links, 5 s
//! safe-to-stop   catch up 3 s + probe 2 s + probe with links 5 s + catch up 3 s + probe 2 s = 15 s
//! ```
//!
//! A timeout that must cover an election or a probe is a method of [`Timeouts`]. It has a lower bound, which suits the
//! default flags, and grows once `--election-timeout` or `--heartbeat` requires it. The tests state each order with its
//! reason. A timeout that depends on no other stays with the code that uses it.

use std::time::Duration;

// Elections.

/// The upper limit for the heartbeat interval while all followers respond. A longer interval would save little, and
/// other parts of the node treat half a second of silence as a fault.
const MAX_IDLE_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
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

// Probes.

/// The longest time between two rounds of periodic probes.
pub(crate) const MAX_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest timeout of a periodic probe. It allows for a new connection to a distant node.
const MIN_PERIODIC_PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// A probe may name a log index that the probed node should have applied. This is how long the node waits to reach that
/// index before it responds.
pub(crate) const PROBE_APPLY_TIMEOUT: Duration = Duration::from_secs(1);

// The removal of a member.

/// How long a removal waits for a new leader to apply its first entry.
pub(crate) const FIRST_ENTRY_TIMEOUT: Duration = Duration::from_secs(1);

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

    /// Returns the time without contact to a leader after which a node may have missed changes. A normal election takes
    /// less.
    pub fn contact_gap(self) -> Duration {
        Duration::from_secs(1).max(self.quorum())
    }

    /// Returns how long a leader waits before it steps down if a quorum responds to pings, but not to heartbeats. This
    /// happens when the voters' disks are slow. After this time, the leader assumes that their disks have stalled.
    pub(crate) fn slow_quorum(self) -> Duration {
        Duration::from_secs(3).max(self.quorum())
    }

    /// Returns how long entries may wait without any commit before the leader checks its links.
    pub(crate) fn commit_stall(self) -> Duration {
        Duration::from_secs(1).max(self.quorum())
    }

    /// Returns how long a leader needs to find that a broken link stalls its commits.
    fn stall_diagnosis(self) -> Duration {
        self.commit_stall() + MAX_PROBE_INTERVAL + MIN_LINK_ATTEMPT_INTERVAL * MIN_LINK_ATTEMPTS
    }

    /// Returns the time after which a stall without a broken link is reported. It is at least the default timeout of a
    /// write. After twice that time, the stall counts as an outage.
    pub(crate) fn long_commit_stall(self) -> Duration {
        Duration::from_secs(5).max(self.stall_diagnosis())
    }

    /// Returns how long a node that is cut off abstains while no voter serves. It then campaigns after all, because the
    /// others may be unable to elect a leader for a reason that their reports do not show.
    pub(crate) fn abstention(self) -> Duration {
        Duration::from_secs(15).max(self.stall_diagnosis() + LINK_RECOVERY_TIME + self.probe(true))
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

    /// Returns how long a voter that is down or faulty keeps its vote. This is longer than a process restart.
    pub(crate) fn voter_grace_period(self) -> Duration {
        Duration::from_secs(10).max((MAX_PROBE_INTERVAL + self.periodic_probe()) * 2)
    }

    /// Returns how long `safe-to-stop` and a membership request wait for a leader. This is longer than an election takes.
    pub fn leader_wait(self) -> Duration {
        Duration::from_secs(3).max(self.quorum())
    }

    /// Returns how long the leader works on a membership request of another node.
    pub fn admin_execution(self) -> Duration {
        Duration::from_secs(10).max(FIRST_ENTRY_TIMEOUT + self.probe(false) * 2 + self.probe(true))
    }

    /// Returns how long a node that has forwarded a membership request waits for the response.
    pub(crate) fn admin_forward(self) -> Duration {
        self.admin_execution() + Duration::from_secs(3).max(self.liveness_window())
    }
}

#[cfg(test)]
mod tests {
    use muster_api::health::MAX_SAFE_TO_STOP_TIME;

    use super::*;

    /// The longest `--election-timeout` that a node accepts.
    const MAX_ELECTION: Duration = Duration::from_secs(60);

    /// Returns pairs of flags from the whole accepted range, including its corners.
    fn accepted_flags() -> impl Iterator<Item = Timeouts> {
        let steps = |from: Duration, to: Duration| {
            std::iter::successors(Some(from), move |time| (*time < to).then(|| to.min(time.mul_f64(1.1))))
        };
        let pairs = steps(Duration::from_millis(1), MAX_ELECTION / 3).flat_map(move |heartbeat| {
            steps(heartbeat * 3, MAX_ELECTION).map(move |election| Timeouts { heartbeat, election })
        });
        pairs.chain([Timeouts::DEFAULT])
    }

    /// Each row has a time, a time that must not be shorter, and what would happen otherwise.
    fn assert_order(flags: Timeouts, rows: &[(Duration, Duration, &str)]) {
        for (shorter, longer, otherwise) in rows {
            assert!(shorter <= longer, "with {flags:?}, {shorter:?} is longer than {longer:?}, so {otherwise}");
        }
    }

    fn stop_probes(it: Timeouts) -> Duration {
        it.probe(false) + it.probe(true) + it.probe(false)
    }

    #[test]
    fn elections_are_in_order_with_any_flags() {
        for it in accepted_flags() {
            let rows = [
                (it.idle_heartbeat() * 3, it.election, "two lost heartbeats depose a healthy leader"),
                (it.election + it.idle_heartbeat(), it.quorum(), "the leader gives up before its followers do"),
                (it.idle_heartbeat() * 4, it.liveness_window(), "an idle replica looks dead"),
                (it.election, it.vote(), "a candidate gives up before a voter's lease has ended"),
                (it.liveness_window(), it.periodic_probe(), "a probe fails for a replica that counts as alive"),
            ];
            assert_order(it, &rows);
        }
    }

    #[test]
    fn each_wait_covers_the_steps_that_it_waits_for_with_any_flags() {
        for it in accepted_flags() {
            let link_check = MIN_LINK_ATTEMPT_INTERVAL * MIN_LINK_ATTEMPTS;
            let stall_diagnosis = it.commit_stall() + MAX_PROBE_INTERVAL + link_check;
            let handover = stall_diagnosis + LINK_RECOVERY_TIME + it.probe(true);
            let probe_round = MAX_PROBE_INTERVAL + it.periodic_probe();
            let rows = [
                (it.quorum(), it.contact_gap(), "each election looks like a gap in the contact"),
                (it.quorum(), it.slow_quorum(), "slow disks get no more time than dead voters"),
                (it.quorum(), it.commit_stall(), "a leader without a quorum blames its links"),
                (LINK_PING_DELAY + LINK_PING_TIMEOUT, link_check, "a failed check waits for its ping"),
                (link_check, LINK_VERIFICATION_TIMEOUT, "a verification cannot name the fault of a link"),
                (MIN_LINK_ATTEMPT_INTERVAL, LINK_RECOVERY_TIME, "the leader hands over when a partition heals"),
                (stall_diagnosis, it.long_commit_stall(), "a broken link is reported as a slow leader"),
                (handover, it.abstention(), "a node that is cut off competes with the successor"),
                (probe_round * 2, it.voter_grace_period(), "one missed probe costs a voter its vote"),
                (it.quorum(), it.leader_wait(), "an election fails `safe-to-stop` and membership requests"),
                (FIRST_ENTRY_TIMEOUT + stop_probes(it), it.admin_execution(), "a refusal cannot name its reason"),
                (it.admin_execution() + it.liveness_window(), it.admin_forward(), "the response comes too late"),
            ];
            assert_order(it, &rows);
        }
    }

    /// Clients do not know the flags. Beyond these, `muster wait safe-to-stop` may give up on a check and repeat it.
    #[test]
    fn clients_outwait_safe_to_stop_with_moderate_flags() {
        let most = Timeouts { heartbeat: Duration::from_millis(200), election: Duration::from_millis(1_500) };
        let moderate = accepted_flags().filter(|it| it.heartbeat <= most.heartbeat && it.election <= most.election);
        for it in moderate.chain([most]) {
            assert_order(it, &[(it.leader_wait() * 2 + stop_probes(it), MAX_SAFE_TO_STOP_TIME, "clients give up")]);
        }
    }

    #[test]
    fn the_default_flags_give_the_lower_bounds() {
        let it = Timeouts::DEFAULT;
        for (timeout, seconds) in [
            (it.contact_gap(), 1),
            (it.slow_quorum(), 3),
            (it.commit_stall(), 1),
            (it.long_commit_stall(), 5),
            (it.abstention(), 15),
            (it.voter_grace_period(), 10),
            (it.leader_wait(), 3),
            (it.admin_execution(), 10),
            (it.admin_forward(), 13),
        ] {
            assert_eq!(timeout, Duration::from_secs(seconds));
        }
    }
}
