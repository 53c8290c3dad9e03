//! A cluster of simulated nodes, each with its own machine and data directory.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use muster_replication::raft::{RaftRole, Replication};
use muster_ring_core::Layout;
use muster_server::admin::readiness::Waiting;
use muster_server::flags::{self, Flags, Recover, Rejoin, Restore};
use muster_server::lifecycle::StartError;
use muster_server::lifecycle::parts::{LifecycleEvent, NodeParts};
use muster_server::lifecycle::supervisor::{ClientPort, StopRequest, Supervisor};
use muster_server::members::peer_keys::PeerKeys;
use muster_server::offline::{recovery, restore, unfence};
use muster_sim_runtime::{Simulation, disk};
use muster_store::datadir::identity::Identity;
use muster_store::model::Author;
use muster_store::options::StorageOptions;
use muster_test_support::history::record::LeaderReport;
use tempfile::TempDir;
use tokio::sync::{mpsc, watch};
use uuid::Uuid;

use crate::client::Nodes;
use crate::layouts::{Layouts, check_settled};
use crate::recorder::Recorder;
use crate::{service, watchdog};

/// The port of each node for its peers.
pub(crate) const PEER_PORT: u16 = 8051;
const HTTP_PORT: u16 = 8050;
/// The size of a log segment. It is small, so that a run of twenty seconds creates and purges several.
const SEGMENT: u64 = 32 << 10;
/// The size of the log between two snapshots. It is small, so that a node needs a snapshot after a few seconds of
/// absence.
const SNAPSHOT_EVERY: u64 = 64 << 10;
/// How often each node records whether it leads.
const LEADER_CHECK: Duration = Duration::from_millis(20);
/// How long a transfer of the leadership may take.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);

/// The nodes and their simulation.
pub struct Cluster {
    /// The simulation. Its last machine runs the clients, and the others are the nodes.
    pub sim: Simulation,
    /// The request queues of the nodes.
    pub requests: Nodes,
    /// The observations of the clients and nodes.
    pub recorder: Recorder,
    /// The layouts of the ring that the nodes have used.
    pub layouts: Layouts,
    /// The setting `voters` of the cluster. Change it before the first node starts.
    pub wanted_voters: usize,
    /// The setting `replace-after`, in the same way.
    pub replace_after: &'static str,
    /// The zone of each node, or none at all.
    pub zones: Vec<char>,
    /// `--join` names the machines below this number.
    pub seeds: usize,
    /// How many of the last machines run with `--replica`.
    pub replicas: usize,
    /// Additional flags for all nodes.
    pub more_flags: Vec<String>,
    nodes: Vec<Node>,
    clients: usize,
    /// The cluster exists. From now on, a node with an empty disk joins it.
    bootstrapped: bool,
    /// The number of leader transfers.
    transfers: Arc<AtomicU64>,
    directory: TempDir,
}

struct Node {
    dir: PathBuf,
    /// The number of starts.
    starts: u64,
    /// The node starts without seeds.
    alone: bool,
    /// The machines in its `--join`, if they are not the usual seeds.
    join: Option<Vec<usize>>,
    /// The disk only pretends to sync, and loses everything since then in a power failure.
    lies: bool,
    /// A fault has destroyed a file, so the node may rebuild itself.
    is_corrupt: bool,
    process: Arc<Mutex<Process>>,
}

/// A process of a node.
#[derive(Default)]
struct Process {
    parts: Weak<NodeParts>,
    /// Delivers SIGTERM.
    stop: Option<mpsc::Sender<StopRequest>>,
    /// The id of the node, and the layout that it uses.
    layout: Option<(Uuid, watch::Receiver<Arc<Layout>>)>,
    /// The node has stopped, and its supervisor waits for a new runtime.
    ended: Option<(Supervisor<Port>, Result<LifecycleEvent, StartError>)>,
}

/// The client port of a node, which is a request queue instead of a socket.
struct Port {
    node: usize,
    requests: Nodes,
    recorder: Recorder,
    process: Weak<Mutex<Process>>,
}

