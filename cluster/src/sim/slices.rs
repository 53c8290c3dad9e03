//! Processes that are suspended, cut off from their sockets, or slowed down by an overloaded machine.

use std::time::Duration;

use super::Sim;
use super::network::{Latency, duration_to_nanos};
use super::perform::ScheduledEvent;
use super::watch::{Observation, SimObserver};
use crate::swim::Input;

/// Whether a process can handle inputs, and if not, why.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProcessState {
    /// The process handles inputs normally.
    Running,
    /// The process is suspended, as if by SIGSTOP.
    Stopped,
    /// The process's packets are delayed, but its timers keep running, as in the experiments of the Lifeguard paper.
    Mute,
    /// The process is still busy with the previous input.
    Busy,
}

/// The CPU schedule of a process on an overloaded machine.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct TimeSlices {
    /// The length of a time slice.
    pub run: Latency,
    /// The time between two slices.
    pub wait: Latency,
    /// If true, the process is not fully suspended between slices: its packets are delayed, but its timers keep
    /// running.
    pub mute: bool,
    /// The CPU time that each input takes. If this is zero, the process handles all waiting inputs in one slice. An
    /// input is never split across slices.
    pub work: Duration,
}

impl<W: SimObserver> Sim<W> {
    pub(super) fn advance_time_slice(&mut self, host: usize, plan: u64) {
        let machine = &mut self.hosts[host];
        let Some(slices) = machine.slices else { return };
        if machine.schedule_generation != plan || !machine.is_up() {
            return;
        }
        let (hold, length) = match machine.process_state {
            ProcessState::Running | ProcessState::Busy if slices.mute => (ProcessState::Mute, slices.wait),
            ProcessState::Running | ProcessState::Busy => (ProcessState::Stopped, slices.wait),
            ProcessState::Stopped | ProcessState::Mute => (ProcessState::Running, slices.run),
        };
        machine.schedule_generation += 1;
        let plan = machine.schedule_generation;
        self.set_process_state(host, hold);
        let at = self.time + duration_to_nanos(length.sample(&mut self.rng)).max(1);
        self.queue.schedule(at, ScheduledEvent::Slice { host, plan });
    }

    pub(super) fn set_process_state(&mut self, host: usize, hold: ProcessState) {
        let machine = &mut self.hosts[host];
        if !machine.is_up() || machine.process_state == hold {
            return;
        }
        machine.process_state = hold;
        let held = hold != ProcessState::Running;
        debug_assert_ne!(hold, ProcessState::Busy, "only `process_input` may mark a process as busy");
        self.observer.observe(Duration::from_nanos(self.time), &Observation::StallChanged { host, held });
        if held {
            return;
        }
        let machine = &mut self.hosts[host];
        for output in std::mem::take(&mut machine.outbox) {
            self.execute_output(host, output);
        }
        if self.hosts[host].slices.is_some_and(|slices| !slices.work.is_zero()) {
            self.process_next_queued_input(host);
            return;
        }
        let start = self.hosts[host].starts;
        let mut waiting = std::mem::take(&mut self.hosts[host].inbox);
        self.hosts[host].unread = 0;
        for input in waiting.drain(..) {
            if self.hosts[host].starts == start {
                self.feed_external_input(host, input);
            }
        }
        if std::mem::take(&mut self.hosts[host].missed_timer) {
            self.feed_external_input(host, Input::Tick);
        }
    }

    /// Lets an idle process handle an input, and marks the process as busy for the configured CPU time.
    pub(super) fn process_input(&mut self, host: usize, input: Input) {
        let machine = &mut self.hosts[host];
        let work = machine.slices.map_or(0, |slices| duration_to_nanos(slices.work));
        if work > 0 && machine.process_state == ProcessState::Running {
            machine.process_state = ProcessState::Busy;
            let plan = machine.schedule_generation;
            self.queue.schedule(self.time + work, ScheduledEvent::InputProcessed { host, plan });
        }
        self.feed_external_input(host, input);
    }

    /// Handles the oldest waiting input. This also handles expired timers, because the state machine checks them after
    /// every input.
    pub(super) fn process_next_queued_input(&mut self, host: usize) {
        let machine = &mut self.hosts[host];
        machine.process_state = ProcessState::Running;
        let overslept = std::mem::take(&mut machine.missed_timer);
        if let Some(input) = machine.inbox.pop_front() {
            machine.unread -= usize::from(matches!(input, Input::Datagram { .. }));
            self.process_input(host, input);
        } else if overslept {
            self.process_input(host, Input::Tick);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::Recorder;
    use crate::swim::{Event, Parameters};

    const MS: Duration = Duration::from_millis(1);

    /// When a slow process receives each of 40 messages that were sent at once.
    fn heard(work: Duration, mute: bool) -> Vec<Duration> {
        let mut sim = Sim::new(Parameters::LAN, 7, Recorder::default());
        let other = sim.add_next_host();
        let busy = sim.add_next_host();
        sim.start_as_cluster();
        sim.run(100 * MS);
        sim.set_time_slices(
            busy,
            Some(TimeSlices { run: Latency::Fixed(4 * MS), wait: Latency::Fixed(96 * MS), mute, work }),
        );
        let to = sim.host(busy).id;
        let begun = sim.time();
        for number in 0..40_u8 {
            let message = Input::Message { to, payload: vec![number].into() };
            assert!(sim.submit_request(other, message).is_ok());
        }
        sim.run(3_000 * MS);
        let of = |(at, host, event): &(Duration, usize, Event)| {
            (*host == busy && matches!(event, Event::Message { .. })).then(|| *at - begun)
        };
        sim.observer.events.iter().filter_map(of).collect()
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
            let mut sim = Sim::new(Parameters::LAN, 7, Recorder::default());
            let other = sim.add_next_host();
            let busy = sim.add_next_host();
            sim.start_as_cluster();
            let wait = Latency::Fixed(60_000 * MS);
            sim.set_time_slices(busy, Some(TimeSlices { run: Latency::Fixed(4 * MS), wait, mute, work: MS }));
            sim.run(30_000 * MS);
            let accused = |(_, host, event): &(Duration, usize, Event)| {
                *host == busy && matches!(event, Event::Suspected(member) if member.id == sim.host(other).id)
            };
            assert_eq!(sim.observer.events.iter().any(accused), probed);
        }
    }
}
