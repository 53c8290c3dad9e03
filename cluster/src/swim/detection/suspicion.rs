//! Suspicions: which members are suspected, and how long they have to refute.
//!
//! Every member that learns of a suspicion runs its own timer. The first member whose timer expires declares the
//! suspect failed and tells the others. The timeout starts long and shrinks with each independent accuser, because a
//! lone accuser may itself be the member that is cut off (Lifeguard, section IV-B).
//!
//! ```text
//!   timeout
//!   max |*            max - (max - min) * ln(C + 1) / ln(K + 1)
//!       |   *
//!       |       *
//!   min |           *-----
//!       +----------------- C, accusers after the first
//!        0  1   2   3=K
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use rand::RngExt;
use uuid::Uuid;

use crate::swim::config::{SUSPICION_CONFIRMATIONS, SUSPICION_MAX_MULTIPLIER};
use crate::swim::membership::lww::{Removal, RemovalReason};
use crate::swim::metrics::accusations::AccusationEvent;
use crate::swim::timer::Timer;
use crate::swim::wire::Statement;
use crate::swim::{HlcTimestamp, Swim};
use crate::time::{Mono, Now};

/// The maximum number of running suspicions whose timeouts are recomputed when another member becomes a suspect.
/// Recomputing can shorten them, because one member fewer is left to confirm them. With more suspicions than this, the
/// local member has probably been cut off itself, so the timeouts are left alone.
const MAX_RESCHEDULED: usize = 64;

/// Returns the minimum suspicion timeout, `multiplier * max(1, log10(members + 1)) * interval`. It grows with the
/// cluster, because a refutation takes longer to spread.
pub(crate) fn min_suspicion_timeout(multiplier: u32, interval: Duration, members: usize) -> Duration {
    let scale = (members as f64 + 1.0).log10().max(1.0);
    interval.saturating_mul(multiplier).mul_f64(scale)
}

/// Returns the suspicion timeout, which shrinks from `max` to `min` as the number of confirmations, `confirmed`,
/// approaches `expected`.
fn suspicion_timeout(min: Duration, max: Duration, confirmed: usize, expected: usize) -> Duration {
    if confirmed >= expected {
        return min;
    }
    let share = (confirmed as f64 + 1.0).ln() / (expected as f64 + 1.0).ln();
    max.saturating_sub(max.saturating_sub(min).mul_f64(share)).max(min)
}

/// A suspected member.
#[derive(Debug, Clone)]
pub(crate) struct Suspicion {
    /// The suspected incarnation.
    pub(crate) timestamp: HlcTimestamp,
    since: Mono,
    deadline: Mono,
    /// A random factor for the timeout, in thousandths. It prevents all members that learned of the suspicion together
    /// from announcing the failure at the same moment.
    jitter: u32,
    accusers: Vec<Uuid>,
}

impl Suspicion {
    /// The accusers, in the order in which they became known.
    pub(crate) fn accusers(&self) -> &[Uuid] {
        &self.accusers
    }

    /// The number of accusers after the first.
    fn confirmations(&self) -> usize {
        self.accusers.len().saturating_sub(1)
    }
}

/// The suspected members.
#[derive(Debug, Default)]
pub(crate) struct Suspicions(BTreeMap<Uuid, Suspicion>);

impl Suspicions {
    /// Adds a suspicion. Returns false if this incarnation is already suspected.
    fn start(&mut self, id: Uuid, timestamp: HlcTimestamp, now: Mono, jitter: u32) -> bool {
        if self.get(id).is_some_and(|suspicion| suspicion.timestamp == timestamp) {
            return false;
        }
        self.0.insert(id, Suspicion { timestamp, since: now, deadline: now, jitter, accusers: Vec::new() });
        true
    }

    /// Adds an accuser to a suspicion, unless the suspicion already has `max` accusers. Returns whether the accuser was
    /// added.
    fn add_accuser(&mut self, id: Uuid, timestamp: HlcTimestamp, by: Uuid, max: usize) -> bool {
        let Some(suspicion) = self.0.get_mut(&id).filter(|suspicion| suspicion.timestamp == timestamp) else {
            return false;
        };
        let new = suspicion.accusers.len() < max && !suspicion.accusers.contains(&by);
        if new {
            suspicion.accusers.push(by);
        }
        new
    }

