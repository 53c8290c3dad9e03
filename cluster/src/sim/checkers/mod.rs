//! Properties that must hold in every run, one in each file. Each has a test with a violation that it must detect.
//!
//! ```
//! use muster_cluster::sim::{Record, Sim, checkers::Checks};
//! use muster_cluster::swim::Parameters;
//! let parameters = Parameters::LAN;
//! let mut sim = Sim::new(parameters, 42, (Record::default(), Checks::all(parameters)));
//! // ... faults ...
//! assert_eq!(sim.watch.1.verdict(), Ok(()));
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
pub use one_view::converges;
pub use packet_budget::PacketBudget;
pub use suspicion_ends::SuspicionEnds;
pub use timestamp_on_disk::TimestampOnDisk;

use super::{Observation, Watch};
use crate::swim::{HlcTimestamp, Parameters, Swim};

/// The number of violations that are reported.
const KEPT: usize = 16;

/// A property of a run.
pub trait Checker: fmt::Debug {
    /// An event happened.
    ///
    /// # Errors
    /// A violation.
    fn note(&mut self, at: Duration, observation: &Observation<'_>) -> Result<(), String> {
        let _ = (at, observation);
        Ok(())
    }

    /// A member handled an input.
    ///
    /// # Errors
    /// A violation.
    fn stepped(&mut self, host: usize, swim: &Swim, disk: HlcTimestamp) -> Result<(), String> {
        let _ = (host, swim, disk);
        Ok(())
    }

    /// There have been no faults for a long time.
    ///
    /// # Errors
    /// A violation.
    fn check_quiescent(&mut self, at: Duration) -> Result<(), String> {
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
    /// The given checkers.
    #[must_use]
    pub const fn of(checkers: Vec<Box<dyn Checker>>) -> Self {
        Self { checkers, violations: Vec::new() }
    }

    /// All checkers, for members with these parameters.
    #[must_use]
    pub fn all(parameters: Parameters) -> Self {
        Self::of(vec![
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
    pub fn check_quiescent(&mut self, at: Duration) {
        for checker in &mut self.checkers {
            record_violation(&mut self.violations, at, checker.check_quiescent(at));
        }
    }

    /// The result so far.
    ///
    /// # Errors
    /// The first violations with their times.
    pub fn verdict(&self) -> Result<(), String> {
        if self.violations.is_empty() { Ok(()) } else { Err(self.violations.join("\n")) }
    }
}

fn record_violation(violations: &mut Vec<String>, at: Duration, checked: Result<(), String>) {
    if let Err(what) = checked
        && violations.len() < KEPT
    {
        violations.push(format!("{:.3}s: {what}", at.as_secs_f64()));
    }
}

impl Watch for Checks {
    fn note(&mut self, at: Duration, observation: &Observation<'_>) {
        for checker in &mut self.checkers {
            record_violation(&mut self.violations, at, checker.note(at, observation));
        }
    }

    fn stepped(&mut self, at: Duration, host: usize, swim: &Swim, disk: HlcTimestamp) {
        for checker in &mut self.checkers {
            record_violation(&mut self.violations, at, checker.stepped(host, swim, disk));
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
            address: crate::sim::Sim::<()>::address(1),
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
            assert_eq!(checker.note(Duration::ZERO, &started(host, host as u128 + 1)), Ok(()));
        }
        checker
    }

    pub(super) fn heard(checker: &mut impl Checker, host: usize, event: Event) -> Result<(), String> {
        checker.note(Duration::ZERO, &Observation::Heard { host, event: &event })
    }
}
