//! The deadlines of leases. Time is an argument.
//!
//! Every node has a lessor and starts a lease's time when it applies the grant. Only the leader's lessor hears of all
//! renewals, and only the leader ends leases.
//!
//! | lease | a renewal | a new leader |
//! |---|---|---|
//! | short | is known to the leader alone | starts the whole time to live again |
//! | long, or of a key with a TTL | is also written to the log | keeps its deadline |
//!
//! So no lease ends early, and frequent elections do not keep a long lease alive for ever.
//!
//! The time of all leases stands still while the cluster can take no renewals. The lessor recognises such an outage as a
//! gap between two calls of [`Lessor::handle_contact`].

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use tokio::time::Instant;

use super::LeaseId;

/// Five minutes. Clients renew a longer lease so seldom that the log can take each renewal.
const LONG: Duration = Duration::from_secs(300);
/// Three hundred years, more than etcd allows. A longer time could overflow the clock.
const MAX_TTL: Duration = Duration::from_secs(300 * 365 * 24 * 60 * 60);
/// How often the caller of [`Lessor::handle_contact`] checks that the cluster works.
pub const CONTACT_INTERVAL: Duration = Duration::from_millis(200);
/// A longer gap between two contacts is an outage. It leaves 300 ms for a round trip to the voters.
const MAX_GAP: Duration = Duration::from_millis(500);

/// The deadlines of all leases.
#[derive(Debug, Default)]
pub struct Lessor {
    timers: HashMap<LeaseId, Timer>,
    by_deadline: BTreeSet<(Instant, LeaseId)>,
    /// The last term in which this node took over.
    term: Option<u64>,
    /// When the cluster was last known to take renewals.
    contact: Option<Instant>,
}

/// The time of one lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timer {
    /// Its time to live.
    pub ttl: Duration,
    /// Whether the log has all its renewals.
    pub is_logged: bool,
    /// The lease may end from this moment on.
    pub deadline: Instant,
    /// The stamp of the entry that granted or last renewed it, in milliseconds.
    log_time_ms: u64,
    /// The term in which it was granted, if this node has applied the grant since its start.
    pub granted_in: Option<u64>,
    /// Whether an outage has moved the deadline since the last renewal.
    was_postponed: bool,
}

impl Timer {
    /// Starts the time of a lease whose last entry in the log has this stamp.
    pub fn new(ttl: Duration, is_of_a_key: bool, log_time_ms: u64, now: Instant) -> Self {
        let ttl = ttl.min(MAX_TTL);
        Self {
            ttl,
            is_logged: is_of_a_key || ttl >= LONG,
            deadline: now + ttl,
            log_time_ms,
            granted_in: None,
            was_postponed: false,
        }
    }

    /// Gives back the time of an outage that ends now. A part of each further outage counts, so that an abandoned lease
    /// also ends in a cluster that is always slow.
    fn postpone(&mut self, outage: Duration, now: Instant) {
        let credit = if self.was_postponed { outage - MAX_GAP } else { outage };
        self.deadline = (self.deadline + credit).min(now + self.ttl);
        self.was_postponed = true;
    }
}

impl Lessor {
    /// Sets the timer of a lease; `None`: the lease has ended.
    pub fn set(&mut self, id: LeaseId, timer: Option<Timer>) {
        let old = match timer {
            Some(timer) => self.timers.insert(id, timer),
            None => self.timers.remove(&id),
        };
        if let Some(old) = old {
            self.by_deadline.remove(&(old.deadline, id));
        }
        self.by_deadline.extend(timer.map(|timer| (timer.deadline, id)));
    }

    /// Notes that the cluster takes renewals now. Call it before any decision about a lease.
    pub fn handle_contact(&mut self, now: Instant) {
        let Some(last) = self.contact.replace(now) else { return };
        let gap = now - last;
        if gap <= MAX_GAP {
            return;
        }
        // A lease that was due before the outage stays due, because its expiry may be in the log.
        for timer in self.timers.values_mut().filter(|timer| timer.deadline > last) {
            timer.postpone(gap, now);
        }
        self.sort();
    }

    /// Takes over as the leader of a term, unless it has done so already. `log_time_ms` is the last applied stamp.
    pub fn lead(&mut self, term: u64, log_time_ms: u64, now: Instant) {
        if self.term >= Some(term) {
            return;
        }
        self.term = Some(term);
        // No earlier leader can have renewed a lease that was granted in this term.
        for timer in self.timers.values_mut().filter(|timer| timer.granted_in != Some(term)) {
            let age = Duration::from_millis(log_time_ms.saturating_sub(timer.log_time_ms));
            timer.deadline = match timer.is_logged {
                // This node may have started long after the grant. Stamps never run faster than time.
                true => timer.deadline.min(now + timer.ttl.saturating_sub(age)),
                // The earlier leader may have renewed it just now.
                false => now + timer.ttl,
            };
        }
        self.sort();
    }

    fn sort(&mut self) {
        self.by_deadline = self.timers.iter().map(|(id, timer)| (timer.deadline, *id)).collect();
    }

    /// The timer of a lease whose deadline has not come.
    pub fn running(&self, id: LeaseId, now: Instant) -> Option<Timer> {
        self.timers.get(&id).copied().filter(|timer| now < timer.deadline)
    }

    /// Starts the time of a lease again. After its deadline that is too late, because its expiry may be in the log.
    pub fn renew(&mut self, id: LeaseId, now: Instant) -> Option<Timer> {
        let timer =
            self.running(id, now).map(|timer| Timer { deadline: now + timer.ttl, was_postponed: false, ..timer })?;
        self.set(id, Some(timer));
        Some(timer)
    }

    /// The leases whose deadline has come, the earliest first.
    pub fn due(&self, now: Instant) -> impl Iterator<Item = LeaseId> {
        self.by_deadline.iter().take_while(move |(deadline, _)| *deadline <= now).map(|(_, id)| *id)
    }

    /// The earliest deadline.
    pub fn first_deadline(&self) -> Option<Instant> {
        self.by_deadline.first().map(|(deadline, _)| *deadline)
    }

    /// The leases, the earliest deadline first.
    pub fn ids(&self) -> Vec<LeaseId> {
        self.by_deadline.iter().map(|(_, id)| *id).collect()
    }

    /// The number of leases.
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
                    lessor.set(id.parse().unwrap(), Some(Timer::new(seconds(ttl), kind == "ttl", log_time_ms, now)));
                }
                [">", "contact"] => lessor.handle_contact(now),
                [">", "end", id] => lessor.set(id.parse().unwrap(), None),
                [">", "lead", term] => lessor.lead(term.parse().unwrap(), log_time_ms, now),
                [">", "renew", id] => match lessor.renew(id.parse().unwrap(), now) {
                    Some(timer) => {
                        given += &format!("until {:?}, in the log: {}\n", timer.deadline - start, timer.is_logged)
                    }
                    None => given += "refused\n",
                },
                [">", "due"] => given += &format!("{:?}\n", lessor.due(now).map(|id| id.0).collect::<Vec<_>>()),
                _ => assert!(line.starts_with('#'), "{line}"),
            }
        }
        muster_test_support::transcript::assert_matches(path, &given);
    }
}
