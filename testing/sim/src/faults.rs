//! The faults of a run. Each begins at a random time and lasts until [`repair`].

use muster_sim_runtime::{Filter, Link, Millis};

use crate::bad_blocks::break_blocks;
use crate::cluster::Cluster;
use crate::evidence::Counters;

/// A kind of fault. The victim is random, and often the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Fault {
    /// Kills a process.
    Kill,
    /// Kills all processes.
    KillAll,
    /// Turns a machine off. Its disk may lose unsynced writes.
    PowerOff,
    /// Turns all machines off.
    PowerOffAll,
    /// Pauses a process.
    Pause,
    /// Pauses all processes.
    PauseAll,
    /// Isolates a machine.
    CutOff,
    /// Splits the machines into two random groups.
    Halves,
    /// Pauses so many followers that the leader has no majority.
    LostMajority,
    /// Cuts the leader and the largest possible minority off from the other machines.
    LeaderInMinority,
    /// Drops all packets to a machine, or all packets from it.
    OneWay,
    /// Connects each machine with two neighbours only.
    Ring,
    /// Loses 5 to 40 % of all packets.
    Lossy,
    /// Delays each packet by up to 200 ms.
    Slow,
    /// Duplicates half of the datagrams.
    Duplicated,
    /// Drops all datagrams.
    GossipCut,
    /// Drops the streams of a machine, but not its datagrams.
    StreamsCut,
    /// Drops large packets on some paths.
    LargeLost,
    /// Drops connection requests on some paths, while open connections keep working.
    NewConnectionsCut,
    /// Keeps some machines from calling others, which can still call them.
    CallsCut,
    /// Changes all clocks by up to a day.
    Clocks,
    /// Transfers the leadership again and again.
    Transfer,
    /// Replaces the disk of a node by an empty one.
    WipedDisk,
    /// Makes some blocks of a disk unreadable.
    BadBlocks,
}

/// All kinds.
pub const ALL: [Fault; 24] = [
    Fault::Kill,
    Fault::KillAll,
    Fault::PowerOff,
    Fault::PowerOffAll,
    Fault::Pause,
    Fault::PauseAll,
    Fault::CutOff,
    Fault::Halves,
    Fault::LostMajority,
    Fault::LeaderInMinority,
    Fault::OneWay,
    Fault::Ring,
    Fault::Lossy,
    Fault::Slow,
    Fault::Duplicated,
    Fault::GossipCut,
    Fault::StreamsCut,
    Fault::LargeLost,
    Fault::NewConnectionsCut,
    Fault::CallsCut,
    Fault::Clocks,
    Fault::Transfer,
    Fault::WipedDisk,
    Fault::BadBlocks,
];

/// The kinds that drop only some packets of a path.
pub const PARTIAL: [Fault; 3] = [Fault::LargeLost, Fault::NewConnectionsCut, Fault::CallsCut];

/// A day in milliseconds.
const DAY: i64 = 86_400_000;
/// The pause between two transfers of the leadership.
const BETWEEN_TRANSFERS: Millis = 300;

/// A direction between two machines: from and to.
pub type Path = (usize, usize);

/// A fault that has begun.
#[derive(Debug)]
pub struct ActiveFault {
    /// Its kind.
    pub fault: Fault,
    /// The affected nodes.
    pub on: Vec<usize>,
    /// The affected paths.
    pub(crate) paths: Vec<Path>,
    /// The counters before the fault.
    pub(crate) before: Counters,
}

impl Fault {
    /// Whether the fault has an effect with this number of nodes, and the cluster can survive it.
    pub fn suits(self, count: usize) -> bool {
        match self {
            Self::Kill | Self::KillAll | Self::PowerOff | Self::PowerOffAll => true,
            Self::Pause | Self::PauseAll | Self::Clocks | Self::BadBlocks => true,
            Self::WipedDisk => count > 2,
            // In a ring of three, all machines are neighbours.
            Self::Ring => count > 3,
            _ => count > 1,
        }
    }

    /// Whether the fault needs a complete cluster without another fault. Acknowledged writes survive the loss of one
    /// disk, but not always of two. And a minority is certain only if all nodes vote.
    pub fn is_exclusive(self) -> bool {
        matches!(self, Self::WipedDisk | Self::BadBlocks | Self::LostMajority | Self::LeaderInMinority)
    }

