//! Partitions, long pauses and leader transfers, during which a machine may be failed over to an old copy of its disk.
//!
//! Only a seed with such a rollback may lose writes. No seed may end with replicas that differ.

use muster_sim_runtime::Millis;

use super::rollbacks::Rollback;
use crate::scene::run_for;

/// The longest pause outlasts the owners' memory of the ring's writes.
const PAUSES: [Millis; 6] = [200, 500, 1_500, 3_000, 12_000, 130_000];

/// Runs the faults that a seed draws. Returns what happened.
///
/// # Errors
/// What happened, and the violation.
pub fn run_with_failovers(seed: u64) -> Result<String, String> {
    let count = if seed.is_multiple_of(5) { 5 } else { 3 };
    let mut it = Rollback::with_lasting_voters(seed, count);
    // The machine begins on the larger side of a partition, and then changes sides.
    let nodes = it.shuffled_nodes();
    let (minority, machine) = (&nodes[..count / 2], nodes[count / 2]);
    disturb(&mut it, &nodes);
    it.partition(minority);
    let delay = it.cluster.sim.draw(0..300);
    it.copy_after(delay, machine);
    disturb(&mut it, &nodes[count / 2..]);

    it.partition(&nodes[..=count / 2]);
    let has_rollback = it.cluster.sim.draw(0..4) > 0;
    it.restart(machine, has_rollback);
    run_for(&mut it.cluster, 2_000);
    disturb(&mut it, &nodes[..=count / 2]);

    it.partition(&[]);
    disturb(&mut it, &nodes);
    if has_rollback { it.finish_after_lost_writes() } else { it.finish() }
}

/// Transfers the leadership among `nodes`, or pauses them, a few times.
fn disturb(it: &mut Rollback, nodes: &[usize]) {
    for _ in 0..it.cluster.sim.draw(1..3) {
        let node = nodes[it.cluster.sim.draw(0..nodes.len())];
        if it.cluster.sim.draw(0..6) == 0 {
            let time = PAUSES[it.cluster.sim.draw(0..PAUSES.len())];
            it.pause(node, time);
        } else {
            it.transfer_to(node);
        }
        let time = it.cluster.sim.draw(50..900);
        run_for(&mut it.cluster, time);
    }
}
