//! Real nodes find corruption, and heal it without a person.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use muster_e2e::cli::{CommandOutput, muster};
use muster_e2e::cluster::SOON;
use muster_e2e::disk::Disk;
use muster_e2e::wait::until;
use muster_e2e::{Cluster, Plan, eventually};
use serde_json::json;

/// The caches do not keep a value of this size, so every read of it goes to the disk.
pub(crate) const LARGE: usize = 1 << 20;
pub(crate) const VALUE_FILE: &str = "state/1/values/00000000000000000000";
const RING_VALUE_FILE: &str = "ring/state/1/values/00000000000000000000";

#[derive(Debug, Clone, Copy)]
enum Fault {
    FlippedBit,
    Truncated,
    Deleted,
}

impl Fault {
    fn strike(self, path: &Path) {
        // Aim at the middle of the data. A log segment is mostly zeros.
        let bytes = fs::read(path).unwrap();
        let used = Vec::from_iter((0..bytes.len()).filter(|at| bytes[*at] != 0));
        let middle = used[used.len() / 2];
        match self {
            Self::FlippedBit => xor(path, middle, &[1]),
            Self::Truncated => File::options().write(true).open(path).unwrap().set_len(middle as u64).unwrap(),
            Self::Deleted => fs::remove_file(path).unwrap(),
        }
    }
}

pub(crate) fn xor(path: &Path, offset: usize, mask: &[u8]) {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let mut bytes = vec![0; mask.len()];
    file.read_exact_at(&mut bytes, offset as u64).unwrap();
    let changed = Vec::from_iter(bytes.iter().zip(mask).map(|(byte, mask)| byte ^ mask));
    file.write_all_at(&changed, offset as u64).unwrap();
}

/// All files below `dir`, sorted.
pub(crate) fn files(dir: &Path) -> Vec<PathBuf> {
    let mut entries = Vec::from_iter(fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()));
    entries.sort();
    entries.into_iter().flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

/// The first file of a node whose relative path starts with `prefix`.
pub(crate) fn file(cluster: &Cluster, node: usize, prefix: &str) -> PathBuf {
    let dir = cluster.nodes[node].dir();
    let matches = |path: &PathBuf| path.strip_prefix(dir).unwrap().to_str().unwrap().starts_with(prefix);
    files(dir).into_iter().find(matches).unwrap_or_else(|| panic!("no file {prefix}"))
}

/// The file that names the list of tables of `/kv`. Only a rebuild can repair it.
fn table_list_pointer(cluster: &Cluster, node: usize) -> PathBuf {
    let state = cluster.nodes[node].dir().join("state");
    state.join(fs::read_to_string(state.join("current")).unwrap().trim()).join("current")
}

pub(crate) fn has_quarantine(cluster: &Cluster, node: usize) -> bool {
    let mut entries = fs::read_dir(cluster.nodes[node].dir()).unwrap();
    entries.any(|entry| entry.unwrap().file_name().to_str().unwrap().starts_with("set-aside"))
}

pub(crate) async fn run(cluster: &Cluster, command: &str) -> CommandOutput {
    let registry = cluster.registry.url();
    muster(&Vec::from_iter(["-r", &registry, "--timeout", "50s"].into_iter().chain(command.split(' ')))).await
}

pub(crate) async fn wait_for_log(cluster: &Cluster, node: usize, text: &str) {
    eventually(text, 3 * SOON, async || cluster.nodes[node].process.has_logged(text).then_some(())).await;
}

/// Starts a cluster with the large values 0, 1 and 2 in both keyspaces.
async fn filled(nodes: usize) -> Cluster {
    let cluster = Cluster::start(nodes).await;
    fill(&cluster).await;
    cluster
}

pub(crate) async fn fill(cluster: &Cluster) {
    run(cluster, "ring put small value").await.exits(0);
    if cluster.nodes.len() > 1 {
        run(cluster, "wait safe-to-stop").await.exits(0);
    }
    for number in 0..3 {
        for path in [format!("/kv/{number}"), format!("/d/{number}?consistency=all")] {
            cluster.http.put(cluster.nodes[0].url(&path), vec![number + 1; LARGE]).query("timeout", "20s").ok().await;
        }
    }
    assert_has_all_data(cluster).await;
}

