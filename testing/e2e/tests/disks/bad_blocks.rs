//! A read that keeps failing at one place is corruption. Other read errors are not.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::os::unix::fs::symlink;
use std::path::Path;

use muster_e2e::btrfs::Btrfs;
use muster_e2e::cluster::SOON;
use muster_e2e::disk::Disk;
use muster_e2e::{Cluster, Plan, eventually};

use crate::disks::healing::{LARGE, VALUE_FILE, assert_has_all_data, file, fill, has_quarantine, run};

/// Starts a filled cluster whose first node is on `disk`, and has all kinds of files.
async fn start_on(disk: &Path, nodes: usize) -> Cluster {
    let mut cluster = Plan::new(nodes).lay();
    symlink(disk, cluster.nodes[0].dir()).unwrap();
    cluster.registry.start().await;
    cluster.start_all().await;
    fill(&cluster).await;
    cluster.nodes[0].stop().await;
    cluster.start_all().await;
    cluster
}

async fn wait_until_healed(cluster: &Cluster) {
    eventually("the check passes", 3 * SOON, async || run(cluster, "cluster check").await.status.filter(|it| *it == 0))
        .await;
    run(cluster, "wait safe-to-stop").await.exits(0);
    assert_has_all_data(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and btrfs"]
async fn a_leader_repairs_a_value_and_its_copy_in_the_log() {
    let disk = Btrfs::mount();
    let mut cluster = start_on(&disk.path(), 3).await;
    run(&cluster, "wait safe-to-stop").await.exits(0);
    run(&cluster, "cluster transfer-leader n1").await.exits(0);
    // This block holds the end of one value and the start of the next.
    disk.flip_bit(&file(&cluster, 0, VALUE_FILE), LARGE as u64);
    disk.flip_bit(&file(&cluster, 0, "log/0"), LARGE as u64 / 2);
    let report = run(&cluster, "cluster check").await.exits(0).out;
    assert!(report.contains(&format!("n1 repaired {VALUE_FILE} (2 values")), "{report}");
    assert!(report.contains("n1 repaired log/0"), "{report}");

    disk.flip_bit(&file(&cluster, 0, VALUE_FILE), 0);
    assert_has_all_data(&cluster).await;
    run(&cluster, &format!("backup {}", cluster.directory("backup").display())).await.exits(0);
    let new = cluster.add(&[]);
    cluster.nodes[new].start().await;
    run(&cluster, "wait voters=4").await.exits(0);
    assert!(!has_quarantine(&cluster, 0));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and btrfs"]
async fn a_node_with_an_unreadable_table_is_faulty_until_it_is_rebuilt() {
    let disk = Btrfs::mount();
    let cluster = start_on(&disk.path(), 3).await;
    run(&cluster, "cluster config auto-rebuild off").await.exits(0);
    run(&cluster, "wait safe-to-stop").await.exits(0);
    run(&cluster, "cluster transfer-leader n1").await.exits(0);
    disk.flip_bit(&file(&cluster, 0, "state/1/tables/"), 0);
    let report = run(&cluster, "cluster check").await.exits(1).out;
    assert!(report.contains("n1 has corrupt data in state/1/tables/"), "{report}");
    eventually("n1 neither leads nor counts", SOON, async || {
        let status = cluster.status(0).await;
        (status.leader? != status.id && status.failures_tolerated == 0).then_some(())
    })
    .await;
    let findings = run(&cluster, "doctor").await.out;
    assert!(findings.contains("the disk cannot read a block"), "{findings}");
    run(&cluster, "cluster config auto-rebuild on").await.exits(0);
    wait_until_healed(&cluster).await;
    assert!(has_quarantine(&cluster, 0));
}

/// Breaks one block after the other. The node must heal each time, and only the last file may need a rebuild.
async fn heals(repairable: &[(&str, u64)], last: &str, is_stopped: bool) {
    let disk = Btrfs::mount();
    let mut cluster = start_on(&disk.path(), 3).await;
    wait_until_healed(&cluster).await;
    for &(kind, offset) in repairable.iter().chain([&(last, 0)]) {
        eprintln!("{kind} at byte {offset}");
        if is_stopped {
            cluster.nodes[0].stop().await;
        }
        let path = file(&cluster, 0, kind);
        let last_byte = || std::fs::read(&path).unwrap()[..4 * LARGE].iter().rposition(|byte| *byte != 0).unwrap();
        disk.flip_bit(&path, if offset == LAST_RECORD { last_byte() as u64 } else { offset });
        if is_stopped {
            cluster.nodes[0].start().await;
        }
        wait_until_healed(&cluster).await;
        assert_eq!(has_quarantine(&cluster, 0), kind == last);
        assert!(std::fs::read(&path).is_ok() || !path.exists(), "the bad block is still in use");
    }
}

/// Stands for the offset of the block to which a log appends.
const LAST_RECORD: u64 = u64::MAX;
const DATA_FILES: [(&str, u64); 9] = [
    ("state/1/values/", 3 * LARGE as u64),
    ("state/1/history/", 0),
    ("log/0", 0),
    ("log/0", 2 * LARGE as u64),
    ("log/0", LAST_RECORD),
    ("log/control", 0),
    ("ring/state/1/values/", 0),
    ("ring/log/0", 3 * LARGE as u64),
    ("ring/log/control", 8192),
];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and btrfs"]
async fn a_running_node_heals_any_file() {
    let small_files = ["format", "identity.json", "state/current", "ring/member.json"].map(|file| (file, 0));
    heals(&DATA_FILES, "ring/state/1/tables/", false).await;
    heals(&small_files, "state/1/current", false).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and btrfs"]
async fn a_starting_node_heals_its_data_files() {
    heals(&DATA_FILES, "state/1/tables/", true).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and btrfs"]
async fn a_starting_node_heals_its_other_files() {
    heals(&[("witness", 0), ("log/0", 15 << 20), ("log/0000000002", 0)], "ring/state/1/tables/", true).await;
    for kind in ["identity.json", "format", "stamp"] {
        heals(&[], kind, true).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and /dev/fuse"]
async fn a_disk_that_fails_everywhere_or_briefly_is_not_corrupt() {
    let disk = Disk::mount().expect("this test needs root and /dev/fuse");
    let mut cluster = start_on(disk.path(), 3).await;
    wait_until_healed(&cluster).await;
    disk.faults(|faults| faults.reads_fail = true);
    let report = run(&cluster, "cluster check").await.exits(1).out;
    assert!(!report.contains("corrupt"), "{report}");
    cluster.nodes[0].kill();
    cluster.nodes[0].spawn();
    assert_eq!(cluster.nodes[0].process.wait(SOON).await.code(), Some(1));

    // Now only the tables fail, for a little more than a second.
    let before = disk.fault_counts().failed;
    disk.faults(|faults| (faults.reads_fail, faults.unreadable) = (false, Some("tables/")));
    cluster.nodes[0].spawn();
    eventually("several retries", SOON, async || (disk.fault_counts().failed >= before + 7).then_some(())).await;
    disk.faults(|faults| faults.unreadable = None);
    cluster.nodes[0].ready().await;
    wait_until_healed(&cluster).await;
    assert!(!has_quarantine(&cluster, 0) && !cluster.nodes[0].process.has_logged("corrupt"));
}
