//! Every suspicion ends within its timeout (SWIM, section 4.2).

use std::collections::BTreeMap;
use std::time::Duration;

use uuid::Uuid;

use super::Checker;
use crate::sim::Observation;
use crate::swim::{Event, Parameters, SUSPICION_MAX_MULTIPLIER};

/// See the module documentation.
#[derive(Debug)]
pub struct SuspicionEnds {
    within: Duration,
    /// The start of each running suspicion, by observer and suspect. If the observer was suspended, the time starts
    /// again.
    running: BTreeMap<(usize, Uuid), Duration>,
}

impl SuspicionEnds {
    /// For clusters of up to 100 members. The bound is twice the longest timeout, because clocks may be slow.
    #[must_use]
    pub const fn new(parameters: Parameters) -> Self {
        let periods = parameters.suspicion_multiplier.saturating_mul(SUSPICION_MAX_MULTIPLIER);
        // The decimal logarithm of a hundred is two.
        Self {
            within: parameters.probe_interval.saturating_mul(periods).saturating_mul(2 * 2),
            running: BTreeMap::new(),
        }
    }

    fn overdue(&self, at: Duration) -> Result<(), String> {
        match self.running.iter().find(|(_, since)| at.saturating_sub(**since) > self.within) {
            Some(((host, id), since)) => Err(format!("host {host} has suspected {id} since {since:?}")),
            None => Ok(()),
        }
    }
}

impl Checker for SuspicionEnds {
    fn note(&mut self, at: Duration, observation: &Observation<'_>) -> Result<(), String> {
        match observation {
            Observation::Ended { host } => self.running.retain(|(other, _), _| other != host),
            Observation::Held { host, held } => {
                for ((other, _), since) in &mut self.running {
                    if other == host {
                        *since = if *held { Duration::MAX } else { at };
                    }
                }
            }
            Observation::Heard { host, event: Event::Suspected(member) } => {
                self.running.insert((*host, member.id), at);
            }
            Observation::Heard {
                host,
                event: Event::Refuted(member) | Event::Failed(member) | Event::Left(member),
            } => {
                let since = self.running.remove(&(*host, member.id));
                if since.is_some_and(|since| at.saturating_sub(since) > self.within) {
                    return Err(format!("host {host} suspected {} from {since:?} until now", member.id));
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn check_quiescent(&mut self, at: Duration) -> Result<(), String> {
        self.overdue(at)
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
        assert_eq!(checker.check_quiescent(Duration::from_secs(1)), Ok(()));
        assert!(checker.check_quiescent(hour).is_err(), "never ended");
        let late = Event::Failed(member(1, 1));
        assert!(checker.note(hour, &Observation::Heard { host: 0, event: &late }).is_err(), "ended late");
        assert_eq!(checker.check_quiescent(hour), Ok(()));
        assert_eq!(heard(&mut checker, 0, Event::Suspected(member(1, 1))), Ok(()));
        assert_eq!(checker.note(Duration::ZERO, &Observation::Held { host: 0, held: true }), Ok(()));
        assert_eq!(checker.check_quiescent(hour), Ok(()), "the observer is suspended");
        assert_eq!(checker.note(hour, &Observation::Held { host: 0, held: false }), Ok(()));
        assert!(checker.check_quiescent(2 * hour).is_err());
    }
}
