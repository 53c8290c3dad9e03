//! Replication of the log keyspace: openraft over our log and our state. No other folder names openraft.
//!
//! ```text
//!   http --> keyspace --> proposer ----> openraft ---> log_store  --> storage::log
//!                   \---> read_index --> (core)   ---> state_machine --> storage::state
//!                                          |  ^
//!   campaign: when this node campaigns ----+  |        replication_stream, snapshot_stream, peers::rpc
//!   membership: which nodes vote              +------- network / incoming --> connections to peers
//!   rollback: whether this node may vote
//!   health: which nodes the cluster can afford to lose
//! ```
//!
//! openraft keeps the term and the vote, matches the logs, changes the membership and sends snapshots. The rest of this
//! folder is policy and adapters. [`Replication`] creates the parts and connects them; callers use the parts directly.

mod absences;
mod campaign;
mod check_quorum;
mod compaction;
mod costly_writes;
mod death;
mod engine;
mod eviction;
mod full_disks;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
pub(crate) mod health;
mod held;
mod incoming;
mod intake;
mod leader_lease;
mod leadership;
mod leases;
mod log_store;
pub mod membership;
mod network;
pub mod offline;
mod proposer;
mod read_index;
mod replication_stream;
mod requests;
mod rollback;
mod round_trips;
mod rounds;
#[cfg(simulated)]
mod simulated;
mod snapshot_room;
mod snapshot_stream;
mod stamps;
mod state_machine;
#[cfg(test)]
mod suite;
mod tally;
#[cfg(test)]
mod testing;
mod transfer;
pub(crate) mod types;
mod view;
mod wire;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

pub use compaction::Compaction;
pub use engine::Options;
use full_disks::FullDisks;
pub(crate) use health::HealthMonitor;
use leadership::Contact;
pub use leases::LeaseTime;
pub(crate) use leases::{LeaseCall, Leases};
use membership::controller::Controller;
use muster_cluster::election::{self, Activity, Election};
use muster_cluster::world;
use openraft::async_runtime::WatchReceiver;
pub(crate) use proposer::Proposer;
pub(crate) use read_index::{Point, ReadIndex};
pub use requests::Requests;
pub use rollback::{Disqualification, Eligibility, Guard, Others, Registries};
#[cfg(simulated)]
pub use simulated::to_json;
use snapshot_room::SnapshotRoom;
pub use snapshot_room::SnapshotShortage;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;
use transfer::Transfer;
use types::{Node, NodeId, Raft};
use uuid::Uuid;
pub use view::{ClusterView, RaftMetrics, RaftRole};
pub use wire::AdminRefusal;
use wire::Calls;
pub(crate) use wire::{CALL_STREAM, Refusal};

use crate::members::member_list::MemberList;
use crate::peers::Peers;
use crate::peers::rpc::RpcClient;
use crate::storage::{OpenError, Storage};

/// How long a stopping leader waits for its successor. A transfer takes a few milliseconds, and some hosts give a
/// container only a second to stop.
const HAND_OVER: Duration = Duration::from_millis(300);

/// Why a node cannot replicate. The data is as it was.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The time-outs contradict each other.
    #[error("the timings cannot work: {0}")]
    Timing(String),
    /// The file with the reports of other voters cannot be used.
    #[error(transparent)]
    Data(#[from] OpenError),
    /// The engine refused what is on the disk.
    #[error("the log or the state cannot be used: {0}")]
    Engine(String),
}

impl StartError {
    fn engine(error: impl std::fmt::Display) -> Self {
        Self::Engine(error.to_string())
    }
}

/// The replicated log keyspace of this node.
pub struct Replication {
    /// The cluster as this node sees it.
    pub view: Arc<ClusterView>,
    /// Membership requests.
    pub requests: Requests,
    /// Whether this node may vote.
    pub guard: Arc<Guard>,
    /// The connections to other nodes.
    pub peers: Peers,
    /// Applies writes.
    pub(crate) proposer: Proposer,
    /// Read indices and proofs of freshness.
    pub(crate) reads: ReadIndex,
    /// Renewals of leases.
    pub(crate) leases: Leases,
    /// The health of the nodes.
    pub(crate) health: Arc<HealthMonitor>,
    name: String,
    storage: Arc<Storage>,
    log_store: log_store::LogStore,
    calls: Calls,
    transfer: Transfer,
    mailbox: mpsc::Sender<(Uuid, Vec<u8>)>,
    snapshots: snapshot_stream::Progress,
    snapshot_room: SnapshotRoom,
    stopping: Arc<AtomicBool>,
    /// Whether entries wait for space on the disk before they are applied.
    waits_for_space: Arc<AtomicBool>,
    tasks: [AbortOnDropHandle<()>; 10],
}

