//! Changes of the members and voters: nodes join, leave, fail and are replaced.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::collections::BTreeSet;
use std::time::Duration;

use muster_api::ErrorCode;
use muster_api::cluster::{Config, MemberState, Role};
use muster_e2e::cluster::SOON;
use muster_e2e::directory::copy;
use muster_e2e::disk::Disk;
use muster_e2e::{Cluster, Plan, eventually, until};
use serde_json::json;
use uuid::Uuid;

/// 40 s: like [`SOON`], plus some seconds until a voter is replaced.
const LATER: Duration = Duration::from_secs(40);

/// The voters according to a node.
async fn voters(cluster: &Cluster, node: usize) -> BTreeSet<Uuid> {
    let status = cluster.nodes[node].status(&cluster.http).await;
    status.map(|status| status.voters.iter().map(|voter| voter.id).collect()).unwrap_or_default()
}

async fn voters_become(cluster: &Cluster, node: usize, wanted: &BTreeSet<Uuid>) {
    let names: Vec<_> = wanted.iter().map(|id| id.to_string()[..8].to_owned()).collect();
    let mut last = BTreeSet::new();
    let reached = until(LATER, async || {
        last = voters(cluster, node).await;
        (last == *wanted).then_some(())
    });
    assert!(reached.await.is_some(), "expected the voters {names:?}, found {last:?}");
}

