//! Checks that an incarnation never returns after it has ended, and that every incarnation was issued by the member
//! itself.
//!
//! In the SWIM paper (section 4.2), a failed member never returns. Here, it may return with a new incarnation.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use uuid::Uuid;

use super::Checker;
use crate::sim::Observation;
use crate::swim::{Event, HlcTimestamp, Member};

/// Checks that no host sees a member as alive with an incarnation that has already failed or left, or that the member
/// never issued.
#[derive(Debug, Default)]
pub struct NoResurrection {
    /// The latest incarnation that each host saw fail or leave, keyed by host and member id.
    ended: HashMap<(usize, Uuid), HlcTimestamp>,
    /// All timestamps that were persisted.
    started: HashSet<(Uuid, HlcTimestamp)>,
}

impl NoResurrection {
    fn check_incarnation_may_be_alive(&self, host: usize, member: &Member) -> Result<(), String> {
        let id = member.id;
        let timestamp = member.incarnation;
        if self.ended.get(&(host, id)).is_some_and(|ended| timestamp <= *ended) {
            return Err(format!("host {host} saw {id} alive with the ended incarnation {timestamp}"));
        }
        if !self.started.contains(&(id, timestamp)) {
            return Err(format!("host {host} saw {id} alive with incarnation {timestamp}, which was never persisted"));
        }
        Ok(())
    }
}

impl Checker for NoResurrection {
    fn observe(&mut self, _: Duration, observation: &Observation<'_>) -> Result<(), String> {
        match observation {
            Observation::Started { host, .. } => self.ended.retain(|(other, _), _| other != host),
            Observation::Persisted { id, timestamp, .. } => {
                self.started.insert((*id, *timestamp));
            }
            Observation::EventEmitted {
                host,
                event: Event::Joined(member) | Event::Updated(member) | Event::Refuted(member),
            } => {
                return self.check_incarnation_may_be_alive(*host, member);
            }
            Observation::EventEmitted { host, event: Event::Failed(member) | Event::Left(member) } => {
                let ended = self.ended.entry((*host, member.id)).or_default();
                *ended = member.incarnation.max(*ended);
            }
            Observation::EventEmitted { host, event: Event::Forgotten { id } } => {
                self.ended.remove(&(*host, *id));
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
        let mut checker = NoResurrection::default();
        for timestamp in [1, 2] {
            let observation =
                Observation::Persisted { host: 0, id: id(1), timestamp: HlcTimestamp::from_bits(timestamp) };
            assert_eq!(checker.observe(Duration::ZERO, &observation), Ok(()));
        }
        let mut heard = |host, event| heard(&mut checker, host, event);
        assert_eq!(heard(2, Event::Joined(member(1, 1))), Ok(()));
        assert_eq!(heard(2, Event::Failed(member(1, 1))), Ok(()));
        assert_eq!(heard(3, Event::Joined(member(1, 1))), Ok(()), "this observer has not seen it end");
        assert_eq!(heard(2, Event::Joined(member(1, 2))), Ok(()));
        assert_eq!(heard(2, Event::Failed(member(1, 2))), Ok(()));
        assert!(heard(2, Event::Joined(member(1, 2))).is_err(), "it has ended");
        assert!(heard(2, Event::Joined(member(1, 3))).is_err(), "never persisted");
    }
}
