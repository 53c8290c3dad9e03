//! The faults, one per file. Each file describes the fault and the evidence that it really took effect. A fault without
//! this evidence fails the run.

mod alone;
mod amid_loss;
mod blackout;
mod both_sides;
mod bridge;
mod clock_drift;
mod clock_far;
mod clock_jump;
mod clock_strobe;
mod corrupted;
mod crash_at_sync;
mod cut_file;
mod cut_off;
mod death_in_fill;
mod delayed;
mod delete_in_repair;
mod doubled;
mod failed_sync;
mod falsified;
mod flipped_bit;
mod flood;
mod former_owner;
mod full_disk;
mod gossip_cut;
mod growth;
mod growth_under_cut;
mod half_open;
mod halves;
mod interrupted_change;
mod io_error;
mod kill;
mod kill_all;
mod long_cut;
mod lossy;
mod lost_majority;
mod minority;
mod narrow;
mod new_address;
mod old_disk;
mod one_way;
mod overtaken;
mod pause;
mod pause_all;
mod power_off;
mod read_error;
mod registry_gone;
mod registry_wiped;
mod replaced_under_cut;
mod restart;
mod ring;
mod ring_keys;
mod rot;
mod slow_disk;
mod stalled_disk;
mod streams_cut;
mod torn_writes;
mod transfer;
mod unsynced_lost;
mod upgrade;
mod wiped_disk;

use std::future::Future;
use std::pin::Pin;
use std::time::{Duration, Instant};

use muster_test_support::checkers::live::RESUMES_WITHIN;
use rand::RngExt;

use crate::cluster::SOON;
use crate::torture::World;
use crate::wire::{Faults, Forwarded, Wire};
use crate::{firewall, until};

/// 2 s: during a shorter fault, a new leader may not be elected.
const LASTING: Duration = Duration::from_secs(2);

/// The target of a fault, and the evidence that it took effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Injected {
    /// Description of the target.
    pub on: String,
    /// Evidence that the fault took effect.
    pub evidence: String,
}

/// A running fault: it begins, lasts for a while and is removed again.
pub type Injecting<'a> = Pin<Box<dyn Future<Output = Result<Injected, String>> + 'a>>;

/// Runs a fault.
type Inject = fn(&mut World, Duration) -> Injecting<'_>;

/// Requirements of a fault besides nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Needs {
    /// Nothing else.
    Nodes,
    /// A registry.
    Registry,
    /// Simulated disks.
    Disks,
    /// Simulated clocks.
    Clocks,
    /// Nodes that started with an earlier release.
    Earlier,
}

/// The environment, which determines the possible faults.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Context {
    /// Number of nodes.
    pub nodes: usize,
    /// Whether there is a registry.
    pub registry: bool,
    /// Whether the nodes have simulated disks.
    pub disks: bool,
    /// Whether the nodes have simulated clocks.
    pub clocks: bool,
    /// Whether the nodes started with an earlier release.
    pub earlier: bool,
}

/// A fault.
#[derive(Debug, Clone, Copy)]
pub struct Fault {
    /// Name.
    pub name: &'static str,
    /// Minimum number of nodes.
    pub nodes: usize,
    /// Requirements besides nodes.
    pub needs: Needs,
    /// Runs the fault for this long and removes it.
    pub inject: Inject,
}

const fn fault(name: &'static str, nodes: usize, inject: Inject) -> Fault {
    Fault { name, nodes, needs: Needs::Nodes, inject }
}

const fn on_disk(name: &'static str, nodes: usize, inject: Inject) -> Fault {
    Fault { needs: Needs::Disks, ..fault(name, nodes, inject) }
}

const fn by_clock(name: &'static str, inject: Inject) -> Fault {
    Fault { needs: Needs::Clocks, ..fault(name, 1, inject) }
}

/// A control, never chosen at random: a minority that acts as a whole cluster.
pub const MINORITY: Fault = fault("minority", 3, minority::inject);

