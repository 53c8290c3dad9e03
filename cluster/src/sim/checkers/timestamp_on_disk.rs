//! No member uses a timestamp that is not on its disk, and the invariants of the core hold.

use super::Checker;
use crate::swim::{HlcTimestamp, Swim};

/// The invariants are checked in one of this many steps, because this takes longer than the step.
const INTERVAL: u64 = 16;

/// See the module documentation.
#[derive(Debug, Default)]
pub struct TimestampOnDisk {
    steps: u64,
}

impl Checker for TimestampOnDisk {
    fn stepped(&mut self, host: usize, swim: &Swim, disk: HlcTimestamp) -> Result<(), String> {
        self.steps += 1;
        if self.steps.is_multiple_of(INTERVAL) {
            swim.check_invariants().map_err(|broken| format!("host {host}: {broken}"))?;
        }
        let own = swim.member(swim.id()).map_or(HlcTimestamp::ZERO, |own| own.incarnation);
        if own > disk { Err(format!("host {host} uses {own}, but its disk has {disk}")) } else { Ok(()) }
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
        let mut sim = Sim::new(Parameters::LAN, 1, Checks::of(vec![Box::new(TimestampOnDisk::default())]));
        for host in 0..2 {
            sim.add_next();
            sim.start(host, vec![Sim::<()>::address(1)]);
        }
        sim.run(Duration::from_secs(2));
        assert_eq!(sim.watch.verdict(), Ok(()));
        sim.lose_disk(0);
        sim.run(Duration::from_secs(2));
        assert!(sim.watch.verdict().is_err());
    }
}
