//! How long a dead client's lock stays held while another client floods the cluster with keys that have a TTL.

use std::time::Instant;

use muster_e2e::{Cluster, Http, http};
use muster_load::{Load, Outcome, Worker};
use serde_json::json;
use tokio::time::sleep;

use crate::options::Options;
use crate::report::{Section, count, millis, spread};

/// One connection that creates `keys_per_request` counters with each request.
struct Flooder {
    http: Http,
    url: String,
    keys_per_request: usize,
}

impl Worker for Flooder {
    async fn send(&mut self, _: u64) -> Outcome {
        let increment = |_| json!({"increment": {"key": format!("r/{}", rand::random::<u64>()), "ttl": "1s"}});
        let txn = json!({"then": Vec::from_iter((0..self.keys_per_request).map(increment))});
        let began = Instant::now();
        match self.http.post(&self.url, &txn).send().await {
            Ok(response) if response.is_ok() => Outcome::Written(began.elapsed()),
            Ok(response) => Outcome::Failed(response.text()),
            Err(error) => Outcome::Failed(format!("{error:?}")),
        }
    }
}

pub(crate) async fn measure(options: &Options) -> Section {
    let rounds = options.rounds(3);
    let mut rows = Vec::new();
    for (title, connections, keys_per_request) in
        [("none", 0, 0), ("1,024 connections", 1_024, 1), ("32 connections with transactions of 128", 32, 128)]
    {
        let mut cluster = Cluster::start(3).await;
        let leader = cluster.leader().await;
        let node = &cluster.nodes[leader];
        let flooder = |_| Flooder { http: Http::default(), url: node.url("/txn"), keys_per_request };
        let mut flood = Load::start((0..connections).map(flooder).collect(), 1);
        sleep(options.duration(3)).await;

        // The lock's client has another address, and dies as soon as it holds the lock.
        let http = http::builder(&Default::default()).local_address(Some([127, 0, 0, 2].into())).build().unwrap();
        let mut times = Vec::new();
        for round in 0..rounds {
            let request =
                || http.post(node.url(&format!("/locks/{round}"))).body(r#"{"ttl":"2s","wait":"60s"}"#).send();
            request().await.unwrap().error_for_status().unwrap();
            let died = Instant::now();
            request().await.unwrap().error_for_status().unwrap();
            times.push(died.elapsed().as_secs_f64() * 1e3);
        }
        let tally = flood.take_tally();
        let created = tally.success_count() * keys_per_request as u64;
        let left = node.metric(&cluster.http, "muster_leases").await.unwrap_or(0);
        rows.push(vec![
            title.to_owned(),
            spread(&times, millis),
            count(created),
            count(left),
            count(tally.failure_count()),
        ]);
    }

    let mut section = Section::new("A dead lock during a flood of TTLs");
    section.note(format!(
        "One address creates keys with a TTL of 1 s on the leader of three nodes. Another takes a lock with a TTL of \
         2 s and dies, while a second request waits for that lock. Rounds: {rounds}, in one flood."
    ));
    section.table(&["flood", "the lock is free after", "keys created", "not expired at the end", "failed"], &rows);
    section
}
