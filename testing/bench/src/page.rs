//! The tables on the manual's benchmark page. They are excerpts of the full results, so the two cannot disagree.

use crate::report::{Section, replace_section};

/// A row of the page: its label, the benchmark, and the title of the row in that benchmark's results.
type Excerpt = (&'static str, &'static str, &'static str);

/// The name that marks each table on the page, and its rows.
#[rustfmt::skip]
const TABLES: &[(&str, &[Excerpt])] = &[
    ("requests", &[
        ("writes, 1 client", "versus/requests", "writes, 1 client"),
        ("writes, 64 clients", "versus/requests", "writes, 64 clients"),
        ("linearizable reads, 1 client", "versus/requests", "linearizable reads, 1 client"),
        ("linearizable reads, 64 clients", "versus/requests", "linearizable reads, 64 clients"),
        ("local reads, 64 clients", "versus/requests", "local reads, 64 clients"),
        ("CPU time of an idle node, per second", "versus/requests", "processor time of an idle node, per second"),
        ("peak memory of a node", "versus/requests", "peak resident memory of a node"),
    ]),
    ("hardware", &[
        ("writes with a slow fsync, 1 client", "versus/fsync", "writes, 1 client"),
        ("writes with a slow fsync, 64 clients", "versus/fsync", "writes, 64 clients"),
        ("median write with distant nodes, at the leader", "versus/distance", "median write at the leader"),
        ("the same at a follower", "versus/distance", "median write at a follower"),
    ]),
    ("failover", &[
        ("the leader is killed", "versus/failover", "the leader is killed"),
        ("the leader freezes", "versus/failover", "the leader freezes"),
    ]),
    ("fleet", &[
        ("a follower is killed: all watches are current", "versus/fleet", "a follower is killed: all watches are current"),
        ("meanwhile, a quiet client's p99", "versus/fleet", "a follower is killed: a quiet client's p99"),
        ("the leader is killed: all watches are current", "versus/fleet", "the leader is killed: all watches are current"),
        ("meanwhile, a quiet client's p99", "versus/fleet", "the leader is killed: a quiet client's p99"),
        ("peak memory of a node", "versus/fleet", "peak resident memory of a node"),
    ]),
    ("floods", &[
        ("small puts on 1,024 connections", "versus/floods", "small puts: the quiet client's p90"),
        ("transactions of 128 puts on 256", "versus/floods", "transactions: the quiet client's p90"),
        ("puts of 700 kB on 32", "versus/floods", "large puts: the quiet client's p90"),
        ("listings of 51,200 keys on 64", "versus/floods", "listings: the quiet client's p90"),
    ]),
    ("watches", &[
        ("conditional updates", "versus/kubernetes", "updates"),
        ("from a put to its event", "versus/kubernetes", "from a put to its event, 1 client"),
        ("events of 1,000 watches on all keys", "versus/kubernetes", "events of 1,000 watches on all keys"),
    ]),
    ("keys", &[
        ("count all keys", "versus/keys", "count of all keys"),
        ("list the first 500, with the count", "versus/keys", "first page of 500"),
        ("writes stall while all keys are deleted", "versus/keys", "longest stall while all keys are deleted"),
        ("peak memory", "versus/keys", "peak resident memory"),
    ]),
    ("large", &[
        ("writes of new keys", "versus/large", "new keys: writes"),
        ("bytes written to disk for each byte", "versus/large", "new keys: disk bytes for each byte"),
        ("overwrites", "versus/large", "overwrites: writes"),
        ("linearizable reads", "versus/large", "linearizable reads"),
        ("list all values in pages of 500", "versus/large", "all values in pages of 500"),
        ("peak memory", "versus/large", "peak resident memory of a node"),
    ]),
    ("copies", &[
        ("100,000 values of 10 KB: backup", "versus/copies", "backup"),
        ("restore", "versus/copies", "restore"),
        ("a new node receives the data", "versus/copies", "a new node receives the data"),
        ("500,000 values of 100 bytes: backup", "versus/small-copies", "backup"),
        ("restore", "versus/small-copies", "restore"),
        ("a new node receives the data", "versus/small-copies", "a new node receives the data"),
    ]),
];

/// The benchmarks from which the page has rows.
pub(crate) fn benchmarks() -> Vec<String> {
    let mut names = Vec::from_iter(TABLES.iter().flat_map(|(_, rows)| *rows).map(|(_, name, _)| (*name).to_owned()));
    names.dedup();
    names
}

/// Returns the page with the figures of `results` in its tables. Fails if `results` lacks a row.
pub(crate) fn update(page: &str, results: &str) -> Result<String, String> {
    let mut page = page.to_owned();
    for (name, excerpts) in TABLES {
        let mut rows = Vec::new();
        for (label, benchmark, title) in *excerpts {
            let figures = find_figures(results, benchmark, title)
                .ok_or_else(|| format!("the results of {benchmark} do not compare {title:?} with etcd"))?;
            rows.push([label].into_iter().chain(&figures).map(|cell| (*cell).to_owned()).collect());
        }
        let mut section = Section::default();
        section.table(&["", "Muster", "etcd", "ratio"], &rows);
        page = replace_section(&page, name, &format!("\n{}", section.text()));
    }
    Ok(page)
}

/// Returns the median of the first store, etcd's median, and their ratio with its spread.
fn find_figures<'a>(results: &'a str, benchmark: &str, title: &str) -> Option<[&'a str; 3]> {
    let (section, _) = results.split_once(&format!("<!-- {benchmark} -->"))?.1.split_once("<!-- end of")?;
    let mut rows = section.lines().filter_map(|line| line.strip_prefix("| ")?.strip_suffix(" |"));
    rows.next()?.rsplit(" | ").next().filter(|baseline| baseline.starts_with("etcd"))?;
    let cells = Vec::from_iter(rows.find_map(|row| row.strip_prefix(title)?.strip_prefix(" | "))?.split(" | "));
    let [own, ratio, .., etcd] = cells[..] else { return None };
    let median = |cell: &'a str| cell.split_once(" (").map_or(cell, |(median, _)| median);
    Some([median(own), median(etcd), ratio])
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_page_shows_the_figures_of_the_results() {
        crate::catalog::select(&benchmarks()).unwrap();
        let page = fs::read_to_string(crate::page_file()).unwrap();
        let results = fs::read_to_string(crate::results_directory().join(crate::report::FILE)).unwrap();
        assert!(update(&page, &results).unwrap() == page, "the page is outdated: run `muster-bench tables`");
    }
}
