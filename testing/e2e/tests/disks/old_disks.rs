//! A node that starts from an old copy of its disk must not vote, acknowledge writes or lead as if nothing had
//! happened.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::time::Duration;

use muster_api::ring::Ring;
use muster_e2e::cli::muster;
use muster_e2e::cluster::SOON;
use muster_e2e::directory::{copy, edit};
use muster_e2e::{Cluster, Plan, eventually, until};
use uuid::Uuid;

/// 60 s for a restart of all nodes, a replacement and a copy of the data.
const LATER: Duration = Duration::from_secs(60);

/// The stamp, term and index that one node has stored about another in its `witness` file (docs/internals/storage.md).
fn remembered(cluster: &Cluster, by: usize, of: Uuid) -> [u64; 3] {
    let bytes = std::fs::read(cluster.nodes[by].dir().join("witness")).unwrap_or_default();
    let row = bytes.get(16..).unwrap_or_default().as_chunks::<52>().0.iter().find(|row| row[..16] == *of.as_bytes());
    row.map_or([0; 3], |row| [16, 24, 32].map(|at| u64::from_le_bytes(row[at..at + 8].try_into().unwrap())))
}

async fn put(cluster: &Cluster, node: usize, key: &str) {
    cluster.http.put(cluster.nodes[node].url(&format!("/kv/{key}")), "x").query("timeout", "10s").ok().await;
}

