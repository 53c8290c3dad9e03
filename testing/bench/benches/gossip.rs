//! Compares gossip between real processes, each in its own network namespace, with the simulator at the same settings.
//!
//! `cargo bench -p muster-e2e --bench gossip` needs root, `ip` and `nft`. It prints its tables and writes
//! `docs/benchmarks/gossip.md`. Run it on an idle machine, because any other load distorts the results. `--help` lists
//! the options.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a benchmark panics if it cannot continue")]
#![expect(clippy::print_stdout, reason = "a benchmark is a program for a terminal")]

use std::fmt::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use muster_e2e::gossip::page::{self, times};
use muster_e2e::gossip::real::{Agents, Load};
use muster_e2e::gossip::simulated::Members;
use muster_e2e::gossip::{Detection, FalsePositives, Settings};

/// Compares gossip between real processes with the simulator.
#[derive(Debug, Parser)]
struct Options {
    /// Number of processes in the large cluster.
    #[arg(long, default_value_t = 24)]
    members: usize,
    /// Rounds of each join and kill with real processes.
    #[arg(long, default_value_t = 10)]
    rounds: usize,
    /// Duration of each accuracy measurement, in seconds.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Rounds per row in the simulator.
    #[arg(long, default_value_t = 100)]
    simulated: u64,
    /// Run one short round of each measurement as a smoke test, without writing a file.
    #[arg(long)]
    quick: bool,
    /// Output folder.
    #[arg(long)]
    out: Option<PathBuf>,
    /// Passed by `cargo bench`.
    #[arg(long, hide = true)]
    bench: bool,
}

const BOTH: [Settings; 2] = [Settings::Lifeguard, Settings::Plain];

fn main() -> ExitCode {
    let mut options = Options::parse();
    if options.quick {
        (options.rounds, options.seconds, options.simulated) = (1, 5, 5);
    }
    match run(&options) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("gossip: {why}");
            ExitCode::FAILURE
        }
    }
}

fn run(options: &Options) -> Result<(), String> {
    let mut text = conditions(options);
    println!("{text}");
    for part in [deaths, accuracy, load] {
        let table = part(options)?;
        println!("\n{table}");
        let _ = write!(text, "\n{table}");
    }
    if !options.quick {
        println!("\n{}", page::write(options.out.as_deref(), "gossip.md", &text)?);
    }
    Ok(())
}

fn conditions(options: &Options) -> String {
    let priority = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // Skip the name in brackets. The nice value is the 17th field after it.
    let nice = priority.rsplit(") ").next().and_then(|rest| rest.split(' ').nth(16)).unwrap_or("?").to_owned();
    format!(
        "# Gossip: real processes and the simulator\n\n\
         `cargo bench -p muster-e2e --bench gossip`, {}, nice {nice}.\n\n\
         Every member is a separate process (one thread, the library's tokio driver, no store) in its own network \
         namespace. All namespaces share one bridge. The settings are the preset `lan`, five times as fast: a \
         protocol period of 200 ms, a timeout of 10 to 80 ms, and gossip to 3 members every 40 ms. Probes also use \
         TCP. *Lifeguard* means all of its parts, *plain* none of them. Real: {} rounds; simulated: {} runs with the \
         same settings and a latency of 50 to 500 µs per packet. Times are the median and the maximum in \
         milliseconds.\n",
        page::machine(),
        options.rounds,
        options.simulated,
    )
}

fn row(table: &mut String, name: &str, joins: Vec<Duration>, deaths: &[Detection]) {
    let of = |pick: fn(&Detection) -> Duration| times(deaths.iter().map(pick).collect());
    let suspected = of(|d| d.suspected);
    let failed = of(|d| d.failed);
    let known = of(|d| d.known);
    let _ = writeln!(table, "| {name} | {} | {suspected} | {failed} | {known} |", times(joins));
    println!("{}", table.lines().last().unwrap_or_default());
}

