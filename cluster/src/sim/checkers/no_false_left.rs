//! A member is reported as left only if its application asked it to leave.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use uuid::Uuid;

use super::Checker;
use crate::sim::Observation;
use crate::swim::{Event, Input};

/// See the module documentation.
#[derive(Debug, Default)]
pub struct NoFalseLeft {
    runs: HashMap<usize, Uuid>,
    left: HashSet<Uuid>,
}

impl Checker for NoFalseLeft {
    fn note(&mut self, _: Duration, observation: &Observation<'_>) -> Result<(), String> {
        match observation {
            Observation::Started { host, id, .. } => {
                self.runs.insert(*host, *id);
            }
            Observation::Asked { host, input: Input::Leave } => {
                self.left.extend(self.runs.get(host));
            }
            Observation::Heard { host, event: Event::Left(member) } if !self.left.contains(&member.id) => {
                return Err(format!("host {host} heard that {} left, which it never did", member.id));
            }
            _ => {}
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
        let mut checker: NoFalseLeft = of_two_hosts();
        let leave = Observation::Asked { host: 0, input: &Input::Leave };
        assert_eq!(checker.note(Duration::ZERO, &leave), Ok(()));
        assert_eq!(heard(&mut checker, 1, Event::Left(member(1, 1))), Ok(()));
        assert!(heard(&mut checker, 0, Event::Left(member(2, 1))).is_err());
    }
}
