//! Checks that members persist each timestamp before they use it, and that the state machine's invariants hold.

use super::Checker;
use crate::swim::{HlcTimestamp, Swim};

/// The invariants are checked only once per this many steps, because the check is slower than a step.
const INTERVAL: u64 = 16;

/// Checks that members use only persisted timestamps, and that their internal invariants hold.
#[derive(Debug, Default)]
pub struct TimestampOnDisk {
    steps: u64,
}

impl Checker for TimestampOnDisk {
    fn after_step(&mut self, host: usize, swim: &Swim, disk: HlcTimestamp) -> Result<(), String> {
        self.steps += 1;
        if self.steps.is_multiple_of(INTERVAL) {
            swim.check_invariants().map_err(|broken| format!("host {host}: {broken}"))?;
        }
        let own = swim.member(swim.id()).map_or(HlcTimestamp::ZERO, |own| own.incarnation);
        if own > disk { Err(format!("host {host} uses timestamp {own}, but only persisted {disk}")) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::Checks;
    use super::*;
    use crate::sim::Sim;
    use crate::swim::Parameters;

    #[test]
    fn violations_are_detected() {
        let mut sim = Sim::new(Parameters::LAN, 1, Checks::new(vec![Box::new(TimestampOnDisk::default())]));
        for host in 0..2 {
            sim.add_next_host();
            sim.start(host, vec![Sim::<()>::address_for_number(1)]);
        }
        sim.run(Duration::from_secs(2));
        assert_eq!(sim.observer.ensure_no_violations(), Ok(()));
        sim.lose_disk(0);
        sim.run(Duration::from_secs(2));
        assert!(sim.observer.ensure_no_violations().is_err());
    }
}