/// Measures joins, and the detection of one and of two simultaneous deaths.
fn deaths(options: &Options) -> Result<String, String> {
    let mut table = "## Joins, and detection of one and of two simultaneous deaths (SIGKILL)\n\n\
        *Join* is the time from when the last process is ready until all members see each other. The other columns count from the signal: \
        until the first member suspects the victim, until the first member declares it failed, and until all members have. With two victims, \
        each counts separately.\n\n\
        | | join | first suspect | first failed | known by all |\n|---|---:|---:|---:|---:|\n"
        .to_owned();
    for (members, settings) in
        [(8, Settings::Lifeguard), (options.members, Settings::Lifeguard), (options.members, Settings::Plain)]
    {
        for victims in [1, 2] {
            let name = format!("{members} members, {}, {victims} killed", settings.name());
            let mut joins = Vec::new();
            let mut deaths = Vec::new();
            // Reuse each cluster for up to five rounds, because starting one takes as long as several deaths.
            for _ in 0..options.rounds.div_ceil(5) {
                let mut agents = Agents::start(muster_e2e::binaries::program("gossip_agent"), members, settings)?;
                joins.push(agents.joined()?);
                for _ in 0..options.rounds.min(5) {
                    deaths.extend(agents.kill(victims)?);
                    agents.revive(victims)?;
                }
            }
            row(&mut table, &format!("{name}: real"), joins, &deaths);
            let mut joins = Vec::new();
            let mut deaths = Vec::new();
            for seed in 0..options.simulated {
                let mut simulated = Members::start(members, settings, seed);
                joins.push(simulated.joined());
                deaths.extend(simulated.kill(victims));
            }
            row(&mut table, &format!("{name}: simulated"), joins, &deaths);
        }
    }
    Ok(table)
}

fn wronged(table: &mut String, name: &str, real: (FalsePositives, u64), simulated: Option<(f64, f64)>) {
    let (false_positives, dropped) = real;
    let simulated =
        simulated.map_or_else(|| "- | -".to_owned(), |(suspected, failed)| format!("{suspected:.1} | {failed:.2}"));
    let _ = writeln!(
        table,
        "| {name} | {dropped} | {} | {} | {simulated} |",
        false_positives.suspected, false_positives.failed
    );
    println!("{}", table.lines().last().unwrap_or_default());
}

const WRONGS: &str =
    "| | packets dropped | suspected | failed | simulated: suspected | failed |\n|---|---:|---:|---:|---:|---:|\n";

/// Counts false suspicions under packet loss.
fn accuracy(options: &Options) -> Result<String, String> {
    let time = Duration::from_secs(options.seconds);
    let mut table = format!(
        "## False accusations under packet loss\n\n\
         {} members, {} s each. Every machine drops a share of all packets that reach it (`nft`, `numgen random`), both UDP and TCP. The table counts \
         the members that were suspected or declared failed, each once. The simulator drops the same share of datagrams, but no stream data; \
         its figures are means.\n\n{WRONGS}",
        options.members, options.seconds
    );
    for percent in [0, 10, 30] {
        for settings in BOTH {
            let agents = Agents::start(muster_e2e::binaries::program("gossip_agent"), options.members, settings)?;
            agents.joined()?;
            let real = agents.lose(percent, time)?;
            let runs = options.simulated.div_ceil(5);
            let mut suspected = 0;
            let mut failed = 0;
            for seed in 0..runs {
                let mut simulated = Members::start(options.members, settings, seed);
                simulated.joined();
                let false_positives = simulated.lose(f64::from(percent) / 100.0, time);
                (suspected, failed) = (suspected + false_positives.suspected, failed + false_positives.failed);
            }
            let mean = |sum: usize| sum as f64 / runs as f64;
            wronged(
                &mut table,
                &format!("{percent} %, {}", settings.name()),
                real,
                Some((mean(suspected), mean(failed))),
            );
        }
    }
    Ok(table)
}

/// Counts false suspicions on a busy processor.
fn load(options: &Options) -> Result<String, String> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let mut table = format!(
        "## False accusations on a busy processor\n\n\
         {} members, {} s each, next to busy loops of the same priority. The simulator does not model a scheduler, so it has no figures here. \
         `cargo bench -p muster-cluster --bench papers` contains a similar experiment, in which members run in turn.\n\n{WRONGS}",
        options.members, options.seconds
    );
    for each in [1, 8] {
        for settings in BOTH {
            let agents = Agents::start(muster_e2e::binaries::program("gossip_agent"), options.members, settings)?;
            agents.joined()?;
            let busy = Load::start(cores * each).map_err(|error| error.to_string())?;
            let real = agents.lose(0, Duration::from_secs(options.seconds))?;
            drop(busy);
            wronged(&mut table, &format!("{each} loops per core, {}", settings.name()), real, None);
        }
    }
    Ok(table)
}
