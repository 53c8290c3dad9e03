//! The cluster under test: a registry, a switch, machines with a node each, and a spare machine.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use muster_api::cluster::{MemberState, Members};
use muster_api::kv::Page;
use muster_api::ring::Ring;
use muster_test_support::history::operation::{Call, Condition, Freshness, Seen};
use muster_test_support::history::record::{Copy, Recorder};
use muster_test_support::history::script::Executor;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use uuid::Uuid;

use super::client::{Addresses, Way, Worker, found_on};
use crate::clock::Clock;
use crate::cluster::SOON;
use crate::disk::{Disk, Faults, Lost};
use crate::keys::{new_key, write_secret_file};
use crate::netns::Net;
use crate::{Cluster, Http, Node, Plan, RegistryServer, until};

/// Replace dead voters after 3 s instead of minutes, so that the run also tests replacement.
const REPLACE_AFTER: &str = "3s";
/// The minimum of 1 MiB instead of 64 MiB. So a follower may need a snapshot after a few seconds, and reads come from
/// the disk.
const MIN_SIZE: &str = "1MiB";
/// The default peer port.
const PEER_PORT: u16 = 8051;
/// Prefix of the harness's own keys, which the checkers ignore.
pub(super) const OWN: &str = "harness/";
/// Number of the client that checks whether writes succeed.
pub(super) const PROBER: usize = 1_000;

/// The cluster under test, and the source of randomness for the faults.
#[derive(Debug)]
pub struct World {
    /// The simulated machines.
    pub net: Net,
    /// The processes. Each node runs on the machine with the same number.
    pub cluster: Cluster,
    /// Simulated disks by node number, if enabled.
    pub disks: Vec<Disk>,
    /// Simulated clocks by node number, if libfaketime is available.
    clocks: Vec<Clock>,
    /// Whether the nodes use a registry. Otherwise they get each other's addresses.
    has_registry: bool,
    /// Path of the secret file, if the traffic is encrypted.
    secret: Option<String>,
    /// Nodes that still run an earlier release.
    pub earlier: BTreeSet<usize>,
    /// Random generator of the current fault.
    pub rng: StdRng,
    /// A plain HTTP client.
    pub http: Http,
    /// Client endpoints of the nodes.
    pub addresses: Addresses,
    /// Clock and record of the run.
    pub recorder: Recorder,
    /// Logs of removed nodes, by name.
    gone: Vec<(String, String)>,
    probes: u64,
}

impl World {
    /// Starts the machines and their nodes, plus a spare machine, and waits until the cluster is usable. A registry,
    /// simulated disks and encryption are optional.
    ///
    /// # Errors
    /// When the machine lacks a requirement.
    pub async fn new(plan: &super::Plan, has_registry: bool) -> Result<Self, String> {
        let &super::Plan { nodes, seed, disks, keys, .. } = plan;
        let net = Net::new(nodes + 1)?;
        let mut cluster = Plan::new(0).expect(nodes).without_registry().lay();
        let registry_at = SocketAddr::from((net.host(), 8080));
        // This is the last stage before an open cluster is secured. The nodes encrypt everything that they send to each
        // other, but still serve the torture's clients, which have neither TLS nor users.
        let secret = keys.then(|| write_secret_file(&cluster.directory("secret"), &[&new_key(), "plain"]));
        let secret = secret.map(|file| file.display().to_string());
        let registry_args = Vec::from_iter(secret.iter().flat_map(|file| ["--secret", file]));
        cluster.registry = RegistryServer::new(&cluster.directory("registry"), registry_at, &registry_args);
        if has_registry {
            cluster.registry.start().await;
        }
        let mut world = Self {
            net,
            cluster,
            disks: Vec::new(),
            clocks: Vec::new(),
            has_registry,
            secret,
            earlier: BTreeSet::new(),
            rng: StdRng::seed_from_u64(seed),
            http: Http::default(),
            addresses: Addresses::default(),
            recorder: Recorder::default(),
            gone: Vec::new(),
            probes: 0,
        };
        for machine in 0..nodes {
            if disks {
                let disk = Disk::mount().map_err(|error| format!("cannot mount a simulated disk: {error}"))?;
                world.disks.push(disk);
            }
            world.lay(machine, nodes);
            if let Some(directory) = &plan.from {
                let program = directory.join("muster-node");
                let program = program.canonicalize().map_err(|error| format!("{}: {error}", program.display()))?;
                world.cluster.nodes[machine].process.run_as(program);
                world.earlier.insert(machine);
            }
        }
        world.cluster.start_all().await;
        (0..nodes).for_each(|node| world.found_at(node));
        Ok(world)
    }