fn address(node: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 0, u8::try_from(node + 1).expect("few nodes"))
}

impl Cluster {
    /// Creates `count` machines with empty disks, and one for the clients.
    pub fn new(seed: u64, count: usize) -> Self {
        let mut sim = Simulation::new(seed);
        let memory = PathBuf::from("/dev/shm");
        let directory =
            if memory.is_dir() { tempfile::tempdir_in(memory) } else { tempfile::tempdir() }.expect("a directory");
        let node = |number: usize| Node {
            dir: directory.path().join(format!("n{number}")),
            starts: 0,
            alone: false,
            join: None,
            lies: false,
            is_corrupt: false,
            process: Arc::default(),
        };
        let nodes: Vec<Node> = (0..count).map(node).collect();
        for machine in 0..=count {
            sim.add(IpAddr::V4(address(machine)));
        }
        let requests = Nodes::default();
        (0..count).for_each(|node| requests.set(node, None));
        let recorder = Recorder::default();
        let transfers = Arc::default();
        let mut this = Self {
            sim,
            requests,
            recorder,
            layouts: Layouts::default(),
            wanted_voters: 5,
            replace_after: "3s",
            zones: Vec::new(),
            seeds: count,
            replicas: 0,
            more_flags: Vec::new(),
            nodes,
            clients: count,
            bootstrapped: false,
            transfers,
            directory,
        };
        this.sim.start(count, || async {});
        this
    }

    /// The number of nodes.
    pub fn count(&self) -> usize {
        self.nodes.len()
    }

    /// The number of nodes that are not read replicas.
    pub fn full_members(&self) -> usize {
        self.count() - self.replicas
    }

    /// The number of the clients' machine.
    pub fn clients(&self) -> usize {
        self.clients
    }

    fn flags(&self, node: usize) -> Flags {
        let here = address(node);
        let mut args = vec!["muster-node".to_owned(), "--name".to_owned(), format!("n{node}")];
        let mut add = |flag: &str, value: String| args.extend([flag.to_owned(), value]);
        add("--peer", format!("{here}:{PEER_PORT}"));
        add("--http", format!("{here}:{HTTP_PORT}"));
        add("--data-dir", self.nodes[node].dir.display().to_string());
        add("--cache-size", "1MiB".to_owned());
        add("--voters", self.wanted_voters.to_string());
        add("--replace-after", self.replace_after.to_owned());
        if let Some(zone) = self.zones.get(node) {
            add("--zone", zone.to_string());
        }
        // The first node creates the cluster. Later, with an empty disk, it has to join the others.
        if !self.nodes[node].alone && (node != 0 || self.bootstrapped) {
            let seeds = self.nodes[node].join.clone().unwrap_or_else(|| (0..self.seeds).collect());
            for other in seeds.into_iter().filter(|other| *other != node) {
                add("--join", format!("{}:{PEER_PORT}", address(other)));
            }
        }
        args.extend((node >= self.full_members()).then(|| "--replica".to_owned()));
        args.extend(self.more_flags.clone());
        let mut flags = flags::try_parse(args.into_iter().map(Into::into)).expect("valid flags");
        flags.snapshot_every.0 = SNAPSHOT_EVERY;
        flags.log_keep = Some(muster_api::quantity::Size(SEGMENT));
        flags
    }

    /// Starts the process of a node. A running process is killed first.
    pub fn start(&mut self, node: usize) {
        let flags = self.flags(node);
        let (stop, stop_requests) = mpsc::channel(1);
        self.nodes[node].process = Arc::new(Mutex::new(Process { stop: Some(stop), ..Process::default() }));
        let process = Arc::downgrade(&self.nodes[node].process);
        let port = Port { node, requests: self.requests.clone(), recorder: self.recorder.clone(), process };
        let options = StorageOptions {
            cache_bytes: flags.cache_size().0,
            segment_bytes: SEGMENT,
            reserve_bytes: 0,
            ..StorageOptions::default()
        };
        let keys = flags.tls.secret.as_deref().map(|file| PeerKeys::open(file).expect("a valid secret"));
        self.run_on_new_runtime(
            node,
            Supervisor::new(flags, options, keys, port, stop_requests),
            LifecycleEvent::Started,
        );
    }

