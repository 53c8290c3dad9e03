//! Formats the results of a benchmark.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_load::{Latencies, Tally};
use serde_json::{Value, json};

use crate::failure::Failure;
use crate::output::{self, Cell, Format, TextStyle};

/// The benchmark's results, summed over all connections.
#[derive(Default)]
pub(super) struct Report {
    rows: Vec<Row>,
    errors: BTreeMap<String, u64>,
}

/// The results for one kind of request.
struct Row {
    name: &'static str,
    elapsed: Duration,
    latencies: Latencies,
}

impl Row {
    fn requests_per_second(&self) -> f64 {
        self.latencies.len() as f64 / self.elapsed.as_secs_f64().max(1e-9)
    }

    /// Returns the p50, p90, p99, p99.9 and maximum latencies in microseconds.
    fn latency_percentiles_micros(&self) -> [u64; 5] {
        let at = |quantile| self.latencies.value_at_quantile(quantile);
        [at(0.5), at(0.9), at(0.99), at(0.999), self.latencies.max()]
    }
}

impl Report {
    /// Adds the results of one run. `in_session` is set if its writes used a session, as the client library does.
    pub(super) fn record_run(&mut self, in_session: bool, tally: Tally) {
        let writes = if in_session { "write" } else { "plain write" };
        for (name, latencies) in [(writes, tally.writes), ("read", tally.reads)] {
            if !latencies.is_empty() {
                self.rows.push(Row { name, elapsed: tally.elapsed, latencies });
            }
        }
        for (kind, count) in tally.errors {
            *self.errors.entry(kind).or_default() += count;
        }
    }

    /// Whether no request succeeded.
    pub(super) fn has_no_successful_requests(&self) -> bool {
        self.rows.is_empty()
    }

    pub(super) fn print(&self, format: Format) -> Result<(), Failure> {
        match format {
            Format::Json => output::print_json(&self.to_json())?,
            Format::Plain => {
                for row in &self.rows {
                    let name = row.name.to_owned();
                    let done = row.latencies.len().to_string();
                    let rate = format!("{:.0}", row.requests_per_second());
                    let [p50, p90, p99, p999, max] = row.latency_percentiles_micros().map(|micros| micros.to_string());
                    output::print_tab_separated([name, done, rate, p50, p90, p99, p999, max])?;
                }
                for (kind, count) in &self.errors {
                    output::print_tab_separated(["error".to_owned(), count.to_string(), kind.clone()])?;
                }
            }
            Format::Table => self.print_table()?,
        }
        Ok(())
    }

    fn print_table(&self) -> Result<(), Failure> {
        let cells = |row: &Row| -> [Cell; 8] {
            let rate = Cell::new(format!("{:.0}/s", row.requests_per_second()), TextStyle::Strong);
            let [p50, p90, p99, p999, max] =
                row.latency_percentiles_micros().map(|micros| Cell::from(format_millis(micros)));
            [row.name.into(), row.latencies.len().to_string().into(), rate, p50, p90, p99, p999, max]
        };
        if !self.has_no_successful_requests() {
            let rows: Vec<_> = self.rows.iter().map(cells).collect();
            output::print_table(["REQUEST", "DONE", "RATE", "P50", "P90", "P99", "P99.9", "MAX"], &rows, true)?;
        }
        if self.errors.is_empty() {
            output::print_line("No request failed.")?;
        } else {
            let cells = |(kind, n): (&String, &u64)| [Cell::new(n.to_string(), TextStyle::Bad), kind.as_str().into()];
            let rows: Vec<_> = self.errors.iter().map(cells).collect();
            output::print_table(["FAILED", "ERROR"], &rows, true)?;
        }
        Ok(())
    }

    fn to_json(&self) -> Value {
        let rows = self.rows.iter().map(|row| {
            let [p50, p90, p99, p999, max] = row.latency_percentiles_micros();
            let micros = json!({ "p50": p50, "p90": p90, "p99": p99, "p99_9": p999, "max": max });
            let seconds = row.elapsed.as_secs_f64();
            let result = json!({
                "done": row.latencies.len(),
                "per_second": row.requests_per_second(),
                "seconds": seconds,
                "micros": micros,
            });
            (row.name.replace(' ', "_"), result)
        });
        let mut object: serde_json::Map<String, Value> = rows.collect();
        object.insert("errors".to_owned(), json!(self.errors));
        Value::Object(object)
    }
}

fn format_millis(micros: u64) -> String {
    let ms = micros as f64 / 1000.0;
    if ms < 10.0 { format!("{ms:.2} ms") } else { format!("{ms:.0} ms") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_add_up_and_kinds_of_writes_do_not() {
        let mut report = Report::default();
        for in_session in [true, false] {
            let mut tally = Tally { elapsed: Duration::from_secs(2), ..Tally::default() };
            tally.writes.record(1000).unwrap();
            tally.errors.insert("503 no_leader".to_owned(), 3);
            report.record_run(in_session, tally);
        }
        let json = report.to_json();
        assert_eq!((json["write"]["done"].as_u64(), json["write"]["per_second"].as_f64()), (Some(1), Some(0.5)));
        assert_eq!(json["plain_write"]["done"].as_u64(), Some(1));
        assert_eq!(json["errors"]["503 no_leader"].as_u64(), Some(6));
        assert!(json.get("read").is_none());
    }
}