    /// Creates the next node on the machine with the same number.
    fn lay(&mut self, machine: usize, expect: usize) {
        let name = format!("n{}", machine + 1);
        let registry = self.cluster.registry.url();
        let expect = expect.to_string();
        let bootstrap_flags =
            if self.has_registry { &["-ra", &registry, "--bootstrap-expect", &expect][..] } else { &[] };
        let args = ["--replace-after", REPLACE_AFTER];
        let secret = self.secret.iter().flat_map(|file| ["--secret", file]);
        let least = ["--snapshot-every", MIN_SIZE, "--log-keep", MIN_SIZE, "--cache-size", MIN_SIZE];
        let args = bootstrap_flags.iter().copied().chain(args).chain(least).chain(secret);
        let host = IpAddr::V4(self.net.address(machine));
        // The data directory is a subdirectory of the disk, so that it can be removed.
        let directory =
            self.disks.get(machine).map_or_else(|| self.cluster.directory(&name), |disk| disk.path().join(&name));
        let mut node = Node::new(&name, &directory, args.map(str::to_owned)).on(self.net.namespace(machine), host);
        // A first node without `--join` would listen on loopback. Unlike the flag, release 5.0 ignores the variable.
        node.process.set_env("MUSTER_LISTEN_ALL", "true");
        // Keep this file outside the data directory, which faults may delete.
        if let Ok(clock) = Clock::new(&self.cluster.directory(&format!("{name}.clock"))) {
            node.process = clock.given_to(node.process);
            self.clocks.push(clock);
        }
        self.cluster.nodes.push(node);
        self.introduce(machine);
    }

    /// Gives a node the current addresses of the others, unless there is a registry. The first node gets none, so it
    /// bootstraps the cluster.
    pub(crate) fn introduce(&mut self, node: usize) {
        if self.has_registry {
            return;
        }
        let join = |other| format!("--join={}:{PEER_PORT}", self.net.address(other));
        let join: Vec<String> = self.others(&[node]).into_iter().map(join).collect();
        let args = self.cluster.nodes[node].process.args_mut();
        args.retain(|arg| !arg.starts_with("--join="));
        args.extend(join);
    }

    /// Deletes the data of a stopped node. Without a registry, also updates the addresses with which it will join.
    pub fn wipe(&mut self, node: usize) {
        self.cluster.nodes[node].wipe();
        self.introduce(node);
    }

    /// Adds a new node on the spare machine and returns its number; `None` if there is no spare machine.
    pub fn add(&mut self) -> Option<usize> {
        let node = self.cluster.nodes.len();
        (node < self.net.machines()).then(|| self.lay(node, 1))?;
        Some(node)
    }

    /// Stops and forgets the last node, which has left the cluster. Its machine becomes spare again.
    pub fn remove_last(&mut self) {
        if let Some(mut node) = self.cluster.nodes.pop() {
            if node.is_running() {
                node.kill();
            }
            node.wipe();
            self.gone.push((format!("{}-{}", node.name(), self.gone.len() + 1), node.process.whole_log()));
            self.clocks.truncate(self.cluster.nodes.len());
            self.addresses.keep(self.cluster.nodes.len());
        }
    }

    /// Logs of all processes, by name.
    pub fn logs(&self) -> Vec<(String, String)> {
        let nodes = self.cluster.nodes.iter().map(|node| (node.name().to_owned(), node.process.whole_log()));
        let registry = ("registry".to_owned(), self.cluster.registry.process.whole_log());
        nodes.chain([registry]).chain(self.gone.iter().cloned()).collect()
    }