    fn run_on_new_runtime(&mut self, node: usize, mut supervisor: Supervisor<Port>, event: LifecycleEvent) {
        self.nodes[node].starts += 1;
        let process = self.nodes[node].process.clone();
        self.sim.start(node, || async move {
            let end = supervisor.run_once(event).await;
            process.lock().unwrap_or_else(PoisonError::into_inner).ended = Some((supervisor, end));
        });
    }

    /// Starts a node without seeds. A running process is killed first.
    pub fn start_alone(&mut self, node: usize) {
        let was_alone = std::mem::replace(&mut self.nodes[node].alone, true);
        self.stop(node, false);
        self.start(node);
        self.nodes[node].alone = was_alone;
    }

    /// Starts a node whose `--join` names these machines from now on.
    pub fn start_with_join(&mut self, node: usize, join: &[usize]) {
        self.set_join(node, join);
        self.start(node);
    }

    /// Changes the `--join` of a node for its next start.
    pub fn set_join(&mut self, node: usize, join: &[usize]) {
        self.nodes[node].join = Some(join.to_vec());
        self.nodes[node].alone = false;
    }

    /// Exchanges the disks of two stopped machines, so that each node returns at the other's address.
    pub fn exchange_disks(&mut self, one: usize, other: usize) {
        assert!(!self.sim.runs(one) && !self.sim.runs(other), "a node still runs");
        self.nodes.swap(one, other);
    }

    /// Cuts the first half of the nodes off from the second. Call this before the first start.
    pub fn separate_halves(&mut self) {
        let half = self.count() / 2;
        for (one, other) in (0..half).flat_map(|one| (half..2 * half).map(move |other| (one, other))) {
            self.sim.link(one, other, |link| link.cut = true);
            self.sim.link(other, one, |link| link.cut = true);
        }
    }

    /// Kills the process of a node, or turns its machine off.
    pub fn stop(&mut self, node: usize, power_fails: bool) {
        self.requests.set(node, None);
        self.nodes[node].process = Arc::default();
        if power_fails && std::mem::take(&mut self.nodes[node].lies) {
            self.sim.power_off(node);
            disk::restore(&self.nodes[node].dir, false).expect("the disk is restored");
            return;
        }
        let states = ["state", "ring/state"].map(|state| self.nodes[node].dir.join(state));
        // The storage engines write files when they are dropped, which a killed process cannot do.
        states.iter().for_each(|state| disk::keep(state).expect("the state is copied"));
        if power_fails {
            self.sim.power_off(node);
        } else {
            self.sim.kill(node);
        }
        states.iter().for_each(|state| disk::restore(state, power_fails).expect("the state is restored"));
        // The next power failure may come before the ring's next flush, and must then return to this state.
        let [_, ring] = &states;
        if ring.exists() {
            disk::keep(ring).expect("the state is copied");
            std::fs::rename(ring.with_extension("kept"), ring.with_extension("synced")).expect("the copy is kept");
        }
    }

    /// From now on, all disks only pretend to sync. A power failure restores their current content.
    pub fn stop_syncing(&mut self) {
        for node in &mut self.nodes {
            disk::keep(&node.dir).expect("the disk is copied");
            node.lies = true;
        }
    }

