//! Runs many seeds (`--from 1 --count 1000`), or a single one with its log (`--from 17 --story`). Also records the
//! scenes of the course (`--record course/scenes`). Start it with `testing/sim/cargo run --`.

#[cfg(not(simulated))]
fn main() -> std::process::ExitCode {
    eprintln!("this program needs the simulated world; docs/internals/testing.md shows how to build it");
    std::process::ExitCode::from(2)
}

#[cfg(simulated)]
fn main() -> std::process::ExitCode {
    simulated::main()
}

#[cfg(simulated)]
#[expect(clippy::print_stdout, reason = "a program for a terminal")]
mod simulated {
    use std::path::PathBuf;
    use std::process::ExitCode;
    use std::time::Instant;

    use clap::Parser;
    use muster_sim::archive::copies;
    use muster_sim::configuration::Configuration;
    use muster_sim::operator::{self, Signals};
    use muster_sim::run::{Plan, run};
    use muster_sim::{course, signals};
    use muster_store::model::BrokenRule;

    /// The allocator of `muster-node`. The system's allocator takes a tenth of a run.
    #[global_allocator]
    static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

    /// Runs whole nodes in a simulated world.
    #[derive(Debug, Parser)]
    struct Arguments {
        /// The first seed
        #[arg(long, default_value_t = 1)]
        from: u64,
        /// The number of seeds
        #[arg(long, default_value_t = 1)]
        count: u64,
        /// Run the impatient operator instead of faults
        #[arg(long, conflicts_with = "twice")]
        operator: bool,
        /// With --operator: destroy the nodes that the health signals allow, while other nodes have faults
        #[arg(long, requires = "operator")]
        believing: bool,
        /// With --believing: use naive signals, which must fail
        #[arg(long, requires = "believing")]
        old_signals: bool,
        /// With --operator: restore backups on one node, on all nodes, and next to the live cluster
        #[arg(long, requires = "operator", conflicts_with = "believing")]
        restoring: bool,
        /// With --operator: replace a lost cluster, while links break and old machines return
        #[arg(long, requires = "operator", conflicts_with_all = ["believing", "restoring", "rolling_back", "failing_over", "partial_failures"])]
        taking_over: bool,
        /// With --operator: roll all disks back to different moments
        #[arg(long, requires = "operator", conflicts_with_all = ["believing", "restoring"])]
        rolling_back: bool,
        /// With --operator: combine an old disk with partitions, long pauses and leader transfers
        #[arg(long, requires = "operator", conflicts_with_all = ["believing", "restoring", "rolling_back"])]
        failing_over: bool,
        /// With --failing-over: compare logs without landmarks, with which some seeds must diverge
        #[arg(long, requires = "failing_over")]
        old_comparison: bool,
        /// With --operator: compare the health signals with the results of writes, while the network fails in part
        #[arg(long, requires = "operator", conflicts_with_all = ["believing", "restoring", "rolling_back", "failing_over"])]
        partial_failures: bool,
        /// With --partial-failures: check no links, with which some seeds must fail
        #[arg(long, requires = "partial_failures")]
        no_link_checks: bool,
        /// Give every seed an archive, instead of half of them
        #[arg(long, conflicts_with = "operator")]
        archive: bool,
        /// Run only the part of a seed in which clones and drills share the archive
        #[arg(long, conflicts_with_all = ["operator", "twice"])]
        copies: bool,
        /// Run this many nodes, instead of the number that the seed draws
        #[arg(long, conflicts_with = "operator", value_parser = clap::value_parser!(u8).range(1..=5))]
        nodes: Option<u8>,
        /// Print all events of a run
        #[arg(long)]
        story: bool,
        /// Run each seed twice and compare the runs
        #[arg(long)]
        twice: bool,
        /// Continue after a violation
        #[arg(long)]
        keep_going: bool,
        /// Instead, record the scenes of the course into this directory
        #[arg(long, value_name = "DIR")]
        record: Option<PathBuf>,
    }