pub(crate) async fn assert_has_all_data(cluster: &Cluster) {
    for node in &cluster.nodes {
        for number in 0..3 {
            for path in [format!("/kv/{number}?consistency=linearizable"), format!("/d/{number}?consistency=all")] {
                let read = cluster.http.get(node.url(&path)).query("timeout", "20s").ok().await;
                assert!(read.body == vec![number + 1; LARGE], "{path}");
            }
        }
    }
}

/// Corrupts a different value on each of three nodes, in both keyspaces.
fn flip_three_bits(cluster: &Cluster) {
    for (number, node) in cluster.nodes.iter().enumerate() {
        for file in [VALUE_FILE, RING_VALUE_FILE] {
            xor(&node.dir().join(file), number * LARGE + LARGE / 2, &[1]);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_check_repairs_a_flipped_bit_on_each_node_by_transferring_only_those_values() {
    let cluster = filled(3).await;
    let intact = fs::read(cluster.nodes[0].dir().join(VALUE_FILE)).unwrap();
    flip_three_bits(&cluster);
    let report = run(&cluster, "cluster check").await.exits(0).out;
    for node in &cluster.nodes {
        let name = node.name();
        assert!(report.contains(&format!("{name} repaired {VALUE_FILE} (1 value, {LARGE} bytes)")), "{report}");
        assert!(report.contains(&format!("{name} repaired {RING_VALUE_FILE} (1 value, ")), "{report}");
        assert!(fs::read(node.dir().join(VALUE_FILE)).unwrap() == intact);
    }
    assert_eq!(run(&cluster, "cluster check").await.exits(0).out, "n1 is intact\nn2 is intact\nn3 is intact\n");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn reads_backups_and_scheduled_scrubs_trigger_the_repair() {
    let cluster = filled(3).await;
    flip_three_bits(&cluster);
    assert_has_all_data(&cluster).await;

    flip_three_bits(&cluster);
    run(&cluster, &format!("backup {}", cluster.directory("backup").display())).await.exits(0);

    run(&cluster, "cluster config check-interval 1s").await.exits(0);
    for node in 0..3 {
        eventually("a scheduled scrub and comparison", SOON, async || {
            let integrity = cluster.status(node).await.integrity;
            let repaired: u64 = integrity.repairs.iter().map(|repair| repair.values).sum();
            if repaired == 4 { integrity.scrub_age_ms.and(integrity.comparison_age_ms) } else { None }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_snapshot_triggers_the_repair() {
    let mut cluster = Plan::new(3).args(&["--snapshot-every", "1MiB", "--log-keep", "1MiB"]).start().await;
    for number in 0..50 {
        cluster.http.put(cluster.nodes[0].url(&format!("/kv/{number}")), vec![number; LARGE]).ok().await;
    }
    cluster.same_everywhere("49").await;
    for (number, node) in cluster.nodes.iter().enumerate() {
        xor(&node.dir().join(VALUE_FILE), number * LARGE + LARGE / 2, &[1]);
    }
    let new = cluster.add(&[]);
    cluster.nodes[new].start().await;
    run(&cluster, "wait voters=4").await.exits(0);
    assert!(cluster.nodes.iter().any(|node| node.process.has_logged("this node repaired")));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_corrupt_ring_record_that_has_missed_a_write_is_replaced() {
    let mut cluster = filled(3).await;
    // A table must refer to the record. Otherwise the restart would restore it from the ring's log.
    wait_for_ring_table(&cluster, 2).await;
    cluster.nodes[2].stop().await;
    xor(&cluster.nodes[2].dir().join(RING_VALUE_FILE), LARGE / 2, &[1]);
    run(&cluster, "ring put 0 newer").await.exits(0);
    cluster.start_all().await;
    run(&cluster, "cluster check").await.exits(0);
    assert!(cluster.nodes[2].process.has_logged(&format!("repaired {RING_VALUE_FILE}")));
    assert_eq!(cluster.http.get(cluster.nodes[2].url("/d/0?consistency=all")).ok().await.text(), "newer");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn small_writes_do_not_inflate_a_scrub() {
    let cluster = filled(1).await;
    for _ in 0..400 {
        cluster.http.put(cluster.nodes[0].url("/kv/small"), "value").ok().await;
    }
    run(&cluster, "cluster check").await.exits(0);
    assert!((12..20).any(|mib| cluster.nodes[0].process.has_logged(&format!("scrubbed {mib} MiB"))));
}

async fn wait_for_ring_table(cluster: &Cluster, node: usize) {
    let tables = cluster.nodes[node].dir().join("ring/state/1/tables");
    eventually("an idle flush", SOON, async || files(&tables).pop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn keys_without_an_intact_copy_are_named_until_they_are_written_or_deleted() {
    for nodes in [1, 3] {
        let cluster = filled(nodes).await;
        for node in &cluster.nodes {
            for file in [VALUE_FILE, RING_VALUE_FILE] {
                xor(&node.dir().join(file), LARGE / 2, &[1]);
                xor(&node.dir().join(file), LARGE + LARGE / 2, &[1]);
            }
        }
        let report = run(&cluster, "cluster check").await.exits(1).out;
        for key in ["/kv/0", "/kv/1", "/d/0", "/d/1"] {
            assert_eq!(report.matches(&format!("no intact copy of {key}\n")).count(), nodes, "{report}");
        }
        assert!(run(&cluster, "doctor").await.exits(1).out.contains("no intact copy of 4 keys"));
        // Applying this transaction would stop the nodes.
        let txn = json!({"if": [{"key": "0", "text": "x".repeat(LARGE)}], "then": [{"delete": {"key": "2"}}]});
        cluster.http.post(cluster.nodes[0].url("/txn"), &txn).expect(500).await;
        for command in ["get 2", "ring get 2", "put 0 new", "ring put 0 new", "del 1", "ring del 1", "cluster check"] {
            run(&cluster, command).await.exits(0);
        }
        assert!(!has_quarantine(&cluster, 0));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_single_node_names_the_keys_in_a_corrupt_table_and_serves_the_rest() {
    let mut cluster = Cluster::start(1).await;
    for number in 100..900 {
        let value = String::from_iter((0..20).map(|_| uuid::Uuid::new_v4().to_string()));
        cluster.http.put(cluster.nodes[0].url(&format!("/kv/{number}")), value).ok().await;
    }
    cluster.nodes[0].stop().await;
    let tables = files(&cluster.nodes[0].dir().join("state/1/tables"));
    Fault::FlippedBit.strike(tables.iter().max_by_key(|table| table.metadata().unwrap().len()).unwrap());
    cluster.nodes[0].start().await;

    let report = run(&cluster, "cluster check").await.exits(1).out;
    let (_, range) = report.split_once("n1 cannot read the keys from /kv/").expect(&report);
    let (first, last) = range.lines().next().unwrap().split_once(" to /kv/").unwrap();
    let unreadable = first.parse::<u32>().unwrap() + 1..last.parse().unwrap();
    assert!((1..100).contains(&unreadable.len()), "{report}");
    for number in 100..900 {
        let status = if unreadable.contains(&number) { 500 } else { 200 };
        cluster.http.get(cluster.nodes[0].url(&format!("/kv/{number}"))).expect(status).await;
    }
    run(&cluster, "put other value").await.exits(0);
}

/// Strikes each kind of file of one node. Each kind gets one fault, or all three with `MUSTER_E2E_EVERY`.
async fn heals_after_a_fault_in(kinds: &[&str], is_stopped: bool) {
    let faults = [Fault::FlippedBit, Fault::Truncated, Fault::Deleted];
    let faults_per_kind = if std::env::var_os("MUSTER_E2E_EVERY").is_some() { 3 } else { 1 };
    let mut cases = Vec::new();
    for (number, kind) in kinds.iter().enumerate() {
        cases.extend((0..faults_per_kind).map(|turn| (*kind, faults[(number + turn + usize::from(is_stopped)) % 3])));
    }
    // A node may rebuild itself only once a day, so each cluster serves for three cases.
    for cases in cases.chunks(3) {
        let mut cluster = filled(3).await;
        for (victim, (kind, fault)) in cases.iter().enumerate() {
            eprintln!("{kind}: {fault:?}");
            wait_for_ring_table(&cluster, victim).await;
            // Stopping flushes the state, so that all kinds of files exist.
            cluster.nodes[victim].stop().await;
            if is_stopped {
                fault.strike(&file(&cluster, victim, kind));
            }
            cluster.nodes[victim].start().await;
            if !is_stopped {
                run(&cluster, "cluster check").await.exits(0);
                fault.strike(&file(&cluster, victim, kind));
            }
            eventually("the check passes", 3 * SOON, async || {
                run(&cluster, "cluster check").await.status.filter(|it| *it == 0)
            })
            .await;
            run(&cluster, "wait safe-to-stop").await.exits(0);
            assert_has_all_data(&cluster).await;

            cluster.nodes[victim].stop().await;
            run(&cluster, &format!("cluster check --data-dir {}", cluster.nodes[victim].dir().display()))
                .await
                .exits(0);
            cluster.start_all().await;
        }
    }
}

const KV_FILES: [&str; 9] = [
    "state/1/tables/",
    "state/1/values/",
    "state/1/history/",
    "format",
    "log/0",
    "log/control",
    "identity.json",
    "state/current",
    "state/1/current",
];
const RING_FILES: [&str; 6] = [
    "ring/state/1/tables/",
    "ring/log/0",
    "ring/state/1/values/",
    "ring/member.json",
    "ring/log/control",
    "ring/state/1/current",
];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_running_node_heals_any_file_of_kv() {
    heals_after_a_fault_in(&KV_FILES, false).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_starting_node_heals_any_file_of_kv() {
    heals_after_a_fault_in(&KV_FILES, true).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_running_node_heals_any_file_of_the_ring() {
    heals_after_a_fault_in(&RING_FILES, false).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_starting_node_heals_any_file_of_the_ring() {
    heals_after_a_fault_in(&RING_FILES, true).await;
}

/// Changes a recent value on the first node in a way that no checksum reveals.
pub(crate) async fn alter_without_changing_checksum(cluster: &mut Cluster, value: &[u8]) {
    /// Adding the generator polynomial of CRC-32 to a message leaves its checksum unchanged.
    const CRC_POLYNOMIAL: [u8; 5] = [0x41, 0x06, 0x71, 0xdb, 0x01];
    // After a start, a node compares its log with the leader's from its saved commit index on. That index lags behind.
    for number in 0..3 {
        run(cluster, &format!("put later {number}")).await.exits(0);
        cluster.same_everywhere("later").await;
    }
    // The node loses its memtable, and applies the altered log entry when it starts again.
    cluster.nodes[0].kill();
    let segment = file(cluster, 0, "log/0");
    let offset = fs::read(&segment).unwrap().windows(value.len()).position(|bytes| bytes == value).unwrap();
    xor(&segment, offset, &CRC_POLYNOMIAL);
    cluster.start_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_leader_with_a_wrong_row_is_rebuilt_once_a_majority_proves_it() {
    let mut cluster = Cluster::start(3).await;
    for command in ["put a 1", "put b original", "put c 3"] {
        run(&cluster, command).await.exits(0);
    }
    let expected = cluster.same_everywhere("b").await;
    alter_without_changing_checksum(&mut cluster, b"original").await;
    assert_ne!(cluster.everything(0, "b").await, expected);
    run(&cluster, "cluster transfer-leader n1").await.exits(0);

    cluster.nodes[2].stop().await;
    let report = run(&cluster, "cluster check").await.exits(1).out;
    assert!(report.contains("n1 differs from n2 in the keys from `b` up to `c`"), "{report}");
    assert!(report.contains("no majority agrees") && !has_quarantine(&cluster, 0), "{report}");

    cluster.nodes[2].start().await;
    eventually("n3 is back", SOON, async || cluster.status(2).await.leader).await;
    let report = run(&cluster, "cluster check").await.exits(0).out;
    assert!(report.contains("n1 quarantined its data"), "{report}");
    assert_eq!([0, 1, 2].map(|node| has_quarantine(&cluster, node)), [true, false, false]);
    assert_eq!(cluster.same_everywhere("b").await, expected);
    assert!(run(&cluster, "doctor").await.out.contains("MiB of quarantined data"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and /dev/fuse"]
async fn a_rebuild_waits_for_each_of_its_conditions() {
    let disk = Disk::mount().expect("this test needs root and /dev/fuse");
    let mut cluster = Plan::new(3).lay();
    symlink(disk.path(), cluster.nodes[0].dir()).unwrap();
    cluster.registry.start().await;
    cluster.start_all().await;
    let is_refused = async |cluster: &Cluster, reason: &str| {
        eventually(reason, SOON, async || {
            run(cluster, "cluster check").await.exits(1).out.contains(reason).then_some(())
        })
        .await;
    };

    run(&cluster, "cluster config auto-rebuild off").await.exits(0);
    Fault::FlippedBit.strike(&table_list_pointer(&cluster, 0));
    is_refused(&cluster, "automatic rebuilds are off").await;
    cluster.nodes[2].stop().await;
    run(&cluster, "cluster config auto-rebuild on").await.exits(0);
    is_refused(&cluster, "the cluster needs this node's data").await;
    assert!(run(&cluster, "doctor").await.out.contains("do not replace it"));
    disk.fill(110 << 20);
    eventually("n1 has measured its free space", SOON, async || {
        cluster.nodes[0].metric::<u64>(&cluster.http, "muster_disk_free_bytes").await.filter(|free| *free < 120 << 20)
    })
    .await;
    cluster.nodes[2].start().await;
    is_refused(&cluster, "a new copy of the data needs").await;
    assert!(!has_quarantine(&cluster, 0));

    disk.fill(1 << 30);
    wait_for_log(&cluster, 0, "quarantined its data").await;
    run(&cluster, "cluster check").await.exits(0);
    Fault::FlippedBit.strike(&table_list_pointer(&cluster, 0));
    is_refused(&cluster, "already rebuilt in the last 24 hours").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn two_of_five_nodes_rebuild_one_after_the_other() {
    let mut cluster = Cluster::start(5).await;
    run(&cluster, "put key value").await.exits(0);
    for node in [3, 4] {
        cluster.nodes[node].kill();
        Fault::Deleted.strike(&file(&cluster, node, "log/control"));
    }
    for node in [3, 4] {
        cluster.nodes[node].spawn();
    }
    for node in [3, 4] {
        wait_for_log(&cluster, node, "has finished joining").await;
    }
    assert!(cluster.nodes.iter().any(|node| node.process.has_logged("only one node may rebuild at a time")));
    assert_eq!(cluster.same_everywhere("key").await.len(), 1);
}

async fn write_ring_keys(cluster: &Cluster, query: &str, value: &'static str) {
    for key in 0..100 {
        cluster.http.put(cluster.nodes[0].url(&format!("/d/{key}?timeout=20s{query}")), value).ok().await;
    }
}

/// Waits until n4 and n5 are rebuilt, and checks the keys of [`write_ring_keys`].
async fn assert_both_are_rebuilt(cluster: &Cluster, value: &str) {
    for node in [3, 4] {
        eventually("a quarantine", 3 * SOON, async || has_quarantine(cluster, node).then_some(())).await;
    }
    assert_five_nodes_serve(cluster, value).await;
}

async fn assert_five_nodes_serve(cluster: &Cluster, value: &str) {
    run(cluster, "wait voters=5").await.exits(0);
    run(cluster, "wait safe-to-stop").await.exits(0);
    for key in 0..100 {
        let read = cluster.http.get(cluster.nodes[0].url(&format!("/d/{key}?timeout=20s"))).ok().await;
        assert_eq!(read.text(), value);
    }
}

pub(crate) async fn wait_for_finding(cluster: &Cluster, text: &str, count: usize) -> String {
    let report = eventually(text, SOON, async || {
        Some(run(cluster, "doctor").await.out).filter(|report| report.matches(text).count() == count)
    })
    .await;
    eprintln!("{report}");
    report
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for two rebuilds"]
async fn two_of_five_nodes_with_intact_ring_files_rebuild_and_lose_no_write() {
    let mut cluster = Cluster::start(5).await;
    write_ring_keys(&cluster, "&consistency=all", "old").await;
    // For some keys, only n4 and n5 have the new value. n3 must keep its vote meanwhile, however long that takes.
    run(&cluster, "cluster config min-voters 5").await.exits(0);
    cluster.nodes[2].kill();
    write_ring_keys(&cluster, "", "new").await;
    for node in [3, 4] {
        cluster.nodes[node].kill();
        fs::write(file(&cluster, node, "log/control"), "").unwrap();
    }
    cluster.spawn_all();
    assert_both_are_rebuilt(&cluster, "new").await;
    // One slow fsync of a busy machine stays in the statistics of an idle node.
    let is_fault = |line: &str| {
        (line.starts_with("warning") || line.starts_with("critical")) && !line.contains("is slow: an fsync")
    };
    let is_well = async || (!run(&cluster, "doctor").await.out.lines().any(is_fault)).then_some(());
    if until(3 * SOON, is_well).await.is_none() {
        panic!("a warning remains: {}", run(&cluster, "doctor").await.out);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for two rebuilds"]
async fn owners_with_outdated_and_lost_ring_files_wait_until_the_advice_is_followed() {
    let mut cluster = Cluster::start(5).await;
    write_ring_keys(&cluster, "&consistency=all", "old").await;
    let (dir, copy) = (cluster.nodes[3].dir().to_owned(), cluster.directory("copy"));
    cluster.nodes[3].kill();
    assert!(Command::new("cp").arg("-a").args([&dir, &copy]).status().unwrap().success());
    cluster.start_all().await;
    run(&cluster, "cluster check").await.exits(0);
    write_ring_keys(&cluster, "&consistency=all", "new").await;

    // n4 is too corrupt to notice that its disk is an old copy, and n5 has lost a file of the ring.
    cluster.nodes[3].kill();
    cluster.nodes[4].kill();
    fs::remove_dir_all(&dir).unwrap();
    fs::rename(copy, &dir).unwrap();
    fs::write(dir.join("log/control"), "").unwrap();
    Fault::Deleted.strike(&file(&cluster, 4, "ring/log/control"));
    cluster.spawn_all();
    let report = wait_for_finding(&cluster, "n4 and n5 share slots", 2).await;
    assert!(report.contains("is waiting for a rebuild") && !report.contains("Start"), "{report}");

    for node in [3, 4] {
        assert!(!has_quarantine(&cluster, node));
        cluster.nodes[node].stop().await;
    }
    for name in ["n4", "n5"] {
        let retire = format!("cluster retire {name} --abandon-data");
        eventually(&retire, SOON, async || run(&cluster, &retire).await.status.filter(|it| *it == 0)).await;
    }
    for node in [3, 4] {
        cluster.nodes[node].wipe();
    }
    cluster.spawn_all();
    assert_five_nodes_serve(&cluster, "new").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn errors_that_prove_no_corruption_cause_no_rebuild() {
    let mut cluster = filled(3).await;
    cluster.nodes[0].stop().await;
    for kind in ["state/1/tables/", "state/1/values/", "state/1/history/", "state/current", "log/0", "identity.json"] {
        // Root ignores permissions, but cannot follow a link that points to itself.
        let (path, kept) = (file(&cluster, 0, kind), cluster.directory("kept"));
        fs::rename(&path, &kept).unwrap();
        symlink(&path, &path).unwrap();
        cluster.nodes[0].spawn();
        assert_eq!(cluster.nodes[0].process.wait(SOON).await.code(), Some(1), "{kind}");
        fs::rename(&kept, &path).unwrap();
    }
    cluster.start_all().await;
    assert!(!has_quarantine(&cluster, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_offline_check_names_the_key_and_changes_nothing() {
    let mut cluster = filled(1).await;
    let dir = cluster.nodes[0].dir().to_owned();
    let check = format!("cluster check --data-dir {}", dir.display());
    assert!(run(&cluster, &check).await.exits(1).err.contains("another process uses"));
    // A start would clean up after this crash.
    cluster.nodes[0].stop().await;
    cluster.start_all().await;
    cluster.http.put(cluster.nodes[0].url("/kv/unflushed"), vec![9; 10_000]).ok().await;
    cluster.nodes[0].kill();

    let modified =
        || Vec::from_iter(files(&dir).into_iter().map(|path| (path.metadata().unwrap().modified().unwrap(), path)));
    let before = modified();
    run(&cluster, &check).await.exits(0);
    assert_eq!(modified(), before);

    xor(&dir.join(VALUE_FILE), LARGE + LARGE / 2, &[1]);
    let before = modified();
    assert!(run(&cluster, &check).await.exits(1).out.contains("the value of /kv/1 is corrupt"));
    assert_eq!(modified(), before);
}
