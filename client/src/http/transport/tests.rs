//! Names with several addresses, and name servers that fail. `client/python/tests/test_networks.py` runs the CLI with a
//! real resolver, and through proxies that delay and throttle.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};

use muster_test_support::stand_in::{Action, StandIn, error, put, value};

use super::*;
use crate::Client;

/// Resolves `p1-2.test:80` to the ports 1 and 2 on loopback.
fn ports_in_name(authority: &str) -> io::Result<Vec<SocketAddr>> {
    let (ports, _) = authority[1..].split_once('.').unwrap();
    Ok(ports.split('-').map(|port| ([127, 0, 0, 1], port.parse().unwrap()).into()).collect())
}

fn client_of_name(nodes: &[&StandIn], lookup: Lookup) -> Client {
    let ports: Vec<_> = nodes.iter().map(|node| node.address.split_once(':').unwrap().1).collect();
    let builder = Client::builder().endpoint(format!("http://p{}.test", ports.join("-"))).discovery(false);
    let mut client = builder.attempt_timeout(Duration::MAX).build().unwrap();
    Arc::get_mut(&mut client.shared).unwrap().transport.lookup = lookup;
    client
}

#[tokio::test]
async fn a_call_moves_to_the_next_address_of_a_name() {
    let forbidden = Action::Answer(403, Vec::new(), String::new());
    for fault in [Action::Hang, error(503, "no_leader", "null"), error(421, "wrong_cluster", "null"), forbidden] {
        let faulty = StandIn::start(move |_| fault.clone()).await;
        let healthy = StandIn::start(|_| value("v", 1)).await;
        client_of_name(&[&faulty, &healthy], ports_in_name).get("k").await.unwrap();
        assert!(!faulty.kv().is_empty());
    }
}

#[tokio::test]
async fn a_name_is_looked_up_again_while_its_old_address_responds_with_errors() {
    static LOOKUPS: AtomicUsize = AtomicUsize::new(0);
    let lookup = |authority: &str| Ok(vec![ports_in_name(authority)?[LOOKUPS.fetch_add(1, Ordering::SeqCst).min(1)]]);
    let old_balancer = StandIn::start(|_| Action::Answer(502, Vec::new(), String::new())).await;
    let new_balancer = StandIn::start(|_| value("v", 1)).await;
    client_of_name(&[&old_balancer, &new_balancer], lookup).get("k").await.unwrap();
    assert!(old_balancer.kv().len() > LOOKUPS.load(Ordering::SeqCst), "not after each failure");
}

#[tokio::test]
#[cfg(target_os = "linux")]
async fn a_delete_that_never_had_a_connection_was_not_applied() {
    // Linux drops the handshakes that exceed the backlog.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let listener = socket.listen(0).unwrap();
    let address = listener.local_addr().unwrap();
    let _first = tokio::net::TcpStream::connect(address).await.unwrap();
    let client = Client::builder().endpoint(address.to_string()).timeout(Duration::from_millis(300)).build().unwrap();
    assert_eq!(client.delete("k").await.unwrap_err().outcome(), Outcome::NotApplied);
}

#[tokio::test]
async fn the_last_good_addresses_serve_while_lookups_fail_or_hang() {
    static LOOKUPS: AtomicUsize = AtomicUsize::new(0);
    let lookup = |authority: &str| match LOOKUPS.fetch_add(1, Ordering::SeqCst) {
        0 => ports_in_name(authority),
        1 => Err(io::Error::other("the name server is down")),
        _ => loop {
            std::thread::park();
        },
    };
    let node =
        StandIn::start(|_| if LOOKUPS.load(Ordering::SeqCst) < 3 { Action::BreakOff } else { value("v", 1) }).await;
    client_of_name(&[&node], lookup).get("k").await.unwrap();
}

#[tokio::test]
async fn a_foreign_node_at_an_outdated_address_does_not_speak_for_the_name() {
    static LOOKUPS: AtomicUsize = AtomicUsize::new(0);
    let lookup = |authority: &str| match LOOKUPS.fetch_add(1, Ordering::SeqCst) {
        0 => ports_in_name(authority),
        _ => Err(io::Error::other("no such name")),
    };
    let foreign = StandIn::start(|_| error(421, "wrong_cluster", "null")).await;
    let failed = client_of_name(&[&foreign], lookup).get("k").await.unwrap_err();
    assert!(failed.to_string().ends_with("failed looking up the name: no such name"), "{failed}");
}

#[tokio::test]
async fn a_response_may_take_many_attempt_timeouts_to_begin() {
    let late = |action| Action::Late(Duration::from_millis(400), Box::new(action));
    let node = StandIn::start(move |request| late(if request.method == "PUT" { put(1) } else { value("v", 1) })).await;
    let client = impatient_client(&node);
    tokio::try_join!(client.get("k").into_future(), client.put("k", "v").into_future()).unwrap();
}

#[tokio::test]
async fn the_only_node_is_asked_again_if_a_connection_is_silent() {
    let node = StandIn::start(|request| if request.connection == 0 { Action::Hang } else { value("v", 1) }).await;
    impatient_client(&node).at(&node.address).unwrap().get("k").await.unwrap();
}

fn impatient_client(node: &StandIn) -> Client {
    let builder = Client::builder().endpoint(node.address.as_str()).discovery(false);
    builder.attempt_timeout(Duration::from_millis(50)).hedge_after(Duration::from_millis(20)).build().unwrap()
}

#[tokio::test]
async fn a_large_write_does_not_wait_for_its_upload_to_a_frozen_node() {
    let (frozen, healthy) = (StandIn::start(|_| Action::Hang).await, StandIn::start(|_| put(1)).await);
    // A slow link would need longer than the timeout for this value.
    client_of_name(&[&frozen, &healthy], ports_in_name).put("k", "v".repeat(2 << 20)).await.unwrap();
    assert!(!frozen.all().is_empty());
}
