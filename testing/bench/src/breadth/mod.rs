//! The CPU time of each feature beside etcd's, on a small and a large input.
//!
//! ```text
//! rows ──> basics, grpc, http, commands ──> Trial (turns and clocks) ──> Servers (Muster or etcd)
//! ```
//!
//! A row is one function, which runs once for each store. It prepares its data, and passes one operation to
//! [`Trial::measure`]. The operation asserts that it has succeeded, and that a read has returned all its keys.

mod basics;
mod commands;
mod data;
mod grpc;
mod http;
mod rows;
mod servers;
mod trial;

use std::panic::AssertUnwindSafe;
use std::process;
use std::rc::Rc;
use std::time::Duration;

use data::Data;
use futures_util::FutureExt;
use futures_util::future::join;
use rows::Row;
use servers::{Servers, Store};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;
use tokio::time::timeout;
use trial::{Times, Trial, Turns};

use crate::machine;
use crate::options::Options;
use crate::report::{Section, count, millis, spread, two};
use crate::statistics::median;

/// The slowest case needs about a minute on an idle machine.
const CASE_TIMEOUT: Duration = Duration::from_secs(600);
const INPUTS: [&str; 2] = ["small", "large"];

/// The times of Muster and of etcd for one input, or the reason for a failure.
struct Case(Result<[Times; 2], String>);

struct MeasuredRow {
    title: String,
    sizes: [u64; 2],
    /// The small and the large input, first open and then with a secret. `None` if the case was not run.
    cases: [Option<Case>; 4],
}

pub(crate) fn measure(options: &Options) -> Section {
    // One thread, so that the rows that count this process do not pay for switching threads.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let stop = listen_for_stop_signal();
    let section = runtime.block_on(async {
        tokio::select! {
            section = measure_rows(options) => Some(section),
            _ = stop => None,
        }
    });
    // By now, the servers and their directories have been dropped.
    section.unwrap_or_else(|| process::exit(1))
}

/// Reports SIGINT or SIGTERM. A handler cannot be uninstalled, so after the benchmark its thread ends the process.
fn listen_for_stop_signal() -> oneshot::Receiver<()> {
    let (sender, receiver) = oneshot::channel();
    std::thread::spawn(|| {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
            let mut terminate = signal(SignalKind::terminate()).unwrap();
            tokio::select! { _ = tokio::signal::ctrl_c() => {}, _ = terminate.recv() => {} }
        });
        if sender.send(()).is_err() {
            process::exit(1);
        }
    });
    receiver
}

async fn measure_rows(options: &Options) -> Section {
    let etcd = machine::version(&Store::Etcd.program(options));
    let mut rows = Vec::new();
    for row in rows::all().iter().filter(|row| options.selects(&row.title())) {
        rows.push(measure_row(row, options).await);
    }
    let mut section = Section::new("Every feature beside etcd");
    section.note(format!(
        "Each cell has the CPU time of etcd {etcd} divided by Muster's, and Muster's time for one operation. The worst \
         row comes first. Seed: {}. Rounds: {}.",
        options.seed,
        options.rounds(3)
    ));
    report(rows, &mut section);
    section
}

async fn measure_row(row: &Row, options: &Options) -> MeasuredRow {
    let title = row.title();
    // The draws depend on the title, so that `--only` does not change them.
    let data = Rc::new(Data::new(options.seed ^ (u64::from(crc32fast::hash(title.as_bytes())) << 32)));
    let sizes = row.sizes.map(|size| data.draw_size(size));
    let mut cases = [const { None }; 4];
    for &is_secured in row.security {
        for (input, size) in sizes.into_iter().enumerate().take(if options.quick { 1 } else { 2 }) {
            let case = measure_case(row, &data, size, is_secured, options).await;
            let column = 2 * usize::from(is_secured) + input;
            eprintln!("{title}, {}: {}", column_title(column), case.cell());
            cases[column] = Some(case);
        }
    }
    MeasuredRow { title, sizes, cases }
}

