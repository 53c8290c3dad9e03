//! A simulated cluster whose members know each other from the start, and its observer.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::Duration;

use muster_cluster::sim::{Observation, Sim, SimObserver};
use muster_cluster::swim::{Event, Parameters};
use uuid::Uuid;

/// Observes the events about one member, the traffic, and false positives.
#[derive(Debug, Default)]
pub(crate) struct Observer {
    /// The observed member.
    pub(crate) target: Option<Uuid>,
    pub(crate) address: Option<SocketAddr>,
    /// Earlier events are ignored.
    pub(crate) since: Duration,
    /// When the first packet to the target was sent.
    pub(crate) first_probe: Option<Duration>,
    /// When each host first reported the target as joined, suspected and failed.
    pub(crate) joined: HashMap<usize, Duration>,
    pub(crate) suspected: HashMap<usize, Duration>,
    pub(crate) failed: HashMap<usize, Duration>,
    /// When each host received a broadcast.
    pub(crate) learned: HashMap<usize, Duration>,
    /// How often each observer declared each member failed.
    pub(crate) given_up: HashMap<(usize, Uuid), u64>,
    pub(crate) sent: u64,
    pub(crate) bytes: u64,
}

impl SimObserver for Observer {
    fn observe(&mut self, at: Duration, observation: &Observation<'_>) {
        if at < self.since {
            return;
        }
        match observation {
            Observation::Sent { to, bytes, .. } => {
                self.sent += 1;
                self.bytes += bytes.len() as u64;
                if self.address == Some(*to) {
                    self.first_probe.get_or_insert(at);
                }
            }
            Observation::EventEmitted { host, event } => match event {
                Event::Joined(member) if Some(member.id) == self.target => {
                    self.joined.entry(*host).or_insert(at);
                }
                Event::Suspected(member) if Some(member.id) == self.target => {
                    self.suspected.entry(*host).or_insert(at);
                }
                Event::Failed(member) => {
                    *self.given_up.entry((*host, member.id)).or_default() += 1;
                    if Some(member.id) == self.target {
                        self.failed.entry(*host).or_insert(at);
                    }
                }
                Event::Broadcast { .. } => {
                    self.learned.entry(*host).or_insert(at);
                }
                _ => {}
            },
            _ => {}
        }
    }
}

pub(crate) type Group = Sim<Observer>;

/// A cluster of this size, at the beginning of the first period.
pub(crate) fn group(parameters: Parameters, members: usize, seed: u64) -> Group {
    let mut sim = Sim::new(parameters, seed, Observer::default());
    for _ in 0..members {
        sim.add_next_host();
    }
    sim.start_as_cluster();
    sim
}

/// Observes this member from now on.
pub(crate) fn observe(sim: &mut Group, host: usize) {
    let id = sim.host(host).id;
    let address = sim.host(host).address;
    sim.observer = Observer { target: Some(id), address: Some(address), since: sim.time(), ..Observer::default() };
}

/// The times since `from` in `unit`s.
pub(crate) fn after(times: &HashMap<usize, Duration>, from: Duration, unit: Duration) -> Vec<f64> {
    times.values().map(|at| at.saturating_sub(from).as_secs_f64() / unit.as_secs_f64()).collect()
}
