//! The page behind `/metrics`, which `prometheus_client` encodes.
//!
//! ```
//! let mut page = muster_common::metrics::MetricsPage::default();
//! page.add_labeled_counters("probes_total", "Finished probes.", "result", [("direct", 7), ("failed", 1)]);
//! assert!(page.encode().contains("probes_total{result=\"failed\"} 1\n"));
//! ```
//!
//! - Each scrape fills a new page from the server's state. Nothing is global, so many nodes can share a process.
//! - Label values come from fixed sets or are ids of members, so the number of series is bounded.

use std::fmt::{self, Debug};
use std::sync::OnceLock;
use std::time::Duration;

pub use prometheus_client::encoding::prometheus_text::CONTENT_TYPE;
use prometheus_client::encoding::{
    EncodeCounterValue, EncodeGaugeValue, EncodeMetric, MetricEncoder, NoLabelSet, prometheus_text,
};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Metric, Registry};

/// The upper bounds of the latency histogram buckets, in seconds. The smallest bucket fits an in-memory read, and the
/// largest fits a write that waits until its timeout.
const BUCKETS: [f64; 14] = [0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0];

/// The metrics of one scrape. Names are given in full, so the name of a counter ends with `_total`.
#[derive(Debug, Default)]
pub struct MetricsPage(Registry);

/// A histogram of the durations of requests. It takes no memory and has no samples before the first request.
#[derive(Debug, Default)]
pub struct LatencyHistogram(OnceLock<Histogram>);

impl MetricsPage {
    /// Adds a counter without labels.
    pub fn add_counter(
        &mut self,
        name: &str,
        help: &str,
        value: impl EncodeCounterValue + Debug + Send + Sync + 'static,
    ) {
        self.register(name, help, ConstCounter::new(value));
    }

