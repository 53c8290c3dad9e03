//! The library's behaviour when nodes hang, close connections, or refuse requests.
//!
//! Most cases are scenarios in `testdata/failures.txt`, which the Python client runs too. The tests in this file cover
//! what only the Rust client offers.
#![allow(clippy::unwrap_used, reason = "a test may unwrap: its panic is its verdict")]

mod entries;
mod scenarios;
mod script;

use std::time::Duration;

use muster_client::api::Outcome;
use muster_client::{Builder, Client};
use muster_test_support::stand_in::{Action, StandIn, answer, id, value};
use uuid::Uuid;

const MEMBER: Uuid = Uuid::from_u128(3);

fn builder() -> Builder {
    Client::builder().discovery(false)
}

#[tokio::test]
async fn a_timeout_may_be_endless() {
    let node = StandIn::start(|_| value("v", 3)).await;
    let builder = builder().timeout(Duration::MAX).attempt_timeout(Duration::MAX).hedge_after(Duration::MAX);
    let client = builder.endpoint(&node.address).build().unwrap();
    assert_eq!(client.get("k").await.unwrap().unwrap().value, "v");
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs a full listen queue to drop connections silently")]
async fn a_new_client_does_not_take_a_silent_address_for_a_slow_tls_handshake() {
    let deaf = script::Unreachable::deaf().await;
    let secure = builder().connect_timeout(Duration::from_millis(200)).endpoint(format!("https://{}", deaf.address));
    let failed = secure.build().unwrap().put("k", "v").await.unwrap_err().to_string();
    assert!(failed.contains("timed out connecting") && !failed.contains("TLS"), "{failed}");
}

#[tokio::test]
async fn cluster_changes_are_neither_repeated_nor_hedged() {
    for failure in [Action::BreakOff, Action::Hang] {
        let node = || {
            let failure = failure.clone();
            StandIn::start(move |request| if request.path() == "/livez" { answer(200, 1, "") } else { failure.clone() })
        };
        let nodes = [node().await, node().await];
        let builder = builder().timeout(Duration::from_secs(1)).hedge_after(Duration::from_millis(20));
        let client = builder.endpoints(nodes.iter().map(|node| &node.address)).build().unwrap();
        let failed = client.admin().leave(MEMBER).await.unwrap_err();
        let sent = nodes.iter().flat_map(StandIn::all).filter(|request| request.path() != "/livez").count();
        assert_eq!((failed.outcome(), sent), (Outcome::Unknown, 1));
    }
}

#[tokio::test]
async fn cluster_changes_may_use_all_the_time() {
    let node = StandIn::start(|_| answer(200, 1, "{}")).await;
    let client = builder().timeout(Duration::from_secs(50)).endpoint(&node.address).build().unwrap();
    client.admin().leave(MEMBER).await.unwrap();
    client.admin().remove(MEMBER).await.unwrap();
    client.admin().transfer_leader(None).await.unwrap();
    let waits: Vec<_> = node.all().iter().map(|it| it.target.rsplit_once("?timeout=").unwrap().1.to_owned()).collect();
    // A tenth of the time is left for the answer.
    assert!(waits.len() == 3 && waits.iter().all(|wait| wait.starts_with("44") && wait.len() == 7), "{waits:?}");
}

#[tokio::test]
async fn a_write_to_one_node_checks_the_name_too() {
    for is_release_5_0 in [false, true] {
        let mut headers = vec![("Muster-Node", id(1)), ("Muster-Cluster", id(1))];
        headers.extend((!is_release_5_0).then(|| ("Muster-Cluster-Name", "prod".to_owned())));
        let report = Action::Answer(200, headers, r#"{"cluster":"prod"}"#.to_owned());
        let node = StandIn::start(move |_| report.clone()).await;
        let client = builder().cluster("staging").endpoint(&node.address).build().unwrap();
        client.at(&node.address).unwrap().put("k", "v").await.unwrap_err();
        client.forward("PUT", "/kv/k", Vec::new(), "v".into()).await.unwrap_err();
        assert!(node.kv().is_empty() && !node.all().is_empty());
    }
}
