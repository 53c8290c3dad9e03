//! A random run: members start, faults happen, the faults are repaired, and then all members must agree within a bound.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use super::checkers::{Checks, converges};
use super::faults::{Fault, SEEDS};
use super::{Record, Sim};
use crate::swim::{Event, Input, Parameters, Swim};

/// After the end of all faults, members with [`Parameters::LOCAL`] agree within this time: running suspicions end,
/// failed members are probed, both sides of a partition exchange their views, and live members refute.
pub const CONVERGES_WITHIN: Duration = Duration::from_secs(20);

/// After this additional time, the replicated data of all members is equal.
const EQUAL_WITHIN: Duration = Duration::from_secs(30);

/// The number of faults in a run.
const FAULTS: usize = 14;

/// The result of a run.
#[derive(Debug, Clone, Default)]
pub struct Outcome {
    /// Two runs with equal fingerprints had the same events.
    pub fingerprint: u64,
    /// Datagrams sent.
    pub sent: u64,
    /// Datagrams lost.
    pub lost: u64,
    /// Inputs to members.
    pub steps: u64,
    /// How often each fault happened.
    pub faults: BTreeMap<Fault, u64>,
    /// The time from the repair until all members agreed.
    pub converged_in: Duration,
}

/// Runs three to eight members.
///
/// # Errors
/// A violation, with a command that repeats the run.
pub fn trial(seed: u64) -> Result<Outcome, String> {
    run(seed).map_err(|broken| {
        format!("{broken}\nrepeat with: MUSTER_SEED={seed} cargo test -p muster-cluster --test swim -- --ignored")
    })
}

type Net = Sim<(Record, Checks)>;

fn run(seed: u64) -> Result<Outcome, String> {
    let mut chance = Xoshiro256PlusPlus::seed_from_u64(seed);
    let (mut sim, history) = inject_faults(seed, &mut chance)?;
    let converged_in = check_convergence(&mut sim).map_err(|broken| format!("{broken}\nafter: {history:?}"))?;
    let mut faults = BTreeMap::new();
    for (_, fault) in history {
        *faults.entry(fault).or_default() += 1;
    }
    Ok(Outcome {
        fingerprint: sim.watch.0.fingerprint(),
        sent: sim.watch.0.sent,
        lost: sim.watch.0.lost,
        steps: sim.steps(),
        faults,
        converged_in,
    })
}

/// Checks the members after the repair. Returns how long it took until all agreed.
fn check_convergence(sim: &mut Net) -> Result<Duration, String> {
    let converged_in = converges(sim, CONVERGES_WITHIN)?;
    sim.run(CONVERGES_WITHIN.saturating_sub(converged_in));
    sim.agree().map_err(|difference| format!("they agreed only for a while: {difference}"))?;
    let quiet_since = sim.watch.0.events.len();
    sim.run(EQUAL_WITHIN);
    sim.agree().map_err(|difference| format!("later: {difference}"))?;
    if sim.different_states() != 1 {
        return Err("they see the same live members, but their data differs".to_owned());
    }
    // There must be no more suspicions or returning members.
    if let Some((at, host, event)) =
        sim.watch.0.events[quiet_since..].iter().find(|(_, _, event)| !matches!(event, Event::Synced { .. }))
    {
        return Err(format!("long after the last fault, at {at:?}, host {host} reported {event:?}"));
    }
    let now = sim.time();
    sim.watch.1.check_quiescent(now);
    sim.watch.1.verdict()?;
    Ok(converged_in)
}

/// Starts the members, injects the faults, and repairs them.
fn inject_faults(seed: u64, chance: &mut Xoshiro256PlusPlus) -> Result<(Net, Vec<(Duration, Fault)>), String> {
    let parameters = Parameters::LOCAL;
    let watch = (Record::default(), Checks::all(parameters));
    let mut sim = Sim::new(parameters, seed, watch);
    for _ in 0..chance.random_range(3..=8) {
        let host = sim.add_next();
        sim.host_mut(host).clock.ahead_ms = chance.random_range(-2_000..2_000);
        sim.start(host, Net::first_addresses());
    }
    // Once all members know each other, they no longer need seeds.
    sim.run(Duration::from_secs(5));
    sim.agree().map_err(|difference| format!("at the start: {difference}"))?;
    let mut faults = Vec::new();
    for _ in 0..FAULTS {
        if let Some(fault) = sim.random_fault(chance) {
            faults.push((sim.time(), fault));
        }
        sim.run(Duration::from_millis(chance.random_range(100..6_000)));
    }
    sim.network.repair();
    for host in sim.up() {
        sim.set_slices(host, None);
    }
    // In every second run the members lose their seeds, and must find each other through the failed members that they
    // remember. Members that moved to another address or left cannot be found in this way.
    let needed = |fault: &Fault| matches!(fault, Fault::RestartElsewhere | Fault::Leave);
    if seed.is_multiple_of(2) && !faults.iter().any(|(_, fault)| needed(fault)) {
        for host in sim.up() {
            if sim.host(host).swim.as_ref().is_some_and(Swim::is_synced) {
                // Seeds are never refused.
                let _ = sim.ask(host, Input::Seeds(Vec::new()));
            }
        }
    }
    // At least one seed must run.
    if !(0..SEEDS).any(|host| sim.host(host).is_up()) {
        sim.start(0, Net::first_addresses());
    }
    // Leaving members finish.
    sim.run(sim.parameters.leave_timeout);
    Ok((sim, faults))
}
