//! Malicious, broken and vanished clients must neither block other clients nor make a server use unlimited memory.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, Instant};

use muster_cluster::swim::wire::{ClusterHash, Preface, StreamKind};
use muster_e2e::cluster::SOON;
use muster_e2e::figures::{figure, summary};
use muster_e2e::process::Process;
use muster_e2e::raw_sockets::{connect, connect_from, ended, open_files, read_until_silent};
use muster_e2e::{Cluster, Http, Plan, RegistryServer, binaries, eventually};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use uuid::Uuid;

/// The longest wait of a well-behaved client while others misbehave, on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A node reads 1 MiB of a body before it refuses it, and then discards up to 34 MiB more.
const DISCARDED: u64 = 35 << 20;
/// 12 MiB with a reserve: Linux accepts this much from a sender although nothing reads it, in the sender's buffer (4
/// MiB) and the receiver's (6 MiB).
const IN_FLIGHT: u64 = 12 << 20;

async fn single_node() -> Cluster {
    let mut cluster = Plan::new(1).without_registry().lay();
    cluster.nodes[0].start().await;
    cluster.usable().await;
    cluster
}

fn mib(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}

/// A well-behaved client. Its writes and reads must all succeed in time.
async fn works(http: &Http, url: &str, rounds: usize) -> Vec<Duration> {
    let mut times = Vec::with_capacity(rounds);
    for n in 0..rounds {
        let url = format!("{url}/kv/works/{n}");
        let value = vec![b'v'; 20_000];
        let since = Instant::now();
        http.put(&url, value.clone()).within(TIMEOUT).ok().await;
        let read = http.get(&url).query("consistency", "linearizable").within(TIMEOUT).ok().await;
        assert_eq!(read.body, value);
        times.push(since.elapsed());
    }
    times
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs many open files"]
async fn ten_thousand_idle_connections_do_no_harm() {
    const MANY: usize = 10_000;
    open_files(MANY as u64 + 1_000).expect("this test needs many open files");
    let cluster = single_node().await;
    let node = &cluster.nodes[0];
    let registry = &mut registry_beside(&cluster);
    registry.start().await;
    let before = works(&cluster.http, &node.endpoint(), 30).await;
    let at_rest = node.process.resident_bytes();
    // Each connection has sent one request, like those in a client's pool. So no limit applies except the idle timeout.
    let ask = |path: &str| format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n").into_bytes();
    let mut idle = connect(node.http(), MANY, &ask("/kv/none?consistency=local")).await;
    let during = works(&cluster.http, &node.endpoint(), 30).await;
    assert_eq!(ended(&mut idle).await, 0, "no connection is closed");
    let held = node.process.resident_bytes();
    assert!(held - at_rest < 512 << 20, "{} for {MANY} connections", mib(held - at_rest));
    drop(idle);
    let after = works(&cluster.http, &node.endpoint(), 30).await;
    for (when, times) in [("before", before), ("with", during), ("after", after)] {
        figure(&format!("a write and a read of 20 kB, {when} {MANY} idle connections"), &summary(&times).2);
    }
    figure("memory of a node", &format!("{} before, {} with {MANY} idle connections", mib(at_rest), mib(held)));
    // The registry must do the same.
    let at_rest = registry.process.resident_bytes();
    let mut idle = connect(address(registry), MANY, &ask("/nodes")).await;
    let since = Instant::now();
    cluster.http.get(format!("{}/nodes", registry.url())).within(TIMEOUT).ok().await;
    figure("an answer of a registry with as many idle connections", &format!("{} ms", since.elapsed().as_millis()));
    assert_eq!(ended(&mut idle).await, 0, "no connection is closed");
    let held = registry.process.resident_bytes();
    figure("memory of a registry", &format!("{} before, {} with {MANY} idle connections", mib(at_rest), mib(held)));
    assert!(held - at_rest < 512 << 20, "{} for {MANY} connections", mib(held - at_rest));
}

fn registry_beside(cluster: &Cluster) -> RegistryServer {
    RegistryServer::new(&cluster.directory("registry"), SocketAddr::from((cluster.ip, 0)), &[])
}

fn address(registry: &RegistryServer) -> SocketAddr {
    registry.url().trim_start_matches("http://").parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Linux"]
async fn slow_and_greedy_clients_do_not_block_others() {
    const EACH: usize = 280;
    let cluster = single_node().await;
    let node = &cluster.nodes[0];
    cluster.http.put(node.url("/kv/large"), vec![b'x'; 1 << 20]).ok().await;
    works(&cluster.http, &node.endpoint(), 10).await;
    let at_rest = node.process.resident_bytes();
    // Endless headers; bodies that never arrive, that arrive very slowly, or that never end; and responses that the
    // client does not read.
    let put = |more: &str| format!("PUT /kv/hostile HTTP/1.1\r\nHost: localhost\r\n{more}\r\n\r\n").into_bytes();
    let heads = connect(node.http(), EACH, b"GET /kv/a HTTP/1.1\r\nHost: localhost\r\nX: ").await;
    let announced = connect(node.http(), EACH, &put("Content-Length: 1048576")).await;
    let dripping = connect(node.http(), EACH, &put("Content-Length: 100000")).await;
    let drip = tokio::spawn(drip(dripping));
    let endless = connect(node.http(), 4, &put("Transfer-Encoding: chunked")).await;
    let endless: Vec<_> = endless.into_iter().map(|socket| tokio::spawn(never_ends(socket))).collect();
    // More than the limit of 256 MiB for unread responses.
    let large = b"GET /kv/large HTTP/1.1\r\nHost: localhost\r\n\r\n";
    let mut unread = connect(node.http(), EACH, large).await;
    let times = works(&cluster.http, &node.endpoint(), 30).await;
    figure("a write and a read of 20 kB among slow and greedy clients", &summary(&times).2);
    let unread_bytes = async || node.metric::<u64>(&cluster.http, "muster_http_answer_bytes").await;
    eventually("the unread responses reach the limit", SOON, async || {
        (unread_bytes().await? >= 256 << 20).then_some(())
    })
    .await;
    let held = node.process.resident_bytes();
    figure(
        "memory of a node",
        &format!("{} before, {} with {EACH} clients of each slow kind", mib(at_rest), mib(held)),
    );
    // Unread responses, pages under construction, and the cache.
    assert!(held < at_rest + (512 << 20), "{}", mib(held));
    let refused = read_until_silent(&mut connect(node.http(), 1, large).await[0], Duration::from_secs(1)).await;
    assert!(
        refused.contains("HTTP/1.1 429") && refused.contains("retry-after: 1"),
        "{}",
        refused.get(..300).unwrap_or(&refused)
    );
    // The server must close all of these connections: after five seconds without complete headers, and after ten
    // seconds without a complete body (twelve for 1 MiB). It must close those with endless bodies when they exceed the
    // size limit.
    let mut slow = heads;
    slow.extend(announced);
    eventually("the server closes all slow connections", SOON, async || {
        (ended(&mut slow).await == slow.len()).then_some(())
    })
    .await;
    assert_eq!(drip.await.unwrap(), 0, "slow bodies that the server did not reject");
    let mut most = 0;
    for socket in endless {
        most = most.max(socket.await.unwrap());
    }
    figure("bytes accepted of an endless body", &mib(most));
    assert!(most < DISCARDED + IN_FLIGHT, "{}", mib(most));
    // A client that reads its response late must still receive it.
    assert!(read_until_silent(&mut unread[0], TIMEOUT).await.starts_with("HTTP/1.1 200"));
    drop(unread);
    eventually("the node releases the memory", SOON, async || (unread_bytes().await? == 0).then_some(())).await;
    cluster.http.get(node.url("/kv/large")).ok().await;
}

/// Sends a byte now and then on each connection. Returns the number of connections that the server never closed.
async fn drip(mut sockets: Vec<TcpStream>) -> usize {
    let since = Instant::now();
    while since.elapsed() < SOON && !sockets.is_empty() {
        tokio::time::sleep(Duration::from_millis(500)).await;
        sockets.retain(|socket| socket.try_write(b"x").is_ok());
    }
    sockets.len()
}

/// Sends one chunk after another until the server closes the connection. Returns the number of bytes sent.
async fn never_ends(mut socket: TcpStream) -> u64 {
    let chunk = [&b"10000\r\n"[..], &[b'x'; 0x10000], b"\r\n"].concat();
    let mut sent = 0;
    while sent < 1 << 30 && socket.write_all(&chunk).await.is_ok() {
        sent += chunk.len() as u64;
        // Send no faster than the node reads. Otherwise the result would include the kernel's buffers.
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    sent
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_content_length_is_refused() {
    let cluster = single_node().await;
    let node = &cluster.nodes[0];
    let put = |length: &str, body: &str| {
        format!("PUT /kv/lie HTTP/1.1\r\nHost: localhost\r\nContent-Length: {length}\r\n\r\n{body}").into_bytes()
    };
    // The body is shorter than announced and the connection ends, so the node must not write anything.
    let mut socket = connect(node.http(), 1, &put("100", "short")).await.remove(0);
    socket.shutdown().await.unwrap();
    let heard = read_until_silent(&mut socket, TIMEOUT).await;
    assert!(heard.is_empty() || heard.starts_with("HTTP/1.1 400"), "{heard}");
    cluster.http.get(node.url("/kv/lie")).expect(404).await;
    // The body is longer than announced. The rest counts as the next request, which is invalid.
    let heard =
        read_until_silent(&mut connect(node.http(), 1, &put("5", "12345garbage\r\n\r\n")).await[0], TIMEOUT).await;
    assert!(heard.starts_with("HTTP/1.1 201") && heard.contains("HTTP/1.1 400"), "{heard}");
    assert_eq!(cluster.http.get(node.url("/kv/lie")).ok().await.body, b"12345");
    // A length above the limit, a length that is no 64-bit number, and two different lengths.
    for (length, status) in [("1048577", 413), ("18446744073709551616", 400), ("5\r\nContent-Length: 6", 400)] {
        let heard = read_until_silent(&mut connect(node.http(), 1, &put(length, "12345")).await[0], TIMEOUT).await;
        assert!(heard.starts_with(&format!("HTTP/1.1 {status}")), "{length}: {heard}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs many open files"]
async fn too_many_waiting_reads_are_refused_at_once() {
    const MANY: usize = 4_500;
    const BOUND: usize = 4_096;
    open_files(MANY as u64 * 2 + 1_000).expect("this test needs many open files");
    let cluster = single_node().await;
    let node = &cluster.nodes[0];
    let at_rest = node.process.resident_bytes();
    let written = cluster.http.put(node.url("/kv/crowd"), "1").ok().await.revision();
    let wait = |revision: u64| {
        format!("GET /kv/crowd?min_revision={revision}&timeout=60s HTTP/1.1\r\nHost: localhost\r\n\r\n")
    };
    let next = written + 1;
    let waiting = connect(node.http(), MANY, wait(next).as_bytes()).await;
    are_refused(&waiting, MANY - BOUND).await;
    let held = node.process.resident_bytes();
    figure("memory of a node", &format!("{} before, {} with {BOUND} waiting reads", mib(at_rest), mib(held)));
    assert!(held < at_rest + (512 << 20), "{}", mib(held));
    // The waiting reads must not block other requests, including the write that they wait for.
    cluster.http.get(node.url("/livez")).within(TIMEOUT).ok().await;
    assert_eq!(cluster.http.get(node.url("/kv/crowd")).within(TIMEOUT).ok().await.body, b"1");
    assert_eq!(cluster.http.put(node.url("/kv/crowd"), "2").within(TIMEOUT).ok().await.revision(), next);
    let mut answered = BTreeSet::new();
    let mut heard = [0; 1024];
    eventually("the node answers all waiting reads", SOON, async || {
        for (n, socket) in waiting.iter().enumerate() {
            if let Ok(length @ 1..) = socket.try_read(&mut heard) {
                assert!(heard[..length].starts_with(b"HTTP/1.1 200 "));
                answered.insert(n);
            }
        }
        (answered.len() == BOUND).then_some(())
    })
    .await;
    // Afterwards, the node must accept as many waiting reads as before.
    let again = connect(node.http(), 500, wait(next + 1).as_bytes()).await;
    are_refused(&again, 0).await;
    works(&cluster.http, &node.endpoint(), 5).await;
}

/// Waits until the node has refused this many requests. It must not have answered the others, which are waiting.
async fn are_refused(sockets: &[TcpStream], expected: usize) {
    let mut refused = BTreeSet::new();
    let mut heard = [0; 1024];
    eventually("requests beyond the limit are refused", SOON, async || {
        for (n, socket) in sockets.iter().enumerate() {
            if let Ok(length @ 1..) = socket.try_read(&mut heard) {
                let heard = String::from_utf8_lossy(&heard[..length]).into_owned();
                assert!(heard.starts_with("HTTP/1.1 429") && heard.contains("\r\nretry-after: 1\r\n"), "{heard}");
                refused.insert(n);
            }
        }
        (refused.len() >= expected).then_some(())
    })
    .await;
    assert_eq!(refused.len(), expected, "only the surplus requests are refused");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs many open files"]
async fn a_node_keeps_working_when_open_files_run_out() {
    let cluster = &mut Plan::new(1).without_registry().lay();
    // A shell with a limit of 160 open files, which the node inherits.
    let script = cluster.directory("with-few-files");
    let node = binaries::program("muster-node");
    std::fs::write(&script, format!("#!/bin/sh\nulimit -n 160\nexec {} \"$@\"\n", node.display())).unwrap();
    std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755)).unwrap();
    cluster.nodes[0].process.run_as(script);
    cluster.nodes[0].start().await;
    cluster.usable().await;
    let node = &cluster.nodes[0];
    assert!(node.process.has_logged("ulimit -n"), "the log advises the operator");
    // Five times as many connections as possible. The node must close those that have been idle longest, so that it can
    // serve a new client.
    let mut crowd = connect(node.http(), 800, b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n").await;
    let times = works(&Http::default(), &node.endpoint(), 20).await;
    figure("a write and a read of 20 kB when the files run out", &summary(&times).2);
    assert!(ended(&mut crowd).await > 600);
    let busy = processor_time(&node.process);
    tokio::time::sleep(Duration::from_secs(1)).await;
    let busy = processor_time(&node.process) - busy;
    assert!(busy < Duration::from_millis(500), "busy loop: {busy:?} of processor time in a second");
    // Silent peers are limited in number and time.
    let _silent = connect(node.peer(), 200, b"").await;
    works(&cluster.http, &node.endpoint(), 10).await;
    drop(crowd);
    works(&cluster.http, &node.endpoint(), 10).await;
    assert!(cluster.nodes[0].stop().await.success());
}

/// Total processor time of a process so far.
fn processor_time(process: &Process) -> Duration {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", process.pid())).unwrap();
    let fields: Vec<&str> = stat.rsplit_once(") ").unwrap().1.split(' ').collect();
    // The unit is a hundredth of a second on every Linux system.
    Duration::from_millis((fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap()) * 10)
}

/// The start of a connection between nodes, sent by an arbitrary sender: the preface and a greeting.
fn peer_preface(kind: u8, cluster_id: Uuid, from: Uuid) -> Vec<u8> {
    let preface = Preface::new(StreamKind::from_byte(kind), ClusterHash::from_name("muster"), from, None);
    // `Hello { cluster_id: Some(..) }`, as described in docs/internals/wire.md.
    let hello = [&b"\x1e\x81\xaacluster_id\xc4\x10"[..], cluster_id.as_bytes()].concat();
    let mut said = preface.encode().to_vec();
    said.extend_from_slice(&(hello.len() as u32).to_le_bytes());
    said.extend_from_slice(&0_u64.to_le_bytes());
    said.extend_from_slice(&hello);
    said
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs many open files"]
async fn outsiders_at_the_peer_port_do_not_block_peers() {
    open_files(4_000).expect("this test needs many open files");
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let to = cluster.nodes[leader].peer();
    let members = cluster.nodes[leader].members(&cluster.http).await.unwrap();
    let id = members.local;
    let cluster_id = members.cluster_id.unwrap();
    let at_rest = cluster.nodes[leader].process.resident_bytes();
    let files = || std::fs::read_dir(format!("/proc/{}/fd", cluster.nodes[leader].process.pid())).unwrap().count();
    let few = files();
    let mut sockets = Vec::new();
    // Connections from many addresses. Some are silent, the others stop in the middle of the preface.
    for n in 0..600_u16 {
        let [high, low] = n.to_be_bytes();
        let mut socket = connect_from(Ipv4Addr::new(127, 99, high, low), to).await.unwrap();
        socket.write_all(&peer_preface(17, cluster_id, id)[..usize::from(n % 48)]).await.unwrap();
        sockets.push(socket);
    }
    // Four kinds of connections: a valid preface without a greeting; a greeting followed by silence; the announcement
    // of a frame of 48 MiB; and an unknown frame.
    for n in 0..2_000_u128 {
        let kind = 16 + u8::try_from(n % 3).unwrap();
        let mut said = peer_preface(kind, cluster_id, Uuid::from_u128(n));
        match n % 4 {
            0 => said.truncate(48),
            1 => {}
            2 => said.extend_from_slice(&[&(48_u32 << 20).to_le_bytes()[..], &[7; 5_000]].concat()),
            _ => said.extend_from_slice(&[&[5, 0, 0, 0][..], &[1; 8], &[0xff; 5]].concat()),
        }
        sockets.extend(connect(to, 1, &said).await);
    }
    let times = works(&cluster.http, &cluster.endpoint(leader), 30).await;
    figure("a write and a read of 20 kB while outsiders knock at the peer port", &summary(&times).2);
    let held = cluster.nodes[leader].process.resident_bytes();
    figure("memory of a leader", &format!("{} before, {} with {} outsiders", mib(at_rest), mib(held), sockets.len()));
    assert!(held < at_rest + (256 << 20), "{}", mib(held));
    eventually("at most 1,024 connections from one address remain", SOON, async || {
        (files() < few + 1_200).then_some(())
    })
    .await;
    // Meanwhile, a new node must be able to join.
    let newcomer = cluster.add(&[]);
    cluster.nodes[newcomer].start().await;
    cluster.settled().await;
    drop(sockets);
    works(&cluster.http, &cluster.endpoint(newcomer), 5).await;
}
