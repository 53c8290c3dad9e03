//! Measures how the ring keyspace (`/d`) moves and repairs its data, with real nodes on loopback.
//!
//! ```sh
//! cargo build --release --workspace --bins                  # the nodes; or set MUSTER_BIN_DIR
//! cargo bench -p muster-e2e --bench ring                    # all scenarios
//! cargo bench -p muster-e2e --bench ring -- grow kill       # some of them
//! cargo bench -p muster-e2e --bench ring -- --quick         # does everything work?
//! ```
//!
//! Each scenario replaces its own section of `docs/benchmarks/ring.md`, and `grow` draws two charts.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a benchmark panics if it cannot continue")]
#![expect(clippy::print_stdout, reason = "a benchmark is a program for a terminal")]

#[path = "../papers/chart.rs"]
mod chart;
mod grow;
mod join;
mod load;
mod outage;
#[path = "../papers/report.rs"]
#[allow(dead_code, reason = "shared with other benchmarks, whose tables have more decimals")]
mod report;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::{Parser, ValueEnum};
use muster_e2e::binaries;
use muster_e2e::gossip::page;
use report::Report;
use tokio::runtime::Runtime;

const REPORT: Report = Report {
    file: "ring.md",
    head: "# The ring while nodes come and go\n\nWritten by `cargo bench -p muster-e2e --bench ring`. \
     [README.md](README.md#the-ring) explains the scenarios.\n\n",
};

/// Measures how the ring keyspace moves and repairs its data.
#[derive(Debug, Parser)]
#[command(name = "ring")]
struct Options {
    /// Scenarios to run [default: all]
    #[arg(value_enum)]
    scenarios: Vec<Scenario>,

    /// Number of keys [default: 50000 for grow, 1000000 for join, 10000 for the others; quick: a fiftieth]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    keys: Option<u64>,

    /// Size of a value in bytes
    #[arg(long, default_value = "256")]
    value_size: usize,

    /// Nodes at the beginning of grow [quick: 3]
    #[arg(long, default_value = "10", default_value_if("quick", "true", "3"))]
    nodes: usize,

    /// Nodes that join them at once [quick: 3]
    #[arg(long, default_value = "22", default_value_if("quick", "true", "3"))]
    joining: usize,

    /// Requests per second. Half of them are writes, the others quorum reads
    #[arg(long, default_value = "1000", value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,

    /// Seconds of load before and after each event [quick: 3]
    #[arg(long, default_value = "20", default_value_if("quick", "true", "3"))]
    seconds: u64,

    /// How often kill kills a node [quick: 1]
    #[arg(long, default_value = "6", default_value_if("quick", "true", "1"))]
    rounds: usize,

    /// Run with small sizes as a smoke test; the results mean little
    #[arg(long)]
    quick: bool,

    /// Output folder [default: docs/benchmarks; quick: none]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,

    /// Passed by `cargo bench`
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Scenario {
    /// Many nodes join at once; draws the traffic between nodes and the keys on each
    Grow,
    /// A fourth node joins
    Join,
    /// A node returns after it has missed writes
    Return,
    /// A node is killed
    Kill,
}

impl Options {
    /// The number of keys, of which `usual` are the default.
    fn keys(&self, usual: u64) -> u64 {
        self.keys.unwrap_or(if self.quick { usual / 50 } else { usual })
    }

    /// The time before and after each event.
    fn calm(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }
}

fn main() {
    let options = Options::parse();
    // The temporary folder of the system may be in memory, where a sync costs nothing.
    tempfile::env::override_temp_dir(Path::new(env!("CARGO_TARGET_TMPDIR"))).expect("nothing has set it before");
    let runtime = Runtime::new().expect("threads");
    let published = || PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/benchmarks"));
    let out = options.out.clone().or_else(|| (!options.quick).then(published));
    for scenario in Scenario::value_variants() {
        if !options.scenarios.is_empty() && !options.scenarios.contains(scenario) {
            continue;
        }
        let machine = page::machine();
        let begin = Instant::now();
        let mut section = runtime.block_on(async {
            match scenario {
                Scenario::Grow => grow::measure(&options).await,
                Scenario::Join => join::measure(&options).await,
                Scenario::Return => outage::measure_return(&options).await,
                Scenario::Kill => outage::measure_kill(&options).await,
            }
        });
        section.note(format!(
            "Measured in {:.0} s with {} builds on one machine with {machine}. Values have {} bytes.",
            begin.elapsed().as_secs_f64(),
            if binaries::are_release() { "release" } else { "**debug**" },
            options.value_size,
        ));
        println!("{}", section.text());
        if let Some(out) = &out {
            let name = scenario.to_possible_value().expect("no scenario is hidden");
            section.write(&REPORT, name.get_name(), out).expect("the results can be written");
        }
    }
}
