//! Unreadable blocks under load, and power failures during the repair of a log.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests")]

use std::fs::File;

use muster_sim::cluster::Cluster;
use muster_sim::faults::Fault;
use muster_sim::run::{Plan, run};
use muster_sim::scene::{ask, put, run_for, set_setting, start_cluster, until};
use muster_sim_runtime::disk::{BadBlock, Moment};
use muster_test_support::history::operation::{Call, Freshness, Seen};

#[test]
#[ignore = "the seeds draw this fault too"]
fn nodes_repair_bad_blocks_under_load() {
    let report = run(&Plan { faults: vec![Fault::BadBlocks], ..Plan::plain(3) });
    assert!(report.violations.is_empty(), "{:#?}\n{:#?}", report.violations, report.log);
    assert!(report.record.injections.iter().any(|injection| injection.evidence.contains("failed reads")));
}

#[test]
fn a_value_in_a_bad_block_is_fetched_into_a_new_file() {
    let mut cluster = start_cluster(1, 3);
    assert!(ask(&cluster, 0, put(&"x".repeat(100_000))).wait(&mut cluster).is_acked());
    let file = File::open(cluster.directory().join(format!("n0/state/1/values/{:020}", 0))).unwrap();
    cluster.sim.break_block(0, BadBlock { file, offset: 50_000, failures_left: u64::MAX });
    let get = || Call::Get { key: "key".to_owned(), freshness: Freshness::Local };
    assert!(matches!(ask(&cluster, 0, get()).wait(&mut cluster), Seen::Failed(_)));
    until(&mut cluster, "a repair", |cluster| (count_repairs(cluster) == 1).then_some(()));
    assert!(!matches!(ask(&cluster, 0, get()).wait(&mut cluster), Seen::Failed(_)));
}

fn count_repairs(cluster: &Cluster) -> usize {
    cluster.inspect_parts(0, |parts| parts.status().integrity).map_or(0, |it| it.repairs.len())
}

fn break_log(cluster: &mut Cluster, offset: u64) {
    let file = File::open(cluster.directory().join("n0/log/0000000001.seg")).unwrap();
    cluster.sim.break_block(0, BadBlock { file, offset, failures_left: u64::MAX });
}

/// Returns false if the node has completed the repair before that sync.
fn fail_power_during_a_repair(sync: u64, moment: Moment) -> bool {
    let mut cluster = start_cluster(sync, 1);
    cluster.set_bootstrapped();
    for _ in 0..8 {
        assert!(ask(&cluster, 0, put(&"x".repeat(1_500))).wait(&mut cluster).is_acked());
    }
    // A first repair flushes these writes. Only the log has the next write, in the same segment.
    set_setting(&mut cluster, "check_interval", "2s").unwrap();
    break_log(&mut cluster, 4096);
    until(&mut cluster, "a repair", |cluster| (count_repairs(cluster) == 1).then_some(()));
    assert!(ask(&cluster, 0, put("last")).wait(&mut cluster).is_acked());
    break_log(&mut cluster, 8192);
    let number = cluster.sim.syncs(0) + sync;
    cluster.sim.fail_power_at_sync(0, number, moment);
    until(&mut cluster, "a repair or a power failure", |it| (!it.sim.runs(0) || count_repairs(it) == 2).then_some(()));
    if cluster.sim.runs(0) {
        return false;
    }

    cluster.start(0);
    until(&mut cluster, "a restart", |cluster| cluster.is_complete().ok());
    let get = Call::Get { key: "key".to_owned(), freshness: Freshness::Linearizable };
    let seen = format!("{:?}", ask(&cluster, 0, get).wait(&mut cluster));
    assert!(seen.contains("last"), "{moment:?} sync {sync}: {seen}");
    let failed_reads = cluster.sim.failed_reads(0);
    run_for(&mut cluster, 4_000);
    assert!(failed_reads > 0 && cluster.sim.failed_reads(0) == failed_reads, "the bad block is still in use");
    true
}

#[test]
#[ignore = "repeats its scene for many fsyncs"]
fn a_single_node_survives_a_power_failure_at_any_sync_of_a_log_repair() {
    for moment in [Moment::Before, Moment::After] {
        let syncs = (1..).take_while(|sync| fail_power_during_a_repair(*sync, moment)).count();
        assert!(syncs > 5, "{syncs}");
    }
}
