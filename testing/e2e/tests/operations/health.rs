//! The health signals of real nodes with lag, corruption and broken links, and the advice that comes with them.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::time::{Duration, Instant};

use muster_api::health::{Condition, Level};
use muster_e2e::cli::{CommandOutput, muster};
use muster_e2e::cluster::SOON;
use muster_e2e::figures::figure;
use muster_e2e::firewall::{self, Kind};
use muster_e2e::netns::Net;
use muster_e2e::{Cluster, eventually};
use serde_json::{Value, json};

async fn ask(cluster: &Cluster, node: usize, args: &[&str]) -> CommandOutput {
    muster(&[&["--endpoint", &cluster.endpoint(node)], args].concat()).await
}

/// The findings of `muster doctor` that need attention. A busy test machine may have slow disks.
async fn problems(cluster: &Cluster, node: usize) -> Vec<Condition> {
    let output = ask(cluster, node, &["doctor", "-o", "json"]).await.json();
    let mut findings: Vec<Condition> = serde_json::from_value(output["findings"].clone()).unwrap();
    findings.retain(|finding| finding.level > Level::Note && !finding.what.contains(" is slow: "));
    findings
}

/// Waits until `muster doctor` names a broken link with this `reason`, and claims no outage.
async fn wait_for_broken_link(cluster: &Cluster, node: usize, reason: &str) {
    eventually("a finding about the link", SOON, async || {
        let findings = problems(cluster, node).await;
        let is_named = findings.iter().any(|it| it.what.contains("is broken") && it.what.contains(reason));
        (is_named && findings.iter().all(|it| it.level < Level::Critical)).then_some(())
    })
    .await;
}

/// Waits until `muster doctor` has exactly one problem, which contains `text`.
async fn only_problem(cluster: &Cluster, node: usize, text: &str) -> Condition {
    eventually(&format!("one finding with `{text}`"), SOON, async || {
        let [finding] = problems(cluster, node).await.try_into().ok()?;
        finding.what.contains(text).then_some(finding)
    })
    .await
}

async fn wait_for_readiness(cluster: &Cluster, node: usize, status: u16) {
    eventually(&format!("/readyz gives {status}"), 3 * SOON, async || {
        (cluster.http.get(cluster.nodes[node].url("/readyz")).send().await.ok()?.status == status).then_some(())
    })
    .await;
}

/// Writes a value that the caches do not keep, and waits until all nodes have it.
async fn write_large_value(cluster: &mut Cluster) {
    cluster.http.put(cluster.nodes[0].url("/kv/large"), vec![7; 1 << 20]).ok().await;
    cluster.same_everywhere("large").await;
}

/// Corrupts the control file of some nodes, which only a rebuild or an election repairs, and lets a check find that.
async fn corrupt(cluster: &Cluster, nodes: &[usize]) {
    for node in nodes {
        let control = cluster.nodes[*node].dir().join("log/control");
        std::fs::write(&control, vec![1; control.metadata().unwrap().len() as usize]).unwrap();
    }
    ask(cluster, 0, &["cluster", "check"]).await.exits(1);
}

