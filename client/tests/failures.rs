//! The library's behaviour when nodes hang, close connections, or refuse requests.
//!
//! The nodes are stand-ins, because a real cluster does not show these failures on demand.
#![allow(clippy::unwrap_used, reason = "a test may unwrap: its panic is its verdict")]

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use muster_client::api::session::WriteId;
use muster_client::api::{ErrorCode, Outcome};
use muster_client::{Builder, Client, Error, Retry};
use muster_test_support::stand_in::{self, Action, StandIn, answer, error, id, nobody, put, ring, value};

/// A client with short time-outs that uses only the given nodes.
fn builder() -> Builder {
    Client::builder().timeout(Duration::from_secs(5)).attempt_timeout(Duration::from_millis(200)).discovery(false)
}

fn client<const N: usize>(nodes: [&StandIn; N]) -> Client {
    builder().endpoints(nodes.map(|node| node.address.as_str())).build().unwrap()
}

fn local_client(node: &StandIn) -> Client {
    builder().endpoint(&node.address).consistency(muster_client::Consistency::Local).build().unwrap()
}

/// Does `first` for the first `/kv` request, and `then` for the others.
fn first(first: Action, then: Action) -> impl Fn(&stand_in::Request) -> Action + Send + Sync {
    let count = AtomicUsize::new(0);
    move |_| if count.fetch_add(1, Ordering::SeqCst) == 0 { first.clone() } else { then.clone() }
}

#[tokio::test]
async fn a_node_that_hangs_is_paused() {
    let hung = StandIn::start(|_| Action::Hang).await;
    let well = StandIn::start(|_| value("v", 3)).await;
    let client = client([&hung, &well]);
    for _ in 0..5 {
        assert_eq!(client.get("k").await.unwrap().unwrap().value, "v");
    }
    assert!(hung.kv().len() <= 1, "it is asked once at most");
}