    /// Checks that all nodes run. Every fault restarts the nodes that it stopped, so any other node has ended by
    /// itself.
    ///
    /// # Errors
    /// When a node has ended.
    pub fn all_run(&mut self) -> Result<(), String> {
        for node in &mut self.cluster.nodes {
            if let Some(status) = node.process.exited() {
                return Err(format!("{} has ended by itself ({status})", node.name()));
            }
        }
        Ok(())
    }

    /// Updates the client endpoint of a node that is ready.
    pub fn found_at(&self, node: usize) {
        self.addresses.set(node, self.cluster.endpoint(node));
    }

    /// Simulated disk of a node.
    ///
    /// # Errors
    /// When there are no simulated disks.
    pub fn disk(&self, node: usize) -> Result<&Disk, String> {
        self.disks.get(node).ok_or_else(|| "this node has no simulated disk".to_owned())
    }

    /// Simulated clock of a node.
    ///
    /// # Errors
    /// When the node uses the machine's clock.
    pub fn clock(&self, node: usize) -> Result<&Clock, String> {
        self.clocks.get(node).ok_or_else(|| "this node has no simulated clock".to_owned())
    }

    /// Checks that every node uses its simulated clock.
    ///
    /// # Errors
    /// When a node does not.
    pub fn has_fake_clock(&self) -> Result<(), String> {
        let has_fake_clock =
            |node: usize| self.clock(node).is_ok_and(|clock| clock.is_in(&self.cluster.nodes[node].process));
        let without = self.all().into_iter().find(|node| !has_fake_clock(*node));
        without.map_or(Ok(()), |node| {
            Err(format!("{} did not load libfaketime (is it linked statically?)", self.names(&[node])))
        })
    }

    /// Kills a node and discards its unsynced data. With `torn`, some of it may survive in part.
    ///
    /// # Errors
    /// When there are no simulated disks.
    pub fn lose_power(&mut self, node: usize, torn: bool) -> Result<Lost, String> {
        self.cluster.nodes[node].kill();
        let disk = self.disks.get(node).ok_or("this node has no simulated disk")?;
        Ok(disk.power_off(torn.then_some(&mut self.rng)))
    }

    /// Numbers of all nodes.
    pub fn all(&self) -> Vec<usize> {
        (0..self.cluster.nodes.len()).collect()
    }

    /// All nodes except these.
    pub fn others(&self, than: &[usize]) -> Vec<usize> {
        self.all().into_iter().filter(|node| !than.contains(node)).collect()
    }

    /// Names of these nodes, for messages.
    pub fn names(&self, nodes: &[usize]) -> String {
        nodes.iter().map(|&node| self.cluster.nodes[node].name()).collect::<Vec<_>>().join(", ")
    }

    /// The current leader. Waits until there is one.
    ///
    /// # Errors
    /// When there is none for too long.
    pub async fn leader(&mut self) -> Result<usize, String> {
        let led = until(SOON, async || {
            for node in self.all() {
                let Some(status) = self.cluster.nodes[node].status(&self.http).await else { continue };
                if status.leader == Some(status.id) {
                    return Some(node);
                }
            }
            None
        });
        led.await.ok_or_else(|| "there is no leader".to_owned())
    }

    /// Transfers the leadership to this node, which must be a running voter.
    ///
    /// # Errors
    /// On a timeout, with the last response.
    pub async fn transfer_leadership(&mut self, node: usize) -> Result<(), String> {
        let to = serde_json::json!({ "to": self.cluster.nodes[node].id(&self.http).await });
        let mut why = String::new();
        let handed = until(SOON, async || {
            let call = self.http.post(self.cluster.nodes[node].url("/cluster/leader/transfer"), &to);
            why = call.send().await.map_or_else(|lost| lost.reason, |response| response.text());
            let status = self.cluster.nodes[node].status(&self.http).await?;
            (status.leader == Some(status.id)).then_some(())
        });
        let handed = handed.await;
        handed.ok_or_else(|| format!("cannot transfer the leadership to {}: {why}", self.names(&[node])))
    }

    /// A random follower.
    ///
    /// # Errors
    /// When there is no leader.
    pub async fn follower(&mut self) -> Result<usize, String> {
        let leader = self.leader().await?;
        Ok(self.one_of(&self.others(&[leader])))
    }

