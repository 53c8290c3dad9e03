//! Behaviour of a single node with a faulty disk. The simulated disks need root and `/dev/fuse`.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::time::Duration;

use futures_util::future::join_all;
use muster_e2e::cluster::SOON;
use muster_e2e::disk::{Disk, Faults};
use muster_e2e::figures::figure;
use muster_e2e::{Cluster, Plan, until};
use serde_json::{Value, json};

/// Starts a single node on a simulated disk. The disk comes first in the
/// tuple, because it must outlive the process.
async fn alone() -> (Disk, Cluster) {
    let disk = Disk::mount().expect("this test needs root and /dev/fuse");
    let mut cluster = Plan::new(1).lay();
    std::os::unix::fs::symlink(disk.path(), cluster.nodes[0].dir()).unwrap();
    cluster.registry.start().await;
    cluster.nodes[0].start().await;
    cluster.usable().await;
    // Wait until the node has recorded on its disk that the bootstrap is complete. Otherwise it could not restart with
    // a full disk.
    let bootstrapped = until(SOON, async || {
        let response = cluster.http.get(cluster.nodes[0].url("/readyz")).within(Duration::from_secs(5)).send().await;
        response.ok().filter(|response| response.status == 200)
    });
    assert!(bootstrapped.await.is_some(), "the node is not ready");
    (disk, cluster)
}

/// Writes a key. Returns the status, or 0 without a response.
async fn put(cluster: &Cluster, key: &str, value: &str) -> u16 {
    let call = cluster.http.put(cluster.nodes[0].url(&format!("/kv/{key}")), value.to_owned()).query("timeout", "1s");
    call.within(Duration::from_secs(5)).send().await.map_or(0, |response| response.status)
}

fn is_taken(status: u16) -> bool {
    matches!(status, 200 | 201)
}

