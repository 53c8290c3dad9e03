//! An impatient operator: it adds, restarts, replaces and removes nodes while clients write to both keyspaces.
//!
//! It waits for readiness after each start, and for `muster wait safe-to-stop` between two stops. It looks at nothing
//! else, and acts within 20 ms. No acknowledged write may be lost, and writes must always resume.

mod failovers;
mod faults;
mod restores;
mod rollbacks;
mod takeovers;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use muster_sim_runtime::{Millis, now};
use muster_store::model::Author;
use muster_test_support::history::operation::{Call, Condition, Freshness, Seen};
use muster_test_support::history::ring::{RingExecutor, RingResponse, RingWrite};
use tokio::time::{Instant, sleep};
use uuid::Uuid;

pub use self::failovers::run_with_failovers;
pub use self::faults::run_under_faults;
pub use self::restores::{run_with_isolated_restores, run_with_restores};
pub use self::rollbacks::{Rollback, run_with_rollbacks};
pub use self::takeovers::run_with_takeovers;
use crate::cluster::Cluster;
use crate::ring::RingClient;
use crate::scene::{ask, spawn, spawn_on};
use crate::watchdog;

const MACHINES: usize = 7;
const CHANGES: usize = 6;
/// The limit for every wait. It is below the default of `replace-after`, so that this timeout rescues no run.
const LIMIT: Millis = 90_000;
const POLL_INTERVAL: Millis = 20;
/// The pause between two writes to a keyspace.
const PACE: Duration = Duration::from_millis(50);

/// The signals that the operator trusts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Signals {
    /// Those of this release.
    Current,
    /// Any node may stop while all nodes answer and no disk is full. Runs under faults must fail.
    ResponsesOnly,
    /// A new node is ready once it has caught up. Runs with them must fail.
    CatchUpOnly,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stop {
    Kill,
    PowerOff,
    Terminate,
    /// SIGTERM with `--leave-on-stop`.
    Leave,
}

/// The keys whose writes were acknowledged. Each key is written once.
#[derive(Debug, Clone, Default)]
struct Acked {
    kv: BTreeSet<String>,
    ring: BTreeSet<String>,
}

struct Operator {
    cluster: Cluster,
    signals: Signals,
    /// Whether it runs `muster cluster retire` after a removal. Otherwise the cluster has a short `replace-after`.
    removes: bool,
    /// The stopped machines that still have a disk.
    parked: BTreeSet<usize>,
    /// The node that has stopped last, until the cluster says that another one may stop.
    gone: Option<(usize, Uuid)>,
    acked: Arc<Mutex<Acked>>,
    transcript: Vec<String>,
}

/// Runs one seed, and returns its transcript.
///
/// # Errors
/// The transcript, with the violation as its last line.
pub fn run(seed: u64, signals: Signals) -> Result<String, String> {
    run_with(seed, signals, Operator::work)
}

fn run_with(seed: u64, signals: Signals, work: fn(&mut Operator) -> Result<(), String>) -> Result<String, String> {
    watchdog::begin(seed);
    let mut cluster = Cluster::new(seed, MACHINES);
    let removes = cluster.sim.draw(0..3) > 0;
    cluster.replace_after = if removes { "5m" } else { "12s" };
    cluster.wanted_voters = [3, 5, 5][cluster.sim.draw(0..3)];
    if cluster.sim.draw(0..3) == 0 {
        cluster.zones = "aaabbcc".chars().collect();
    }
    let transcript = vec![format!(
        "{} voters, replace-after {}, zones {:?}",
        cluster.wanted_voters, cluster.replace_after, cluster.zones
    )];
    let mut operator =
        Operator { cluster, signals, removes, parked: BTreeSet::new(), gone: None, acked: Arc::default(), transcript };
    let result = work(&mut operator);
    let transcript = operator.transcript.join("\n");
    match result {
        Ok(()) => Ok(transcript),
        Err(violation) => Err(format!("{transcript}\n{violation}")),
    }
}

impl Operator {
    fn work(&mut self) -> Result<(), String> {
        self.start_and_wait(0)?;
        self.cluster.set_bootstrapped();
        self.write_to_kv(0, 1);
        let initial_nodes = self.cluster.sim.draw(2..5);
        // The ring may be created at any size of the cluster, and after any change.
        let ring_begins = self.cluster.sim.draw(0..initial_nodes + CHANGES / 2);
        for step in 0..initial_nodes + CHANGES {
            if step == ring_begins {
                self.write_to_ring();
            }
            if step < initial_nodes { self.add()? } else { self.change()? }
        }
        self.check()
    }