    /// The leader in half of the cases, otherwise a random follower.
    ///
    /// # Errors
    /// When there is no leader.
    pub async fn victim(&mut self) -> Result<usize, String> {
        if self.rng.random_bool(0.5) { self.leader().await } else { self.follower().await }
    }

    /// A random one of these nodes.
    pub fn one_of(&mut self, nodes: &[usize]) -> usize {
        nodes[self.rng.random_range(0..nodes.len())]
    }

    /// All nodes in random order.
    pub fn shuffled(&mut self) -> Vec<usize> {
        let mut nodes = self.all();
        for at in (1..nodes.len()).rev() {
            nodes.swap(at, self.rng.random_range(0..=at));
        }
        nodes
    }

    /// Starts a node and waits until it is ready.
    pub async fn start(&mut self, node: usize) {
        self.cluster.nodes[node].start().await;
        self.found_at(node);
    }

    /// Waits until a write and a linearizable read have succeeded through every running node. Returns whether that
    /// happened in time. The operations are recorded.
    pub async fn writes_everywhere(&mut self, within: Duration) -> bool {
        let since = Instant::now();
        let running = self.cluster.running();
        if !self.writes_through(&running, within).await {
            return false;
        }
        for node in running {
            let reader = self.prober(node);
            let key = format!("probe/{node}");
            let read = Call::Get { key, freshness: Freshness::Linearizable };
            let answered = async || matches!(reader.perform(&read, 0).await, Seen::Read { .. }).then_some(());
            if until(within.saturating_sub(since.elapsed()), answered).await.is_none() {
                return false;
            }
        }
        true
    }

    /// Like [`Self::writes_everywhere`], for these nodes only and without the reads.
    pub async fn writes_through(&mut self, nodes: &[usize], within: Duration) -> bool {
        let since = Instant::now();
        for &node in nodes {
            let left = within.saturating_sub(since.elapsed());
            if until(left, async || self.probe(node).await.then_some(())).await.is_none() {
                return false;
            }
        }
        true
    }

    async fn probe(&mut self, node: usize) -> bool {
        self.probes += 1;
        let value = format!("probe-{}", self.probes);
        let call = Call::Put { key: format!("probe/{node}"), value, condition: Condition::Always, again: None };
        self.prober(node).perform(&call, 0).await.is_acked()
    }

    /// A client of the harness at a node. Its operations are recorded too.
    pub(crate) fn prober(&self, node: usize) -> Worker {
        Worker {
            number: PROBER,
            way: Way::Plain(self.http.clone(), node),
            addresses: self.addresses.clone(),
            recorder: self.recorder.clone(),
            control: None,
        }
    }

    /// Waits until the cluster has recovered from a fault: all running nodes see each other and vote, no voter is dead,
    /// and all owners of the ring have their slots.
    ///
    /// # Errors
    /// On a timeout, with the reason.
    pub async fn wait_until_healthy(&mut self, within: Duration) -> Result<(), String> {
        let running = self.cluster.running();
        let mut why = String::new();
        let done = until(within, async || match self.check_health(&running).await {
            Ok(()) => Some(()),
            Err(reason) => {
                why = reason;
                tokio::time::sleep(Duration::from_millis(50)).await;
                None
            }
        });
        let done = done.await;
        done.ok_or(why)
    }

