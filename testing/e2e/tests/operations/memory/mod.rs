//! The memory of an idle node, and of a node whose clients fill its budgets under the smallest supported limit.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

mod catching_up;
mod limit;
mod loads;

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use muster_e2e::cli::muster;
use muster_e2e::cluster::SOON;
use muster_e2e::etcd::{connect, connect_once, prefix};
use muster_e2e::figures::figure;
use muster_e2e::{Cluster, Plan, binaries, eventually, process, raw_sockets, until};
use muster_etcd_wire::messages::*;
use muster_etcd_wire::{Client, Method};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::etcd::next;

/// Limit for a node with 10,000 keys of 256 bytes that is idle after a load. It leaves out the pages of the program,
/// whose size depends on how it was compiled. A node has 17 to 22 MiB. If mimalloc expects transparent huge pages, it
/// keeps about 25 MiB.
const IDLE_LIMIT: u64 = 24 << 20;
const KEYS: usize = 10_000;
const WRITERS: usize = 32;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs release binaries"]
async fn ten_thousand_keys_at_rest() {
    assert!(binaries::are_release(), "this test needs release binaries in MUSTER_BIN_DIR");
    let mut cluster = Cluster::start(3).await;
    let endpoints = cluster.endpoints();
    let writer = |writer: usize| {
        let http = cluster.http.clone();
        let endpoints = endpoints.clone();
        async move {
            for n in (writer..KEYS).step_by(WRITERS) {
                let url = format!("{}/kv/key/{n:06}", endpoints[n % endpoints.len()]);
                http.put(url, vec![b'v'; 256]).ok().await;
            }
        }
    };
    let writers: Vec<_> = (0..WRITERS).map(|n| tokio::spawn(writer(n))).collect();
    for writer in writers {
        writer.await.unwrap();
    }
    cluster.settled().await;
    let measure_memory =
        |cluster: &Cluster| cluster.nodes.iter().map(|node| node.process.anonymous_bytes().unwrap()).max().unwrap();
    let loaded = measure_memory(&cluster);
    // The allocator returns freed memory to the system gradually, over a minute or more.
    let rested = until(Duration::from_secs(120), async || (measure_memory(&cluster) < IDLE_LIMIT).then_some(())).await;
    let rest = measure_memory(&cluster);
    let mib = |bytes: u64| format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20));
    figure(
        "anonymous memory of a node, 10,000 keys of 256 bytes",
        &format!("{} after the load, {} at rest", mib(loaded), mib(rest)),
    );
    assert!(rested.is_some(), "{} at rest", mib(rest));
}

/// A node in a cgroup with a memory limit. It is the first of its cluster.
struct SmallNode {
    cluster: Cluster,
    mib: u64,
    group: PathBuf,
}

impl SmallNode {
    async fn start() -> Self {
        Self::start_with(128, 1).await
    }

    async fn start_with(mib: u64, nodes: usize) -> Self {
        assert!(binaries::are_release(), "this test needs release binaries in MUSTER_BIN_DIR");
        raw_sockets::open_files(10_000).expect("this test needs many open files");
        let mut cluster = Plan::new(nodes).lay();
        let (root, limit) = match Path::new("/sys/fs/cgroup/memory") {
            first_version if first_version.exists() => (first_version, "memory.limit_in_bytes"),
            _ => (Path::new("/sys/fs/cgroup"), "memory.max"),
        };
        let group = root.join(format!("muster-{}", cluster.ip));
        fs::create_dir_all(&group).expect("this test needs root");
        fs::write(group.join(limit), (mib << 20).to_string()).unwrap();
        let script = cluster.directory("limited");
        let node = binaries::program("muster-node");
        fs::write(
            &script,
            format!("#!/bin/sh\necho $$ >{}/cgroup.procs\nexec {} \"$@\"\n", group.display(), node.display()),
        )
        .unwrap();
        fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
        cluster.nodes[0].process.run_as(script);
        cluster.registry.start().await;
        cluster.start_all().await;
        Self { cluster, mib, group }
    }

    fn address(&self) -> SocketAddr {
        self.cluster.nodes[0].http()
    }

    /// Connects from an address that has used no budget.
    async fn other_client(&self) -> Client {
        let socket = raw_sockets::connect_from(Ipv4Addr::new(127, 99, 0, 1), self.address()).await.unwrap();
        Client::new(socket, &self.cluster.endpoint(0)).await.unwrap()
    }

    /// Checks that another client can still take a lease and open a watch.
    async fn check_serves_others(&self) {
        let client = self.other_client().await;
        client.call_unary::<LeaseResponse>(Method::LeaseGrant, &LeaseGrantRequest { id: 0, ttl: 5 }).await.unwrap();
        let (_, response) =
            crate::etcd::watch(&client, WatchCreateRequest { key: "k".into(), ..Default::default() }).await;
        assert!(!response.canceled, "{response:?}");
    }