    /// Adds a counter for each value of a label.
    pub fn add_labeled_counters(
        &mut self,
        name: &str,
        help: &str,
        label: &'static str,
        counts: impl IntoIterator<Item = (&'static str, u64)>,
    ) {
        self.add_multi_label_counters(name, help, [label], counts.into_iter().map(|(value, count)| ([value], count)));
    }

    /// Adds a counter for each combination of the values of several labels.
    pub fn add_multi_label_counters<const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        labels: [&'static str; N],
        counts: impl IntoIterator<Item = ([impl ToString; N], u64)>,
    ) {
        let series = counts.into_iter().map(|(values, count)| (zip_labels(labels, values), ConstCounter::new(count)));
        self.register(name, help, ConstFamily { kind: MetricType::Counter, series: series.collect() });
    }

    /// Adds a gauge without labels.
    pub fn add_gauge(&mut self, name: &str, help: &str, value: impl EncodeGaugeValue + Debug + Send + Sync + 'static) {
        self.register(name, help, ConstGauge::new(value));
    }

    /// Adds a gauge for each value of a label.
    pub fn add_labeled_gauges(
        &mut self,
        name: &str,
        help: &str,
        label: &'static str,
        levels: impl IntoIterator<Item = (impl ToString, impl EncodeGaugeValue + Debug + Send + Sync + 'static)>,
    ) {
        let series = levels.into_iter().map(|(value, level)| (zip_labels([label], [value]), ConstGauge::new(level)));
        self.register(name, help, ConstFamily { kind: MetricType::Gauge, series: series.collect() });
    }

    /// Adds a histogram from the caller's bucket counts. Each of `buckets` is an upper bound with a non-cumulative
    /// count. `overflow_count` counts the samples above the last bound.
    pub fn add_histogram(
        &mut self,
        name: &str,
        help: &str,
        buckets: &[(Duration, u64)],
        overflow_count: u64,
        sum: Duration,
    ) {
        let bounded = buckets.iter().map(|(bound, count)| (bound.as_secs_f64(), *count));
        let buckets = bounded.chain([(f64::INFINITY, overflow_count)]).collect();
        self.register(name, help, ConstHistogram { buckets, sum: sum.as_secs_f64() });
    }

    /// Adds one latency histogram per value of `label`, skipping those that have not recorded a request.
    pub fn add_latency_histograms<'a>(
        &mut self,
        name: &str,
        help: &str,
        label: &'static str,
        all: impl IntoIterator<Item = (&'static str, &'a LatencyHistogram)>,
    ) {
        let series = all.into_iter().filter_map(|(value, latencies)| {
            let histogram = latencies.0.get()?;
            Some((zip_labels([label], [value]), histogram.clone()))
        });
        self.register(name, help, ConstFamily { kind: MetricType::Histogram, series: series.collect() });
    }

    /// Adds the metrics of this process. A system without `/proc`, such as macOS, has none.
    pub fn add_process_metrics(&mut self) {
        if let Some(bytes) = read_resident_memory_bytes() {
            self.add_gauge("process_resident_memory_bytes", "Resident memory.", bytes);
        }
        if let Some(seconds) = read_process_cpu_seconds() {
            self.add_counter("process_cpu_seconds_total", "User and system processor time.", seconds);
        }
        // The kernel derives its boot time from the wall clock, so a later reading could look like a restart.
        static START_TIME: OnceLock<Option<f64>> = OnceLock::new();
        if let Some(seconds) = *START_TIME.get_or_init(read_process_start_time) {
            self.add_gauge("process_start_time_seconds", "Start of the process, since the Unix epoch.", seconds);
        }
        if let Ok(open) = std::fs::read_dir("/proc/self/fd") {
            self.add_gauge("process_open_fds", "Open file descriptors.", open.count());
        }
    }

    /// Encodes the page in the format named by [`CONTENT_TYPE`].
    pub fn encode(&self) -> String {
        let mut text = String::new();
        // Writing to a String cannot fail.
        let _: fmt::Result = prometheus_text::encode(&mut text, &self.0);
        text
    }

    fn register(&mut self, name: &str, help: &str, metric: impl Metric) {
        // The library appends `_total` to the name of a counter, and a period to each help text.
        self.0.register(name.trim_end_matches("_total"), help.trim_end_matches('.'), metric);
    }
}

impl LatencyHistogram {
    /// Records the duration of a request.
    pub fn observe(&self, duration: Duration) {
        self.0.get_or_init(|| Histogram::new(BUCKETS)).observe(duration.as_secs_f64());
    }
}

type Labels = Vec<(&'static str, String)>;

fn zip_labels<const N: usize>(labels: [&'static str; N], values: [impl ToString; N]) -> Labels {
    labels.into_iter().zip(values.iter().map(ToString::to_string)).collect()
}

/// A metric family that encodes its series in a fixed order, unlike `prometheus_client`'s `Family`, whose order is
/// random.
#[derive(Debug)]
struct ConstFamily<M> {
    kind: MetricType,
    series: Vec<(Labels, M)>,
}

impl<M: EncodeMetric> EncodeMetric for ConstFamily<M> {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        for (labels, metric) in &self.series {
            metric.encode(encoder.encode_family(labels)?)?;
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        self.kind
    }
}

#[derive(Debug)]
struct ConstHistogram {
    buckets: Vec<(f64, u64)>,
    sum: f64,
}

impl EncodeMetric for ConstHistogram {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let count = self.buckets.iter().map(|(_, count)| count).sum();
        encoder.encode_histogram::<NoLabelSet>(self.sum, count, &self.buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

fn read_resident_memory_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kibibytes: u64 = resident.trim().trim_end_matches(" kB").parse().ok()?;
    Some(kibibytes * 1024)
}

fn read_process_cpu_seconds() -> Option<f64> {
    Some(read_process_time(14)? + read_process_time(15)?)
}

fn read_process_start_time() -> Option<f64> {
    let stat = std::fs::read_to_string("/proc/stat").ok()?;
    let boot_time: f64 = stat.lines().find_map(|line| line.strip_prefix("btime "))?.parse().ok()?;
    Some(boot_time + read_process_time(22)?)
}

/// Returns the seconds in a field of `/proc/self/stat`, by its number in proc(5).
fn read_process_time(field: usize) -> Option<f64> {
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    // The second field is the program's name in parentheses, and may contain anything.
    let ticks: u64 = stat.rsplit_once(')')?.1.split_whitespace().nth(field - 3)?.parse().ok()?;
    // Linux reports 100 ticks a second on every machine.
    Some(ticks as f64 / 100.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_help_texts_stay_as_given() {
        let mut page = MetricsPage::default();
        page.add_multi_label_counters("a_total", "A.", ["y", "x"], [(["1", ""], 3)]);
        assert_eq!(page.encode(), "# HELP a_total A.\n# TYPE a_total counter\na_total{y=\"1\",x=\"\"} 3\n");
    }

    #[test]
    fn latencies_appear_with_their_first_request() {
        let used = LatencyHistogram::default();
        used.observe(Duration::from_secs(1));
        let mut page = MetricsPage::default();
        page.add_latency_histograms("t", "T.", "call", [("used", &used), ("idle", &LatencyHistogram::default())]);
        let text = page.encode();
        assert!(text.contains("t_bucket{call=\"used\",le=\"0.5\"} 0\nt_bucket{call=\"used\",le=\"1\"} 1\n"), "{text}");
        assert!(!text.contains("idle"), "{text}");
    }

    #[test]
    fn only_linux_has_metrics_of_the_process() {
        let mut page = MetricsPage::default();
        page.add_process_metrics();
        let text = page.encode();
        for name in [
            "process_resident_memory_bytes",
            "process_cpu_seconds_total",
            "process_start_time_seconds",
            "process_open_fds",
        ] {
            assert_eq!(text.contains(&format!("\n{name} ")), cfg!(target_os = "linux"), "{name} in {text}");
        }
    }
}
