//! An operator copies all disks at different moments, puts the copies back, and starts the nodes in any order.
//!
//! No write that is acknowledged after the restore may be lost or missed. The cluster must return to full strength,
//! either by itself or through the procedure that it prints.

use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use muster_sim_runtime::Millis;
use muster_store::model::Author;
use muster_store::model::settings::REPLACE_AFTER;
use muster_test_support::checkers::{atomic, kept, linearizable};
use muster_test_support::history::operation::{Call, Condition, Freshness, Seen};
use muster_test_support::history::ring::{RingExecutor, RingWrite};
use muster_test_support::history::script::Executor;

use crate::client::Worker;
use crate::cluster::Cluster;
use crate::ring::{RingClient, are_equal, copies};
use crate::scene::{ask, run_for, set_setting, spawn, spawn_on, start_cluster};
use crate::watchdog;

/// The limit for each wait. It allows for several rounds of anti-entropy.
const LIMIT: Millis = 120_000;
const PACE: Duration = Duration::from_millis(200);

/// Runs the restore that a seed selects. Returns what happened.
///
/// # Errors
/// What happened, and the violation.
pub fn run_with_rollbacks(seed: u64) -> Result<String, String> {
    let count = [3, 5, 3, 4, 3, 2][seed as usize % 6];
    let mut it = Rollback::new(seed, count);
    // The nodes detect most gaps of several seconds at once, so short gaps are the harder case.
    let max_gap = [300, 1_500, 4_000, 60_000 / count as Millis][it.cluster.sim.draw(0..4_usize)];
    for node in it.shuffled_nodes() {
        match it.cluster.sim.draw(0..8) {
            0 | 1 => it.cluster.transfer(),
            2 => it.restart_all(),
            _ => {}
        }
        let gap = it.cluster.sim.draw(1..max_gap);
        it.copy_after(gap, node);
    }
    it.restore();
    for node in it.shuffled_nodes() {
        let delay = [0, 300, 3_000, 10_000][it.cluster.sim.draw(0..4_usize)];
        it.start_after(delay, node);
    }
    it.finish()
}

/// A cluster under load, and the steps of a restore.
pub struct Rollback {
    /// The cluster.
    pub cluster: Cluster,
    stop: Arc<AtomicBool>,
    transcript: String,
}

impl Rollback {
    /// Starts a cluster, and clients of both keyspaces.
    pub fn new(seed: u64, count: usize) -> Self {
        watchdog::begin(seed);
        Self::with_clients(start_cluster(seed, count))
    }

    /// Like [`Self::new`], but an absent node keeps its vote and its slots for as long as by default.
    pub fn with_lasting_voters(seed: u64, count: usize) -> Self {
        watchdog::begin(seed);
        let mut cluster = start_cluster(seed, count);
        set_setting(&mut cluster, REPLACE_AFTER.name, "5m").expect("the cluster works");
        Self::with_clients(cluster)
    }

    fn with_clients(mut cluster: Cluster) -> Self {
        let count = cluster.count();
        cluster.set_bootstrapped();
        let mut this = Self { cluster, stop: Arc::default(), transcript: format!("{count} nodes\n") };
        this.start_clients("before");
        run_for(&mut this.cluster, 2_000);
        this
    }

    /// Lets time pass, and then copies a disk.
    pub fn copy_after(&mut self, time: Millis, node: usize) {
        run_for(&mut self.cluster, time);
        self.cluster.copy_disk(node);
        self.note(&format!("n{node} is copied at {:?}", self.end_of_log(node)));
    }

    /// Cuts the nodes of `side` off from the others, and heals all other links.
    pub fn partition(&mut self, side: &[usize]) {
        let nodes = 0..self.cluster.count();
        for (from, to) in nodes.clone().flat_map(|from| nodes.clone().map(move |to| (from, to))) {
            self.cluster.sim.link(from, to, |link| link.cut = side.contains(&from) != side.contains(&to));
        }
        self.note(&format!("the nodes {side:?} are cut off"));
    }

