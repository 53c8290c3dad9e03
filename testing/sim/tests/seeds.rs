//! Random runs of whole nodes. `MUSTER_SEED` selects other seeds.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout, reason = "tests")]

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use muster_sim::archive::copies;
use muster_sim::configuration::Configuration;
use muster_sim::faults::Fault;
use muster_sim::ring_faults::Situation;
use muster_sim::run::{Control, Plan, Report, run};
use muster_sim_runtime::{Simulation, disk};
use muster_store::options::StorageOptions;
use muster_store::storage::Storage;
use muster_test_support::history::control::Control as ClientControl;
use muster_test_support::seeds;

fn run_without_violation(plan: &Plan) -> Report {
    let report = run(plan);
    let seed = plan.seed;
    let what = report.violations.iter().take(5).map(ToString::to_string).collect::<Vec<_>>();
    assert!(what.is_empty(), "seed {seed}:\n{}\n{what:#?}", report.log.join("\n"));
    report
}

#[test]
fn acknowledged_writes_are_never_lost() {
    let mut acked = 0;
    let mut faults = BTreeSet::new();
    for seed in seeds::all(1..=5) {
        let report = run_without_violation(&Plan { seed, ..Plan::default() });
        acked += report.record.operations.iter().filter(|done| done.acked().is_some()).count();
        for injection in &report.record.injections {
            assert!(!injection.evidence.is_empty(), "{} has no effect", injection.fault);
            faults.extend(injection.fault.split(" and ").map(str::to_owned));
        }
        println!("seed {seed}: {:016x}, {}", report.trace, report.record.counts());
    }
    assert!(acked > 100, "{acked}");
    assert!(faults.len() > 8 || !seeds::are_default(), "{faults:?}");
}

#[test]
fn the_seeds_draw_every_combination_of_sizes_and_features() {
    let drawn = BTreeSet::from_iter((0..50_000).map(|seed| format!("{:?}", Configuration::draw(seed))));
    // The three smallest sizes also come with one or two read replicas.
    // Three features are independent. A run has either a held version, or kept versions, or neither.
    assert_eq!(drawn.len(), (5 + 3 * 2) * 2_usize.pow(3) * 3);
}

#[test]
fn five_voters_keep_their_promises_without_a_majority() {
    let mut kinds = BTreeSet::new();
    // These seeds have five voters.
    let meets_both = (2..30).step_by(3).any(|seed| {
        let plan = Plan { faults: vec![Fault::LostMajority, Fault::LeaderInMinority], ..Plan::plain(seed) };
        kinds.extend(run_without_violation(&plan).record.minorities.iter().map(|minority| minority.is_outage));
        kinds.len() == 2
    });
    assert!(meets_both, "the runs must have both faults");
}

#[test]
fn runs_meet_the_faults_of_the_ring() {
    use Situation::{BothSidesWrite, NodeJoins, OwnerDiesDuringFill, RepairMeetsDelete};
    let mut missing = BTreeSet::from([BothSidesWrite, NodeJoins, OwnerDiesDuringFill, RepairMeetsDelete]);
    // With these seeds, a fourth node joins late.
    let meets_all = (4..100).step_by(12).any(|seed| {
        let plan = Plan { faults: vec![Fault::CutOff, Fault::PowerOff], ..Plan::plain(seed) };
        missing = &missing - &run_without_violation(&plan).situations;
        missing.is_empty()
    });
    assert!(meets_all, "{missing:?}");
}

/// Any change of the archiver's timing changes what a seed draws, so this searches for runs with a jump.
#[test]
fn a_restore_refuses_a_time_during_a_jump_of_the_clock() {
    let seeds = (0..200).filter(|seed| Configuration::draw(*seed).archive);
    let transcripts = seeds.map(|seed| copies::run(seed, Configuration::draw(seed)).map_err(|it| (seed, it)).unwrap());
    assert_eq!(transcripts.filter(|transcript| transcript.contains("ClockJump")).take(4).count(), 4);
}

#[test]
fn a_restore_to_a_time_uses_a_save_of_the_ring() {
    let seeds = (0..200).filter(|seed| Configuration::draw(*seed).archive && Configuration::draw(*seed).ring);
    let mut transcripts =
        seeds.map(|seed| copies::run(seed, Configuration::draw(seed)).map_err(|it| (seed, it)).unwrap());
    assert!(transcripts.any(|transcript| transcript.contains("a save matches")));
}