    fn change(&mut self) -> Result<(), String> {
        let running = self.running();
        let node = self.pick(&running);
        let has_room = running.len() < MACHINES;
        match self.cluster.sim.draw(0..10) {
            0 if has_room => self.add(),
            1..=3 if has_room => self.add().and_then(|()| self.remove(node)),
            4 | 5 if running.len() > 3 => self.remove(node),
            6 => self.restart(&[node]),
            7 => self.restart(&running),
            _ => {
                self.remove(node)?;
                self.pause()?;
                // A node that returns with its disk is not a replacement.
                let next = self.pick(&self.stopped());
                self.wipe(next);
                self.start_and_wait(next)
            }
        }
    }

    /// Starts a new node, or a node that was stopped earlier.
    fn add(&mut self) -> Result<(), String> {
        let node = self.pick(&self.stopped());
        self.start_and_wait(node)
    }

    fn remove(&mut self, node: usize) -> Result<(), String> {
        self.wait_until_safe()?;
        self.gone = self.cluster.identity(node).map(|id| (node, id));
        let how = self.pick(&[Stop::Kill, Stop::PowerOff, Stop::Terminate, Stop::Leave]);
        self.stop(node, how)?;
        if how == Stop::Leave || self.cluster.sim.draw(0..3) > 0 {
            self.wipe(node);
        }
        Ok(())
    }

    /// Stops these nodes in any order, and starts them in another one.
    fn restart(&mut self, nodes: &[usize]) -> Result<(), String> {
        self.wait_until_safe()?;
        for node in self.shuffled(nodes) {
            let how = self.pick(&[Stop::Kill, Stop::PowerOff, Stop::Terminate]);
            self.stop(node, how)?;
            self.pause()?;
        }
        for node in self.shuffled(nodes) {
            self.pause()?;
            self.start(node);
        }
        nodes.iter().try_for_each(|node| self.wait_until_ready(*node))
    }

    fn start(&mut self, node: usize) {
        let disk = if self.parked.remove(&node) { "its disk" } else { "an empty disk" };
        self.note(format!("n{node} starts with {disk}"));
        self.cluster.start(node);
    }

    fn start_and_wait(&mut self, node: usize) -> Result<(), String> {
        let is_new = !self.parked.contains(&node);
        self.start(node);
        self.wait_until_ready(node)?;
        self.gone.take_if(|(gone, _)| is_new || *gone == node);
        Ok(())
    }

    fn stop(&mut self, node: usize, how: Stop) -> Result<(), String> {
        self.note(format!("n{node} stops: {how:?}"));
        match how {
            Stop::Kill | Stop::PowerOff => self.cluster.stop(node, how == Stop::PowerOff),
            Stop::Terminate | Stop::Leave => self.cluster.terminate(node, how == Stop::Leave),
        }
        self.parked.insert(node);
        self.wait_for("the stop", |this| require(!this.cluster.sim.runs(node), "the node still runs"))
    }

    fn wipe(&mut self, node: usize) {
        if self.parked.remove(&node) {
            self.note(format!("n{node} loses its disk"));
            self.cluster.wipe(node);
        }
    }

    fn wait_until_ready(&mut self, node: usize) -> Result<(), String> {
        self.wait_for(&format!("the readiness of n{node}"), |this| {
            let mut failed = this.cluster.inspect_parts(node, |parts| parts.why_not_ready()).ok_or("it is starting")?;
            failed.retain(|(check, _)| this.signals != Signals::CatchUpOnly || check != "takeover");
            require(failed.is_empty(), format!("{failed:?}"))
        })
    }

    fn wait_until_safe(&mut self) -> Result<(), String> {
        let Some((machine, id)) = self.gone.take() else { return Ok(()) };
        let removes = self.removes;
        if removes {
            self.wipe(machine);
        }
        self.wait_for("safe-to-stop", |this| {
            let node = this.pick(&this.running());
            let parts = this.cluster.inspect_parts(node, Arc::clone).ok_or("the node is starting")?;
            let asking = spawn_on(&this.cluster, node, async move {
                let replication = &parts.replication;
                if removes && !replication.view.is_removed(id) {
                    let deadline = Instant::now() + Duration::from_secs(5);
                    let _: Result<_, _> = replication.requests.remove_dead_member(id, &Author::Node, deadline).await;
                }
                parts.handover.check_safe_to_stop(None).await
            });
            let check = asking.try_wait(&mut this.cluster)?;
            require(check.ok, check.message)
        })
    }

    /// Keeps writing new keys from `clients` concurrent clients. The values are padded to `length` bytes.
    fn write_to_kv(&self, length: usize, clients: usize) {
        for client in 0..clients {
            let nodes = self.cluster.requests.clone();
            let acked = self.acked.clone();
            spawn(&self.cluster, async move {
                for number in (client..).step_by(clients) {
                    let key = number.to_string();
                    let value = format!("{key:length$}");
                    let put = Call::Put { key: key.clone(), value, condition: Condition::Always, again: None };
                    if nodes.ask(number % MACHINES, put).await.is_acked() {
                        acked.lock().unwrap().kv.insert(key);
                    }
                    sleep(PACE * clients as u32).await;
                }
            });
        }
    }

