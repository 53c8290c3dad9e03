//! The cost of a large simulated cluster.

use std::time::Duration;

use muster_cluster::sim::Sim;
use muster_cluster::swim::Parameters;

use crate::options::Options;
use crate::report::{Section, one};
use crate::samples::{processor_time, resident};

const MEMBERS: usize = 4_096;

const GOAL: f64 = 60.0;

/// The virtual time of the run.
const RUN: Duration = Duration::from_secs(10);

pub(crate) fn measure(options: &Options) -> Section {
    let mut section = Section::new("A simulated cluster of 4,096 members");
    section
        .note("Each member is a production core with a view of its own. Seconds are processor time of the one thread.");
    let before = resident(std::process::id());
    let begin = processor_time();
    let mut sim = Sim::new(Parameters::LAN, options.seed, ());
    for _ in 0..MEMBERS {
        sim.add_next();
    }
    sim.start_as_cluster();
    let built = (processor_time() - begin).as_secs_f64();
    let after = resident(std::process::id());
    let begin = processor_time();
    sim.run(RUN);
    let ran = (processor_time() - begin).as_secs_f64();
    let lived = resident(std::process::id());
    let all = sim.up().into_iter().all(|host| sim.host(host).swim.as_ref().is_some_and(|swim| swim.live() == MEMBERS));
    section.table(
        &["", "processor, s", "memory of the process, MiB"],
        &[
            vec!["before".into(), String::new(), one(before)],
            vec!["created".into(), one(built), one(after)],
            vec![format!("{} s of virtual time later", RUN.as_secs()), one(ran), one(lived)],
        ],
    );
    section.goal(built < GOAL, format!("created in under {GOAL} s on one core: {}", one(built)));
    section.goal(all, "all members still see all others");
    section
}