async fn ids(cluster: &Cluster) -> Vec<Uuid> {
    let mut ids = Vec::new();
    for node in &cluster.nodes {
        ids.push(node.id(&cluster.http).await);
    }
    ids
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn clusters_grow_to_five_voters_and_then_add_learners() {
    let mut cluster = Plan::new(1).start().await;
    assert_eq!(cluster.status(0).await.failures_tolerated, 0);
    cluster.http.put(cluster.nodes[0].url("/kv/first"), "1").ok().await;
    for (size, tolerated) in [(3, 1), (5, 2)] {
        while cluster.nodes.len() < size {
            let node = cluster.add(&[]);
            cluster.nodes[node].spawn();
        }
        cluster.ready_all().await;
        cluster.settled().await;
        let all: BTreeSet<_> = ids(&cluster).await.into_iter().collect();
        voters_become(&cluster, 0, &all).await;
        let leader = cluster.leader().await;
        assert_eq!(cluster.status(leader).await.failures_tolerated, tolerated);
    }
    let sixth = cluster.add(&[]);
    cluster.nodes[sixth].start().await;
    let id = cluster.nodes[sixth].id(&cluster.http).await;
    cluster.settled().await;
    let leader = cluster.leader().await;
    eventually("the sixth learns", SOON, async || {
        let status = cluster.nodes[leader].status(&cluster.http).await?;
        status.learners.iter().any(|learner| learner.id == id).then_some(())
    })
    .await;
    assert_eq!(voters(&cluster, leader).await.len(), 5);
    assert_eq!(cluster.status(sixth).await.role, Some(Role::Learner));
    eventually("the sixth node serves reads", SOON, async || {
        let response = cluster.http.get(cluster.nodes[sixth].url("/kv/first")).send().await.ok()?;
        (response.text() == "1").then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_node_that_left_does_not_rejoin() {
    let mut cluster = Cluster::start(4).await;
    let all = ids(&cluster).await;
    let leader = cluster.leader().await;
    let leaver = (leader + 1) % 4;
    let asked = (leader + 2) % 4;
    cluster
        .http
        .post(cluster.nodes[asked].url(&format!("/cluster/members/{}/leave", all[leaver])), &json!({}))
        .expect(200)
        .await;
    let rest: BTreeSet<_> = all.iter().copied().filter(|id| *id != all[leaver]).collect();
    voters_become(&cluster, asked, &rest).await;
    eventually("gossip reports that the node left", SOON, async || {
        let members = cluster.nodes[asked].members(&cluster.http).await?;
        let gone = members.members.iter().find(|member| member.id == all[leaver]);
        gone.is_none_or(|member| member.state == MemberState::Left).then_some(())
    })
    .await;
    // Restart the node twice, as a restart policy would.
    for _ in 0..2 {
        if cluster.nodes[leaver].is_running() {
            cluster.nodes[leaver].kill();
        }
        cluster.nodes[leaver].spawn();
        let back = until(Duration::from_secs(3), async || {
            let members = cluster.nodes[asked].members(&cluster.http).await?;
            let state = members.members.iter().find(|member| member.id == all[leaver])?.state;
            matches!(state, MemberState::Alive | MemberState::Suspect).then_some(state)
        });
        assert_eq!(back.await, None, "{}", cluster.nodes[leaver].process.run_log());
        assert_eq!(voters(&cluster, asked).await, rest);
    }
    eventually("it keeps running, and says why it stays away", SOON, async || {
        let ready = cluster.http.get(cluster.nodes[leaver].url("/readyz")).send().await.ok()?;
        (ready.status == 503 && ready.text().contains("has permanently left its cluster")).then_some(())
    })
    .await;
    assert!(cluster.nodes[leaver].stop().await.success());
    let unknown =
        cluster.http.post(cluster.nodes[asked].url(&format!("/cluster/members/{}/leave", Uuid::new_v4())), &json!({}));
    unknown.expect(404).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_can_be_asked_to_leave() {
    let mut cluster = Cluster::start(3).await;
    let all = ids(&cluster).await;
    let leader = cluster.leader().await;
    let other = (leader + 1) % 3;
    cluster
        .http
        .post(cluster.nodes[other].url(&format!("/cluster/members/{}/leave", all[leader])), &json!({}))
        .expect(200)
        .await;
    let rest: BTreeSet<_> = all.iter().copied().filter(|id| *id != all[leader]).collect();
    voters_become(&cluster, other, &rest).await;
    cluster.http.put(cluster.nodes[other].url("/kv/after"), "x").ok().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn only_the_dead_are_removed_and_never_the_majority() {
    let mut cluster = Cluster::start(3).await;
    let all = ids(&cluster).await;
    let leader = cluster.leader().await;
    let dead = (leader + 1) % 3;
    let next = (leader + 2) % 3;
    let remove = |node: usize| {
        cluster.http.post(cluster.nodes[leader].url(&format!("/cluster/members/{}/remove", all[node])), &json!({}))
    };
    let alive = remove(dead).expect(409).await;
    assert_eq!(alive.error().code, ErrorCode::Conflict, "{}", alive.text());
    cluster.nodes[dead].kill();
    let url = cluster.nodes[leader].url(&format!("/cluster/members/{}/remove", all[dead]));
    // The request fails with 409 until the cluster has detected the death.
    eventually("the dead node is removed", SOON, async || {
        let response = cluster.http.post(&url, &json!({})).send().await.unwrap();
        assert!(matches!(response.status, 200 | 409), "{} {}", response.status, response.text());
        (response.status == 200).then_some(())
    })
    .await;
    voters_become(&cluster, leader, &BTreeSet::from([all[leader], all[next]])).await;
    // One of the two remaining voters dies. Removing it would let a single node decide, so the request must fail.
    cluster.nodes[next].kill();
    let url = cluster.nodes[leader].url(&format!("/cluster/members/{}/remove?timeout=1s", all[next]));
    for _ in 0..3 {
        let refused = cluster.http.post(&url, &json!({})).send().await.unwrap();
        assert!(matches!(refused.status, 400 | 409 | 503), "{} {}", refused.status, refused.text());
    }
    assert_eq!(voters(&cluster, leader).await.len(), 2);
    // After its restart, the cluster must work normally.
    cluster.nodes[next].start().await;
    cluster.usable().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_node_whose_data_dir_is_renamed_stops() {
    let mut cluster = Plan::new(3).args(&["--replace-after", "1s"]).start().await;
    let victim = cluster.leader().await;
    std::fs::rename(cluster.nodes[victim].dir(), cluster.directory("moved")).unwrap();
    let status = cluster.nodes[victim].process.wait(SOON).await;
    assert_eq!(status.code(), Some(1));
    assert!(cluster.nodes[victim].process.has_logged("no longer leads to the data directory"));
    cluster.usable().await;
    cluster.http.put(cluster.nodes[(victim + 1) % 3].url("/kv/after"), "1").ok().await;
    // Restart with an empty data directory.
    cluster.nodes[victim].start().await;
    cluster.settled().await;
    assert_eq!(cluster.same_everywhere("after").await["after"], b"1");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_learner_takes_the_place_of_a_dead_voter() {
    let mut cluster = Plan::new(3).args(&["--voters", "3", "--replace-after", "2s"]).start().await;
    let learner = cluster.add(&[]);
    cluster.nodes[learner].start().await;
    let all = ids(&cluster).await;
    let leader = cluster.leader().await;
    eventually("the fourth learns", SOON, async || {
        let status = cluster.nodes[leader].status(&cluster.http).await?;
        status.learners.iter().any(|replica| replica.id == all[learner]).then_some(())
    })
    .await;
    assert_eq!(voters(&cluster, leader).await, all[..3].iter().copied().collect());
    let dead = (leader + 1) % 3;
    cluster.nodes[dead].kill();
    let healed: BTreeSet<_> = all.iter().copied().filter(|id| *id != all[dead]).collect();
    voters_become(&cluster, leader, &healed).await;
    let survivors: Vec<usize> = (0..4).filter(|&node| node != dead).collect();
    cluster.leader_among(&survivors).await;
    cluster.http.put(cluster.nodes[learner].url("/kv/after"), "x").ok().await;
    // The dead voter returns. It has been replaced, so it becomes a learner.
    cluster.nodes[dead].start().await;
    eventually("the returned node is a learner", SOON, async || {
        let status = cluster.nodes[dead].status(&cluster.http).await?;
        (status.role == Some(Role::Learner)).then_some(())
    })
    .await;
    assert_eq!(voters(&cluster, leader).await, healed);
}

/// Gossip considers the voter alive all the time.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_learner_replaces_a_voter_with_a_stalled_disk() {
    let mounted: Result<Vec<Disk>, _> = (0..3).map(|_| Disk::mount()).collect();
    let disks = mounted.expect("this test needs root and /dev/fuse");
    let mut cluster = Plan::new(3).args(&["--voters", "3", "--replace-after", "2s"]).lay();
    for (disk, node) in disks.iter().zip(&cluster.nodes) {
        std::os::unix::fs::symlink(disk.path(), node.dir()).unwrap();
    }
    cluster.registry.start().await;
    let leader = cluster.start_all().await;
    let hangs = (leader + 1) % 3;
    let mut healed: BTreeSet<Uuid> = ids(&cluster).await.into_iter().collect();
    healed.remove(&cluster.nodes[hangs].id(&cluster.http).await);
    disks[hangs].faults(|faults| faults.stalled = true);
    cluster.http.put(cluster.nodes[leader].url("/kv/key"), "a value that the stalled node cannot write").ok().await;
    let tolerated = async || cluster.status(leader).await.failures_tolerated;
    let said = until(SOON, async || (tolerated().await == 0).then_some(())).await;
    let learner = cluster.add(&[]);
    cluster.nodes[learner].start().await;
    healed.insert(cluster.nodes[learner].id(&cluster.http).await);
    let replaced = until(LATER, async || (voters(&cluster, leader).await == healed).then_some(())).await;
    // A process that waits for a disk cannot be ended.
    disks[hangs].faults(|faults| faults.stalled = false);
    assert_eq!(
        (said, replaced),
        (Some(()), Some(())),
        "one failure fewer is tolerated, and the fourth node votes instead"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn without_a_learner_a_dead_voter_keeps_its_vote() {
    let mut cluster = Plan::new(3).args(&["--replace-after", "1s"]).start().await;
    let all: BTreeSet<_> = ids(&cluster).await.into_iter().collect();
    let leader = cluster.leader().await;
    let dead = (leader + 1) % 3;
    cluster.nodes[dead].kill();
    eventually("the cluster has detected the death", SOON, async || {
        let members = cluster.nodes[leader].members(&cluster.http).await?;
        members.members.iter().any(|member| member.state == MemberState::Failed).then_some(())
    })
    .await;
    let shrunk = until(Duration::from_secs(4), async || (voters(&cluster, leader).await != all).then_some(()));
    assert!(shrunk.await.is_none(), "three voters stay");
    cluster.nodes[dead].start().await;
    cluster.settled().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_lost_volume_returns_as_a_new_node() {
    let mut cluster = Plan::new(3).args(&["--replace-after", "2s"]).start().await;
    cluster.http.put(cluster.nodes[0].url("/kv/kept"), "yes").ok().await;
    let before = ids(&cluster).await;
    let leader = cluster.leader().await;
    let lost = (leader + 1) % 3;
    cluster.nodes[lost].kill();
    cluster.nodes[lost].wipe();
    cluster.nodes[lost].start().await;
    let fresh = cluster.nodes[lost].id(&cluster.http).await;
    assert_ne!(fresh, before[lost]);
    let healed: BTreeSet<_> = before.iter().copied().filter(|id| *id != before[lost]).chain([fresh]).collect();
    voters_become(&cluster, leader, &healed).await;
    assert_eq!(cluster.copy_of(lost, "kept").await["kept"], b"yes");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_node_that_was_rolled_back_does_not_vote() {
    let mut cluster = Plan::new(3).args(&["--replace-after", "2s"]).start().await;
    let leader = cluster.leader().await;
    let old = (leader + 1) % 3;
    let before = cluster.nodes[old].id(&cluster.http).await;
    assert!(cluster.nodes[old].stop().await.success());
    let backup = cluster.directory("backup");
    copy(cluster.nodes[old].dir(), &backup).unwrap();
    cluster.nodes[old].start().await;
    cluster.settled().await;
    for n in 0..50 {
        cluster.http.put(cluster.nodes[leader].url(&format!("/kv/later/{n}")), "x").ok().await;
    }
    cluster.nodes[old].kill();
    cluster.nodes[old].wipe();
    copy(&backup, cluster.nodes[old].dir()).unwrap();
    cluster.nodes[old].start().await;
    // The node detects the old copy and returns with a new identity.
    let fresh = eventually("the rolled-back node has a new identity", LATER, async || {
        // The node has restarted, so its ports may have changed.
        cluster.nodes[old].ready().await;
        let members = cluster.nodes[old].members(&cluster.http).await?;
        (members.local != before).then_some(members.local)
    })
    .await;
    let all: BTreeSet<_> = [leader, (leader + 2) % 3].into_iter().collect();
    let mut healed = BTreeSet::from([fresh]);
    for node in all {
        healed.insert(cluster.nodes[node].id(&cluster.http).await);
    }
    voters_become(&cluster, leader, &healed).await;
    eventually("the node has caught up", SOON, async || {
        (cluster.copy_of(old, "later/").await.len() == 50).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_configuration_is_replicated() {
    let cluster = Plan::new(3).args(&["--voters", "3", "--replace-after", "1m"]).start().await;
    let config = async |node: usize| -> Config {
        cluster.http.get(cluster.nodes[node].url("/cluster/config")).ok().await.json()
    };
    assert_eq!(
        config(1).await,
        Config {
            voters: 3,
            min_voters: 3,
            replace_after: "1m".to_owned(),
            history_keep: "auto".into(),
            history_size: "8GiB".into(),
            check_interval: "24h".into(),
            scrub_rate: "8MiB".into(),
            auto_rebuild: true,
        }
    );
    let put = |node: usize, name: &str, value: &str| {
        let body = json!({"value": value}).to_string();
        let call = cluster.http.put(cluster.nodes[node].url(&format!("/cluster/config/{name}")), body);
        call.header("content-type", "application/json")
    };
    put(1, "voters", "5").expect(200).await;
    put(2, "replace_after", "90s").expect(200).await;
    for node in 0..3 {
        eventually("every node has the new configuration", SOON, async || {
            let config = config(node).await;
            (config.voters == 5 && config.replace_after == "90s").then_some(())
        })
        .await;
    }
    for (name, value) in
        [("voters", "0"), ("voters", "many"), ("voters", "-1"), ("replace_after", "5"), ("replace_after", "")]
    {
        let refused = put(0, name, value).expect(400).await;
        assert_eq!(refused.error().code, ErrorCode::BadRequest, "{name}={value}");
    }
    put(0, "colour", "blue").expect(404).await;
}
