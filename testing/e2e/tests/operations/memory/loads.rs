//! Loads that make a node read far more than it has memory for.

use std::future::pending;
use std::sync::LazyLock;

use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use muster_api::watch::Events;
use muster_e2e::etcd::put;
use muster_e2e::http::Http;
use muster_etcd_wire::Status;
use muster_test_support::seeds;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::TcpStream;

use super::*;

const LARGE_KEYS: usize = 60;
const LARGE_BYTES: usize = 1_000_000;
/// How long thousands of clients may take to get a large value each.
const LOAD_TIMEOUT: Duration = Duration::from_secs(300);

/// A value that does not compress.
static LARGE_VALUE: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut value = vec![0; LARGE_BYTES];
    StdRng::seed_from_u64(0).fill(&mut value[..]);
    value
});

fn large_key(client: usize) -> String {
    format!("large/{:02}", client % LARGE_KEYS)
}

/// Writes each large key once, and returns the revisions.
async fn write_large_keys(small: &SmallNode) -> Vec<u64> {
    let client = connect(small.address()).await.unwrap();
    let write = async |key| put(&client, large_key(key), LARGE_VALUE.clone(), 0).await as u64;
    stream::iter(0..LARGE_KEYS).then(write).collect().await
}

fn get(path: &str) -> Vec<u8> {
    format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n").into_bytes()
}

fn with_body(method_and_path: &str, body: &[u8]) -> Vec<u8> {
    let head = format!("{method_and_path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n", body.len());
    [head.as_bytes(), body].concat()
}

fn resume(key: String) -> WatchCreateRequest {
    WatchCreateRequest { key: key.into(), start_revision: 1, ..Default::default() }
}

/// Reads a stream of Server-Sent Events up to its first `put`, and returns the size of that event and its id.
async fn read_first_put(socket: TcpStream) -> (usize, u64) {
    let mut lines = BufReader::new(socket).lines();
    let mut next = async || lines.next_line().await.unwrap().expect("the stream goes on");
    while next().await != "event: put" {}
    (next().await.len(), next().await.strip_prefix("id: ").unwrap().parse().unwrap())
}

/// Polls from the first revision until a response has an event, and returns the size and the end of that response.
/// Parsing gigabytes of JSON would make an unoptimized client too slow to count as well-behaved.
async fn poll_first_put(http: Http, url: String) -> (usize, String) {
    const END_BYTES: usize = 200;
    let mut next = 1;
    loop {
        // On a busy machine, the node closes a connection whose client is slow to send or to read.
        let Ok(response) = http.get(&url).query("start_revision", next).within(LOAD_TIMEOUT).send().await else {
            continue;
        };
        assert!(response.is_ok(), "{}", response.text());
        match response.body.last_chunk::<END_BYTES>() {
            Some(end) => return (response.body.len(), String::from_utf8_lossy(end).into_owned()),
            // The wait has ended before the budget had room.
            None => next = response.json::<Events>().next,
        }
    }
}