    /// Takes all the leases and sessions that one address gets, and returns the number of leases.
    async fn fill_leases_and_sessions(&self) -> usize {
        let client = connect(self.address()).await.unwrap();
        let grant = async |_| {
            client.call_unary::<LeaseResponse>(Method::LeaseGrant, &LeaseGrantRequest { id: 0, ttl: 9_999 }).await
        };
        let granted =
            stream::iter(0..140_000).map(grant).buffer_unordered(128).filter(|it| std::future::ready(it.is_ok()));
        let granted = granted.count().await;
        let (http, url) = (self.cluster.http.clone(), self.cluster.nodes[0].url("/kv/k"));
        let open = async |session: u128| {
            http.put(format!("{url}?session={session:032x}-1-1"), "").send().await.unwrap().status
        };
        let statuses: Vec<_> = stream::iter(0..15_000).map(open).buffer_unordered(32).collect().await;
        assert!(statuses.contains(&409));
        granted
    }

    async fn check_doctor_blames_localhost(&self, budget: &str) {
        let report = muster(&["-e", &self.cluster.endpoint(0), "doctor"]).await.out.replace('\n', " ");
        let words = Vec::from_iter(report.split_whitespace()).join(" ");
        assert!(
            words.contains(&format!("budget for {budget} is")) && words.contains("address 127.0.0.1 holds"),
            "{words}"
        );
    }

    fn check_alive(&mut self, title: &str) {
        let node = &mut self.cluster.nodes[0];
        assert!(node.is_running(), "the node was killed by {title}");
        let peak = process::status_bytes(node.process.pid(), "VmHWM:").unwrap() >> 20;
        let anonymous = node.process.anonymous_bytes().unwrap() >> 20;
        let title = format!("{} MiB, {title}", self.mib);
        figure(&title, &format!("{anonymous} MiB anonymous, {peak} MiB resident at the peak"));
    }

    async fn kill_and_restart(&mut self, title: &str) {
        self.check_alive(title);
        self.cluster.nodes[0].kill();
        self.cluster.start_all().await;
    }
}

