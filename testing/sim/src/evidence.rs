//! Shows that a fault had an effect, from the counters of the simulation and the nodes. A fault without an effect does
//! not count.

use std::time::Duration;

use muster_sim_runtime::disk::Sectors;
use muster_sim_runtime::{Disturbances, Millis};
use uuid::Uuid;

use crate::cluster::Cluster;
use crate::faults::{ActiveFault, Fault, Path};

/// The values that faults change, at one moment.
#[derive(Debug)]
pub struct Counters {
    nodes: Vec<Node>,
    disturbances: Vec<(Path, Disturbances)>,
    transfers: u64,
}

#[derive(Debug, Clone, Copy)]
struct Node {
    starts: u64,
    slept: Millis,
    clock: Duration,
    sectors: Sectors,
    failed_reads: u64,
    identity: Option<Uuid>,
}

impl Counters {
    /// Reads the current values.
    pub fn read(cluster: &Cluster) -> Self {
        let node = |node| Node {
            starts: cluster.starts(node),
            slept: cluster.sim.slept(node),
            clock: cluster.sim.clock(node),
            sectors: cluster.sim.sectors(node),
            failed_reads: cluster.sim.failed_reads(node),
            identity: cluster.identity(node),
        };
        let nodes = 0..cluster.count();
        let paths = nodes.clone().flat_map(|from| nodes.clone().map(move |to| (from, to)));
        Self {
            disturbances: paths.map(|(from, to)| ((from, to), cluster.sim.disturbances(from, to))).collect(),
            nodes: nodes.map(node).collect(),
            transfers: cluster.transfers(),
        }
    }

    /// The id that a node had, if its process ran.
    pub(crate) fn identity(&self, node: usize) -> Option<Uuid> {
        self.nodes[node].identity
    }

    /// The disturbances on these paths since `before`.
    fn disturbances_since(&self, before: &Self, paths: &[Path]) -> Disturbances {
        let mut sum = Disturbances::default();
        for ((path, now), (_, then)) in self.disturbances.iter().zip(&before.disturbances) {
            if paths.contains(path) {
                sum += *now - *then;
            }
        }
        sum
    }
}

impl ActiveFault {
    /// Describes the effect of a fault that is over, once all processes run again. Returns nothing if there was no
    /// effect.
    pub fn evidence(&self, cluster: &Cluster) -> Option<String> {
        let now = Counters::read(cluster);
        let packets = now.disturbances_since(&self.before, &self.paths);
        let count = |count: u64, what: &str| (count > 0).then(|| format!("{count} packets {what}"));
        let each = |describe: &dyn Fn(Node, Node) -> Option<String>| {
            let effects = self.on.iter().map(|&node| {
                describe(self.before.nodes[node], now.nodes[node]).map(|effect| format!("n{node} {effect}"))
            });
            effects.collect::<Option<Vec<_>>>().filter(|effects| !effects.is_empty()).map(|effects| effects.join(", "))
        };
        match self.fault {
            Fault::Kill | Fault::KillAll => each(&restarted),
            Fault::PowerOff | Fault::PowerOffAll => each(&|before, now| {
                let Sectors { lost, kept } = now.sectors;
                let lost = lost - before.sectors.lost;
                let kept = kept - before.sectors.kept;
                Some(format!("{}, {lost} of {} unsynced sectors lost", restarted(before, now)?, lost + kept))
            }),
            Fault::WipedDisk => each(&|before, now| {
                let before = before.identity?;
                let now = now.identity?;
                (before != now).then(|| format!("was {before}, is {now}"))
            }),
            Fault::BadBlocks => each(&|before, now| {
                let failed = now.failed_reads - before.failed_reads;
                (failed > 0).then(|| format!("had {failed} failed reads"))
            }),
            Fault::Pause | Fault::PauseAll | Fault::LostMajority => each(&|before, now| {
                (now.slept > before.slept).then(|| format!("was paused for {} ms", now.slept - before.slept))
            }),
            Fault::CutOff | Fault::Halves | Fault::LeaderInMinority | Fault::OneWay | Fault::Ring => {
                count(packets.cut, "dropped")
            }
            Fault::GossipCut => count(packets.datagrams_cut, "of gossip dropped"),
            Fault::StreamsCut => count(packets.streams_cut, "of streams dropped"),
            Fault::LargeLost | Fault::NewConnectionsCut | Fault::CallsCut => count(packets.filtered, "dropped"),
            Fault::Lossy => count(packets.lost, "lost"),
            Fault::Slow => count(packets.delayed, "delayed"),
            Fault::Duplicated => count(packets.duplicated, "duplicated"),
            Fault::Clocks => each(&|before, now| {
                let jumped = now.clock.abs_diff(before.clock);
                (!jumped.is_zero()).then(|| format!("changed its clock by {} s", jumped.as_secs()))
            }),
            Fault::Transfer => {
                let times = now.transfers - self.before.transfers;
                (times > 0).then(|| format!("{times} leader transfers"))
            }
        }
    }
}

fn restarted(before: Node, now: Node) -> Option<String> {
    (now.starts > before.starts).then(|| "restarted".to_owned())
}
