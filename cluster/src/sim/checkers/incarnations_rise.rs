//! Checks that incarnation numbers only increase: a process uses each timestamp once, and no host sees a member return
//! to an earlier timestamp.

use std::collections::HashMap;
use std::time::Duration;

use uuid::Uuid;

use super::Checker;
use crate::sim::Observation;
use crate::swim::{Event, HlcTimestamp};

/// Checks that the incarnation timestamps of each member only increase.
#[derive(Debug, Default)]
pub struct IncarnationsRise {
    /// The last timestamp of each running member, by host.
    own: HashMap<usize, HlcTimestamp>,
    /// The last timestamp that each running host saw for each member, keyed by host and member id.
    seen: HashMap<(usize, Uuid), HlcTimestamp>,
}

impl Checker for IncarnationsRise {
    fn observe(&mut self, _: Duration, observation: &Observation<'_>) -> Result<(), String> {
        match observation {
            Observation::Started { host, .. } => {
                self.own.remove(host);
                self.seen.retain(|(other, _), _| other != host);
            }
            Observation::Persisted { host, timestamp, .. } => {
                let before = self.own.insert(*host, *timestamp);
                if before.is_some_and(|before| *timestamp <= before) {
                    return Err(format!("host {host} persisted {timestamp}, which is not above {before:?}"));
                }
            }
            Observation::EventEmitted {
                host,
                event:
                    Event::Joined(member)
                    | Event::Updated(member)
                    | Event::Suspected(member)
                    | Event::Refuted(member)
                    | Event::Failed(member)
                    | Event::Left(member),
            } => {
                let before = self.seen.insert((*host, member.id), member.incarnation);
                if before.is_some_and(|before| member.incarnation < before) {
                    let id = member.id;
                    let now = member.incarnation;
                    return Err(format!("host {host} saw {id} go back from {before:?} to {now}"));
                }
            }
            Observation::EventEmitted { host, event: Event::Forgotten { id } } => {
                self.seen.remove(&(*host, *id));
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
        let mut checker = IncarnationsRise::default();
        assert_eq!(heard(&mut checker, 0, Event::Joined(member(1, 5))), Ok(()));
        assert_eq!(heard(&mut checker, 0, Event::Suspected(member(1, 5))), Ok(()));
        assert!(heard(&mut checker, 0, Event::Refuted(member(1, 4))).is_err(), "an earlier stamp");
        let persisted =
            |timestamp| Observation::Persisted { host: 0, id: id(1), timestamp: HlcTimestamp::from_bits(timestamp) };
        assert_eq!(checker.observe(Duration::ZERO, &persisted(7)), Ok(()));
        assert!(checker.observe(Duration::ZERO, &persisted(7)).is_err(), "used twice");
        assert_eq!(checker.observe(Duration::ZERO, &started(0, 1)), Ok(()));
        assert_eq!(checker.observe(Duration::ZERO, &persisted(3)), Ok(()), "after a restart with an empty disk");
    }
}