/// All faults.
pub const FAULTS: [Fault; 65] = [
    fault("kill", 3, kill::inject),
    fault("kill-leader", 3, kill::inject_on_leader),
    fault("kill-all", 1, kill_all::inject),
    fault("pause", 3, pause::inject),
    fault("pause-all", 1, pause_all::inject),
    fault("restart", 1, restart::inject),
    fault("power-off", 3, power_off::inject),
    fault("cut-off", 3, cut_off::inject),
    fault("alone", 3, alone::inject),
    fault("halves", 3, halves::inject),
    fault("lost-majority", 3, lost_majority::inject_pause),
    fault("leader-in-minority", 5, lost_majority::inject_partition),
    fault("one-way", 3, one_way::inject),
    fault("bridge", 3, bridge::inject),
    fault("ring", 4, ring::inject),
    fault("lossy", 2, lossy::inject),
    fault("amid-loss", 3, amid_loss::inject),
    fault("doubled", 2, doubled::inject),
    fault("narrow", 2, narrow::inject),
    fault("delayed", 3, delayed::inject),
    fault("overtaken", 2, overtaken::inject),
    fault("corrupted", 2, corrupted::inject),
    fault("falsified", 2, falsified::inject),
    fault("gossip-cut", 3, gossip_cut::inject),
    fault("streams-cut", 3, streams_cut::inject),
    fault("half-open", 3, half_open::inject),
    Fault { needs: Needs::Registry, ..fault("registry-gone", 1, registry_gone::inject) },
    Fault { needs: Needs::Registry, ..fault("registry-wiped", 1, registry_wiped::inject) },
    fault("wiped-disk", 3, wiped_disk::inject),
    fault("full-disk", 3, full_disk::inject),
    fault("brim-full-disk", 3, full_disk::inject_completely_full),
    fault("old-disk", 3, old_disk::inject),
    fault("new-address", 3, new_address::inject),
    fault("growth", 3, growth::inject),
    fault("transfer", 3, transfer::inject),
    fault("long-cut", 3, long_cut::inject),
    fault("flood", 3, flood::inject),
    fault("interrupted-change", 3, interrupted_change::inject),
    fault("growth-under-cut", 3, growth_under_cut::inject),
    fault("replaced-under-cut", 5, replaced_under_cut::inject),
    fault("both-sides", 3, both_sides::inject),
    fault("delete-in-repair", 3, delete_in_repair::inject),
    fault("death-in-fill", 3, death_in_fill::inject),
    fault("replaced-owner", 3, former_owner::inject_replaced),
    fault("removed-owner", 3, former_owner::inject_removed),
    Fault { needs: Needs::Earlier, ..fault("upgrade", 1, upgrade::inject) },
    on_disk("unsynced-lost", 1, unsynced_lost::inject),
    on_disk("torn-writes", 1, torn_writes::inject),
    on_disk("blackout", 1, blackout::inject),
    on_disk("crash-at-sync", 1, crash_at_sync::inject),
    on_disk("failed-sync", 3, failed_sync::inject),
    on_disk("io-error", 3, io_error::inject),
    on_disk("read-error", 3, read_error::inject),
    on_disk("stalled-disk", 3, stalled_disk::inject),
    on_disk("slow-disk", 3, slow_disk::inject),
    on_disk("flipped-bit", 3, flipped_bit::inject),
    on_disk("rot", 3, rot::inject),
    on_disk("cut-file", 3, cut_file::inject),
    by_clock("clock-jump", clock_jump::inject),
    by_clock("clock-jump-all", clock_jump::inject_all),
    by_clock("clock-far", clock_far::inject),
    by_clock("clock-strobe", clock_strobe::inject),
    by_clock("clock-strobe-all", clock_strobe::inject_all),
    by_clock("clock-drift", clock_drift::inject),
    by_clock("clock-drift-all", clock_drift::inject_all),
];

impl Context {
    /// The missing requirement of a fault, if any.
    fn missing_requirement(&self, fault: &Fault) -> Option<String> {
        match fault.needs {
            _ if fault.nodes > self.nodes => Some(format!("{} nodes", fault.nodes)),
            Needs::Registry if !self.registry => Some("a registry".to_owned()),
            Needs::Disks if !self.disks => Some("simulated disks (--disks)".to_owned()),
            Needs::Clocks if !self.clocks => Some("simulated clocks".to_owned()),
            Needs::Earlier if !self.earlier => Some("the programs of an earlier release (--from)".to_owned()),
            Needs::Nodes | Needs::Registry | Needs::Disks | Needs::Clocks | Needs::Earlier => None,
        }
    }
}

/// Whether one of the named faults requires a registry.
pub fn need_registry(names: &[String]) -> bool {
    FAULTS.iter().any(|fault| fault.needs == Needs::Registry && names.iter().any(|name| name == fault.name))
}

/// The named faults. Without names, all faults that are possible in this environment.
///
/// # Errors
/// When a name is unknown, or the environment lacks a requirement.
pub fn chosen(names: &[String], context: Context) -> Result<Vec<Fault>, String> {
    if names.is_empty() {
        return Ok(FAULTS.into_iter().filter(|fault| context.missing_requirement(fault).is_none()).collect());
    }
    let named = |name: &String| {
        let found = FAULTS.into_iter().find(|fault| fault.name == name);
        let known = || FAULTS.map(|fault| fault.name).join(", ");
        let found = found.ok_or_else(|| format!("unknown fault {name}; expected one of: {}", known()))?;
        context
            .missing_requirement(&found)
            .map_or(Ok(found), |missing_requirement| Err(format!("{name} requires {missing_requirement}")))
    };
    names.iter().map(named).collect()
}

