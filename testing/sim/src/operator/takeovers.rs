//! An operator who replaces a lost cluster, twice, while links break and old machines come back.
//!
//! Writes to both keyspaces go through every node all the time.
//!
//! - Once a majority of a cluster's voters is fenced, that cluster acknowledges no write to `/kv` that begins afterwards.
//! - A fenced node acknowledges no write to either keyspace, and is still fenced after a crash.
//! - A client that follows the nodes with the rule of the real clients never returns to an older cluster.
//! - When all machines run and all links work, every old node is fenced, and `rejoin` takes it to the newest cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use muster_api::takeover::{Lineage, Sighting};
use muster_server::flags::Restore;
use muster_sim_runtime::{Millis, now};
use muster_test_support::history::operation::Seen;
use muster_test_support::history::ring::{RingResponse, RingWrite};
use uuid::Uuid;

use super::restores::{back_up, replacing};
use super::{LIMIT, MACHINES, Operator, Signals, Stop, require, run_with};
use crate::configuration::add_secret;
use crate::ring::RingClient;
use crate::scene::{Response, ask, put};

const TAKEOVERS: usize = 2;
/// How many faults and returns follow each takeover.
const EVENTS: usize = 10;
const WRITE_INTERVAL: Millis = 100;

/// A write in flight that must fail.
enum Forbidden {
    Kv(Response<Seen>),
    Ring(Response<RingResponse>),
}

/// What was last seen of the node on a machine.
#[derive(Debug)]
struct Member {
    id: Uuid,
    cluster: Uuid,
    voters: BTreeSet<Uuid>,
    is_fenced: bool,
}

struct Story<'a> {
    operator: &'a mut Operator,
    /// The clusters, each the successor of the one before it.
    clusters: Vec<Uuid>,
    members: BTreeMap<usize, Member>,
    /// The clusters in which a majority of the voters has been fenced.
    finished: BTreeSet<Uuid>,
    /// The writes that must fail, each with the reason.
    forbidden: Vec<(String, Forbidden)>,
    refusals: usize,
    /// Clients that each visit the machines in their own order.
    clients: [Lineage; 3],
}

/// Runs one seed, and returns its transcript.
///
/// # Errors
/// The transcript, with the violation as its last line.
pub fn run_with_takeovers(seed: u64) -> Result<String, String> {
    run_with(seed, Signals::Current, |operator| {
        if operator.pick(&[false, true]) {
            add_secret(&mut operator.cluster);
        }
        let mut story = Story {
            operator,
            clusters: Vec::new(),
            members: BTreeMap::new(),
            finished: BTreeSet::new(),
            forbidden: Vec::new(),
            refusals: 0,
            clients: Default::default(),
        };
        story.play()
    })
}

