//! Processes that are suspended, cut off from their sockets, or slowed down by an overloaded machine.

use std::time::Duration;

use super::Sim;
use super::network::{Latency, nanos};
use super::perform::Due;
use super::watch::{Observation, Watch};
use crate::swim::Input;

/// Why a process does not handle inputs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Hold {
    /// The process is not held.
    None,
    /// It is suspended.
    Stopped,
    /// Its packets are delayed, but its timers continue, as in the experiments of the Lifeguard paper.
    Mute,
    /// It is busy with another input.
    Busy,
}

/// A schedule for a process on an overloaded machine.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Slices {
    /// The length of a time slice.
    pub run: Latency,
    /// The time between two slices.
    pub wait: Latency,
    /// Whether only packets are delayed between two slices, while timers continue.
    pub mute: bool,
    /// The processor time for each input. With zero, the process handles all waiting inputs in one slice. An input
    /// that has begun is finished in the same slice.
    pub work: Duration,
}

impl<W: Watch> Sim<W> {
    pub(super) fn next_slice(&mut self, host: usize, plan: u64) {
        let machine = &mut self.hosts[host];
        let Some(slices) = machine.slices else { return };
        if machine.plan != plan || !machine.is_up() {
            return;
        }
        let (hold, length) = match machine.hold {
            Hold::None | Hold::Busy if slices.mute => (Hold::Mute, slices.wait),
            Hold::None | Hold::Busy => (Hold::Stopped, slices.wait),
            Hold::Stopped | Hold::Mute => (Hold::None, slices.run),
        };
        machine.plan += 1;
        let plan = machine.plan;
        self.hold(host, hold);
        let at = self.time + nanos(length.draw(&mut self.rng)).max(1);
        self.queue.put(at, Due::Slice { host, plan });
    }

    pub(super) fn hold(&mut self, host: usize, hold: Hold) {
        let machine = &mut self.hosts[host];
        if !machine.is_up() || machine.hold == hold {
            return;
        }
        machine.hold = hold;
        let held = hold != Hold::None;
        debug_assert_ne!(hold, Hold::Busy, "set by `work` only");
        self.watch.note(Duration::from_nanos(self.time), &Observation::Held { host, held });
        if held {
            return;
        }
        let machine = &mut self.hosts[host];
        for output in std::mem::take(&mut machine.outbox) {
            self.perform(host, output);
        }
        if self.hosts[host].slices.is_some_and(|slices| !slices.work.is_zero()) {
            self.work_on(host);
            return;
        }
        let start = self.hosts[host].starts;
        let mut waiting = std::mem::take(&mut self.hosts[host].inbox);
        self.hosts[host].unread = 0;
        for input in waiting.drain(..) {
            if self.hosts[host].starts == start {
                self.hand_in(host, input);
            }
        }
        if std::mem::take(&mut self.hosts[host].overslept) {
            self.hand_in(host, Input::Tick);
        }
    }

    /// A free process handles an input, which may keep it busy for a while.
    pub(super) fn work(&mut self, host: usize, input: Input) {
        let machine = &mut self.hosts[host];
        let work = machine.slices.map_or(0, |slices| nanos(slices.work));
        if work > 0 && machine.hold == Hold::None {
            machine.hold = Hold::Busy;
            let plan = machine.plan;
            self.queue.put(self.time + work, Due::Worked { host, plan });
        }
        self.hand_in(host, input);
    }

    /// Handles the oldest waiting input. This also handles expired timers, because the core checks them after every
    /// input.
    pub(super) fn work_on(&mut self, host: usize) {
        let machine = &mut self.hosts[host];
        machine.hold = Hold::None;
        let overslept = std::mem::take(&mut machine.overslept);
        if let Some(input) = machine.inbox.pop_front() {
            machine.unread -= usize::from(matches!(input, Input::Datagram { .. }));
            self.work(host, input);
        } else if overslept {
            self.work(host, Input::Tick);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::Record;
    use crate::swim::{Event, Parameters};

    const MS: Duration = Duration::from_millis(1);

    /// When a slow process receives each of 40 messages that were sent at once.
    fn heard(work: Duration, mute: bool) -> Vec<Duration> {
        let mut sim = Sim::new(Parameters::LAN, 7, Record::default());
        let other = sim.add_next();
        let busy = sim.add_next();
        sim.start_as_cluster();
        sim.run(100 * MS);
        sim.set_slices(busy, Some(Slices { run: Latency::Fixed(4 * MS), wait: Latency::Fixed(96 * MS), mute, work }));
        let to = sim.host(busy).id;
        let begun = sim.time();
        for number in 0..40_u8 {
            let message = Input::Message { to, payload: vec![number].into() };
            assert!(sim.ask(other, message).is_ok());
        }
        sim.run(3_000 * MS);
        let of = |(at, host, event): &(Duration, usize, Event)| {
            (*host == busy && matches!(event, Event::Message { .. })).then(|| *at - begun)
        };
        sim.watch.events.iter().filter_map(of).collect()
    }

    #[test]
    fn inputs_without_cost_fit_into_one_slice() {
        let heard = heard(Duration::ZERO, false);
        assert_eq!((heard.len(), heard[0], heard[39]), (40, 96 * MS, 96 * MS));
    }

    #[test]
    fn inputs_with_cost_take_several_slices() {
        for mute in [false, true] {
            let heard = heard(MS, mute);
            assert_eq!(heard.len(), 40, "some were lost");
            for slice in 1..=10 {
                let begin = slice * 100 * MS - 4 * MS;
                let in_slice = heard.iter().filter(|at| **at >= begin && **at < begin + 4 * MS).count();
                assert!(in_slice <= 4, "{in_slice} in slice {slice}");
            }
            assert!(heard.iter().all(|at| (at.as_millis() + 4) % 100 < 4), "received between two slices: {heard:?}");
            // Probes and acks took some of its time.
            assert!(heard[39] > 996 * MS, "{:?}", heard[39]);
        }
    }

    #[test]
    fn timers_continue_while_packets_are_delayed() {
        for (mute, probed) in [(true, true), (false, false)] {
            let mut sim = Sim::new(Parameters::LAN, 7, Record::default());
            let other = sim.add_next();
            let busy = sim.add_next();
            sim.start_as_cluster();
            let wait = Latency::Fixed(60_000 * MS);
            sim.set_slices(busy, Some(Slices { run: Latency::Fixed(4 * MS), wait, mute, work: MS }));
            sim.run(30_000 * MS);
            let accused = |(_, host, event): &(Duration, usize, Event)| {
                *host == busy && matches!(event, Event::Suspected(member) if member.id == sim.host(other).id)
            };
            assert_eq!(sim.watch.events.iter().any(accused), probed);
        }
    }
}
