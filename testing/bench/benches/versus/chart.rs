//! Draws the results as SVG charts. Each cell and system has a row with a dot for the median and a line for the spread.
//! The axis is logarithmic, because the rates of one writer and of 256 writers differ by two orders of magnitude.
//!
//! Three simple charts need about a hundred lines. A plotting library would add twenty crates. The benchmark `papers`
//! shares its line charts.

use std::fmt::Write as _;
use std::path::Path;
use std::{fs, io};

use crate::cell::Cell;
use crate::lines::{self, Line};
use crate::report::{self, SYSTEMS};
use crate::results::{Results, Sample, Spread};

const WIDTH: f64 = 860.0;
/// Width of the column with the names of cells and systems.
const LEFT: f64 = 210.0;
/// Width reserved for the number next to a dot.
const RIGHT: f64 = 90.0;
const TOP: f64 = 56.0;
const ROW: f64 = 18.0;
/// Space between two cells.
const GAP: f64 = 12.0;
/// A palette for colour-blind readers (Okabe and Ito), in the order of [`SYSTEMS`].
const COLOURS: [&str; 7] = ["#0072b2", "#56b4e9", "#cc79a7", "#009e73", "#d55e00", "#e69f00", "#777777"];

/// A figure of a measurement.
type Figure = fn(&Sample) -> f64;

struct Chart {
    file: &'static str,
    title: &'static str,
    figure: Figure,
    /// An optional second value, drawn as a ring.
    second: Option<Figure>,
    show: fn(f64) -> String,
}

const CHARTS: [Chart; 3] = [
    Chart {
        file: "rates.svg",
        title: "Requests per second: median and spread of the rounds (more is better)",
        figure: |sample| sample.rate,
        second: None,
        show: |rate| if rate < 9_950.0 { format!("{:.1}k", rate / 1e3) } else { format!("{:.0}k", rate / 1e3) },
    },
    Chart {
        file: "latencies.svg",
        title: "Latency: p50 as a dot, p99 as a ring (less is better)",
        figure: |sample| sample.p50,
        second: Some(|sample| sample.p99),
        show: report::time,
    },
    Chart {
        file: "processor.svg",
        title: "Processor time per request, all servers together (less is better)",
        figure: |sample| sample.processor,
        second: None,
        show: report::time,
    },
];

/// Writes all charts to a folder. Those of a single number of keys show the last one.
pub(crate) fn write_all(all: &[Results], sustained: bool, out: &Path) -> io::Result<()> {
    let Some(last) = all.last() else { return Ok(()) };
    if sustained {
        write_stacked(&seconds(last), out)?;
    } else {
        for chart in &CHARTS {
            if let Some(svg) = chart.draw(last) {
                fs::write(out.join(chart.file), svg)?;
            }
        }
    }
    if all.len() > 1 { write_stacked(&sizes(all), out) } else { Ok(()) }
}

/// Latencies over time, with a panel for each row and system. The rounds follow each other.
fn seconds(results: &Results) -> Vec<lines::Chart> {
    let panels = results.cells().into_iter().flat_map(|cell| SYSTEMS.map(|system| (cell, system)));
    let panels = panels.filter(|(cell, system)| !results.of(*cell, system).is_empty());
    let panel = |(cell, system): (Cell, &'static str)| {
        let seconds = || results.of(cell, system).iter().flat_map(|sample| &sample.seconds).enumerate();
        let line = |name: &str, which: usize| {
            let points = seconds().map(|(second, micros)| (second as f64, micros[which] / 1e3));
            Line { name: name.to_owned(), points: points.filter(|(_, ms)| *ms > 0.0).collect(), dashed: false }
        };
        lines::Chart {
            file: "sustained-seconds.svg",
            title: format!("{system}: {}", cell.title()),
            axes: ["seconds", "ms"],
            logarithmic: [false, true],
            lines: vec![line("p50", 0), line("p99", 1)],
        }
    };
    panels.map(panel).collect()
}

/// Rate and p99 by number of keys, with two panels for each row.
fn sizes(all: &[Results]) -> Vec<lines::Chart> {
    let figures: [(&str, Figure); 2] = [("requests/s", |sample| sample.rate), ("p99 in ms", |sample| sample.p99 / 1e3)];
    let panel = |cell: Cell, (axis, figure): (&'static str, Figure)| {
        let line = |system: &'static str| {
            let point = |results: &Results| Some((results.keys as f64, results.spread(cell, system, figure)?.median));
            Line { name: system.to_owned(), points: all.iter().filter_map(point).collect(), dashed: false }
        };
        lines::Chart {
            file: "sizes.svg",
            title: cell.title().to_owned(),
            axes: ["keys", axis],
            logarithmic: [true, false],
            lines: SYSTEMS.into_iter().map(line).filter(|line| !line.points.is_empty()).collect(),
        }
    };
    all[0].cells().into_iter().flat_map(|cell| figures.map(|figure| panel(cell, figure))).collect()
}

