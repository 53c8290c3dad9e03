//! Draws the chart at the top of the benchmark page. It reads its ratios from the page's tables.

use std::fmt::Write as _;

pub(crate) const FILE: &str = "summary.svg";

/// The label, the benchmark and the row of each bar. A benchmark that is not on the page gets no bar.
const BARS: [(&str, &str, &str); 16] = [
    ("small writes, 1 client", "versus/requests", "writes, 1 client"),
    ("small writes, 64 clients", "versus/requests", "writes, 64 clients"),
    ("the same with an fsync of 3 ms", "versus/fsync", "writes, 64 clients"),
    ("writes in transactions of 100", "versus/batches", "writes, 100 in each transaction"),
    ("linearizable reads, 64 clients", "versus/requests", "linearizable reads, 64 clients"),
    ("events of 1,000 watches", "versus/kubernetes", "events of 1,000 watches on all keys"),
    ("failover from a frozen leader", "versus/failover", "the leader freezes"),
    ("the third million of 1 KiB values", "aging/growth", "last third: writes"),
    ("revoking 600,000 keys", "aging/deletes", "revoke a lease with 600,000 keys"),
    ("listing deleted keys", "aging/revisions", "list 300,000 keys as they were before their delete"),
    ("loading 10 KB values", "versus/large", "new keys: writes"),
    ("disk bytes of that load", "versus/large", "new keys: disk bytes for each byte"),
    ("listing 10 KB values", "versus/large", "all values in pages of 500"),
    ("backup of 3 GB", "versus/copies", "backup"),
    ("the load of 5,000 Kubernetes nodes", "versus/control-plane", "requests"),
    ("creations through kube-apiserver", "versus/apiserver", "creations"),
];

const TOP: usize = 56;
const ROW_HEIGHT: usize = 24;
/// The horizontal space of the bars.
const LEFT: f64 = 290.0;
const WIDTH: f64 = 340.0;

pub(crate) fn draw(page: &str) -> String {
    let bars = Vec::from_iter(BARS.iter().filter_map(|(label, name, row)| Some((label, find_ratio(page, name, row)?))));
    let logarithms = || bars.iter().map(|(_, (ratio, _))| ratio.log2());
    let (least, most) = (logarithms().fold(-0.5, f64::min), logarithms().fold(1.0, f64::max));
    let x = |ratio: f64| LEFT + (ratio.log2() - least) / (most - least) * WIDTH;
    let (parity, bottom) = (x(1.0), TOP + ROW_HEIGHT * bars.len());
    let mut svg = format!(
        r##"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 830 {0}" width="830" height="{0}" font-family="sans-serif" font-size="12">
<rect width="100%" height="100%" fill="white"/>
<text x="8" y="20" font-size="15">Muster relative to etcd</text>
<text x="8" y="38" fill="#555">Above 1, Muster is better. The scale is logarithmic.</text>
<path d="M{parity:.1} {TOP}V{bottom}" stroke="#555"/>
"##,
        bottom + 8
    );
    for (index, (label, (ratio, builds))) in bars.iter().enumerate() {
        let color = if *ratio < 1.0 { "#d55e00" } else { "#0072b2" };
        let _ = writeln!(
            svg,
            r##"<g transform="translate(0 {})"><text x="8" y="16">{label}</text><text x="280" y="16" text-anchor="end">{ratio:.2}</text>
<path d="M{parity:.1} 12H{:.1}" stroke="{color}" stroke-width="16"/><text x="640" y="16" fill="#555">{builds}</text></g>"##,
            TOP + ROW_HEIGHT * index,
            x(*ratio)
        );
    }
    svg + "</svg>\n"
}

/// Returns the first ratio in a row of a benchmark's table, and the two builds that it compares.
fn find_ratio(page: &str, benchmark: &str, title: &str) -> Option<(f64, String)> {
    let (section, _) = page.split_once(&format!("<!-- {benchmark} -->"))?.1.split_once("<!-- end of")?;
    let mut rows = section.lines().filter_map(|line| line.strip_prefix("| ")?.strip_suffix(" |"));
    let heading = rows.next()?;
    let build = heading.split(" | ").nth(1)?.split(',').next()?.trim_start_matches("Muster ");
    let baseline = heading.rsplit(" | ").next().filter(|name| name.starts_with("etcd"))?;
    let cell = rows.find_map(|row| row.strip_prefix(title)?.strip_prefix(" | "))?.split(" | ").nth(1)?;
    let ratio: f64 = cell.trim_matches('*').split(' ').next()?.parse().ok()?;
    // A tiny ratio is printed as 0.00, which has no logarithm.
    Some((ratio.max(0.004), format!("{build} against {baseline}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_chart_shows_the_figures_of_the_page() {
        let read = |file| std::fs::read_to_string(crate::page_directory().join(file)).unwrap();
        let page = read(crate::report::FILE);
        for (_, name, row) in BARS.iter().filter(|(_, name, _)| page.contains(&format!("<!-- {name} -->"))) {
            assert!(find_ratio(&page, name, row).is_some(), "{name} does not compare {row:?} with etcd");
        }
        assert!(read(FILE) == draw(&page), "the chart is outdated: run `muster-bench chart`");
    }
}
