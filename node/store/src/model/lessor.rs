//! Tracks the deadlines of granted leases. The current time is always passed in as an argument.
//!
//! Every node has a lessor, which starts a lease's timer when the node applies the grant. Only the leader's lessor sees
//! all renewals, and only the leader expires leases.
//!
//! | lease | a renewal | a new leader |
//! |---|---|---|
//! | short | is known to the leader alone | starts the whole time to live again |
//! | long | is also written to the log | keeps its deadline |
//! | of a key with a TTL | is only written to the log | continues the log time, by which the key expires |
//!
//! As a result, no lease expires early, and frequent elections cannot keep a long lease alive forever. A key with a TTL
//! has no timer, because there may be millions of such keys. Its deadline is on disk.
//!
//! A lease from before a restore or a recovery runs out its TTL, but cannot be renewed. Its holder may have a lock that the
//! new cluster has lost, and a failed renewal is how every client finds out.
//!
//! The timers and the log time follow a clock that is paused while the cluster cannot accept renewals. The lessor
//! detects such an outage as a gap between two calls of [`Lessor::record_quorum_contact`].
//!
//! By the time it notices the gap, that clock has run on for half a second, in which nobody could renew. So leases
//! expire by a second clock, which waits at the last contact until a grace period after the outage has passed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use super::LeaseId;
use super::quota::Quota;

/// Leases with at least this TTL count as long leases. Clients renew long leases so rarely that every renewal can be
/// written to the log.
const LONG_TTL: Duration = Duration::from_secs(300);
/// The upper limit for a TTL, which keeps deadlines from overflowing the clock. 300 years is more than etcd allows.
const MAX_TTL: Duration = Duration::from_secs(300 * 365 * 24 * 60 * 60);
/// How often the caller of [`Lessor::record_quorum_contact`] checks that a leader with a quorum is available.
pub const CONTACT_INTERVAL: Duration = Duration::from_millis(200);
/// If two calls of [`Lessor::record_quorum_contact`] are further apart than this, the rest of the gap is an outage.
/// The value is [`CONTACT_INTERVAL`] plus 300 ms for a round trip to the voters.
const MAX_GAP: Duration = Duration::from_millis(500);

/// The deadlines of all granted leases.
#[derive(Debug, Default)]
pub struct Lessor {
    timers: BTreeMap<LeaseId, Timer>,
    by_deadline: BTreeSet<(Instant, LeaseId)>,
    /// How many leases each owner has. Unlike the timers, it includes the batch that is being applied.
    pub quota: Quota,
    /// The last term in which this node became the leader.
    term: Option<u64>,
    /// When the cluster was last known to accept renewals.
    last_quorum_contact: Option<Instant>,
    /// The total length of the outages up to that contact.
    paused_time: Duration,
    /// The time up to which leases are due, by the [unpaused](Self::unpaused) clock. It never decreases, so a lease that
    /// is due stays due. Its expiry may already be in the log.
    expiry_time: Option<Instant>,
    /// When the grace period after the last outage ends, by the same clock.
    grace_end: Option<Instant>,
}

/// The timer of one lease.
#[derive(Debug, Clone, Copy)]
struct Timer {
    start: TimerStart,
    /// The earliest time at which the lease may expire, by the [unpaused](Lessor::unpaused) clock.
    deadline: Instant,
}

/// The log entry that granted a lease, or last renewed it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TimerStart {
    pub(crate) ttl_ms: u64,
    pub(crate) log_time_ms: u64,
    /// The entry's index, or 0 if the lease comes from a backup.
    pub(crate) index: u64,
    /// The entry's term, if this process has applied the entry.
    pub(crate) term: Option<u64>,
}

/// The times of a lease that has not reached its deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LiveLease {
    /// The time to live.
    pub ttl: Duration,
    /// The time until the deadline.
    pub remaining: Duration,
    /// Whether every renewal is written to the log.
    pub is_logged: bool,
}

impl TimerStart {
    fn ttl(self) -> Duration {
        Duration::from_millis(self.ttl_ms).min(MAX_TTL)
    }

    fn is_logged(self) -> bool {
        self.ttl() >= LONG_TTL
    }
}

impl Lessor {
    /// Starts the timer of a lease, or removes it if `start` is `None`.
    pub(crate) fn set_timer(&mut self, id: LeaseId, start: Option<TimerStart>, now: Instant) {
        if let Some(old) = self.timers.remove(&id) {
            self.by_deadline.remove(&(old.deadline, id));
        }
        if let Some(start) = start {
            let deadline = self.unpaused(now) + start.ttl();
            self.timers.insert(id, Timer { start, deadline });
            self.by_deadline.insert((deadline, id));
        }
    }

    /// Records that the cluster can accept renewals at `now`, which ends an outage.
    pub fn record_quorum_contact(&mut self, now: Instant) {
        let unpaused = self.unpaused(now);
        if let Some(last) = self.last_quorum_contact.filter(|last| now - *last > MAX_GAP) {
            // Advance to the beginning of the outage, so that leases still end if every contact is late.
            self.expiry_time = Some(self.unpaused(last));
            self.grace_end = Some(unpaused + MAX_GAP);
        } else if self.grace_end.is_none_or(|end| unpaused >= end) {
            self.expiry_time = Some(unpaused);
        }
        self.paused_time = now - unpaused;
        self.last_quorum_contact = Some(now);
    }

    /// Returns how far the time by which leases expire is behind the [unpaused](Self::unpaused) clock.
    pub fn expiry_lag(&self, now: Instant) -> Duration {
        self.unpaused(now) - self.expiry_time(now)
    }