impl std::fmt::Debug for Replication {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Replication").field("id", &self.view.me()).finish_non_exhaustive()
    }
}

impl Replication {
    /// Starts the engine with the data on the disk. It answers peers from then on, and votes and campaigns once they
    /// have confirmed its disk.
    ///
    /// # Errors
    /// When the timings or the disk cannot be used.
    pub async fn start(
        options: Options,
        storage: Arc<Storage>,
        peers: Peers,
        cluster_id: watch::Receiver<Option<Uuid>>,
        member_list: watch::Receiver<Arc<MemberList>>,
    ) -> Result<Arc<Self>, StartError> {
        let started = Instant::now();
        let heartbeat = options.heartbeat;
        let lease = options.election_timeout;
        let timing = election::Config { heartbeat, lease, seed: world::random() };
        let election = Election::new(options.id, timing.clone());
        let election = election.map_err(|error| StartError::Timing(error.to_string()))?;
        let memory = rollback::Memory::open(&options.data_dir)?;
        // Read now, because the engine changes the disk.
        let held = rollback::held(&storage, options.stamp);
        let calls = RpcClient::new(peers.clone(), CALL_STREAM, heartbeat);

        let snapshots = snapshot_stream::Progress::default();
        let (refusals, refused) = mpsc::channel(tally::QUEUE);
        let begin = compaction::Begin::default();
        let round_trips = round_trips::RoundTrips::default();
        let network = network::Network {
            round_trips: round_trips.clone(),
            peers: peers.clone(),
            calls: calls.clone(),
            snapshots: snapshots.clone(),
            begin: begin.clone(),
            refusals,
            election_timeout: options.election_timeout,
        };
        let log_store = log_store::LogStore::new(storage.log().clone(), storage.state().clone());
        let waits_for_space = Arc::new(AtomicBool::new(false));
        let disk = state_machine::DiskGuard { log: storage.log().clone(), waits: waits_for_space.clone() };
        let machine = state_machine::StateMachine::new(storage.state().clone(), disk);
        let config = Arc::new(engine::config(&options)?);
        let raft = Raft::new(NodeId(options.id), config, network, log_store.clone(), machine).await;
        let raft = raft.map_err(StartError::engine)?;
        waits_for_space.store(true, Ordering::Relaxed);
        // The engine answers this once it has read the disk. From then on the membership is known.
        raft.is_initialized().await.map_err(StartError::engine)?;

        let (eligibility, eligible) = watch::channel(Eligibility::default());
        let (activity, activity_seen) = watch::channel(Activity::Idle);
        let view = Arc::new(ClusterView {
            me: options.id,
            leadership: leadership::watch(&raft),
            raft,
            started,
            cluster_id,
            contact: Contact::new(),
            member_list,
            configuration: storage.state().configuration(),
            ring: storage.state().layout(),
            eligibility: eligible,
            activity: activity_seen,
            disk: storage.disk(),
            clock: Arc::default(),
            progress: storage.state().progress(),
            snapshot_shortage: Default::default(),
            full_disks: FullDisks::default(),
            round_trips,
            election_timeout: options.election_timeout,
            patience: options.patience(),
            lately: options.lately(),
        });
        let stopping = Arc::new(AtomicBool::new(false));
        let reads = ReadIndex::start(view.clone(), calls.clone(), log_store.clone());
        let health = HealthMonitor::new(view.clone(), calls.clone(), storage.clone(), reads.clone(), stopping.clone());
        let health = Arc::new(health);
        let transfer = Transfer { view: view.clone(), health: health.clone() };
        let guard = rollback::Context {
            view: view.clone(),
            storage: storage.clone(),
            peers: peers.clone(),
            calls: calls.clone(),
            transfer: transfer.clone(),
        };
        let guard = Arc::new(Guard::new(held, memory, eligibility, guard));
        let progress = storage.state().progress();
        let proposer = Proposer::start(view.clone(), calls.clone(), storage.clone());
        let leases = Leases {
            view: view.clone(),
            calls: calls.clone(),
            proposer: proposer.clone(),
            reads: reads.clone(),
            state: storage.state().clone(),
        };
        let controller = Controller::new(calls.clone(), transfer.clone(), reads.clone());
        let snapshot_room = SnapshotRoom::new(view.clone(), storage.clone(), health.clone());
        let requests = Requests {
            view: view.clone(),
            users: storage.state().users(),
            health: health.clone(),
            calls: calls.clone(),
            proposer: proposer.clone(),
            transfer: transfer.clone(),
        };

        let (mailbox, mail) = mpsc::channel(campaign::MAILBOX);
        let campaigning = campaign::Context {
            view: view.clone(),
            peers: peers.clone(),
            calls: calls.clone(),
            priority: options.priority,
            config: timing,
            stopping: stopping.clone(),
            mail,
            refusals: refused,
            activity,
        };
        let tasks = [
            tokio::spawn(campaign::run(election, campaigning)),
            tokio::spawn(engine::send_heartbeats(view.clone(), options.clone())),
            tokio::spawn(reads.clone().refresh(progress)),
            tokio::spawn(compaction::run(
                view.clone(),
                storage.clone(),
                health.clone(),
                snapshots.clone(),
                begin,
                options.compaction,
            )),
            tokio::spawn(health.clone().run()),
            tokio::spawn(controller.run()),
            tokio::spawn(eviction::run(transfer.clone())),
            tokio::spawn(check_quorum::run(transfer.clone(), calls.clone())),
            tokio::spawn(guard.clone().run()),
            tokio::spawn(leases.clone().run()),
        ];
        Ok(Arc::new(Self {
            view,
            requests,
            guard,
            peers,
            proposer,
            reads,
            leases,
            health,
            name: options.name,
            storage,
            log_store,
            calls,
            transfer,
            mailbox,
            snapshots,
            snapshot_room,
            stopping,
            waits_for_space,
            tasks: tasks.map(AbortOnDropHandle::new),
        }))
    }

