//! After a long fault-free period, the events that each application received match the members' real states.

use std::collections::BTreeMap;
use std::time::Duration;

use uuid::Uuid;

use super::Checker;
use crate::sim::Observation;
use crate::swim::Event;

/// See the module documentation.
#[derive(Debug, Default)]
pub struct FinalStates {
    runs: BTreeMap<usize, Uuid>,
    /// Whether a member was last reported as alive, by observer and member.
    reported: BTreeMap<(usize, Uuid), bool>,
}

impl Checker for FinalStates {
    fn note(&mut self, _: Duration, observation: &Observation<'_>) -> Result<(), String> {
        match observation {
            Observation::Started { host, id, .. } => {
                self.runs.insert(*host, *id);
            }
            Observation::Ended { host } => {
                self.runs.remove(host);
                self.reported.retain(|(other, _), _| other != host);
            }
            Observation::Heard { host, event: Event::Joined(member) | Event::Refuted(member) } => {
                self.reported.insert((*host, member.id), true);
            }
            Observation::Heard { host, event: Event::Failed(member) | Event::Left(member) } => {
                self.reported.insert((*host, member.id), false);
            }
            _ => {}
        }
        Ok(())
    }

    fn check_quiescent(&mut self, _: Duration) -> Result<(), String> {
        for ((host, id), lives) in &self.reported {
            if *lives != self.runs.values().any(|other| other == id) {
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
        assert_eq!(checker.check_quiescent(Duration::ZERO), Ok(()));
        assert_eq!(heard(&mut checker, 0, Event::Failed(member(2, 1))), Ok(()));
        assert!(checker.check_quiescent(Duration::ZERO).is_err(), "it is alive");
        assert_eq!(checker.note(Duration::ZERO, &Observation::Ended { host: 1 }), Ok(()));
        assert_eq!(checker.check_quiescent(Duration::ZERO), Ok(()));
        assert_eq!(heard(&mut checker, 0, Event::Joined(member(2, 2))), Ok(()));
        assert!(checker.check_quiescent(Duration::ZERO).is_err(), "it is down");
    }
}
