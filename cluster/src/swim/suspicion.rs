//! Suspicions: which members are suspected, and how long they have to refute.
//!
//! Every member that learns of a suspicion runs its own timer. The first whose timer expires declares the suspect
//! failed and tells the others. The time-out starts long and shrinks with each independent accuser: one accuser may
//! itself be the member that is cut off (Lifeguard, section IV-B).
//!
//! ```text
//!   time-out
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

use super::config::{SUSPICION_CONFIRMATIONS, SUSPICION_MAX_MULTIPLIER};
use super::ledger::Note;
use super::lww::{Reason, Removal};
use super::timer::Timer;
use super::wire::Statement;
use super::{Stamp, Swim};
use crate::time::{Mono, Now};

/// When too few members are left to confirm suspicions, the running time-outs are shortened, unless more than this
/// many are running. A member that suspects most of a large cluster is itself the part that was cut off.
const SHORTENED: usize = 64;

/// The shortest time-out: `multiplier * max(1, log10(n + 1)) * interval`. In a larger cluster, a refutation takes
/// longer to arrive.
pub(super) fn min_timeout(multiplier: u32, interval: Duration, members: usize) -> Duration {
    let scale = (members as f64 + 1.0).log10().max(1.0);
    interval.saturating_mul(multiplier).mul_f64(scale)
}

/// The time-out after `confirmed` of `expected` confirmations.
fn timeout(min: Duration, max: Duration, confirmed: usize, expected: usize) -> Duration {
    if confirmed >= expected {
        return min;
    }
    let share = (confirmed as f64 + 1.0).ln() / (expected as f64 + 1.0).ln();
    max.saturating_sub(max.saturating_sub(min).mul_f64(share)).max(min)
}

/// A suspected member.
#[derive(Debug, Clone)]
pub(super) struct Suspicion {
    /// The suspected incarnation.
    pub(super) stamp: Stamp,
    since: Mono,
    deadline: Mono,
    /// Multiplies the time-out, in thousandths, so that members that learnt of the suspicion together do not all
    /// announce the failure.
    jitter: u32,
    accusers: Vec<Uuid>,
}

impl Suspicion {
    /// The accusers, the first one first.
    pub(super) fn accusers(&self) -> &[Uuid] {
        &self.accusers
    }

    /// The number of accusers after the first.
    fn confirmations(&self) -> usize {
        self.accusers.len().saturating_sub(1)
    }
}

/// The suspected members.
#[derive(Debug, Default)]
pub(super) struct Suspicions(BTreeMap<Uuid, Suspicion>);

impl Suspicions {
    /// Adds a suspicion. Returns false if this incarnation is already suspected.
    fn start(&mut self, id: Uuid, stamp: Stamp, now: Mono, jitter: u32) -> bool {
        if self.get(id).is_some_and(|suspicion| suspicion.stamp == stamp) {
            return false;
        }
        self.0.insert(id, Suspicion { stamp, since: now, deadline: now, jitter, accusers: Vec::new() });
        true
    }

    /// Adds an accuser, up to `max`. Returns whether it is new.
    fn accuse(&mut self, id: Uuid, stamp: Stamp, by: Uuid, max: usize) -> bool {
        let Some(suspicion) = self.0.get_mut(&id).filter(|suspicion| suspicion.stamp == stamp) else { return false };
        let new = suspicion.accusers.len() < max && !suspicion.accusers.contains(&by);
        if new {
            suspicion.accusers.push(by);
        }
        new
    }

    pub(super) fn get(&self, id: Uuid) -> Option<&Suspicion> {
        self.0.get(&id)
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }
}

impl Swim {
    /// Starts a suspicion, unless it is already running. `statement` is the reason.
    pub(super) fn start_suspicion(&mut self, now: Mono, id: Uuid, stamp: Stamp, statement: &Statement) {
        // Never shorter than the time-out, so that the suspect has all of it.
        let jitter = self.rng.random_range(1_000..=1_100);
        if self.suspicions.get(id).is_some_and(|suspicion| suspicion.stamp != stamp) {
            // The member refuted the old suspicion with a new incarnation, which is now suspected as well.
            self.end_suspicion(id, true);
        }
        if !self.suspicions.start(id, stamp, now, jitter) {
            return;
        }
        if let Statement::Suspect { stamp: accused, by, .. } = statement
            && *accused == stamp
        {
            self.add_accusers(id, stamp, by);
        }
        self.schedule_failure(now, id);
        if self.possible_confirmations() < SUSPICION_CONFIRMATIONS && self.suspicions.len() <= SHORTENED {
            // This suspect can no longer confirm the other suspicions.
            let others: Vec<Uuid> = self.suspicions.0.keys().copied().filter(|other| *other != id).collect();
            for other in others {
                self.schedule_failure(now, other);
            }
        }
    }

    /// A statement repeats a known suspicion. A new accuser shortens its time-out and is passed on.
    pub(super) fn confirm_suspicion(&mut self, now: Mono, id: Uuid, stamp: Stamp, by: &[Uuid]) {
        if self.add_accusers(id, stamp, by) {
            self.schedule_failure(now, id);
            self.queue_update(id);
        }
    }