    fn expiry_time(&self, now: Instant) -> Instant {
        self.expiry_time.unwrap_or(now)
    }

    /// Returns `now` minus all outages, including one that has not ended yet. The result never decreases.
    pub fn unpaused(&self, now: Instant) -> Instant {
        self.last_quorum_contact.map_or(now, |last| now.min(last + MAX_GAP)) - self.paused_time
    }

    /// Adjusts the deadlines when this node becomes the leader, at most once per term. `log_time_ms` is the log time of
    /// the last applied entry.
    pub fn handle_became_leader(&mut self, term: u64, log_time_ms: u64, now: Instant) {
        if self.term >= Some(term) {
            return;
        }
        self.term = Some(term);
        let now = self.unpaused(now);
        // Skip the leases that were granted in this term, because no earlier leader can have renewed them.
        for Timer { start, deadline } in self.timers.values_mut().filter(|timer| timer.start.term != Some(term)) {
            let age = Duration::from_millis(log_time_ms.saturating_sub(start.log_time_ms));
            *deadline = if start.is_logged() {
                // If this node restarted, its timer began long after the lease was last granted or renewed, so subtract
                // the log time that has passed since then. This cannot expire the lease early, because log time never
                // advances faster than real time, and stands still during outages.
                Instant::min(*deadline, now + start.ttl().saturating_sub(age))
            } else {
                // The previous leader may have just renewed the lease without logging it, so restart the full TTL.
                now + start.ttl()
            };
        }
        self.by_deadline = self.timers.iter().map(|(id, timer)| (timer.deadline, *id)).collect();
    }

    /// Returns the times of a granted lease, unless it has reached its deadline.
    pub fn find_live_lease(&self, id: LeaseId, now: Instant) -> Option<LiveLease> {
        let Timer { start, deadline } = *self.timers.get(&id)?;
        let remaining = (deadline - self.expiry_time(now)).min(start.ttl());
        (!remaining.is_zero()).then_some(LiveLease { ttl: start.ttl(), remaining, is_logged: start.is_logged() })
    }

    /// Restarts the timer of a lease. Returns `None` after the deadline, because the expiry may already be in the log,
    /// and if the lease is older than the log index [`renewable_from`](super::records::LEASES_RENEWABLE_FROM).
    pub fn renew(&mut self, id: LeaseId, renewable_from: u64, now: Instant) -> Option<LiveLease> {
        let lease = self.find_live_lease(id, now)?;
        let start = self.timers.get(&id).map(|timer| timer.start).filter(|start| start.index >= renewable_from)?;
        self.set_timer(id, Some(start), now);
        Some(LiveLease { remaining: lease.ttl, ..lease })
    }

    /// Returns the leases that have reached their deadline, earliest first.
    pub fn expired_leases(&self, now: Instant) -> impl Iterator<Item = LeaseId> {
        let now = self.expiry_time(now);
        self.by_deadline.iter().take_while(move |(deadline, _)| *deadline <= now).map(|(_, id)| *id)
    }

    /// Returns the time until the earliest deadline.
    pub fn time_to_first_deadline(&self, now: Instant) -> Option<Duration> {
        self.by_deadline.first().map(|(deadline, _)| *deadline - self.unpaused(now))
    }

    /// Returns the number of granted leases.
    pub fn count(&self) -> usize {
        self.timers.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays `testdata/lessor.txt`. `UPDATE=1` rewrites its transcript.
    #[test]
    fn the_scenario_is_as_reviewed() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/lessor.txt");
        let written = std::fs::read_to_string(path).unwrap();
        let start = Instant::now();
        let mut lessor = Lessor::default();
        let mut now = start;
        let mut log_time_ms = 0;
        let mut index = 0;
        let mut given = String::new();
        let seconds = |text: &str| Duration::from_secs(text.parse().unwrap());
        for line in written.lines().filter(|line| line.starts_with(['>', '#'])) {
            given += &format!("{line}\n");
            match line.split(' ').collect::<Vec<_>>()[..] {
                [">", "at", time] => {
                    while now < start + seconds(time) {
                        lessor.record_quorum_contact(now);
                        now += CONTACT_INTERVAL;
                    }
                    lessor.record_quorum_contact(now);
                }
                [">", "outage", "until", time] => now = start + seconds(time),
                [">", "stamp", time] => log_time_ms = seconds(time).as_millis() as u64,
                [">", "grant", id, ttl] => {
                    let start = TimerStart { ttl_ms: seconds(ttl).as_millis() as u64, log_time_ms, index, term: None };
                    lessor.set_timer(id.parse().unwrap(), Some(start), now);
                }
                [">", "recover"] => index += 1,
                [">", "contact"] => lessor.record_quorum_contact(now),
                [">", "contact", "after", ms] => {
                    now += Duration::from_millis(ms.parse().unwrap());
                    lessor.record_quorum_contact(now);
                }
                [">", "end", id] => lessor.set_timer(id.parse().unwrap(), None, now),
                [">", "lead", term] => lessor.handle_became_leader(term.parse().unwrap(), log_time_ms, now),
                [">", "renew", id] => match lessor.renew(id.parse().unwrap(), index, now) {
                    Some(lease) => given += &format!("for {:?}, in the log: {}\n", lease.remaining, lease.is_logged),
                    None => given += "refused\n",
                },
                [">", "due"] => {
                    given += &format!("{:?}\n", lessor.expired_leases(now).map(|id| id.0).collect::<Vec<_>>())
                }
                _ => assert!(line.starts_with('#'), "{line}"),
            }
        }
        muster_test_support::transcript::assert_matches(path, &given);
    }
}