    pub(crate) fn get(&self, id: Uuid) -> Option<&Suspicion> {
        self.0.get(&id)
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }
}

impl Swim {
    /// Starts the suspicion of a member, unless that incarnation is already suspected. The accusers are taken from
    /// `statement`.
    pub(crate) fn start_suspicion(&mut self, now: Mono, id: Uuid, timestamp: HlcTimestamp, statement: &Statement) {
        // Jitter only lengthens the timeout, so the suspect always gets the full time to refute.
        let jitter = self.rng.random_range(1_000..=1_100);
        if self.suspicions.get(id).is_some_and(|suspicion| suspicion.timestamp != timestamp) {
            // The member refuted the old suspicion with a new incarnation, which is now suspected as well.
            self.end_suspicion(id, true);
        }
        if !self.suspicions.start(id, timestamp, now, jitter) {
            return;
        }
        if let Statement::Suspect { timestamp: accused, by, .. } = statement
            && *accused == timestamp
        {
            self.add_accusers(id, timestamp, by);
        }
        self.schedule_suspicion_timeout(now, id);
        if self.count_possible_confirmers() < SUSPICION_CONFIRMATIONS && self.suspicions.len() <= MAX_RESCHEDULED {
            // The new suspect can no longer confirm other suspicions, so recompute their timeouts.
            let others: Vec<Uuid> = self.suspicions.0.keys().copied().filter(|other| *other != id).collect();
            for other in others {
                self.schedule_suspicion_timeout(now, other);
            }
        }
    }

    /// Handles another report of a suspicion that is already running. If `by` names a new accuser, the timeout is
    /// shortened and the suspicion is gossiped again.
    pub(crate) fn confirm_suspicion(&mut self, now: Mono, id: Uuid, timestamp: HlcTimestamp, by: &[Uuid]) {
        if self.add_accusers(id, timestamp, by) {
            self.schedule_suspicion_timeout(now, id);
            self.queue_update(id);
        }
    }

    /// Adds accusers to a suspicion. Returns whether any of them was new.
    fn add_accusers(&mut self, id: Uuid, timestamp: HlcTimestamp, by: &[Uuid]) -> bool {
        let max = if self.parameters.lifeguard.suspicion { SUSPICION_CONFIRMATIONS + 1 } else { 1 };
        let mut added = false;
        for by in by.iter().filter(|by| **by != id) {
            if self.suspicions.add_accuser(id, timestamp, *by, max) {
                self.accusation_log.record(*by, id, AccusationEvent::Accused);
                added = true;
            }
        }
        added
    }

    /// Returns how many members could still confirm a suspicion, which excludes members that are suspected themselves.
    fn count_possible_confirmers(&self) -> usize {
        self.probe_order.len().saturating_sub(self.suspicions.len())
    }

    /// Sets the timer that declares a suspect failed, based on the current number of accusers. Any earlier timer for
    /// the suspect becomes stale.
    fn schedule_suspicion_timeout(&mut self, now: Mono, id: Uuid) {
        let min = min_suspicion_timeout(
            self.parameters.suspicion_multiplier,
            self.parameters.probe_interval,
            self.live_member_count(),
        );
        let max = min.saturating_mul(SUSPICION_MAX_MULTIPLIER);
        let possible = self.count_possible_confirmers();
        let expected = if self.parameters.lifeguard.suspicion { SUSPICION_CONFIRMATIONS.min(possible) } else { 0 };
        let Some(suspicion) = self.suspicions.0.get_mut(&id) else { return };
        let timeout = suspicion_timeout(min, max, suspicion.confirmations(), expected);
        suspicion.deadline = (suspicion.since + timeout.saturating_mul(suspicion.jitter) / 1_000).max(now);
        let deadline = suspicion.deadline;
        let timestamp = suspicion.timestamp;
        self.timers.set(deadline, Timer::SuspicionEnds { id, timestamp });
    }