    pub(super) fn main() -> ExitCode {
        // Every power cut makes the nodes log errors.
        env_logger::init_from_env(env_logger::Env::default().default_filter_or("off"));
        let arguments = Arguments::parse();
        if let Some(directory) = &arguments.record {
            course::record(directory);
            return ExitCode::SUCCESS;
        }
        let began = Instant::now();
        let mut failed = 0;
        for seed in arguments.from..arguments.from + arguments.count {
            let passed = if arguments.operator { run_operator(seed, &arguments) } else { run_faults(seed, &arguments) };
            if !passed {
                failed += 1;
                if !arguments.keep_going {
                    let kind = match arguments {
                        Arguments { believing: true, .. } => " --operator --believing",
                        Arguments { restoring: true, .. } => " --operator --restoring",
                        Arguments { taking_over: true, .. } => " --operator --taking-over",
                        Arguments { rolling_back: true, .. } => " --operator --rolling-back",
                        Arguments { failing_over: true, .. } => " --operator --failing-over",
                        Arguments { partial_failures: true, .. } => " --operator --partial-failures",
                        Arguments { operator: true, .. } => " --operator",
                        Arguments { copies: true, .. } => " --copies",
                        Arguments { archive: true, .. } => " --archive",
                        _ => "",
                    };
                    let nodes = arguments.nodes.map(|nodes| format!(" --nodes {nodes}")).unwrap_or_default();
                    println!("reproduce it with: testing/sim/cargo run --{kind}{nodes} --from {seed} --story");
                    break;
                }
            }
        }
        println!("{failed} of {} seeds failed in {:.1} s", arguments.count, began.elapsed().as_secs_f64());
        if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }

    /// Returns whether the seed has passed.
    fn run_faults(seed: u64, arguments: &Arguments) -> bool {
        let mut configuration = Configuration::draw(seed);
        configuration.archive |= arguments.archive;
        configuration.nodes = arguments.nodes.map_or(configuration.nodes, usize::from);
        if arguments.copies {
            let result = copies::run(seed, configuration);
            println!("seed {seed}: {result:?}");
            return result.is_ok();
        }
        let plan = Plan { seed, configuration: Some(configuration), ..Plan::default() };
        let report = run(&plan);
        if arguments.story {
            report.log.iter().for_each(|line| println!("{line}"));
        }
        println!(
            "seed {seed}: {configuration:?}, trace {:016x}, {} ms, {}, {} requests to the ring {:?}, {} violations",
            report.trace,
            report.length,
            report.record.counts(),
            report.record.ring.len(),
            report.situations,
            report.violations.len()
        );
        report.violations.iter().take(10).for_each(|violation| println!("  {violation}"));
        let different = arguments.twice.then(|| run(&plan)).filter(|again| again.trace != report.trace);
        if let Some(again) = &different {
            let at = again.traces.iter().zip(&report.traces).position(|(one, other)| one != other);
            println!("  the second run differs from {at:?} ms on");
        }
        report.violations.is_empty() && different.is_none()
    }

    /// Returns whether the seed has passed.
    fn run_operator(seed: u64, arguments: &Arguments) -> bool {
        let signals = if arguments.old_signals { Signals::ResponsesOnly } else { Signals::Current };
        let result = match arguments {
            Arguments { believing: true, .. } => operator::run_under_faults(seed, signals),
            Arguments { restoring: true, .. } => operator::run_with_restores(seed),
            Arguments { taking_over: true, .. } => operator::run_with_takeovers(seed),
            Arguments { rolling_back: true, .. } => operator::run_with_rollbacks(seed),
            Arguments { old_comparison: true, .. } => {
                BrokenRule::TrustsNextTerm.run_with_defect(|| operator::run_with_failovers(seed))
            }
            Arguments { failing_over: true, .. } => operator::run_with_failovers(seed),
            Arguments { no_link_checks: true, .. } => BrokenRule::ChecksNoLinks.run_with_defect(|| signals::run(seed)),
            Arguments { partial_failures: true, .. } => signals::run(seed),
            _ => operator::run(seed, signals),
        };
        match &result {
            Ok(story) if arguments.story => println!("seed {seed}: {story}"),
            Ok(story) => println!("seed {seed}: {}", story.lines().next_back().unwrap_or_default()),
            Err(story) => println!("seed {seed} FAILED: {story}"),
        }
        result.is_ok()
    }
}
