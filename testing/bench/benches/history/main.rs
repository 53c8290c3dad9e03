//! Measures what history, watches and leases cost, with three real nodes on loopback.
//!
//! ```sh
//! cargo build --release --workspace --bins                     # the nodes; or set MUSTER_BIN_DIR
//! cargo bench -p muster-e2e --bench history                    # all scenarios
//! cargo bench -p muster-e2e --bench history -- idle leases     # some of them
//! ```
//!
//! `plain` needs the binaries of the previous release in `MUSTER_OLD_BIN_DIR`. Each scenario replaces its own section
//! of `docs/benchmarks/history.md`.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a benchmark panics if it cannot continue")]
#![expect(clippy::print_stdout, reason = "a benchmark is a program for a terminal")]

#[path = "../papers/chart.rs"]
#[allow(dead_code, reason = "the report needs it, but this benchmark draws nothing")]
mod chart;
mod load;
mod removal;
#[path = "../papers/report.rs"]
#[allow(dead_code, reason = "shared with other benchmarks")]
mod report;
mod tail;
mod watches;

use std::path::{Path, PathBuf};

use clap::{Parser, ValueEnum};
use load::{Rate, Store};
use muster_e2e::drive::Operation;
use muster_e2e::gossip::page;
use muster_e2e::{Plan, binaries};
use report::{Report, Section};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

const REPORT: Report = Report {
    file: "history.md",
    head: "# History, watches and leases\n\nWritten by `cargo bench -p muster-e2e --bench history`.\n\n",
};

/// Measures what history, watches and leases cost.
#[derive(Debug, Parser)]
#[command(name = "history")]
struct Options {
    /// Scenarios to run [default: all]
    #[arg(value_enum)]
    scenarios: Vec<Scenario>,

    /// Rounds of each comparison
    #[arg(long, default_value = "7", value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,

    /// Output folder [default: docs/benchmarks]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,

    /// Passed by `cargo bench`
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Scenario {
    /// Plain writes and reads, compared with the previous release
    Plain,
    /// The rate of writes with 1,010 watches
    Watches,
    /// The time from an acknowledgement to its event
    Delay,
    /// The memory of 10,000 idle watches
    Idle,
    /// A client does not read its watch for a minute
    Stalled,
    /// 100,000 leases end in the same second
    Leases,
    /// A million revisions are compacted
    Compact,
    /// The slowest writes while the engine merges and a node joins
    Tail,
}

#[tokio::main]
async fn main() {
    let options = Options::parse();
    // The temporary folder of the system may be in memory, where a sync costs nothing.
    tempfile::env::override_temp_dir(Path::new(env!("CARGO_TARGET_TMPDIR"))).expect("nothing has set it before");
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).expect("a process may raise its soft limit");
    let out = options.out.unwrap_or_else(|| concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/benchmarks").into());
    let all = Scenario::value_variants();
    for scenario in all.iter().filter(|one| options.scenarios.is_empty() || options.scenarios.contains(one)) {
        let store = Store::of(Plan::new(3).start().await).await;
        let mut section = match scenario {
            Scenario::Plain => plain(&store, options.rounds).await,
            Scenario::Watches => watches::cost(&store, options.rounds).await,
            Scenario::Delay => watches::delay(&store).await,
            Scenario::Idle => watches::idle(&store).await,
            Scenario::Stalled => watches::stalled(&store).await,
            Scenario::Leases => removal::leases(&store).await,
            Scenario::Compact => removal::compact(&store).await,
            Scenario::Tail => tail::measure(store).await,
        };
        let build = if binaries::are_release() { "release" } else { "**debug**" };
        section.note(format!("Measured with {build} builds on one machine with {}.", page::machine()));
        println!("{}", section.text());
        let name = scenario.to_possible_value().expect("no scenario is hidden");
        section.write(&REPORT, name.get_name(), &out).expect("the results can be written");
    }
}

async fn plain(store: &Store, rounds: u32) -> Section {
    let mut section = Section::new("Plain requests, compared with the previous release");
    let mut old = Plan::new(3).lay();
    old.run_as(|name| binaries::old_program(name).expect("MUSTER_OLD_BIN_DIR names the previous release"));
    old.registry.start().await;
    old.start_all().await;
    let old = Store::of(old).await;
    let kinds = [
        (Operation::Write, "writes"),
        (Operation::Local, "local reads"),
        (Operation::Linearizable, "linearizable reads"),
    ];
    for (operation, name) in kinds {
        let pairs: Vec<(Rate, Rate)> = (0..rounds).map(|_| (old.rate(operation), store.rate(operation))).collect();
        let (ratio, text) = load::compare(&pairs);
        section.goal(ratio >= 0.95, format!("{name} keep 95 % of their rate: {text}"));
    }
    section
}
