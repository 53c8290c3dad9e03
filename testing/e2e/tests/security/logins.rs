//! A password or a token goes only where the user sent it. `client/testdata/logins.txt` has the rules.
#![allow(clippy::unwrap_used, reason = "a panic is the verdict of a test")]

use std::net::SocketAddr;

use muster_api::ErrorCode;
use muster_client::{Client, Credentials, Login};
use muster_e2e::Cluster;
use muster_e2e::cli::{CommandOutput, muster_reading};
use muster_e2e::cluster::own_loopback;
use muster_e2e::tap::Tap;
use muster_test_support::stand_in::{Action, StandIn, answer, id};
use serde_json::json;

use super::secret::Secured;

async fn run(flags: &[&str], command: &str) -> CommandOutput {
    muster_reading(&[flags, &Vec::from_iter(command.split(' '))].concat(), b"hunter2\n").await
}

/// Starts a registry that lists a node at each of `addresses`, as one does where anyone may register.
async fn registry_of(addresses: &[String]) -> StandIn {
    let node = |(number, address): (u128, &String)| {
        json!({
            "id": id(number), "name": "n", "cluster": "muster", "http": address, "peer": address, "cluster_id": null,
            "observed_ip": "0.0.0.0", "age_ms": 5,
        })
    };
    let listing = json!({ "nodes": Vec::from_iter((100..).zip(addresses).map(node)), "clusters": [] }).to_string();
    StandIn::start(move |_| Action::Answer(200, Vec::new(), listing.clone())).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_only_a_registry_lists_gets_no_login() {
    let cluster = Cluster::start(2).await;
    let (node, login) = (cluster.endpoint(0), "--user=root:hunter2");
    run(&["-e", &node], "user add root").await.exits(0);
    // A client does not take this address for loopback, although a connection to it does not leave the machine.
    let stranger = StandIn::start(|_| answer(200, 9, r#"{"enabled":false,"users":{},"roles":{}}"#)).await;
    let address = stranger.address.replace("127.0.0.1", "0.0.0.0");
    let registry = registry_of(std::slice::from_ref(&address)).await;

    let import = format!("import --from-etcd {node}");
    for command in ["get k", "put k v", "watch k", "status", "wait leader", "user login", "dashboard", "bench", &import]
    {
        let refused = run(&["-r", &registry.address, login], command).await.exits(2).err;
        assert!(refused.contains("(-e)") && refused.contains("secret"), "{command}: {refused}");
    }
    run(&["-r", &registry.address], "user add ann").await.exits(2);
    let doctor = run(&["-r", &registry.address, login], "doctor --timeout 2s").await.exits(5).out;
    assert!(doctor.contains("was not sent"), "{doctor}");

    // With an endpoint, the login reaches the members, but still not the stranger.
    let member = cluster.nodes[1].http().to_string();
    let registry = registry_of(&[address, member]).await;
    let flags = ["-e", &node, "-r", &registry.address, login];
    run(&flags, "put k v").await.exits(0);
    let doctor = run(&flags, "doctor").await.out;
    assert!(doctor.contains("2 of 3 nodes responded") && doctor.contains("was not sent"), "{doctor}");
    for request in stranger.all() {
        assert!(request.header("authorization").is_none() && request.body.is_empty(), "{request:?}");
    }

    // A registry on loopback needs no endpoint.
    let doctor = run(&["-r", &cluster.registry.url(), login], "doctor").await.out;
    assert!(doctor.contains("2 of 2 nodes responded"), "{doctor}");
    run(&["-r", &cluster.registry.url(), login], "get k").await.exits(0);
    for node in &cluster.nodes {
        assert!(!node.process.has_logged("was denied") && !node.process.has_logged("wrong password"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_wants_tls_gets_no_login_in_plain_text() {
    let (secured, open) = tokio::join!(Secured::start(1), Cluster::start(1));
    let at = SocketAddr::from((own_loopback(), 8050));
    let tap = Tap::new(at, secured.cluster.nodes[0].http()).await;
    let at = at.to_string();
    let assert_no_login = |what: &str| {
        let heard = String::from_utf8_lossy(&tap.take()).to_lowercase();
        assert!(heard.contains("get /version"), "{what}: {heard}");
        assert!(!heard.contains("authorization:") && !heard.contains("hunter2"), "{what}: {heard}");
    };

    for command in ["put k v -u ann:hunter2", "status --token hunter2", "bench --token hunter2"] {
        let refused = run(&["-e", &at], command).await.exits(1).err;
        assert!(refused.contains("needs TLS"), "{command}: {refused}");
        assert_no_login(command);
    }
    let import = format!("import --from-etcd {at} --etcd-user ann:hunter2");
    let refused = run(&["-e", &open.endpoint(0)], &import).await.exits(5).err;
    assert!(refused.contains("may need TLS"), "{refused}");
    assert_no_login("import");

    let credentials = Credentials::default().with_login(Login::Token("hunter2".into()));
    let client = Client::builder().endpoint(&at).cluster("muster").credentials(credentials).build().unwrap();
    assert_eq!(client.get("k").await.unwrap_err().code(), Some(ErrorCode::Unauthenticated));
    assert_no_login("the library");
}
