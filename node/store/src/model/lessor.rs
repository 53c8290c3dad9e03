//! Tracks the deadlines of leases. The current time is always passed in as an argument.
//!
//! Every node has a lessor, which starts a lease's timer when the node applies the grant. Only the leader's lessor sees
//! all renewals, and only the leader expires leases.
//!
//! | lease | a renewal | a new leader |
//! |---|---|---|
//! | short | is known to the leader alone | starts the whole time to live again |
//! | long, or of a key with a TTL | is also written to the log | keeps its deadline |
//!
//! As a result, no lease expires early, and frequent elections cannot keep a long lease alive forever.
//!
//! All timers are paused while the cluster cannot accept renewals. The lessor detects such an outage as a gap between
//! two calls of [`Lessor::record_quorum_contact`].

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use tokio::time::Instant;

use super::LeaseId;

/// Leases with at least this TTL count as long leases. Clients renew long leases so rarely that every renewal can be
/// written to the log.
const LONG_TTL: Duration = Duration::from_secs(300);
/// The upper limit for a TTL, which keeps deadlines from overflowing the clock. 300 years is more than etcd allows.
const MAX_TTL: Duration = Duration::from_secs(300 * 365 * 24 * 60 * 60);
/// How often the caller of [`Lessor::record_quorum_contact`] checks that a leader with a quorum is available.
pub const CONTACT_INTERVAL: Duration = Duration::from_millis(200);
/// If two calls of [`Lessor::record_quorum_contact`] are further apart than this, the gap counts as an outage. The
/// value is [`CONTACT_INTERVAL`] plus 300 ms for a round trip to the voters.
const MAX_GAP: Duration = Duration::from_millis(500);

/// The deadlines of all leases.
#[derive(Debug, Default)]
pub struct Lessor {
    timers: HashMap<LeaseId, Timer>,
    by_deadline: BTreeSet<(Instant, LeaseId)>,
    /// The last term in which this node became the leader.
    term: Option<u64>,
    /// When the cluster was last known to accept renewals.
    last_quorum_contact: Option<Instant>,
    /// [`Self::paused_time`] at the last contact.
    paused_time: Duration,
}

/// The timer of one lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timer {
    /// The time to live.
    pub ttl: Duration,
    /// Whether every renewal is written to the log.
    pub is_logged: bool,
    /// The earliest time at which the lease may expire.
    pub deadline: Instant,
    /// The log time of the entry that granted or last renewed the lease, in milliseconds.
    log_time_ms: u64,
    /// The term in which the lease was granted, if this process applied the grant.
    pub(crate) granted_in_term: Option<u64>,
    /// Whether an outage has moved the deadline since the last renewal.
    was_extended: bool,
}

impl Timer {
    /// Starts the timer of a lease whose latest log entry has the log time `log_time_ms`.
    pub(crate) fn new(ttl: Duration, is_key_ttl: bool, log_time_ms: u64, now: Instant) -> Self {
        let ttl = ttl.min(MAX_TTL);
        Self {
            ttl,
            is_logged: is_key_ttl || ttl >= LONG_TTL,
            deadline: now + ttl,
            log_time_ms,
            granted_in_term: None,
            was_extended: false,
        }
    }

    /// Extends the deadline by the length of an outage that has just ended. A second extension since the last renewal
    /// is shortened by [`MAX_GAP`]. Otherwise, in a cluster so slow that every check looks like an outage, an abandoned
    /// lease would never expire.
    fn extend_deadline(&mut self, outage: Duration, now: Instant) {
        let credit = if self.was_extended { outage - MAX_GAP } else { outage };
        self.deadline = (self.deadline + credit).min(now + self.ttl);
        self.was_extended = true;
    }
}

impl Lessor {
    /// Sets the timer of a lease, or removes it if `timer` is `None`.
    pub(crate) fn set_timer(&mut self, id: LeaseId, timer: Option<Timer>) {
        let old = match timer {
            Some(timer) => self.timers.insert(id, timer),
            None => self.timers.remove(&id),
        };
        if let Some(old) = old {
            self.by_deadline.remove(&(old.deadline, id));
        }
        if let Some(timer) = timer {
            self.by_deadline.insert((timer.deadline, id));
        }
    }

