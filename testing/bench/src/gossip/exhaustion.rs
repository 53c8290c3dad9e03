//! The experiment of the Lifeguard paper's section II: members on overloaded processors.
//!
//! The authors used 100 virtual machines with one core, and ran `stress` with many processes beside some of the
//! members. Here, such a member gets short time slices and waits for the slices of the other processes in between.
//! Each packet takes processor time, so the member handles only a few in a slice. When its socket is full, further
//! packets are lost.

use std::time::Duration;

use muster_cluster::sim::{Latency, TimeSlices};

use super::lifeguard::{COMPLETE, Count, ENOUGH, Experiment, check, run_experiment, share, variants};
use crate::options::Options;
use crate::report::Section;

/// The time slice of Linux with 250 ticks a second.
const SLICE: Duration = Duration::from_millis(4);

/// The number of other processes that use the processor.
const OTHERS: u32 = 128;

/// The processor time for a packet with a cold cache, with a log line and the response.
const WORK: Duration = Duration::from_millis(1);

/// The variation of the waiting times, because other virtual machines use the same host: the 99th percentile is 18
/// times the median.
const SIGMA: f64 = 1.25;

/// The length of a run.
const SECONDS: u64 = 300;

/// A model of an overloaded member.
#[derive(Clone, Copy)]
struct Model {
    title: &'static str,
    description: &'static str,
    slices: TimeSlices,
}

fn models() -> [Model; 2] {
    let slices = TimeSlices {
        run: Latency::Fixed(SLICE),
        wait: Latency::LogNormal { median: OTHERS * SLICE, sigma: SIGMA },
        mute: true,
        work: WORK,
    };
    [
        Model {
            title: "Only packets wait",
            description: "timers run in a thread of their own that needs little time, so the system schedules it at \
             once. This is the paper's model of slow processing",
            slices,
        },
        Model {
            title: "Packets and timers wait",
            description: "as in a program with one thread, for example Muster's driver",
            slices: TimeSlices { mute: false, ..slices },
        },
    ]
}

pub(crate) fn measure(options: &Options) -> Section {
    let mut section = Section::new("Lifeguard, section II: exhausted processors");
    let slow: &[usize] = if options.quick { &[4] } else { &[1, 4, 16] };
    let runs = options.rounds(2);
    section.note(format!(
        "{slow:?} of 100 members have an overloaded processor for {} s, with {runs} runs each. Settings and false \
         positives are as in `gossip/lifeguard`. \
         The authors ran `stress` on some of 100 virtual machines with one core. In this \
         model, {OTHERS} other processes take turns with slices of {} ms. So an overloaded member runs for {} ms \
         and then waits for about {} ms (log-normal, σ = {SIGMA}, sometimes for many seconds). Each packet takes {} \
         ms of its time, so it typically handles eight packets a second. Its socket holds 256, and further ones are \
         lost.",
        options.duration(SECONDS).as_secs(),
        SLICE.as_millis(),
        SLICE.as_millis(),
        (OTHERS * SLICE).as_millis(),
        WORK.as_millis(),
    ));
    section.note(
        "In the paper's figure 1, one overloaded member causes some false positives with plain SWIM, and four cause \
         hundreds at healthy members. The variation of the waiting times was chosen so that plain SWIM behaves like \
         this in the first model. No value was chosen by the results of Lifeguard.",
    );
    for model in models() {
        compare(options, &mut section, model, slow, runs);
    }
    let plain = &variants()[0].1;
    let idle = TimeSlices { work: Duration::ZERO, ..models()[1].slices };
    let slow = slow[slow.len() - 1];
    let mut count = Count::default();
    for run in 0..runs {
        count.add(run_experiment(*plain, &experiment(options, slow, idle), options.seed + run));
    }
    section.note(format!(
        "For comparison: if packets took no processor time, plain SWIM with {slow} overloaded members would have {} \
         false positives ({} at healthy members) in the second model. So the queue causes them, not the waiting.",
        count.wrong, count.wrong_at_healthy
    ));
    section
}

fn experiment(options: &Options, slow: usize, slices: TimeSlices) -> Experiment {
    Experiment { members: 100, slow, slices, length: options.duration(SECONDS) }
}

fn compare(options: &Options, section: &mut Section, model: Model, slow: &[usize], runs: u64) {
    section.note(format!("**{}**: {}.", model.title, model.description));
    let mut rows = Vec::new();
    let mut plain = Count::default();
    for (number, (name, parameters, _)) in variants().into_iter().enumerate() {
        let mut row = vec![name.to_owned()];
        let mut all = Count::default();
        for slow in slow {
            let mut count = Count::default();
            for run in 0..runs {
                count.add(run_experiment(parameters, &experiment(options, *slow, model.slices), options.seed + run));
            }
            row.push(format!("{} / {}", count.wrong, count.wrong_at_healthy));
            all.add(count);
        }
        if number == 0 {
            plain = all;
        }
        let wrong = share(all.wrong, plain.wrong);
        let healthy = share(all.wrong_at_healthy, plain.wrong_at_healthy);
        let sent = share(all.sent, plain.sent);
        row.extend([
            format!("{wrong:.2}"),
            if plain.wrong_at_healthy < ENOUGH { "-".to_owned() } else { format!("{healthy:.2}") },
            format!("{sent:.1}"),
            format!("{:.1}", share(all.bytes, plain.bytes)),
        ]);
        rows.push(row);
        eprintln!("exhaustion: {}: {name} done", model.title);
        if number >= COMPLETE {
            check(section, name, &all, &plain);
        }
    }
    let exhausted: Vec<String> = slow.iter().map(|slow| format!("{slow} overloaded: FP / at healthy")).collect();
    let mut head = vec![""];
    head.extend(exhausted.iter().map(String::as_str));
    head.extend(["all: FP %", "at healthy %", "messages %", "bytes %"]);
    section.table(&head, &rows);
}
