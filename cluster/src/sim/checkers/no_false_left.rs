//! A member is reported as left only if its application asked it to leave.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use uuid::Uuid;

use super::Checker;
use crate::sim::Observation;
use crate::swim::{Event, Input};

/// Checks that a member is reported as left only if it was asked to leave.
#[derive(Debug, Default)]
pub struct NoFalseLeft {
    member_by_host: HashMap<usize, Uuid>,
    left: HashSet<Uuid>,
}

impl Checker for NoFalseLeft {
    fn observe(&mut self, _: Duration, observation: &Observation<'_>) -> Result<(), String> {
        match observation {
            Observation::Started { host, id, .. } => {
                self.member_by_host.insert(*host, *id);
            }
            Observation::RequestSubmitted { host, input: Input::Leave } => {
                self.left.extend(self.member_by_host.get(host));
            }
            Observation::EventEmitted { host, event: Event::Left(member) } if !self.left.contains(&member.id) => {
                return Err(format!("host {host} reported that {} left, but it never asked to leave", member.id));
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
        let leave = Observation::RequestSubmitted { host: 0, input: &Input::Leave };
        assert_eq!(checker.observe(Duration::ZERO, &leave), Ok(()));
        assert_eq!(heard(&mut checker, 1, Event::Left(member(1, 1))), Ok(()));
        assert!(heard(&mut checker, 0, Event::Left(member(2, 1))).is_err());
    }
}