impl Drop for SmallNode {
    fn drop(&mut self) {
        if self.cluster.nodes[0].is_running() {
            self.cluster.nodes[0].kill();
        }
        let _: Result<_, _> = fs::remove_dir(&self.group);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs release binaries and root"]
async fn two_million_keys_with_a_ttl_expire_after_a_restart() {
    const KEYS: u64 = 2_000_000;
    const TTL: Duration = Duration::from_secs(150);
    let mut small = SmallNode::start().await;
    let (http, url) = (small.cluster.http.clone(), small.cluster.nodes[0].url("/txn"));
    let increment =
        |key| json!({"increment": {"key": format!("requests/{key}"), "ttl": format!("{}s", TTL.as_secs())}});
    let write = async |first| {
        http.post(&url, &json!({"then": Vec::from_iter((first..first + 125).map(increment))})).ok().await;
    };
    stream::iter((0..KEYS).step_by(125)).for_each_concurrent(8, write).await;
    let count = async |small: &SmallNode, name| small.cluster.nodes[0].metric::<u64>(&http, name).await;
    assert_eq!(count(&small, "muster_leases").await, Some(KEYS), "the writes have taken longer than the TTL");
    small.kill_and_restart("two million keys with a TTL").await;
    http.get(small.cluster.nodes[0].url("/leases?limit=1")).ok().await;

    eventually("all keys expire", 4 * TTL, async || (count(&small, "muster_leases").await? == 0).then_some(())).await;
    assert_eq!(muster_e2e::etcd::range(&small.other_client().await, prefix("requests/")).await.count, 0);
    small.kill_and_restart("after their expiry").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs release binaries and root"]
async fn a_client_fills_the_budgets_for_leases_and_sessions() {
    let mut small = SmallNode::start().await;
    assert_eq!(small.fill_leases_and_sessions().await, 123_362);
    for title in ["leases and sessions", "these after a restart"] {
        small.check_doctor_blames_localhost("leases").await;
        small.check_serves_others().await;
        small.kill_and_restart(title).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs release binaries and root"]
async fn a_client_fills_the_budgets_for_watches_and_calls() {
    let mut small = SmallNode::start().await;
    let create = |key: String| WatchRequest {
        create_request: Some(WatchCreateRequest { key: key.into(), ..Default::default() }),
        ..Default::default()
    };
    for (key_bytes, least) in [(10, 3_500), (16_000, 150)] {
        let mut stream = connect(small.address()).await.unwrap().start_bidi_stream(Method::Watch).await.unwrap();
        for held in 0.. {
            stream.send(&create(format!("{held:0key_bytes$}")));
            if next::<WatchResponse>(&mut stream).await.canceled {
                assert!(held > least, "{held} watches");
                break;
            }
        }
        small.check_doctor_blames_localhost("watches").await;
        small.check_serves_others().await;
        small.kill_and_restart(&format!("watches on keys of {key_bytes} bytes")).await;
    }

    let mut streams = Vec::new();
    for _ in 0..100 {
        let client = connect(small.address()).await.unwrap();
        for _ in 0..100 {
            let Ok(mut stream) = client.start_bidi_stream(Method::Watch).await else { break };
            stream.send(&create(format!("{}", streams.len())));
            let _: Result<_, _> = timeout(SOON, stream.next_bytes()).await.unwrap();
            streams.push(stream);
        }
    }
    small.check_doctor_blames_localhost("HTTP/2 calls").await;
    small.check_serves_others().await;
    small.kill_and_restart("streams with one watch each").await;

    let mut streams = Vec::new();
    let election = LeaderRequest { name: vec![b'e'; 16_000].into() };
    for _ in 0..100 {
        let client = connect(small.address()).await.unwrap();
        for _ in 0..100 {
            streams.extend(client.start_server_stream(Method::Observe, &election).await);
        }
        let _: Result<_, _> = client.call_unary::<RangeResponse>(Method::Range, &prefix("absent")).await;
    }
    small.check_doctor_blames_localhost("watches").await;
    small.check_serves_others().await;
    small.kill_and_restart("observers of an election with a long name").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs release binaries and root"]
async fn a_client_opens_as_many_connections_as_it_can() {
    const CONNECTIONS: usize = 5_000;
    let mut small = SmallNode::start().await;
    let value = vec![b'v'; 300_000];
    small.cluster.http.put(small.cluster.nodes[0].url("/kv/large"), value.clone()).ok().await;
    let get = |path: &str| format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n").into_bytes();
    let put = [
        format!("PUT /kv/k HTTP/1.1\r\nHost: localhost\r\nIf-Match: \"1\"\r\nContent-Length: {}\r\n\r\n", value.len())
            .into_bytes(),
        value,
    ];
    let unfinished = [b"GET /kv/k HTTP/1.1\r\nLong: ".to_vec(), vec![b'x'; 100_000]];
    // Each connection sends a request, reads this much of the response, and sends some more.
    let kinds = [
        ("idle", get("/kv/k"), 1, Vec::new()),
        ("with a watch", get("/watch?key=k"), 1, Vec::new()),
        ("with a long poll", get("/kv/k"), 1, get("/watch?key=k&wait=1m")),
        ("after a large request", put.concat(), 1, Vec::new()),
        ("after a large response", get("/kv/large"), 300_000, Vec::new()),
        ("with an unfinished request", get("/kv/k"), 1, unfinished.concat()),
    ];
    for (kind, request, response_bytes, more) in kinds {
        let mut sockets = Vec::new();
        for _ in 0..CONNECTIONS {
            let mut socket = raw_sockets::connect(small.address(), 1, b"").await.remove(0);
            let exchange = async {
                socket.write_all(&request).await?;
                socket.read_exact(&mut vec![0; response_bytes]).await?;
                socket.write_all(&more).await
            };
            let _: Result<_, _> = timeout(SOON, exchange).await.expect(kind);
            sockets.push(socket);
        }
        small.check_serves_others().await;
        small.kill_and_restart(&format!("connections {kind}")).await;
    }

    let mut streams = Vec::new();
    for _ in 0..CONNECTIONS {
        let Ok(client) = connect_once(small.address()).await else { continue };
        for method in [Method::Watch, Method::LeaseKeepAlive, Method::Watch, Method::LeaseKeepAlive] {
            streams.extend(client.start_bidi_stream(method).await);
        }
        let _: Result<_, _> = client.call_unary::<RangeResponse>(Method::Range, &prefix("large")).await;
    }
    small.check_doctor_blames_localhost("connections").await;
    small.check_serves_others().await;
    small.kill_and_restart("connections with four streams").await;

    let (mut clients, range) = (Vec::new(), prefix("absent"));
    for _ in 0..800 {
        let client = connect(small.address()).await.unwrap();
        join_all((0..300).map(|_| client.call_unary::<RangeResponse>(Method::Range, &range))).await;
        clients.push(client);
    }
    small.check_serves_others().await;
    small.kill_and_restart("connections after a burst of calls").await;
}
