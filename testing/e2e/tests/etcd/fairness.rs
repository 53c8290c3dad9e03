//! A client that is slow, greedy or without credentials harms no other client, and long responses are complete.

use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::join_all;
use muster_e2e::cli::muster_reading;
use muster_e2e::cluster::SOON;
use muster_e2e::etcd::{connect, prefix, put, range};
use muster_e2e::{Cluster, Http, Plan, TestDir, binaries, eventually, raw_sockets};
use muster_etcd_wire::messages::*;
use muster_etcd_wire::{Client, Code, Method, Status, Stream};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{timeout, timeout_at};

use super::{next, watch};

const LARGE: usize = 1 << 20;

async fn watch_key(client: &Client, key: &'static str) -> Stream {
    watch(client, WatchCreateRequest { key: key.into(), ..Default::default() }).await.0
}

async fn metric(cluster: &Cluster, name: &str) -> usize {
    cluster.nodes[0].metric(&cluster.http, name).await.unwrap_or_default()
}

/// Reads until `end` has arrived.
async fn read_until(socket: &mut TcpStream, end: &str) -> String {
    let deadline = tokio::time::Instant::now() + SOON;
    let mut bytes = Vec::new();
    while !bytes.ends_with(end.as_bytes()) {
        let length = timeout_at(deadline, socket.read_buf(&mut bytes)).await.expect("an answer in time").unwrap();
        assert!(length > 0, "closed after {:.500}", String::from_utf8_lossy(&bytes));
    }
    String::from_utf8(bytes).unwrap()
}

async fn with_root(nodes: usize) -> Cluster {
    let cluster = Cluster::start(nodes).await;
    muster_reading(&["-e", &cluster.endpoint(0), "user", "add", "root"], b"secret\n").await.exits(0);
    cluster
}

