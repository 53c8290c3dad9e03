//! Writes over plain HTTP after a node has frozen: an owner of the ring, or for comparison the leader of `/kv`.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use muster_e2e::Cluster;
use tokio::time::sleep;

use super::{steady_load, target};
use crate::options::Options;
use crate::report::{Section, millis, spread};
use crate::requests::{Operation, key_name, random_value};
use crate::statistics::{largest, quantile};

const WRITE_INTERVAL: Duration = Duration::from_millis(10);
const WRITES: u32 = 200;
/// Longer than the timeout of any request.
const TIMEOUT: Duration = Duration::from_secs(70);

/// The title, the keyspace and the query.
const CASES: [(&str, &str, &str); 3] = [
    ("`/d`, an owner freezes", "d", ""),
    ("`/d` with `timeout=1m`, an owner freezes", "d", "?timeout=1m"),
    ("`/kv`, the leader freezes", "kv", ""),
];

struct Round {
    slowest_millis: f64,
    first_success_millis: f64,
    failures: usize,
}

pub(crate) async fn measure(options: &Options) -> Section {
    let rounds = options.rounds(3);
    let mut rows = Vec::new();
    for (title, keyspace, query) in CASES.into_iter().filter(|(title, ..)| options.selects(title)) {
        let mut results = Vec::new();
        for _ in 0..rounds {
            results.push(freeze_and_write(options, keyspace, query).await);
        }
        let column = |value: fn(&Round) -> f64| spread(&Vec::from_iter(results.iter().map(value)), millis);
        rows.push(vec![
            title.to_owned(),
            column(|round| round.slowest_millis),
            column(|round| round.first_success_millis),
            results.iter().map(|round| round.failures).sum::<usize>().to_string(),
        ]);
    }
    let mut section = Section::new("A node of the ring freezes");
    section.note(format!(
        "One of three nodes gets SIGSTOP. A plain HTTP client then starts {WRITES} writes of different keys at the \
         other two nodes, one every {WRITE_INTERVAL:?}. Rounds: {rounds}, each with new nodes."
    ));
    section.table(&["", "slowest write", "first success after", "failed writes"], &rows);
    section
}

async fn freeze_and_write(options: &Options, keyspace: &str, query: &str) -> Round {
    let mut cluster = Cluster::start(3).await;
    // These writes create the ring, and let the nodes measure their latencies.
    let target = target(&cluster.nodes, WRITES.into(), options);
    target.each_once(Operation::Write).await;
    let warm_up = steady_load(&target);
    sleep(options.duration(2)).await;
    warm_up.stop().await;

    let leader = cluster.leader().await;
    let frozen = if keyspace == "kv" { leader } else { (leader + 1) % 3 };
    cluster.nodes[frozen].process.pause();
    let frozen_at = Instant::now();
    let write = async |number: u32| {
        sleep(WRITE_INTERVAL * number).await;
        let node = &cluster.nodes[(frozen + 1 + number as usize % 2) % 3];
        let url = node.url(&format!("/{keyspace}/{}{query}", key_name(number.into())));
        let began = Instant::now();
        let response = cluster.http.put(url, random_value(target.value_size)).within(TIMEOUT).send().await;
        let [latency, end] = [began, frozen_at].map(|since| since.elapsed().as_secs_f64() * 1e3);
        (latency, response.is_ok_and(|response| response.is_ok()).then_some(end))
    };
    let (latencies, ends): (Vec<_>, Vec<_>) = join_all((0..WRITES).map(write)).await.into_iter().unzip();
    let successes = Vec::from_iter(ends.into_iter().flatten());
    Round {
        slowest_millis: largest(&latencies),
        first_success_millis: quantile(&successes, 0.0),
        failures: latencies.len() - successes.len(),
    }
}