/// Keeps the current firewall rules for a while, counts the dropped packets and removes the rules.
async fn hold_partition(world: &World, on: String, hold: Duration) -> Result<Injected, String> {
    tokio::time::sleep(hold).await;
    // There may have been no gossip to drop so far.
    let matched_packets = until(SOON, async || {
        let matched_packets =
            (0..world.net.machines()).map(|machine| firewall::matched_packets(&world.net, machine)).sum::<u64>();
        (matched_packets > 0).then_some(matched_packets)
    });
    let matched_packets = matched_packets.await.unwrap_or(0);
    clear_firewalls(world);
    match matched_packets {
        0 => Err(format!("no packets were dropped on {on}")),
        matched_packets => Ok(Injected { on, evidence: format!("{matched_packets} packets dropped") }),
    }
}

/// Like [`hold_partition`], for a partition that leaves these nodes with a majority.
async fn hold_partition_around(
    world: &mut World,
    majority: &[usize],
    on: String,
    hold: Duration,
) -> Result<Injected, String> {
    let went_on = hold_with(world, majority, hold).await;
    let Injected { on, evidence } = hold_partition(world, on, Duration::ZERO).await?;
    Ok(Injected { on, evidence: format!("{evidence}{}", went_on?) })
}

/// Keeps a fault that affects only this node. If it lasts, writes through each of the others must succeed meanwhile.
/// Returns a note with the time.
async fn hold_without(world: &mut World, victim: usize, hold: Duration) -> Result<String, String> {
    let others = world.others(&[victim]);
    hold_with(world, &others, hold).await
}

/// Like [`hold_without`], with the unaffected nodes. Nothing is checked if the list is empty.
async fn hold_with(world: &mut World, others: &[usize], hold: Duration) -> Result<String, String> {
    if hold < LASTING || others.is_empty() {
        tokio::time::sleep(hold).await;
        return Ok(String::new());
    }
    let since = Instant::now();
    let went_on = world.writes_through(others, RESUMES_WITHIN).await;
    let took = since.elapsed();
    tokio::time::sleep(hold.saturating_sub(took)).await;
    let told = || format!(", writes through the others after {} ms", took.as_millis());
    went_on.then(told).ok_or_else(|| format!("no writes through the others for {RESUMES_WITHIN:?}"))
}

/// Kills the leader during another fault that affects all nodes. The others must elect a leader and accept writes.
/// Returns a note with the time.
async fn leader_dies(world: &mut World, hold: Duration) -> Result<String, String> {
    let leader = world.leader().await?;
    world.cluster.nodes[leader].kill();
    let without = hold_without(world, leader, hold.max(LASTING)).await;
    world.start(leader).await;
    without
}

/// Makes a machine's cable faulty for a while. Returns the counters of its frames.
async fn hold_wire(world: &mut World, machine: usize, faults: &Faults, hold: Duration) -> Result<Forwarded, String> {
    let wire = Wire::lay(&world.net, machine, faults, world.rng.random())?;
    tokio::time::sleep(hold).await;
    let forwarded = wire.heal()?;
    match forwarded.refused {
        0 => Ok(forwarded),
        refused => Err(format!("{refused} frames could not be forwarded: {forwarded:?}")),
    }
}

/// Drops all packets between two groups of nodes.
fn block_between(world: &World, one: &[usize], other: &[usize], kind: firewall::Kind) -> Result<(), String> {
    let mut pairs = one.iter().map(|machine| (machine, other)).chain(other.iter().map(|machine| (machine, one)));
    clear_firewalls_on_error(
        world,
        pairs.try_for_each(|(&machine, those)| firewall::block_incoming(&world.net, machine, those, kind)),
    )
}

/// Removes all firewall rules after an error, so that no half-built partition remains.
fn clear_firewalls_on_error<T>(world: &World, built: Result<T, String>) -> Result<T, String> {
    built.inspect_err(|_| clear_firewalls(world))
}

/// Removes the firewall rules of all machines.
pub(crate) fn clear_firewalls(world: &World) {
    (0..world.net.machines()).for_each(|machine| firewall::open(&world.net, machine));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_names_are_unique_and_others_are_refused() {
        let context = Context { nodes: 3, registry: false, disks: false, clocks: false, earlier: false };
        let chosen = |name: &str| chosen(&[name.to_owned()], context);
        assert_eq!(chosen("kill").map(|found| found.len()), Ok(1));
        assert!(chosen("kil").is_err());
        assert!(chosen("ring").is_err(), "requires four nodes");
        assert!(
            chosen("registry-gone").is_err() && need_registry(&["registry-gone".to_owned()]),
            "requires a registry"
        );
        assert!(chosen("blackout").is_err(), "requires disks");
        assert!(chosen("clock-jump").is_err(), "requires clocks");
        assert!(chosen("upgrade").is_err(), "requires an earlier release");
        for fault in FAULTS {
            assert_eq!(FAULTS.iter().filter(|other| other.name == fault.name).count(), 1, "{}", fault.name);
        }
    }
}
