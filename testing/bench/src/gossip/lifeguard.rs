//! The experiment of A. Dadgar, J. Phillips, J. Currey, "Lifeguard: Local Health Awareness for More Accurate Failure
//! Detection", 2018, section V: temporarily slow members, with each part of Lifeguard. The experiment of section II
//! is in `exhaustion.rs`.

use std::collections::HashSet;
use std::time::Duration;

use muster_cluster::sim::{Latency, TimeSlices};
use muster_cluster::swim::{Lifeguard, Parameters};
use rand::seq::SliceRandom;
use uuid::Uuid;

use super::group::{Observer, group};
use crate::options::Options;
use crate::report::Section;

/// The paper's settings of memberlist.
fn settings(lifeguard: Lifeguard) -> Parameters {
    Parameters {
        probe_interval: Duration::from_secs(1),
        probe_timeout: Duration::from_millis(500),
        probe_timeout_min: Duration::from_millis(500),
        indirect_probes: 3,
        suspicion_multiplier: 5,
        gossip_interval: Duration::from_millis(200),
        gossip_fanout: 3,
        lifeguard,
        ..Parameters::LAN
    }
}

/// The number of plain SWIM's false positives at healthy members that makes a comparison meaningful.
pub(crate) const ENOUGH: u64 = 100;

const PLAIN: Lifeguard = Lifeguard::NONE;

/// The number of the first variant with all parts of Lifeguard.
pub(crate) const COMPLETE: usize = 4;

/// The compared variants with the figures of the paper's tables VI and VII: false positives at all members and at
/// healthy ones, and messages, in per cent of SWIM's.
pub(crate) fn variants() -> [(&'static str, Parameters, &'static str); 7] {
    let part = |lifeguard| settings(lifeguard);
    [
        ("plain SWIM", part(PLAIN), "100 / 100 / 100"),
        ("LHA-Probe alone", part(Lifeguard { probe: true, ..PLAIN }), "-"),
        ("LHA-Suspicion alone", part(Lifeguard { suspicion: true, ..PLAIN }), "-"),
        ("Buddy System alone", part(Lifeguard { buddy: true, ..PLAIN }), "-"),
        ("Lifeguard as in the paper", part(Lifeguard { lateness: false, ..Lifeguard::ALL }), "1.53 / 1.89 / 110.6"),
        ("with our signal of late timers", part(Lifeguard::ALL), "-"),
        ("preset `lan` as shipped", Parameters::LAN, "-"),
    ]
}

/// The results of one variant.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Count {
    /// How often healthy members were declared failed: by all members, and by healthy ones.
    pub(crate) wrong: u64,
    pub(crate) wrong_at_healthy: u64,
    pub(crate) sent: u64,
    pub(crate) bytes: u64,
    steps: u64,
}

impl Count {
    pub(crate) fn add(&mut self, other: Self) {
        self.wrong += other.wrong;
        self.wrong_at_healthy += other.wrong_at_healthy;
        self.sent += other.sent;
        self.bytes += other.bytes;
        self.steps += other.steps;
    }
}

/// An experiment with slow members.
pub(crate) struct Experiment {
    pub(crate) members: usize,
    pub(crate) slow: usize,
    pub(crate) slices: TimeSlices,
    pub(crate) length: Duration,
}

pub(crate) fn measure(options: &Options) -> Section {
    let mut section = Section::new("Lifeguard, section V: slow members");
    section.note(
        "The paper's settings: periods of 1 s, a time-out of 500 ms, three relays, suspicion α = 5 and β = 6, three \
         confirmations, gossip to three members every 200 ms. A false positive is a healthy member that another \
         member declares failed. In brackets: per cent of plain SWIM's. Plain SWIM is Muster without any part of \
         Lifeguard. All variants use stream probes. The paper has no figures for the single parts.",
    );
    slow_members(options, &mut section);
    section
}

