//! An operator who restores a backup under pressure: on one node, on several, on all, and while the old cluster runs.
//!
//! A client keeps writing through every node. All nodes can reach each other, so two clusters must never acknowledge
//! writes at the same time. Each restore must end in one new cluster, with exactly the keys of the backup.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use muster_server::flags::Restore;
use muster_sim_runtime::{Millis, now};
use muster_test_support::history::operation::{Call, Condition, Freshness, Seen};
use uuid::Uuid;

use super::{LIMIT, Operator, Signals, Stop, require, run_with};
use crate::cluster::Cluster;
use crate::scene::{Response, ask, put, spawn_on};

const ROUNDS: usize = 2;
/// The pause between two writes through the same node.
const WRITE_INTERVAL: Millis = 100;
/// How long a restored node runs next to the live cluster.
const SIDE_BY_SIDE: Millis = 8_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scene {
    /// Stop all nodes, restore on this many, and start the others empty.
    Replace(usize),
    /// Restore one node after the other, as in a rolling upgrade.
    Rolling,
    /// Restore on a spare machine with the usual flags, and leave the cluster running.
    NextToLive,
}

struct Drill<'a> {
    operator: &'a mut Operator,
    /// The machines of the cluster. The next one is the spare.
    nodes: Vec<usize>,
    restore: Restore,
    /// The keys that the cluster must have under `saved/`.
    keys: BTreeSet<String>,
    /// The writes in flight, each with the cluster of its node and the time when it was sent.
    writes: Vec<(Uuid, Millis, Response)>,
    /// The clusters that have acknowledged writes, each with the time when it first did, oldest first.
    served: Vec<(Uuid, Millis)>,
}

/// Runs one seed, and returns its transcript.
///
/// # Errors
/// The transcript, with the violation as its last line.
pub fn run_with_restores(seed: u64) -> Result<String, String> {
    run_with(seed, Signals::Current, |operator| Drill::run(operator, false))
}

/// Like [`run_with_restores`], but each restored node starts a cluster of its own.
///
/// # Errors
/// For nearly every seed.
pub fn run_with_isolated_restores(seed: u64) -> Result<String, String> {
    run_with(seed, Signals::Current, |operator| Drill::run(operator, true))
}

/// Returns the arguments of `restore --replace`, without a file.
pub(super) fn replacing() -> Restore {
    let mut restore = Restore::default();
    restore.purpose.replace = Some(Vec::new());
    restore
}

/// Saves `/kv` through `node`.
pub(super) fn back_up(cluster: &mut Cluster, node: usize, file: &Path) -> Result<(), String> {
    let parts = cluster.inspect_parts(node, Arc::clone).ok_or("the node is not running")?;
    let backup =
        spawn_on(cluster, node, async move { parts.simulate_backup().await.map_err(|error| error.to_string()) });
    std::fs::write(file, backup.try_wait(cluster)??).map_err(|error| error.to_string())
}