impl Story<'_> {
    fn play(&mut self) -> Result<(), String> {
        let size = self.operator.pick(&[3, 3, 4, 5]);
        self.operator.start_and_wait(0)?;
        self.operator.cluster.set_bootstrapped();
        (1..size).try_for_each(|node| self.operator.start_and_wait(node))?;
        // The first node gets its `--join` only at a restart.
        self.operator.stop(0, Stop::Terminate)?;
        self.operator.start_and_wait(0)?;
        self.wait_for_new_cluster(0)?;
        for _ in 0..TAKEOVERS {
            self.pause()?;
            self.take_over()?;
            (0..EVENTS).try_for_each(|_| self.disturb())?;
        }
        self.bring_all_back()?;
        require(self.refusals > 0, "no write was sent to a fenced node")?;
        self.operator.note(format!("fenced nodes and their clusters have refused {} writes", self.refusals));
        Ok(())
    }

    /// Replaces the newest cluster, which keeps running behind a partition unless it loses its power.
    fn take_over(&mut self) -> Result<(), String> {
        let old = *self.clusters.last().expect("a cluster");
        let members = Vec::from_iter(self.members.iter().filter(|(_, it)| it.cluster == old).map(|(node, _)| *node));
        let source = self.operator.pick(&members);
        let spare = self.operator.stopped().into_iter().find(|node| !self.operator.parked.contains(node));
        let file = self.operator.cluster.directory().join("backup");
        let wants_restore = self.operator.pick(&[false, true]) || self.members[&source].voters.len() == 1;
        let heir = match spare {
            Some(spare) if wants_restore && back_up(&mut self.operator.cluster, source, &file).is_ok() => {
                self.operator.note(format!("n{spare} is restored"));
                self.operator.cluster.restore(spare, &Restore { file, ..replacing() })?;
                spare
            }
            _ => {
                // The disk of a machine without power cannot be read.
                if !self.operator.cluster.sim.runs(source) {
                    self.operator.start(source);
                }
                self.operator.stop(source, Stop::Kill)?;
                self.operator.note(format!("n{source} is recovered"));
                if let Err(refusal) = self.operator.cluster.recover(source, old) {
                    // An only voter needs no recovery, and a node that has just joined has nothing to recover.
                    return require(refusal.contains("the only voter") || refusal.contains("no cluster data"), refusal);
                }
                self.members.remove(&source);
                source
            }
        };
        self.operator.parked.insert(heir);
        (0..MACHINES).for_each(|other| self.set_link(heir, other, true));
        for node in self.operator.running() {
            if self.operator.cluster.sim.draw(0..3) == 0 {
                self.operator.stop(node, Stop::PowerOff)?;
            }
        }
        self.operator.cluster.start_alone(heir);
        self.operator.parked.remove(&heir);
        self.wait_for_new_cluster(heir)?;
        // From its next start on, it has the `--join` of the other nodes.
        self.operator.cluster.set_join(heir, &Vec::from_iter(0..MACHINES));
        Ok(())
    }

    fn disturb(&mut self) -> Result<(), String> {
        let [node, other] = [0; 2].map(|_| self.operator.cluster.sim.draw(0..MACHINES));
        match self.operator.cluster.sim.draw(0..11) {
            0 => (0..MACHINES).for_each(|other| self.set_link(node, other, true)),
            1 | 2 => (0..MACHINES).for_each(|other| self.set_link(node, other, false)),
            3 => self.set_link(node, other, false),
            4 if self.operator.cluster.sim.runs(node) => {
                let how = self.operator.pick(&[Stop::Kill, Stop::PowerOff]);
                self.operator.stop(node, how)?;
            }
            5 if !self.operator.cluster.sim.runs(node) => self.operator.start(node),
            6 | 7 => self.rejoin_if_fenced(node)?,
            _ => self.operator.parked.clone().into_iter().take(other + 1).for_each(|node| self.operator.start(node)),
        }
        self.pause()
    }

    fn bring_all_back(&mut self) -> Result<(), String> {
        self.operator.note("all links and machines return".to_owned());
        (0..MACHINES * MACHINES).for_each(|pair| self.set_link(pair / MACHINES, pair % MACHINES, false));
        // An heir that has never been restarted knows no other address, and the others may not know its address.
        for node in self.operator.running() {
            if self.members.get(&node).is_some_and(|member| member.cluster != self.clusters[0]) {
                self.operator.stop(node, Stop::Kill)?;
            }
        }
        self.operator.parked.clone().into_iter().for_each(|node| self.operator.start(node));
        let newest = *self.clusters.last().expect("a cluster");
        self.wait("all old nodes are fenced", |this| {
            this.members.values().all(|it| it.is_fenced != (it.cluster == newest))
        })?;
        self.run_for(3_000)?;
        (0..MACHINES).try_for_each(|node| self.rejoin_if_fenced(node))?;
        self.wait("all nodes and clients use the newest cluster", |this| {
            let has_joined = |node: &usize| this.members.get(node).is_some_and(|it| it.cluster == newest);
            this.operator.running().iter().all(has_joined) && this.clients.iter().all(|it| it.current() == Some(newest))
        })
    }

    fn rejoin_if_fenced(&mut self, node: usize) -> Result<(), String> {
        if self.operator.cluster.sim.runs(node) && self.members.get(&node).is_some_and(|member| member.is_fenced) {
            self.operator.stop(node, Stop::Terminate)?;
            self.operator.note(format!("n{node} rejoins"));
            self.operator.cluster.rejoin(node)?;
            self.members.remove(&node);
            self.operator.start(node);
        }
        Ok(())
    }

    fn set_link(&mut self, one: usize, other: usize, is_cut: bool) {
        if one != other {
            self.operator.cluster.sim.link(one, other, |link| link.cut = is_cut);
            self.operator.cluster.sim.link(other, one, |link| link.cut = is_cut);
        }
    }

    fn wait_for_new_cluster(&mut self, node: usize) -> Result<(), String> {
        let id = self.operator.wait_for("the id of the new cluster", |operator| {
            operator.cluster.inspect(node, |it| it.view.cluster_id()).flatten().ok_or_else(|| "it has none".to_owned())
        })?;
        self.clusters.push(id);
        self.wait("the new cluster has a leader", |this| {
            this.operator.cluster.inspect(node, |it| it.view.leader().is_some()) == Some(true)
        })
    }

    fn wait(&mut self, what: &str, holds: impl Fn(&Self) -> bool) -> Result<(), String> {
        let deadline = now() + LIMIT;
        loop {
            self.run_for(WRITE_INTERVAL)?;
            if holds(self) {
                return Ok(());
            }
            require(now() < deadline, format!("waited until {what}: {:?}, {:?}", self.clusters, self.members))?;
        }
    }

    fn pause(&mut self) -> Result<(), String> {
        let most = self.operator.pick(&[300, 1_500, 1_500, 8_000]);
        let time = self.operator.cluster.sim.draw(WRITE_INTERVAL..most);
        self.run_for(time)
    }

    fn run_for(&mut self, time: Millis) -> Result<(), String> {
        for _ in 0..time {
            self.operator.cluster.step()?;
            let has_news = self.observe()?;
            if has_news || now().is_multiple_of(WRITE_INTERVAL) {
                self.check_writes()?;
                self.write();
                self.move_clients()?;
            }
        }
        Ok(())
    }

    /// Notes the state of each running node. Returns whether one of them was just fenced.
    fn observe(&mut self) -> Result<bool, String> {
        let mut has_news = false;
        for node in self.operator.running() {
            let Some(member) = self
                .operator
                .cluster
                .inspect(node, |it| {
                    let view = &it.view;
                    Some(Member {
                        id: view.me(),
                        cluster: view.cluster_id()?,
                        voters: view.voters(),
                        is_fenced: view.is_fenced(),
                    })
                })
                .flatten()
            else {
                continue;
            };
            let was_fenced = self.members.get(&node).is_some_and(|it| it.is_fenced);
            require(member.is_fenced || !was_fenced, format!("n{node} is no longer fenced"))?;
            if member.is_fenced && !was_fenced {
                require(
                    self.clusters.last() != Some(&member.cluster),
                    format!("n{node} is fenced in the newest cluster"),
                )?;
                self.operator.note(format!("n{node} is fenced"));
                has_news = true;
            }
            self.members.insert(node, member);
        }
        if has_news {
            let fenced = BTreeSet::from_iter(self.members.values().filter(|it| it.is_fenced).map(|it| it.id));
            let lacks_quorum = |it: &Member| it.voters.difference(&fenced).count() * 2 <= it.voters.len();
            let is_finished = |id: &&Uuid| self.members.values().filter(|it| it.cluster == **id).all(lacks_quorum);
            self.finished.extend(self.clusters.iter().filter(is_finished));
        }
        Ok(has_news)
    }

    fn write(&mut self) {
        let cluster = &self.operator.cluster;
        for (&node, member) in &self.members {
            let kv = ask(cluster, node, put("value"));
            let write = RingWrite { value: Some("value".to_owned()), context: None };
            let ring = RingClient::new(cluster, 0).begin(cluster, node, &format!("{}", now() % 7), Some(write));
            if member.is_fenced {
                let why = format!("n{node}, which was fenced at {} ms,", now());
                self.forbidden.extend([(why.clone(), Forbidden::Kv(kv)), (why, Forbidden::Ring(ring))]);
            } else if self.finished.contains(&member.cluster) {
                let why = format!("n{node}, whose cluster had a fenced majority at {} ms,", now());
                self.forbidden.push((why, Forbidden::Kv(kv)));
            }
        }
    }

    fn check_writes(&mut self) -> Result<(), String> {
        for (why, write) in std::mem::take(&mut self.forbidden) {
            let is_acked = match &write {
                Forbidden::Kv(response) => response.seen().map(|seen| seen.is_acked()),
                Forbidden::Ring(response) => response.seen().map(|seen| matches!(seen, RingResponse::Found(_))),
            };
            match is_acked {
                None => self.forbidden.push((why, write)),
                Some(false) => self.refusals += 1,
                Some(true) => return Err(format!("{why} has acknowledged a write")),
            }
        }
        Ok(())
    }

    /// Lets each client hear from one node what that node's response headers would say.
    fn move_clients(&mut self) -> Result<(), String> {
        for client in &mut self.clients {
            let node = self.operator.cluster.sim.draw(0..MACHINES);
            let Some(identity) = self.operator.cluster.inspect_parts(node, |it| Arc::clone(&it.services.identity))
            else {
                continue;
            };
            let (id, replaces) = match (identity.takeover(), identity.cluster_id()) {
                (Some(takeover), _) => (takeover.successor, takeover.replaces),
                (None, Some(id)) => (id, identity.replaced_clusters()),
                (None, None) => continue,
            };
            let age = |id| self.clusters.iter().position(|it| Some(*it) == id);
            let left = client.follow(&Sighting { id, replaces, is_registered: false });
            require(age(left) < age(client.current()), format!("a client has gone back from {left:?} to {id}"))?;
        }
        Ok(())
    }
}