    /// Recovers the cluster from the disk of a stopped node. An operator may do this only after all other nodes are
    /// lost.
    ///
    /// # Errors
    /// If the node refuses the recovery.
    pub fn recover(&mut self, node: usize, cluster: Uuid) -> Result<String, String> {
        assert!(!self.sim.runs(node), "the node still runs");
        self.nodes[node].alone = true;
        let dir = &self.nodes[node].dir;
        let recover = Recover { confirm: Some(cluster), replace: true, even_if_reached: true, ..Recover::default() };
        self.sim.within(node, || {
            // The recovery would try to connect to the known peers with real sockets.
            Identity::open(dir, true)
                .and_then(|mut identity| identity.set_peer_addresses(Vec::new()))
                .map_err(|error| error.to_string())?;
            recovery::run_recover_command(dir, &recover).map_err(|error| error.to_string())
        })
    }

    /// Runs `muster restore` on a stopped node.
    ///
    /// # Errors
    /// If the node refuses the restore.
    pub fn restore(&mut self, node: usize, how: &Restore) -> Result<String, String> {
        assert!(!self.sim.runs(node), "the node still runs");
        let flags = self.flags(node);
        self.sim.within(node, || restore::run_restore_command(how, &flags)).map_err(|error| error.to_string())
    }

    /// Sets all clocks to the time of the first node. A learner with a wrong clock gets no vote.
    pub fn synchronize_clocks(&mut self) {
        let first = self.sim.clock(0).as_millis() as i64;
        for node in 1..self.count() {
            self.sim.move_clock(node, first - self.sim.clock(node).as_millis() as i64);
        }
    }

    /// Copies the disk of a node, like a snapshot of its machine.
    pub fn copy_disk(&self, node: usize) {
        disk::keep(&self.nodes[node].dir).expect("the disk is copied");
    }

    /// Copies `path` in the data directory of one machine to a stopped machine. An empty path copies the whole disk.
    pub fn copy_files(&self, from: usize, to: usize, path: &str) {
        assert!(!self.sim.runs(to), "the node still runs");
        let [from, to] = [from, to].map(|node| self.nodes[node].dir.join(path));
        disk::replace_with_copy(&from, &to).expect("the files are copied");
    }

    /// Replaces the disk of a stopped node with its last [copy](Self::copy_disk).
    pub fn roll_back_disk(&mut self, node: usize) {
        assert!(!self.sim.runs(node), "the node still runs");
        disk::restore(&self.nodes[node].dir, false).expect("the disk is restored");
    }

    /// Runs `muster-node rejoin` on a stopped node.
    ///
    /// # Errors
    /// If the node refuses the command.
    pub fn rejoin(&mut self, node: usize) -> Result<String, String> {
        let flags = self.flags(node);
        self.sim
            .within(node, || {
                muster_server::offline::rejoin::run_rejoin_command(
                    &flags,
                    Rejoin { even_if_no_quorum: true, ..Rejoin::default() },
                )
            })
            .map_err(|error| error.to_string())
    }

    /// Runs `muster-node unfence` on a stopped node.
    pub fn unfence(&mut self, node: usize) {
        let flags = self.flags(node);
        self.sim.within(node, || unfence::run_unfence_command(&flags)).expect("the node is stopped");
    }

    /// Empties the disk of a stopped node.
    pub fn wipe(&mut self, node: usize) {
        assert!(!self.sim.runs(node), "the node still runs");
        std::fs::remove_dir_all(&self.nodes[node].dir).expect("the disk is emptied");
    }

    /// Truncates a file of a stopped node, so that it must rebuild itself.
    pub fn destroy_file(&mut self, node: usize, name: &str) {
        assert!(!self.sim.runs(node), "the node still runs");
        std::fs::write(self.nodes[node].dir.join(name), "").expect("the file is truncated");
        self.nodes[node].is_corrupt = true;
    }

    /// The first running node that considers itself the leader.
    pub fn leader(&self) -> Option<usize> {
        (0..self.count()).find(|&node| self.inspect(node, |replication| leads(replication).is_some()) == Some(true))
    }

    /// Inspects the replication of a node, if its process runs.
    pub fn inspect<T>(&self, node: usize, inspect: impl FnOnce(&Arc<Replication>) -> T) -> Option<T> {
        self.inspect_parts(node, |parts| inspect(&parts.replication))
    }