    /// Declares a suspect failed if it has not refuted in time.
    pub(crate) fn handle_suspicion_timeout(&mut self, now: Now, due: Mono, id: Uuid, timestamp: HlcTimestamp) {
        let Some(suspicion) = self.suspicions.0.get_mut(&id) else { return };
        if suspicion.timestamp != timestamp || suspicion.deadline > now.mono {
            return;
        }
        if now.mono.saturating_since(due) > self.parameters.probe_interval {
            // This process was suspended and may have missed a refutation, so restart the timeout.
            suspicion.since = now.mono;
            self.schedule_suspicion_timeout(now.mono, id);
            return;
        }
        let removal = Removal { timestamp, reason: RemovalReason::Failed };
        self.apply_statement(now, Statement::Removed { id, removal, age_secs: 0 }, None);
    }

    /// Ends the suspicion of the member `id`, and records in the metrics whether the member refuted it.
    pub(crate) fn end_suspicion(&mut self, id: Uuid, refuted: bool) {
        let Some(suspicion) = self.suspicions.0.remove(&id) else { return };
        let note = if refuted { AccusationEvent::Refuted } else { AccusationEvent::Upheld };
        for by in suspicion.accusers() {
            self.accusation_log.record(*by, id, note);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timeout_grows_with_the_logarithm_of_the_members() {
        let second = Duration::from_secs(1);
        assert_eq!(min_suspicion_timeout(4, second, 3), Duration::from_secs(4));
        assert_eq!(min_suspicion_timeout(4, second, 9), Duration::from_secs(4));
        assert_eq!(min_suspicion_timeout(4, second, 99), Duration::from_secs(8));
    }

    #[test]
    fn each_confirmation_shortens_the_timeout() {
        let min = Duration::from_secs(4);
        let max = Duration::from_secs(24);
        let after = |confirmed| suspicion_timeout(min, max, confirmed, 3);
        assert_eq!(after(0), max);
        assert_eq!(after(1), Duration::from_secs(14), "ln 2 is half of ln 4");
        assert!(after(2) > min && after(2) < after(1));
        assert_eq!(after(3), min);
        assert_eq!(after(9), min);
        assert_eq!(suspicion_timeout(min, max, 0, 0), min, "no member can confirm");
        assert_eq!(suspicion_timeout(max, min, 1, 3), max, "never below the minimum");
    }

    #[test]
    fn a_suspicion_is_about_one_incarnation() {
        let mut suspicions = Suspicions::default();
        let id = Uuid::from_u128(1);
        let old = HlcTimestamp::from_bits(1);
        let new = HlcTimestamp::from_bits(2);
        assert!(suspicions.start(id, old, Mono::ZERO, 1_000));
        assert!(!suspicions.start(id, old, Mono::ZERO, 1_000));
        assert!(suspicions.start(id, new, Mono::ZERO, 1_000));
        assert_eq!(suspicions.get(id).map(|suspicion| suspicion.timestamp), Some(new));
    }

    #[test]
    fn each_accuser_counts_once() {
        let mut suspicions = Suspicions::default();
        let id = Uuid::from_u128(1);
        let timestamp = HlcTimestamp::from_bits(2);
        suspicions.start(id, timestamp, Mono::ZERO, 1_000);
        let mut accuse = |by, timestamp| suspicions.add_accuser(id, timestamp, Uuid::from_u128(by), 3);
        assert!(accuse(2, timestamp));
        assert!(!accuse(2, timestamp));
        assert!(!accuse(3, HlcTimestamp::from_bits(1)), "another incarnation");
        assert!(accuse(3, timestamp) && accuse(4, timestamp));
        assert!(!accuse(5, timestamp), "there are already three");
        let suspicion = suspicions.get(id).expect("it runs");
        assert_eq!(suspicion.confirmations(), 2);
        assert_eq!(suspicion.accusers()[0], Uuid::from_u128(2));
    }
}