/// Writes charts, one below the other, to the file that the first one names.
fn write_stacked(panels: &[lines::Chart], out: &Path) -> io::Result<()> {
    let Some(first) = panels.first() else { return Ok(()) };
    let width = lines::WIDTH;
    let height = lines::HEIGHT * panels.len() as f64;
    let mut svg =
        format!("<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width} {height}\" width=\"{width}\">\n");
    for (number, panel) in panels.iter().enumerate() {
        svg += &panel.draw().replacen("<svg", &format!("<svg y=\"{}\"", lines::HEIGHT * number as f64), 1);
    }
    fs::write(out.join(first.file), svg + "</svg>\n")
}

impl Chart {
    fn draw(&self, results: &Results) -> Option<String> {
        let mut rows = String::new();
        let all = results.cells().into_iter().flat_map(|cell| SYSTEMS.map(|system| (cell, system)));
        let figures = [Some(self.figure), self.second].into_iter().flatten();
        let spreads =
            figures.flat_map(|figure| all.clone().filter_map(move |(cell, s)| results.spread(cell, s, figure)));
        let (least, most) =
            spreads.fold((f64::MAX, 0.0_f64), |(least, most), spread| (least.min(spread.least), most.max(spread.most)));
        if least > most {
            return None;
        }
        let low = least.max(1e-3).log10().floor();
        let high = most.max(1e-2).log10().ceil();
        let x = |value: f64| LEFT + (value.max(1e-3).log10() - low) / (high - low).max(1.0) * (WIDTH - LEFT - RIGHT);
        let mut y = TOP;
        for cell in results.cells() {
            let name = cell.title();
            let _ = writeln!(rows, r#"<text x="8" y="{:.0}" font-weight="bold">{name}</text>"#, y + 4.0);
            for (system, colour) in SYSTEMS.iter().zip(COLOURS) {
                let Some(first) = results.spread(cell, system, self.figure) else { continue };
                let end = LEFT - 8.0;
                let _ = writeln!(
                    rows,
                    r#"<text x="{end}" y="{:.0}" text-anchor="end" fill="{colour}">{system}</text>"#,
                    y + 4.0
                );
                let right = match self.second.and_then(|second| results.spread(cell, system, second)) {
                    Some(second) => {
                        mark(&mut rows, &second, &x, y, colour, false);
                        second.most
                    }
                    None => first.most,
                };
                mark(&mut rows, &first, &x, y, colour, true);
                let at = x(right) + 9.0;
                let text = (self.show)(first.median);
                let _ = writeln!(rows, r#"<text x="{at:.1}" y="{:.0}" fill="{colour}">{text}</text>"#, y + 4.0);
                y += ROW;
            }
            y += GAP;
        }
        let mut svg = format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {0:.0}\" width=\"{WIDTH}\" height=\"{0:.0}\" \
             font-family=\"sans-serif\" font-size=\"12\">\n<rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n\
             <text x=\"8\" y=\"20\" font-size=\"15\">{1}</text>\n",
            y + 10.0,
            self.title
        );
        let mut decade = low;
        while decade <= high {
            let at = x(10_f64.powf(decade));
            let value = 10_f64.powf(decade);
            let _ = writeln!(
                svg,
                "<line x1=\"{at:.1}\" y1=\"{:.0}\" x2=\"{at:.1}\" y2=\"{y:.0}\" stroke=\"#ddd\"/>\
                 <text x=\"{at:.1}\" y=\"{:.0}\" text-anchor=\"middle\" fill=\"#555\">{}</text>",
                TOP - 10.0,
                TOP - 14.0,
                (self.show)(value)
            );
            decade += 1.0;
        }
        Some(svg + &rows + "</svg>\n")
    }
}

fn mark(rows: &mut String, spread: &Spread, x: &impl Fn(f64) -> f64, y: f64, colour: &str, filled: bool) {
    let least = x(spread.least);
    let median = x(spread.median);
    let most = x(spread.most);
    let fill = if filled { colour } else { "white" };
    let _ = writeln!(
        rows,
        "<line x1=\"{least:.1}\" y1=\"{y:.0}\" x2=\"{most:.1}\" y2=\"{y:.0}\" stroke=\"{colour}\" stroke-width=\"2\"/>\
         <circle cx=\"{median:.1}\" cy=\"{y:.0}\" r=\"4.5\" fill=\"{fill}\" stroke=\"{colour}\" stroke-width=\"1.5\"/>"
    );
}
