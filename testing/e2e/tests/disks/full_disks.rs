//! A full disk is a temporary state of a node. Reads must continue, and the leadership must move to a node with free
//! space. Writes must continue there, and must be refused while a majority of the disks is full. `io_errors.rs` tests a
//! single node.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::os::unix::fs::symlink;
use std::time::{Duration, Instant};

use muster_api::Outcome;
use muster_e2e::cluster::SOON;
use muster_e2e::disk::Disk;
use muster_e2e::figures::{figure, summary};
use muster_e2e::{Cluster, Load, Plan, eventually};
use serde_json::json;

/// 48 MiB, three quarters of a node's reserve: the node reports a full disk but still replicates writes.
const NOTICED: u64 = 48 << 20;
/// 20 MiB: so little that the node no longer applies entries.
const STARVED: u64 = 20 << 20;
/// A node checks its free space twice a second. Then it transfers the leadership within a few steps of a tenth of a
/// second.
const MOVES: Duration = Duration::from_secs(1);
/// A refusal needs no communication except with the leader.
const AT_ONCE: Duration = Duration::from_millis(100);

/// Starts three nodes with further arguments, each on its own simulated disk.
/// The disks come first in the tuple, because they must outlive the processes.
async fn on_disks(args: &[&str]) -> (Vec<Disk>, Cluster) {
    let disks: Result<Vec<_>, _> = (0..3).map(|_| Disk::mount()).collect();
    let disks = disks.expect("this test needs root and /dev/fuse");
    let mut cluster = Plan::new(3).args(args).lay();
    for (disk, node) in disks.iter().zip(&cluster.nodes) {
        symlink(disk.path(), node.dir()).unwrap();
    }
    cluster.registry.start().await;
    cluster.start_all().await;
    (disks, cluster)
}

/// Writes a key with a timeout of five seconds. Returns the status, or 0 without a response.
async fn put(cluster: &Cluster, node: usize, key: &str) -> u16 {
    let call = cluster.http.put(cluster.nodes[node].url(&format!("/kv/{key}")), "new").query("timeout", "5s");
    call.within(Duration::from_secs(10)).send().await.map_or(0, |response| response.status)
}

/// Reads a key, which must exist.
async fn read(cluster: &Cluster, node: usize, key: &str, consistency: &str) -> String {
    let call = cluster.http.get(cluster.nodes[node].url(&format!("/kv/{key}"))).query("consistency", consistency);
    call.within(Duration::from_secs(5)).ok().await.text()
}

async fn is_full(cluster: &Cluster, node: usize, expected: bool) {
    eventually(&format!("a node reports whether its disk is full: {expected}"), SOON, async || {
        let status = cluster.nodes[node].status(&cluster.http).await?;
        (status.disk.full == expected).then_some(())
    })
    .await;
}

