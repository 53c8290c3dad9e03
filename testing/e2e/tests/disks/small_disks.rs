//! A node on a disk that is small or full: it frees what it can, takes deletes, and can be stopped.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::os::unix::fs::symlink;
use std::time::Duration;

use futures_util::future::join_all;
use muster_e2e::cli::muster;
use muster_e2e::cluster::SOON;
use muster_e2e::disk::Disk;
use muster_e2e::figures::figure;
use muster_e2e::{Cluster, Plan, etcd, eventually};
use muster_etcd_wire::messages::{Done, PutRequest, TxnRequest};
use muster_etcd_wire::{Code, Method, Status};
use serde_json::json;

const MB: usize = 1_000_000;

/// The smallest disk that is supported (docs/operations/sizing.md).
const SMALLEST: u64 = 256 * MB as u64;

/// A node that bootstraps a cluster by itself, on an empty disk of this size.
async fn alone(size: u64) -> (Disk, Cluster) {
    alone_with(size, &[]).await
}

async fn alone_with(size: u64, args: &[&str]) -> (Disk, Cluster) {
    let disk = Disk::mount().expect("this test needs root and /dev/fuse");
    disk.fill(size);
    let mut cluster = Plan::new(1).args(args).lay();
    symlink(disk.path(), cluster.nodes[0].dir()).unwrap();
    cluster.registry.start().await;
    cluster.nodes[0].start().await;
    (disk, cluster)
}

/// The status and the text of the response. Each value is different, so that no layer can compress or merge them.
async fn put(cluster: &Cluster, key: &str, number: u64) -> (u16, String) {
    let mut state = number + 1;
    let value = std::iter::repeat_with(|| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 33) as u8
    });
    let value: Vec<u8> = value.take(MB).collect();
    let call = cluster.http.put(cluster.nodes[0].url(&format!("/{key}")), value).query("timeout", "5s");
    let response = call.within(Duration::from_secs(10)).send().await.unwrap();
    (response.status, response.text())
}

async fn delete(cluster: &Cluster, key: &str) -> u16 {
    let call = cluster.http.delete(cluster.nodes[0].url(&format!("/{key}"))).query("timeout", "5s");
    call.within(Duration::from_secs(10)).send().await.unwrap().status
}

