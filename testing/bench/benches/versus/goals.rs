//! Performance goals, and whether they are reached.

use Bound::{AtLeast, AtMost};

use crate::cell::Cell;
use crate::report;
use crate::results::{Results, Sample, Spread};

/// A figure and its name.
type Figure = (&'static str, fn(&Sample) -> f64);

const RATE: Figure = ("rate", |sample| sample.rate);
const P50: Figure = ("p50", |sample| sample.p50);
const PROCESSOR: Figure = ("µs of processor time per request", |sample| sample.processor);

enum Bound {
    AtLeast(f64),
    AtMost(f64),
}

/// The figure of a system, relative to another one if there is one.
const GOALS: [(Cell, Figure, &str, Option<&str>, Bound); 14] = [
    (Cell::Write1Leader, P50, "muster", Some("floor"), AtMost(1.5)),
    (Cell::Write64, RATE, "muster", Some("floor"), AtLeast(0.5)),
    (Cell::Write64, RATE, "muster", Some("etcd"), AtLeast(5.0)),
    (Cell::Write256, RATE, "muster", Some("etcd"), AtLeast(5.0)),
    (Cell::Write1Leader, P50, "muster", Some("etcd"), AtMost(0.35)),
    (Cell::Linearizable64, RATE, "muster", Some("etcd"), AtLeast(6.0)),
    (Cell::Local64, RATE, "muster", Some("bare"), AtLeast(0.95)),
    (Cell::Write64, PROCESSOR, "grpc", Some("muster"), AtMost(1.3)),
    (Cell::Local64, PROCESSOR, "grpc", Some("muster"), AtMost(1.3)),
    (Cell::Write1, P50, "ring", Some("muster"), AtMost(1.0)),
    (Cell::Write64, RATE, "ring", Some("muster"), AtLeast(1.0)),
    (Cell::Write64, PROCESSOR, "ring", None, AtMost(80.0)),
    // 45,000 a second when `/kv` has 50,800.
    (Cell::Linearizable64, RATE, "ring", Some("muster"), AtLeast(0.89)),
    (Cell::Local64, RATE, "ring", Some("bare"), AtLeast(0.8)),
];

/// Compares the medians of all rounds with the goals of the measured systems.
pub(crate) fn table(results: &Results) -> String {
    let mut text = String::from("| goal | target | result, median (min to max) | |\n|---|---|---|---|\n");
    for (cell, (name, figure), system, over, bound) in GOALS {
        let found = match over {
            Some(over) => results.ratio(cell, (system, over), figure),
            None => results.spread(cell, system, figure),
        };
        let over = over.map(|over| format!(" relative to {over}")).unwrap_or_default();
        text.extend(found.map(|found| row(&format!("{}: {name} of {system}{over}", cell.title()), bound, found)));
    }
    let idle = results.idle_ratio("muster", "etcd");
    text.extend(idle.map(|found| row("idle: processor time of muster relative to etcd", AtMost(0.5), found)));
    text
}

fn row(goal: &str, bound: Bound, found: Spread) -> String {
    let (wanted, reached) = match bound {
        AtLeast(least) => (format!("at least {least:.2}"), found.median >= least),
        AtMost(most) => (format!("at most {most:.2}"), found.median <= most),
    };
    let found = report::spread(&found, |figure| format!("{figure:.2}"));
    format!("| {goal} | {wanted} | {found} | {} |\n", if reached { "pass" } else { "falls short" })
}