    fn write_to_ring(&mut self) {
        self.note("the first request to the ring".to_owned());
        let client = RingClient::new(&self.cluster, 0);
        let acked = self.acked.clone();
        spawn(&self.cluster, async move {
            for number in 0..=usize::MAX {
                let key = number.to_string();
                let write = RingWrite { value: Some(key.clone()), context: None };
                if let RingResponse::Found(_) = client.perform(number % MACHINES, &key, Some(write)).await {
                    acked.lock().unwrap().ring.insert(key);
                }
                sleep(PACE).await;
            }
        });
    }

    /// Checks that writes resume, and that all acknowledged writes are there. The loss of one more node shows that the
    /// last signal was right, too.
    fn check(&mut self) -> Result<(), String> {
        let last = self.pick(&self.running());
        self.remove(last)?;
        let acked = self.acked.lock().unwrap().clone();
        self.wait_for_new_writes(LIMIT)?;
        let node = self.pick(&self.running());
        let listed: BTreeSet<String> = self.wait_for("a list of /kv", |this| {
            let list = Call::List { prefix: String::new(), freshness: Freshness::Linearizable };
            match ask(&this.cluster, node, list).try_wait(&mut this.cluster)? {
                Seen::Listed { found, .. } => Ok(found.into_iter().map(|(key, _)| key).collect()),
                other => Err(format!("{other:?}")),
            }
        })?;
        require(listed.is_superset(&acked.kv), format!("/kv has lost {:?}", &acked.kv - &listed))?;
        let client = RingClient::new(&self.cluster, 0);
        for key in &acked.ring {
            let record = self.wait_for("a read of the ring", |this| {
                match client.begin(&this.cluster, node, key, None).try_wait(&mut this.cluster)? {
                    RingResponse::Found(record) => Ok(record),
                    other => Err(format!("{other:?}")),
                }
            })?;
            require(record.has_live_value(), format!("the ring has lost {key}"))?;
        }
        let wrong_step = self.cluster.layouts.check().into_iter().find(|violation| violation.checker == "epochs");
        require(wrong_step.is_none(), format!("{wrong_step:?}"))?;
        self.note(format!("{} writes to /kv and {} to the ring are there", acked.kv.len(), acked.ring.len()));
        Ok(())
    }

    fn wait_for_new_writes(&mut self, limit: Millis) -> Result<(), String> {
        let before = self.acked.lock().unwrap().clone();
        self.wait_within(limit, "new writes", |this| {
            let now = this.acked.lock().unwrap();
            require(now.kv.len() > before.kv.len() + 1, "/kv takes none")?;
            require(now.ring.len() > before.ring.len() + 1, "the ring takes none")
        })
    }

    fn wait_for<T>(&mut self, what: &str, inspect: impl Fn(&mut Self) -> Result<T, String>) -> Result<T, String> {
        self.wait_within(LIMIT, what, inspect)
    }

    fn wait_within<T>(
        &mut self,
        limit: Millis,
        what: &str,
        inspect: impl Fn(&mut Self) -> Result<T, String>,
    ) -> Result<T, String> {
        let deadline = now() + limit;
        loop {
            match inspect(self) {
                Ok(found) => return Ok(found),
                Err(why) if now() >= deadline => return Err(format!("waited {limit} ms for {what}: {why}")),
                Err(_) => self.run_for(POLL_INTERVAL)?,
            }
        }
    }

    /// Most pauses are short. In a few, absent voters lose their votes.
    fn pause(&mut self) -> Result<(), String> {
        let most = self.pick(&[1, 1, 100, 100, 2_000, 2_000, 2_000, 14_000]);
        let time = self.cluster.sim.draw(most / 4..most);
        self.run_for(time)
    }

    fn run_for(&mut self, time: Millis) -> Result<(), String> {
        (0..time).try_for_each(|_| self.cluster.step())
    }

    fn running(&self) -> Vec<usize> {
        (0..MACHINES).filter(|node| self.cluster.sim.runs(*node)).collect()
    }

    fn stopped(&self) -> Vec<usize> {
        (0..MACHINES).filter(|node| !self.cluster.sim.runs(*node)).collect()
    }

    fn pick<T: Copy>(&mut self, among: &[T]) -> T {
        among[self.cluster.sim.draw(0..among.len())]
    }

    fn shuffled(&mut self, nodes: &[usize]) -> Vec<usize> {
        let mut nodes = nodes.to_vec();
        nodes.sort_by_cached_key(|_| self.cluster.sim.draw(0..u64::MAX));
        nodes
    }

    fn note(&mut self, what: String) {
        log::info!("{:>6} ms: {what}", now());
        self.transcript.push(format!("{:>6} ms: {what}", now()));
    }
}

fn require(holds: bool, otherwise: impl Into<String>) -> Result<(), String> {
    if holds { Ok(()) } else { Err(otherwise.into()) }
}