/// The second run has to share the processors, so it takes longer.
#[test]
#[ignore = "keeps all cores busy"]
fn a_seed_gives_the_same_run_on_a_busy_machine() {
    let traces = |seed| run(&Plan { seed, ..Plan::default() }).traces;
    let first = traces(8);
    let busy = Arc::new(());
    for _ in 0..std::thread::available_parallelism().unwrap().get() {
        let busy = Arc::downgrade(&busy);
        std::thread::spawn(move || while busy.strong_count() > 0 {});
    }
    let second = traces(8);
    drop(busy);
    let different = second.iter().zip(&first).position(|(one, other)| one != other);
    assert_eq!(different, None, "the millisecond from which the runs differ");
    assert_ne!(traces(2), first);
}

/// Nodes refuse snapshots when little space is free. So with the real disk, other programs once changed the runs.
#[test]
fn nodes_see_the_free_space_of_a_simulated_disk() {
    let mut sim = Simulation::new(1);
    let dir = tempfile::tempdir().unwrap();
    let machine = sim.add(IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1)));
    let options =
        StorageOptions { cache_bytes: 1 << 20, segment_bytes: 1 << 20, reserve_bytes: 0, ..StorageOptions::default() };
    let free = sim.within(machine, || Storage::open(dir.path(), &options).unwrap().status().disk.free_bytes);
    assert_eq!(free, disk::FREE_BYTES);
}

/// Checks that one of the checkers finds a defect within a few seeds.
fn detects(faults: &[Fault], control: Control, checkers: &[&str]) {
    let found = (1..20).find_map(|seed| {
        let report = run(&Plan { faults: faults.to_vec(), control: Some(control), ..Plan::plain(seed) });
        let all: BTreeSet<&str> = report.violations.iter().map(|violation| violation.checker).collect();
        let found = report.violations.iter().find(|violation| checkers.contains(&violation.checker)).cloned()?;
        Some((seed, found, all))
    });
    let (seed, violation, all) = found.expect("a checker finds the defect");
    println!("{control:?}: seed {seed}, by {all:?}: {violation}");
}

#[test]
fn stale_reads_are_detected() {
    let faults = [Fault::Pause, Fault::CutOff, Fault::Slow];
    detects(&faults, Control::Client(ClientControl::StaleReads), &["order", "linearizable"]);
}

#[test]
fn a_retry_that_is_applied_twice_is_detected() {
    detects(&[Fault::Kill, Fault::Slow], Control::Client(ClientControl::TwiceApplied), &["once", "linearizable"]);
}

#[test]
fn ring_reads_of_a_single_copy_are_detected() {
    let faults = [Fault::Pause, Fault::CutOff, Fault::Slow];
    detects(&faults, Control::Client(ClientControl::StaleReads), &["atomic"]);
}

#[test]
fn disks_that_do_not_sync_are_detected() {
    detects(&[Fault::PowerOffAll], Control::DisksDoNotSync, &["durable", "order", "linearizable", "cut"]);
}

#[test]
fn unserved_requests_are_detected() {
    detects(&[Fault::Halves], Control::HalvesAreTolerated, &["served"]);
}

#[test]
fn a_lost_write_to_one_owner_is_detected() {
    detects(&[Fault::PowerOffAll, Fault::CutOff], Control::DisksDoNotSync, &["kept by one"]);
}

/// The two clusters never merge, so the run fails. The checkers must report the lost writes as well.
#[test]
fn a_failed_run_is_checked_as_well() {
    let report = run(&Plan { control: Some(Control::WrongRecovery), ..Plan::plain(1) });
    let checkers: BTreeSet<&str> = report.violations.iter().map(|violation| violation.checker).collect();
    assert!(checkers.contains("run") && checkers.contains("order") && checkers.contains("durable"), "{checkers:?}");
    assert!(!report.record.copies.is_empty(), "no node could be read");
}

#[test]
fn a_wrong_recovery_is_detected() {
    detects(&[], Control::WrongRecovery, &["durable", "order", "linearizable", "cut", "leaders"]);
}

#[test]
fn a_replay_of_the_archive_equals_the_live_state() {
    let configuration = Some(Configuration { archive: true, ..Configuration::plain(3) });
    run_without_violation(&Plan { seed: 3, configuration, ..Plan::default() });
}
