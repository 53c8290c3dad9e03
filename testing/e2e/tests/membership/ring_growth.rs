//! The ring grows from three nodes to many, loses some, restarts node by node, and shrinks to three again, while
//! clients read and write. It needs the machine for itself, for some minutes:
//!
//! `MUSTER_E2E_NODES=24 cargo nextest run --workspace --run-ignored only ring_growth`
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use muster_api::ring::Ring;
use muster_client::Client;
use muster_e2e::cli::muster;
use muster_e2e::cluster::SOON;
use muster_e2e::figures::{figure, summary};
use muster_e2e::{Cluster, Http, eventually, until};
use tokio::sync::RwLock;
use tokio::task::{JoinHandle, JoinSet};

/// The nodes at the beginning and at the end. Each key has three copies.
const MIN_NODES: usize = 3;
/// Nodes that are killed, one after the other.
const KILLED: usize = 3;
/// Nodes that join or leave at once.
const GROUP: usize = 7;
/// 3 minutes: a thousand slots move in several steps, and up to 24 nodes share the processor.
const LATER: Duration = Duration::from_secs(180);
/// No request may take longer.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Two clients use plain HTTP with all nodes in turn, and two the client library.
const CLIENTS: usize = 4;
/// Keys of each client.
const KEYS: usize = 100;
/// 10 ms between two requests of a client. Without pauses, the clients would use all of the processor.
const PACE: Duration = Duration::from_millis(10);

/// Clients that write their own keys in turn, and read each value through another node. No request may fail.
struct Load {
    http: Http,
    /// Endpoints of the nodes that plain clients use. A request holds the lock until its response.
    open: Arc<RwLock<Vec<String>>>,
    seen: Arc<Mutex<Seen>>,
    stop: Arc<AtomicBool>,
    clients: Vec<JoinHandle<()>>,
}

#[derive(Default)]
struct Seen {
    /// The last value of each key.
    values: BTreeMap<String, String>,
    failures: Vec<String>,
    times: Vec<Duration>,
}

#[derive(Clone)]
enum Way {
    Plain(Http, Arc<RwLock<Vec<String>>>),
    Library(Client),
}

impl Way {
    /// Writes a key, or reads it. Returns the value.
    async fn request(&self, turn: usize, key: &str, value: Option<&str>) -> Result<String, String> {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        match self {
            Self::Plain(http, open) => {
                let open = open.read().await;
                let url = format!("{}/d/{key}", open[turn % open.len()]);
                let call = match value {
                    Some(value) => http.put(&url, value),
                    None => http.get(&url),
                };
                let response = call.query("timeout", format!("{}s", TIMEOUT.as_secs())).send().await;
                let response = response.map_err(|lost| format!("{url}: {}", lost.reason))?;
                let read = || value.map_or_else(|| response.text(), str::to_owned);
                response.is_ok().then(read).ok_or_else(|| format!("{url}: {} {}", response.status, response.text()))
            }
            Self::Library(client) => match value {
                Some(value) => client.ring().put(key, value).timeout(TIMEOUT).await.map(|_| value.to_owned()),
                None => {
                    client.ring().get(key).timeout(TIMEOUT).await.map(|entry| text(&entry.value.unwrap_or_default()))
                }
            }
            .map_err(|error| error.to_string()),
        }
    }
}

impl Load {
    fn start(cluster: &Cluster) -> Self {
        let open = Arc::new(RwLock::new(cluster.endpoints()));
        let seen = Arc::default();
        let stop = Arc::default();
        let mut load = Self { http: cluster.http.clone(), open, seen, stop, clients: Vec::new() };
        for client in 0..CLIENTS {
            let way = match client % 2 {
                0 => Way::Plain(load.http.clone(), load.open.clone()),
                _ => Way::Library(cluster.client()),
            };
            load.clients.push(tokio::spawn(work(client, way, load.seen.clone(), load.stop.clone())));
        }
        load
    }

    /// Waits for as many requests as it takes to write and read every key.
    async fn more(&self) {
        let done = || self.seen.lock().unwrap().times.len();
        let goal = done() + 2 * CLIENTS * KEYS;
        eventually("more requests are answered", LATER, async || (done() >= goal).then_some(())).await;
    }

    /// Lets plain clients use a node as soon as it is ready, like a load balancer.
    async fn open(&self, endpoint: String) {
        let ready = format!("{endpoint}/readyz");
        let is_ready = async || self.http.get(&ready).send().await.ok()?.is_ok().then_some(());
        if until(LATER, is_ready).await.is_none() {
            panic!(
                "{}",
                self.http.get(&ready).send().await.map_or_else(|lost| lost.reason, |response| response.text())
            );
        }
        self.open.write().await.push(endpoint);
    }

    /// Waits until no plain client uses a node, and keeps it so.
    async fn close(&self, endpoint: &str) {
        self.open.write().await.retain(|open| open != endpoint);
    }