fn slow_members(options: &Options, section: &mut Section) {
    let ms = Duration::from_millis;
    let slow: &[usize] = if options.quick { &[2] } else { &[4, 16, 32] };
    let lengths: &[u64] = if options.quick { &[16_384] } else { &[8_192, 32_768] };
    let members = if options.quick { 16 } else { 128 };
    let duration = options.duration(120);
    let pauses = [16, 1_024];
    let mut faults = Vec::new();
    for slow in slow {
        for length in lengths {
            for pause in pauses {
                let slices = TimeSlices {
                    run: Latency::Fixed(ms(pause)),
                    wait: Latency::Fixed(ms(*length)),
                    mute: true,
                    work: Duration::ZERO,
                };
                faults.push(Experiment { members, slow: *slow, slices, length: duration });
            }
        }
    }
    section.note(format!(
        "**Slow members** (the interval experiment): {slow:?} of {members} members alternately neither send nor \
         receive for {lengths:?} ms and work normally for {pauses:?} ms, all at the same time, for {duration:?}. \
         Their timers continue. There are {} combinations with {} run each. The paper has up to nine values for \
         each of the three numbers.",
        faults.len(),
        options.rounds(1)
    ));
    compare(options, section, &faults, options.rounds(1));
}

fn compare(options: &Options, section: &mut Section, faults: &[Experiment], runs: u64) {
    let mut rows = Vec::new();
    let mut plain = Count::default();
    for (number, (name, parameters, paper)) in variants().into_iter().enumerate() {
        let mut count = Count::default();
        for experiment in faults {
            for run in 0..runs {
                count.add(run_experiment(parameters, experiment, options.seed + run));
            }
        }
        if number == 0 {
            plain = count;
        }
        let wrong = share(count.wrong, plain.wrong);
        let healthy = share(count.wrong_at_healthy, plain.wrong_at_healthy);
        let sent = share(count.sent, plain.sent);
        let bytes = share(count.bytes, plain.bytes);
        rows.push(vec![
            name.to_owned(),
            format!("{} ({wrong:.2})", count.wrong),
            format!("{} ({healthy:.2})", count.wrong_at_healthy),
            format!("{sent:.1}"),
            format!("{bytes:.1}"),
            paper.to_owned(),
        ]);
        eprintln!("lifeguard: {name} done, {} steps", count.steps);
        if number >= COMPLETE {
            check(section, name, &count, &plain);
        }
    }
    let head = [
        "",
        "false positives (%)",
        "at healthy members (%)",
        "messages %",
        "bytes %",
        "paper: FP / at healthy / messages, %",
    ];
    section.table(&head, &rows);
}

/// Compares a complete Lifeguard with plain SWIM.
pub(crate) fn check(section: &mut Section, name: &str, count: &Count, plain: &Count) {
    // With few false positives of plain SWIM, the shares are meaningless.
    if plain.wrong_at_healthy < ENOUGH {
        return;
    }
    let healthy = share(count.wrong_at_healthy, plain.wrong_at_healthy);
    let sent = share(count.sent, plain.sent);
    section.check(
        healthy <= 1.5 && sent <= 110.0,
        format!(
            "{name}: at most 1.5 % of plain SWIM's false positives at healthy members, and at most 110 % of its \
             messages: {healthy:.2} % for {sent:.1} %"
        ),
    );
}

pub(crate) fn share(of: u64, all: u64) -> f64 {
    100.0 * of as f64 / all.max(1) as f64
}

pub(crate) fn run_experiment(parameters: Parameters, experiment: &Experiment, seed: u64) -> Count {
    let mut sim = group(parameters, experiment.members, seed);
    sim.run(Duration::from_secs(15));
    let mut hosts: Vec<usize> = (0..experiment.members).collect();
    hosts.shuffle(sim.rng());
    let slow: HashSet<usize> = hosts.into_iter().take(experiment.slow).collect();
    sim.observer = Observer { since: sim.time(), ..Observer::default() };
    let mut ordered: Vec<usize> = slow.iter().copied().collect();
    ordered.sort_unstable();
    for host in &ordered {
        sim.set_time_slices(*host, Some(experiment.slices));
    }
    sim.run(experiment.length);
    let sick: HashSet<Uuid> = slow.iter().map(|host| sim.host(*host).id).collect();
    let mut count =
        Count { sent: sim.observer.sent, bytes: sim.observer.bytes, steps: sim.step_count(), ..Count::default() };
    for ((observer, accused), times) in &sim.observer.given_up {
        if !sick.contains(accused) {
            count.wrong += times;
            count.wrong_at_healthy += if slow.contains(observer) { 0 } else { *times };
        }
    }
    count
}
