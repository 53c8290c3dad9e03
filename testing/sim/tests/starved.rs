//! Slow or distant machines, where a response takes several heartbeats, elect a leader and keep it.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests")]

use muster_sim::cluster::Cluster;
use muster_sim::scene::{ask, put, run_for, start_cluster, until};
use muster_test_support::history::operation::Seen;
use muster_test_support::seeds;

/// The delay in milliseconds. A response takes 80 to 200 ms, and a lease is 300 ms.
const DELAY: std::ops::RangeInclusive<u64> = 40..=100;
/// A time in milliseconds without writes, so that only heartbeats keep the leader.
const IDLE: u64 = 10_000;

#[test]
fn slow_machines_elect_a_leader_and_keep_it() {
    for (seed, count) in seeds::all(1..=4).into_iter().flat_map(|seed| [(seed, 3), (seed, 5)]) {
        let mut cluster = start_cluster(seed, count);
        for (from, to) in (0..count).flat_map(|from| (0..count).map(move |to| (from, to))) {
            cluster.sim.link(from, to, |link| link.delay = DELAY);
        }
        run_for(&mut cluster, IDLE);
        let old = until(&mut cluster, "a leader", Cluster::leader);
        cluster.stop(old, false);
        let died = muster_sim_runtime::now();
        let new = until(&mut cluster, "a new leader", Cluster::leader);
        println!("seed {seed}, {count} nodes: new leader after {} ms", muster_sim_runtime::now() - died);
        for _ in 0..IDLE {
            cluster.step().unwrap();
            assert_eq!(cluster.leader(), Some(new), "the leader changed without a fault");
        }
        let write = ask(&cluster, new, put("value"));
        assert!(matches!(write.wait(&mut cluster), Seen::Wrote { .. }));
    }
}
