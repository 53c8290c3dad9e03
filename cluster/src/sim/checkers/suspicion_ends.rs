//! Every suspicion ends within its timeout (SWIM, section 4.2).

use std::collections::BTreeMap;
use std::time::Duration;

use uuid::Uuid;

use super::Checker;
use crate::sim::Observation;
use crate::swim::{Event, Parameters, SUSPICION_MAX_MULTIPLIER};

/// Checks that every suspicion ends in a refutation, a failure or a leave within its timeout.
#[derive(Debug)]
pub struct SuspicionEnds {
    within: Duration,
    /// The start time of each running suspicion, keyed by the observing host and the suspect. The time is reset when a
    /// stalled host resumes.
    running: BTreeMap<(usize, Uuid), Duration>,
}

impl SuspicionEnds {
    /// Creates a checker for clusters of up to 100 members. It allows twice the longest suspicion timeout, because
    /// simulated clocks may run slow.
    #[must_use]
    pub const fn new(parameters: Parameters) -> Self {
        let periods = parameters.suspicion_multiplier.saturating_mul(SUSPICION_MAX_MULTIPLIER);
        // Multiply by 2 because the timeout scales with log10 of the cluster size (up to 100), and by 2 again to allow
        // for slow clocks.
        Self {
            within: parameters.probe_interval.saturating_mul(periods).saturating_mul(2 * 2),
            running: BTreeMap::new(),
        }
    }

    fn check_no_suspicion_overdue(&self, at: Duration) -> Result<(), String> {
        match self.running.iter().find(|(_, since)| at.saturating_sub(**since) > self.within) {
            Some(((host, id), since)) => Err(format!("host {host} suspected {id} for too long, since {since:?}")),
            None => Ok(()),
        }
    }
}

impl Checker for SuspicionEnds {
    fn observe(&mut self, at: Duration, observation: &Observation<'_>) -> Result<(), String> {
        match observation {
            Observation::Ended { host } => self.running.retain(|(other, _), _| other != host),
            Observation::StallChanged { host, held } => {
                for ((other, _), since) in &mut self.running {
                    if other == host {
                        *since = if *held { Duration::MAX } else { at };
                    }
                }
            }
            Observation::EventEmitted { host, event: Event::Suspected(member) } => {
                self.running.insert((*host, member.id), at);
            }
            Observation::EventEmitted {
                host,
                event: Event::Refuted(member) | Event::Failed(member) | Event::Left(member),
            } => {
                let since = self.running.remove(&(*host, member.id));
                if since.is_some_and(|since| at.saturating_sub(since) > self.within) {
                    return Err(format!("host {host} suspected {} for too long, since {since:?}", member.id));
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn check_after_quiescence(&mut self, at: Duration) -> Result<(), String> {
        self.check_no_suspicion_overdue(at)
    }
}

#[cfg(test)]
mod tests {
    use super::super::history::*;
    use super::*;

    #[test]
    fn violations_are_detected() {
        let mut checker = SuspicionEnds::new(Parameters::LAN);
        let hour = Duration::from_secs(3_600);
        assert_eq!(heard(&mut checker, 0, Event::Suspected(member(1, 1))), Ok(()));
        assert_eq!(checker.check_after_quiescence(Duration::from_secs(1)), Ok(()));
        assert!(checker.check_after_quiescence(hour).is_err(), "never ended");
        let late = Event::Failed(member(1, 1));
        assert!(checker.observe(hour, &Observation::EventEmitted { host: 0, event: &late }).is_err(), "ended late");
        assert_eq!(checker.check_after_quiescence(hour), Ok(()));
        assert_eq!(heard(&mut checker, 0, Event::Suspected(member(1, 1))), Ok(()));
        assert_eq!(checker.observe(Duration::ZERO, &Observation::StallChanged { host: 0, held: true }), Ok(()));
        assert_eq!(checker.check_after_quiescence(hour), Ok(()), "the observer is suspended");
        assert_eq!(checker.observe(hour, &Observation::StallChanged { host: 0, held: false }), Ok(()));
        assert!(checker.check_after_quiescence(2 * hour).is_err());
    }
}