    /// Cuts the power of a machine, and starts it with its disk or with the copy.
    pub fn restart(&mut self, node: usize, from_copy: bool) {
        self.note(&format!("n{node} restarts at {:?}; from the copy: {from_copy}", self.end_of_log(node)));
        self.cluster.stop(node, true);
        if from_copy {
            self.cluster.roll_back_disk(node);
        }
        self.cluster.start(node);
    }

    /// Lets a node ask for the leadership.
    pub fn transfer_to(&mut self, node: usize) {
        let Some(replication) = self.cluster.inspect(node, Arc::clone) else { return };
        spawn_on(&self.cluster, node, async move {
            let deadline = tokio::time::Instant::now() + Duration::from_secs(1);
            replication.requests.transfer_leadership(Some(replication.view.me()), &Author::Node, deadline).await
        });
        self.note(&format!("n{node} asks for the leadership at {:?}", self.end_of_log(node)));
    }

    /// Pauses a process, or suspends its machine together with the monotonic clock.
    pub fn pause(&mut self, node: usize, time: Millis) {
        self.note(&format!("n{node} pauses for {time} ms"));
        self.cluster.sim.pause(node);
        run_for(&mut self.cluster, time);
        if self.cluster.sim.draw(0..2) == 0 {
            self.cluster.sim.resume(node);
        } else {
            self.cluster.sim.wake(node);
        }
    }

    /// Like [`Self::finish`], but excuses the writes that a rollback has lost until the nodes have reached each other.
    ///
    /// # Errors
    /// What happened, and the violation.
    pub fn finish_after_lost_writes(&mut self) -> Result<String, String> {
        self.stop_clients();
        run_for(&mut self.cluster, 5_000);
        self.check_no_fork_is_served().map_err(|violation| format!("{}{violation}", self.transcript))?;
        self.cluster.recorder.with(std::mem::take);
        self.start_clients("after");
        self.finish()
    }

    /// The clients only add keys, so of two linearizable listings, one must contain the other.
    fn check_no_fork_is_served(&mut self) -> Result<(), String> {
        let list = Call::List { prefix: String::new(), freshness: Freshness::Linearizable };
        let mut listings = Vec::new();
        for response in Vec::from_iter((0..self.cluster.count()).map(|node| ask(&self.cluster, node, list.clone()))) {
            if let Seen::Listed { found, .. } = response.try_wait(&mut self.cluster)? {
                listings.push(found);
            }
        }
        listings.sort_by_key(Vec::len);
        let are_nested = listings.is_sorted_by(|shorter, longer| shorter.iter().all(|key| longer.contains(key)));
        if are_nested { Ok(()) } else { Err("the replicas differ".to_owned()) }
    }

    /// Kills and starts all nodes.
    pub fn restart_all(&mut self) {
        self.stop_all();
        (0..self.cluster.count()).for_each(|node| self.cluster.start(node));
        self.note("all nodes restart");
    }

    /// Kills all nodes, and puts the copies back. Only the requests from now on are checked.
    pub fn restore(&mut self) {
        self.stop_all();
        self.stop_clients();
        run_for(&mut self.cluster, 5_000);
        (0..self.cluster.count()).for_each(|node| self.cluster.roll_back_disk(node));
        self.cluster.recorder.with(std::mem::take);
        self.start_clients("after");
    }

    /// Lets time pass, and then starts a node.
    pub fn start_after(&mut self, time: Millis, node: usize) {
        run_for(&mut self.cluster, time);
        self.cluster.start(node);
        self.note(&format!("n{node} starts"));
    }

    /// Returns the term and the index of the last entry of a running node.
    pub fn end_of_log(&self, node: usize) -> Option<(u64, u64)> {
        self.cluster.inspect_parts(node, |parts| parts.end_of_log())
    }

