//! The tables on the manual's benchmark page. They are excerpts of the full results, so the two cannot disagree.

use crate::report::{Section, replace_section};

/// A row of the page: its label, the benchmark, and the title of the row in that benchmark's results.
type Excerpt = (&'static str, &'static str, &'static str);

const BESIDE_ETCD: &[&str] = &["Muster", "etcd", "ratio"];

/// The page lists every row of `breadth` that has a lower ratio.
const CLEAR_LOSS: f64 = 0.8;

/// The name that marks each table on the page, its columns, and its rows.
#[rustfmt::skip]
const TABLES: &[(&str, &[&str], &[Excerpt])] = &[
    ("requests", BESIDE_ETCD, &[
        ("writes, 1 client", "versus/requests", "writes, 1 client"),
        ("writes, 64 clients", "versus/requests", "writes, 64 clients"),
        ("linearizable reads, 64 clients", "versus/requests", "linearizable reads, 64 clients"),
        ("local reads, 64 clients", "versus/requests", "local reads, 64 clients"),
        ("CPU time of an idle node, per second", "versus/requests", "processor time of an idle node, per second"),
        ("bytes that an idle node writes, per second", "versus/requests", "bytes that an idle node writes, per second"),
        ("peak memory of a node", "versus/requests", "peak resident memory of a node"),
    ]),
    ("zookeeper", &["Muster", "etcd", "ZooKeeper", "ratio"], &[
        ("writes, 1 client", "versus/zookeeper", "writes, 1 client"),
        ("writes, 64 clients", "versus/zookeeper", "writes, 64 clients"),
        ("local reads, 64 clients", "versus/zookeeper", "local reads, 64 clients"),
    ]),
    ("hardware", BESIDE_ETCD, &[
        ("writes with a slow fsync, 1 client", "versus/fsync", "writes, 1 client"),
        ("writes with a slow fsync, 64 clients", "versus/fsync", "writes, 64 clients"),
        ("median write with distant nodes, at the leader", "versus/distance", "median write at the leader"),
        ("the same at a follower", "versus/distance", "median write at a follower"),
    ]),
    ("failover", BESIDE_ETCD, &[
        ("the leader is killed", "versus/failover", "the leader is killed"),
        ("the leader freezes", "versus/failover", "the leader freezes"),
    ]),
    ("fleet", BESIDE_ETCD, &[
        ("a follower is killed: all watches are current", "versus/fleet", "a follower is killed: all watches are current"),
        ("the leader is killed: all watches are current", "versus/fleet", "the leader is killed: all watches are current"),
        ("peak memory of a node", "versus/fleet", "peak resident memory of a node"),
    ]),
    ("floods", BESIDE_ETCD, &[
        ("small puts on 1,024 connections", "versus/floods", "small puts: the quiet client's p90"),
        ("listings of 51,200 keys on 64 connections", "versus/floods", "listings: the quiet client's p90"),
    ]),
    ("watches", BESIDE_ETCD, &[
        ("conditional updates", "versus/kubernetes", "updates"),
        ("from a put to its event", "versus/kubernetes", "from a put to its event, 1 client"),
        ("events of 1,000 watches on all keys", "versus/kubernetes", "events of 1,000 watches on all keys"),
    ]),
    ("keys", BESIDE_ETCD, &[
        ("count all keys", "versus/keys", "count of all keys"),
        ("writes stall while all keys are deleted", "versus/keys", "longest stall while all keys are deleted"),
        ("peak memory", "versus/keys", "peak resident memory"),
    ]),
    ("large", BESIDE_ETCD, &[
        ("writes of new keys", "versus/large", "new keys: writes"),
        ("the slowest of them", "versus/large", "new keys: slowest write"),
        ("bytes written to disk for each byte", "versus/large", "new keys: disk bytes for each byte"),
        ("linearizable reads", "versus/large", "linearizable reads"),
        ("list all values in pages of 500", "versus/large", "all values in pages of 500"),
        ("peak memory", "versus/large", "peak resident memory of a node"),
    ]),
    ("copies", BESIDE_ETCD, &[
        ("100,000 values of 10 KB: backup", "versus/copies", "backup"),
        ("restore", "versus/copies", "restore"),
        ("a new node receives the data", "versus/copies", "a new node receives the data"),
        ("500,000 values of 100 bytes: backup", "versus/small-copies", "backup"),
        ("restore", "versus/small-copies", "restore"),
        ("a new node receives the data", "versus/small-copies", "a new node receives the data"),
    ]),
    ("breadth", &["N", "small", "large"], &[
        ("list ten keys among N", "breadth", "gRPC: list ten keys among N, 16 clients"),
        ("read a key N versions ago", "breadth", "gRPC: get a key N versions ago"),
        ("read with a role of N prefixes", "breadth", "gRPC: get with a role of N prefixes, 16 clients"),
        ("renew N leases of a minute", "breadth", "gRPC: renew leases of a minute on N streams at a follower, 3 nodes"),
        ("export N keys of the ring", "breadth", "CLI: ring: export N keys, 3 nodes"),
    ]),
    ("kept", &["with a rule", "without", "ratio"], &[
        ("100 versions of 1,000 keys", "versus/kept", "100 versions of 1,000 keys"),
    ]),
    ("losses", BESIDE_ETCD, &[
        ("kube-apiserver creates 100,000 ConfigMaps: p99", "versus/apiserver", "p99 of a creation"),
        ("disk bytes for each byte, first million values of 1 KiB", "aging/growth", "first third: disk bytes for each byte"),
        ("second million", "aging/growth", "second third: disk bytes for each byte"),
        ("third million", "aging/growth", "last third: disk bytes for each byte"),
        ("listing an empty, compacted prefix", "aging/churn", "list, 30 s after a compaction"),
        ("locking and unlocking it", "aging/churn", "lock through the service, 30 s after a compaction"),
    ]),
];

/// The benchmarks from which the page has rows.
pub(crate) fn benchmarks() -> Vec<String> {
    let mut names = Vec::from_iter(TABLES.iter().flat_map(|(.., rows)| *rows).map(|(_, name, _)| (*name).to_owned()));
    names.dedup();
    names
}

/// Returns the page with the figures of `results` in its tables. Fails if `results` lacks a row.
pub(crate) fn update(page: &str, results: &str) -> Result<String, String> {
    let mut page = page.to_owned();
    let mut write_table = |name: &str, columns: &[&str], excerpts: &[(&str, &str, &str)]| -> Result<(), String> {
        let mut rows = Vec::new();
        for (label, benchmark, title) in excerpts {
            let mut row = vec![(*label).to_owned()];
            for column in columns {
                let figure = find_figure(results, benchmark, title, column)
                    .ok_or_else(|| format!("the results of {benchmark} lack {column:?} in the row {title:?}"))?;
                row.push(figure.to_owned());
            }
            rows.push(row);
        }
        let mut section = Section::default();
        section.table(&[[""].as_slice(), columns].concat(), &rows);
        page = replace_section(&page, name, &format!("\n{}", section.text()));
        Ok(())
    };
    for (name, columns, excerpts) in TABLES {
        write_table(name, columns, excerpts)?;
    }

    let is_clear_loss = |title: &&str| {
        let ratio = find_figure(results, "breadth", title, "worst ratio").and_then(|ratio| ratio.parse::<f64>().ok());
        ratio.is_some_and(|ratio| ratio < CLEAR_LOSS)
    };
    let titles = table_rows(results, "breadth").into_iter().map(|cells| cells[0]).filter(is_clear_loss);
    let losses = Vec::from_iter(titles.map(|title| (title, "breadth", title)));
    write_table("breadth-losses", &["N", "worst ratio"], &losses)?;
    Ok(page)
}

/// Returns the row's first filled cell whose heading starts with `column`. Only a ratio keeps its spread.
fn find_figure<'a>(results: &'a str, benchmark: &str, title: &str, column: &str) -> Option<&'a str> {
    let rows = table_rows(results, benchmark);
    let cells = rows.iter().find(|cells| cells[0] == title)?;
    let (_, cell) =
        rows[0].iter().zip(cells).find(|(heading, cell)| heading.starts_with(column) && !cell.is_empty())?;
    if column == "ratio" { Some(*cell) } else { cell.split(" (").next() }
}

/// Returns the cells of all tables in a benchmark's section, beginning with the headings of the first table.
fn table_rows<'a>(results: &'a str, benchmark: &str) -> Vec<Vec<&'a str>> {
    let begin = format!("<!-- {benchmark} -->");
    let lines = results.lines().skip_while(|line| *line != begin).take_while(|line| !line.starts_with("<!-- end of"));
    let rows = lines.filter_map(|line| line.strip_prefix("| ")?.strip_suffix('|'));
    rows.map(|row| row.split('|').map(str::trim).collect()).collect()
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
