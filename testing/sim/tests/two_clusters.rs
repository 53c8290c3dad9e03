//! Two open clusters with the same name share a network, and take over each other's addresses.
#![allow(clippy::print_stdout, reason = "tests")]
#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeMap;

use muster_sim::cluster::Cluster;
use muster_sim::scene::{ask, put, run_for, until};
use muster_test_support::history::operation::{Call, Freshness};
use uuid::Uuid;

const MACHINES: usize = 10;
const VALUES: [&str; 2] = ["production", "staging"];

struct Network {
    machines: Cluster,
    /// The machines of each cluster. The first machine keeps its node, and is the `--join` of the others.
    sides: [Vec<usize>; 2],
    ids: [Uuid; 2],
    /// The side of each node that has ever run.
    nodes: BTreeMap<Uuid, usize>,
    /// Whether gossip has had to keep a node out.
    has_met: bool,
}

fn cluster_of(machines: &Cluster, machine: usize) -> Option<Uuid> {
    machines.inspect(machine, |it| it.view.cluster_id())?
}

fn says(machines: &Cluster, machine: usize, text: &str) -> Option<()> {
    machines.inspect_parts(machine, |it| format!("{:?}", it.status()))?.contains(text).then_some(())
}

fn fenced(machines: &Cluster, machine: usize) -> Option<()> {
    machines.inspect(machine, |it| it.view.is_fenced())?.then_some(())
}

fn set_links_cut(machines: &mut Cluster, machine: usize, is_cut: bool) {
    for other in (0..MACHINES).filter(|other| *other != machine) {
        machines.sim.link(machine, other, |link| link.cut = is_cut);
        machines.sim.link(other, machine, |link| link.cut = is_cut);
    }
}

impl Network {
    fn start(seed: u64) -> Self {
        let mut machines = Cluster::new(seed, MACHINES);
        machines.synchronize_clocks();
        let sides = [vec![0, 1, 2], vec![3, 4, 5]];
        let ids = sides.each_ref().map(|side| {
            side.iter().for_each(|machine| machines.start_with_join(*machine, &side[..1]));
            until(&mut machines, "a bootstrap", |machines| cluster_of(machines, side[0]))
        });
        let mut network = Self { machines, sides, ids, nodes: BTreeMap::new(), has_met: false };
        network.settle();
        for (side, value) in network.sides.iter().zip(VALUES) {
            assert!(ask(&network.machines, side[0], put(value)).wait(&mut network.machines).is_acked());
        }
        network
    }

    /// Lets time pass, and checks that no node joins the other cluster or lists one of its nodes.
    fn run_for(&mut self, time: u64) {
        for _ in 0..time.div_ceil(20) {
            run_for(&mut self.machines, 20);
            for side in 0..2 {
                for &machine in &self.sides[side] {
                    let Some(view) = self.machines.inspect_parts(machine, |it| it.gossip.view()) else { continue };
                    self.nodes.insert(view.local, side);
                    let is_foreign = |id| self.nodes.get(&id) == Some(&(1 - side));
                    assert!(!view.members.iter().any(|it| is_foreign(it.id)), "n{machine} lists a foreign node");
                    assert!(cluster_of(&self.machines, machine).is_none_or(|id| id == self.ids[side]), "n{machine}");
                    self.has_met |= view.outsiders.iter().any(|it| is_foreign(it.id));
                }
            }
        }
    }

    /// Waits until the voters of each cluster are exactly its nodes, and all are ready.
    fn settle(&mut self) {
        for _ in 0..300 {
            self.run_for(200);
            let is_settled = |side: &Vec<usize>| {
                let nodes = side.iter().filter_map(|machine| self.machines.identity(*machine)).collect();
                side.iter().all(|machine| {
                    self.machines.inspect_parts(*machine, |it| {
                        let view = &it.replication.view;
                        view.voters() == nodes && !view.is_membership_changing() && it.why_not_ready().is_empty()
                    }) == Some(true)
                })
            };
            if self.sides.iter().all(is_settled) {
                return;
            }
        }
        let reasons = (0..MACHINES).map(|machine| self.machines.inspect_parts(machine, |it| it.why_not_ready()));
        panic!("the clusters {:?} have not settled: {:?}", self.sides, Vec::from_iter(reasons));
    }

