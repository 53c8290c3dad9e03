//! Shows that every fault has a measurable effect, and that a fault without an effect is recognised.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout, reason = "tests")]

use muster_sim::cluster::Cluster;
use muster_sim::faults::{ALL, Fault, PARTIAL, repair};
use muster_sim_runtime::Millis;

/// The limit for every wait, in virtual time.
const LIMIT: Millis = 60_000;
/// The duration of each fault. It is long enough for gossip, heartbeats and five leader transfers.
const DURATION: Millis = 1_500;

/// Faults that have no effect if they last no time.
const NEED_TIME: [Fault; 14] = [
    Fault::Pause,
    Fault::PauseAll,
    Fault::CutOff,
    Fault::Halves,
    Fault::LostMajority,
    Fault::LeaderInMinority,
    Fault::OneWay,
    Fault::Ring,
    Fault::Lossy,
    Fault::Slow,
    Fault::Duplicated,
    Fault::GossipCut,
    Fault::StreamsCut,
    Fault::Transfer,
];

fn wait_until_complete(cluster: &mut Cluster) {
    let began = muster_sim_runtime::now();
    while let Err(missing) = cluster.is_complete() {
        cluster.step().unwrap();
        assert!(muster_sim_runtime::now() < began + LIMIT, "{missing}");
    }
}

#[test]
fn every_fault_has_a_measurable_effect() {
    let mut cluster = Cluster::new(1, 5);
    (0..5).for_each(|node| cluster.start(node));
    wait_until_complete(&mut cluster);
    cluster.set_bootstrapped();
    // Only a scrub is certain to read a bad block, so that fault has a test of its own. So do the partial faults,
    // which an idle cluster may not meet.
    for fault in ALL.into_iter().filter(|fault| *fault != Fault::BadBlocks && !PARTIAL.contains(fault)) {
        if NEED_TIME.contains(&fault) {
            let begun = fault.begin(&mut cluster);
            repair(&mut cluster);
            assert_eq!(begun.evidence(&cluster), None, "{fault:?} lasted no time");
        }
        let begun = fault.begin(&mut cluster);
        for since in 0..DURATION {
            begun.step(&mut cluster, since);
            cluster.step().unwrap();
        }
        repair(&mut cluster);
        wait_until_complete(&mut cluster);
        let effect = begun.evidence(&cluster);
        println!("{fault:?} on {}: {effect:?}", begun.names());
        assert!(effect.is_some(), "{fault:?} on {} has no effect", begun.names());
        cluster.synchronize_clocks();
    }
}

#[test]
fn killing_stopped_nodes_has_no_effect() {
    let mut cluster = Cluster::new(1, 3);
    // No node runs yet.
    let begun = Fault::KillAll.begin(&mut cluster);
    (0..3).for_each(|node| cluster.start(node));
    wait_until_complete(&mut cluster);
    assert_eq!(begun.evidence(&cluster), None);
    assert!(!Fault::Ring.suits(3) && Fault::Ring.suits(4));
}