/// Resumes watches of every kind at once, each on one large key, and checks that each gets its event.
async fn resume_watches(mib: u64, watches: usize) {
    let mut small = SmallNode::start_with(mib, 1).await;
    let revisions = write_large_keys(&small).await;
    let revision = |client: usize| revisions[client % LARGE_KEYS];
    let path = |client| format!("/watch?key={}&start_revision=1", large_key(client));

    // Send each request with its connection, because the node closes a connection that stays silent for five seconds.
    let readers = (0..watches).map(|client| {
        let (address, request) = (small.address(), get(&path(client)));
        tokio::spawn(async move { read_first_put(raw_sockets::connect(address, 1, &request).await.remove(0)).await })
    });
    for (client, event) in timeout(LOAD_TIMEOUT, join_all(readers)).await.unwrap().into_iter().enumerate() {
        let (bytes, id) = event.unwrap();
        assert!(bytes > LARGE_BYTES && id == revision(client), "{bytes} bytes at revision {id}");
    }
    small.kill_and_restart(&format!("{watches} resuming streams")).await;

    let polls = (0..watches).map(|client| {
        let url = small.cluster.nodes[0].url(&format!("/watch?key={}&wait=1m", large_key(client)));
        tokio::spawn(poll_first_put(small.cluster.http.clone(), url))
    });
    for (client, event) in timeout(LOAD_TIMEOUT, join_all(polls)).await.unwrap().into_iter().enumerate() {
        let (bytes, end) = event.unwrap();
        let has_revision = end.contains(&format!("\"modify_revision\":{},", revision(client)));
        assert!(bytes > LARGE_BYTES && has_revision, "{bytes} bytes that end with {end}");
    }
    small.kill_and_restart(&format!("{watches} resuming long polls")).await;

    let clients: Vec<_> = stream::iter(0..watches).then(|_| connect(small.address())).collect().await;
    let readers = clients.into_iter().enumerate().map(|(number, client)| {
        tokio::spawn(async move {
            let client = client.unwrap();
            let (mut stream, _) = crate::etcd::watch(&client, resume(large_key(number))).await;
            let event = stream.next::<WatchResponse>().await.unwrap().unwrap().events.remove(0).kv.unwrap();
            (event.mod_revision as u64, event.value.len())
        })
    });
    for (client, event) in timeout(LOAD_TIMEOUT, join_all(readers)).await.unwrap().into_iter().enumerate() {
        assert_eq!(event.unwrap(), (revision(client), LARGE_BYTES));
    }
    small.check_alive(&format!("{watches} resuming watches of etcd"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs release binaries and root"]
async fn three_hundred_watches_resume_with_128_mib() {
    resume_watches(128, 300).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs release binaries and root"]
async fn three_thousand_watches_resume_with_1_gib() {
    resume_watches(1_024, 3_000).await;
}

fn twenty_gets() -> serde_json::Value {
    json!({"then": Vec::from_iter((0..20).map(|key| json!({"get": {"key": large_key(key)}})))})
}

fn twenty_ranges() -> TxnRequest {
    TxnRequest { success: (0..20).map(|key| prefix(&large_key(key)).into()).collect(), ..Default::default() }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs release binaries and root"]
async fn transactions_that_read_20_mb_are_served_or_refused() {
    let mut small = SmallNode::start().await;
    write_large_keys(&small).await;
    let (http, url) = (small.cluster.http.clone(), small.cluster.nodes[0].url("/txn"));
    let client = connect(small.address()).await.unwrap();
    let (reading, ranges) = (twenty_gets(), twenty_ranges());
    let mut writing = twenty_gets();
    writing["then"].as_array_mut().unwrap().push(json!({"increment": {"key": "count"}}));
    let mut applied = 0;
    for clients in [1, 8, 8, 16, 64] {
        // The node may still hold the last response of the previous burst, and then refuses a whole burst.
        for txn in [&reading, &writing] {
            eventually("a burst has a success", LOAD_TIMEOUT, async || {
                let responses = join_all((0..clients).map(|_| http.post(&url, txn).within(LOAD_TIMEOUT).send())).await;
                let statuses = Vec::from_iter(responses.into_iter().map(|response| response.unwrap().status));
                assert!(statuses.iter().all(|status| [200, 429].contains(status)), "{statuses:?}");
                applied += statuses.iter().filter(|status| **status == 200 && txn == &writing).count();
                statuses.contains(&200).then_some(())
            })
            .await;
        }
        eventually("a burst of etcd's calls has a success", LOAD_TIMEOUT, async || {
            let calls = join_all((0..clients).map(|_| client.call_unary::<TxnResponse>(Method::Txn, &ranges))).await;
            let errors = Vec::from_iter(calls.into_iter().filter_map(Result::err));
            assert!(errors.iter().all(|error| *error == Status::OVERLOADED), "{errors:?}");
            (errors.len() < clients).then_some(())
        })
        .await;
    }
    let count = http.get(small.cluster.nodes[0].url("/kv/count")).ok().await.text();
    assert_eq!(count, applied.to_string(), "a refused transaction wrote nothing");
    small.check_alive("transactions that read 20 MB");
}

/// A load runs until it is dropped, and ignores refusals.
type Load = LocalBoxFuture<'static, ()>;

/// Opens connections that each send one request, and never read the response.
fn send_without_reading(to: SocketAddr, connections: usize, request: impl Fn(usize) -> Vec<u8> + 'static) -> Load {
    let send = move |client| {
        let request = request(client);
        async move {
            let mut socket = TcpStream::connect(to).await.ok()?;
            socket.write_all(&request).await.ok().map(|()| socket)
        }
    };
    let sockets = stream::iter(0..connections).map(send).buffer_unordered(64).collect::<Vec<_>>();
    sockets.then(async |_sockets| pending().await).boxed_local()
}

/// Runs clients that repeat a call, with a short pause as a refused client makes.
fn repeat<F: Future + 'static>(clients: usize, call: impl Fn(usize) -> F + 'static) -> Load {
    let run = async move {
        let client = async |number| {
            loop {
                call(number).await;
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        };
        join_all((0..clients).map(client)).await;
    };
    run.boxed_local()
}

/// Opens streams of etcd's API that each start some watches, and never read a response.
fn watch_without_reading(to: SocketAddr, streams: usize, watches: Vec<WatchCreateRequest>) -> Load {
    let open = async move {
        let mut open = Vec::new();
        for _ in 0..streams.div_ceil(100) {
            let Ok(client) = connect_once(to).await else { continue };
            let started = join_all((0..streams.min(100)).map(|_| client.start_bidi_stream(Method::Watch))).await;
            for mut stream in started.into_iter().flatten() {
                for watch in &watches {
                    stream.send(&WatchRequest { create_request: Some(watch.clone()), ..Default::default() });
                }
                open.push(stream);
            }
        }
        pending().await
    };
    open.boxed_local()
}

/// Returns a load for each budget and each kind of large read. Each asks for more than its budget holds.
fn all_loads(small: &SmallNode) -> Vec<(&'static str, Load)> {
    let (to, scale) = (small.address(), small.mib as usize / 128);
    let unread = |count: usize, path: fn(usize) -> String| {
        send_without_reading(to, count * scale, move |client| get(&path(client)))
    };
    let http = |count: usize, call: fn(&Http, String, usize) -> muster_e2e::http::Call| {
        let (http, endpoint) = (small.cluster.http.clone(), small.cluster.endpoint(0));
        repeat(count * scale, move |client| call(&http, endpoint.clone(), client).send())
    };
    let etcd = |method, request: fn() -> TxnRequest| {
        repeat(8 * scale, move |_| async move { connect_once(to).await?.call_unary::<Done>(method, &request()).await })
    };
    let sorted = || {
        let range = RangeRequest { sort_order: SortOrder::DESCEND, limit: 5, ..prefix("large/") };
        TxnRequest { success: vec![range.into()], ..Default::default() }
    };
    let observe = move |_| async move {
        let client = connect_once(to).await.ok()?;
        let election = LeaderRequest { name: "large".into() };
        let _streams = join_all((0..50).map(|_| client.start_server_stream(Method::Observe, &election))).await;
        pending::<Option<()>>().await
    };
    let all_large = WatchCreateRequest { range_end: "large0".into(), prev_kv: true, ..resume("large/".to_owned()) };
    let idle = |count| {
        Vec::from_iter((0..count).map(|key| WatchCreateRequest { start_revision: 0, ..resume(format!("{key}")) }))
    };
    let unfinished = with_body("PUT /kv/unfinished", &vec![0; LARGE_BYTES])[..LARGE_BYTES].to_vec();
    let range = br#"{"key": "bGFyZ2Uv", "range_end": "bGFyZ2Uw"}"#;
    vec![
        ("connections", unread(1_500, |_| "/kv/absent".to_owned())),
        ("calls", watch_without_reading(to, 5_000 * scale, Vec::new())),
        ("watches", watch_without_reading(to, 10 * scale, idle(500))),
        (
            "unread events",
            unread(200, |client| format!("/watch?key={}&start_revision=1&previous=true", large_key(client))),
        ),
        ("unread events of etcd", watch_without_reading(to, 100 * scale, vec![all_large; 3])),
        ("unread initial values", unread(60, |_| "/watch?prefix=large/&initial=true".to_owned())),
        ("observers", repeat(4 * scale, observe)),
        ("long polls", unread(200, |client| format!("/watch?key={}&start_revision=1&wait=1m", large_key(client)))),
        ("waiting reads", unread(600, |_| "/kv/absent?wait=1m".to_owned())),
        ("unread values", unread(100, |client| format!("/kv/{}", large_key(client)))),
        ("unread listings", unread(60, |_| "/kv?prefix=large/".to_owned())),
        ("unread histories", unread(60, |client| format!("/history/{}", large_key(client)))),
        ("unread ranges", send_without_reading(to, 60 * scale, move |_| with_body("POST /v3/kv/range", range))),
        ("unread backups", unread(2, |_| "/backup".to_owned())),
        ("unfinished bodies", send_without_reading(to, 20 * scale, move |_| unfinished.clone())),
        ("transactions", http(8, |http, url, _| http.post(url + "/txn", &twenty_gets()))),
        ("transactions of etcd", etcd(Method::Txn, twenty_ranges)),
        ("sorted ranges", etcd(Method::Txn, sorted)),
        ("writes", http(8, |http, url, key| http.put(format!("{url}/kv/{}", large_key(key)), LARGE_VALUE.clone()))),
        ("ring writes", http(8, |http, url, key| http.put(format!("{url}/d/{}", large_key(key)), LARGE_VALUE.clone()))),
        ("ring reads", http(30, |http, url, key| http.get(format!("{url}/d/{}", large_key(key % 8))))),
    ]
}

/// Fills the tables of leases and sessions, and then runs random mixes of the loads, and at last all of them. Meanwhile,
/// another client renews a lease and checks the node's health.
async fn run_mixed_loads(mib: u64) {
    const ROUNDS: usize = 4;
    const ROUND_TIME: Duration = Duration::from_secs(12);
    raw_sockets::open_files(20_000).expect("this test needs many open files");
    let seed = seeds::first(1);
    let mut dice = StdRng::seed_from_u64(seed);
    let mut small = SmallNode::start_with(mib, 3).await;
    write_large_keys(&small).await;
    let other = small.other_client().await;
    let grant = LeaseGrantRequest { id: 0, ttl: 9_999 };
    let lease = other.call_unary::<LeaseResponse>(Method::LeaseGrant, &grant).await.unwrap();
    let mut renewals = other.start_bidi_stream(Method::LeaseKeepAlive).await.unwrap();
    small.fill_leases_and_sessions().await;

    for round in 1..=ROUNDS {
        let mut loads = all_loads(&small);
        loads.shuffle(&mut dice);
        loads.retain(|_| round == ROUNDS || dice.random_bool(0.5));
        let title = format!("round {round} of seed {seed}");
        eprintln!("{title}: {:?}", Vec::from_iter(loads.iter().map(|(name, _)| name)));
        let start_later =
            |(_, load): (_, Load)| tokio::time::sleep(ROUND_TIME.mul_f64(dice.random_range(0.0..0.5))).then(|()| load);
        let loads = join_all(Vec::from_iter(loads.into_iter().map(start_later)));
        let bystander = async {
            let mut ticks = tokio::time::interval(Duration::from_millis(500));
            for _ in 0..2 * ROUND_TIME.as_secs() {
                ticks.tick().await;
                renewals.send(&Lease { id: lease.id });
                assert_eq!(renewals.next::<LeaseResponse>().await?.map(|renewed| renewed.ttl), Some(grant.ttl));
                other.call_unary::<Empty>(Method::HealthCheck, &Empty::default()).await?;
            }
            Ok::<_, Status>(())
        };
        let served = tokio::select! {
            served = bystander => served,
            _ = loads => unreachable!("loads do not end"),
        };
        small.check_alive(&title);
        served.expect("renewals and health checks never wait for other clients");
    }

    let (http, url) = (&small.cluster.http, small.cluster.nodes[0].url("/txn"));
    let is_served = async || http.post(&url, &twenty_gets()).send().await.ok().filter(|response| response.is_ok());
    eventually("the node has its memory back", LOAD_TIMEOUT, is_served).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs release binaries and root"]
async fn no_mix_of_loads_kills_a_node_with_256_mib() {
    run_mixed_loads(256).await;
}