    /// Stops the clients. Returns the last value of each key.
    async fn stop(self) -> BTreeMap<String, String> {
        self.stop.store(true, Ordering::Relaxed);
        for client in self.clients {
            client.await.unwrap();
        }
        let Seen { values, failures, times } = std::mem::take(&mut *self.seen.lock().unwrap());
        figure("requests to the ring", &format!("{}, {} failed", summary(&times).2, failures.len()));
        assert!(failures.is_empty(), "{} of {} requests failed: {failures:#?}", failures.len(), times.len());
        values
    }
}

async fn work(client: usize, way: Way, seen: Arc<Mutex<Seen>>, stop: Arc<AtomicBool>) {
    let began = Instant::now();
    for turn in 0.. {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        let key = format!("load/{client}/{}", turn % KEYS);
        let value = turn.to_string();
        for write in [Some(value.as_str()), None] {
            tokio::time::sleep(PACE).await;
            let since = Instant::now();
            let result = way.request(turn + usize::from(write.is_none()), &key, write).await;
            let mut seen = seen.lock().unwrap();
            seen.times.push(since.elapsed());
            if result.as_ref() != Ok(&value) {
                let what = if write.is_some() { "write" } else { "read" };
                let at = began.elapsed();
                seen.failures
                    .push(format!("at {at:.1?}, {what} of {value} to {key}, {:.1?}: {result:?}", since.elapsed()));
            }
            seen.values.insert(key.clone(), value.clone());
        }
    }
}

/// Waits until each of these nodes owns its share, and one of them may fail.
async fn settled(cluster: &Cluster, present: &[usize]) {
    let mut last = Ring::default();
    let is_settled = async || {
        last = cluster.http.get(cluster.nodes[present[0]].url("/cluster/ring")).send().await.ok()?.parsed()?;
        let members = last.nodes.iter().filter(|node| node.target > 0).count();
        let is_still = last.moving + last.waiting == 0 && last.failures_tolerated > 0;
        (is_still && members == present.len()).then_some(())
    };
    let is_settled = until(LATER, is_settled).await;
    assert!(is_settled.is_some(), "the ring does not settle with {} nodes: {last:#?}", present.len());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes"]
async fn a_growing_and_shrinking_ring_fails_no_request() {
    let most = std::env::var("MUSTER_E2E_NODES").map_or(8, |nodes| nodes.parse().expect("a number of nodes"));
    assert!(most >= MIN_NODES + KILLED, "{most} are too few nodes");
    let mut cluster = Cluster::start(MIN_NODES).await;
    let load = Load::start(&cluster);
    load.more().await;
    let mut phase = Instant::now();
    let mut ends = |what: &str| {
        figure(what, &format!("{:.1} s", phase.elapsed().as_secs_f64()));
        phase = Instant::now();
    };

    while cluster.nodes.len() < most {
        let group = cluster.nodes.len()..most.min(cluster.nodes.len() + GROUP);
        for node in group.clone() {
            assert_eq!(cluster.add(&[]), node);
            cluster.nodes[node].spawn();
        }
        for node in group {
            cluster.nodes[node].ready().await;
            load.open(cluster.endpoint(node)).await;
        }
    }
    let mut present: Vec<usize> = (0..most).collect();
    settled(&cluster, &present).await;
    load.more().await;
    ends(&format!("{most} nodes have their share"));

    for _ in 0..KILLED {
        let victim = cluster.leader().await;
        load.close(&cluster.endpoint(victim)).await;
        cluster.nodes[victim].kill();
        load.more().await;
        present.retain(|node| *node != victim);
        let endpoint = cluster.endpoint(present[0]);
        let name = cluster.nodes[victim].name().to_owned();
        eventually("the dead node is removed", SOON, async || {
            (muster(&["--endpoint", &endpoint, "cluster", "retire", &name]).await.status == Some(0)).then_some(())
        })
        .await;
        settled(&cluster, &present).await;
    }
    ends(&format!("{KILLED} leaders were killed, and others have their data"));

    for node in present.clone() {
        load.close(&cluster.endpoint(node)).await;
        assert!(cluster.nodes[node].stop().await.success());
        cluster.nodes[node].start().await;
        load.open(cluster.endpoint(node)).await;
        settled(&cluster, &present).await;
    }
    load.more().await;
    ends("all nodes were restarted");

    while present.len() > MIN_NODES {
        let leaving = present.split_off(MIN_NODES.max(present.len().saturating_sub(GROUP)));
        let mut commands = JoinSet::new();
        for node in &leaving {
            load.close(&cluster.endpoint(*node)).await;
            let endpoint = cluster.endpoint(present[0]);
            let name = cluster.nodes[*node].name().to_owned();
            commands
                .spawn(async move { muster(&["--endpoint", &endpoint, "cluster", "retire", &name]).await.exits(0) });
        }
        commands.join_all().await;
        leaving.iter().for_each(|node| cluster.nodes[*node].kill());
    }
    settled(&cluster, &present).await;
    load.more().await;
    ends(&format!("{MIN_NODES} nodes have all data"));

    let values = load.stop().await;
    assert_eq!(values.len(), CLIENTS * KEYS);
    for node in present {
        for (key, value) in &values {
            let read = cluster.http.get(cluster.nodes[node].url(&format!("/d/{key}"))).ok().await;
            assert_eq!(read.text(), *value, "{key} through {}", cluster.nodes[node].name());
        }
    }
}
