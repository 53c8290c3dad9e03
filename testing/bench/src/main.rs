//! The benchmarks of Muster. `README.md` says how to run them and how to add one.
//!
//! ```text
//! catalog ──> breadth, versus, aging, background, gossip ──> Section (report, chart) ──> terminal and files
//!                └── requests ── muster-load ──> servers, started by muster-e2e
//! ```
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a benchmark panics if it cannot continue")]
#![expect(clippy::print_stdout, reason = "a benchmark is a program for a terminal")]

mod aging;
mod background;
mod breadth;
mod catalog;
mod chart;
mod gossip;
mod machine;
mod options;
mod page;
mod report;
mod requests;
mod statistics;
mod versus;

use std::error::Error;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{self, ExitCode};
use std::time::Instant;
use std::{env, fs};

use catalog::{BENCHMARKS, Benchmark};
use clap::Parser;
use muster_e2e::binaries;
use muster_e2e::gossip::agent;
use options::Options;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The load generator shares the cores with the servers, so its allocations must be cheap.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The benchmarks of Muster
#[derive(Debug, Parser)]
enum Command {
    /// List the benchmarks
    List,
    /// Run benchmarks, and write their results to target/bench/README.md
    Run {
        /// Benchmarks, such as `versus/keys`, or groups, such as `versus`
        #[arg(required = true)]
        names: Vec<String>,
        #[command(flatten)]
        options: Options,
    },
    /// Run the benchmarks of docs/benchmarks/README.md, and update that page and testing/bench/results
    Page(Options),
    /// Copy the figures from testing/bench/results into the tables of docs/benchmarks/README.md
    Tables,
    /// A child process of `gossip/deaths` and `gossip/accuracy`
    #[command(hide = true)]
    Agent(agent::Flags),
    /// A child process of `versus/fleet`
    #[command(hide = true)]
    Fleet(versus::fleet::client::Flags),
}

fn main() -> ExitCode {
    match execute(Command::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("muster-bench: {error}");
            ExitCode::FAILURE
        }
    }
}

fn execute(command: Command) -> Result<(), Box<dyn Error>> {
    match command {
        Command::List => BENCHMARKS.iter().for_each(|benchmark| println!("{:20}{}", benchmark.name, benchmark.about)),
        Command::Run { names, options } => run(&catalog::select(&names)?, &options, &target().join("bench"))?,
        Command::Page(options) => {
            let directory = if options.quick { target().join("bench") } else { results_directory() };
            run(&catalog::select(&page::benchmarks())?, &options, &directory)?;
            update_page()?;
        }
        Command::Tables => update_page()?,
        Command::Agent(flags) => agent::run(flags)?,
        Command::Fleet(flags) => {
            tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?
                .block_on(versus::fleet::client::run(flags));
        }
    }
    Ok(())
}

fn run(benchmarks: &[&Benchmark], options: &Options, default_directory: &Path) -> Result<(), Box<dyn Error>> {
    if env::var_os("MUSTER_BIN_DIR").is_none() && benchmarks.iter().any(|benchmark| benchmark.starts_nodes()) {
        return restart_with_release_binaries();
    }
    machine::keep_data_in(&env::var_os("TMPDIR").map_or_else(|| target().join("tmp"), PathBuf::from))?;
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;

    let directory = options.out.as_deref().unwrap_or(default_directory);
    let machine = machine::describe();
    let mut has_failed = false;
    for benchmark in benchmarks {
        let began = Instant::now();
        let mut section = (benchmark.measure)(options);
        let version = if benchmark.starts_nodes() {
            machine::version(&binaries::program("muster-node"))
        } else {
            env!("CARGO_PKG_VERSION").to_owned()
        };
        section.note(format!("Measured with Muster {version} in {} s. {machine}", began.elapsed().as_secs()));
        if options.quick || cfg!(debug_assertions) || (benchmark.starts_nodes() && !binaries::are_release()) {
            section.note("**These figures mean little: they come from `--quick` or from a debug build.**");
        }
        println!("{}", section.text());
        section.write(benchmark.name, directory)?;
        has_failed |= section.has_failed;
    }
    eprintln!("written to {}", directory.join(report::FILE).display());
    if has_failed { Err("a part of a benchmark has failed; see the results".into()) } else { Ok(()) }
}

/// Builds the servers as `docker/Dockerfile` does. The harness finds them by `MUSTER_BIN_DIR`, which a running process
/// cannot safely set.
fn restart_with_release_binaries() -> Result<(), Box<dyn Error>> {
    let host = format!("{}-unknown-linux-gnu", env::consts::ARCH);
    let build = format!("build --release --locked --target {host} -p muster-node -p muster-registry -p muster-cli");
    eprintln!("MUSTER_BIN_DIR is not set: running `cargo {build}` with static linking");
    let mut cargo = process::Command::new("cargo");
    cargo.current_dir(root()).args(build.split(' ')).env("RUSTFLAGS", "-C target-feature=+crt-static");
    if !cargo.status()?.success() {
        return Err("the servers could not be built".into());
    }
    let mut this_program = process::Command::new(env::current_exe()?);
    this_program.args(env::args_os().skip(1)).env("MUSTER_BIN_DIR", target().join(host).join("release"));
    Err(this_program.exec().into())
}

fn update_page() -> Result<(), Box<dyn Error>> {
    let results = fs::read_to_string(results_directory().join(report::FILE))?;
    Ok(fs::write(page_file(), page::update(&fs::read_to_string(page_file())?, &results)?)?)
}

fn page_file() -> PathBuf {
    root().join("docs/benchmarks/README.md")
}

fn results_directory() -> PathBuf {
    root().join("testing/bench/results")
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("this package is in testing/bench")
}

fn target() -> PathBuf {
    root().join(env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into()))
}
