//! Formats the results as Markdown, so that the output can be published unchanged.

use std::fmt::Write as _;
use std::path::Path;
use std::{fs, io, thread};

use crate::cell::Cell;
use crate::options::{Options, Route};
use crate::results::{Idle, Results, Sample, Spread};
use crate::system::MEMBERS;

/// The systems, in the order of the tables.
pub(crate) const SYSTEMS: [&str; 7] = ["muster", "grpc", "ring", "before", "etcd", "floor", "bare"];
/// File systems in memory. An fsync costs nothing there, so the results would be meaningless.
const IN_MEMORY: [&str; 2] = ["tmpfs", "ramfs"];

/// Describes the machine and the options.
///
/// # Errors
/// When the data would not be on a disk.
pub(crate) fn conditions(options: &Options) -> io::Result<String> {
    let dir = std::env::temp_dir();
    let kind = file_system(&dir)?;
    if IN_MEMORY.contains(&kind.as_str()) {
        let why = format!(
            "{} is in memory ({kind}), where an fsync costs nothing; set TMPDIR to a folder on a disk",
            dir.display()
        );
        return Err(io::Error::other(why));
    }
    let cores = thread::available_parallelism().map_or(1, usize::from);
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease")?;
    let load = fs::read_to_string("/proc/loadavg")?;
    let load = load.split(' ').next().unwrap_or("unknown");
    let route = match options.route {
        Route::Spread => "connections are spread over all three members, and a single writer uses them in turn",
        Route::Leader => "all connections go to the leader",
    };
    Ok(format!(
        "{MEMBERS} members of each on one machine with {cores} processors ({}), Linux {}, load average {load} before the start, data on {kind}, fsync on everywhere; \
         the load generator shares the processors. Random values of {} bytes; {route}. {} alternating rounds of \
         {:.1} s a measurement after {:.1} s of warm-up.\n",
        processor().unwrap_or_else(|| "unknown".to_owned()),
        kernel.trim(),
        options.value_size,
        options.rounds,
        options.measured().as_secs_f64(),
        options.warm_up().as_secs_f64(),
    ))
}

fn processor() -> Option<String> {
    let info = fs::read_to_string("/proc/cpuinfo").ok()?;
    let line = info.lines().find(|line| line.starts_with("model name"))?;
    Some(line.split_once(':')?.1.trim().to_owned())
}

/// Type of the file system that contains a folder: that of the longest matching mount point.
fn file_system(dir: &Path) -> io::Result<String> {
    let dir = dir.canonicalize()?;
    let mounts = fs::read_to_string("/proc/mounts")?;
    let points = mounts.lines().filter_map(|line| {
        let mut words = line.split(' ').skip(1);
        Some((words.next()?, words.next()?))
    });
    let above = points.filter(|(point, _)| dir.starts_with(point));
    let (_, kind) = above.max_by_key(|(point, _)| point.len()).ok_or_else(|| io::Error::other("no mounts"))?;
    Ok(kind.to_owned())
}

/// Prints a measurement as soon as it is complete.
pub(crate) fn progress(round: usize, cell: Cell, system: &str, sample: &Sample) {
    println!(
        "round {} | {:<24} | {:<6} | {:>8.0}/s | p50 {:>8} | p99 {:>8} | servers {:.2} generator {:.2} processors{}",
        round + 1,
        cell.title(),
        system,
        sample.rate,
        time(sample.p50),
        time(sample.p99),
        sample.busy,
        sample.generator,
        match &sample.first_failure {
            Some(failure) => format!(" | {} FAILED, first: {failure}", sample.failures),
            None => String::new(),
        },
    );
}

/// All tables for one number of keys.
pub(crate) fn tables(results: &Results) -> String {
    let mut text = format!(
        "\n| {} keys | | requests/s, median (min to max) | p50 | p99 | p99.9 | slowest | bytes written by each member per byte of a value | processor time per request, all servers (kernel share) | largest server |\n\
         |---|---|---|---|---|---|---|---|---|---|\n",
        results.keys
    );
    for cell in results.cells() {
        for system in SYSTEMS {
            let figure = |of: fn(&Sample) -> f64| results.spread(cell, system, of);
            let Some(rate) = figure(|s| s.rate) else { continue };
            let shown = |of: fn(&Sample) -> f64| figure(of).map_or(0.0, |spread| spread.median);
            let failures: u64 = results.of(cell, system).iter().map(|s| s.failures).sum();
            let failed = if failures > 0 { format!(", **{failures} failed**") } else { String::new() };
            let written = match shown(|s| s.written) {
                ratio if ratio.is_finite() => format!("{ratio:.1}"),
                ratio if ratio.is_nan() => "unknown".to_owned(),
                _ => "-".to_owned(),
            };
            let _ = writeln!(
                text,
                "| {} | {system} | {}{failed} | {} | {} | {} | {} | {written} | {} ({:.0} %) | {:.0} MiB |",
                cell.title(),
                spread(&rate, |rate| format!("{rate:.0}")),
                time(shown(|s| s.p50)),
                time(shown(|s| s.p99)),
                time(shown(|s| s.p999)),
                time(shown(|s| s.slowest)),
                time(shown(|s| s.processor)),
                shown(|s| s.system_share) * 100.0,
                shown(|s| s.memory),
            );
        }
    }
    for (system, other) in
        [("muster", "etcd"), ("muster", "floor"), ("muster", "before"), ("grpc", "muster"), ("ring", "muster")]
    {
        let head = format!(
            "\n| {system} relative to {other}, per round | rate | p50 | p99 | processor time |\n|---|---|---|---|---|\n"
        );
        let mut rows = String::new();
        for cell in results.cells() {
            let ratio = |of: fn(&Sample) -> f64| {
                Some(spread(&results.ratio(cell, (system, other), of)?, |ratio| format!("{ratio:.2}")))
            };
            let Some(rate) = ratio(|s| s.rate) else { continue };
            let [p50, p99, processor] =
                [ratio(|s| s.p50), ratio(|s| s.p99), ratio(|s| s.processor)].map(Option::unwrap_or_default);
            let _ = writeln!(rows, "| {} | {rate} | {p50} | {p99} | {processor} |", cell.title());
        }
        if !rows.is_empty() {
            text += &(head + &rows);
        }
    }
    text += "\n| idle after all rounds | processor time of a member, in percent of a core | largest server |\n|---|---|---|\n";
    for (system, rounds) in &results.idle {
        let figure = |of: fn(&Idle) -> f64| Spread::of(rounds.iter().map(of).collect());
        if let (Some(busy), Some(memory)) = (figure(|idle| idle.busy * 100.0), figure(|idle| idle.memory)) {
            let busy = spread(&busy, |busy| format!("{busy:.2}"));
            let _ = writeln!(text, "| {system} | {busy} | {:.0} MiB |", memory.median);
        }
    }
    text
}

/// Formats a spread as `median (min to max)`.
pub(crate) fn spread(figures: &Spread, show: impl Fn(f64) -> String) -> String {
    format!("{} ({} to {})", show(figures.median), show(figures.least), show(figures.most))
}

/// Formats a duration in microseconds with a suitable unit.
pub(crate) fn time(micros: f64) -> String {
    match micros {
        ..1e3 => format!("{micros:.0} µs"),
        1e3..1e4 => format!("{:.2} ms", micros / 1e3),
        1e4..1e6 => format!("{:.0} ms", micros / 1e3),
        _ => format!("{:.1} s", micros / 1e6),
    }
}