/// Requests a transfer of the leadership to this node until it succeeds.
async fn becomes_leader(cluster: &Cluster, node: usize) {
    let to = cluster.nodes[node].id(&cluster.http).await;
    eventually("a node with free space again receives the leadership", SOON, async || {
        let call = cluster.http.post(cluster.nodes[node].url("/cluster/leader/transfer"), &json!({ "to": to }));
        call.send().await.ok().filter(|response| response.is_ok())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_leader_with_a_full_disk_transfers_the_leadership() {
    let (disks, mut cluster) = on_disks(&[]).await;
    let full = cluster.settled().await;
    let process = cluster.nodes[full].process.pid();
    let id = cluster.nodes[full].id(&cluster.http).await;
    assert_eq!(put(&cluster, full, "before").await, 201);
    let load = Load::plain(&cluster.http, &cluster.endpoints(), "load", 3);
    load.more_acks(50, SOON).await;

    disks[full].fill(NOTICED);
    let since = Instant::now();
    let led = eventually("another node leads", SOON, async || {
        let leader = cluster.leader_among(&[0, 1, 2]).await;
        (leader != full).then_some(leader)
    })
    .await;
    let took = since.elapsed();
    figure("another node leads after the leader's disk became full", &format!("{} ms", took.as_millis()));
    assert!(took < MOVES, "{took:?}");
    // Writes through all nodes must succeed, and the node with the full disk must return them.
    for round in 0..10 {
        for node in 0..3 {
            let key = format!("meanwhile/{round}/{node}");
            assert_eq!(
                put(&cluster, node, &key).await,
                201,
                "through node {node} while the disk of node {full} is full"
            );
            assert_eq!(read(&cluster, full, &key, "linearizable").await, "new");
        }
        assert_eq!(read(&cluster, full, "before", "local").await, "new");
    }
    load.more_acks(50, SOON).await;
    is_full(&cluster, full, true).await;
    let refused = cluster.http.post(cluster.nodes[led].url("/cluster/leader/transfer"), &json!({ "to": id }));
    let refused = refused.expect(409).await.text();
    assert!(refused.contains("has a full disk"), "{refused}");
    // With no free space at all, the node applies no new entries but still serves its data. It could not read a write
    // that it acknowledged, so it refuses writes.
    disks[full].fill(0);
    eventually("the node refuses writes", SOON, async || (put(&cluster, full, "probe").await == 507).then_some(()))
        .await;
    for round in 0..10 {
        for node in 0..3 {
            let status = put(&cluster, node, &format!("at-the-brim/{round}/{node}")).await;
            let expected = if node == full { 507 } else { 201 };
            assert_eq!(status, expected, "through node {node} while node {full} has no free space");
        }
        assert_eq!(read(&cluster, full, "before", "local").await, "new");
    }
    // A read that needs those writes must not wait for its timeout.
    for query in ["consistency=linearizable", "min_revision=1000000"] {
        let call = cluster.http.get(cluster.nodes[full].url(&format!("/kv/before?{query}&timeout=1m")));
        let error = call.within(Duration::from_secs(10)).expect(503).await.error();
        assert!(error.message.contains("the disk is full"), "{error:?}");
        assert_eq!(error.local_read_advice.is_some(), query.starts_with("consistency"), "{error:?}");
    }
    assert_ne!(cluster.leader().await, full, "the leadership does not move back");

    disks[full].empty();
    is_full(&cluster, full, false).await;
    cluster.settled().await;
    becomes_leader(&cluster, full).await;
    assert_eq!(cluster.settled().await, full);
    load.more_acks(50, SOON).await;
    for node in 0..3 {
        assert_eq!(put(&cluster, node, &format!("after/{node}")).await, 201);
    }
    let history = load.stop().await;
    figure("writes while a leader's disk became full and had free space again", &history.counts());
    history.check(&cluster.everything(full, "load/").await);
    for prefix in ["load/", "meanwhile/", "at-the-brim/", "after/"] {
        cluster.same_everywhere(prefix).await;
    }
    assert_eq!(cluster.nodes[full].process.pid(), process, "the node recovers without a restart");
}

/// Two of three disks become full: first those of both followers, gradually enough for the nodes to notice; then those
/// of the leader and a follower, completely and at once.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_majority_of_full_disks_refuses_writes_at_once() {
    let (disks, mut cluster) = on_disks(&[]).await;
    let processes: Vec<u32> = cluster.nodes.iter().map(|node| node.process.pid()).collect();
    for (round, with_leader, left) in [(0, false, NOTICED), (1, true, 0)] {
        let leader = cluster.settled().await;
        let roomy = if with_leader { (leader + 1) % 3 } else { leader };
        let full: Vec<usize> = (0..3).filter(|node| *node != roomy).collect();
        assert_eq!(put(&cluster, leader, &format!("before/{round}")).await, 201);
        let load = Load::plain(&cluster.http, &cluster.endpoints(), &format!("load{round}"), 3);
        load.more_acks(50, SOON).await;

        for node in &full {
            disks[*node].fill(left);
        }
        let since = Instant::now();
        for node in 0..3 {
            eventually("writes are refused through every node", SOON, async || {
                (put(&cluster, node, &format!("refused/{round}/{node}")).await == 507).then_some(())
            })
            .await;
        }
        // One node may have refused for its own disk only, before another with a full disk leads.
        for node in &full {
            is_full(&cluster, *node, true).await;
        }
        let case = if with_leader { "the leader and a follower, completely" } else { "both followers" };
        figure(&format!("507 through every node after two disks of three are full ({case})"), &millis(since.elapsed()));
        let mut times = Vec::new();
        for n in 0..10 {
            for node in 0..3 {
                let since = Instant::now();
                assert_eq!(put(&cluster, node, &format!("none/{round}/{n}/{node}")).await, 507, "through node {node}");
                times.push(since.elapsed());
            }
            // Local reads must work on every node. A node without any free space may not have applied all acknowledged
            // writes.
            for node in 0..3 {
                read(&cluster, node, &format!("before/{round}"), "local").await;
            }
            for node in (0..3).filter(|node| left > 0 || *node == roomy) {
                assert_eq!(read(&cluster, node, &format!("before/{round}"), "linearizable").await, "new");
            }
        }
        figure(&format!("a refusal with 507 ({case})"), &summary(&times).2);
        let slowest = times.iter().max().unwrap();
        assert!(*slowest < AT_ONCE, "{slowest:?}");

        // Free space on one of the two disks must be enough, without any intervention.
        disks[full[round % 2]].empty();
        let since = Instant::now();
        let still_full = full[1 - round % 2];
        for node in (0..3).filter(|node| left > 0 || *node != still_full) {
            eventually("writes go through every node that can apply them", SOON, async || {
                matches!(put(&cluster, node, &format!("resumed/{round}/{node}")).await, 200 | 201).then_some(())
            })
            .await;
        }
        figure(&format!("writes after one disk has free space again ({case})"), &millis(since.elapsed()));
        load.more_acks(50, SOON).await;
        full.iter().for_each(|node| disks[*node].empty());
        for node in 0..3 {
            is_full(&cluster, node, false).await;
        }
        let leader = cluster.settled().await;
        let history = load.stop().await;
        figure(&format!("writes while two of three disks were full ({case})"), &history.counts());
        history.check(&cluster.everything(leader, &format!("load{round}/")).await);
        cluster.same_everywhere("").await;
        assert!(cluster.everything(leader, &format!("none/{round}/")).await.is_empty(), "refused writes are present");
    }
    let now: Vec<u32> = cluster.nodes.iter().map(|node| node.process.pid()).collect();
    assert_eq!(now, processes, "the node recovers without a restart");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn the_ring_bears_one_full_disk_and_reads_with_two() {
    /// Enough keys that each node is the first owner of some.
    const KEYS: usize = 12;
    let (disks, cluster) = on_disks(&[]).await;
    let url = |node: usize, key: usize| cluster.nodes[node % 3].url(&format!("/d/{key}"));
    let write_all = async |value: &str, w: &str| {
        for key in 0..KEYS {
            cluster.http.put(url(key, key), value).query("consistency", w).ok().await;
        }
    };
    let read_all = async |value: &str| {
        for (node, key) in (0..3).flat_map(|node| (0..KEYS).map(move |key| (node, key))) {
            assert_eq!(cluster.http.get(url(node, key)).ok().await.text(), value);
        }
    };
    eventually("all owners have created their files of the ring", SOON, async || {
        cluster
            .http
            .get(url(0, 0))
            .query("consistency", "all")
            .send()
            .await
            .ok()
            .filter(|response| response.status == 404)
    })
    .await;
    write_all("before", "all").await;

    disks[0].fill(0);
    is_full(&cluster, 0, true).await;
    write_all("one full", "quorum").await;
    read_all("one full").await;

    disks[1].fill(NOTICED);
    is_full(&cluster, 1, true).await;
    let mut refusals = Vec::new();
    for node in 0..3 {
        refusals.push(cluster.http.put(url(node, node), "two full").query("timeout", "1s").send().await.unwrap());
    }
    read_all("one full").await;

    for node in [0, 1] {
        disks[node].empty();
        is_full(&cluster, node, false).await;
    }
    for key in 0..KEYS {
        eventually("the first full node has the write that it missed", SOON, async || {
            let own = cluster.http.get(url(0, key)).query("consistency", "one").send().await.ok()?;
            (own.text() == "one full").then_some(())
        })
        .await;
    }
    write_all("after", "all").await;
    read_all("after").await;
    for refusal in refusals {
        let status = refusal.status;
        let error = refusal.error();
        let is_refused = matches!(status, 503 | 507) && error.outcome == Some(Outcome::NotApplied);
        assert!(is_refused && error.message.contains("full"), "{status} {error:?}");
    }
}

/// Regression test: a full follower cannot apply entries, and the notifications about committed entries queued up.
/// After a thousand of them, openraft blocked as well.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_follower_that_is_full_for_long_still_votes() {
    /// These writes come one after another, so that each is committed separately.
    const MANY: usize = 1_200;
    let (disks, mut cluster) = on_disks(&[]).await;
    let leader = cluster.settled().await;
    let full = (leader + 1) % 3;
    let third = (leader + 2) % 3;
    disks[full].fill(0);
    is_full(&cluster, full, true).await;
    for n in 0..MANY {
        assert_eq!(put(&cluster, leader, &format!("many/{n}")).await, 201);
    }
    cluster.nodes[leader].kill();
    eventually("the two remaining nodes accept a write", SOON, async || {
        matches!(put(&cluster, third, "after").await, 200 | 201).then_some(())
    })
    .await;
    assert_eq!(cluster.everything(third, "many/").await.len(), MANY);
}

/// Regression test: votes and the shutdown used to wait behind log entries for which there was no space.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_follower_with_a_full_log_follows_the_next_leader() {
    let (disks, mut cluster) = on_disks(&["--snapshot-every", "1MiB", "--log-keep", "1MiB"]).await;
    let leader = cluster.settled().await;
    let full = (leader + 1) % 3;
    let third = (leader + 2) % 3;
    disks[full].fill(STARVED);
    is_full(&cluster, full, true).await;
    // More than the follower's preallocated log segments can hold.
    for _ in 0..48 {
        cluster.http.put(cluster.nodes[leader].url("/kv/long"), vec![b'x'; 1_000_000]).ok().await;
    }
    // By then, the leader has purged the entries that the follower lacks.
    eventually("the follower is offered a snapshot, for which it has no space", SOON, async || {
        cluster.nodes[leader].process.has_logged("failed to send a snapshot").then_some(())
    })
    .await;
    becomes_leader(&cluster, third).await;
    assert_eq!(cluster.leader().await, third, "all three nodes agree");
    assert_eq!(put(&cluster, third, "after").await, 201);
    assert_eq!(put(&cluster, full, "refused").await, 507, "it could not read this write");
    assert!(cluster.nodes[full].stop().await.success());

    disks[full].empty();
    cluster.nodes[full].start().await;
    cluster.same_everywhere("").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_new_node_that_declines_its_first_snapshot_gets_the_log() {
    let disk = Disk::mount().expect("this test needs root and /dev/fuse");
    let mut cluster = Plan::new(1).args(&["--snapshot-every", "1MiB"]).start().await;
    // With this many entries, the leader probes the empty log several times.
    for _ in 0..100 {
        cluster.http.put(cluster.nodes[0].url("/kv/key"), vec![b'x'; 1_000]).ok().await;
    }
    let new = cluster.add(&["--replica"]);
    symlink(disk.path(), cluster.nodes[new].dir()).unwrap();
    disk.fill(NOTICED);
    cluster.nodes[new].start().await;
    eventually("the new node declines the snapshot", SOON, async || {
        cluster.nodes[0].process.has_logged("failed to send a snapshot").then_some(())
    })
    .await;

    disk.empty();
    eventually("the new node has the data", SOON, async || {
        cluster.http.get(cluster.nodes[new].url("/kv/key")).send().await.ok().filter(|response| response.is_ok())
    })
    .await;
    let offers = cluster.nodes[new].process.run_log().matches("receiving a snapshot").count();
    assert!(offers <= 1, "the leader has repeated its offer");
}

fn millis(time: Duration) -> String {
    format!("{} ms", time.as_millis())
}