    async fn check_health(&self, running: &[usize]) -> Result<(), String> {
        let mut ids = Vec::new();
        let mut views: BTreeMap<Uuid, Members> = BTreeMap::new();
        for &node in running {
            let name = self.cluster.nodes[node].name();
            let members = self.cluster.nodes[node].members(&self.http).await;
            let members = members.ok_or_else(|| format!("{name} does not answer"))?;
            ids.push(members.local);
            views.insert(members.local, members);
        }
        ids.sort_unstable();
        for members in views.values() {
            let alive = |member: &&muster_api::cluster::Member| member.state == MemberState::Alive;
            let mut seen: Vec<Uuid> = members.members.iter().filter(alive).map(|member| member.id).collect();
            seen.sort_unstable();
            if seen != ids {
                return Err(format!("{} of {} nodes are alive according to {}", seen.len(), ids.len(), members.local));
            }
        }
        for &node in running {
            let name = self.cluster.nodes[node].name();
            let status = self.cluster.nodes[node].status(&self.http).await;
            let status = status.ok_or_else(|| format!("{name} does not answer"))?;
            let voters: Vec<Uuid> = status.voters.iter().map(|voter| voter.id).collect();
            if voters.len() < running.len().min(5) || voters.iter().any(|voter| !ids.contains(voter)) {
                return Err(format!("{name} reports {} voters, but {} nodes run", voters.len(), running.len()));
            }
        }
        // The next fault may take another owner of the same slots.
        for &node in running {
            let Some(ring) = self.ring(node).await else { continue };
            let name = self.cluster.nodes[node].name();
            if ring.moving + ring.waiting > 0 || ring.failures_tolerated == 0 {
                return Err(format!("{name} reports {} moving slots of the ring", ring.moving + ring.waiting));
            }
            if let Some(id) = ids.iter().find(|id| !ring.nodes.iter().any(|node| node.id == **id && node.slots > 0)) {
                return Err(format!("{name} reports that {id} owns no slot of the ring"));
            }
        }
        Ok(())
    }

    /// The ring according to a node; `None` when the node does not answer or knows no ring.
    pub async fn ring(&self, node: usize) -> Option<Ring> {
        let response = self.http.get(self.cluster.nodes[node].url("/cluster/ring")).send().await.ok()?;
        response.parsed().filter(|ring: &Ring| ring.version > 0)
    }

    /// Data of every running node, after all have applied the same revision.
    ///
    /// # Errors
    /// When the nodes do not reach the same revision, or one does not answer.
    pub async fn copies(&mut self) -> Result<Vec<Copy>, String> {
        let running = self.cluster.running();
        let mut seen = Vec::new();
        let quiet = until(SOON, async || {
            seen.clear();
            for &node in &running {
                seen.push(self.cluster.nodes[node].status(&self.http).await?.revision);
            }
            seen.windows(2).all(|pair| pair[0] == pair[1]).then_some(())
        });
        quiet.await.ok_or_else(|| format!("the nodes {running:?} did not reach the same revision: {seen:?}"))?;
        let mut copies = Vec::new();
        for node in running {
            copies.push(self.copy(node).await?);
        }
        Ok(copies)
    }

    /// Reads every key of the record from a node's own copy. The reads are recorded for the checkers.
    ///
    /// # Errors
    /// When the node does not answer.
    pub async fn show(&self, node: usize) -> Result<(), String> {
        let keys: Vec<String> = self.recorder.so_far().by_key().into_keys().map(str::to_owned).collect();
        let reader = self.prober(node);
        for key in keys {
            if let Seen::Failed(why) = reader.perform(&Call::Get { key, freshness: Freshness::Local }, 0).await {
                return Err(why);
            }
        }
        Ok(())
    }

    /// All data of a node.
    ///
    /// # Errors
    /// When the node does not answer.
    pub async fn copy(&self, node: usize) -> Result<Copy, String> {
        let mut copy = Copy { node, revision: 0, found: Vec::new() };
        let mut after: Option<String> = None;
        loop {
            let mut call = self.http.get(self.cluster.nodes[node].url("/kv")).query("limit", 1000);
            if let Some(after) = &after {
                call = call.query("start_after", after);
            }
            let response = call.send().await.map_err(|lost| lost.reason)?;
            let page: Page = response.parsed().ok_or_else(|| response.text())?;
            copy.revision = page.revision;
            copy.found.extend(found_on(&page).into_iter().filter(|(key, _)| {
                !key.starts_with(OWN) && !key.starts_with(muster_test_support::history::coordination::ALL)
            }));
            match page.next {
                Some(next) => after = Some(next.to_string()),
                None => return Ok(copy),
            }
        }
    }
}

impl Drop for World {
    /// Ends all disk faults, because a process that waits for a disk cannot be ended.
    fn drop(&mut self) {
        for disk in &self.disks {
            disk.faults(|faults| *faults = Faults::default());
        }
    }
}