    /// Waits for full strength, following the cluster's advice if it gives any, and checks all requests.
    ///
    /// # Errors
    /// What happened, and the violation.
    pub fn finish(&mut self) -> Result<String, String> {
        match self.heal().and_then(|how| Ok(format!("{how}; {}", self.check_requests()?))) {
            Ok(summary) => Ok(format!("{}{summary}", self.transcript)),
            Err(violation) => Err(format!("{}{violation}", self.transcript)),
        }
    }

    fn heal(&mut self) -> Result<String, String> {
        (0..5_000).try_for_each(|_| self.cluster.step())?;
        self.wait_until(|cluster| if advises_recovery(cluster) { Ok(()) } else { cluster.is_complete() })?;
        self.stop_clients();
        if advises_recovery(&self.cluster) {
            self.recover()?;
            return Ok("recovered as advised".to_owned());
        }
        self.wait_until(|cluster| cluster.is_complete().and_then(|()| are_equal(&copies(cluster)?)))?;
        let statuses = (0..self.cluster.count()).filter_map(|node| self.cluster.inspect_parts(node, |it| it.status()));
        let diverged: usize = statuses.map(|it| it.integrity.diverged_quarantines.len()).sum();
        Ok(format!("healed itself, {diverged} diverged"))
    }

    /// Follows `muster_doctor::RESTORED_DISKS_ADVICE`.
    fn recover(&mut self) -> Result<(), String> {
        let count = self.cluster.count();
        let newest = (0..count).max_by_key(|node| self.end_of_log(*node)).expect("there are nodes");
        let id = self.cluster.inspect(newest, |it| it.view.cluster_id()).flatten().ok_or("no cluster id")?;
        // A node that has already rebuilt itself has nothing to quarantine.
        let members = Vec::from_iter(
            (0..count).filter(|node| self.cluster.inspect(*node, |it| it.view.cluster_id()) != Some(None)),
        );
        self.note(&format!("the operator recovers from n{newest}"));
        self.stop_all();
        self.cluster.recover(newest, id)?;
        self.cluster.start(newest);
        for node in (0..count).filter(|node| *node != newest) {
            if members.contains(&node) {
                self.cluster.rejoin(node)?;
            }
            self.cluster.start(node);
        }
        self.wait_until(|cluster| {
            cluster.is_complete()?;
            let layout = cluster.inspect_parts(newest, |it| it.simulated_ring().layout()).ok_or("it does not run")?;
            match layout.members.values().find(|member| member.left.is_some() && member.has_data) {
                Some(former) => Err(format!("the ring still lists {former:?}")),
                None => Ok(()),
            }
        })
    }

    /// Reads every key through every node, and runs the checkers.
    fn check_requests(&mut self) -> Result<String, String> {
        let cluster = &mut self.cluster;
        let written: Vec<String> = cluster.recorder.with(|record| {
            let acked = record.operations.iter().filter(|it| it.seen.is_acked());
            acked.filter_map(|it| it.call.key().map(str::to_owned)).collect()
        });
        let quiet = cluster.recorder.now();
        let mut reads = vec![spawn(cluster, RingClient::new(cluster, 0).read_all())];
        for node in 0..cluster.count() {
            let (worker, keys) = (worker(cluster, node), written.clone());
            reads.push(spawn(cluster, async move {
                for key in keys {
                    worker.perform(&Call::Get { key, freshness: Freshness::Linearizable }, 0).await;
                }
            }));
        }
        reads.iter().try_for_each(|read| read.try_wait(cluster))?;
        let record = cluster.recorder.with(std::mem::take);
        let results = [
            ("linearizable", linearizable::check(&record)),
            ("kept", kept::check(&record)),
            ("atomic", atomic::check(&record)),
        ];
        if let Some((checker, violations)) = results.iter().find(|(_, violations)| !violations.is_empty()) {
            return Err(format!("{checker}: {}", violations[0]));
        }
        if let Some(failed) = record.ring.iter().find(|it| it.began > quiet && !it.is_done()) {
            return Err(format!("a last read of the ring failed: {failed:?}"));
        }
        let mut replicas = Vec::new();
        for node in 0..cluster.count() {
            let list = Call::List { prefix: String::new(), freshness: Freshness::Linearizable };
            match ask(cluster, node, list).try_wait(cluster)? {
                Seen::Listed { found, .. } => replicas.push(found),
                other => return Err(format!("the keys of n{node} cannot be listed: {other:?}")),
            }
        }
        if replicas.iter().any(|keys| *keys != replicas[0]) {
            return Err("the replicas differ".to_owned());
        }
        Ok(format!("{} writes to /kv were acknowledged", written.len()))
    }

