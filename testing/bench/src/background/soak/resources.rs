//! Samples the resources that the nodes of the soak test use.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use std::{fs, process};

use muster_e2e::Cluster;

use super::trend::{RULE, Trend, means};
use crate::machine::{self, MIB};
use crate::report::{Section, one};

/// The parts of a data directory, as [`part_of`] names them.
const PARTS: [&str; 7] = ["log", "tables", "history", "values", "ring log", "ring state", "other"];

#[derive(Debug, Default)]
pub(super) struct Resources {
    series: BTreeMap<String, Vec<f64>>,
    /// The load generator's processor time per request. It changes only with the speed of the machine.
    control: Vec<f64>,
    /// The processor time of each process at the last sample.
    processor_times: BTreeMap<u32, Duration>,
    requests: u64,
}

impl Resources {
    /// Takes a sample after this many requests in total, and returns it as a line of text.
    pub(super) fn sample(&mut self, cluster: &Cluster, requests: u64) -> String {
        let new_requests = (requests - self.requests) as f64;
        self.requests = requests;
        let mut sample = BTreeMap::from(PARTS.map(|part| (format!("disk: {part}, MiB"), 0.0)));
        let mut add = |name: &str, value: f64| *sample.entry(name.to_owned()).or_default() += value;
        for node in &cluster.nodes {
            let (name, pid) = (node.name(), node.process.pid());
            add("processor time per request, µs", self.take_processor_micros(pid) / new_requests);
            let memory = node.process.anonymous_bytes().map_or(f64::NAN, |bytes| bytes as f64 / MIB);
            add(&format!("memory of {name}, MiB"), memory);
            add("open files", count_proc_entries(pid, "fd"));
            add("threads", count_proc_entries(pid, "task"));
            for (path, bytes) in machine::files_in(node.dir()) {
                let part = part_of(path.strip_prefix(node.dir()).expect("the file is in the directory"));
                add(&format!("disk: {part}, MiB"), bytes as f64 / MIB);
                add("disk, MiB", bytes as f64 / MIB);
            }
        }
        let archive = cluster.directory("archive");
        add("archive, MiB", machine::directory_mib(&archive));
        add("archive, objects", machine::files_in(&archive).len() as f64);

        let control = self.take_processor_micros(process::id()) / new_requests;
        self.control.push(control);
        let mut fields = vec![format!("generator's time per request, µs={control:.0}")];
        for (name, value) in sample {
            fields.push(format!("{name}={value:.2}"));
            self.series.entry(name).or_default().push(value);
        }
        fields.join("; ")
    }

    pub(super) fn report(&self, section: &mut Section) {
        let row = |name: &str, samples: &[f64], verdict: &str| {
            let [first, middle, last] = means(samples).map(one);
            vec![name.to_owned(), first, middle, last, verdict.to_owned()]
        };
        let mut rows = Vec::new();
        for (name, samples) in &self.series {
            let verdict = match Trend::of(samples) {
                Trend::LevelsOff => "levels off",
                Trend::Grows => "**grows**",
                Trend::Unknown => "**too few samples**",
            };
            rows.push(row(name, samples, verdict));
        }
        rows.push(row("the load generator's time per request, µs", &self.control, "shows the machine's speed"));
        section.note(format!("{RULE} Memory is resident anonymous memory. The other rows are sums over all nodes."));
        section.table(&["mean", "first third", "middle third", "last third", "verdict"], &rows);
        section.check(self.series.values().all(|it| Trend::of(it) == Trend::LevelsOff), "every resource levels off");
    }

    /// Returns the processor time of a process since the last sample, or since its start.
    fn take_processor_micros(&mut self, pid: u32) -> f64 {
        let now = machine::processor_time(&[pid]);
        now.saturating_sub(self.processor_times.insert(pid, now).unwrap_or_default()).as_secs_f64() * 1e6
    }
}

fn count_proc_entries(pid: u32, directory: &str) -> f64 {
    fs::read_dir(format!("/proc/{pid}/{directory}")).map_or(f64::NAN, |entries| entries.count() as f64)
}

fn part_of(file: &Path) -> &'static str {
    match Vec::from_iter(file.iter().filter_map(|name| name.to_str()))[..] {
        ["log", ..] => "log",
        ["state", _, "history", ..] => "history",
        ["state", _, "values", ..] => "values",
        ["state", ..] => "tables",
        ["ring", "log", ..] => "ring log",
        ["ring", ..] => "ring state",
        _ => "other",
    }
}
