//! Short torture runs with default seeds, which also keep the torture itself working. `docs/internals/testing.md`
//! describes longer runs.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::path::Path;
use std::time::Duration;

use muster_e2e::clock::Clock;
use muster_e2e::disk::Disk;
use muster_e2e::netns::Net;
use muster_e2e::torture::{Plan, run};
use muster_test_support::checkers::semaphores::holders_when_admitted;
use muster_test_support::history::control::Control;
use muster_test_support::seeds;

async fn torture(seed: u64, faults: &[&str], disks: bool) {
    let seed = seeds::first(seed);
    Net::new(1).expect("this test needs root and network namespaces");
    let faults: Vec<String> = faults.iter().map(ToString::to_string).collect();
    // At least 12 s of faults, plus the time to recover from each.
    let length = Duration::from_secs(12);
    let plan = Plan { seed, length, disks, faults: faults.clone(), ..Plan::default() };
    let report = run(&plan, &|line| eprintln!("{line}")).await.expect("a run");
    if !report.violations.is_empty() {
        let kept = report.save(&Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("torture-{seed}")));
        let all: Vec<String> = report.violations.iter().map(ToString::to_string).collect();
        panic!("kept in {kept:?}:\n{}", all.join("\n"));
    }
    for fault in &faults {
        let injected = report.record.injections.iter().any(|injection| injection.fault == *fault);
        assert!(injected, "{fault} was not injected: {:?}", report.record.injections);
    }
    // Check only that the clients worked. The number of operations depends on the machine.
    assert!(report.record.operations.len() > 50, "{}", report.record.counts());
    assert!(report.record.ring.iter().filter(|done| done.is_done()).count() > 50, "{:?}", report.record.ring.last());
    let admissions = &report.record.coordination.admissions;
    assert!(admissions.iter().any(|new| holders_when_admitted(admissions, new).len() > 1), "{admissions:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn no_write_is_lost_when_processes_die_or_pause() {
    torture(1, &["kill", "kill-all", "pause", "restart"], false).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn no_write_is_lost_in_network_partitions() {
    torture(2, &["alone", "halves", "one-way", "lossy", "gossip-cut"], false).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_removed_owner_returns_the_data_that_only_it_has() {
    torture(9, &["removed-owner"], false).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn no_write_is_lost_when_clocks_are_wrong() {
    Clock::library().expect("this test needs faketime");
    torture(7, &["clock-jump", "clock-far", "clock-strobe-all", "clock-drift"], false).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn no_write_is_lost_or_changed_by_faulty_cables() {
    torture(7, &["delayed", "overtaken", "corrupted", "falsified"], false).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn no_write_is_lost_when_power_fails() {
    torture(4, &["unsynced-lost", "torn-writes", "blackout"], true).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn no_write_is_lost_when_disks_fail() {
    torture(5, &["failed-sync", "stalled-disk", "brim-full-disk"], true).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn the_checkers_find_missing_syncs() {
    let had = Net::new(1).and_then(|_| Disk::mount().map_err(|error| error.to_string()));
    had.expect("this test needs root, network namespaces and /dev/fuse");
    // The run ends as soon as the checkers find the defect. The first blackout may come before there are acknowledged
    // writes to lose.
    let length = Duration::from_secs(30);
    let faults = vec!["blackout".to_owned()];
    let plan = Plan { seed: 6, length, disks: true, faults, control: Some(Control::Unsynced), ..Plan::default() };
    let report = run(&plan, &|line| eprintln!("{line}")).await.expect("a run");
    // Only reports of lost writes count. Other reports, such as nodes that do not start with these disks, prove
    // nothing.
    let found = report.violations.iter().any(|violation| Control::Unsynced.is_found_by(violation.checker));
    assert!(found, "{}: {:?}", report.record.counts(), report.violations);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn the_checkers_find_deliberate_defects() {
    Net::new(1).expect("this test needs root and network namespaces");
    for control in [Control::StaleReads, Control::TwiceApplied, Control::TwiceUnreported, Control::Minority] {
        let length = Duration::from_secs(12);
        let faults = vec!["alone".to_owned()];
        let plan = Plan { seed: 3, length, faults, control: Some(control), ..Plan::default() };
        let report = run(&plan, &|line| eprintln!("{line}")).await.expect("a run");
        let found = report.violations.iter().any(|violation| control.is_found_by(violation.checker));
        assert!(found, "{control:?}: {:?}", report.violations);
    }
}
