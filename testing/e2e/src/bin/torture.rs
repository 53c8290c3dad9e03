//! Tries to break Muster's promise: an acknowledged write is never lost.
//!
//! ```text
//! cargo run -p muster-e2e --release -- --seed 7 --minutes 2 --nodes 5
//! cargo run -p muster-e2e --release -- --check DIR/history.jsonl
//! ```
//!
//! It needs root, `ip`, `nft`, `tc`, `ss` and the programs (`cargo build --release --workspace --bins`). `--disks` also
//! needs `/dev/fuse`, and clock faults need Debian's `faketime`.
//!
//! Exit status 0 means no violation, 1 a violation, and 2 that the run was impossible. After a violation, the history
//! and the logs are kept. With `--control`, the status is 0 if the checkers find the deliberate defect, and 1
//! otherwise.

#![expect(clippy::print_stdout, reason = "a program that reports to a person")]

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use muster_e2e::torture::{Plan, Report, run};
use muster_test_support::checkers;
use muster_test_support::history::control::Control;
use muster_test_support::history::record::Record;

#[derive(Debug, Parser)]
#[command(about = "Tries to break Muster's promise: an acknowledged write is never lost")]
struct Options {
    /// Optional command name; the program has only this command.
    #[arg(hide = true, value_parser = ["torture"])]
    word: Option<String>,
    /// Seed for all random choices of the run, except those that the servers make.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Duration of the faults in minutes.
    #[arg(long, default_value_t = 2.0)]
    minutes: f64,
    /// Inject at least this many faults, even if that takes longer than --minutes.
    #[arg(long, default_value_t = 0)]
    count: usize,
    /// Number of nodes.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..=7))]
    nodes: u8,
    /// Give the nodes simulated disks, and include disk faults. Needs /dev/fuse.
    #[arg(long)]
    disks: bool,
    /// Encrypt all traffic between the nodes.
    #[arg(long)]
    keys: bool,
    /// Start all nodes with the `muster-node` of an earlier release in this directory, and include the fault `upgrade`.
    #[arg(long)]
    from: Option<PathBuf>,
    /// Use only this fault; repeatable [default: all that are possible].
    #[arg(long)]
    fault: Vec<String>,
    /// Introduce a deliberate defect in the clients, the disks or the operation of the cluster. The checkers must find
    /// it.
    #[arg(long, value_parser = ["stale-reads", "twice-applied", "twice-unsaid", "unsynced", "minority"])]
    control: Option<String>,
    /// Add the Python client to the workload. This interpreter must be able to import `muster_client`.
    #[arg(long, value_name = "INTERPRETER", conflicts_with = "control")]
    python: Option<PathBuf>,
    /// Output directory for the history and the logs of a run with violations.
    #[arg(long, default_value = "target/torture")]
    out: PathBuf,
    /// Keep the history and the logs of a successful run too.
    #[arg(long)]
    keep: bool,
    /// Check the history of an earlier run, without a new run.
    #[arg(long)]
    check: Option<PathBuf>,
}

#[tokio::main]
async fn main() -> ExitCode {
    let options = Options::parse();
    if let Some(history) = &options.check {
        return match Record::load(history) {
            Ok(record) => verdict(&checkers::check(&record), None),
            Err(error) => unable(&format!("{}: {error}", history.display())),
        };
    }
    let length = Duration::from_secs_f64(options.minutes.clamp(0.0, 24.0 * 60.0) * 60.0);
    let control = options.control.as_deref().and_then(Control::named);
    let seed = options.seed;
    let nodes = options.nodes.into();
    let disks = options.disks;
    let faults = options.fault.clone();
    let keys = options.keys;
    let from = options.from.clone();
    let count = options.count;
    let python = options.python.clone();
    let plan = Plan { seed, length, count, nodes, disks, keys, from, faults, control, python };
    println!("seed {}, {} nodes, {:?}", plan.seed, plan.nodes, plan.length);
    let report = match run(&plan, &|line| println!("{line}")).await {
        Ok(report) => report,
        Err(why) => return unable(&why),
    };
    if options.keep || !report.violations.is_empty() {
        keep(&options, &report);
    }
    println!("seed {}: {} faults", plan.seed, report.record.injections.len());
    verdict(&report.violations, control)
}

fn keep(options: &Options, report: &Report) {
    let directory = free(&options.out, options.seed);
    match report.save(&directory) {
        Ok(history) => println!("kept: {}", history.display()),
        Err(error) => println!("not kept: {}: {error}", directory.display()),
    }
}

/// The directory named after the seed, or the next free one, so that the results of earlier runs are kept.
fn free(out: &Path, seed: u64) -> PathBuf {
    let mut directory = out.join(seed.to_string());
    let mut run = 1;
    while directory.exists() {
        run += 1;
        directory = out.join(format!("{seed}-{run}"));
    }
    directory
}

fn verdict(violations: &[checkers::Violation], control: Option<Control>) -> ExitCode {
    for violation in violations {
        println!("VIOLATION {violation}");
    }
    let (well, told) = match control {
        None if violations.is_empty() => (true, "no violation"),
        None => (false, "acknowledged writes or other guarantees were violated"),
        Some(control) if violations.iter().any(|violation| control.is_found_by(violation.checker)) => {
            (true, "the checkers found the deliberate defect")
        }
        Some(_) => (false, "the checkers did NOT find the deliberate defect"),
    };
    println!("{told}");
    if well { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn unable(why: &str) -> ExitCode {
    eprintln!("{why}");
    ExitCode::from(2)
}
