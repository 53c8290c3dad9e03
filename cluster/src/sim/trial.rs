//! A randomized run, which starts members, injects and repairs faults, and then requires all members to agree within a
//! time limit.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use super::checkers::{Checks, run_until_converged};
use super::faults::{Fault, SEED_HOSTS};
use super::{Recorder, Sim};
use crate::swim::{Event, Input, Parameters, Swim};

/// The time within which members that use [`Parameters::LOCAL`] must agree after all faults have ended. It allows for
/// suspicions to end, for failed members to be probed, for both sides of a partition to exchange their views, and for
/// live members to refute their failure.
pub const CONVERGES_WITHIN: Duration = Duration::from_secs(20);

/// The additional time after [`CONVERGES_WITHIN`] by which all members must have identical replicated data.
const EQUAL_WITHIN: Duration = Duration::from_secs(30);

/// The number of faults in a run.
const FAULTS_PER_RUN: usize = 14;

/// The result of a run.
#[derive(Debug, Clone, Default)]
pub struct Outcome {
    /// A hash of all events of the run, used to check that a seed reproduces the run.
    pub fingerprint: u64,
    /// Datagrams sent.
    pub sent: u64,
    /// Datagrams lost.
    pub lost: u64,
    /// The number of inputs that the members handled.
    pub steps: u64,
    /// How often each fault happened.
    pub faults: BTreeMap<Fault, u64>,
    /// The time from the end of the last fault until all members agreed on the member list.
    pub converged_in: Duration,
}

/// Runs one randomized trial with three to eight members.
///
/// # Errors
/// A description of the violated property, with a command that reproduces the run.
pub fn run_random_trial(seed: u64) -> Result<Outcome, String> {
    run_and_check_trial(seed).map_err(|broken| {
        format!("{broken}\nrepeat with: MUSTER_SEED={seed} cargo test -p muster-cluster --test swim -- --ignored")
    })
}

type Net = Sim<(Recorder, Checks)>;

fn run_and_check_trial(seed: u64) -> Result<Outcome, String> {
    let mut chance = Xoshiro256PlusPlus::seed_from_u64(seed);
    let (mut sim, history) = start_cluster_and_inject_faults(seed, &mut chance)?;
    let converged_in =
        check_convergence(&mut sim).map_err(|broken| format!("{broken}\ninjected faults: {history:?}"))?;
    let mut faults = BTreeMap::new();
    for (_, fault) in history {
        *faults.entry(fault).or_default() += 1;
    }
    Ok(Outcome {
        fingerprint: sim.observer.0.fingerprint(),
        sent: sim.observer.0.sent,
        lost: sim.observer.0.lost,
        steps: sim.step_count(),
        faults,
        converged_in,
    })
}

/// Checks that the members converge after all faults are repaired, and stay converged. Returns how long convergence
/// took.
fn check_convergence(sim: &mut Net) -> Result<Duration, String> {
    let converged_in = run_until_converged(sim, CONVERGES_WITHIN)?;
    sim.run(CONVERGES_WITHIN.saturating_sub(converged_in));
    sim.check_views_agree().map_err(|difference| format!("the views diverged again after converging: {difference}"))?;
    let quiet_since = sim.observer.0.events.len();
    sim.run(EQUAL_WITHIN);
    sim.check_views_agree().map_err(|difference| format!("the views diverged long after converging: {difference}"))?;
    if sim.count_distinct_states() != 1 {
        return Err("the members agree on who is alive, but their replicated data differs".to_owned());
    }
    // There must be no more suspicions or returning members.
    if let Some((at, host, event)) =
        sim.observer.0.events[quiet_since..].iter().find(|(_, _, event)| !matches!(event, Event::Synced { .. }))
    {
        return Err(format!("long after the last fault, at {at:?}, host {host} reported {event:?}"));
    }
    let now = sim.time();
    sim.observer.1.check_after_quiescence(now);
    sim.observer.1.ensure_no_violations()?;
    Ok(converged_in)
}

/// Starts a cluster, injects random faults, and then ends those faults.
fn start_cluster_and_inject_faults(
    seed: u64,
    chance: &mut Xoshiro256PlusPlus,
) -> Result<(Net, Vec<(Duration, Fault)>), String> {
    let parameters = Parameters::LOCAL;
    let watch = (Recorder::default(), Checks::with_all_checkers(parameters));
    let mut sim = Sim::new(parameters, seed, watch);
    for _ in 0..chance.random_range(3..=8) {
        let host = sim.add_next_host();
        sim.host_mut(host).clock.ahead_ms = chance.random_range(-2_000..2_000);
        sim.start(host, Net::seed_addresses());
    }
    // Let the cluster form before the first fault. From then on, members can find each other without seeds.
    sim.run(Duration::from_secs(5));
    sim.check_views_agree()
        .map_err(|difference| format!("the cluster failed to form before the first fault: {difference}"))?;
    let mut faults = Vec::new();
    for _ in 0..FAULTS_PER_RUN {
        if let Some(fault) = sim.inject_random_fault(chance) {
            faults.push((sim.time(), fault));
        }
        sim.run(Duration::from_millis(chance.random_range(100..6_000)));
    }
    sim.network.clear_all_faults();
    for host in sim.running_hosts() {
        sim.set_time_slices(host, None);
    }
    // In half of the runs, clear the members' lists of seed addresses, so that they must reconnect by probing the
    // members that they consider failed. Skip this if a member has moved or left, because probing cannot find such a
    // member.
    let needed = |fault: &Fault| matches!(fault, Fault::RestartElsewhere | Fault::Leave);
    if seed.is_multiple_of(2) && !faults.iter().any(|(_, fault)| needed(fault)) {
        for host in sim.running_hosts() {
            if sim.host(host).swim.as_ref().is_some_and(Swim::is_synced) {
                // Ignore the result, because `Input::Seeds` never fails.
                let _ = sim.submit_request(host, Input::Seeds(Vec::new()));
            }
        }
    }
    // Make sure that at least one seed host is running.
    if !(0..SEED_HOSTS).any(|host| sim.host(host).is_up()) {
        sim.start(0, Net::seed_addresses());
    }
    // Give members that are leaving time to finish.
    sim.run(sim.parameters.leave_timeout);
    Ok((sim, faults))
}
