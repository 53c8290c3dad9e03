//! An incarnation that ended does not return, and only a member itself can start an incarnation of itself.
//!
//! In SWIM, section 4.2, a failed member never returns. Here, it can start a new incarnation.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use uuid::Uuid;

use super::Checker;
use crate::sim::Observation;
use crate::swim::{Event, HlcTimestamp, Member};

/// See the module documentation.
#[derive(Debug, Default)]
pub struct NoResurrection {
    /// The latest incarnation that each observer saw end, by observer and member.
    ended: HashMap<(usize, Uuid), HlcTimestamp>,
    /// All timestamps that were persisted.
    started: HashSet<(Uuid, HlcTimestamp)>,
}

impl NoResurrection {
    fn check_alive(&self, host: usize, member: &Member) -> Result<(), String> {
        let id = member.id;
        let timestamp = member.incarnation;
        if self.ended.get(&(host, id)).is_some_and(|ended| timestamp <= *ended) {
            return Err(format!("host {host} saw {id} return at {timestamp}"));
        }
        if !self.started.contains(&(id, timestamp)) {
            return Err(format!("host {host} saw {id} alive at {timestamp}, which it never used"));
        }
        Ok(())
    }
}

impl Checker for NoResurrection {
    fn note(&mut self, _: Duration, observation: &Observation<'_>) -> Result<(), String> {
        match observation {
            Observation::Started { host, .. } => self.ended.retain(|(other, _), _| other != host),
            Observation::Persisted { id, timestamp, .. } => {
                self.started.insert((*id, *timestamp));
            }
            Observation::Heard {
                host,
                event: Event::Joined(member) | Event::Updated(member) | Event::Refuted(member),
            } => {
                return self.check_alive(*host, member);
            }
            Observation::Heard { host, event: Event::Failed(member) | Event::Left(member) } => {
                let ended = self.ended.entry((*host, member.id)).or_default();
                *ended = member.incarnation.max(*ended);
            }
            Observation::Heard { host, event: Event::Forgotten { id } } => {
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
            assert_eq!(checker.note(Duration::ZERO, &observation), Ok(()));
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
