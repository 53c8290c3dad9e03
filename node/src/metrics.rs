//! Writes the text format of Prometheus (version 0.0.4).
//!
//! The node counts with fixed sets of atomics. A client library would add locks to every request. Label values come
//! from fixed sets or are ids of members, so the number of series is bounded.

use std::fmt::{Display, Write};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// Upper bounds in microseconds, from a local read in memory to the longest wait of a write.
const BUCKETS: [u64; 14] =
    [100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 5_000_000];

/// A histogram of the times of requests.
#[derive(Debug, Default)]
pub(crate) struct Times {
    /// Not cumulative. The last bucket counts requests slower than every bound.
    counts: [AtomicU64; BUCKETS.len() + 1],
    sum_us: AtomicU64,
}

impl Times {
    pub(crate) fn add(&self, took: Duration) {
        let us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        self.counts[BUCKETS.partition_point(|&bound| bound < us)].fetch_add(1, Relaxed);
        self.sum_us.fetch_add(us, Relaxed);
    }

    /// Adds its samples to the family `name`, unless it is empty.
    pub(crate) fn write(&self, name: &str, label: (&str, &str), into: &mut Text) {
        let counts = self.counts.each_ref().map(|count| count.load(Relaxed));
        if counts == [0; _] {
            return;
        }
        let bounds = BUCKETS.iter().map(|bound| (*bound as f64 / 1e6).to_string()).chain(["+Inf".to_owned()]);
        let mut below = 0;
        for (bound, count) in bounds.zip(counts) {
            below += count;
            into.sample(&format!("{name}_bucket"), &[label, ("le", &bound)], below);
        }
        into.sample(&format!("{name}_sum"), &[label], self.sum_us.load(Relaxed) as f64 / 1e6);
        into.sample(&format!("{name}_count"), &[label], below);
    }
}

/// A page of metrics.
#[derive(Debug, Default)]
pub(crate) struct Text(String);

/// The type of a family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Grows until the process ends.
    Counter,
    /// Can grow and shrink.
    Gauge,
    /// Has buckets with `le`, a sum and a count.
    Histogram,
}

impl Text {
    /// Starts a family. Its samples must follow directly.
    pub(crate) fn family(&mut self, name: &str, kind: Kind, help: &str) {
        let kind = match kind {
            Kind::Counter => "counter",
            Kind::Gauge => "gauge",
            Kind::Histogram => "histogram",
        };
        let help = help.replace('\\', "\\\\").replace('\n', "\\n");
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}");
    }

    /// Adds a sample, with escaped label values.
    pub(crate) fn sample(&mut self, name: &str, labels: &[(&str, &str)], value: impl Display) {
        self.0.push_str(name);
        for (at, (label, text)) in labels.iter().enumerate() {
            let text = text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
            let _ = write!(self.0, "{}{label}=\"{text}\"", if at == 0 { '{' } else { ',' });
        }
        let _ = writeln!(self.0, "{} {value}", if labels.is_empty() { "" } else { "}" });
    }

    /// Adds a counter without labels.
    pub(crate) fn counter(&mut self, name: &str, help: &str, value: impl Display) {
        self.family(name, Kind::Counter, help);
        self.sample(name, &[], value);
    }

    /// Adds a gauge without labels.
    pub(crate) fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.family(name, Kind::Gauge, help);
        self.sample(name, &[], value);
    }

    /// The text of the page.
    pub(crate) fn into_string(self) -> String {
        self.0
    }
}

/// Adds the metrics of this process, as far as the kernel provides them.
pub(crate) fn process(into: &mut Text) {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kibibytes = resident.and_then(|rest| rest.trim().trim_end_matches(" kB").parse::<u64>().ok());
    if let Some(kibibytes) = kibibytes {
        into.gauge("process_resident_memory_bytes", "Resident memory.", kibibytes * 1024);
    }
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // The second field is the program's name in parentheses and may contain anything. The 14th and 15th fields are user
    // and system time in ticks. Linux reports 100 ticks a second on every machine.
    let mut fields = stat.rsplit_once(')').map_or("", |(_, rest)| rest).split_whitespace().skip(11);
    let mut ticks = || fields.next()?.parse::<u64>().ok();
    if let (Some(user), Some(system)) = (ticks(), ticks()) {
        let seconds = (user + system) as f64 / 100.0;
        into.counter("process_cpu_seconds_total", "User and system processor time.", seconds);
    }
    if let Ok(open) = std::fs::read_dir("/proc/self/fd") {
        into.gauge("process_open_fds", "Open file descriptors.", open.count());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_escaped_and_families_have_headers() {
        let mut text = Text::default();
        text.family("a_total", Kind::Counter, "What a\\b\nis.");
        text.sample("a_total", &[("x", "say \"hi\"\n\\"), ("y", "")], 3);
        text.gauge("b", "B.", 0.5);
        assert_eq!(
            text.into_string(),
            "# HELP a_total What a\\\\b\\nis.\n# TYPE a_total counter\na_total{x=\"say \\\"hi\\\"\\n\\\\\",y=\"\"} 3\n\
             # HELP b B.\n# TYPE b gauge\nb 0.5\n"
        );
    }

    #[test]
    fn the_process_reports_memory_time_and_files() {
        let mut text = Text::default();
        process(&mut text);
        let text = text.into_string();
        for name in ["process_resident_memory_bytes ", "process_cpu_seconds_total ", "process_open_fds "] {
            assert!(text.contains(&format!("\n{name}")), "{name} is missing in {text}");
        }
    }
}
