//! Compares Muster's gossip with other membership libraries. Each member is a real process in its own network
//! namespace, and all libraries are measured in the same way.
//!
//! `cargo bench -p muster-e2e --bench peers` needs root, `ip` and a crate registry, from which it fetches the other
//! libraries. It builds them (`testing/e2e/peers`), prints its tables and writes `docs/benchmarks/peers.md`. `--help` lists the
//! options.
#![expect(clippy::print_stdout, reason = "a benchmark is a program for a terminal")]

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use clap::Parser;
use muster_e2e::gossip::page::{self, times};
use muster_e2e::gossip::real::Agents;
use muster_e2e::gossip::{Detection, Settings, false_positives};

/// Compares Muster's gossip with other membership libraries.
#[derive(Debug, Parser)]
struct Options {
    /// Cluster sizes, at most 200.
    #[arg(long, value_delimiter = ',', default_values_t = [24, 64])]
    members: Vec<usize>,
    /// Number of kills and joins per library.
    #[arg(long, default_value_t = 10)]
    rounds: usize,
    /// Duration of the measurement at rest, in seconds.
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// Run one round of each measurement as a smoke test, without writing a file.
    #[arg(long)]
    quick: bool,
    /// Output folder.
    #[arg(long)]
    out: Option<PathBuf>,
    /// Passed by `cargo bench`.
    #[arg(long, hide = true)]
    bench: bool,
}

/// The protocol period of all libraries.
const PERIOD: Duration = Duration::from_millis(200);

/// Pause after all members have joined, so that traffic caused by the joins does not count.
const SETTLE: Duration = Duration::from_secs(5);

fn main() -> ExitCode {
    let mut options = Options::parse();
    if options.quick {
        (options.members, options.rounds, options.seconds) = (vec![8], 1, 3);
    }
    match run(&options) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("peers: {why}");
            ExitCode::FAILURE
        }
    }
}

/// A membership library, represented by a program that runs one member.
struct System {
    name: &'static str,
    program: PathBuf,
    settings: Settings,
}

/// Builds the members of the other libraries, which are not part of the workspace. Returns the folder of the binaries.
fn build() -> Result<PathBuf, String> {
    let crates = Path::new(env!("CARGO_MANIFEST_DIR"));
    let target = crates.join("../../target/peers");
    let mut cargo = Command::new(std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned()));
    cargo.args(["build", "--release", "--locked", "--quiet", "--manifest-path"]).arg(crates.join("peers/Cargo.toml"));
    match cargo.arg("--target-dir").arg(&target).status() {
        Ok(status) if status.success() => Ok(target.join("release")),
        Ok(status) => Err(format!("cannot build testing/e2e/peers: {status}")),
        Err(error) => Err(format!("cargo: {error}")),
    }
}

fn run(options: &Options) -> Result<(), String> {
    let peers = build()?;
    let ours = PathBuf::from(muster_e2e::binaries::program("gossip_agent"));
    let system = |name, program, settings| System { name, program, settings };
    let systems = [
        system("Muster, preset `lan`, five times as fast", ours.clone(), Settings::Lifeguard),
        system("Muster, same settings without Lifeguard", ours.clone(), Settings::Plain),
        system("Muster, same settings as the first row, encrypted", ours, Settings::Sealed),
        system("memberlist 0.8 (Rust)", peers.join("peer_memberlist"), Settings::Lifeguard),
        system("chitchat 0.10", peers.join("peer_chitchat"), Settings::Lifeguard),
    ];
    let mut text = conditions(options);
    println!("{text}");
    for members in &options.members {
        let mut table = format!(
            "## {members} members\n\n\
             | | all see all | first gave up | all gave up | a join: known by all | packets | bytes | processor | live members given up |\n\
             |---|---:|---:|---:|---:|---:|---:|---:|---:|\n"
        );
        println!("\n{table}");
        for system in &systems {
            let row = measure(options, system, *members)?;
            println!("{row}");
            let _ = writeln!(table, "{row}");
        }
        let _ = write!(text, "\n{table}");
    }
    if !options.quick {
        println!("\n{}", page::write(options.out.as_deref(), "peers.md", &text)?);
    }
    Ok(())
}

/// Measures one system and returns its table row.
fn measure(options: &Options, system: &System, members: usize) -> Result<String, String> {
    let began = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let mut agents = Agents::start(system.program.clone(), members, system.settings)?;
    let together = agents.joined()?;
    sleep(SETTLE);
    let (packets, bytes, processor) = at_rest(&agents, Duration::from_secs(options.seconds))?;
    let wronged = false_positives(&agents.seen(), began).failed;
    let mut deaths = Vec::<Detection>::new();
    let mut joins = Vec::new();
    for _ in 0..options.rounds {
        deaths.extend(agents.kill(1)?);
        joins.push(agents.revive(1)?);
        // Shift the next kill relative to the protocol period.
        sleep(PERIOD.mul_f64(7.3));
    }
    let of = |pick: fn(&Detection) -> Duration| times(deaths.iter().map(pick).collect());
    Ok(format!(
        "| {} | {} | {} | {} | {} | {packets:.1} | {bytes:.0} | {processor:.2} | {wronged} |",
        system.name,
        together.as_millis(),
        of(|death| death.failed),
        of(|death| death.known),
        times(joins),
    ))
}

/// Packets and bytes that an idle member sends per period, and its processor use in thousandths of a core.
fn at_rest(agents: &Agents, time: Duration) -> Result<(f64, f64, f64), String> {
    let began = Instant::now();
    let before = agents.sent()?;
    let worked = agents.processor()?;
    sleep(time);
    let after = agents.sent()?;
    let works = agents.processor()?;
    let passed = began.elapsed().as_secs_f64();
    let members = agents.count() as f64;
    let each = |sent: u64| sent as f64 / (passed / PERIOD.as_secs_f64()) / members;
    Ok((each(after.0 - before.0), each(after.1 - before.1), (works - worked).as_secs_f64() * 1e3 / passed / members))
}

fn conditions(options: &Options) -> String {
    format!(
        "# Muster's gossip compared with other libraries\n\n\
         `cargo bench -p muster-e2e --bench peers`, {}: use the times only to compare the rows with each other.\n\n\
         Every member is a separate process (one thread, tokio, no store) in its own network namespace. All \
         namespaces share one bridge. The systems of a table ran on the same machine, one after another, with a \
         protocol period of 200 ms. Muster and `memberlist` use a timeout of 80 ms (Muster: 10 to 80 ms, depending on \
         recent response times), gossip to 3 members every 40 ms, three relays, suspicion α = 4 and β = 6, and a full \
         exchange every 6 s. Their probes also use TCP. `chitchat` has no probes. It sends heartbeats with a \
         reconciliation with three other members in each period, and each member decides for itself with a phi \
         accrual detector. The detector uses the default threshold of 8 and window of 1,000, and a fifth of the \
         default intervals (initially 1 s, at most 2 s).\n\n\
         Times are in milliseconds, as median and maximum of {} rounds.\n\n\
         - *All see all*: all processes start at once; from when the last one is ready.\n\
         - *Gave up*: from SIGKILL of a member until it was declared failed.\n\
         - *A join*: the killed member restarts; from when it is ready until all others see it.\n\
         - *Packets* and *bytes*: sent by an idle member per period, measured for {} s at the switch, with headers.\n\
         - *Processor*: thousandths of a core that an idle member uses, including the kernel's work.\n\
         - *Live members given up*: live members declared failed, from the start to the end of the idle period.\n",
        page::machine(),
        options.rounds,
        options.seconds,
    )
}
