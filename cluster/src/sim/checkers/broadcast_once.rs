//! Checks that a process receives each broadcast at most once, never receives its own broadcasts, and never receives a
//! broadcast that was not sent. All broadcasts in a run must have distinct payloads.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;

use super::Checker;
use crate::sim::Observation;
use crate::swim::{Event, Input};

/// Checks that each broadcast is delivered at most once, and only if another member really sent it.
#[derive(Debug, Default)]
pub struct BroadcastOnce {
    member_by_host: HashMap<usize, Uuid>,
    sent: HashSet<(Uuid, Bytes)>,
    heard: HashSet<(usize, Uuid, Bytes)>,
}

impl Checker for BroadcastOnce {
    fn observe(&mut self, _: Duration, observation: &Observation<'_>) -> Result<(), String> {
        match observation {
            Observation::Started { host, id, .. } => {
                self.member_by_host.insert(*host, *id);
                self.heard.retain(|(other, _, _)| other != host);
            }
            Observation::RequestSubmitted { host, input: Input::Broadcast(payload) } => {
                if let Some(id) = self.member_by_host.get(host) {
                    self.sent.insert((*id, payload.clone()));
                }
            }
            Observation::EventEmitted { host, event: Event::Broadcast { from, payload } } => {
                if self.member_by_host.get(host) == Some(from) {
                    return Err(format!("host {host} received its own broadcast {payload:?}"));
                }
                if !self.sent.contains(&(*from, payload.clone())) {
                    return Err(format!("host {host} received {payload:?}, which {from} never sent"));
                }
                if !self.heard.insert((*host, *from, payload.clone())) {
                    return Err(format!("host {host} received {payload:?} from {from} twice"));
                }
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
        let mut checker: BroadcastOnce = of_two_hosts();
        let input = Input::Broadcast(Bytes::from_static(b"hello"));
        let asked = Observation::RequestSubmitted { host: 0, input: &input };
        assert_eq!(checker.observe(Duration::ZERO, &asked), Ok(()));
        let says = |from, text: &'static str| Event::Broadcast {
            from: id(from),
            payload: Bytes::from_static(text.as_bytes()),
        };
        assert!(heard(&mut checker, 0, says(1, "hello")).is_err(), "its own");
        assert!(heard(&mut checker, 1, says(1, "other")).is_err(), "never sent");
        assert_eq!(heard(&mut checker, 1, says(1, "hello")), Ok(()));
        assert!(heard(&mut checker, 1, says(1, "hello")).is_err(), "twice");
        assert_eq!(checker.observe(Duration::ZERO, &started(1, 2)), Ok(()));
        assert_eq!(heard(&mut checker, 1, says(1, "hello")), Ok(()), "after a restart");
    }
}