impl Drill<'_> {
    fn run(operator: &mut Operator, isolated: bool) -> Result<(), String> {
        let size = operator.pick(&[3, 3, 5]);
        operator.cluster.seeds = size;
        operator.cluster.set_bootstrapped();
        let mut restore = Restore { file: operator.cluster.directory().join("backup"), ..replacing() };
        (restore.purpose.replace, restore.purpose.isolated) = ((!isolated).then(Vec::new), isolated);
        let mut drill = Drill {
            operator,
            nodes: (0..size).collect(),
            restore,
            keys: BTreeSet::new(),
            writes: Vec::new(),
            served: Vec::new(),
        };
        drill.start_all()?;
        drill.wait_for_one_cluster()?;
        for round in 0..ROUNDS {
            drill.put(format!("saved/{round}"))?;
            back_up(&mut drill.operator.cluster, 0, &drill.restore.file)?;
            let some = drill.operator.cluster.sim.draw(2..size);
            let scenes =
                [Scene::Replace(1), Scene::Replace(some), Scene::Replace(size), Scene::Rolling, Scene::NextToLive];
            let scene = drill.operator.pick(&scenes);
            drill.operator.note(format!("{scene:?}"));
            drill.play(scene)?;
        }
        let count = drill.served.len();
        drill.operator.note(format!("{count} clusters have served, one after the other"));
        Ok(())
    }

    fn play(&mut self, scene: Scene) -> Result<(), String> {
        let clusters_before = self.served.len();
        let saved = self.keys.clone();
        self.put(format!("saved/after-{}", now()))?;
        match scene {
            Scene::Replace(restored) => {
                for (number, node) in self.operator.shuffled(&self.nodes).into_iter().enumerate() {
                    self.destroy(node)?;
                    if number < restored {
                        self.restore(node)?;
                    }
                }
                self.start_all()?;
                // One node crashes at any point of the bootstrap.
                self.pause()?;
                let node = self.operator.pick(&self.nodes);
                self.operator.stop(node, Stop::Kill)?;
                self.pause()?;
                self.operator.start(node);
            }
            Scene::Rolling => {
                for node in self.operator.shuffled(&self.nodes) {
                    self.destroy(node)?;
                    self.restore(node)?;
                    self.operator.start(node);
                    self.pause()?;
                }
                // The nodes that have met their predecessor ask for a restart.
                for node in self.nodes.clone() {
                    self.operator.stop(node, Stop::Kill)?;
                }
                self.start_all()?;
            }
            Scene::NextToLive => {
                let spare = self.nodes.len();
                self.restore(spare)?;
                self.operator.start(spare);
                self.run_for(SIDE_BY_SIDE)?;
                require(self.cluster_of(spare).is_none(), "the restored node is in a cluster")?;
                self.destroy(spare)?;
            }
        }
        self.wait_for_one_cluster()?;
        let is_replaced = scene != Scene::NextToLive;
        if is_replaced {
            self.keys = saved;
        }
        let new_clusters = usize::from(is_replaced);
        require(self.served.len() == clusters_before + new_clusters, format!("these served: {:?}", self.served))?;
        self.check_keys()
    }

    fn start_all(&mut self) -> Result<(), String> {
        for node in self.operator.shuffled(&self.nodes) {
            self.pause()?;
            self.operator.start(node);
        }
        Ok(())
    }

    fn destroy(&mut self, node: usize) -> Result<(), String> {
        self.operator.stop(node, Stop::Kill)?;
        self.operator.wipe(node);
        Ok(())
    }

    fn restore(&mut self, node: usize) -> Result<(), String> {
        self.operator.note(format!("n{node} is restored"));
        self.operator.parked.insert(node);
        self.operator.cluster.restore(node, &self.restore).map(drop)
    }

    fn put(&mut self, key: String) -> Result<(), String> {
        let put = Call::Put { key: key.clone(), value: String::new(), condition: Condition::Always, again: None };
        let seen = ask(&self.operator.cluster, 0, put).try_wait(&mut self.operator.cluster)?;
        require(seen.is_acked(), format!("the write of {key} failed: {seen:?}"))?;
        self.keys.insert(key);
        Ok(())
    }

    fn check_keys(&mut self) -> Result<(), String> {
        let expected = &self.keys;
        for node in self.nodes.clone() {
            let list = Call::List { prefix: "saved/".to_owned(), freshness: Freshness::Linearizable };
            let seen = ask(&self.operator.cluster, node, list).try_wait(&mut self.operator.cluster)?;
            let is_right = matches!(&seen, Seen::Listed { found, .. } if found.iter().map(|(key, _)| key).eq(expected));
            require(is_right, format!("n{node} lists {seen:?}, not {expected:?}"))?;
        }
        Ok(())
    }

    /// Waits until all nodes are ready, and belong to the cluster that has most recently begun to serve.
    fn wait_for_one_cluster(&mut self) -> Result<(), String> {
        let deadline = now() + LIMIT;
        loop {
            self.run_for(5 * WRITE_INTERVAL)?;
            let cluster = &self.operator.cluster;
            let reasons = self.nodes.iter().map(|node| cluster.inspect_parts(*node, |parts| parts.why_not_ready()));
            let reasons: Vec<_> = reasons.collect();
            let clusters: BTreeSet<_> = self.nodes.iter().map(|node| self.cluster_of(*node)).collect();
            let newest = self.served.last().map(|(id, _)| *id);
            if reasons.iter().all(|failed| failed.as_ref().is_some_and(Vec::is_empty)) && clusters == [newest].into() {
                return Ok(());
            }
            require(now() < deadline, format!("waited {LIMIT} ms for one cluster: {clusters:?}, {reasons:?}"))?;
        }
    }

    fn cluster_of(&self, node: usize) -> Option<Uuid> {
        self.operator.cluster.inspect(node, |replication| replication.view.cluster_id())?
    }

    fn pause(&mut self) -> Result<(), String> {
        let most = self.operator.pick(&[1, 300, 1_500, 1_500, 5_000]);
        let time = self.operator.cluster.sim.draw(0..most);
        self.run_for(time)
    }

    /// Lets time pass while the client writes.
    fn run_for(&mut self, time: Millis) -> Result<(), String> {
        for _ in 0..time {
            self.operator.cluster.step()?;
            if now().is_multiple_of(WRITE_INTERVAL) {
                self.check_acknowledgements()?;
                for node in self.operator.running() {
                    if let Some(cluster) = self.cluster_of(node) {
                        self.writes.push((cluster, now(), ask(&self.operator.cluster, node, put("value"))));
                    }
                }
            }
        }
        Ok(())
    }

    fn check_acknowledgements(&mut self) -> Result<(), String> {
        for (cluster, sent, response) in self.writes.extract_if(.., |(.., response)| response.seen().is_some()) {
            if !response.seen().is_some_and(|seen| seen.is_acked()) {
                continue;
            }
            if self.served.iter().all(|(known, _)| *known != cluster) {
                self.served.push((cluster, now()));
            }
            if let Some((newest, since)) = self.served.last()
                && *newest != cluster
                && sent >= *since
            {
                return Err(format!("two clusters acknowledge writes: {cluster} and {newest}"));
            }
        }
        Ok(())
    }
}
