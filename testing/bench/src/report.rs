//! Results as Markdown. In the file, each benchmark replaces its own section, which lies between two comments.

use std::fmt::Write as _;
use std::path::Path;
use std::{fs, io};

use crate::chart::Chart;
use crate::statistics::quantile;

pub(crate) const FILE: &str = "README.md";

/// The results of a benchmark.
#[derive(Debug, Default)]
pub(crate) struct Section {
    text: String,
    charts: Vec<Chart>,
    /// Whether a part of the benchmark has failed, and has no figure.
    pub(crate) has_failed: bool,
}

impl Section {
    pub(crate) fn new(title: &str) -> Self {
        Self { text: format!("## {title}\n\n"), ..Self::default() }
    }

    /// A paragraph.
    pub(crate) fn note(&mut self, text: impl AsRef<str>) {
        let _ = writeln!(self.text, "{}\n", text.as_ref());
    }

    /// A published result or an invariant, and whether Muster meets it.
    pub(crate) fn check(&mut self, met: bool, text: impl AsRef<str>) {
        let _ = writeln!(self.text, "- {}: {}\n", if met { "**met**" } else { "**missed**" }, text.as_ref());
    }

    pub(crate) fn table(&mut self, head: &[&str], rows: &[Vec<String>]) {
        let _ = writeln!(self.text, "| {} |", head.join(" | "));
        let _ = writeln!(self.text, "|{}", "---|".repeat(head.len()));
        for row in rows {
            let _ = writeln!(self.text, "| {} |", row.join(" | "));
        }
        self.text.push('\n');
    }

    pub(crate) fn chart(&mut self, chart: Chart) {
        let _ = writeln!(self.text, "![{}]({})\n", chart.title, chart.file);
        self.charts.push(chart);
    }

    pub(crate) fn text(&self) -> &str {
        &self.text
    }

    /// Writes the charts and replaces the section in the report.
    pub(crate) fn write(&self, name: &str, directory: &Path) -> io::Result<()> {
        fs::create_dir_all(directory)?;
        for chart in &self.charts {
            fs::write(directory.join(chart.file), chart.draw())?;
        }
        let file = directory.join(FILE);
        let old = if file.exists() { fs::read_to_string(&file)? } else { "# Benchmark results\n".to_owned() };
        fs::write(file, replace_section(&old, name, &self.text))
    }
}

/// Appends the section if the page lacks it.
pub(crate) fn replace_section(page: &str, name: &str, text: &str) -> String {
    let begin = format!("<!-- {name} -->\n");
    let end = format!("<!-- end of {name} -->\n");
    match (page.split_once(&begin), page.split_once(&end)) {
        (Some((above, _)), Some((_, below))) => format!("{above}{begin}{text}{end}{below}"),
        _ => format!("{page}\n{begin}{text}{end}"),
    }
}

/// `median (lowest to highest)`, or the only value.
pub(crate) fn spread(values: &[f64], show: impl Fn(f64) -> String) -> String {
    let [lowest, median, highest] = [0.0, 0.5, 1.0].map(|share| show(quantile(values, share)));
    if values.len() == 1 { median } else { format!("{median} ({lowest} to {highest})") }
}

/// A number with commas between thousands.
pub(crate) fn count(value: u64) -> String {
    if value < 1_000 { value.to_string() } else { format!("{},{:03}", count(value / 1_000), value % 1_000) }
}

/// Milliseconds in a suitable unit.
pub(crate) fn millis(value: f64) -> String {
    match value {
        ..1.0 => format!("{:.0} µs", value * 1e3),
        1.0..10.0 => format!("{value:.1} ms"),
        10.0..1e3 => format!("{value:.0} ms"),
        1e3..f64::INFINITY => format!("{:.1} s", value / 1e3),
        _ => "-".to_owned(),
    }
}

/// With two decimals.
pub(crate) fn two(value: f64) -> String {
    if value.is_finite() { format!("{value:.2}") } else { "-".to_owned() }
}

/// With one decimal.
pub(crate) fn one(value: f64) -> String {
    if value.is_finite() { format!("{value:.1}") } else { "-".to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_section_is_replaced_and_other_text_stays() {
        let page = replace_section("head\n", "a", "old\n") + "prose\n";
        let page = replace_section(&page, "b", "other\n");
        assert_eq!(replace_section(&page, "a", "new\n"), page.replace("old", "new"));
    }
}
