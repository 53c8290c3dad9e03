//! Compares three Muster nodes with three etcd members under the same load, in alternating rounds. A bare actix handler
//! shows the limit for reads, and the [`floor`] shows that for writes.
//!
//! ```text
//! options ── cells (kinds of load) x systems x rounds ── results ── report (text), chart (SVG)
//! ```
//!
//! `cargo bench -p muster-e2e --bench versus` measures the static binaries that are released. It takes them from
//! `MUSTER_BIN_DIR` or builds them. etcd comes from `ETCD` or `PATH`; if it is missing, the benchmark says so and skips
//! it. All servers run all the time, with their data under `TMPDIR`, which must be on a disk. `--help` lists the
//! options. `--systems muster,ring,bare` compares the ring keyspace (`/d`) with `/kv` on the same nodes.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a benchmark panics if it cannot continue")]
#![expect(clippy::print_stdout, reason = "a benchmark is a program for a terminal")]

mod bare;
mod binaries;
mod cell;
mod chart;
mod etcd;
mod floor;
mod goals;
#[path = "../papers/chart.rs"]
mod lines;
mod muster;
mod options;
mod report;
mod results;
mod system;

use std::process::ExitCode;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use clap::Parser;
use muster_e2e::drive::usage;
use options::Options;
use results::{Results, Sample};
use system::System;
use tokio::runtime::{Builder, Runtime};

/// The servers get 10 s to finish their work in the background, and to release memory.
const SETTLE: Duration = Duration::from_secs(10);

/// The allocator of `muster-node`, so that the bare handler differs only in the missing store.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let options = Options::parse();
    let done = match (options.serve_bare, &options.serve_floor) {
        (Some(at), _) => bare::serve(at, options.value_size),
        (_, Some(followers)) => floor::serve(followers, options.value_size),
        (None, None) => binaries::prepare(&options).and_then(|ready| match ready {
            binaries::Prepared::Here => run(&options),
            binaries::Prepared::Elsewhere(code) => std::process::exit(code),
        }),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("versus: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(options: &Options) -> io::Result<()> {
    let conditions = report::conditions(options)?;
    println!("{conditions}");
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let systems = runtime.block_on(System::start_all(options))?;
    let mut all = Vec::new();
    for keys in &options.sizes {
        all.push(measure(&systems, *keys, options, &runtime)?);
        // After each size, because a system may fail to load the next one.
        publish(&conditions, &all, options)?;
    }
    Ok(())
}

/// Prints the results so far, and writes them to the output folder.
fn publish(conditions: &str, all: &[Results], options: &Options) -> io::Result<()> {
    // The goals are for the short load.
    let goals = if options.sustained { String::new() } else { format!("\n{}", goals::table(&all[0])) };
    let text = conditions.to_owned() + &goals + &all.iter().map(report::tables).collect::<String>();
    println!("\n{text}");
    if let Some(out) = options.out() {
        let name = if options.sustained { "sustained" } else { "versus" };
        let json: Vec<_> = all.iter().flat_map(Results::json).collect();
        fs::create_dir_all(&out)?;
        fs::write(out.join(name).with_extension("md"), text)?;
        fs::write(out.join(name).with_extension("json"), serde_json::to_vec(&json)?)?;
        chart::write_all(all, options.sustained, &out)?;
        println!("written to {}", out.display());
    }
    Ok(())
}

/// Loads this many keys and measures all cells on all systems.
fn measure(systems: &[System], keys: u64, options: &Options, runtime: &Runtime) -> io::Result<Results> {
    let mut results = Results::new(keys);
    for system in systems {
        runtime.block_on(system.fill(keys, options))?;
    }
    for round in 0..options.rounds {
        for cell in &options.cells {
            // Rotate the order, so that side effects such as dirty pages or a warm disk affect all systems equally.
            let mut order: Vec<&System> = systems.iter().collect();
            order.rotate_left(round % systems.len());
            for system in order {
                let Some(job) = runtime.block_on(system.job(*cell, keys, options)) else { continue };
                let outcome = job.run(&system.pids())?;
                for ((row, requests), tally) in cell.rows().iter().zip(&job.requests).zip(&outcome.tallies) {
                    let sample = Sample::new(&outcome, requests, tally);
                    report::progress(round, *row, system.name(), &sample);
                    results.add(*row, system.name(), sample);
                }
            }
        }
    }
    rest(systems, options, &mut results)?;
    Ok(results)
}

/// Records the processor time and the memory of the idle stores. They are measured at the same time.
fn rest(systems: &[System], options: &Options, results: &mut Results) -> io::Result<()> {
    let mut stores = Vec::from_iter(systems.iter().filter(|system| system.is_store()));
    stores.dedup_by_key(|store| store.pids());
    let used = || stores.iter().map(|store| usage::exact_time(&store.pids())).collect::<io::Result<Vec<_>>>();
    thread::sleep(SETTLE);
    for _ in 0..options.rounds {
        let began = Instant::now();
        let before = used()?;
        thread::sleep(options.measured().min(SETTLE));
        for ((store, before), after) in stores.iter().zip(before).zip(used()?) {
            results.rest(store.name(), (after - before).div_duration_f64(began.elapsed()), &usage::of(&store.pids())?);
        }
    }
    Ok(())
}
