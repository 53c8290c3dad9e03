//! After the end of a partition of any shape, all members have the same view within a bound. They need no seeds,
//! registry or restart.
//!
//! Each member probes one of its failed members in every interval, so two members of different sides meet within one
//! interval. They exchange their views, the accused members refute, and gossip spreads the updates.

use std::time::Duration;

use muster_cluster::sim::checkers::{Checks, run_until_converged};
use muster_cluster::sim::{Network, Recorder, Sim};
use muster_cluster::swim::Parameters;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

/// The bound, in intervals between probes of failed members: 30 s with [`Parameters::LAN`].
const BOUND: u32 = 6;

type Shape = fn(&mut Network, usize, &mut Xoshiro256PlusPlus);

fn cut(network: &mut Network, a: usize, b: usize) {
    network.cut_one_way(a, b);
    network.cut_one_way(b, a);
}

/// Cuts all links except those for which `may` returns true.
fn cut_unless(network: &mut Network, size: usize, may: impl Fn(usize, usize) -> bool) {
    for a in 0..size {
        for b in 0..a {
            if !may(a, b) {
                cut(network, a, b);
            }
        }
    }
}

fn halves(network: &mut Network, size: usize, _: &mut Xoshiro256PlusPlus) {
    (0..size / 2).for_each(|host| network.put_in_group(host, 1));
}

fn islands(network: &mut Network, size: usize, _: &mut Xoshiro256PlusPlus) {
    (0..).zip(0..size).for_each(|(group, host)| network.put_in_group(host, group));
}

fn one_alone(network: &mut Network, size: usize, _: &mut Xoshiro256PlusPlus) {
    network.put_in_group(size - 1, 1);
}

/// Two halves and one member that reaches both.
fn bridge(network: &mut Network, size: usize, _: &mut Xoshiro256PlusPlus) {
    cut_unless(network, size, |a, b| a == 0 || b == 0 || (a < size / 2) == (b < size / 2));
}

/// Each member reaches its two neighbours only.
fn ring(network: &mut Network, size: usize, _: &mut Xoshiro256PlusPlus) {
    cut_unless(network, size, |a, b| a.abs_diff(b) == 1 || a.abs_diff(b) == size - 1);
}

/// One half sends, but receives nothing.
fn one_way(network: &mut Network, size: usize, _: &mut Xoshiro256PlusPlus) {
    for a in 0..size / 2 {
        (size / 2..size).for_each(|b| network.cut_one_way(b, a));
    }
}

fn anything(network: &mut Network, size: usize, chance: &mut Xoshiro256PlusPlus) {
    let share = chance.random_range(0.2..0.95);
    for a in 0..size {
        for b in 0..size {
            if a != b && chance.random_bool(share) {
                network.cut_one_way(a, b);
            }
        }
    }
}

fn heals(parameters: Parameters, shape: Shape, size: usize, seed: u64) -> Duration {
    let period = parameters.probe_interval;
    let bound = parameters.dead_probe_interval * BOUND;
    let mut chance = Xoshiro256PlusPlus::seed_from_u64(seed);
    let watch = (Recorder::default(), Checks::with_all_checkers(parameters));
    let mut sim = Sim::new(parameters, seed, watch);
    (0..size).for_each(|_| {
        sim.add_next_host();
    });
    sim.start_as_cluster();
    sim.run(period * 8);
    shape(&mut sim.network, size, &mut chance);
    // From unnoticed to much longer than all timeouts.
    sim.run(period.mul_f64(chance.random_range(2.0..160.0)));
    sim.network.restore_links();
    let took =
        run_until_converged(&mut sim, bound).unwrap_or_else(|broken| panic!("{size} members, seed {seed}: {broken}"));
    let now = sim.time();
    sim.run(period * 40);
    sim.observer.1.check_after_quiescence(now);
    if let Err(broken) = sim.observer.1.ensure_no_violations() {
        panic!("{size} members, seed {seed}: {broken}");
    }
    assert_eq!(sim.check_views_agree(), Ok(()), "{size} members, seed {seed}: they agreed only for a while");
    took
}

/// Tests every shape with clusters of two sizes, each with its number of seeds.
fn all_shapes(parameters: Parameters, sizes: [(usize, u64); 2]) {
    let shapes: [(&str, Shape); 7] = [
        ("halves", halves),
        ("islands", islands),
        ("one alone", one_alone),
        ("bridge", bridge),
        ("ring", ring),
        ("one way", one_way),
        ("anything", anything),
    ];
    for (name, shape) in shapes {
        let mut times = Vec::new();
        for (size, seeds) in sizes {
            times.extend(
                muster_test_support::seeds::all(0..seeds).into_iter().map(|seed| heals(parameters, shape, size, seed)),
            );
        }
        times.sort();
        eprintln!("{name}: one view after {:?} (median), {:?} (last)", times[times.len() / 2], times[times.len() - 1]);
    }
}

// Two tests, so that they run in parallel.

#[test]
fn partitions_on_one_machine_heal() {
    all_shapes(Parameters::LOCAL, [(3, 5), (8, 1)]);
}

#[test]
fn partitions_in_one_data_centre_heal() {
    all_shapes(Parameters::LAN, [(3, 5), (8, 1)]);
}

#[test]
#[ignore = "runs many seeds"]
fn partitions_heal_with_more_seeds() {
    [Parameters::LOCAL, Parameters::LAN].into_iter().for_each(|parameters| all_shapes(parameters, [(8, 4), (16, 1)]));
}