    /// Inspects the parts of a node, if its process runs.
    pub fn inspect_parts<T>(&self, node: usize, inspect: impl FnOnce(&Arc<NodeParts>) -> T) -> Option<T> {
        if !self.sim.is_awake(node) {
            return None;
        }
        let parts = self.nodes[node].process.lock().unwrap_or_else(PoisonError::into_inner).parts.upgrade()?;
        Some(self.sim.within(node, || inspect(&parts)))
    }

    /// Begins to stop a node as SIGTERM does, with or without `--leave-on-stop`.
    pub fn terminate(&mut self, node: usize, leaves: bool) {
        let stop = self.nodes[node].process.lock().unwrap_or_else(PoisonError::into_inner).stop.take();
        let request = StopRequest { signal: "SIGTERM", leaves_cluster: leaves };
        stop.and_then(|stop| stop.try_send(request).ok()).expect("the node runs");
    }

    /// Checks that all nodes except the read replicas are voters, and that no other voter exists.
    ///
    /// # Errors
    /// A description of the current state.
    pub fn is_complete(&self) -> Result<(), String> {
        let every = || 0..self.full_members();
        let nodes: BTreeSet<_> = every().filter_map(|node| self.inspect(node, |it| it.view.me())).collect();
        let leader = self.leader();
        let voters = leader.and_then(|leader| self.inspect(leader, |it| it.view.voters()));
        // The number of failures tolerated would not do here, because the clocks stay wrong after their fault.
        let is_settled = |parts: &Arc<NodeParts>| {
            !parts.replication.view.is_membership_changing()
                && parts.status().health.iter().filter(|it| it.up).count() >= self.count()
        };
        let all_may_vote = every().all(|node| self.inspect(node, |it| it.view.may_vote()) == Some(true));
        let all_vote = nodes.len() == self.full_members() && voters.as_ref() == Some(&nodes);
        if all_may_vote && all_vote && leader.and_then(|leader| self.inspect_parts(leader, is_settled)) == Some(true) {
            return Ok(());
        }
        Err(format!("leader {leader:?}, voters {voters:?}, running nodes {nodes:?}"))
    }

    /// Checks that these nodes own equal parts of the ring, and that no slot moves. A ring that does not exist is at
    /// rest.
    ///
    /// # Errors
    /// A description of the current state.
    pub fn is_ring_settled(&self, nodes: impl IntoIterator<Item = usize>) -> Result<(), String> {
        let ids = nodes.into_iter().map(|node| self.identity(node).ok_or_else(|| format!("n{node} does not run")));
        let ids = ids.collect::<Result<_, _>>()?;
        self.layouts.latest().map_or(Ok(()), |layout| check_settled(layout, &ids))
    }

    /// Starts a transfer of the leadership to any node.
    pub fn transfer(&mut self) {
        let Some(leader) = self.leader() else { return };
        let Some(replication) = self.inspect(leader, Arc::clone) else { return };
        let transfers = self.transfers.clone();
        self.sim.spawn(leader, async move {
            // The transfer fails if no other node can lead.
            if replication
                .requests
                .transfer_leadership(None, &Author::Node, tokio::time::Instant::now() + TRANSFER_TIMEOUT)
                .await
                .is_ok()
            {
                transfers.fetch_add(1, Ordering::Relaxed);
            }
        });
    }

    /// The number of successful transfers.
    pub fn transfers(&self) -> u64 {
        self.transfers.load(Ordering::Relaxed)
    }

    /// The number of starts of a node.
    pub fn starts(&self, node: usize) -> u64 {
        self.nodes[node].starts
    }

    /// The id of a node, if its process runs.
    pub fn identity(&self, node: usize) -> Option<Uuid> {
        self.inspect(node, |replication| replication.view.me())
    }

    /// Call this once the cluster is complete. From now on, a node with an empty disk joins it.
    pub fn set_bootstrapped(&mut self) {
        self.bootstrapped = true;
    }

