//! Checks that all members reach the same view within a time limit after the faults have ended.

use std::time::Duration;

use crate::sim::{Sim, SimObserver};

/// The interval between two checks.
const STEP: Duration = Duration::from_millis(100);

/// Runs the simulation until the members agree. Returns how long that took.
///
/// # Errors
/// If the members still disagree after the duration `within`.
pub fn run_until_converged<W: SimObserver>(sim: &mut Sim<W>, within: Duration) -> Result<Duration, String> {
    let begin = sim.time();
    if sim.run_until(within, STEP, |sim| sim.check_views_agree().is_ok()) {
        return Ok(sim.time() - begin);
    }
    sim.check_views_agree()
        .map(|()| within)
        .map_err(|difference| format!("views still differ after {within:?}: {difference}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::swim::Parameters;

    #[test]
    fn violations_are_detected() {
        let mut sim = Sim::new(Parameters::LOCAL, 1, ());
        for host in 0..4 {
            sim.add_next_host();
            sim.start(host, vec![Sim::<()>::address_for_number(1)]);
        }
        let bound = Duration::from_secs(10);
        assert!(run_until_converged(&mut sim, bound).is_ok());
        sim.network.put_in_group(3, 1);
        sim.run(Duration::from_secs(1));
        assert!(run_until_converged(&mut sim, bound).is_err());
        sim.network.restore_links();
        assert!(run_until_converged(&mut sim, bound).is_ok());
    }
}
