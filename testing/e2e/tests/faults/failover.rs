//! The leader dies, stops, or transfers the leadership. Clients must be able to continue, and no acknowledged write may
//! be lost.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::time::{Duration, Instant};

use muster_api::ErrorCode;
use muster_api::cluster::Leader;
use muster_e2e::cli::muster;
use muster_e2e::cluster::SOON;
use muster_e2e::figures::{distribution, figure, rounds, summary};
use muster_e2e::{Cluster, Load, eventually};
use serde_json::json;

/// Limit for the median time from `kill -9` of the leader to a client's next successful write. The leader's host
/// reports the closed connections, so the others need not wait for the lease of 300 ms.
const MEDIAN: Duration = Duration::from_millis(100);
const WORST: Duration = Duration::from_millis(500);
/// Typical limit for the delay that a planned change of the leader may add to a write. Occasionally a busy disk causes
/// the same delay without any change.
const HAND_OVER: Duration = Duration::from_millis(50);

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_is_killed_under_load_and_nothing_acknowledged_is_lost() {
    let mut cluster = Cluster::start(3).await;
    let program = Load::client(&cluster.client(), "program", 1);
    let plain = Load::plain(&cluster.http, &cluster.endpoints(), "plain", 4);
    let mut kills = Vec::new();
    for _ in 0..rounds(3) {
        program.more_acks(30, SOON).await;
        plain.more_acks(100, SOON).await;
        let leader = cluster.leader().await;
        cluster.nodes[leader].kill();
        kills.push(Instant::now());
        program.more_acks(30, SOON).await;
        cluster.nodes[leader].start().await;
        cluster.settled().await;
    }
    let program = program.stop().await;
    let plain = plain.stop().await;
    let next = |history: &muster_e2e::History| -> Vec<Duration> {
        kills.iter().map(|&kill| history.next_ack_after(kill).expect("writes went on")).collect()
    };
    let times = next(&program);
    let (median, worst, text) = distribution(&times);
    figure("kill -9 of the leader, next write of the client library", &text);
    figure("kill -9 of the leader, next write of plain HTTP", &distribution(&next(&plain)).2);
    figure("kill -9 of the leader, client library", &program.counts());
    figure("kill -9 of the leader, plain HTTP", &plain.counts());
    let there = cluster.same_everywhere("").await;
    program.check(&there);
    plain.check(&there);
    // Allow twice the time on a busy machine, which is still less than the lease.
    if muster_e2e::binaries::are_release() {
        assert!(median < MEDIAN, "{text}");
        assert!(worst < WORST, "{text}");
    }
    let failed: Vec<_> = program.not_acked().collect();
    assert!(failed.is_empty(), "the client library hides the change of the leader: {failed:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn all_nodes_are_killed_at_once_and_keep_their_data() {
    let mut cluster = Cluster::start(3).await;
    let mut histories = Vec::new();
    let mut times = Vec::new();
    for round in 0..rounds(2) {
        let load = Load::plain(&cluster.http, &cluster.endpoints(), &format!("round{round}"), 6);
        load.more_acks(300, SOON).await;
        for node in &mut cluster.nodes {
            node.kill();
        }
        histories.push(load.stop().await);
        let since = Instant::now();
        cluster.spawn_all();
        cluster.ready_all().await;
        cluster.usable().await;
        times.push(since.elapsed());
    }
    figure("all three killed, usable after their start", &summary(&times).2);
    let there = cluster.same_everywhere("round").await;
    for (round, history) in histories.iter().enumerate() {
        let prefix = format!("round{round}/");
        let own =
            there.iter().filter(|(key, _)| key.starts_with(&prefix)).map(|(k, v)| (k.clone(), v.clone())).collect();
        history.check(&own);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs release binaries"]
async fn stopping_the_leader_fails_no_write() {
    let mut cluster = Cluster::start(3).await;
    let mut undisturbed = Vec::new();
    let mut slowest = Vec::new();
    let mut where_from = Vec::new();
    for round in 0..rounds(7) {
        let leader = cluster.leader().await;
        let others: Vec<String> = (0..3).filter(|&n| n != leader).map(|n| cluster.endpoint(n)).collect();
        // Plain writers use the remaining nodes without retries. Writers with the client library use all nodes.
        let plain = Load::plain(&cluster.http, &others, &format!("plain{round}"), 4);
        let program = Load::client(&cluster.client(), &format!("program{round}"), 2);
        plain.more_acks(100, SOON).await;
        program.more_acks(30, SOON).await;
        // Measure the same period without a stop, to know the delays that the disk and the machine cause by themselves.
        tokio::time::sleep(Duration::from_secs(1)).await;
        let told = Instant::now();
        let status = cluster.nodes[leader].stop().await;
        assert_eq!(status.code(), Some(0), "{}", cluster.nodes[leader].process.run_log());
        plain.more_acks(100, SOON).await;
        program.more_acks(30, SOON).await;
        let plain = plain.stop().await;
        let program = program.stop().await;
        for history in [&plain, &program] {
            let failed: Vec<_> = history.not_acked().collect();
            assert!(failed.is_empty(), "{failed:#?}");
        }
        let acked = || plain.acked().chain(program.acked()).map(|write| (write.ended, write.ended - write.started));
        undisturbed.push(acked().filter(|&(ended, _)| ended < told).map(|(_, took)| took).max().unwrap_or_default());
        slowest.push(plain.slowest_ack().max(program.slowest_ack()));
        let slow = plain.acked().chain(program.acked()).max_by_key(|write| write.ended - write.started).unwrap();
        let began = slow.started.saturating_duration_since(told).as_millis();
        where_from.push(format!("{} through {}, begun {began} ms after", slowest[round].as_millis(), slow.via));
        cluster.nodes[leader].start().await;
        let there = cluster.same_everywhere("").await;
        plain.check(&there);
        program.check(&there);
    }
    let (median, worst, text) = distribution(&slowest);
    let (baseline, _, baseline_text) = distribution(&undisturbed);
    figure("before a SIGTERM, slowest write", &baseline_text);
    figure("SIGTERM of the leader, slowest write", &text);
    figure("SIGTERM of the leader, the slowest of each round", &where_from.join("; "));
    assert!(median < baseline + HAND_OVER && worst < HAND_OVER * 20, "{text}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs release binaries"]
async fn a_transfer_of_the_leadership_fails_no_write() {
    let mut cluster = Cluster::start(3).await;
    let plain = Load::plain(&cluster.http, &cluster.endpoints(), "plain", 6);
    plain.more_acks(100, SOON).await;
    let mut took = Vec::new();
    let mut handed_over = Vec::new();
    for round in 0..rounds(4) {
        let leader = cluster.leader().await;
        let to = (leader + 1 + round % 2) % 3;
        let wanted = cluster.nodes[to].id(&cluster.http).await;
        let body = if round == 0 { json!({}) } else { json!({"to": wanted}) };
        // Any node must accept the request.
        let since = Instant::now();
        let transfer = cluster.http.post(cluster.nodes[round % 3].url("/cluster/leader/transfer"), &body);
        let named: Leader = transfer.expect(200).await.json();
        took.push(since.elapsed());
        handed_over.push(since..Instant::now());
        // The response arrives when the new leader leads.
        let now = cluster.leader().await;
        assert_ne!(now, leader);
        assert_eq!(named.id, cluster.nodes[now].id(&cluster.http).await);
        if round > 0 {
            assert_eq!(now, to);
            let told: Leader = cluster.http.get(cluster.nodes[to].url("/cluster/leader")).ok().await.json();
            assert_eq!(told.id, wanted);
        }
        plain.more_acks(50, SOON).await;
    }
    let outsider = json!({"to": uuid::Uuid::new_v4()});
    let refused = cluster.http.post(cluster.nodes[0].url("/cluster/leader/transfer"), &outsider).send().await.unwrap();
    assert!(matches!(refused.status, 404 | 409), "{} {}", refused.status, refused.text());
    let plain = plain.stop().await;
    figure("transfer of the leadership, the call", &summary(&took).2);
    let slowest = handed_over.iter().map(|call| {
        let meanwhile = plain.acked().filter(|write| write.started < call.end && write.ended > call.start);
        meanwhile.map(|write| write.ended - write.started).max().unwrap_or_default()
    });
    let (median, worst, text) = distribution(&slowest.collect::<Vec<_>>());
    figure("transfer of the leadership, slowest write meanwhile", &text);
    let failed: Vec<_> = plain.not_acked().collect();
    assert!(failed.is_empty(), "{failed:#?}");
    plain.check(&cluster.same_everywhere("plain").await);
    assert!(median < HAND_OVER && worst < HAND_OVER * 20, "{text}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs release binaries"]
async fn an_unresponsive_successor_is_skipped() {
    let mut cluster = Cluster::start(3).await;
    let mut took = Vec::new();
    for round in 0..rounds(2) {
        let leader = cluster.settled().await;
        let to = (leader + 1) % 3;
        let third = (leader + 2) % 3;
        let wanted = cluster.nodes[to].id(&cluster.http).await;
        let others = [cluster.endpoint(leader), cluster.endpoint(third)];
        let load = Load::plain(&cluster.http, &others, &format!("load{round}"), 3);
        load.more_acks(50, SOON).await;
        // The leader has just heard from this node, so it considers it a suitable successor.
        cluster.nodes[to].process.pause();
        let told = Instant::now();
        let transfer = cluster.http.post(cluster.nodes[leader].url("/cluster/leader/transfer"), &json!({"to": wanted}));
        let response = transfer.send().await.unwrap();
        load.more_acks(50, SOON).await;
        let now = cluster.leader_among(&[leader, third]).await;
        cluster.nodes[to].process.resume();
        cluster.settled().await;
        let load = load.stop().await;
        let failed: Vec<_> = load.not_acked().collect();
        assert!(failed.is_empty(), "{failed:#?}");
        assert_eq!((now, response.status), (third, 409), "{}", response.text());
        took.push(load.next_ack_after(told).expect("writes went on").max(load.slowest_ack()));
    }
    let (median, _, text) = distribution(&took);
    figure("unresponsive successor, slowest write", &text);
    assert!(median < Duration::from_millis(300), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "depends on short timeouts"]
async fn one_of_three_nodes_reports_the_missing_majority() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let dead = cluster.nodes[(leader + 1) % 3].id(&cluster.http).await;
    cluster.http.put(cluster.nodes[leader].url("/kv/k"), "v").ok().await;
    for (index, node) in cluster.nodes.iter_mut().enumerate() {
        if index != leader {
            node.kill();
        }
    }
    let url = cluster.nodes[leader].url("/kv/k");
    // The node must first notice the loss. Until then, a write may have an unknown outcome, but must not be
    // acknowledged.
    let refused = eventually("a write is refused without a majority", SOON, async || {
        let response = cluster.http.put(&url, "lost").query("timeout", "300ms").send().await.unwrap();
        assert!(!response.is_ok(), "a single node of three acknowledged a write: {}", response.text());
        (response.status == 503).then_some(response)
    })
    .await;
    assert!(refused.header("retry-after").is_some());
    assert_eq!(refused.error().outcome, Some(muster_api::Outcome::NotApplied), "{}", refused.text());
    assert!(
        refused.text().contains("there is no leader: ") && refused.text().contains(" of 3 voters are up"),
        "{}",
        refused.text()
    );
    assert_eq!(cluster.http.get(&url).ok().await.text(), "v", "local reads still work");
    for path in ["leader/transfer", &format!("members/{dead}/remove"), &format!("members/{dead}/leave")] {
        let url = cluster.nodes[leader].url(&format!("/cluster/{path}?timeout=1s"));
        let refused = cluster.http.post(&url, &json!({})).expect(503).await;
        assert_eq!(refused.error().code, ErrorCode::NoLeader, "{path}: {}", refused.text());
    }
    let ready = cluster.nodes[leader].url("/readyz");
    eventually("the node reports that it is not ready", SOON, async || {
        let response = cluster.http.get(&ready).send().await.unwrap();
        (response.status == 503).then_some(())
    })
    .await;
    eventually("the status explains why there is no leader", SOON, async || {
        let status = cluster.status(leader).await;
        status.leader.is_none().then_some(status.no_leader_reason?).filter(|why| !why.is_empty())
    })
    .await;
    cluster.start_all().await;
}

/// openraft still names the last leader, even after a restart. The node must not report it.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "depends on short timeouts"]
async fn an_isolated_follower_names_no_leader() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let left = (leader + 1) % 3;
    cluster.nodes[(leader + 2) % 3].kill();
    cluster.nodes[leader].kill();
    eventually("the node reports that it is not ready", SOON, async || {
        let response = cluster.http.get(cluster.nodes[left].url("/readyz")).send().await.unwrap();
        // A new node may also be unready for other reasons.
        (response.json::<serde_json::Value>()["checks"]["leader"]["ok"] == false).then_some(())
    })
    .await;
    cluster.http.get(cluster.nodes[left].url("/cluster/leader")).expect(503).await;
    let status = cluster.status(left).await;
    assert!(status.leader.is_none() && status.no_leader_reason.is_some_and(|why| !why.is_empty()));
    muster(&["--endpoint", &cluster.endpoint(left), "--timeout", "1s", "status", "leader"]).await.exits(5);
    cluster.nodes[left].kill();
    cluster.nodes[left].start().await;
    cluster.http.get(cluster.nodes[left].url("/readyz")).expect(503).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "depends on short timeouts"]
async fn an_unresponsive_leader_is_not_reported_as_missing() {
    let mut cluster = Cluster::start(3).await;
    eventually("requests arrive during the leader's lease", SOON, async || {
        let leader = cluster.settled().await;
        let url = cluster.nodes[(leader + 1) % 3].url("/kv/k");
        cluster.nodes[leader].process.pause();
        let paused = Instant::now();
        let write = cluster.http.put(&url, "v").query("timeout", "50ms");
        let read = cluster.http.get(&url).query("consistency", "linearizable").query("timeout", "50ms");
        let (write, read) = tokio::join!(write.send(), read.send());
        let took = paused.elapsed();
        cluster.nodes[leader].process.resume();
        if took > Duration::from_millis(200) {
            return None; // The machine is busy: an election may have begun.
        }
        let write = write.unwrap();
        let read = read.unwrap();
        for response in [&write, &read] {
            assert!(!response.is_ok() && !response.text().contains("there is no leader"), "{}", response.text());
        }
        assert_eq!(read.status, 503, "{}", read.text());
        Some(())
    })
    .await;
    cluster.usable().await;
}