    /// The number of voters, according to the leader.
    pub fn voters(&self) -> usize {
        self.leader()
            .and_then(|leader| self.inspect(leader, |replication| replication.view.voters().len()))
            .unwrap_or(0)
    }

    /// Lets one millisecond pass. Restarts a node whenever the real process would.
    ///
    /// # Errors
    /// If a node has stopped by itself for another reason.
    pub fn step(&mut self) -> Result<(), String> {
        self.sim.step();
        watchdog::step();
        for node in 0..self.count() {
            if self.sim.runs(node) && !self.sim.is_powered(node) {
                self.stop(node, true);
            }
            let mut process = self.nodes[node].process.lock().unwrap_or_else(PoisonError::into_inner);
            if let Some((id, layout)) = &mut process.layout
                && matches!(layout.has_changed(), Ok(true))
            {
                self.layouts.note(*id, &layout.borrow_and_update(), muster_sim_runtime::now());
            }
            let Some((supervisor, end)) = process.ended.take() else { continue };
            drop(process);
            match end.map_err(|why| format!("n{node} stopped: {why}"))? {
                LifecycleEvent::Stopped => self.stop(node, false),
                LifecycleEvent::Removed => return Err(format!("n{node} was removed without a request")),
                // Writes to a simulated disk never fail for lack of space.
                LifecycleEvent::DiskRecovered => return Err(format!("n{node} reports that its disk was full")),
                LifecycleEvent::RebuildPermitted(cause) if !cause.is_rollback() && !self.nodes[node].is_corrupt => {
                    return Err(format!("n{node} raised a false alarm: {cause:?}"));
                }
                event @ (LifecycleEvent::Started
                | LifecycleEvent::RebuildPermitted(_)
                | LifecycleEvent::CorruptionFound(..)
                | LifecycleEvent::Restored) => {
                    // The process lives on, and only the node's tasks end.
                    let process = self.nodes[node].process.clone();
                    self.stop(node, false);
                    self.nodes[node].process = process;
                    self.run_on_new_runtime(node, supervisor, event);
                }
            }
        }
        Ok(())
    }

    /// The directory of all data directories.
    pub fn directory(&self) -> &std::path::Path {
        self.directory.path()
    }
}

fn leads(replication: &Replication) -> Option<u64> {
    let raft = replication.view.raft_metrics();
    (raft.role == Some(RaftRole::Leader)).then_some(raft.term)
}

impl ClientPort for Port {
    async fn stand_by(&mut self, _: &Flags, _: Waiting) -> Result<SocketAddr, StartError> {
        self.close().await;
        Ok((address(self.node), HTTP_PORT).into())
    }

    async fn serve(&mut self, parts: &Arc<NodeParts>) -> Result<(), StartError> {
        let process = self.process.upgrade().expect("the process runs");
        let mut process = process.lock().unwrap_or_else(PoisonError::into_inner);
        process.parts = Arc::downgrade(parts);
        process.layout = Some((parts.id, parts.simulated_ring().layouts()));
        let (sender, requests) = mpsc::unbounded_channel();
        self.requests.set(self.node, Some(sender));
        tokio::spawn(service::serve(parts.keyspace.clone(), parts.simulated_ring(), requests));
        tokio::spawn(record_leader(parts.replication.clone(), self.recorder.clone()));
        Ok(())
    }

    fn begin_draining(&mut self) {}

    async fn close(&mut self) {
        self.requests.set(self.node, None);
        let process = self.process.upgrade().expect("the process runs");
        process.lock().unwrap_or_else(PoisonError::into_inner).parts = Weak::new();
    }
}

/// Records regularly whether this node leads.
async fn record_leader(replication: Arc<Replication>, recorder: Recorder) {
    loop {
        if let Some(term) = leads(&replication) {
            let leader_report = LeaderReport { term, leader: replication.view.me(), at: recorder.now() };
            recorder.with(|record| record.leader_reports.push(leader_report));
        }
        tokio::time::sleep(LEADER_CHECK).await;
    }
}
