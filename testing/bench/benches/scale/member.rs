//! One member in a large cluster: the cost of a step and the memory of its view.

use std::time::Duration;

use muster_cluster::sim::Sim;
use muster_cluster::swim::{Input, Parameters};

use crate::options::Options;
use crate::report::{Section, two};
use crate::samples::Samples;
use crate::world::{News, World};

const OTHERS: u32 = 16_384;

/// The largest number of steps in a phase.
const STEPS: usize = 1_000_000;

const MEAN: Duration = Duration::from_micros(20);
const MAX_DURATION: Duration = Duration::from_millis(1);
const VIEW: f64 = 4.0;

fn micros(time: Duration) -> String {
    format!("{:.1}", time.as_secs_f64() * 1e6)
}

fn row(name: &str, samples: &Samples) -> Vec<String> {
    let mut row = vec![name.to_owned(), samples.len().to_string(), micros(samples.mean())];
    row.extend([10_000, 1_000, 100, 0].map(|millionths| micros(samples.all_but(millionths))));
    row.push(format!("{} ({})", samples.allocations(), samples.allocating()));
    row
}

fn begin(world: &mut World) {
    world.samples = Samples::with_capacity(STEPS);
}

/// A member that has just joined, and the cost of its steps.
fn joined(options: &Options) -> (World, Samples) {
    let mut world = World::new(Parameters::LAN, OTHERS, options.seed);
    world.serve();
    begin(&mut world);
    world.step(Input::Seeds(vec![Sim::<()>::address(1)]));
    world.run(Duration::from_secs(120), |world| world.member.live() > OTHERS as usize);
    let samples = std::mem::take(&mut world.samples);
    (world, samples)
}

/// The memory that a member has allocated, in MiB.
fn view(world: World) -> f64 {
    let World { member, .. } = world;
    let freed = allocation_counter::measure(|| drop(member));
    -freed.bytes_current as f64 / f64::from(1 << 20)
}

pub(crate) fn measure(options: &Options) -> Section {
    let mut section = Section::new("A member that knows 16,384 others");
    section.note(
        "One production core among 16,384 members that a script simulates by `docs/wire.md`. They answer its probes \
         after 0.4 to 4 ms, probe it as often as real members would, and send it updates in 16 full packets a \
         second. Its streams go to a production core. Metadata has 32 bytes. A step is an input with all its \
         outputs. Times are microseconds of processor time, so other programs affect them only through the caches.",
    );
    let (mut world, joins) = joined(options);
    // Long enough that all members have probed each other.
    world.run(Duration::from_secs(60_000), |_| false);
    begin(&mut world);
    world.run(Duration::from_secs(if options.quick { 4_000 } else { 60_000 }), |_| false);
    let rest = std::mem::take(&mut world.samples);
    let view_at_rest = view(world);

    let (mut world, _) = joined(options);
    begin(&mut world);
    world.news = News::Lives;
    for _ in 0..options.runs(5).max(2) {
        world.renew();
        world.serve();
        world.run(Duration::from_secs(1_000), |_| false);
    }
    let news = std::mem::take(&mut world.samples);

    begin(&mut world);
    for _ in 0..options.runs(10).max(2) {
        let newcomer = world.newcomer();
        let its_address = world.address();
        world.visit(newcomer, Input::Seeds(vec![its_address]));
    }
    let newcomers = std::mem::take(&mut world.samples);
    begin(&mut world);
    for _ in 0..options.runs(10).max(2) {
        let straggler = world.straggler();
        world.visit(straggler, Input::Tick);
    }
    let stragglers = std::mem::take(&mut world.samples);
    world.renew();
    world.serve();
    world.run(Duration::from_secs(60), |_| false);
    let view_with_news = view(world);

    let phases = [
        ("joining", &joins),
        ("idle", &rest),
        ("updates about all members", &news),
        ("new members request the full state", &newcomers),
        ("members without the updates compare views", &stragglers),
    ];
    section.table(
        &["", "steps", "mean", "p99", "p99.9", "p99.99", "longest", "allocations (in steps)"],
        &phases.map(|(name, samples)| row(name, samples)),
    );
    for (name, samples) in phases.into_iter().skip(1).take(2) {
        let mean = samples.mean();
        let longest = samples.all_but(100);
        section.goal(mean < MEAN, format!("{name}: under 20 µs on average: {} µs", micros(mean)));
        section.goal(
            longest < MAX_DURATION,
            format!("{name}: under 1 ms at the 99.99th percentile: {} µs", micros(longest)),
        );
    }
    let longest = phases.into_iter().map(|(_, samples)| samples.all_but(0)).max().unwrap_or_default();
    section.goal(rest.allocations() == 0, format!("no allocations while idle: {}", rest.allocations()));
    section
        .goal(view_at_rest < VIEW, format!("all allocations of the core take under 4 MiB: {} MiB", two(view_at_rest)));
    section.note(format!(
        "The longest step took {} µs. With a queued update about every member, the core takes {} MiB. It frees that \
         queue once the updates are sent.",
        micros(longest),
        two(view_with_news)
    ));
    section
}