#[tokio::test]
async fn a_node_is_asked_to_wait_for_a_minute_at_most() {
    let node = StandIn::start(|_| value("v", 3)).await;
    for patience in [Duration::from_secs(90), Duration::MAX] {
        let client = builder().timeout(patience).attempt_timeout(patience).endpoint(node.address.as_str()).build();
        assert_eq!(client.unwrap().get("k").await.unwrap().unwrap().value, "v");
    }
    assert!(node.kv().iter().all(|request| request.target.ends_with("timeout=60000ms")), "{:?}", node.kv());
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs a full listen queue to drop connections silently")]
async fn without_a_connection_a_write_is_not_applied() {
    // A listener with a full queue does not answer new connections, like a node that is cut off.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let deaf = socket.listen(1).unwrap();
    let address = deaf.local_addr().unwrap();
    let mut queue = Vec::new();
    let connect = || tokio::time::timeout(Duration::from_millis(200), tokio::net::TcpStream::connect(address));
    while let Ok(connected) = connect().await {
        queue.push(connected.unwrap());
        assert!(queue.len() < 100, "the queue is bounded");
    }
    let client = builder().timeout(Duration::from_millis(300)).endpoint(address.to_string()).build().unwrap();
    let failed = client.put("k", "v").await.unwrap_err();
    assert_eq!(failed.outcome(), Outcome::NotApplied, "{failed}");
    // With TLS too, a new client takes this for a wrong address, and not for a slow handshake.
    let secure = builder().connect_timeout(Duration::from_millis(200)).endpoint(format!("https://{address}"));
    let failed = secure.build().unwrap().put("k", "v").await.unwrap_err().to_string();
    assert!(failed.contains("timed out connecting") && !failed.contains("TLS"), "{failed}");
    // After the connection, the node may have received the write.
    let hung = StandIn::start(|_| Action::Hang).await;
    let client = builder().timeout(Duration::from_millis(300)).endpoint(hung.address.as_str()).build().unwrap();
    assert_eq!(client.put("k", "v").await.unwrap_err().outcome(), Outcome::Unknown);
}

#[tokio::test]
async fn a_late_refusal_still_settles_the_outcome() {
    // Nodes without a leader, which answer 45 ms after the time that the client has asked for.
    let leaderless = |request: &stand_in::Request| {
        let (_, wait) = request.target.split_once("timeout=").unwrap();
        let wait = Duration::from_millis(wait.trim_end_matches("ms").parse().unwrap());
        Action::Late(wait + Duration::from_millis(45), Box::new(error(503, "no_leader", r#""not_applied""#)))
    };
    let nodes = [StandIn::start(leaderless).await, StandIn::start(leaderless).await, StandIn::start(leaderless).await];
    for timeout in [650, 1000, 1300] {
        // The client also asks the second node after 300 ms, and the third after 600 ms.
        let addresses = nodes.iter().map(|node| node.address.as_str());
        let client = Client::builder().discovery(false).endpoints(addresses).build().unwrap();
        let failed = client.put("k", "v").timeout(Duration::from_millis(timeout)).await.unwrap_err();
        assert_eq!(failed.outcome(), Outcome::NotApplied, "{timeout} ms: {failed}");
    }
}

/// The number that a write has in its session.
fn number(request: &stand_in::Request) -> Option<WriteId> {
    let (_, rest) = request.target.split_once("session=")?;
    rest.split('&').next()?.parse().ok()
}

const FOR_EVER: Duration = Duration::from_secs(3600);

/// A client that never gives up on a node, but asks another after 50 ms. So only a hedge can meet its deadline.
fn hedging<const N: usize>(nodes: [&StandIn; N]) -> Client {
    let builder = builder().attempt_timeout(FOR_EVER).hedge_after(Duration::from_millis(50));
    builder.endpoints(nodes.map(|node| node.address.as_str())).build().unwrap()
}

#[tokio::test]
async fn a_hedged_write_has_the_same_number() {
    let silent = StandIn::start(|_| Action::Hang).await;
    let well = StandIn::start(first(error(503, "no_leader", r#""not_applied""#), put(7))).await;
    let client = hedging([&silent, &well]);
    assert_eq!(client.put("k", "v").await.unwrap().revision, 7);
    let numbers: Vec<_> = silent.kv().iter().chain(&well.kv()).map(number).collect();
    assert!(numbers[0].is_some() && numbers.iter().all(|number| *number == numbers[0]), "{numbers:?}");
    client.put("k", "v").await.unwrap();
    assert_eq!(silent.kv().len(), 1, "it is paused now");
}

#[tokio::test]
async fn reads_are_hedged_too() {
    let silent = StandIn::start(|_| Action::Hang).await;
    let well = StandIn::start(|_| value("v", 3)).await;
    // Each client begins with a random node.
    for _ in 0..8 {
        let client = hedging([&silent, &well]);
        assert_eq!(
            client.get("k").consistency(muster_client::Consistency::Linearizable).await.unwrap().unwrap().value,
            "v"
        );
        assert_eq!(client.get("k").await.unwrap().unwrap().value, "v");
    }
}

#[tokio::test]
async fn a_slow_answer_counts_if_the_hedge_has_none() {
    let silent = StandIn::start(|_| Action::Hang).await;
    let late = StandIn::start(|_| Action::Late(Duration::from_millis(300), Box::new(put(4)))).await;
    for round in 1..=8 {
        assert_eq!(hedging([&silent, &late]).put("k", "v").await.unwrap().revision, 4);
        assert_eq!(late.kv().len(), round, "it is asked once, first or second");
    }
}

#[tokio::test]
async fn a_refusal_settles_nothing_if_a_node_is_silent() {
    let silent = StandIn::start(|_| Action::Hang).await;
    let full = StandIn::start(|_| error(413, "too_large", r#""not_applied""#)).await;
    let mut both = 0;
    for _ in 0..16 {
        let before = silent.kv().len();
        let failed = hedging([&silent, &full]).put("k", "v").await.unwrap_err();
        let asked = silent.kv().len() > before;
        both += usize::from(asked);
        assert_eq!(failed.code(), Some(ErrorCode::TooLarge));
        // The outcome is also unknown if the request was cut off on its way to the silent node.
        assert!(failed.outcome() == Outcome::Unknown || !asked);
    }
    assert!(both > 0, "the silent node was never asked first");
}

#[tokio::test]
async fn other_changes_are_not_hedged() {
    let one = StandIn::start(|_| Action::Hang).await;
    let other = StandIn::start(|_| Action::Hang).await;
    let client = builder()
        .timeout(Duration::from_millis(300))
        .hedge_after(Duration::from_millis(20))
        .endpoints([one.address.as_str(), other.address.as_str()])
        .build()
        .unwrap();
    let failed = client.admin().leave(uuid::Uuid::from_u128(3)).await.unwrap_err();
    assert_eq!((failed.outcome(), one.all().len() + other.all().len()), (Outcome::Unknown, 1));
}

#[tokio::test]
async fn the_number_of_hedges_is_limited() {
    let mut silent = Vec::new();
    for _ in 0..5 {
        silent.push(StandIn::start(|_| Action::Hang).await);
    }
    let asked = || silent.iter().map(|node| node.kv().len()).sum::<usize>();
    let client = builder()
        .attempt_timeout(Duration::from_secs(5))
        .hedge_after(Duration::from_millis(10))
        .endpoints(silent.iter().map(|node| node.address.as_str()))
        .build()
        .unwrap();
    let failed = client.put("k", "v").timeout(Duration::from_millis(400)).await.unwrap_err();
    assert_eq!((failed.outcome(), asked()), (Outcome::Unknown, 3));
    for _ in 0..20 {
        client.put("k", "v").timeout(Duration::from_millis(80)).await.unwrap_err();
    }
    assert!(asked() <= 21 + 10, "ten hedges, then only those that answers pay for: {}", asked());
}

#[tokio::test]
async fn a_write_without_an_answer_is_repeated_as_the_same() {
    let rude = StandIn::start(first(Action::BreakOff, put(7))).await;
    let client = client([&rude]);
    assert_eq!(client.put("k", "v").await.unwrap().revision, 7);
    client.put("k", "v").await.unwrap();
    let sent: Vec<_> = rude.kv().iter().map(|request| number(request).unwrap()).collect();
    assert_eq!(sent.len(), 3);
    assert_eq!((sent[0], sent[0].number), (sent[1], 1));
    assert_eq!((sent[2].session, sent[2].number, sent[2].settled_below), (sent[0].session, 2, 2));
}

#[tokio::test]
async fn a_repeated_ring_write_says_how_old_it_is() {
    let node = StandIn::start(first(Action::BreakOff, ring(200, 1, "{}"))).await;
    assert_eq!(client([&node]).ring().put("k", "v").await.unwrap().copies, 2);
    let sent = node.all();
    let keys: Vec<_> = sent.iter().map(|request| request.header("idempotency-key")).collect();
    assert!(keys.len() == 2 && keys[0].is_some() && keys[0] == keys[1], "{keys:?}");
    let ages: Vec<_> = sent.iter().map(|request| request.target.contains("sent_before=")).collect();
    assert_eq!(ages, [false, true]);
}

#[tokio::test]
async fn a_ring_write_is_sent_to_one_node_at_a_time() {
    let late = || Action::Late(Duration::from_millis(150), Box::new(ring(200, 1, "{}")));
    let nodes = [StandIn::start(move |_| late()).await, StandIn::start(move |_| late()).await];
    hedging([&nodes[0], &nodes[1]]).ring().delete("k").await.unwrap();
    assert_eq!(nodes.iter().map(|node| node.all().len()).sum::<usize>(), 1);
}

/// A node whose cluster has no room for another session.
fn full(request: &stand_in::Request) -> Action {
    if number(request).is_some() { error(409, "conflict", r#""not_applied""#) } else { put(5) }
}

#[tokio::test]
async fn a_node_that_refuses_the_session_gets_a_key() {
    let node = StandIn::start(full).await;
    let client = client([&node]);
    for _ in 0..2 {
        assert_eq!(client.put("k", "v").await.unwrap().revision, 5);
    }
    let sent = node.kv();
    let key = |request: &stand_in::Request| request.header("idempotency-key").map(str::to_owned);
    assert_eq!(sent.len(), 3, "the second write does not try the session");
    assert!(number(&sent[0]).is_some() && key(&sent[0]).is_none());
    assert!(key(&sent[1]).is_some() && key(&sent[2]).is_some() && key(&sent[1]) != key(&sent[2]));
}

#[tokio::test]
async fn a_write_that_may_be_applied_is_not_sent_with_a_key() {
    let rude = StandIn::start(|_| Action::BreakOff).await;
    let node = StandIn::start(full).await;
    let mut uncertain = 0;
    for _ in 0..16 {
        let before = (rude.kv().len(), node.kv().len());
        let written = client([&rude, &node]).put("k", "v").timeout(Duration::from_millis(200)).await;
        if rude.kv().len() > before.0 {
            uncertain += 1;
            assert_eq!(written.unwrap_err().outcome(), Outcome::Unknown);
            assert!(node.kv()[before.1..].iter().all(|request| number(request).is_some()));
        }
    }
    assert!(uncertain > 0, "the rude node was never asked first");
}

#[tokio::test]
async fn a_refusal_after_a_lost_answer_proves_nothing() {
    let refusal = error(503, "no_leader", r#""not_applied""#);
    let node = StandIn::start(first(Action::BreakOff, refusal)).await;
    // Enough time for a second attempt on a busy machine.
    let failed = client([&node]).put("k", "v").timeout(Duration::from_secs(1)).await.unwrap_err();
    assert_eq!((failed.outcome(), failed.code()), (Outcome::Unknown, Some(ErrorCode::NoLeader)));
    assert_eq!(failed.retry(), Retry::AfterReading);
    assert!(node.kv().len() > 1);
}

#[tokio::test]
async fn a_write_that_was_only_refused_is_not_applied() {
    let node = StandIn::start(|_| error(503, "no_leader", r#""not_applied""#)).await;
    let failed = client([&node]).put("k", "v").timeout(Duration::from_millis(300)).await.unwrap_err();
    assert_eq!((failed.outcome(), failed.code()), (Outcome::NotApplied, Some(ErrorCode::NoLeader)));
}

#[tokio::test]
async fn a_retry_settles_an_unknown_outcome() {
    let node = StandIn::start(first(error(504, "timeout", r#""unknown""#), put(9))).await;
    assert_eq!(client([&node]).put("k", "v").await.unwrap().revision, 9);
}

#[tokio::test]
async fn a_wrong_address_is_reported_at_once() {
    let client = builder().endpoints([nobody().await, nobody().await]).build().unwrap();
    let put = tokio::time::timeout(Duration::from_secs(60), client.put("k", "v").timeout(FOR_EVER));
    let failed = put.await.expect("the client does not wait for its deadline").unwrap_err();
    let Error::NoResponse { outcome, tried } = failed else { panic!("{failed:?}") };
    assert_eq!((outcome, tried.len()), (Outcome::NotApplied, 2));
}

#[tokio::test]
async fn a_known_cluster_is_waited_for() {
    let node = StandIn::start(|_| put(1)).await;
    let client = client([&node]);
    client.put("k", "v").await.unwrap();
    drop(node);
    let put = tokio::time::timeout(Duration::from_millis(400), client.put("k", "v").timeout(FOR_EVER));
    assert!(put.await.is_err(), "the client must still be trying");
}

#[tokio::test]
async fn reads_ask_for_the_revision_that_was_seen() {
    let node = StandIn::start(|request| if request.method == "PUT" { put(7) } else { value("v", 8) }).await;
    let client = local_client(&node);
    let queries = || node.kv().iter().map(|request| request.target.clone()).collect::<Vec<_>>();
    client.get("k").consistency(muster_client::Consistency::Linearizable).await.unwrap();
    assert!(!queries()[0].contains("min_revision"), "{:?}", queries());
    client.put("k", "v").await.unwrap();
    client.clone().get("k").await.unwrap();
    assert!(queries()[2].contains("min_revision=8"), "{:?}", queries());
    assert_eq!(client.revision(), 8);
}

#[tokio::test]
async fn a_rollback_resets_the_revision_that_was_seen() {
    // After the put, all disks are rolled back to revision 12.
    let node = StandIn::start(|request| match request.method.as_str() {
        "PUT" => put(5000),
        _ if request.target.contains("min_revision=5000") => error(503, "too_stale", "null"),
        _ => value("v", 12),
    })
    .await;
    let client = local_client(&node);
    client.put("k", "v").await.unwrap();
    let failed = client.get("k").timeout(Duration::from_millis(300)).await.unwrap_err();
    assert_eq!(failed.code(), Some(ErrorCode::TooStale));
    assert_eq!(client.get("k").await.unwrap().unwrap().value, "v");
    assert_eq!(client.revision(), 12);
}

#[tokio::test]
async fn a_lease_renewal_leaves_the_report_of_a_replaced_cluster_to_the_application() {
    // Cluster 10 grants the lease, and is then replaced by cluster 11.
    let node = StandIn::start(|request| {
        let (cluster, status, body) = match request.path() {
            "/leases" => (10, 200, r#"{"id":"000000000000002a","ttl":"3s"}"#),
            _ if request.header("muster-cluster") == Some(&id(10)) => {
                (11, 421, r#"{"error":{"code":"cluster_replaced","message":"","outcome":"not_applied"}}"#)
            }
            _ => (11, 200, r#"{"key":"k","revision":1,"created":true}"#),
        };
        let mut headers = vec![("Muster-Node", id(1)), ("Muster-Cluster", id(cluster))];
        headers.extend((status == 421).then(|| ("Muster-Replaces", id(10))));
        Action::Answer(status, headers, body.to_owned())
    })
    .await;
    let client = client([&node]);
    let lease = client.lease(Duration::from_secs(3)).await.unwrap();
    lease.lost().await;
    assert_eq!(client.cluster_id(), Some(uuid::Uuid::from_u128(11)), "the renewal has found the new cluster");

    let failed = client.put("k", "based on lost data").await.unwrap_err();
    assert!(matches!(failed, Error::ClusterReplaced { outcome: Outcome::NotApplied, .. }), "{failed:?}");
    assert!(node.kv().is_empty());
    client.put("k", "v").await.expect("the replacement is reported once");
}

#[tokio::test]
async fn a_new_client_follows_the_error_of_a_fenced_node() {
    let fenced = || {
        StandIn::start(|request| {
            let mut headers = vec![("Muster-Node", id(1)), ("Muster-Cluster", id(10))];
            if request.path() == "/livez" {
                return Action::Answer(200, headers, String::new());
            }
            headers.extend([("Muster-Successor", id(11)), ("Muster-Replaces", id(10))]);
            Action::Answer(421, headers, r#"{"error":{"code":"cluster_replaced","message":""}}"#.to_owned())
        })
    };
    let old = [fenced().await, fenced().await];
    let failed = client(old.each_ref()).put("k", "v").await.unwrap_err();
    assert!(failed.to_string().contains(&id(11)) && failed.outcome() == Outcome::NotApplied, "{failed}");

    let successor = StandIn::start(|request| {
        let (status, body) = match request.header("muster-cluster") {
            Some(cluster) if cluster != id(11) => (421, r#"{"error":{"code":"wrong_cluster","message":""}}"#),
            _ => (200, r#"{"key":"k","revision":1,"created":true}"#),
        };
        Action::Answer(status, vec![("Muster-Node", id(2)), ("Muster-Cluster", id(11))], body.to_owned())
    })
    .await;
    // Most endpoints belong to the old cluster, but the application has used none of its data.
    client([&old[0], &old[1], &successor]).put("k", "v").await.unwrap();
}

#[tokio::test]
async fn a_local_read_leaves_a_node_without_a_leader() {
    let node = |text: &'static str, leader: Option<String>| {
        StandIn::start(move |_| {
            let Action::Answer(status, mut headers, body) = value(text, 1) else { unreachable!() };
            headers.retain(|(name, _)| *name != "Muster-Leader");
            headers.extend(leader.clone().map(|id| ("Muster-Leader", id)));
            Action::Answer(status, headers, body)
        })
    };
    let (cut_off, healthy) = (node("old", None).await, node("new", Some(id(1))).await);
    let read = async |client: &Client| {
        client.get("k").consistency(muster_client::Consistency::Local).await.unwrap().unwrap().value
    };
    // Each client starts at a random node.
    for _ in 0..10 {
        let client = client([&cut_off, &healthy]);
        assert_eq!([read(&client).await, read(&client).await], ["new", "new"]);
    }
    assert_eq!(read(&client([&cut_off])).await, "old");
}

#[tokio::test]
async fn a_stale_node_does_not_reset_the_revision() {
    let node = StandIn::start(|request| match request.method.as_str() {
        "PUT" => put(5000),
        _ if request.target.contains("linearizable") => value("v", 5000),
        _ => error(503, "too_stale", "null"),
    })
    .await;
    let client = local_client(&node);
    client.put("k", "v").await.unwrap();
    client.get("k").timeout(Duration::from_millis(500)).await.unwrap_err();
    assert!(node.kv().iter().any(|request| request.target.contains("linearizable")), "a majority was asked");
    assert_eq!(client.revision(), 5000);
}

#[tokio::test]
async fn cluster_changes_may_use_all_the_time() {
    let node = StandIn::start(|_| answer(200, 1, "{}")).await;
    let client = builder().timeout(Duration::from_secs(50)).endpoint(&node.address).build().unwrap();
    let member = uuid::Uuid::from_u128(3);
    client.admin().leave(member).await.unwrap();
    client.admin().remove(member).await.unwrap();
    client.admin().transfer_leader(None).await.unwrap();
    let wait = |request: &stand_in::Request| request.target.rsplit_once("?timeout=").unwrap().1.to_owned();
    let waits: Vec<_> = node.all().iter().map(wait).collect();
    // A tenth of the time is left for the answer.
    assert!(waits.len() == 3 && waits.iter().all(|wait| wait.starts_with("44") && wait.len() == 7), "{waits:?}");
}

/// The answer to a put whose condition does not hold. The key is at revision `current`.
fn refused(current: u64) -> Action {
    let body = r#"{"error":{"code":"condition_failed","message":"no","outcome":"not_applied"}}"#;
    Action::Answer(412, vec![("Muster-Node", id(1)), ("ETag", format!("\"{current}\""))], body.to_owned())
}

#[tokio::test]
async fn a_failed_condition_tells_the_current_revision() {
    let node = StandIn::start(|_| refused(5)).await;
    let failed = client([&node]).put("k", "v").if_revision(4).await.unwrap_err();
    assert_eq!(failed, Error::ConditionFailed { current: Some(5) });
    assert_eq!(node.kv()[0].header("if-match"), Some("\"4\""));
}

#[tokio::test]
async fn after_a_failed_condition_reads_are_as_new() {
    let node = StandIn::start(|request| if request.method == "PUT" { refused(57) } else { value("v", 57) }).await;
    let client = local_client(&node);
    client.put("k", "v").if_revision(4).await.unwrap_err();
    assert_eq!(client.revision(), 57);
    client.get("k").await.unwrap();
    let read = node.kv()[1].target.clone();
    assert!(read.contains("min_revision=57"), "{read}");
}

#[tokio::test]
async fn other_changes_are_not_repeated() {
    let node = StandIn::start(|_| Action::BreakOff).await;
    let failed = client([&node]).admin().leave(uuid::Uuid::from_u128(3)).await.unwrap_err();
    assert_eq!((failed.outcome(), node.all().len()), (Outcome::Unknown, 1));
}

#[tokio::test]
async fn an_overloaded_node_gets_the_time_it_asks_for() {
    let busy = || {
        let body = r#"{"error":{"code":"overloaded","message":"busy","outcome":"not_applied"}}"#;
        Action::Answer(429, vec![("Muster-Node", id(1)), ("Retry-After", "60".to_owned())], body.to_owned())
    };
    let node = StandIn::start(first(busy(), put(1))).await;
    let started = Instant::now();
    client([&node]).put("k", "v").await.unwrap();
    let waited = started.elapsed();
    assert!(
        waited >= Duration::from_millis(200) && waited < Duration::from_secs(4),
        "at most the time for an attempt: {waited:?}"
    );
}

#[tokio::test]
async fn another_server_is_reported_as_such() {
    let web = StandIn::start(|_| Action::Answer(404, Vec::new(), "<html>".to_owned())).await;
    let failed = client([&web]).get("k").timeout(Duration::from_millis(300)).await.unwrap_err();
    assert!(matches!(failed, Error::InvalidResponse { .. }), "{failed:?}");
}

/// A cache between client and node may check the conditions of a request itself.
#[tokio::test]
async fn a_condition_that_a_proxy_refuses_proves_nothing() {
    let proxy = StandIn::start(|_| Action::Answer(412, Vec::new(), "<html>".to_owned())).await;
    let put = client([&proxy]).put("k", "v").if_absent().timeout(Duration::from_millis(300));
    let failed = put.await.unwrap_err();
    assert!(matches!(failed, Error::InvalidResponse { .. }) && failed.outcome() == Outcome::Unknown, "{failed:?}");
}

#[tokio::test]
async fn a_registry_suffices_to_find_nodes() {
    let name = Action::Answer(200, vec![("Muster-Cluster-Name", "prod".to_owned())], String::new());
    let node =
        StandIn::start(move |request| if request.path() == "/livez" { name.clone() } else { value("v", 1) }).await;
    let port = node.address.rsplit_once(':').unwrap().1.to_owned();
    let registry = StandIn::start(move |request| {
        assert_eq!(request.target, "/nodes?cluster=prod");
        let node = id(1);
        let body = format!(
            r#"{{"nodes":[{{"id":"{node}","name":"n1","cluster":"prod","http":"0.0.0.0:{port}","peer":"x:1",
                "cluster_id":null,"observed_ip":"127.0.0.1","age_ms":5}}]}}"#
        );
        Action::Answer(200, Vec::new(), body)
    })
    .await;
    let silent = nobody().await;
    let client = builder().registries([silent.as_str(), registry.address.as_str()]).cluster("prod").build().unwrap();
    assert_eq!(client.get("k").await.unwrap().unwrap().value, "v");
}

#[tokio::test]
async fn an_error_names_the_registry_without_nodes() {
    let registry = StandIn::start(|_| Action::Answer(200, Vec::new(), r#"{"nodes":[]}"#.to_owned())).await;
    let failed = builder().registry(&registry.address).build().unwrap().get("k").await.unwrap_err();
    assert!(failed.to_string().contains("no nodes are registered for cluster `muster`"), "{failed}");
}

#[tokio::test]
async fn writes_go_to_the_leader_once_it_is_discovered() {
    let leader = StandIn::start(|_| answer(200, 2, r#"{"key":"k","revision":1,"created":false}"#)).await;
    let address = leader.address.clone();
    let follower = StandIn::start(move |request| {
        let members = |id: String, http: &str| {
            format!(
                r#"{{"id":"{id}","name":"n","http":"{http}","peer":"","state":"alive","incarnation":1,
                    "role":null,"replica":false,"priority":0,"zone":"","last_seen_ms":null,"suspected_by":[]}}"#
            )
        };
        let body = match request.path() {
            "/cluster/members" => {
                let member = members(id(2), &address);
                format!(r#"{{"cluster_id":null,"local":"{}","leader":"{}","members":[{member}]}}"#, id(1), id(2))
            }
            _ => r#"{"key":"k","revision":1,"created":false}"#.to_owned(),
        };
        Action::Answer(200, vec![("Muster-Node", id(1)), ("Muster-Leader", id(2))], body)
    })
    .await;
    let client = builder().discovery(true).endpoint(&follower.address).build().unwrap();
    let deadline = Instant::now() + Duration::from_secs(5);
    while leader.kv().is_empty() {
        assert!(Instant::now() < deadline, "writes never went to the leader");
        client.put("k", "v").await.unwrap();
        tokio::task::yield_now().await;
    }
    let before = follower.kv().len();
    client.put("k", "v").await.unwrap();
    assert_eq!(follower.kv().len(), before);
}

#[tokio::test]
async fn a_listing_has_several_pages() {
    let node = StandIn::start(|request| {
        let item =
            |key: &str| format!(r#"{{"key":"{key}","text":"v","create_revision":1,"modify_revision":2,"version":1}}"#);
        let body = match request.target.contains("start_after=b%2F1") {
            false => format!(r#"{{"revision":5,"items":[{},{}],"next":"b/1"}}"#, item("a"), item("b/1")),
            true => format!(r#"{{"revision":6,"items":[{}],"next":null}}"#, item("c")),
        };
        answer(200, 1, &body)
    })
    .await;
    let mut list = client([&node]).list("").await.unwrap();
    assert_eq!(list.revision(), 5);
    let mut keys = Vec::new();
    while let Some(entry) = futures_util::TryStreamExt::try_next(&mut list).await.unwrap() {
        assert_eq!(entry.value, "v");
        keys.push(entry.key);
    }
    assert_eq!(keys, ["a", "b/1", "c"]);
    assert!(node.kv()[1].target.contains("min_revision=5"), "a later page must not show an earlier state");
}

#[tokio::test]
async fn a_redirect_is_not_followed() {
    let elsewhere = StandIn::start(|_| value("forged", 3)).await;
    let location = format!("http://{}/kv/k", elsewhere.address);
    let node = StandIn::start(move |_| Action::Answer(307, vec![("Location", location.clone())], String::new())).await;
    let error = client([&node]).get("k").timeout(Duration::from_millis(300)).await.unwrap_err();
    assert!(matches!(error, Error::InvalidResponse { .. }) && elsewhere.all().is_empty(), "{error}");
}

#[tokio::test]
async fn the_error_page_of_a_proxy_is_an_outage() {
    for status in [502, 503, 504] {
        let proxy = StandIn::start(move |_| Action::Answer(status, Vec::new(), "<html>".to_owned())).await;
        let error = client([&proxy]).put("k", "v").timeout(Duration::from_millis(500)).await.unwrap_err();
        assert!(matches!(error, Error::NoResponse { outcome: Outcome::Unknown, .. }), "{error}");

        let json = r#"{"error":{"code":"bad_gateway","message":"no upstream"}}"#.to_owned();
        let proxy = StandIn::start(first(Action::Answer(status, Vec::new(), json), put(7))).await;
        assert_eq!(client([&proxy]).put("k", "v").await.unwrap().revision, 7);
    }
}

#[tokio::test]
async fn a_silent_node_behind_a_load_balancer_costs_one_attempt() {
    const CONNECTIONS: usize = 8;
    let short = Duration::from_millis(500);
    for (attempt_timeout, hedge_after) in [(short, Duration::MAX), (Duration::MAX, short)] {
        // The node that has the first connections freezes after a burst of reads.
        let balancer = StandIn::start(|request| match request.path() {
            "/kv/burst" => Action::Late(Duration::from_millis(50), Box::new(value("v", 3))),
            _ if request.connection < CONNECTIONS => Action::Hang,
            _ => put(7),
        });
        let balancer = balancer.await;
        let builder = builder().endpoint(&balancer.address).attempt_timeout(attempt_timeout).hedge_after(hedge_after);
        let client = builder.timeout(Duration::from_secs(60)).build().unwrap();
        let burst = (0..CONNECTIONS).map(|_| client.get("burst").into_future());
        futures_util::future::try_join_all(burst).await.unwrap();

        client.put("k", "v").await.unwrap();
        let silent = balancer.kv().into_iter().filter(|it| it.path() == "/kv/k" && it.connection < CONNECTIONS);
        assert!(silent.count() <= 1);
    }
}

#[tokio::test]
async fn a_client_can_wait_for_a_cluster_that_is_starting() {
    let address = nobody().await;
    for builder in [builder().endpoint(&address), builder().registry(&address)] {
        assert!(builder.clone().timeout(Duration::MAX).build().unwrap().get("k").await.is_err());
        let patient = builder.timeout(Duration::MAX).wait_for_ready(true).build().unwrap();
        assert!(tokio::time::timeout(Duration::from_millis(400), patient.get("k")).await.is_err());
    }
}

#[tokio::test]
async fn an_update_with_an_unknown_outcome_is_not_started_over() {
    let node = StandIn::start(|request| match request.method.as_str() {
        "GET" => value("old", 3),
        _ => Action::BreakOff,
    });
    let node = node.await;
    let client = builder().endpoint(&node.address).timeout(Duration::from_secs(1)).build().unwrap();
    let (updated, incremented) = tokio::join!(client.update("k", |_| Ok("v")), client.increment("n", 1));
    assert_eq!([updated.unwrap_err().outcome(), incremented.unwrap_err().outcome()], [Outcome::Unknown; 2]);
    assert_eq!(node.kv().iter().filter(|request| request.method == "GET").count(), 1, "only one read");
}

/// A node of the cluster `name`, whose id is `cluster`. A node of release 5.0 has the name only in its health report.
async fn named_node(name: &'static str, cluster: u128, is_old: bool) -> StandIn {
    StandIn::start(move |request| {
        let mut headers = vec![("Muster-Node", id(cluster)), ("Muster-Cluster", id(cluster))];
        let body = match request.path() {
            "/cluster/health" => format!(r#"{{"cluster":"{name}"}}"#),
            _ => r#"{"key":"k","revision":1,"created":false}"#.to_owned(),
        };
        if request.path() == "/livez" && !is_old {
            headers.push(("Muster-Cluster-Name", name.to_owned()));
        }
        Action::Answer(200, headers, body)
    })
    .await
}

#[tokio::test]
async fn a_given_name_is_checked_once_before_the_first_write() {
    for is_old in [false, true] {
        let (production, staging) = (named_node("prod", 1, is_old).await, named_node("staging", 2, is_old).await);
        let named = || builder().cluster("staging").attempt_timeout(Duration::MAX).hedge_after(Duration::MAX);
        let wrong = named().endpoint(&production.address).build().unwrap();
        let refused = wrong.put("k", "v").await.unwrap_err();
        assert_eq!((refused.code(), refused.outcome()), (Some(ErrorCode::WrongCluster), Outcome::NotApplied));
        assert!(refused.to_string().contains(r#"cluster "prod", not to "staging""#), "{refused}");
        wrong.at(&production.address).unwrap().put("k", "v").await.unwrap_err();
        wrong.forward("PUT", "/kv/k", Vec::new(), "v".into()).await.unwrap_err();

        let client = named().endpoints([&production.address, &staging.address]).build().unwrap();
        for _ in 0..3 {
            client.put("k", "v").await.unwrap();
        }
        assert!(production.kv().is_empty());
        assert_eq!(staging.all().len(), 3 + if is_old { 2 } else { 1 });
        assert!(staging.kv().iter().all(|write| write.header("muster-cluster") == Some(&id(2))));
    }
}

#[tokio::test]
async fn a_refused_network_is_reported_by_nodes_and_registries() {
    let body = r#"{"error":{"code":"forbidden","message":"see --allowed-networks","outcome":"not_applied"}}"#;
    let server = StandIn::start(|_| Action::Answer(403, Vec::new(), body.to_owned())).await;
    let address = &server.address;
    for builder in
        [builder().endpoint(address), builder().endpoint(address).cluster("prod"), builder().registry(address)]
    {
        let refused = builder.wait_for_ready(true).build().unwrap().put("k", "v").await.unwrap_err();
        assert!(refused.to_string().contains("see --allowed-networks"), "{refused}");
        assert_eq!(refused.outcome(), Outcome::NotApplied);
    }
    assert!(server.all().iter().all(|request| request.header("sec-muster-client").is_some()));
}
