//! Checks that after a long fault-free period, the events that each application received match the members' real
//! states.

use std::collections::BTreeMap;
use std::time::Duration;

use uuid::Uuid;

use super::Checker;
use crate::sim::Observation;
use crate::swim::Event;

/// Checks that the last event about each member matches its real state at the end of the run.
#[derive(Debug, Default)]
pub struct FinalStates {
    member_by_host: BTreeMap<usize, Uuid>,
    /// Whether the last event reported a member as alive, keyed by the observing host and the member's id.
    reported: BTreeMap<(usize, Uuid), bool>,
}

impl Checker for FinalStates {
    fn observe(&mut self, _: Duration, observation: &Observation<'_>) -> Result<(), String> {
        match observation {
            Observation::Started { host, id, .. } => {
                self.member_by_host.insert(*host, *id);
            }
            Observation::Ended { host } => {
                self.member_by_host.remove(host);
                self.reported.retain(|(other, _), _| other != host);
            }
            Observation::EventEmitted { host, event: Event::Joined(member) | Event::Refuted(member) } => {
                self.reported.insert((*host, member.id), true);
            }
            Observation::EventEmitted { host, event: Event::Failed(member) | Event::Left(member) } => {
                self.reported.insert((*host, member.id), false);
            }
            _ => {}
        }
        Ok(())
    }

    fn check_after_quiescence(&mut self, _: Duration) -> Result<(), String> {
        for ((host, id), lives) in &self.reported {
            if *lives != self.member_by_host.values().any(|other| other == id) {
                let (is, said) = if *lives { ("down", "is alive") } else { ("alive", "is down") };
                return Err(format!("{id} is {is}, but host {host} was told that it {said}"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::history::*;
    use super::*;

    #[test]
    fn violations_are_detected() {
        let mut checker: FinalStates = of_two_hosts();
        assert_eq!(heard(&mut checker, 0, Event::Joined(member(2, 1))), Ok(()));
        assert_eq!(checker.check_after_quiescence(Duration::ZERO), Ok(()));
        assert_eq!(heard(&mut checker, 0, Event::Failed(member(2, 1))), Ok(()));
        assert!(checker.check_after_quiescence(Duration::ZERO).is_err(), "it is alive");
        assert_eq!(checker.observe(Duration::ZERO, &Observation::Ended { host: 1 }), Ok(()));
        assert_eq!(checker.check_after_quiescence(Duration::ZERO), Ok(()));
        assert_eq!(heard(&mut checker, 0, Event::Joined(member(2, 2))), Ok(()));
        assert!(checker.check_after_quiescence(Duration::ZERO).is_err(), "it is down");
    }
}
