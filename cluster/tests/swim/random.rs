//! Random faults. After their end, all members agree within a bound.
//!
//! ```sh
//! MUSTER_SEED=3000..4000 cargo test --release -p muster-cluster --test swim -- --ignored
//! ```

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use muster_cluster::sim::{CONVERGES_WITHIN, Fault, Outcome, Recorder, Sim, run_random_trial};
use muster_cluster::swim::{Event, Parameters};
use muster_test_support::seeds;
use uuid::Uuid;

fn passed(seed: u64) -> Outcome {
    run_random_trial(seed).unwrap_or_else(|broken| panic!("seed {seed}: {broken}"))
}

fn check_all(default: Range<u64>) -> Vec<Outcome> {
    let outcomes: Vec<Outcome> = seeds::all(default).into_iter().map(passed).collect();
    if !seeds::are_default() {
        return outcomes;
    }
    let lost: u64 = outcomes.iter().map(|outcome| outcome.lost).sum();
    assert!(lost > 1_000, "only {lost} packets were lost: the faults had no effect");
    let mut faults: BTreeMap<Fault, u64> = BTreeMap::new();
    for (fault, times) in outcomes.iter().flat_map(|outcome| &outcome.faults) {
        *faults.entry(*fault).or_default() += times;
    }
    for fault in Fault::ALL {
        assert!(faults.contains_key(&fault), "{fault:?} never happened");
    }
    outcomes
}

#[test]
fn views_agree_after_faults() {
    check_all(0..30);
}

#[test]
#[ignore = "runs many seeds"]
fn views_agree_with_more_seeds() {
    let outcomes = check_all(30..300);
    let mut times: Vec<Duration> = outcomes.iter().map(|outcome| outcome.converged_in).collect();
    times.sort();
    let steps: u64 = outcomes.iter().map(|outcome| outcome.steps).sum();
    let median = times[times.len() / 2];
    let last = times[times.len() - 1];
    eprintln!(
        "{} seeds, {steps} steps; one view after {median:?} (median), {last:?} (last), \
         bound {CONVERGES_WITHIN:?}",
        outcomes.len()
    );
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let first = passed(7);
    let second = passed(7);
    let other = passed(8);
    assert!(first.sent > 300, "only {} packets", first.sent);
    assert_eq!(first.fingerprint, second.fingerprint);
    assert_ne!(first.fingerprint, other.fingerprint);
}

/// Tombstones carry their age. Otherwise two members could keep one alive by sending it to each other.
#[test]
fn all_members_forget_a_tombstone_together() {
    for seed in seeds::all(0..10) {
        forget(seed);
    }
}

fn forget(seed: u64) {
    let ttl = Duration::from_secs(40);
    let parameters = Parameters { tombstone_ttl: ttl, ..Parameters::LOCAL };
    let mut sim = Sim::new(parameters, seed, Recorder::default());
    let seeds = vec![Sim::<()>::address_for_number(1), Sim::<()>::address_for_number(2)];
    for _ in 0..5 {
        let host = sim.add_next_host();
        sim.start(host, seeds.clone());
    }
    let last = 4;
    let dead = sim.host(last).id;
    sim.run(Duration::from_secs(5));
    sim.crash(last);
    let crashed_at = sim.observer.events.len();
    sim.run(Duration::from_secs(20));
    // A new member receives the tombstone with its age.
    let late = sim.add_host(Uuid::from_u128(6), Sim::<()>::address_for_number(6));
    sim.start(late, seeds);
    sim.run(Duration::from_secs(5));
    let knows =
        |sim: &Sim<Recorder>, host: usize| sim.host(host).swim.as_ref().is_some_and(|swim| swim.member(dead).is_some());
    for host in sim.running_hosts() {
        assert!(knows(&sim, host), "host {host} has forgotten too early");
    }
    // The lifetime and one sweep.
    sim.run(ttl);
    for host in sim.running_hosts() {
        assert!(!knows(&sim, host), "host {host} still remembers");
    }
    sim.run(Duration::from_secs(60));
    assert_eq!(sim.check_views_agree(), Ok(()));
    assert_eq!(sim.count_distinct_states(), 1);
    assert!(sim.running_hosts().iter().all(|host| !knows(&sim, *host)), "it was brought back");
    for (time, host, event) in &sim.observer.events[crashed_at..] {
        let returned = matches!(event, Event::Joined(member) if member.id == dead);
        assert!(!returned, "seed {seed}: host {host} saw it return at {time:?}");
    }
}