fn login(password: &str) -> AuthenticateRequest {
    AuthenticateRequest { name: "root".to_owned(), password: password.to_owned() }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_large_event_ends_none_of_many_watches() {
    const EACH: usize = 300;
    let cluster = Cluster::start(1).await;
    let client = connect(cluster.endpoint(0)).await.unwrap();
    let paused = connect(cluster.endpoint(0)).await.unwrap();
    let mut streams = join_all((0..EACH).map(|_| watch_key(&paused, "k"))).await;
    let body = r#"{"create_request":{"key":"aw=="}}"#;
    let request = format!("POST /v3/watch HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    let mut sockets = raw_sockets::connect(cluster.nodes[0].http(), EACH, request.as_bytes()).await;
    join_all(sockets.iter_mut().map(|socket| read_until(socket, "}}\n\r\n"))).await;
    let mut other = watch_key(&client, "other").await;

    put(&client, "k", vec![7; LARGE], 0).await;
    join_all(sockets.iter().map(async |socket| socket.peek(&mut [0]).await.unwrap())).await;
    put(&client, "other", vec![7; LARGE], 0).await;
    assert_eq!(next::<WatchResponse>(&mut other).await.events.len(), 1);
    let mut backup = client.start_server_stream(Method::Snapshot, &Empty {}).await.unwrap();
    while backup.next_bytes().await.unwrap().is_some() {}
    assert_eq!(metric(&cluster, "muster_watches").await, 2 * EACH + 1);

    // The JSON of the event is one chunk.
    let chunk = read_until(&mut sockets[EACH - 1], "]}}\n\r\n").await;
    let (length, json) = chunk.split_once("\r\n").unwrap();
    assert_eq!(usize::from_str_radix(length, 16), Ok(json.len() - 2));
    streams.drain(..EACH - 10);
    for response in join_all(streams.iter_mut().map(next::<WatchResponse>)).await {
        assert_eq!(response.events[0].kv.as_ref().unwrap().value.len(), LARGE);
    }
}

#[tokio::test]
async fn each_event_of_a_watch_is_a_chunk() {
    let cluster = Cluster::start(1).await;
    // nginx asks with HTTP/1.0, which has no chunks.
    for (version, end) in [("1.1", "\n\n\r\n"), ("1.0", "\n\n")] {
        let request = format!("GET /watch HTTP/{version}\r\nHost: localhost\r\n\r\n");
        let mut sockets = raw_sockets::connect(cluster.nodes[0].http(), 1, request.as_bytes()).await;
        let text = read_until(&mut sockets[0], end).await;
        assert_eq!(text.contains("transfer-encoding: chunked"), version == "1.1", "{text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_compaction_cuts_off_no_read_that_has_begun() {
    let cluster = Cluster::start(1).await;
    let client = connect(cluster.endpoint(0)).await.unwrap();
    // Only replaced values fill the history.
    for key in (10..22).chain(10..22) {
        put(&client, format!("k/{key}"), vec![7; LARGE], 0).await;
    }
    let reader = connect(cluster.endpoint(0)).await.unwrap();
    let mut stream = reader.start_server_stream(Method::Range, &prefix("k/")).await.unwrap();
    let begun = r#"muster_etcd_requests_total{method="Range",code="Ok"}"#;
    eventually("the read has begun", SOON, async || (metric(&cluster, begun).await == 1).then_some(())).await;

    // The old value of the last key is now only in a file of the history, and later files follow it.
    let mut revision = 0;
    for _ in 0..5 {
        revision = put(&client, "k/21", vec![8; LARGE], 0).await;
    }
    let before = metric(&cluster, "muster_disk_history_bytes").await;
    client.call_unary::<Done>(Method::Compact, &CompactionRequest { revision, ..Default::default() }).await.unwrap();
    let shrinks = async |from| Some(metric(&cluster, "muster_disk_history_bytes").await).filter(|bytes| *bytes < from);
    let held = eventually("older files are deleted", SOON, async || shrinks(before).await).await;

    let response: RangeResponse = next(&mut stream).await;
    assert_eq!(response.kvs.iter().map(|kv| kv.value[0]).collect::<Vec<_>>(), [7; 12]);
    eventually("the files of the read are deleted", SOON, async || shrinks(held).await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "depends on short timeouts"]
async fn abandoned_calls_do_not_close_their_connection() {
    let cluster = Cluster::start(1).await;
    let frame = |kind: u8, flags: u8, stream: u32, payload: &[u8]| {
        [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
    };
    let mut bytes = [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &frame(4, 0, 0, &[])].concat();
    // The shortest HEADERS and a small DATA frame, each followed by RST_STREAM. Then a PING.
    for stream in (1..).step_by(2).take(9_000) {
        bytes.extend(frame(1, 4, stream, &[0x83, 0x86, 0x84]));
        bytes.extend(frame(0, 1, stream, &[0; 5]));
        bytes.extend(frame(3, 0, stream, &[0, 0, 0, 8]));
    }
    bytes.extend(frame(6, 0, 0, b"is alive"));
    let mut socket = raw_sockets::connect(cluster.nodes[0].http(), 1, &bytes).await.remove(0);
    let mut heard = Vec::new();
    while !String::from_utf8_lossy(&heard).contains("is alive") {
        let length = timeout(SOON, socket.read_buf(&mut heard)).await.unwrap().unwrap_or(0);
        assert!(length > 0, "closed after {:?}", Bytes::from(heard));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn calls_without_credentials_leave_room_for_users() {
    let cluster = with_root(1).await;
    let mut streams = Vec::new();
    for _ in 0..7 {
        let anonymous = connect(cluster.endpoint(0)).await.unwrap();
        for _ in 0..600 {
            streams.push(anonymous.start_server_stream(Method::HealthWatch, &HealthRequest::default()).await.unwrap());
        }
    }
    let mut open = 0;
    for stream in &mut streams {
        let _: Result<_, _> = stream.next_bytes().await;
    }
    // The node may have closed a whole connection after it had begun some of its calls.
    for stream in &mut streams {
        open += usize::from(tokio::task::unconstrained(stream.next_bytes()).now_or_never().is_none());
    }
    let mut client = connect(cluster.endpoint(0)).await.unwrap();
    let response: AuthenticateResponse = client.call_unary(Method::Authenticate, &login("secret")).await.unwrap();
    client.metadata.insert("token", response.token.parse().unwrap());
    join_all((0..50).map(|_| range(&client, prefix("k")))).await;
    assert!(open < 1_100, "{open} calls are open");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Linux"]
async fn wrong_passwords_hold_up_no_other_login() {
    const FAILURES: &str = "muster_auth_failures_total";
    let cluster = with_root(1).await;
    let to = cluster.nodes[0].http();
    let mut guesses = Vec::new();
    // One other address with many connections, and one connection from the user's own address.
    // Equal guesses would share one hash, and an address gets only ten guesses for each user.
    let guess = |number: usize| AuthenticateRequest { name: number.to_string(), ..login("guess") };
    for number in 0..100 {
        let socket = raw_sockets::connect_from(Ipv4Addr::new(127, 99, 0, 1), to).await.unwrap();
        let guesser = Client::new(socket, &cluster.endpoint(0)).await.unwrap();
        guesses.push(guesser.start_server_stream(Method::Authenticate, &guess(number)).await.unwrap());
    }
    let neighbor = connect(to).await.unwrap();
    for number in 100..400 {
        guesses.push(neighbor.start_server_stream(Method::Authenticate, &guess(number)).await.unwrap());
    }
    let ends = guesses.iter_mut().rev().take(100).map(|guess| Box::pin(guess.next_bytes()));
    assert_eq!(futures_util::future::select_all(ends).await.0.unwrap_err().code, Code::Unavailable);

    let client = connect(to).await.unwrap();
    client.call_unary::<AuthenticateResponse>(Method::Authenticate, &login("secret")).await.unwrap();
    let checked = metric(&cluster, FAILURES).await;
    assert!((1..150).contains(&checked), "the login came after {checked} guesses");
}

#[tokio::test]
#[ignore = "needs many open files"]
async fn few_requests_without_credentials_wait_for_a_leader() {
    raw_sockets::open_files(4_000).expect("this test needs many open files");
    let mut cluster = with_root(3).await;
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    let node = &cluster.nodes[0];
    eventually("requests wait for a leader", SOON, async || {
        let response = cluster.http.delete(node.url("/kv?timeout=10ms")).send().await.ok()?;
        (response.status == 503).then_some(())
    })
    .await;
    let request = b"DELETE /kv?timeout=60s HTTP/1.1\r\nHost: localhost\r\n\r\n";
    let mut crowd = raw_sockets::connect(node.http(), 1_025, request).await;
    let responses = crowd.iter_mut().map(|socket| Box::pin(read_until(socket, "}}")));
    let first = futures_util::future::select_all(responses).await.0;
    assert!(first.starts_with("HTTP/1.1 429"), "{first}");
    cluster.http.get(node.url("/kv")).header("Authorization", "Basic cm9vdDpzZWNyZXQ=").ok().await;
}

#[tokio::test]
async fn a_health_check_tries_no_password() {
    let cluster = with_root(1).await;
    let mut client = connect(cluster.endpoint(0)).await.unwrap();
    client.metadata.insert("authorization", "Basic cm9vdDpndWVzcw==".parse().unwrap());
    client.call_unary::<HealthResponse>(Method::HealthCheck, &HealthRequest::default()).await.unwrap();
    assert_eq!(cluster.nodes[0].metric(&cluster.http, "muster_auth_failures_total").await, Some(0));
}

#[tokio::test]
#[ignore = "asserts a duration"]
async fn a_stream_is_refused_after_its_first_request() {
    let cluster = with_root(1).await;
    let client = connect(cluster.endpoint(0)).await.unwrap();
    let began = Instant::now();
    let mut stream = client.start_bidi_stream(Method::LeaseKeepAlive).await.unwrap();
    for _ in 0..2 {
        assert_eq!(client.call_unary::<RangeResponse>(Method::Range, &prefix("k")).await, Err(Status::EMPTY_USER));
    }
    if stream.next_bytes().now_or_never().is_some() {
        return assert!(began.elapsed() >= Duration::from_secs(2), "the refusal did not wait for the request");
    }
    stream.send(&Lease { id: 1 });
    assert_eq!(stream.next_bytes().await, Err(Status::EMPTY_USER));
}

/// Opens connections that get one response, and then send the first byte of another request.
async fn crowd(to: SocketAddr) -> Vec<TcpStream> {
    let mut crowd = Vec::new();
    for _ in 0..200 {
        let mut socket =
            raw_sockets::connect(to, 1, b"HEAD /livez HTTP/1.1\r\nHost: localhost\r\n\r\n").await.remove(0);
        read_until(&mut socket, "\r\n\r\n").await;
        socket.write_all(b"G").await.unwrap();
        crowd.push(socket);
    }
    crowd
}

#[tokio::test]
#[ignore = "needs Linux"]
async fn connections_without_credentials_are_closed_first() {
    let mut cluster = Plan::new(1).lay();
    let directory = TestDir::new("files");
    cluster.run_as(|name| {
        let script = directory.path().join(name);
        let text = format!("#!/bin/sh\nulimit -n 200\nexec {} \"$@\"\n", binaries::program(name).display());
        std::fs::write(&script, text).unwrap();
        std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755)).unwrap();
        script
    });
    cluster.registry.start().await;
    cluster.start_all().await;
    for (url, path) in [(cluster.registry.url(), "/nodes"), (cluster.endpoint(0), "/kv")] {
        let to = url.trim_start_matches("http://").parse().unwrap();
        let request = format!("HEAD {path} HTTP/1.1\r\nHost: localhost\r\n\r\n");
        let mut user = raw_sockets::connect(to, 1, request.as_bytes()).await.remove(0);
        read_until(&mut user, "\r\n\r\n").await;
        let _crowd = crowd(to).await;
        Http::default().get(format!("{url}/livez")).ok().await;
        user.write_all(request.as_bytes()).await.unwrap();
        read_until(&mut user, "\r\n\r\n").await;
    }
}