    /// Begins the log of a new cluster, with this node as its only voter. The log may have begun before.
    ///
    /// # Errors
    /// When the disk fails.
    pub async fn bootstrap(&self) -> Result<(), StartError> {
        if !self.view.raft.is_initialized().await.map_err(StartError::engine)? {
            let founder = (NodeId(self.view.me()), Node { name: self.name.clone() });
            self.view.raft.initialize(BTreeMap::from([founder])).await.map_err(StartError::engine)?;
            self.guard.handle_bootstrap();
        }
        Ok(())
    }

    /// The progress of each snapshot that this node sends, in percent, by receiver.
    pub fn snapshots(&self) -> BTreeMap<Uuid, u8> {
        self.snapshots.lock().iter().filter_map(|(id, sent)| Some((id.0, sent.percent?))).collect()
    }

    /// Prepares to stop: this node stops campaigning, and hands the leadership over if it leads.
    pub async fn step_aside(&self) {
        let failures_tolerated = self.health.current().kv_failures_tolerated();
        self.stopping.store(true, Ordering::Relaxed);
        // While entries wait for space, openraft answers nothing, not even the request to stop.
        self.storage.log().stop_waiting();
        if !self.view.leads() {
            return;
        }
        let writes = match failures_tolerated {
            0 => "writes stop until this node returns",
            _ => "an election follows",
        };
        match timeout(HAND_OVER, self.transfer.to_best_successor()).await {
            Ok(Ok(())) => {}
            Ok(Err(refusal)) => log::info!("the leadership was not handed over: {refusal}; {writes}"),
            Err(_) => log::info!("no node took over the leadership within {HAND_OVER:?}; {writes}"),
        }
    }

    /// Stops the engine. All acknowledged writes are on the disk.
    pub async fn shutdown(&self) {
        self.waits_for_space.store(false, Ordering::Relaxed);
        self.storage.log().stop_waiting();
        self.guard.save().await;
        if let Err(error) = self.view.raft.shutdown().await {
            log::warn!("the engine did not stop cleanly: {error}");
        }
        for task in &self.tasks {
            task.abort();
        }
    }

    /// Waits until the engine has stopped by itself, and returns the reason. The usual one is a broken disk.
    pub async fn failed(&self) -> String {
        // These metrics change with the membership and the term only, and the others with every write.
        let mut server = self.view.raft.server_metrics();
        while server.changed().await.is_ok() {}
        match &self.view.raft.metrics().borrow_watched().running_state {
            Err(error) => error.to_string(),
            Ok(()) => "the engine was shut down".to_owned(),
        }
    }
}