/// Runs a row on new clusters.
async fn measure_case(row: &Row, data: &Rc<Data>, size: u64, is_secured: bool, options: &Options) -> Case {
    // The servers outlive a panic. If they were dropped during it, the harness would keep their logs.
    let [muster, etcd] = [Store::Muster, Store::Etcd].map(|store| Rc::new(Servers::new(store, is_secured, options)));
    let turns = Rc::new(Turns::new(options.rounds(3), options.duration(1)));
    let run = async |servers: &Rc<Servers>| {
        let trial = Trial::start(row, size, servers.clone(), data.clone(), turns.clone()).await;
        (row.work)(&trial).await
    };
    let both = AssertUnwindSafe(join(run(&muster), run(&etcd))).catch_unwind();
    Case(match timeout(CASE_TIMEOUT, both).await {
        Ok(Ok(times)) => Ok(times.into()),
        Ok(Err(panic)) => {
            let message = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref().copied());
            Err(message.unwrap_or("a panic").replace('\n', " ").chars().take(300).collect())
        }
        Err(_) => Err(format!("no result within {CASE_TIMEOUT:?}")),
    })
}

fn report(mut rows: Vec<MeasuredRow>, section: &mut Section) {
    rows.sort_by(|a, b| median(&a.worst_ratios()).total_cmp(&median(&b.worst_ratios())));
    let columns = [0, 1, 2, 3].map(column_title);
    let head = [vec!["work", "N", "worst ratio"], columns.iter().map(String::as_str).collect()].concat();
    section.table(&head, &Vec::from_iter(rows.iter().map(MeasuredRow::cells)));
    for row in &rows {
        for (column, case) in columns.iter().zip(&row.cases) {
            if let Some(Case(Err(why))) = case {
                section.has_failed = true;
                section.note(format!("**Failed**: {}, {column}: {why}", row.title));
            }
        }
    }
}

fn column_title(column: usize) -> String {
    format!("{}{}", INPUTS[column % 2], if column < 2 { "" } else { ", secret" })
}

impl MeasuredRow {
    fn worst_ratios(&self) -> Vec<f64> {
        let ratios = self.cases.iter().flatten().map(Case::ratios);
        ratios.min_by(|a, b| median(a).total_cmp(&median(b))).expect("a row has a case")
    }

    fn cells(&self) -> Vec<String> {
        let mut cells = vec![self.title.clone(), self.sizes.map(count).join("; "), spread(&self.worst_ratios(), two)];
        cells.extend(self.cases.iter().map(|case| case.as_ref().map(Case::cell).unwrap_or_default()));
        cells
    }
}

impl Case {
    /// Returns the ratio of each round. A failure is worse than any ratio.
    fn ratios(&self) -> Vec<f64> {
        match &self.0 {
            Ok([muster, etcd]) => etcd.iter().zip(muster).map(|(etcd, muster)| etcd / muster).collect(),
            Err(_) => vec![f64::NEG_INFINITY],
        }
    }

    fn cell(&self) -> String {
        let Ok([muster, _]) = &self.0 else { return "**failed**".to_owned() };
        let ratio = median(&self.ratios());
        let bold = if ratio < 1.0 { "**" } else { "" };
        format!("{bold}{}{bold} ({})", two(ratio), millis(median(muster)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_come_first_and_then_the_rows_with_the_worst_case() {
        let ratio = |ratio| Some(Case(Ok([vec![2.0], vec![2.0 * ratio]])));
        let row = |title: &str, cases| MeasuredRow { title: title.to_owned(), sizes: [1, 9], cases };
        let rows = vec![
            row("level", [ratio(1.0), ratio(1.5), None, None]),
            row("mixed", [ratio(9.0), ratio(9.0), ratio(0.5), ratio(9.0)]),
            row("broken", [ratio(9.0), Some(Case(Err("no value".to_owned()))), None, None]),
        ];
        let mut section = Section::default();
        report(rows, &mut section);
        assert!(section.has_failed);
        let expected = [
            "| broken | 1; 9 | - | 9.00 (2.0 ms) | **failed** |  |  |",
            "| mixed | 1; 9 | 0.50 | 9.00 (2.0 ms) | 9.00 (2.0 ms) | **0.50** (2.0 ms) | 9.00 (2.0 ms) |",
            "| level | 1; 9 | 1.00 | 1.00 (2.0 ms) | 1.50 (2.0 ms) |  |  |",
            "",
            "**Failed**: broken, large: no value",
            "",
        ];
        assert_eq!(Vec::from_iter(section.text().lines().skip(2)), expected);
    }
}
