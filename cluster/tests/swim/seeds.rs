//! Members contact seeds in turn. So they find a member that starts at a seed's address within a bound.

use std::net::SocketAddr;
use std::time::Duration;

use muster_cluster::sim::{Recorder, Sim};
use muster_cluster::swim::Parameters;
use uuid::Uuid;

/// The number of seeds. The first two are members from the start.
const SEEDS: u32 = 6;

#[test]
fn a_late_seed_is_found() {
    for seed in muster_test_support::seeds::all(0..100) {
        let parameters = Parameters::LOCAL;
        // One interval with jitter for each of the four seeds that are not running.
        let bound = parameters.seed_interval.mul_f64(1.1) * (SEEDS - 2) + Duration::from_secs(1);
        let mut sim = Sim::new(parameters, seed, Recorder::default());
        let seeds: Vec<SocketAddr> = (1..=SEEDS).map(Sim::<()>::address_for_number).collect();
        for _ in 0..2 {
            let host = sim.add_next_host();
            sim.start(host, seeds.clone());
        }
        sim.run(Duration::from_secs(30));
        assert_eq!(sim.check_views_agree(), Ok(()));
        // It has no seeds, so the others have to find it.
        let last = sim.add_host(Uuid::from_u128(9), Sim::<()>::address_for_number(SEEDS));
        sim.start(last, Vec::new());
        let found = sim.run_until(bound, Duration::from_millis(100), |sim| sim.check_views_agree().is_ok());
        assert!(found, "seed {seed}: {:?} after {bound:?}", sim.check_views_agree());
    }
}
