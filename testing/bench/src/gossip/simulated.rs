//! Simulated members, observed in the same way as the real processes.

use std::collections::BTreeSet;
use std::time::Duration;

use muster_cluster::sim::{Latency, Recorder, Sim};
use muster_cluster::swim::Event;
use muster_e2e::gossip::{Detection, EventKind, FalsePositives, Seen, Settings, detection, false_positives, joined};

/// Time for a packet to pass two cables and a switch on one machine, and for its receiver to be scheduled.
const LATENCY: Latency = Latency::Uniform(Duration::from_micros(50), Duration::from_micros(500));

/// Simulated members, all started at once. Each knows the address of the first.
#[derive(Debug)]
pub(super) struct Members {
    sim: Sim<Recorder>,
    count: usize,
}

impl Members {
    /// Starts this many members.
    pub(super) fn start(count: usize, settings: Settings, seed: u64) -> Self {
        let mut sim = Sim::new(settings.parameters(), seed, Recorder::default());
        sim.network.latency = LATENCY;
        for _ in 0..count {
            sim.add_next_host();
        }
        let first = vec![sim.host(0).address];
        (0..count).for_each(|host| sim.start(host, first.clone()));
        Self { sim, count }
    }

    fn seen(&self) -> Vec<Seen> {
        let events = self.sim.observer.events.iter();
        events
            .filter_map(|(at, by, event)| {
                let (what, member) = match event {
                    Event::Joined(member) => (EventKind::Joined, member),
                    Event::Suspected(member) => (EventKind::Suspected, member),
                    Event::Refuted(member) => (EventKind::Refuted, member),
                    Event::Failed(member) => (EventKind::Failed, member),
                    _ => return None,
                };
                let subject = usize::try_from(member.id.as_u128() - 1).ok()?;
                Some(Seen { at: *at, by: *by, what, subject, life: member.incarnation.to_bits() })
            })
            .collect()
    }

    /// Time until all members have seen each other.
    ///
    /// # Panics
    /// When that takes longer than a minute.
    pub(super) fn joined(&mut self) -> Duration {
        for _ in 0..600 {
            self.sim.run(Duration::from_millis(100));
            if let Some(took) = joined(&self.seen(), self.count, Duration::ZERO) {
                return took;
            }
        }
        panic!("the members did not find each other: {:?}", self.sim.check_views_agree());
    }

    /// Kills the last `victims` members at the same time, and returns how each death was detected.
    ///
    /// # Panics
    /// When that takes longer than a minute.
    pub(super) fn kill(&mut self, victims: usize) -> Vec<Detection> {
        // Stop between two protocol periods, so that the kill is not in step with the start.
        self.sim.run(Duration::from_millis(1_037));
        let since = self.sim.time();
        let alive: BTreeSet<usize> = (0..self.count - victims).collect();
        (alive.len()..self.count).for_each(|host| self.sim.crash(host));
        for _ in 0..60 {
            self.sim.run(Duration::from_secs(1));
            let seen = self.seen();
            let all: Option<Vec<_>> =
                (alive.len()..self.count).map(|victim| detection(&seen, victim, since, &alive)).collect();
            if let Some(all) = all {
                return all;
            }
        }
        panic!("not all members detected the death within a minute");
    }

    /// Drops a share of all packets (0 to 1) for `time`, and returns the false accusations.
    pub(super) fn lose(&mut self, loss: f64, time: Duration) -> FalsePositives {
        self.sim.network.loss = loss;
        let since = self.sim.time();
        self.sim.run(time);
        false_positives(&self.seen(), since)
    }
}
