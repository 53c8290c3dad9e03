//! The codes of conditions, faults that repeat, and findings that name one cause for many symptoms.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::fs;
use std::time::Duration;

use muster_api::health::{Code, Condition, Level};
use muster_e2e::cli::muster;
use muster_e2e::cluster::SOON;
use muster_e2e::netns::Net;
use muster_e2e::{Cluster, Plan, eventually, until};
use tokio::time::sleep;

use super::findings::wait_for_output;

async fn run_doctor(endpoint: &str) -> Vec<Condition> {
    let output = muster(&["-e", endpoint, "doctor", "-o", "json"]).await.json();
    serde_json::from_value(output["findings"].clone()).unwrap()
}

/// Waits until these are the codes and the subjects of the doctor's warnings. Other tests may slow down the disk.
async fn wait_for_problems(endpoint: &str, expected: &[&str]) {
    let mut findings = Vec::new();
    let found = until(2 * SOON, async || {
        findings = run_doctor(endpoint).await;
        let problems = findings.iter().filter(|it| it.level != Level::Note && it.code != Code::DISK_SLOW);
        problems.map(|it| format!("{} {}", it.code, it.subject)).eq(expected.iter().copied()).then_some(())
    });
    assert!(found.await.is_some(), "expected {expected:?}, but found {findings:#?}");
}

fn machines(count: usize) -> Net {
    Net::new(count).expect("this test needs root and network namespaces")
}

#[test]
fn the_manual_lists_each_code_and_who_reports_it() {
    let manual = include_str!("../../../../docs/reference/conditions.md");
    let (_, table) = manual.split_once("| code | reported by | meaning |\n|---|---|---|\n").unwrap();
    let listed = Vec::from_iter(table.lines().map(|row| row.rsplit_once(" | ").unwrap().0));
    let of_nodes = Code::OF_NODES.iter().map(|code| format!("| `{code}` | node"));
    let of_clusters = Code::OF_CLUSTERS.iter().map(|code| format!("| `{code}` | `doctor`"));
    assert_eq!(listed, Vec::from_iter(of_nodes.chain(of_clusters)));

    let alerts = include_str!("../../../../deploy/prometheus/alerts.yaml");
    for selector in alerts.split("muster_conditions{").skip(1) {
        for code in selector.split('"').nth(3).unwrap().split('|') {
            assert!(Code::OF_NODES.iter().any(|known| known.as_str() == code), "an alert uses {code}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_third_crash_is_a_warning_that_changes_no_verdict() {
    let mut cluster = Cluster::start(3).await;
    for crashes in 1..=3 {
        assert!(!cluster.status(2).await.has_condition(&Code::CRASH_LOOP), "before crash {crashes}");
        cluster.nodes[2].kill();
        cluster.nodes[2].start().await;
        assert!(cluster.nodes[2].process.run_log().contains("did not stop cleanly"));
    }
    wait_for_problems(&cluster.endpoint(0), &["crash_loop n3"]).await;
    let verdict = muster(&["-e", &cluster.endpoint(0), "wait", "safe-to-stop"]).await.exits(0).out;
    assert!(verdict.contains("warning: n3: has crashed or was killed 3 times"), "{verdict}");

    // A clean restart neither counts nor ends the warning.
    cluster.nodes[2].stop().await;
    cluster.nodes[2].start().await;
    assert!(!cluster.nodes[2].process.run_log().contains("did not stop cleanly"));
    assert_eq!(cluster.nodes[2].metric(&cluster.http, r#"muster_conditions{code="crash_loop"}"#).await, Some(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_start_leaves_no_record_and_a_malformed_record_stops_no_start() {
    let mut cluster = Plan::new(1).without_registry().start().await;
    let node = &mut cluster.nodes[0];
    node.stop().await;
    let record = node.dir().join("lock");
    node.process.set_env("MUSTER_CLUSTER", "another");
    node.spawn();
    assert!(!node.process.wait(SOON).await.success());
    assert_eq!(fs::read_to_string(&record).unwrap(), "stopped\n");

    node.process.set_env("MUSTER_CLUSTER", "muster");
    fs::write(&record, b"\xff\0 18446744073709551615 x -1").unwrap();
    node.start().await;
    assert!(!node.process.run_log().contains("did not stop cleanly"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, and takes a minute"]
async fn a_link_that_keeps_failing_is_a_warning() {
    let net = machines(3);
    let mut cluster = net.cluster().await;
    let leader = cluster.leader().await;
    let (one, other) = ((leader + 1) % 3, (leader + 2) % 3);
    for _ in 0..3 {
        assert!(!cluster.status(one).await.has_condition(&Code::LINK_FLAPPING));
        net.part(one, other);
        sleep(Duration::from_secs(8)).await;
        net.join(one, other);
        sleep(Duration::from_secs(10)).await;
    }
    let subject = format!("n{}, n{}", one.min(other) + 1, one.max(other) + 1);
    wait_for_problems(&cluster.endpoint(leader), &[&format!("link_flapping {subject}")]).await;
    wait_for_output(&cluster.endpoint(leader), "wait safe-to-stop", "keeps losing its link").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, and takes a minute"]
async fn lost_packets_are_not_blamed_on_a_firewall() {
    let net = machines(3);
    let cluster = net.cluster().await;
    (0..3).for_each(|machine| net.lose(machine, 10).unwrap());
    eventually("a finding about lost packets", 4 * SOON, async || {
        let findings = run_doctor(&cluster.endpoint(0)).await;
        findings.iter().any(|finding| finding.code == Code::PACKET_LOSS).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_zone_that_is_cut_off_gets_one_finding() {
    let net = machines(5);
    let mut cluster = net.cluster().await;
    for (node, zone) in cluster.nodes.iter_mut().zip(["a", "a", "b", "c", "c"]) {
        node.stop().await;
        node.process.set_env("MUSTER_ZONE", zone);
        node.start().await;
    }
    wait_for_problems(&cluster.endpoint(0), &[]).await;
    (0..3).for_each(|outside| (3..5).for_each(|inside| net.part(outside, inside)));
    wait_for_problems(&cluster.endpoint(0), &["zone_cut_off c"]).await;
    (3..5).for_each(|inside| net.cut(inside));
    wait_for_output(&cluster.endpoint(0), "doctor", "zone c is down or cut off").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_node_with_a_copied_or_a_wrong_address_is_not_called_down() {
    let net = machines(4);
    let mut cluster = net.cluster().await;
    cluster.nodes[3].stop().await;
    wait_for_problems(&cluster.endpoint(0), &["node_down n4"]).await;
    for (address, is_new) in [(net.address(1), false), (net.host(), false), (net.address(1), true)] {
        if is_new {
            cluster.nodes[3].wipe();
        }
        cluster.nodes[3].process.set_env("MUSTER_ADVERTISE", address.to_string());
        cluster.nodes[3].start().await;
        wait_for_output(&cluster.endpoint(0), "doctor", &format!("is running, but advertises {address}")).await;
        cluster.nodes[3].stop().await;
    }
}