/// Waits until the node has a new identity.
async fn comes_back_as_another(cluster: &mut Cluster, node: usize, before: Uuid) -> Uuid {
    eventually("the rolled-back node has a new identity", LATER, async || {
        // The node restarts within the same process.
        cluster.nodes[node].ready().await;
        let members = cluster.nodes[node].members(&cluster.http).await?;
        (members.local != before).then_some(members.local)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn an_old_disk_does_not_vote_after_a_full_restart() {
    let mut cluster = Plan::new(3).args(&["--replace-after", "2s"]).start().await;
    let leader = cluster.leader().await;
    let old = (leader + 1) % 3;
    let behind = (leader + 2) % 3;
    let before = cluster.nodes[old].id(&cluster.http).await;
    assert!(cluster.nodes[old].stop().await.success());
    let backup = cluster.directory("backup");
    copy(cluster.nodes[old].dir(), &backup).unwrap();
    let earlier = remembered(&cluster, behind, before);
    cluster.nodes[old].start().await;
    cluster.settled().await;
    eventually("another node has stored the new incarnation", SOON, async || {
        (remembered(&cluster, behind, before)[0] > earlier[0]).then_some(())
    })
    .await;
    // From here on, the leader and the node that will be rolled back form the majority.
    let leader = cluster.leader().await;
    if leader == behind {
        let body = serde_json::json!({"to": cluster.nodes[3 - old - behind].id(&cluster.http).await});
        cluster.http.post(cluster.nodes[leader].url("/cluster/leader/transfer"), &body).send().await.ok();
    }
    let first = 3 - old - behind;
    eventually("another node leads", SOON, async || {
        let members = cluster.nodes[first].members(&cluster.http).await?;
        (members.leader? != cluster.nodes[behind].id(&cluster.http).await).then_some(())
    })
    .await;
    cluster.nodes[behind].process.pause();
    for n in 0..20 {
        put(&cluster, first, &format!("later/{n}")).await;
    }
    for node in [first, old, behind] {
        cluster.nodes[node].kill();
    }
    cluster.nodes[old].wipe();
    copy(&backup, cluster.nodes[old].dir()).unwrap();
    // These are two of three nodes, but neither has the acknowledged writes.
    for node in [old, behind] {
        cluster.nodes[node].spawn();
    }
    for node in [old, behind] {
        cluster.nodes[node].ready().await;
    }
    let two = [before, cluster.nodes[behind].id(&cluster.http).await];
    let led = until(Duration::from_secs(6), async || {
        // The node still knows its last leader from its disk.
        let leader = cluster.nodes[behind].members(&cluster.http).await?.leader;
        leader.filter(|leader| two.contains(leader))
    });
    assert_eq!(led.await, None, "a leader was elected with the vote of an old disk");
    assert!(cluster.nodes[old].process.has_logged("old copy"), "it says so");
    eventually("the other node says so too", SOON, async || {
        let reason = cluster.nodes[behind].status(&cluster.http).await?.no_leader_reason?;
        reason.contains("only 1 may vote").then_some(())
    })
    .await;
    assert_eq!(cluster.nodes[old].id(&cluster.http).await, before, "the node keeps its data while there is no leader");
    // The node with all data returns.
    cluster.nodes[first].start().await;
    comes_back_as_another(&mut cluster, old, before).await;
    cluster.usable().await;
    assert_eq!(cluster.everything(behind, "later/").await.len(), 20);
    eventually("the node has caught up", LATER, async || {
        (cluster.copy_of(old, "later/").await.len() == 20).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_copy_of_a_running_node_counts_as_an_old_disk() {
    let mut cluster = Plan::new(3).args(&["--replace-after", "2s"]).start().await;
    let leader = cluster.leader().await;
    let old = (leader + 1) % 3;
    let before = cluster.nodes[old].id(&cluster.http).await;
    let backup = cluster.directory("backup");
    cluster.nodes[old].process.pause();
    copy(cluster.nodes[old].dir(), &backup).unwrap();
    cluster.nodes[old].process.resume();
    for n in 0..20 {
        put(&cluster, old, &format!("later/{n}")).await;
    }
    let held = cluster.status(old).await.id;
    assert_eq!(held, before);
    eventually("the node has all data", SOON, async || {
        (cluster.copy_of(old, "later/").await.len() == 20).then_some(())
    })
    .await;
    let followed = eventually("the leader has stored the node's progress", SOON, async || {
        let [_, _, index] = remembered(&cluster, leader, before);
        (index >= 20).then_some(index)
    });
    followed.await;
    // The copy has the same incarnation as the running node, so only the log reveals its age.
    cluster.nodes[old].kill();
    cluster.nodes[old].wipe();
    copy(&backup, cluster.nodes[old].dir()).unwrap();
    cluster.nodes[old].start().await;
    comes_back_as_another(&mut cluster, old, before).await;
    eventually("the node has caught up", LATER, async || {
        (cluster.copy_of(old, "later/").await.len() == 20).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_copy_of_the_leader_takes_neither_identity_nor_vote() {
    let mut cluster = Plan::new(3).args(&["--replace-after", "5m"]).start().await;
    let running = cluster.leader().await;
    let before = cluster.nodes[running].id(&cluster.http).await;
    let beside = cluster.add(&[]);
    copy(cluster.nodes[running].dir(), cluster.nodes[beside].dir()).unwrap();
    let path = cluster.nodes[beside].dir().join("identity.json");
    edit(&path, |identity| ["http_port", "peer_port"].into_iter().for_each(|port| drop(identity.remove(port))))
        .unwrap();
    for n in 0..20 {
        put(&cluster, running, &format!("later/{n}")).await;
    }
    assert_eq!(cluster.leader().await, running);
    eventually("other nodes have stored the node's progress", SOON, async || {
        let [_, _, index] = remembered(&cluster, (running + 1) % 3, before);
        (index >= 20).then_some(())
    })
    .await;
    cluster.nodes[beside].start().await;
    let duplicate = "two nodes are running with this node's id";
    eventually("the running node detects the copy", SOON, async || {
        cluster.nodes[running].process.has_logged(duplicate).then_some(())
    })
    .await;
    let readyz = cluster.nodes[running].url("/readyz");
    assert!(cluster.http.get(&readyz).expect(503).await.text().contains(duplicate));
    let other = (running + 1) % 3;
    eventually("another node leads", SOON, async || {
        let members = cluster.nodes[other].members(&cluster.http).await?;
        (members.leader? != before).then_some(())
    })
    .await;
    let fourth = comes_back_as_another(&mut cluster, beside, before).await;
    // This takes a minute if gossip has received messages from both in turn.
    eventually("the node no longer reports a copy", LATER * 2, async || {
        let ready = cluster.http.get(&readyz).send().await.ok()?;
        (ready.is_ok() && cluster.nodes[running].process.has_logged("the duplicate of this node has stopped"))
            .then_some(())
    })
    .await;
    assert_eq!(cluster.nodes[running].id(&cluster.http).await, before);
    let aside = std::fs::read_dir(cluster.nodes[running].dir()).unwrap();
    assert!(aside.filter_map(Result::ok).all(|entry| !entry.file_name().to_string_lossy().starts_with("set-aside")));
    eventually("the copy votes under its new identity", LATER, async || {
        let status = cluster.nodes[other].status(&cluster.http).await?;
        status.voters.iter().any(|voter| voter.id == fourth).then_some(())
    })
    .await;
    // Three of four voters remain, so writes need the vote of the copied node.
    cluster.nodes[other].kill();
    cluster.usable().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn an_old_disk_of_the_bootstrap_node_does_not_fork_the_cluster() {
    let mut cluster = Plan::new(1).args(&["--replace-after", "2s"]).start().await;
    let before = cluster.nodes[0].id(&cluster.http).await;
    put(&cluster, 0, "early").await;
    assert!(cluster.nodes[0].stop().await.success());
    let backup = cluster.directory("backup");
    copy(cluster.nodes[0].dir(), &backup).unwrap();
    cluster.nodes[0].start().await;
    for _ in 0..2 {
        let node = cluster.add(&[]);
        cluster.nodes[node].start().await;
    }
    cluster.settled().await;
    put(&cluster, 0, "kept").await;
    // Without a report from the node, nothing reveals the rollback, and the node only follows the new leader.
    eventually("the other nodes have stored the node's incarnation", SOON, async || {
        [1, 2].into_iter().all(|by| remembered(&cluster, by, before)[0] > 0).then_some(())
    })
    .await;
    cluster.nodes[0].kill();
    cluster.nodes[0].wipe();
    copy(&backup, cluster.nodes[0].dir()).unwrap();
    cluster.nodes[0].start().await;
    // The other nodes must have every write that this node acknowledges after its start.
    let mut acknowledged = Vec::new();
    let since = std::time::Instant::now();
    while since.elapsed() < Duration::from_secs(4) {
        let key = format!("fork/{}", acknowledged.len());
        let call = cluster.http.put(cluster.nodes[0].url(&format!("/kv/{key}")), "x").query("timeout", "100ms");
        if call.within(Duration::from_millis(500)).send().await.is_ok_and(|response| response.is_ok()) {
            acknowledged.push(key);
        }
        // The ports change when the node restarts with a new identity.
        cluster.nodes[0].ready().await;
    }
    comes_back_as_another(&mut cluster, 0, before).await;
    let there = cluster.everything(1, "").await;
    assert!(there.contains_key("kept") && there.contains_key("early"));
    for key in &acknowledged {
        assert!(there.contains_key(key), "{key} was acknowledged by a fork of the cluster: {:?}", there.keys());
    }
    eventually("the node has all data", LATER, async || {
        cluster.copy_of(0, "").await.contains_key("kept").then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_rolled_back_bootstrap_node_without_peers_rejoins() {
    let mut cluster = Plan::new(1).without_registry().args(&["--replace-after", "2s"]).lay();
    cluster.nodes[0].start().await;
    let before = cluster.nodes[0].id(&cluster.http).await;
    let first = cluster.nodes[0].peer().to_string();
    for _ in 0..2 {
        cluster.add(&["--join", &first]);
    }
    cluster.start_all().await;
    assert!(cluster.nodes[0].stop().await.success());
    let backup = cluster.directory("backup");
    copy(cluster.nodes[0].dir(), &backup).unwrap();
    cluster.nodes[0].start().await;
    cluster.settled().await;
    for n in 0..20 {
        put(&cluster, 0, &format!("later/{n}")).await;
    }
    eventually("other nodes have stored the node's progress", SOON, async || {
        let [_, _, index] = [1, 2].map(|by| remembered(&cluster, by, before)).into_iter().max_by_key(|row| row[2])?;
        (index >= 20).then_some(())
    })
    .await;
    cluster.nodes[0].kill();
    cluster.nodes[0].wipe();
    copy(&backup, cluster.nodes[0].dir()).unwrap();
    cluster.nodes[0].start().await;
    comes_back_as_another(&mut cluster, 0, before).await;
    put(&cluster, 0, "through/it").await;
    assert_eq!(cluster.everything(1, "through/").await.len(), 1, "acknowledged by a second cluster");
    assert_eq!(cluster.everything(0, "later/").await.len(), 20);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs release binaries"]
async fn the_only_voter_continues_after_a_search_for_others() {
    let mut cluster = Plan::new(1).args(&["--voters", "1"]).start().await;
    let other = cluster.add(&[]);
    cluster.nodes[other].start().await;
    let id = cluster.nodes[other].id(&cluster.http).await;
    eventually("the second learns", SOON, async || {
        let status = cluster.nodes[0].status(&cluster.http).await?;
        status.learners.iter().any(|learner| learner.id == id).then_some(())
    })
    .await;
    put(&cluster, 0, "kept").await;
    // With its learner, the voter must continue at once.
    cluster.nodes[0].kill();
    cluster.nodes[0].start().await;
    let took = cluster.usable().await;
    assert!(took < Duration::from_secs(10), "{took:?}");
    // Without its learner, the voter must search for it first.
    cluster.nodes[other].kill();
    cluster.nodes[0].kill();
    cluster.nodes[0].start().await;
    let early = cluster.http.put(cluster.nodes[0].url("/kv/early"), "x").query("timeout", "1s").send().await.unwrap();
    assert_eq!(early.status, 503, "{}", early.text());
    assert!(early.text().contains("only voter"), "{}", early.text());
    eventually("the voter continues alone", LATER, async || {
        let call = cluster.http.put(cluster.nodes[0].url("/kv/late"), "x").query("timeout", "500ms");
        call.send().await.ok().filter(|response| response.is_ok()).map(|_| ())
    })
    .await;
    assert_eq!(cluster.everything(0, "kept").await.len(), 1);
}

/// A snapshot of one machine is restored after the tombstones of later deletes were purged.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for the purge of tombstones"]
async fn an_old_disk_undoes_no_delete_in_the_ring() {
    let mut cluster = Cluster::start(3).await;
    let urls = Vec::from_iter((0..40).map(|key| cluster.nodes[0].url(&format!("/d/{key}?consistency=all"))));
    for url in &urls {
        cluster.http.put(url, "old").ok().await;
    }
    let (before, snapshot) = (cluster.nodes[1].id(&cluster.http).await, cluster.directory("snapshot"));
    cluster.nodes[1].process.pause();
    copy(cluster.nodes[1].dir(), &snapshot).unwrap();
    cluster.nodes[1].process.resume();
    for url in &urls {
        cluster.http.delete(url).ok().await;
    }
    let ring = async |cluster: &Cluster, node: usize| {
        cluster.http.get(cluster.nodes[node].url("/cluster/ring")).send().await.ok()?.parsed::<Ring>()
    };
    for node in 0..3 {
        let is_purged = async || ring(&cluster, node).await?.kept_deletes.is_none().then_some(());
        eventually("the tombstones are purged", 5 * LATER, is_purged).await;
    }

    cluster.nodes[1].kill();
    cluster.nodes[1].wipe();
    copy(&snapshot, cluster.nodes[1].dir()).unwrap();
    cluster.nodes[1].start().await;
    comes_back_as_another(&mut cluster, 1, before).await;
    eventually("the old member is forgotten", 2 * LATER, async || {
        ring(&cluster, 0).await?.nodes.iter().all(|node| node.id != before).then_some(())
    })
    .await;
    for url in &urls {
        cluster.http.get(url).expect(404).await;
    }
    let report = muster(&["-e", &cluster.endpoint(0), "doctor"]).await.exits(0).out;
    assert!(report.contains("quarantined data") && !report.contains("last copy"), "{report}");
}

/// These are the steps of "Old ring files" in docs/operations/ring.md.
#[tokio::test(flavor = "multi_thread")]
async fn the_keys_of_ring_files_can_be_exported_without_their_node() {
    let mut cluster = Cluster::start(1).await;
    cluster.client().ring().put("last-copy", "kept").await.unwrap();
    cluster.nodes[0].kill();
    let reader = cluster.add(&[]);
    let dir = cluster.nodes[reader].dir().to_owned();
    std::fs::create_dir_all(&dir).unwrap();
    copy(&cluster.nodes[0].dir().join("ring"), &dir.join("ring")).unwrap();
    crate::backups::recovery::recover(&dir, &["--isolated"]).await.exits(0);
    cluster.nodes[reader].start().await;
    muster(&["-e", &cluster.endpoint(reader), "wait", "leader"]).await.exits(0);
    let exported = muster(&["-e", &cluster.endpoint(reader), "export", "--ring"]).await.exits(0).out;
    assert!(exported.contains(r#"{"key":"last-copy","text":"kept"}"#), "{exported}");
}