    /// Begins the fault.
    pub fn begin(self, cluster: &mut Cluster) -> ActiveFault {
        let before = Counters::read(cluster);
        let count = cluster.count();
        let mut paths = Vec::new();
        let mut change_links =
            |cluster: &mut Cluster, chosen: &dyn Fn(usize, usize) -> bool, change: &dyn Fn(&mut Link)| {
                paths = change_links(cluster, chosen, change);
            };
        let one = victim(cluster);
        let all: Vec<usize> = (0..count).collect();
        let on = match self {
            Self::Kill => stop(cluster, &[one], false),
            Self::KillAll => stop(cluster, &all, false),
            Self::PowerOff => stop(cluster, &[one], true),
            Self::PowerOffAll => stop(cluster, &all, true),
            Self::WipedDisk => {
                stop(cluster, &[one], false);
                cluster.wipe(one);
                vec![one]
            }
            Self::BadBlocks => {
                break_blocks(cluster, one);
                vec![one]
            }
            Self::Pause => {
                cluster.sim.pause(one);
                vec![one]
            }
            Self::PauseAll => {
                let awake: Vec<usize> = all.into_iter().filter(|&node| cluster.sim.is_awake(node)).collect();
                awake.iter().for_each(|&node| cluster.sim.pause(node));
                awake
            }
            Self::CutOff => {
                change_links(cluster, &|from, to| (from == one) != (to == one), &|link| link.cut = true);
                vec![one]
            }
            Self::OneWay => {
                let to_victim = cluster.sim.draw(0..2) == 0;
                change_links(cluster, &|from, to| if to_victim { to == one } else { from == one }, &|link| {
                    link.cut = true
                });
                vec![one]
            }
            Self::Halves => {
                let group: Vec<usize> = all.into_iter().filter(|_| cluster.sim.draw(0..2) == 0).collect();
                change_links(cluster, &|from, to| group.contains(&from) != group.contains(&to), &|link| {
                    link.cut = true
                });
                group
            }
            Self::LostMajority => {
                let minority = leader_with_minority(cluster);
                let others: Vec<usize> = all.into_iter().filter(|node| !minority.contains(node)).collect();
                others.iter().for_each(|&node| cluster.sim.pause(node));
                others
            }
            Self::LeaderInMinority => {
                let minority = leader_with_minority(cluster);
                let crosses = |from, to| minority.contains(&from) != minority.contains(&to);
                change_links(cluster, &crosses, &|link| link.cut = true);
                minority
            }
            Self::Ring => {
                let are_neighbours = |a: usize, b: usize| (a + 1) % count == b || (b + 1) % count == a;
                change_links(cluster, &|from, to| !are_neighbours(from, to), &|link| link.cut = true);
                all
            }
            Self::Lossy => {
                let loss = f64::from(cluster.sim.draw(5..40u32)) / 100.0;
                change_links(cluster, &|_, _| true, &|link| link.loss = loss);
                all
            }
            Self::Slow => {
                let most = cluster.sim.draw(5..200);
                change_links(cluster, &|_, _| true, &|link| link.delay = 1..=most);
                all
            }
            Self::Duplicated => {
                change_links(cluster, &|_, _| true, &|link| link.duplication = 0.5);
                all
            }
            Self::GossipCut => {
                change_links(cluster, &|_, _| true, &|link| link.datagrams_cut = true);
                all
            }
            Self::StreamsCut => {
                change_links(cluster, &|from, to| (from == one) != (to == one), &|link| link.streams_cut = true);
                vec![one]
            }
            Self::LargeLost | Self::NewConnectionsCut | Self::CallsCut => {
                let other = (one + cluster.sim.draw(1..count)) % count;
                let shapes: [&dyn Fn(usize, usize) -> bool; 6] = [
                    &|from, to| (from, to) == (one, other),
                    &|from, to| (from, to) == (one, other) || (from, to) == (other, one),
                    &|from, _| from == one,
                    &|_, to| to == one,
                    &|from, to| from == one || to == one,
                    &|_, _| true,
                ];
                let shape = shapes[cluster.sim.draw(0..shapes.len())];
                return self.begin_on_paths(cluster, shape);
            }
            Self::Clocks => {
                for &node in &all {
                    let by = cluster.sim.draw(-DAY..DAY);
                    cluster.sim.move_clock(node, by);
                }
                all
            }
            Self::Transfer => all,
        };
        ActiveFault { fault: self, on, paths, before }
    }

