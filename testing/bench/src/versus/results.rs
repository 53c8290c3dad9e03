//! The tables of a comparison. The last store is the baseline.
//!
//! A ratio above 1 always means "better than the baseline". Ratios are computed for each round, because a disturbance
//! of the machine usually affects all stores in the same round.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_load::Tally;

use crate::report::{Section, count, millis, one, spread, two};
use crate::requests::Measurement;
use crate::statistics::{mean, median};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unit {
    PerSecond,
    /// A rate relative to another rate. More is better only for this unit and for rates.
    Share,
    Milliseconds,
    Bytes,
    Mebibytes,
    Factor,
}

impl Unit {
    pub(super) fn show(self, value: f64) -> String {
        match self {
            Self::PerSecond => format!("{}/s", count(value.round() as u64)),
            Self::Milliseconds => millis(value),
            Self::Bytes => format!("{} B", count(value.round() as u64)),
            Self::Mebibytes => format!("{value:.0} MiB"),
            Self::Share => two(value),
            Self::Factor => one(value),
        }
    }
}

/// The result of one store in one round.
#[derive(Debug, Clone)]
pub(crate) struct Sample {
    pub(crate) value: f64,
    /// The median latency, the 99th percentile and the processor time of a request, in milliseconds.
    pub(crate) details: Option<[f64; 3]>,
    /// The processor time of the servers, for a sample without `details`.
    pub(crate) processor_millis: Option<f64>,
    pub(crate) errors: BTreeMap<String, u64>,
}

impl Sample {
    pub(crate) fn of(value: f64) -> Self {
        Self { value, details: None, processor_millis: None, errors: BTreeMap::new() }
    }

    pub(crate) fn time(time: Duration) -> Self {
        Self::of(time.as_secs_f64() * 1e3)
    }

    /// Returns the mean value and the mean processor time of successful requests.
    pub(crate) fn mean(samples: &[Self]) -> Self {
        let values = Vec::from_iter(samples.iter().map(|sample| sample.value));
        Self { processor_millis: processor_times(samples).map(|times| mean(&times)), ..Self::of(mean(&values)) }
    }

    /// A quantile of the latencies.
    pub(super) fn latency(tally: &Tally, quantile: f64) -> Self {
        Self { errors: tally.errors.clone(), ..Self::of(tally.latency_quantile_ms(quantile)) }
    }

    pub(crate) fn rate(Measurement { tally, processor_millis }: Measurement) -> Self {
        let details = Some([tally.latency_quantile_ms(0.5), tally.latency_quantile_ms(0.99), processor_millis]);
        Self { value: tally.successes_per_second(), details, processor_millis: None, errors: tally.errors }
    }
}

pub(super) struct Row {
    pub(super) title: String,
    pub(super) unit: Unit,
    /// The rounds of each store.
    pub(super) samples: Vec<Vec<Sample>>,
}

impl Row {
    /// Creates a row without samples.
    pub(super) fn new(title: &str, unit: Unit, stores: usize) -> Self {
        Self { title: title.to_owned(), unit, samples: vec![Vec::new(); stores] }
    }

    fn cells(&self) -> Vec<String> {
        let values = |rounds: &[Sample]| Vec::from_iter(rounds.iter().map(|sample| sample.value));
        let ratio = |(own, baseline): (&Sample, &Sample)| match self.unit {
            Unit::PerSecond | Unit::Share => own.value / baseline.value,
            Unit::Milliseconds | Unit::Bytes | Unit::Mebibytes | Unit::Factor => baseline.value / own.value,
        };
        let (baseline, others) = self.samples.split_last().expect("a comparison has a store");
        let mut cells = vec![self.title.clone()];
        for rounds in others {
            cells.push(spread(&values(rounds), |value| self.unit.show(value)));
            let ratios: Vec<f64> = rounds.iter().zip(baseline).map(ratio).collect();
            let text = spread(&ratios, two);
            cells.push(if median(&ratios) < 1.0 { format!("**{text}**") } else { text });
        }
        cells.push(spread(&values(baseline), |value| self.unit.show(value)));
        cells
    }

    fn processor_cells(&self) -> Option<Vec<String>> {
        let mut cells = vec![self.title.clone()];
        for rounds in &self.samples {
            cells.push(spread(&processor_times(rounds)?, millis));
        }
        Some(cells)
    }

    fn detail_cells(&self) -> Option<Vec<String>> {
        let mut cells = vec![self.title.clone()];
        for rounds in &self.samples {
            let details: Vec<[f64; 3]> = rounds.iter().map(|sample| sample.details).collect::<Option<_>>()?;
            let medians = [0, 1, 2].map(|index| median(&Vec::from_iter(details.iter().map(|round| round[index]))));
            cells.push(medians.map(millis).join(" / "));
        }
        Some(cells)
    }
}

#[derive(Default)]
pub(crate) struct Results {
    /// The names of the stores.
    pub(super) names: Vec<String>,
    pub(super) rows: Vec<Row>,
}

impl Results {
    /// Adds a row with one sample for each store.
    pub(super) fn add_once(&mut self, title: &str, unit: Unit, samples: impl Iterator<Item = Sample>) {
        self.rows.push(Row { title: title.to_owned(), unit, samples: samples.map(|sample| vec![sample]).collect() });
    }

    /// Adds the rows of another comparison of the same stores.
    pub(crate) fn append(&mut self, other: Self) {
        self.names = other.names;
        self.rows.extend(other.rows);
    }

    pub(crate) fn report(&self, section: &mut Section) {
        let mut head = vec![""];
        head.extend(self.names.iter().flat_map(|name| [name.as_str(), "ratio"]));
        head.pop();
        section.table(&head, &Vec::from_iter(self.rows.iter().map(Row::cells)));

        let details = Vec::from_iter(self.rows.iter().filter_map(Row::detail_cells));
        let times = Vec::from_iter(self.rows.iter().filter_map(Row::processor_cells));
        for (title, rows) in [("p50 / p99 / processor time", details), ("processor time", times)] {
            if !rows.is_empty() {
                let mut head = vec![title];
                head.extend(self.names.iter().map(String::as_str));
                section.table(&head, &rows);
            }
        }

        let mut failures = Vec::new();
        for row in &self.rows {
            for (name, rounds) in self.names.iter().zip(&row.samples) {
                let mut totals = BTreeMap::new();
                for (error, times) in rounds.iter().flat_map(|sample| &sample.errors) {
                    *totals.entry(error).or_insert(0) += times;
                }
                for (error, times) in totals {
                    failures.push(vec![count(times), name.clone(), row.title.clone(), error.clone()]);
                }
            }
        }
        if failures.is_empty() {
            section.note("No measured request failed.");
        } else {
            section.table(&["failed requests", "store", "load", "error"], &failures);
        }
    }
}

fn processor_times(samples: &[Sample]) -> Option<Vec<f64>> {
    samples.iter().map(|sample| sample.processor_millis).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ratio_is_bold_where_the_baseline_is_better() {
        let samples = [[20.0, 30.0, 80.0], [10.0, 20.0, 20.0]].map(|rounds| rounds.map(Sample::of).to_vec());
        let cells = |unit| Row { title: "load".to_owned(), unit, samples: samples.to_vec() }.cells();
        assert_eq!(
            cells(Unit::PerSecond),
            ["load", "30/s (20/s to 80/s)", "2.00 (1.50 to 4.00)", "20/s (10/s to 20/s)"]
        );
        assert_eq!(cells(Unit::Milliseconds)[2], "**0.50 (0.25 to 0.67)**");
    }
}