async fn get(cluster: &Cluster, key: &str) -> Option<String> {
    let response = cluster.http.get(cluster.nodes[0].url(&format!("/kv/{key}"))).within(Duration::from_secs(5)).send();
    response.await.ok().filter(|response| response.status == 200).map(|response| response.text())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_node_with_a_full_disk_refuses_writes_and_serves_reads() {
    let (disk, mut cluster) = alone().await;
    let process = cluster.nodes[0].process.pid();
    assert_eq!(put(&cluster, "before", "kept").await, 201);
    // The log has room in its segment, so writes succeed until the node next measures the free space.
    disk.fill(0);
    let refused = until(SOON, async || (put(&cluster, "meanwhile", "?").await == 507).then_some(())).await;
    assert_eq!(refused, Some(()), "writes are refused");
    assert_eq!(get(&cluster, "before").await.as_deref(), Some("kept"), "reads still work");
    disk.empty();
    let taken = until(SOON, async || is_taken(put(&cluster, "after", "new").await).then_some(())).await;
    assert_eq!(taken, Some(()), "writes are accepted again");
    assert_eq!(get(&cluster, "before").await.as_deref(), Some("kept"));
    assert!(cluster.nodes[0].is_running());
    assert_eq!(cluster.nodes[0].process.pid(), process, "the node recovers without a restart");
}

/// Another program can take the last bytes between two measurements.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_value_that_does_not_fit_causes_no_corruption() {
    let (disk, mut cluster) = alone().await;
    let process = cluster.nodes[0].process.pid();
    let long = "x".repeat(900_000);
    let failed = until(2 * SOON, async || {
        for n in 0..3 {
            until(SOON, async || is_taken(put(&cluster, &format!("long/{n}"), &long).await).then_some(())).await?;
        }
        disk.fill(0);
        // The log has space in its segment, and the node has not measured the disk yet.
        put(&cluster, "long/3", &long).await;
        let stopped =
            async || cluster.nodes[0].process.has_logged("nothing is applied until there is space").then_some(());
        let failed = until(Duration::from_secs(1), stopped).await;
        if failed.is_none() {
            disk.empty();
        }
        failed
    });
    assert_eq!(failed.await, Some(()), "the LSM tree did not try to write to the full disk: {:?}", disk.fault_counts());
    let full = until(SOON, async || cluster.nodes[0].status(&cluster.http).await.filter(|status| status.disk.full));
    assert!(full.await.is_some(), "the node reports a full disk");
    assert_eq!(put(&cluster, "meanwhile", "?").await, 507);
    assert_eq!(get(&cluster, "long/2").await.as_ref(), Some(&long), "reads still work");
    // In practice, space does not become free any sooner.
    tokio::time::sleep(Duration::from_secs(1)).await;
    disk.empty();
    let taken = until(SOON, async || is_taken(put(&cluster, "after", "new").await).then_some(())).await;
    assert_eq!(taken, Some(()), "writes are accepted again");
    assert_eq!(get(&cluster, "long/2").await.as_ref(), Some(&long));
    assert!(cluster.nodes[0].is_running());
    assert_eq!(cluster.nodes[0].process.pid(), process, "the node recovers without a restart");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_node_started_with_a_full_disk_waits_for_space() {
    let (disk, mut cluster) = alone().await;
    assert_eq!(put(&cluster, "before", "kept").await, 201);
    cluster.nodes[0].kill();
    disk.fill(0);
    cluster.nodes[0].spawn();
    let process = cluster.nodes[0].process.pid();
    // The latest entries are only in its log. To apply them again can need space.
    let waits = until(SOON, async || {
        assert!(cluster.nodes[0].is_running(), "the node ended");
        cluster.nodes[0].process.has_logged("nothing is applied").then_some(())
    });
    assert_eq!(waits.await, Some(()), "the log says that the node waits for space");
    disk.empty();
    cluster.nodes[0].ready().await;
    cluster.usable().await;
    assert_eq!(get(&cluster, "before").await.as_deref(), Some("kept"));
    assert_eq!(cluster.nodes[0].process.pid(), process, "the node recovers without a restart");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_stopped_node_restarted_with_a_full_disk_serves_reads() {
    let (disk, mut cluster) = alone().await;
    let taken = until(SOON, async || is_taken(put(&cluster, "before", "kept").await).then_some(())).await;
    assert_eq!(taken, Some(()));
    assert!(cluster.nodes[0].stop().await.success());
    disk.fill(0);
    cluster.nodes[0].start().await;
    let read = until(SOON, async || get(&cluster, "before?consistency=local").await);
    assert_eq!(read.await.as_deref(), Some("kept"));
    disk.empty();
    let taken = until(SOON, async || is_taken(put(&cluster, "after", "new").await).then_some(())).await;
    assert_eq!(taken, Some(()), "writes are accepted again");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_bootstrap_node_with_a_full_disk_waits_for_space() {
    let disk = Disk::mount().expect("this test needs root and /dev/fuse");
    let mut cluster = Plan::new(1).lay();
    std::os::unix::fs::symlink(disk.path(), cluster.nodes[0].dir()).unwrap();
    // The registry is not running yet, so the node waits for it while the test fills the disk.
    cluster.nodes[0].start().await;
    let asks = until(SOON, async || {
        let state = cluster.http.get(cluster.nodes[0].url("/cluster/state")).send().await.ok()?;
        (state.is_ok() && cluster.nodes[0].process.has_logged("is not responding yet")).then_some(())
    });
    assert_eq!(asks.await, Some(()), "the node runs and waits for the registry");
    disk.fill(0);
    cluster.registry.start().await;
    let waits = until(SOON, async || {
        assert!(cluster.nodes[0].is_running(), "the node ended");
        cluster.nodes[0].process.has_logged("the bootstrap is waiting for free disk space").then_some(())
    });
    assert_eq!(waits.await, Some(()), "the log says that the node waits for space");
    let told = until(SOON, async || {
        let reason = cluster.nodes[0].status(&cluster.http).await?.no_leader_reason?;
        reason.contains("the disk is full").then_some(())
    });
    assert_eq!(told.await, Some(()), "the status says why there is no leader");
    disk.empty();
    cluster.usable().await;
    let ready = until(SOON, async || {
        let response = cluster.http.get(cluster.nodes[0].url("/readyz")).within(Duration::from_secs(5)).send().await;
        response.ok().filter(|response| response.status == 200)
    });
    assert!(ready.await.is_some(), "the node is ready");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn reads_that_wait_for_the_disk_hold_up_no_others() {
    let (disk, mut cluster) = alone().await;
    // Values of this size do not share a block of the table.
    for key in ["cached", "stored"] {
        assert_eq!(put(&cluster, key, &key.repeat(2_000)).await, 201);
    }
    // After a restart, only the table has the keys.
    cluster.nodes[0].stop().await;
    cluster.nodes[0].start().await;
    assert!(until(SOON, async || get(&cluster, "cached").await).await.is_some());
    disk.faults(|faults| faults.stalled = true);
    // So many connections reach every HTTP worker, and take every thread for reads.
    let reads = ["/kv/stored", "/kv?prefix=s"].repeat(32).into_iter().map(async |path| {
        let read = cluster.http.get(cluster.nodes[0].url(path)).query("timeout", "1s");
        read.within(Duration::from_secs(10)).send().await.map(|response| response.error().message).ok()
    });
    let errors = join_all(reads).await;
    let cached = get(&cluster, "cached").await;
    disk.faults(|faults| faults.stalled = false);
    let names_the_disk = |error: &Option<String>| error.as_ref().is_some_and(|text| text.contains("disk"));
    assert!(errors.iter().all(names_the_disk), "{errors:?}");
    assert!(cached.is_some(), "the node answers from memory");
    assert_eq!(get(&cluster, "stored").await, Some("stored".repeat(2_000)));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_node_reports_a_stalled_disk_and_recovers() {
    let (disk, mut cluster) = alone().await;
    let metric =
        async |cluster: &Cluster| cluster.nodes[0].metric::<f64>(&cluster.http, "muster_disk_stalled_seconds").await;
    assert_eq!(metric(&cluster).await, Some(0.0));
    disk.faults(|faults| faults.stalled = true);
    let said = until(SOON, async || {
        let ready =
            cluster.http.get(cluster.nodes[0].url("/readyz")).within(Duration::from_secs(5)).send().await.ok()?;
        (ready.status == 503 && ready.text().contains("the disk has not responded for")).then_some(())
    });
    let said = said.await;
    let seconds = metric(&cluster).await;
    let status = cluster.nodes[0].status(&cluster.http).await;
    disk.faults(|faults| faults.stalled = false);
    assert_eq!(said, Some(()), "/readyz says so");
    assert!(seconds.is_some_and(|seconds| seconds >= 1.0), "{seconds:?}");
    assert!(
        status.is_some_and(|status| status.disk.stalled_ms.is_some_and(|ms| ms >= 1_000)),
        "the status reports the stalled disk"
    );
    cluster.usable().await;
    let well = until(SOON, async || {
        let ready =
            cluster.http.get(cluster.nodes[0].url("/readyz")).within(Duration::from_secs(5)).send().await.ok()?;
        (ready.status == 200 && metric(&cluster).await == Some(0.0)).then_some(())
    });
    assert_eq!(well.await, Some(()), "the node is ready again");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, and counts writes per time"]
async fn requests_keep_the_canary_awake_and_probes_do_not() {
    let (_disk, cluster) = alone().await;
    let node = &cluster.nodes[0];
    let canary_writes = || u64::from_le_bytes(std::fs::read(node.dir().join("canary")).unwrap().try_into().unwrap());
    let count_writes_while_polling = async |path| {
        let before = canary_writes();
        for _ in 0..40 {
            cluster.http.get(node.url(path)).send().await.unwrap();
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        canary_writes() - before
    };
    let busy = count_writes_while_polling("/kv/absent").await;
    count_writes_while_polling("/metrics").await;
    let idle = count_writes_while_polling("/readyz").await;
    assert!(busy >= 10 && idle <= 1, "{busy} writes with requests, and {idle} with probes");
}

/// The node with that disk gets no request, so its canary would not notice the stall in time.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn safe_to_stop_notices_that_the_disk_of_an_idle_node_has_just_stalled() {
    let stalling = Disk::mount().expect("this test needs root and /dev/fuse");
    let mut cluster = Plan::new(3).lay();
    std::os::unix::fs::symlink(stalling.path(), cluster.nodes[2].dir()).unwrap();
    cluster.registry.start().await;
    cluster.start_all().await;
    let asked = cluster.nodes[0].url("/cluster/safe-to-stop");
    let is_safe = async || cluster.http.get(&asked).within(SOON).ok().await.json::<Value>()["ok"] == true;
    assert!(until(SOON, async || is_safe().await.then_some(())).await.is_some());
    tokio::time::sleep(Duration::from_secs(2)).await;
    stalling.faults(|faults| faults.stalled = true);
    let was_safe = is_safe().await;
    stalling.faults(|faults| faults.stalled = false);
    assert!(!was_safe);
}

/// The ring's files open during this request. That takes longer than the age of its first attempt.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_write_that_is_repeated_while_the_ring_opens_succeeds() {
    let (disk, cluster) = alone().await;
    // The node must be older than the first attempt.
    tokio::time::sleep(Duration::from_millis(200)).await;
    disk.faults(|faults| faults.slow = Duration::from_millis(20));
    let write = cluster.http.put(cluster.nodes[0].url("/d/colour"), "red").header("idempotency-key", "first");
    write.query("sent_before", "100ms").query("timeout", "10s").within(SOON).ok().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn requests_to_the_ring_end_while_the_disk_hangs() {
    let (disk, cluster) = alone().await;
    let url = |path: &str| cluster.nodes[0].url(path);
    // These values are too long for the cache, and the later ones push the first one into a table.
    for number in 0..12 {
        cluster.http.put(url(&format!("/d/{number}")), vec![b'x'; 1 << 20]).query("timeout", "20s").ok().await;
    }
    disk.faults(|faults| faults.stalled = true);
    let read = cluster.http.get(url("/d/0")).query("timeout", "300ms").within(SOON).send().await;
    let metric = cluster.nodes[0].metric::<f64>(&cluster.http, "muster_disk_stalled_seconds").await;
    disk.faults(|faults| faults.stalled = false);
    assert_eq!(read.expect("the worker is not blocked").status, 503);
    assert!(metric.is_some(), "/metrics responds");
    cluster.http.get(url("/d/0")).ok().await;
}

/// A vote needs two syncs, which take longer here than a normal campaign. (A disk that needed a second per sync would
/// count as stalled.)
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_single_node_with_a_slow_disk_leads_after_a_restart() {
    let (disk, mut cluster) = alone().await;
    assert!(cluster.nodes[0].stop().await.success());
    disk.faults(|faults| faults.slow = Duration::from_millis(500));
    cluster.nodes[0].start().await;
    let taken = until(SOON, async || is_taken(put(&cluster, "after", "taken").await).then_some(()));
    assert_eq!(taken.await, Some(()), "the node does not lead");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_registrys_record_survives_a_power_failure() {
    let disk = Disk::mount().expect("this test needs root and /dev/fuse");
    let mut cluster = Plan::new(1).lay();
    let data_dir = disk.path().join("fresh").join("registry");
    let at = cluster.registry.process.args_mut().iter().position(|arg| arg == "--data-dir").unwrap();
    cluster.registry.process.args_mut()[at + 1] = data_dir.display().to_string();
    cluster.registry.start().await;
    cluster.nodes[0].start().await;
    cluster.usable().await;
    let before = cluster.http.get(format!("{}/clusters", cluster.registry.url())).ok().await.text();
    cluster.nodes[0].kill();
    cluster.registry.process.kill();
    disk.power_off(None);
    assert!(
        data_dir.join("foundings").exists(),
        "the directory with a confirmed record is missing: {:?}",
        disk.files()
    );
    cluster.registry.start().await;
    let clusters: Value = cluster.http.get(format!("{}/clusters", cluster.registry.url())).ok().await.json();
    let before: Value = serde_json::from_str(&before).unwrap();
    assert_eq!(clusters["clusters"][0]["cluster_id"], before["clusters"][0]["cluster_id"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_failed_sync_stops_the_node_without_data_loss() {
    let (disk, mut cluster) = alone().await;
    assert_eq!(put(&cluster, "before", "kept").await, 201);
    // The current segment. The next one, which is prepared in advance, is empty and could simply be created again.
    disk.faults(|faults| faults.sync_fails_once = Some("log/0000000001.seg"));
    assert_ne!(put(&cluster, "lost", "?").await, 201, "not acknowledged");
    let status = cluster.nodes[0].process.wait(SOON).await;
    assert_eq!((status.code(), disk.fault_counts().failed_syncs), (Some(1), 1));
    assert!(cluster.nodes[0].process.has_logged("the log failed"), "it says why");
    cluster.nodes[0].start().await;
    cluster.usable().await;
    assert_eq!(get(&cluster, "before").await.as_deref(), Some("kept"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_failed_sync_of_the_ring_stops_the_node() {
    let (disk, mut cluster) = alone().await;
    let url = cluster.nodes[0].url("/d/key");
    cluster.http.put(&url, "kept").ok().await;
    disk.faults(|faults| faults.sync_fails_once = Some("ring/log/0000000001.seg"));
    let response = cluster.http.put(&url, "?").query("timeout", "1s").send().await;
    assert!(!response.is_ok_and(|response| is_taken(response.status)), "not acknowledged");
    let status = cluster.nodes[0].process.wait(SOON).await;
    assert_eq!((status.code(), disk.fault_counts().failed_syncs), (Some(1), 1));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn acknowledged_writes_survive_a_power_failure() {
    let (disk, mut cluster) = alone().await;
    for lies in [false, true] {
        disk.faults(|faults| *faults = Faults { lies, ..Faults::default() });
        let key = format!("lies-{lies}");
        assert_eq!(put(&cluster, &key, "acked").await, 201);
        cluster.nodes[0].kill();
        disk.power_off(None);
        cluster.nodes[0].start().await;
        cluster.usable().await;
        assert_eq!(get(&cluster, &key).await.is_some(), !lies, "disk ignores syncs: {lies}");
    }
    assert!(disk.fault_counts().lies > 0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_follower_with_a_stalled_disk_limits_its_memory() {
    const HALF_A_MIB: usize = 512 << 10;
    let disk = Disk::mount().expect("this test needs root and /dev/fuse");
    let mut cluster = Plan::new(3).lay();
    std::os::unix::fs::symlink(disk.path(), cluster.nodes[2].dir()).unwrap();
    cluster.registry.start().await;
    cluster.start_all().await;
    if cluster.settled().await == 2 {
        cluster.http.post(cluster.nodes[0].url("/cluster/leader/transfer"), &json!({})).ok().await;
        assert_ne!(cluster.settled().await, 2);
    }
    let before = cluster.nodes[2].process.resident_bytes();
    disk.faults(|faults| faults.stalled = true);
    // More than a node queues for its disk, and less than the leader needs to purge its log.
    let writers: Vec<_> = (0..8)
        .map(|writer| {
            let http = cluster.http.clone();
            let url = cluster.nodes[0].url(&format!("/kv/long/{writer}-"));
            tokio::spawn(async move {
                for n in 0..24 {
                    http.put(format!("{url}{n}"), vec![b'x'; HALF_A_MIB]).ok().await;
                }
            })
        })
        .collect();
    for writer in writers {
        writer.await.unwrap();
    }
    let mut most = 0;
    for _ in 0..150 {
        most = most.max(cluster.nodes[2].process.resident_bytes());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert!(disk.fault_counts().stalled > 0, "no call waited for the disk");
    disk.faults(|faults| faults.stalled = false);
    let mib = |bytes: u64| bytes >> 20;
    figure(
        "memory of a follower with a disk stalled for 15 s, 96 MiB written",
        &format!("{} MiB before, {} MiB at most", mib(before), mib(most)),
    );
    assert!(mib(most) < mib(before) + 384, "{} MiB, {} MiB before", mib(most), mib(before));
    cluster.settled().await;
    // The follower must write and apply all entries before it can answer this linearizable read.
    let caught_up = cluster.http.get(cluster.nodes[2].url("/kv/none")).query("consistency", "linearizable");
    caught_up.query("timeout", "30s").within(2 * SOON).expect(404).await;
    let all = cluster.everything(2, "long/").await;
    assert_eq!(all.len(), 8 * 24);
}

/// The LSM tree flushes on a separate thread. If that thread fails, the node must not wait for it for ever.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_table_that_cannot_be_synced_stops_the_node() {
    a_failed_sync_stops_the_node("tables").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn values_that_cannot_be_synced_stop_the_node() {
    a_failed_sync_stops_the_node("values").await;
}

async fn a_failed_sync_stops_the_node(directory: &'static str) {
    let (disk, mut cluster) = alone().await;
    let long = "x".repeat(100_000);
    for n in 0..12 {
        assert_eq!(put(&cluster, &format!("long/{n}"), &long).await, 201);
    }
    disk.faults(|faults| faults.sync_fails_once = Some(directory));
    put(&cluster, "last", &long).await;
    // The LSM tree writes its memory to a table when it is idle, and also under load.
    let ended = until(2 * SOON, async || {
        if disk.fault_counts().failed_syncs > 0 {
            put(&cluster, "after", "new").await;
        }
        (!cluster.nodes[0].is_running()).then_some(())
    });
    assert_eq!(ended.await, Some(()), "the node keeps running: {:?}", disk.fault_counts());
    let log = cluster.nodes[0].process.run_log();
    assert!(log.contains("the state engine failed"), "{log}");
    cluster.nodes[0].start().await;
    cluster.usable().await;
    assert_eq!(cluster.everything(0, "long/").await.len(), 12);
}
