//! Collects measurements and computes medians, spreads and ratios.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_e2e::drive::{Latencies, Outcome, Requests, Tally, Usage};
use serde::Serialize;
use serde_json::{Value, json};

use crate::cell::Cell;
use crate::system::MEMBERS;

/// A measurement of one system in one row of the tables.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Sample {
    /// Successful requests per second.
    pub(crate) rate: f64,
    /// Median latency in microseconds.
    pub p50: f64,
    /// 99th percentile in microseconds.
    pub p99: f64,
    /// 99.9th percentile in microseconds.
    pub(crate) p999: f64,
    /// Highest latency in microseconds.
    pub(crate) slowest: f64,
    /// p50 and p99 of the requests that were sent in each second; 0 if none of them succeeded.
    pub(crate) seconds: Vec<[f64; 2]>,
    /// Bytes that each member wrote to the disk for each byte of a written value. Infinite for reads, and not a number
    /// if the disk has no statistics.
    pub(crate) written: f64,
    /// Processor time of all servers per request, in microseconds.
    pub(crate) processor: f64,
    /// Share of that time spent in the kernel.
    pub(crate) system_share: f64,
    /// Average number of processors that the servers used.
    pub(crate) busy: f64,
    /// Average number of processors that the load generator used.
    pub(crate) generator: f64,
    /// Memory of the largest server in MiB.
    pub(crate) memory: f64,
    /// Number of failed requests.
    pub(crate) failures: u64,
    /// The first failure.
    pub(crate) first_failure: Option<String>,
}

/// All measurements with one number of keys.
#[derive(Debug, Default)]
pub(crate) struct Results {
    /// Number of keys.
    pub(crate) keys: u64,
    samples: BTreeMap<(Cell, &'static str), Vec<Sample>>,
    /// The rounds of each store after the load.
    pub(crate) idle: BTreeMap<&'static str, Vec<Idle>>,
}

/// A measurement of an idle store.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Idle {
    /// The share of a processor that a member uses on average.
    pub(crate) busy: f64,
    /// Memory of the largest member in MiB.
    pub(crate) memory: f64,
}

/// Median, minimum and maximum.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Spread {
    pub(crate) median: f64,
    pub(crate) least: f64,
    pub(crate) most: f64,
}

const MIB: f64 = 1024.0 * 1024.0;

impl Sample {
    /// Converts the outcome of a job for one of its kinds of requests.
    #[expect(clippy::cast_precision_loss, reason = "counts below 2^52")]
    pub(crate) fn new(outcome: &Outcome, requests: &Requests, tally: &Tally) -> Self {
        let micros = |time: Duration| time.as_secs_f64() * 1e6;
        let latencies = tally.latencies();
        let quantile = |latencies: &Latencies, share| latencies.value_at_quantile(share) as f64 / 1e3;
        let all_answers: u64 = outcome.tallies.iter().map(Tally::answers).sum();
        let sent = tally.answers() as f64 * requests.sent() as f64;
        let user: Duration = outcome.servers.iter().map(|usage| usage.user).sum();
        let system: Duration = outcome.servers.iter().map(|usage| usage.system).sum();
        let largest = outcome.servers.iter().map(|usage| usage.resident).max().unwrap_or(0);
        let processor = user + system;
        let took = outcome.took.as_secs_f64();
        Self {
            rate: tally.answers() as f64 / took,
            p50: quantile(&latencies, 0.5),
            p99: quantile(&latencies, 0.99),
            p999: quantile(&latencies, 0.999),
            slowest: quantile(&latencies, 1.0),
            seconds: tally.seconds().iter().map(|second| [0.5, 0.99].map(|share| quantile(second, share))).collect(),
            written: outcome.written.map_or(f64::NAN, |bytes| bytes as f64 / MEMBERS as f64 / sent),
            processor: micros(processor) / (all_answers.max(1) as f64),
            system_share: system.as_secs_f64() / processor.as_secs_f64().max(f64::EPSILON),
            busy: processor.as_secs_f64() / took,
            generator: outcome.own.processor().as_secs_f64() / took,
            memory: largest as f64 / MIB,
            failures: tally.failures(),
            first_failure: tally.first_failure().map(str::to_owned),
        }
    }
}

impl Results {
    /// No measurements yet.
    pub(crate) fn new(keys: u64) -> Self {
        Self { keys, ..Self::default() }
    }

    /// An object for each system and row, with the measurements of all rounds.
    pub(crate) fn json(&self) -> Vec<Value> {
        let rows = self.samples.iter().map(|((cell, system), rounds)| {
            json!({"keys": self.keys, "row": cell.title(), "system": system, "rounds": rounds})
        });
        rows.collect()
    }

    /// Adds a measurement.
    pub(crate) fn add(&mut self, cell: Cell, system: &'static str, sample: Sample) {
        self.samples.entry((cell, system)).or_default().push(sample);
    }

    /// Records idle servers, which together used `busy` processors.
    #[expect(clippy::cast_precision_loss, reason = "sizes below 2^52")]
    pub(crate) fn rest(&mut self, system: &'static str, busy: f64, servers: &[Usage]) {
        let memory = servers.iter().map(|usage| usage.resident).max().unwrap_or(0) as f64 / MIB;
        self.idle.entry(system).or_default().push(Idle { busy: busy / MEMBERS as f64, memory });
    }

    /// Ratio of the processor times of two idle stores.
    pub(crate) fn idle_ratio(&self, system: &str, over: &str) -> Option<Spread> {
        let pairs = self.idle.get(system)?.iter().zip(self.idle.get(over)?);
        Spread::of(pairs.map(|(a, b)| a.busy / b.busy).collect())
    }

    /// The measured cells, in the order of the tables.
    pub(crate) fn cells(&self) -> Vec<Cell> {
        let mut cells: Vec<Cell> = self.samples.keys().map(|(cell, _)| *cell).collect();
        cells.dedup();
        cells
    }

    /// All rounds of one system in one cell, in order; empty if it was not measured.
    pub(crate) fn of(&self, cell: Cell, system: &'static str) -> &[Sample] {
        self.samples.get(&(cell, system)).map_or(&[], Vec::as_slice)
    }

    /// Spread of one value of a system in one cell.
    pub(crate) fn spread(&self, cell: Cell, system: &'static str, figure: impl Fn(&Sample) -> f64) -> Option<Spread> {
        Spread::of(self.of(cell, system).iter().map(figure).collect())
    }

    /// Ratio of one value between two systems. It is computed per round, because a disturbance usually affects both
    /// systems in the same round.
    pub(crate) fn ratio(
        &self,
        cell: Cell,
        (system, over): (&'static str, &'static str),
        figure: impl Fn(&Sample) -> f64,
    ) -> Option<Spread> {
        let pairs = self.of(cell, system).iter().zip(self.of(cell, over));
        Spread::of(pairs.map(|(a, b)| figure(a) / figure(b)).collect())
    }
}

impl Spread {
    /// Spread of these values; `None` if there are none.
    pub(crate) fn of(mut figures: Vec<f64>) -> Option<Self> {
        figures.sort_by(f64::total_cmp);
        let least = *figures.first()?;
        let most = *figures.last()?;
        let middle = figures.len() / 2;
        let median =
            if figures.len() % 2 == 1 { figures[middle] } else { f64::midpoint(figures[middle - 1], figures[middle]) };
        Some(Self { median, least, most })
    }
}
