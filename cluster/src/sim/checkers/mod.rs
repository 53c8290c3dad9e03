//! Checkers for the properties that must hold in every run, one per file. Each checker has a test that proves that it
//! detects a violation.
//!
//! ```
//! use muster_cluster::sim::{Recorder, Sim, checkers::Checks};
//! use muster_cluster::swim::Parameters;
//! let parameters = Parameters::LAN;
//! let mut sim = Sim::new(parameters, 42, (Recorder::default(), Checks::with_all_checkers(parameters)));
//! // ... faults ...
//! assert_eq!(sim.observer.1.ensure_no_violations(), Ok(()));
//! ```

mod broadcast_once;
mod final_states;
mod incarnations_rise;
mod no_false_left;
mod no_resurrection;
mod one_view;
mod packet_budget;
mod suspicion_ends;
mod timestamp_on_disk;

use std::fmt;
use std::time::Duration;

pub use broadcast_once::BroadcastOnce;
pub use final_states::FinalStates;
pub use incarnations_rise::IncarnationsRise;
pub use no_false_left::NoFalseLeft;
pub use no_resurrection::NoResurrection;
pub use one_view::run_until_converged;
pub use packet_budget::PacketBudget;
pub use suspicion_ends::SuspicionEnds;
pub use timestamp_on_disk::TimestampOnDisk;

use super::{Observation, SimObserver};
use crate::swim::{HlcTimestamp, Parameters, Swim};

/// The maximum number of violations that are reported.
const MAX_REPORTED_VIOLATIONS: usize = 16;

/// Checks one property of a simulated run.
pub trait Checker: fmt::Debug {
    /// Called for each event of the run.
    ///
    /// # Errors
    /// A description of the violation, if the property does not hold.
    fn observe(&mut self, at: Duration, observation: &Observation<'_>) -> Result<(), String> {
        let _ = (at, observation);
        Ok(())
    }

    /// Called after a member has handled an input.
    ///
    /// # Errors
    /// A description of the violation, if the property does not hold.
    fn after_step(&mut self, host: usize, swim: &Swim, disk: HlcTimestamp) -> Result<(), String> {
        let _ = (host, swim, disk);
        Ok(())
    }

    /// Called at the end of a run, after a long time without faults.
    ///
    /// # Errors
    /// A description of the violation, if the property does not hold.
    fn check_after_quiescence(&mut self, at: Duration) -> Result<(), String> {
        let _ = at;
        Ok(())
    }
}

/// Checkers and the violations that they found.
#[derive(Debug)]
pub struct Checks {
    checkers: Vec<Box<dyn Checker>>,
    violations: Vec<String>,
}

impl Checks {
    /// Creates an observer that runs the given checkers.
    #[must_use]
    pub const fn new(checkers: Vec<Box<dyn Checker>>) -> Self {
        Self { checkers, violations: Vec::new() }
    }

    /// Creates an observer that runs all checkers, for members with these parameters.
    #[must_use]
    pub fn with_all_checkers(parameters: Parameters) -> Self {
        Self::new(vec![
            Box::new(NoResurrection::default()),
            Box::new(IncarnationsRise::default()),
            Box::new(NoFalseLeft::default()),
            Box::new(BroadcastOnce::default()),
            Box::new(SuspicionEnds::new(parameters)),
            Box::new(PacketBudget),
            Box::new(TimestampOnDisk::default()),
            Box::new(FinalStates::default()),
        ])
    }

    /// Checks the end of a run, after a long time without faults.
    pub fn check_after_quiescence(&mut self, at: Duration) {
        for checker in &mut self.checkers {
            record_violation(&mut self.violations, at, checker.check_after_quiescence(at));
        }
    }

    /// Checks that no checker has found a violation so far.
    ///
    /// # Errors
    /// The first violations with their times.
    pub fn ensure_no_violations(&self) -> Result<(), String> {
        if self.violations.is_empty() { Ok(()) } else { Err(self.violations.join("\n")) }
    }
}

fn record_violation(violations: &mut Vec<String>, at: Duration, checked: Result<(), String>) {
    if let Err(what) = checked
        && violations.len() < MAX_REPORTED_VIOLATIONS
    {
        violations.push(format!("{:.3}s: {what}", at.as_secs_f64()));
    }
}

impl SimObserver for Checks {
    fn observe(&mut self, at: Duration, observation: &Observation<'_>) {
        for checker in &mut self.checkers {
            record_violation(&mut self.violations, at, checker.observe(at, observation));
        }
    }

    fn after_step(&mut self, at: Duration, host: usize, swim: &Swim, disk: HlcTimestamp) {
        for checker in &mut self.checkers {
            record_violation(&mut self.violations, at, checker.after_step(host, swim, disk));
        }
    }
}

/// Events for the checkers' tests.
#[cfg(test)]
mod history {
    use uuid::Uuid;

    use super::*;
    use crate::swim::wire::VERSIONS;
    use crate::swim::{Event, Member, MemberState};

    pub(super) fn id(number: u128) -> Uuid {
        Uuid::from_u128(number)
    }

    pub(super) fn member(number: u128, timestamp: u64) -> Member {
        Member {
            id: id(number),
            address: crate::sim::Sim::<()>::address_for_number(1),
            metadata: bytes::Bytes::new(),
            boot: 1,
            versions: VERSIONS,
            state: MemberState::Alive,
            incarnation: HlcTimestamp::from_bits(timestamp),
            last_heard: None,
            round_trip: None,
            suspected_by: Vec::new(),
            duplicate: false,
        }
    }

    pub(super) const fn started(host: usize, number: u128) -> Observation<'static> {
        Observation::Started { host, id: Uuid::from_u128(number), boot: 1 }
    }

    /// A checker after the start of hosts 0 and 1 with the ids 1 and 2.
    pub(super) fn of_two_hosts<C: Checker + Default>() -> C {
        let mut checker = C::default();
        for host in 0..2 {
            assert_eq!(checker.observe(Duration::ZERO, &started(host, host as u128 + 1)), Ok(()));
        }
        checker
    }

    pub(super) fn heard(checker: &mut impl Checker, host: usize, event: Event) -> Result<(), String> {
        checker.observe(Duration::ZERO, &Observation::EventEmitted { host, event: &event })
    }
}