    /// Starts one client per node, which writes new keys and reads them through the next node.
    fn start_clients(&mut self, prefix: &'static str) {
        self.stop = Arc::default();
        let count = self.cluster.count();
        for node in 0..count {
            let keys = |stop: Arc<AtomicBool>| {
                (0..).take_while(move |_| !stop.load(Ordering::Relaxed)).map(move |n| format!("{prefix}/{node}/{n}"))
            };
            let (worker, kv_keys) = (worker(&self.cluster, node), keys(self.stop.clone()));
            spawn(&self.cluster, async move {
                for key in kv_keys {
                    let put =
                        Call::Put { key: key.clone(), value: key.clone(), condition: Condition::Always, again: None };
                    worker.perform(&put, 0).await;
                    worker.perform(&Call::Get { key, freshness: Freshness::Linearizable }, 1).await;
                    tokio::time::sleep(PACE).await;
                }
            });
            let (client, ring_keys) = (RingClient::new(&self.cluster, node), keys(self.stop.clone()));
            spawn(&self.cluster, async move {
                for key in ring_keys {
                    client.perform(node, &key, Some(RingWrite { value: Some(key.clone()), context: None })).await;
                    client.perform((node + 1) % count, &key, None).await;
                    tokio::time::sleep(PACE * 2).await;
                }
            });
        }
    }

    fn stop_clients(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        while Arc::strong_count(&self.stop) > 1 {
            run_for(&mut self.cluster, 10);
        }
    }

    fn stop_all(&mut self) {
        (0..self.cluster.count()).for_each(|node| self.cluster.stop(node, false));
    }

    pub(super) fn shuffled_nodes(&mut self) -> Vec<usize> {
        let mut nodes = Vec::from_iter(0..self.cluster.count());
        nodes.sort_by_cached_key(|_| self.cluster.sim.draw(0..u64::MAX));
        nodes
    }

    fn wait_until(&mut self, check: impl Fn(&mut Cluster) -> Result<(), String>) -> Result<(), String> {
        let deadline = muster_sim_runtime::now() + LIMIT;
        while let Err(why) = check(&mut self.cluster) {
            if muster_sim_runtime::now() > deadline {
                return Err(format!("no full strength: {why}; the nodes say {:#?}", reported_problems(&self.cluster)));
            }
            (0..500).try_for_each(|_| self.cluster.step())?;
        }
        Ok(())
    }

    fn note(&mut self, what: &str) {
        writeln!(self.transcript, "{} ms: {what}", muster_sim_runtime::now()).expect("a string takes any text");
    }
}

fn worker(cluster: &Cluster, number: usize) -> Worker {
    Worker { number, nodes: cluster.requests.clone(), recorder: cluster.recorder.clone(), control: None }
}

/// Why the nodes have no leader, or cannot rebuild themselves.
fn reported_problems(cluster: &Cluster) -> Vec<String> {
    let statuses = (0..cluster.count()).filter_map(|node| cluster.inspect_parts(node, |parts| parts.status()));
    statuses.flat_map(|it| [it.no_leader_reason, it.integrity.rebuild_blocker]).flatten().collect()
}

fn advises_recovery(cluster: &Cluster) -> bool {
    (0..cluster.count()).any(|node| cluster.inspect(node, |it| it.view.needs_recovery()) == Some(true))
        || reported_problems(cluster).iter().any(|text| text.contains("muster-node recover"))
}