    /// Records that the cluster can accept renewals at `now`, and extends the deadlines if there was an outage since
    /// the previous call. Call this before any decision about a lease.
    pub fn record_quorum_contact(&mut self, now: Instant) {
        self.paused_time = self.paused_time(now);
        let Some(last) = self.last_quorum_contact.replace(now) else { return };
        let gap = now - last;
        if gap <= MAX_GAP {
            return;
        }
        // Don't extend a lease that had reached its deadline before the outage, because its expiry may already be in
        // the log.
        for timer in self.timers.values_mut().filter(|timer| timer.deadline > last) {
            timer.extend_deadline(gap, now);
        }
        self.rebuild_deadline_index();
    }

    /// Returns the total length of the outages up to `now`, each without its first `MAX_GAP`. An outage counts even
    /// before it has ended. The result grows no faster than `now`.
    pub fn paused_time(&self, now: Instant) -> Duration {
        let gap = self.last_quorum_contact.map_or(Duration::ZERO, |last| now - last);
        self.paused_time + gap.saturating_sub(MAX_GAP)
    }

    /// Adjusts the deadlines when this node becomes the leader, at most once per term. `log_time_ms` is the log time of
    /// the last applied entry.
    pub fn handle_became_leader(&mut self, term: u64, log_time_ms: u64, now: Instant) {
        if self.term >= Some(term) {
            return;
        }
        self.term = Some(term);
        // Skip the leases that were granted in this term, because no earlier leader can have renewed them.
        for timer in self.timers.values_mut().filter(|timer| timer.granted_in_term != Some(term)) {
            let age = Duration::from_millis(log_time_ms.saturating_sub(timer.log_time_ms));
            timer.deadline = if timer.is_logged {
                // If this node restarted, its timer began long after the lease was last granted or renewed, so subtract
                // the log time that has passed since then. This cannot expire the lease early, because log time never
                // advances faster than real time, and stands still during outages.
                timer.deadline.min(now + timer.ttl.saturating_sub(age))
            } else {
                // The previous leader may have just renewed the lease without logging it, so restart the full TTL.
                now + timer.ttl
            };
        }
        self.rebuild_deadline_index();
    }

    fn rebuild_deadline_index(&mut self) {
        self.by_deadline = self.timers.iter().map(|(id, timer)| (timer.deadline, *id)).collect();
    }

    /// Returns the timer of a lease that has not reached its deadline.
    pub fn unexpired_timer(&self, id: LeaseId, now: Instant) -> Option<Timer> {
        self.timers.get(&id).copied().filter(|timer| now < timer.deadline)
    }

    /// Restarts the timer of a lease. Returns `None` after the deadline, because the expiry may already be in the log.
    pub fn renew(&mut self, id: LeaseId, now: Instant) -> Option<Timer> {
        let running = self.unexpired_timer(id, now)?;
        let timer = Timer { deadline: now + running.ttl, was_extended: false, ..running };
        self.set_timer(id, Some(timer));
        Some(timer)
    }

    /// Returns the leases that have reached their deadline, earliest first.
    pub fn expired_leases(&self, now: Instant) -> impl Iterator<Item = LeaseId> {
        self.by_deadline.iter().take_while(move |(deadline, _)| *deadline <= now).map(|(_, id)| *id)
    }

    /// Returns the earliest deadline.
    pub fn first_deadline(&self) -> Option<Instant> {
        self.by_deadline.first().map(|(deadline, _)| *deadline)
    }

    /// Returns all leases, ordered by deadline.
    pub fn ids(&self) -> Vec<LeaseId> {
        self.by_deadline.iter().map(|(_, id)| *id).collect()
    }

    /// Returns the number of leases.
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
        let mut given = String::new();
        let seconds = |text: &str| Duration::from_secs(text.parse().unwrap());
        for line in written.lines().filter(|line| line.starts_with(['>', '#'])) {
            given += &format!("{line}\n");
            match line.split(' ').collect::<Vec<_>>()[..] {
                [">", "at", time] => now = start + seconds(time),
                [">", "stamp", time] => log_time_ms = seconds(time).as_millis() as u64,
                [">", kind @ ("grant" | "ttl"), id, ttl] => {
                    lessor.set_timer(
                        id.parse().unwrap(),
                        Some(Timer::new(seconds(ttl), kind == "ttl", log_time_ms, now)),
                    );
                }
                [">", "contact"] => lessor.record_quorum_contact(now),
                [">", "end", id] => lessor.set_timer(id.parse().unwrap(), None),
                [">", "lead", term] => lessor.handle_became_leader(term.parse().unwrap(), log_time_ms, now),
                [">", "renew", id] => match lessor.renew(id.parse().unwrap(), now) {
                    Some(timer) => {
                        given += &format!("until {:?}, in the log: {}\n", timer.deadline - start, timer.is_logged)
                    }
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
