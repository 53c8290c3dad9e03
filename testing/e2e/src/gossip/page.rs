//! Common parts of the gossip benchmarks: the description of the machine, table cells and the output file.

use std::path::{Path, PathBuf};
use std::time::Duration;

/// The processors and the current load averages of the machine.
pub fn machine() -> String {
    let load = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let load: Vec<&str> = load.split(' ').take(3).collect();
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    format!("{cores} cores ({}), load average {} at the start", model(), load.join(" "))
}

fn model() -> String {
    let told = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = told.lines().find_map(|line| line.strip_prefix("model name"));
    model.map_or("unknown", |model| model.trim_start_matches([' ', '\t', ':'])).to_owned()
}

/// Median and maximum in milliseconds.
pub fn times(mut times: Vec<Duration>) -> String {
    times.sort_unstable();
    match (times.get(times.len() / 2), times.last()) {
        (Some(median), Some(worst)) => format!("{} / {}", median.as_millis(), worst.as_millis()),
        _ => "-".to_owned(),
    }
}

/// Writes a page to a folder (default: `docs/benchmarks`) and reports its path.
///
/// # Errors
/// When the file cannot be written.
pub fn write(folder: Option<&Path>, name: &str, text: &str) -> Result<String, String> {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/benchmarks");
    let file: PathBuf = folder.unwrap_or(&docs).join(name);
    std::fs::write(&file, text).map_err(|error| format!("{}: {error}", file.display()))?;
    Ok(format!("written to {}", file.display()))
}
