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
mod stamp_on_disk;
mod suspicion_ends;

use std::fmt;
use std::time::Duration;

pub use broadcast_once::BroadcastOnce;
pub use final_states::FinalStates;
pub use incarnations_rise::IncarnationsRise;
pub use no_false_left::NoFalseLeft;
pub use no_resurrection::NoResurrection;
pub use one_view::converges;
pub use packet_budget::PacketBudget;
pub use stamp_on_disk::StampOnDisk;
pub use suspicion_ends::SuspicionEnds;

use super::{Observation, Watch};
use crate::swim::{Parameters, Stamp, Swim};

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
    fn stepped(&mut self, host: usize, swim: &Swim, disk: Stamp) -> Result<(), String> {
        let _ = (host, swim, disk);
        Ok(())
    }

    /// There have been no faults for a long time.
    ///
    /// # Errors
    /// A violation.
    fn calm(&mut self, at: Duration) -> Result<(), String> {
        let _ = at;
        Ok(())
    }
}

/// Checkers and the violations that they found.
#[derive(Debug)]
pub struct Checks {
    checkers: Vec<Box<dyn Checker>>,
    broken: Vec<String>,
}

impl Checks {
    /// The given checkers.
    #[must_use]
    pub const fn of(checkers: Vec<Box<dyn Checker>>) -> Self {
        Self { checkers, broken: Vec::new() }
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
            Box::new(StampOnDisk::default()),
            Box::new(FinalStates::default()),
        ])
    }

    /// Checks the end of a run, after a long time without faults.
    pub fn calm(&mut self, at: Duration) {
        for checker in &mut self.checkers {
            keep(&mut self.broken, at, checker.calm(at));
        }
    }

    /// The result so far.
    ///
    /// # Errors
    /// The first violations with their times.
    pub fn verdict(&self) -> Result<(), String> {
        if self.broken.is_empty() { Ok(()) } else { Err(self.broken.join("\n")) }
    }
}

fn keep(broken: &mut Vec<String>, at: Duration, checked: Result<(), String>) {
    if let Err(what) = checked
        && broken.len() < KEPT
    {
        broken.push(format!("{:.3}s: {what}", at.as_secs_f64()));
    }
}

impl Watch for Checks {
    fn note(&mut self, at: Duration, observation: &Observation<'_>) {
        for checker in &mut self.checkers {
            keep(&mut self.broken, at, checker.note(at, observation));
        }
    }

    fn stepped(&mut self, at: Duration, host: usize, swim: &Swim, disk: Stamp) {
        for checker in &mut self.checkers {
            keep(&mut self.broken, at, checker.stepped(host, swim, disk));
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

    pub(super) fn member(number: u128, stamp: u64) -> Member {
        Member {
            id: id(number),
            address: crate::sim::Sim::<()>::address(1),
            metadata: bytes::Bytes::new(),
            boot: 1,
            versions: VERSIONS,
            state: MemberState::Alive,
            incarnation: Stamp::from_bits(stamp),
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