    /// Begins one of the [`PARTIAL`] faults on the chosen paths.
    pub fn begin_on_paths(self, cluster: &mut Cluster, chosen: &dyn Fn(usize, usize) -> bool) -> ActiveFault {
        let filter = match self {
            Self::LargeLost => Filter::LargePackets,
            Self::NewConnectionsCut => Filter::NewConnections,
            Self::CallsCut => Filter::Calls,
            _ => panic!("{self:?} chooses its own paths"),
        };
        let before = Counters::read(cluster);
        let paths = change_links(cluster, chosen, &|link| link.filter = Some(filter));
        let on =
            (0..cluster.count()).filter(|node| paths.iter().any(|(from, to)| node == from || node == to)).collect();
        ActiveFault { fault: self, on, paths, before }
    }
}

impl ActiveFault {
    /// Continues the fault. Call this for every millisecond since its beginning.
    pub fn step(&self, cluster: &mut Cluster, since: Millis) {
        if self.fault == Fault::Transfer && since.is_multiple_of(BETWEEN_TRANSFERS) {
            cluster.transfer();
        }
    }

    /// The nodes that the fault leaves with the leader and without a majority, if it is of that kind.
    pub fn minority(&self, count: usize) -> Option<Vec<usize>> {
        match self.fault {
            Fault::LostMajority => Some((0..count).filter(|node| !self.on.contains(node)).collect()),
            Fault::LeaderInMinority => Some(self.on.clone()),
            _ => None,
        }
    }

    /// The names of the affected nodes.
    pub fn names(&self) -> String {
        self.on.iter().map(|node| format!("n{node}")).collect::<Vec<_>>().join(" ")
    }
}

/// Isolates a machine.
pub fn isolate(cluster: &mut Cluster, one: usize) {
    change_links(cluster, &|from, to| (from == one) != (to == one), &|link| link.cut = true);
}

/// Repairs the network and the disks, and restarts or resumes all nodes.
pub fn repair(cluster: &mut Cluster) {
    change_links(cluster, &|_, _| true, &|link| *link = Link::default());
    for node in 0..cluster.count() {
        cluster.sim.repair_blocks(node);
        if cluster.sim.runs(node) { cluster.sim.resume(node) } else { cluster.start(node) }
    }
}

/// Chooses a node: often the leader, otherwise any.
fn victim(cluster: &mut Cluster) -> usize {
    let any = cluster.sim.draw(0..cluster.count());
    let prefers_leader = cluster.sim.draw(0..2) == 0;
    cluster.leader().filter(|_| prefers_leader).unwrap_or(any)
}

/// The leader, and as many other nodes as a minority can have.
fn leader_with_minority(cluster: &Cluster) -> Vec<usize> {
    let leader = cluster.leader().unwrap_or(0);
    let voters = cluster.full_members();
    // The read replicas join the minority, which they must not turn into a majority.
    (0..voters / 2).map(|offset| (leader + offset) % voters).chain(voters..cluster.count()).collect()
}

fn stop(cluster: &mut Cluster, nodes: &[usize], power_fails: bool) -> Vec<usize> {
    let running: Vec<usize> = nodes.iter().copied().filter(|&node| cluster.sim.runs(node)).collect();
    running.iter().for_each(|&node| cluster.stop(node, power_fails));
    running
}

fn change_links(cluster: &mut Cluster, chosen: &dyn Fn(usize, usize) -> bool, change: &dyn Fn(&mut Link)) -> Vec<Path> {
    let nodes = 0..cluster.count();
    let paths = nodes.clone().flat_map(|from| nodes.clone().map(move |to| (from, to)));
    let paths: Vec<Path> = paths.filter(|&(from, to)| from != to && chosen(from, to)).collect();
    paths.iter().for_each(|&(from, to)| cluster.sim.link(from, to, change));
    paths
}
