//! One member in a large cluster: the cost of a step.

use std::time::Duration;

use muster_cluster::sim::Sim;
use muster_cluster::swim::{Input, Parameters};

use super::world::{News, World};
use crate::options::Options;
use crate::report::{Section, count, one};
use crate::statistics::{mean, quantile};

fn row(name: &str, samples: &[f64]) -> Vec<String> {
    let mut row = vec![name.to_owned(), samples.len().to_string(), one(mean(samples))];
    row.extend([0.99, 0.999, 0.9999, 1.0].map(|share| one(quantile(samples, share))));
    row
}

/// A member that has just joined, and the cost of its steps.
fn joined(others: u32, seed: u64) -> (World, Vec<f64>) {
    let mut world = World::new(Parameters::LAN, others, seed);
    world.serve();
    world.samples.clear();
    world.step(Input::Seeds(vec![Sim::<()>::address_for_number(1)]));
    world.run(Duration::from_secs(120), |world| world.member.live_member_count() > others as usize);
    let samples = std::mem::take(&mut world.samples);
    (world, samples)
}

pub(crate) fn measure(options: &Options) -> Section {
    let others = if options.quick { 256 } else { 16_384 };
    let period = Duration::from_secs(if options.quick { 1_000 } else { 60_000 });
    let mut section = Section::new(&format!("A member that knows {} others", count(others.into())));
    section.note(
        "One production core runs among members that a script simulates by the wire format. They answer its probes \
         after 0.4 to 4 ms, probe it as often as real members would, and send it updates in 16 full packets a \
         second. Its streams go to a production core. Metadata has 32 bytes. A step is an input with all its \
         outputs. Times are microseconds of processor time, so other programs affect them only through the caches.",
    );
    let (mut world, joins) = joined(others, options.seed);
    // Long enough that all members have probed each other.
    world.run(period, |_| false);
    world.samples.clear();
    world.run(period, |_| false);
    let rest = std::mem::take(&mut world.samples);

    let (mut world, _) = joined(others, options.seed);
    world.samples.clear();
    world.news = News::Lives;
    for _ in 0..options.rounds(5) {
        world.renew();
        world.serve();
        world.run(Duration::from_secs(1_000), |_| false);
    }
    let news = std::mem::take(&mut world.samples);

    world.samples.clear();
    for _ in 0..options.rounds(10) {
        let newcomer = world.newcomer();
        let its_address = world.address();
        world.visit(newcomer, Input::Seeds(vec![its_address]));
    }
    let newcomers = std::mem::take(&mut world.samples);
    world.samples.clear();
    for _ in 0..options.rounds(10) {
        let straggler = world.straggler();
        world.visit(straggler, Input::Tick);
    }
    let stragglers = std::mem::take(&mut world.samples);

    let phases = [
        ("joining", &joins),
        ("idle", &rest),
        ("updates about all members", &news),
        ("new members request the full state", &newcomers),
        ("members without the updates compare views", &stragglers),
    ];
    section.table(
        &["", "steps", "mean", "p99", "p99.9", "p99.99", "longest"],
        &phases.map(|(name, samples)| row(name, samples)),
    );
    section
}
