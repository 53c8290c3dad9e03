//! What a cluster says about itself: the warnings of `doctor`, and the list of `muster status events`.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::time::Duration;

use muster_e2e::cli::muster;
use muster_e2e::cluster::SOON;
use muster_e2e::{Cluster, Plan, eventually, until};

use crate::disks::healing::run;

/// Repeats a command until its output contains `text`, and returns that output.
pub(crate) async fn wait_for_output(endpoint: &str, command: &str, text: &str) -> String {
    let args = Vec::from_iter(["-e", endpoint].into_iter().chain(command.split(' ')));
    let mut last = String::new();
    let found = until(SOON, async || {
        let output = muster(&args).await;
        last = output.out + &output.err;
        last.contains(text).then_some(())
    });
    assert!(found.await.is_some(), "`{command}` did not say `{text}`, but:\n{last}");
    last
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes about ten seconds"]
async fn a_lost_registry_is_a_warning_that_changes_no_verdict() {
    let mut cluster = Cluster::start(3).await;
    cluster.registry.process.kill();
    wait_for_output(&cluster.endpoint(0), "doctor", &cluster.registry.url()).await;
    muster(&["-e", &cluster.endpoint(0), "doctor"]).await.exits(1);
    let node = &cluster.nodes[0];
    // The warning that `doctor` has shown may be another node's.
    eventually("the warning of n1", SOON, async || {
        node.metric::<u64>(&cluster.http, r#"muster_conditions{code="registry_unreachable"}"#)
            .await
            .filter(|count| *count == 1)
    })
    .await;
    cluster.http.get(node.url("/readyz")).ok().await;
    assert!(
        muster(&["-e", &cluster.endpoint(0), "wait", "safe-to-stop"]).await.exits(0).out.contains("could not join")
    );

    cluster.registry.start().await;
    wait_for_output(&cluster.endpoint(0), "doctor", "All is well").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes about ten seconds"]
async fn a_member_with_another_secret_is_reported_and_a_stranger_is_not() {
    let mut cluster = Cluster::start(3).await;
    let mut strangers = Plan::new(0).without_registry().lay();
    let stranger = strangers.add(&["--cluster", "other", "--join", &cluster.nodes[0].peer().to_string()]);
    strangers.nodes[stranger].start().await;
    wait_for_output(&strangers.endpoint(stranger), "status ready", "--cluster").await;
    run(&cluster, "doctor").await.exits(0);

    let secret = cluster.directory("secret").display().to_string();
    muster(&["secret", "new", &secret]).await.exits(0);
    cluster.nodes[2].stop().await;
    cluster.nodes[2].process.args_mut().extend(["--secret".to_owned(), secret]);
    cluster.nodes[2].spawn();
    wait_for_output(&cluster.endpoint(0), "doctor", "check --secret").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes about ten seconds"]
async fn a_cluster_with_an_unreachable_node_accepts_no_write_and_names_the_address() {
    let mut cluster = Plan::new(2).expect(3).lay();
    cluster.registry.start().await;
    // Nothing listens at the advertised address, and the node's connections come from another address than its own.
    let hidden = cluster.add(&["--advertise", "127.255.255.254"]);
    cluster.spawn_all();
    cluster.ready_all().await;
    wait_for_output(&cluster.endpoint(hidden), "status ready", "127.255.255.254").await;
    for command in ["status ready", "doctor", "wait voters=3 --timeout 2s"] {
        wait_for_output(&cluster.endpoint(hidden), command, "--advertise").await;
    }
    for node in &cluster.nodes {
        for path in ["/kv/k?timeout=300ms", "/d/k?timeout=300ms"] {
            cluster.http.put(node.url(path), "v").expect(503).await;
        }
        cluster.http.get(node.url("/readyz")).expect(503).await;
    }

    cluster.nodes[hidden].kill();
    cluster.nodes[hidden].process.args_mut().retain(|arg| arg != "--advertise" && arg != "127.255.255.254");
    cluster.nodes[hidden].start().await;
    run(&cluster, "wait voters=3").await.exits(0);

    // The rule applies only once.
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    for node in &mut cluster.nodes[..2] {
        node.start().await;
    }
    run(&cluster, "put k v --timeout 30s").await.exits(0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes about ten seconds"]
async fn only_new_clients_refuse_a_registry_that_has_given_the_name_to_an_empty_cluster() {
    let mut cluster = Cluster::start(1).await;
    let registry = cluster.registry.url();
    let client = muster_client::Client::builder().registry(&registry).build().unwrap();
    client.put("k", "real").await.unwrap();
    cluster.nodes[0].stop().await;
    cluster.registry.process.kill();
    cluster.registry.wipe();
    cluster.registry.start().await;
    let empty = cluster.add(&[]);
    cluster.nodes[empty].start().await;
    wait_for_output(&cluster.endpoint(empty), "wait leader", "leads").await;
    cluster.nodes[0].start().await;

    let refusal =
        async || Some(muster(&["-r", &registry, "get", "k"]).await).filter(|it| it.err.contains("several clusters"));
    until(SOON, refusal).await.expect("a new client refuses").exits(5);
    // Failing requests make the client ask the registry again.
    cluster.nodes[0].kill();
    let _: Result<_, _> = tokio::time::timeout(Duration::from_secs(2), client.get("k")).await;
    cluster.nodes[0].start().await;
    assert_eq!(client.get("k").await.unwrap().unwrap().value, "real");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes about twenty seconds"]
async fn the_events_survive_restarts_and_need_no_quorum() {
    let mut cluster = Cluster::start(3).await;
    run(&cluster, "cluster config replace-after 7m").await.exits(0);
    let old = cluster.leader().await;
    let survivor = (old + 1) % 3;
    cluster.nodes[old].kill();
    let name = cluster.nodes[old].name().to_owned();
    wait_for_output(&cluster.endpoint(survivor), "status events --kind node", "failed").await;
    let elections = wait_for_output(&cluster.endpoint(survivor), "status events --kind election -o plain", &name).await;
    let last = elections.lines().rfind(|line| line.contains("is the leader")).unwrap();
    assert!(
        last.contains(&name) && last.split('\t').nth(2).unwrap().contains(','),
        "one line with a cause: {elections}"
    );

    cluster.nodes[(old + 2) % 3].kill();
    cluster.nodes[survivor].stop().await;
    cluster.nodes[survivor].start().await;
    let events = wait_for_output(&cluster.endpoint(survivor), "status events", "replace-after is now 7m").await;
    assert!(events.contains("failed") && events.contains("did not respond"), "{events}");
}