fn value_bytes(cluster: &Cluster, directory: &str) -> u64 {
    let tree = cluster.nodes[0].dir().join(directory).join("1");
    let files = ["tables", "values"].into_iter().flat_map(|part| std::fs::read_dir(tree.join(part)).unwrap());
    files.filter_map(|file| Some(file.ok()?.metadata().ok()?.len())).sum()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_small_disk_takes_far_more_writes_than_it_holds() {
    let (_disk, mut cluster) = alone(SMALLEST).await;
    cluster.usable().await;
    let mut refused = 0;
    for number in 0..160 {
        eventually("the log is shortened and the write is taken", SOON, async || {
            let (status, text) = put(&cluster, "kv/one", number).await;
            assert!(matches!(status, 200 | 201 | 507), "{status}: {text}");
            refused += u32::from(status == 507);
            (status != 507).then_some(())
        })
        .await;
    }
    figure("507 for 160 writes of 1 MB to one key, on a disk of 256 MB", &refused.to_string());
    assert_eq!(delete(&cluster, "kv/one").await, 200);
    assert!(cluster.nodes[0].stop().await.success());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_full_disk_refuses_values_takes_deletes_and_recovers() {
    fill_and_empty("kv", "d").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_full_ring_refuses_values_takes_deletes_and_recovers() {
    fill_and_empty("d", "kv").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_purge_frees_a_disk_that_kept_versions_have_filled() {
    let (disk, mut cluster) = alone(4 * SMALLEST).await;
    cluster.usable().await;
    let url = |path: &str| cluster.nodes[0].url(path);
    let keep = |prefix: &str, versions: u32| {
        cluster.http.put(url("/versions/rules"), json!({"prefix": prefix, "versions": versions}).to_string())
    };
    cluster.http.put(url("/kv/other"), "").ok().await;
    keep("k", 100).ok().await;
    for number in 0..60 {
        assert!(matches!(put(&cluster, &format!("kv/k{}", number % 3), number).await.0, 200 | 201));
    }
    // The node first frees its log, so take that space too.
    eventually("a rule that needs space is refused", SOON, async || {
        disk.fill(48 << 20);
        let status = keep("other", 1).send().await.unwrap().status;
        keep("other", 0).send().await.unwrap();
        (status == 507).then_some(())
    })
    .await;
    keep("k", 99).ok().await;
    let full = value_bytes(&cluster, "state");
    for key in ["k0", "k1", "k2"] {
        cluster.http.post(url("/versions/purge"), &json!({"key": key})).ok().await;
    }
    let revision = cluster.status(0).await.revision;
    cluster.http.post(url("/compact"), &json!({"revision": revision})).ok().await;
    eventually("the values are freed", SOON, async || (value_bytes(&cluster, "state") < full / 2).then_some(())).await;
    eventually("a write is taken", SOON, async || (put(&cluster, "kv/k0", 0).await.0 == 200).then_some(())).await;
}

async fn fill_and_empty(space: &str, other_space: &str) {
    let (_disk, mut cluster) = alone(SMALLEST).await;
    cluster.usable().await;
    let mut taken = 0;
    let refusal = loop {
        let (status, text) = put(&cluster, &format!("{space}/{taken}"), taken).await;
        if status == 507 {
            break text;
        }
        assert!(matches!(status, 200 | 201), "{status}: {text}");
        taken += 1;
        assert!(taken < 256, "more than the disk holds");
    };
    figure("values of 1 MB that a disk of 256 MB takes", &taken.to_string());
    assert!(taken >= 30, "{taken}");
    assert!(refusal.contains("MiB are free") && refusal.contains("MiB are needed"), "{refusal}");
    let ready = cluster.http.get(cluster.nodes[0].url("/readyz")).send().await.unwrap();
    assert_eq!(ready.status, 200, "a load balancer must pass on deletes: {}", ready.text());
    assert!(cluster.nodes[0].stop().await.success());
    cluster.nodes[0].start().await;
    eventually("it leads again", SOON, async || (delete(&cluster, "kv/none").await == 200).then_some(())).await;
    for number in 0..taken {
        assert_eq!(cluster.http.get(cluster.nodes[0].url(&format!("/{space}/{number}"))).ok().await.body.len(), MB);
        assert_eq!(delete(&cluster, &format!("{space}/{number}")).await, 200, "delete {number} of {taken}");
    }
    eventually("values are taken again", 2 * SOON, async || {
        matches!(put(&cluster, &format!("{other_space}/after"), 0).await.0, 200 | 201).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_first_start_without_space_can_be_stopped() {
    let (_disk, mut cluster) = alone(50 * MB as u64).await;
    eventually("it says how much is needed", SOON, async || {
        let ready = cluster.http.get(cluster.nodes[0].url("/readyz")).send().await.ok()?;
        (ready.status == 503 && ready.text().contains("MiB are needed")).then_some(())
    })
    .await;
    assert!(cluster.nodes[0].stop().await.success());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_new_node_is_not_ready_while_its_disk_is_full() {
    let disk = Disk::mount().expect("this test needs root and /dev/fuse");
    disk.fill(75 * MB as u64);
    let mut cluster = Cluster::start(1).await;
    let new = cluster.add(&[]);
    symlink(disk.path(), cluster.nodes[new].dir()).unwrap();
    cluster.nodes[new].start().await;
    let probe = async || cluster.http.get(cluster.nodes[new].url("/readyz")).send().await.ok();
    eventually("it says why it waits", SOON, async || {
        probe().await.filter(|ready| ready.status == 503 && ready.text().contains("full"))
    })
    .await;
    disk.fill(SMALLEST);
    eventually("it is ready", SOON, async || probe().await.filter(|ready| ready.status == 200)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn deleted_values_free_their_space_while_nothing_is_written() {
    write_and_delete("kv", "state").await;
    write_and_delete("d", "ring/state").await;
}

async fn write_and_delete(space: &str, directory: &str) {
    let (_disk, mut cluster) = alone(1 << 30).await;
    cluster.usable().await;
    for number in 0..60 {
        assert!(matches!(put(&cluster, &format!("{space}/{number}"), number).await.0, 200 | 201));
    }
    for number in 0..60 {
        assert_eq!(delete(&cluster, &format!("{space}/{number}")).await, 200);
    }
    if space == "kv" {
        cluster.client().admin().compact(cluster.status(0).await.revision).await.unwrap();
    }
    // The open file of the value log stays, and the last segment of the history keeps its values.
    let left = eventually("the space is freed", 2 * SOON, async || {
        let left = value_bytes(&cluster, directory);
        (left < 15 * MB as u64).then_some(left)
    })
    .await;
    figure("bytes of tables and values after 60 MB were deleted", &left.to_string());
}

/// A transaction of a few KB that makes each replica write the values of the keys `0..count` again.
fn keep_values(count: u64) -> TxnRequest {
    let keep = |key: u64| PutRequest { key: key.to_string().into(), ignore_value: true, ..Default::default() }.into();
    TxnRequest { success: (0..count).map(keep).collect(), ..Default::default() }
}

/// Checks that deletes work, and that no node has used so much of its reserve that it stopped applying entries.
async fn assert_deletes_work(cluster: &Cluster, key: &str) {
    eventually("a delete is applied", SOON, async || (delete(cluster, key).await == 200).then_some(())).await;
    for node in &cluster.nodes {
        assert!(!node.process.has_logged("nothing is applied"), "{}", node.process.run_log());
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn short_transactions_that_copy_values_leave_room_for_deletes() {
    let disks: Vec<Disk> = (0..3).map(|_| Disk::mount().expect("this test needs root and /dev/fuse")).collect();
    let mut cluster = Plan::new(3).lay();
    for (disk, node) in disks.iter().zip(&cluster.nodes) {
        disk.fill(256 << 20);
        symlink(disk.path(), node.dir()).unwrap();
    }
    cluster.registry.start().await;
    cluster.start_all().await;
    for number in 0..128 {
        eventually("the value is written", SOON, async || {
            matches!(put(&cluster, &format!("kv/{number}"), number).await.0, 200 | 201).then_some(())
        })
        .await;
    }
    let mut clients = Vec::new();
    for node in 0..3 {
        let client = etcd::connect(cluster.endpoint(node)).await.unwrap();
        let refusal = client.call_unary::<Done>(Method::Txn, &keep_values(128)).await.unwrap_err();
        assert!(refusal.code == Code::FailedPrecondition && refusal.message.contains("ignore_value"), "{refusal}");
        clients.push(client);
    }

    // Each of these transactions is within the limit, and together they would copy 768 MB.
    let txn = keep_values(16);
    let results =
        join_all(clients.iter().cycle().take(48).map(|client| client.call_unary::<Done>(Method::Txn, &txn))).await;
    assert!(results.iter().any(Result::is_ok) && results.contains(&Err(Status::NO_SPACE)), "{results:?}");
    assert_deletes_work(&cluster, "kv/0").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn the_largest_values_leave_room_for_deletes() {
    let (disk, mut cluster) = alone_with(SMALLEST, &["--max-value-size", "16MiB"]).await;
    cluster.usable().await;
    disk.fill(90 << 20);
    let large = |key: u8| cluster.http.put(cluster.nodes[0].url(&format!("/kv/{key}")), vec![key; 16 << 20]);
    for response in join_all((0..3).map(|key| large(key).within(SOON).send())).await {
        assert_eq!(response.unwrap().status, 507);
    }
    assert_deletes_work(&cluster, "kv/0").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn short_writes_beside_large_siblings_leave_room_for_deletes() {
    let (disk, mut cluster) = alone_with(1 << 30, &["--max-value-size", "8MiB"]).await;
    cluster.usable().await;
    let add_sibling = |key: u8, length: usize| {
        let call = cluster.http.put(cluster.nodes[0].url(&format!("/d/{key}")), vec![key; length]);
        call.header("Muster-Context", "none").within(SOON)
    };
    for key in 0..16 {
        add_sibling(key, 7 * MB).ok().await;
    }
    eventually("the disk is almost full", SOON, async || {
        let before = cluster.status(0).await.disk;
        disk.fill(72 << 20);
        (!before.full && before.free_bytes <= 72 << 20).then_some(())
    })
    .await;
    // Each write of one byte stores 7 MB again, in the log and in the LSM tree.
    join_all((0..16).map(|key| add_sibling(key, 1).send())).await;
    assert_deletes_work(&cluster, "d/0").await;
}

/// Overwrites `keys` values of 1 MB through a node, and retries while the disks are full.
async fn overwrite(cluster: &Cluster, node: usize, keys: u64, round: u8) {
    for key in 0..keys {
        eventually("the write is taken", 3 * SOON, async || {
            let call = cluster.http.put(cluster.nodes[node].url(&format!("/kv/large/{key}")), vec![round; MB]);
            call.send().await.ok().filter(|response| response.is_ok())
        })
        .await;
    }
}

/// Starts three nodes with 60 MB of data, and lets one follower fall so far behind that it needs a snapshot. That
/// follower is paused, and its disk has `free` bytes left. Returns it after the leader.
async fn follower_behind(free: u64) -> (Disk, Cluster, usize, usize) {
    let disk = Disk::mount().expect("this test needs root and /dev/fuse");
    disk.fill(1 << 30);
    let mut cluster = Plan::new(3).args(&["--snapshot-every", "4MiB", "--log-keep", "4MiB"]).lay();
    let follower = 2;
    symlink(disk.path(), cluster.nodes[follower].dir()).unwrap();
    cluster.nodes[follower].process.args_mut().extend(["--priority".to_owned(), "-1".to_owned()]);
    cluster.registry.start().await;
    if cluster.start_all().await == follower {
        cluster.nodes[follower].stop().await;
        cluster.leader_among(&[0, 1]).await;
        cluster.nodes[follower].start().await;
    }
    let leader = cluster.settled().await;
    eventually("all owners have opened the ring and stored the key", SOON, async || {
        let call = cluster.http.put(cluster.nodes[leader].url("/d/ring"), "kept").query("consistency", "all");
        call.send().await.ok().filter(|response| response.is_ok())
    })
    .await;
    overwrite(&cluster, leader, 60, 1).await;
    overwrite(&cluster, leader, 60, 2).await;
    cluster.same_everywhere("large/59").await;
    // A follower that fell behind has installed a snapshot. Its old state would free space after the disk is filled.
    eventually("the follower has only one state", 6 * SOON, async || {
        let entries = std::fs::read_dir(disk.path().join("state")).unwrap().flatten();
        (entries.filter(|entry| entry.path().is_dir()).count() == 1).then_some(())
    })
    .await;
    cluster.nodes[follower].process.pause();
    disk.fill(free);
    overwrite(&cluster, leader, 60, 3).await;
    let index = async |name| cluster.nodes[leader].metric::<u64>(&cluster.http, name).await.unwrap();
    let missed = index("muster_raft_applied_index").await;
    overwrite(&cluster, leader, 60, 4).await;
    // Until then, the follower could catch up without a snapshot.
    let is_purged = async || (index("muster_raft_purged_index").await >= missed).then_some(());
    eventually("the leader has purged its log", SOON, is_purged).await;
    (disk, cluster, leader, follower)
}

/// Waits until the follower has the last values. Until then, it must never say that a key is absent.
async fn wait_until_caught_up(cluster: &Cluster, follower: usize) {
    eventually("the follower has caught up", 6 * SOON, async || {
        let read = cluster.http.get(cluster.nodes[follower].url("/kv/large/59")).send().await.ok()?;
        assert_ne!(read.status, 404);
        (read.is_ok() && read.body[0] == 4).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_follower_drops_its_history_to_make_room_for_a_snapshot() {
    // The leader's history of 180 MB does not fit even then.
    let (_disk, cluster, _, follower) = follower_behind(100 * MB as u64).await;
    cluster.nodes[follower].process.resume();
    wait_until_caught_up(&cluster, follower).await;
    assert!(cluster.nodes[follower].process.has_logged("dropping this node's history"));
}

/// Keeps the disk so full that a snapshot of 60 MB fits only in place of the follower's keys, until `is_done`.
async fn keep_almost_full(disk: &Disk, what: &str, is_done: impl Fn() -> bool) {
    eventually(what, 6 * SOON, async || {
        disk.fill(60 * MB as u64);
        is_done().then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_follower_without_room_for_a_snapshot_keeps_its_keys_and_says_what_it_needs() {
    let (disk, cluster, leader, follower) = follower_behind(60 * MB as u64).await;
    let node = &cluster.nodes[follower];
    node.process.resume();
    keep_almost_full(&disk, "a refusal", || node.process.has_logged("`muster doctor` lists the ways out")).await;
    assert_eq!(cluster.http.get(node.url("/kv/large/0")).ok().await.body.len(), MB);
    let doctor = muster(&["-e", &cluster.endpoint(leader), "doctor"]).await.out;
    assert!(doctor.contains("lacks the disk space for a snapshot") && doctor.contains("Enlarge the disk"), "{doctor}");

    disk.fill(cluster.status(follower).await.disk.snapshot_needs_bytes.unwrap() + MB as u64);
    wait_until_caught_up(&cluster, follower).await;
}