    /// Exchanges the addresses of a node of each cluster. Each returns with its data, empty, or after `rejoin`.
    fn exchange_addresses(&mut self) {
        let places = [0, 1].map(|side| self.machines.sim.draw(1..self.sides[side].len()));
        let old = [0, 1].map(|side| self.sides[side].remove(places[side]));
        old.iter().for_each(|machine| self.machines.stop(*machine, false));
        self.machines.exchange_disks(old[0], old[1]);
        for side in 0..2 {
            let pause = self.machines.sim.draw(0..3_000);
            self.run_for(pause);
            let machine = old[1 - side];
            let mut join = vec![self.sides[side][0]];
            match self.machines.sim.draw(0..3) {
                0 => self.machines.wipe(machine),
                1 => {
                    // This node has only its remembered peers.
                    self.machines.rejoin(machine).unwrap();
                    join.clear();
                }
                _ => {}
            }
            self.machines.start_with_join(machine, &join);
            self.sides[side].push(machine);
        }
    }

    fn grow(&mut self) {
        for side in 0..2 {
            let machine = self.sides.concat().len();
            self.machines.start_with_join(machine, &self.sides[side][..1]);
            self.sides[side].push(machine);
        }
    }

    fn check_values(&mut self) {
        for (side, value) in self.sides.iter().zip(VALUES) {
            for &machine in side {
                let get = Call::Get { key: "key".to_owned(), freshness: Freshness::Linearizable };
                let seen = format!("{:?}", ask(&self.machines, machine, get).wait(&mut self.machines));
                assert!(seen.contains(value), "n{machine} returned {seen}");
            }
        }
    }
}

fn exchange_addresses_and_grow(seed: u64) {
    println!("seed {seed}");
    let mut network = Network::start(seed);
    for _ in 0..2 {
        network.exchange_addresses();
        network.settle();
        network.grow();
        network.settle();
    }
    network.check_values();
    assert!(network.has_met);
}

#[test]
fn two_clusters_stay_apart_and_grow_while_they_exchange_addresses() {
    exchange_addresses_and_grow(1);
}

#[test]
#[ignore = "repeats its scene for many seeds"]
fn two_clusters_stay_apart_with_many_seeds() {
    muster_test_support::seeds::all(2..=16).into_iter().for_each(exchange_addresses_and_grow);
}

#[test]
fn a_node_waits_while_its_seeds_lead_to_two_clusters() {
    let Network { mut machines, ids, .. } = Network::start(1);
    machines.start_with_join(6, &[1, 4]);
    run_for(&mut machines, 3_000);
    assert_eq!(cluster_of(&machines, 6), None);
    assert!(ids.iter().all(|id| says(&machines, 6, &id.to_string()).is_some()));
    machines.stop(1, false);
    run_for(&mut machines, 2_000);
    assert_eq!(cluster_of(&machines, 6), None, "silence decides nothing");
    machines.stop(6, false);
    machines.start_with_join(6, &[0]);
    assert_eq!(until(&mut machines, "the admission", |machines| cluster_of(machines, 6)), ids[0]);
}

#[test]
fn a_takeover_fences_a_running_quorum_and_can_be_undone() {
    let Network { mut machines, ids, .. } = Network::start(1);
    (2..6).for_each(|machine| machines.stop(machine, false));
    machines.recover(2, ids[0]).unwrap();
    set_links_cut(&mut machines, 2, true);
    machines.start(2);
    until(&mut machines, "the takeover", |machines| machines.inspect(2, |it| it.view.leader())?);
    set_links_cut(&mut machines, 2, false);
    // The two only remember its address.
    until(&mut machines, "two fences", |machines| (0..2).try_for_each(|machine| fenced(machines, machine)));
    assert!(!ask(&machines, 0, put("lost")).wait(&mut machines).is_acked());

    // As long as the successor runs, `unfence` does not last.
    for is_running in [true, false] {
        if !is_running {
            machines.stop(2, false);
        }
        for machine in 0..2 {
            machines.stop(machine, false);
            machines.unfence(machine);
            machines.start(machine);
        }
        run_for(&mut machines, 8_000);
        assert_eq!(ask(&machines, 0, put("later")).wait(&mut machines).is_acked(), !is_running);
    }
}