/// Runs the `muster wait` command that a piece of advice names.
async fn run_advised_wait(cluster: &Cluster, node: usize, advice: &str, timeout: &str) -> CommandOutput {
    let command = advice.split('`').find(|part| part.starts_with("muster wait")).unwrap();
    let args: Vec<&str> = command.split(' ').skip(1).chain(["--timeout", timeout]).collect();
    ask(cluster, node, &args).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_corrupt_leader_hands_over_and_is_replaced_as_advised() {
    let mut cluster = Cluster::start(3).await;
    write_large_value(&mut cluster).await;
    let corrupt_node = cluster.leader().await;
    ask(&cluster, 0, &["cluster", "config", "auto-rebuild", "off"]).await.exits(0);
    corrupt(&cluster, &[corrupt_node]).await;

    // Every signal shows it.
    eventually("another node leads", SOON, async || {
        let status = cluster.status(corrupt_node).await;
        status.leader.filter(|leader| *leader != status.id)
    })
    .await;
    // An election rewrites the corrupt file, so corrupt it again, and keep the new leader.
    let healthy = cluster.leader().await;
    let killed = (0..3).find(|node| ![corrupt_node, healthy].contains(node)).unwrap();
    corrupt(&cluster, &[corrupt_node]).await;
    only_problem(&cluster, healthy, "has corrupt data in log/control").await;
    cluster.http.get(cluster.nodes[corrupt_node].url("/readyz/data_corruption")).expect(503).await;
    let metric = cluster.nodes[corrupt_node].metric(&cluster.http, "muster_conditions{code=\"corruption\"}").await;
    assert_eq!(metric, Some(1));
    eventually("the alarm", SOON, async || {
        let list = cluster.http.post(cluster.nodes[healthy].url("/v3/maintenance/alarm"), &json!({})).ok().await;
        (list.json::<Value>()["alarms"][0]["alarm"] == "CORRUPT").then_some(())
    })
    .await;
    assert!(!cluster.client().admin().safe_to_stop().await.unwrap().ok);

    // While another node is down, the advice keeps the corrupt voter, and a new node can join.
    cluster.nodes[killed].kill();
    cluster.nodes[killed].wipe();
    let advice = eventually("the advice to keep it", SOON, async || {
        problems(&cluster, healthy)
            .await
            .into_iter()
            .find(|finding| finding.advice.starts_with("Keep the node running"))
    })
    .await
    .advice;
    assert_ne!(run_advised_wait(&cluster, healthy, &advice, "3s").await.status, Some(0));
    cluster.nodes[killed].start().await;
    wait_for_readiness(&cluster, killed, 200).await;

    // The replaced node has no finding any more, and the corrupt one may go.
    let advice = only_problem(&cluster, healthy, "has corrupt data").await.advice;
    run_advised_wait(&cluster, healthy, &advice, "30s").await.exits(0);
    cluster.nodes[corrupt_node].stop().await;
    cluster.nodes[corrupt_node].wipe();
    cluster.nodes[corrupt_node].start().await;
    wait_for_readiness(&cluster, corrupt_node, 200).await;
    eventually("all is well", SOON, async || problems(&cluster, healthy).await.is_empty().then_some(())).await;
    assert_eq!(cluster.same_everywhere("large").await.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn three_corrupt_nodes_stay_ready_and_none_may_stop() {
    let mut cluster = Cluster::start(3).await;
    write_large_value(&mut cluster).await;
    corrupt(&cluster, &[0, 1, 2]).await;
    for node in 0..3 {
        wait_for_readiness(&cluster, node, 200).await;
        let id = cluster.nodes[node].id(&cluster.http).await;
        assert!(!cluster.client().admin().safe_to_stop_node(id).await.unwrap().ok);
    }
    let problems = problems(&cluster, 0).await;
    assert!(problems.len() == 3 && problems.iter().all(|finding| finding.advice.starts_with("Keep the node running")));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_voter_behind_a_slow_link_is_no_spare() {
    let net = Net::new(3).expect("this test needs root and network namespaces");
    let mut cluster = net.cluster().await;
    let leader = cluster.leader().await;
    let slow = (leader + 1) % 3;
    net.narrow(slow, 2_000, 200).expect("this test needs tc");
    let began = Instant::now();
    for key in 0..150 {
        cluster.http.put(cluster.nodes[leader].url(&format!("/kv/{key}")), vec![7; 100_000]).ok().await;
    }
    assert!(!cluster.client().admin().safe_to_stop().await.unwrap().ok);
    let finding =
        only_problem(&cluster, leader, "behind the leader, because the leader's data reaches it too slowly").await;
    assert!(began.elapsed() < Duration::from_secs(15), "{:?}", began.elapsed());
    assert!(finding.what.starts_with(cluster.nodes[slow].name()), "{finding:?}");
    wait_for_readiness(&cluster, slow, 503).await;
    assert_eq!(cluster.status(leader).await.failures_tolerated, 0);

    net.remove_bandwidth_limit(slow);
    wait_for_readiness(&cluster, slow, 200).await;
    ask(&cluster, leader, &["wait", "safe-to-stop", "--timeout", "20s"]).await.exits(0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute, multiplied by MUSTER_EFFORT"]
async fn saturating_writes_raise_no_false_alarm() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    ask(&cluster, leader, &["cluster", "config", "history-size", "256MiB"]).await.exits(0);
    for node in &cluster.nodes {
        let is_ready = async || cluster.http.get(node.url("/readyz")).send().await.ok().filter(|it| it.is_ok());
        eventually("the node has finished joining", SOON, is_ready).await;
    }
    let minutes = std::env::var("MUSTER_EFFORT").map_or(1, |effort| effort.parse().unwrap());
    let duration = format!("{minutes}m");
    let mut load = muster_e2e::Process::new(
        "bench",
        muster_e2e::binaries::program("muster"),
        ["--endpoint", &cluster.endpoint(leader), "bench", "--duration", &duration, "--mix", "write", "--spread"]
            .map(str::to_owned),
    );
    load.spawn();
    let began = Instant::now();
    // The benchmark runs once for each of its rows, so it outlasts these minutes.
    while began.elapsed() < Duration::from_secs(60 * minutes) {
        assert!(load.is_running(), "{}", load.whole_log());
        for node in &cluster.nodes {
            cluster.http.get(node.url("/readyz")).ok().await;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn min_voters_is_never_above_voters() {
    let cluster = Cluster::start(1).await;
    ask(&cluster, 0, &["cluster", "config", "min-voters", "6"]).await.exits(1);
    ask(&cluster, 0, &["cluster", "config", "min-voters", "5"]).await.exits(0);
    ask(&cluster, 0, &["cluster", "config", "voters", "3"]).await.exits(1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_first_start_does_not_advise_forgetting_the_cluster() {
    let cluster = Cluster::start(3).await;
    assert!(cluster.nodes.iter().all(|node| !node.process.whole_log().contains("release-name")));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_leader_with_a_wrong_mtu_or_a_closed_port_hands_over() {
    let net = Net::new(3).expect("this test needs root and network namespaces");
    let mut cluster = net.cluster().await;
    for kind in [Kind::LargePackets, Kind::Calls] {
        let leader = cluster.settled().await;
        let others = [1, 2].map(|offset| (leader + offset) % 3);
        firewall::block_incoming(&net, leader, &others, kind).unwrap();
        let began = Instant::now();
        if kind == Kind::LargePackets {
            others.iter().for_each(|other| firewall::block_incoming(&net, *other, &[leader], kind).unwrap());
            cluster.http.put(cluster.nodes[leader].url("/kv/large?timeout=1s"), vec![7; 2_000]).expect(504).await;
        }
        for other in others {
            let url = cluster.nodes[other].url("/kv/small?timeout=500ms");
            eventually("a write", SOON, async || cluster.http.put(&url, "1").send().await.ok()?.is_ok().then_some(()))
                .await;
        }
        let outage = began.elapsed();
        figure(&format!("{kind:?} dropped at the leader, writes resume"), &format!("{} ms", outage.as_millis()));
        assert!(outage < Duration::from_secs(10), "{kind:?}: {outage:?}");
        cluster.http.put(cluster.nodes[others[0]].url("/kv/large"), vec![7; 2_000]).ok().await;
        wait_for_readiness(&cluster, leader, 503).await;
        assert_ne!(cluster.leader_among(&others).await, leader);
        wait_for_broken_link(&cluster, others[0], if kind == Kind::Calls { "cannot reach" } else { "large packets" })
            .await;
        (0..3).for_each(|machine| firewall::open(&net, machine));
        ask(&cluster, leader, &["wait", "safe-to-stop", "--timeout", "20s"]).await.exits(0);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_leader_must_not_stop_while_the_link_between_its_followers_is_broken() {
    let net = Net::new(3).expect("this test needs root and network namespaces");
    let mut cluster = net.cluster().await;
    let faults =
        [(Kind::NewConnections, "new connections"), (Kind::LargePackets, "large packets"), (Kind::All, "cannot reach")];
    for (kind, reason) in faults {
        let leader = cluster.settled().await;
        let [one, other] = [1, 2].map(|offset| (leader + offset) % 3);
        ask(&cluster, leader, &["wait", "safe-to-stop", "--timeout", "20s"]).await.exits(0);
        firewall::block_incoming(&net, one, &[other], kind).unwrap();
        eventually("the reason", SOON, async || {
            let check: Value = cluster.http.get(cluster.nodes[leader].url("/cluster/safe-to-stop")).ok().await.json();
            assert_eq!(check["ok"], false, "{kind:?}: {check}");
            check["message"].as_str()?.contains(reason).then_some(())
        })
        .await;
        eventually("no spare", SOON, async || (cluster.status(leader).await.failures_tolerated == 0).then_some(()))
            .await;
        wait_for_broken_link(&cluster, leader, reason).await;
        let condition = format!("safe-to-stop={}", cluster.status(one).await.id);
        ask(&cluster, leader, &["wait", &condition, "--timeout", "20s"]).await.exits(0);
        firewall::open(&net, one);
    }
}