    /// Returns whether there was a new one.
    fn add_accusers(&mut self, id: Uuid, stamp: Stamp, by: &[Uuid]) -> bool {
        let max = if self.parameters.lifeguard.suspicion { SUSPICION_CONFIRMATIONS + 1 } else { 1 };
        let mut added = false;
        for by in by.iter().filter(|by| **by != id) {
            if self.suspicions.accuse(id, stamp, *by, max) {
                self.ledger.note(*by, id, Note::Accused);
                added = true;
            }
        }
        added
    }

    /// How many members could still confirm a suspicion: those that are not suspected themselves.
    fn possible_confirmations(&self) -> usize {
        self.roster.len().saturating_sub(self.suspicions.len())
    }

    /// Sets the timer of a suspicion by the accusers that it has now. A timer that was set before becomes stale.
    fn schedule_failure(&mut self, now: Mono, id: Uuid) {
        let min = min_timeout(self.parameters.suspicion_multiplier, self.parameters.probe_interval, self.live());
        let max = min.saturating_mul(SUSPICION_MAX_MULTIPLIER);
        let possible = self.possible_confirmations();
        let expected = if self.parameters.lifeguard.suspicion { SUSPICION_CONFIRMATIONS.min(possible) } else { 0 };
        let Some(suspicion) = self.suspicions.0.get_mut(&id) else { return };
        let timeout = timeout(min, max, suspicion.confirmations(), expected);
        suspicion.deadline = (suspicion.since + timeout.saturating_mul(suspicion.jitter) / 1_000).max(now);
        let deadline = suspicion.deadline;
        let stamp = suspicion.stamp;
        self.timers.set(deadline, Timer::SuspicionEnds { id, stamp });
    }

    /// The suspect did not refute in time: declares it failed.
    pub(super) fn handle_suspicion_timeout(&mut self, now: Now, due: Mono, id: Uuid, stamp: Stamp) {
        let Some(suspicion) = self.suspicions.0.get_mut(&id) else { return };
        if suspicion.stamp != stamp || suspicion.deadline > now.mono {
            return;
        }
        if now.mono.saturating_since(due) > self.parameters.probe_interval {
            // This process was suspended and may have missed a refutation, so the time starts again.
            suspicion.since = now.mono;
            self.schedule_failure(now.mono, id);
            return;
        }
        let removal = Removal { stamp, reason: Reason::Failed };
        self.apply(now, Statement::Removed { id, removal, age_secs: 0 }, None);
    }

    /// Ends a suspicion and notes whether its accusers were right.
    pub(super) fn end_suspicion(&mut self, id: Uuid, refuted: bool) {
        let Some(suspicion) = self.suspicions.0.remove(&id) else { return };
        let note = if refuted { Note::Refuted } else { Note::Upheld };
        for by in suspicion.accusers() {
            self.ledger.note(*by, id, note);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timeout_grows_with_the_logarithm_of_the_members() {
        let second = Duration::from_secs(1);
        assert_eq!(min_timeout(4, second, 3), Duration::from_secs(4));
        assert_eq!(min_timeout(4, second, 9), Duration::from_secs(4));
        assert_eq!(min_timeout(4, second, 99), Duration::from_secs(8));
    }

    #[test]
    fn each_confirmation_shortens_the_timeout() {
        let min = Duration::from_secs(4);
        let max = Duration::from_secs(24);
        let after = |confirmed| timeout(min, max, confirmed, 3);
        assert_eq!(after(0), max);
        assert_eq!(after(1), Duration::from_secs(14), "ln 2 is half of ln 4");
        assert!(after(2) > min && after(2) < after(1));
        assert_eq!(after(3), min);
        assert_eq!(after(9), min);
        assert_eq!(timeout(min, max, 0, 0), min, "no member can confirm");
        assert_eq!(timeout(max, min, 1, 3), max, "never below the minimum");
    }

    #[test]
    fn a_suspicion_is_about_one_incarnation() {
        let mut suspicions = Suspicions::default();
        let id = Uuid::from_u128(1);
        let old = Stamp::from_bits(1);
        let new = Stamp::from_bits(2);
        assert!(suspicions.start(id, old, Mono::ZERO, 1_000));
        assert!(!suspicions.start(id, old, Mono::ZERO, 1_000));
        assert!(suspicions.start(id, new, Mono::ZERO, 1_000));
        assert_eq!(suspicions.get(id).map(|suspicion| suspicion.stamp), Some(new));
    }

    #[test]
    fn each_accuser_counts_once() {
        let mut suspicions = Suspicions::default();
        let id = Uuid::from_u128(1);
        let stamp = Stamp::from_bits(2);
        suspicions.start(id, stamp, Mono::ZERO, 1_000);
        let mut accuse = |by, stamp| suspicions.accuse(id, stamp, Uuid::from_u128(by), 3);
        assert!(accuse(2, stamp));
        assert!(!accuse(2, stamp));
        assert!(!accuse(3, Stamp::from_bits(1)), "another incarnation");
        assert!(accuse(3, stamp) && accuse(4, stamp));
        assert!(!accuse(5, stamp), "there are already three");
        let suspicion = suspicions.get(id).expect("it runs");
        assert_eq!(suspicion.confirmations(), 2);
        assert_eq!(suspicion.accusers()[0], Uuid::from_u128(2));
    }
}