#[test]
fn a_recovered_node_waits_until_the_old_cluster_has_lost_its_quorum() {
    let Network { mut machines, ids, .. } = Network::start(1);
    (2..6).for_each(|machine| machines.stop(machine, false));
    machines.recover(2, ids[0]).unwrap();
    let assert_nothing_is_replaced_after = |machines: &mut Cluster, time| {
        run_for(machines, time);
        assert_eq!(cluster_of(machines, 2), None);
        assert!(ask(machines, 0, put("kept")).wait(machines).is_acked());
    };

    // A crash behind a broken link does not count as the first run.
    set_links_cut(&mut machines, 2, true);
    machines.start(2);
    run_for(&mut machines, 2_000);
    machines.stop(2, false);
    set_links_cut(&mut machines, 2, false);
    machines.start(2);
    assert_nothing_is_replaced_after(&mut machines, 20_000);

    // Neither a restart of the old cluster nor a broken link lets it go on.
    (0..2).for_each(|machine| machines.stop(machine, false));
    run_for(&mut machines, 5_000);
    (0..2).for_each(|machine| machines.start(machine));
    assert_nothing_is_replaced_after(&mut machines, 15_000);
    set_links_cut(&mut machines, 2, true);
    assert_nothing_is_replaced_after(&mut machines, 25_000);
    set_links_cut(&mut machines, 2, false);

    machines.stop(1, false);
    run_for(&mut machines, 10_000);
    until(&mut machines, "the takeover", |machines| machines.inspect(2, |it| it.view.leader())?);
    until(&mut machines, "the fence of the survivor", |machines| fenced(machines, 0));
    assert!(ask(&machines, 2, put("new")).wait(&mut machines).is_acked());
}

#[test]
fn two_successors_report_a_split_brain_and_do_not_fence_each_other() {
    let Network { mut machines, ids, .. } = Network::start(1);
    (0..6).for_each(|machine| machines.stop(machine, false));
    machines.set_bootstrapped();
    for machine in [1, 2] {
        machines.recover(machine, ids[0]).unwrap();
        machines.start_with_join(machine, &[1, 2]);
    }
    run_for(&mut machines, 30_000);
    for machine in [1, 2] {
        until(&mut machines, "a split brain", |machines| says(machines, machine, "split brain"));
        assert!(ask(&machines, machine, put("own")).wait(&mut machines).is_acked());
    }
}

#[test]
fn a_replaced_quorum_does_not_vote_before_it_has_asked_its_seeds() {
    let Network { mut machines, ids, .. } = Network::start(1);
    (0..6).for_each(|machine| machines.stop(machine, false));
    machines.recover(2, ids[0]).unwrap();
    machines.start(2);
    run_for(&mut machines, 5_000);
    machines.set_bootstrapped();
    (0..2).for_each(|machine| machines.start_with_join(machine, &[0, 1, 2]));
    until(&mut machines, "two stopped voters", |machines| {
        assert!((0..2).all(|machine| machines.inspect(machine, |it| it.view.may_vote()) != Some(true)));
        (0..2).try_for_each(|machine| fenced(machines, machine))
    });
}

#[test]
fn empty_seeds_do_not_bootstrap_while_a_survivor_calls_them() {
    let machines = &mut muster_sim::scene::start_cluster(1, 3);
    machines.set_bootstrapped();
    machines.seeds = 2;
    for machine in 0..2 {
        machines.stop(machine, false);
        machines.wipe(machine);
    }
    // Two seeds that start together may bootstrap before the survivor's next round of gossip.
    for machine in 0..2 {
        machines.start(machine);
        run_for(machines, 15_000);
    }
    assert_eq!([0, 1].map(|machine| cluster_of(machines, machine)), [None; 2]);
    assert!((0..2).any(|machine| says(machines, machine, "looks for its members here").is_some()));
}
