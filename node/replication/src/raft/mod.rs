//! Replicates the log keyspace with openraft. No other directory uses openraft directly.
//!
//! ```text
//!   service::kv --> keyspace --> openraft --> store -----> muster_store::{log, state}
//!                                  ^   |
//!        election, membership -----+   +----> transport --> peers --> `incoming` on the other node
//! ```
//!
//! openraft keeps the term and the vote, matches the logs, changes the membership and replaces purged entries with a snapshot.
//! The rest of this directory is policy and adapters. These are its layers, from top to bottom. Each layer imports only
//! the layers below it, which `.ci/imports` checks.
//!
//! - `membership`: which nodes replicate and vote, and requests to remove a member.
//! - `vote_guard`: whether this node may vote and follow a leader.
//! - `transport`: sending entries and snapshots to followers, and log compaction.
//! - `election`: when this node campaigns, votes, transfers the leadership or steps down.
//! - `health`: which nodes are ready, and whether `/kv` has a working quorum.
//! - `keyspace`: writes, linearizable reads and leases.
//! - `view`: what this node knows about the cluster.
//! - `store`: openraft's log storage and state machine.
//! - `wire`: the messages between nodes.
//! - `types`: openraft's type parameters.
//!
//! On top of the layers, [`Replication`] creates the parts from the [`Options`] and connects them, and `incoming`
//! serves the connections of peers. Callers use the parts directly. [`offline`] works on the log of a stopped node.

mod election;
mod error;
#[cfg(test)]
mod formats;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
pub mod health;
mod incoming;
mod keyspace;
pub(crate) mod membership;
pub mod offline;
mod options;
#[cfg(simulated)]
mod simulated;
mod store;
#[cfg(test)]
mod testing;
mod transport;
pub mod types;
mod view;
mod vote_guard;
mod wire;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use election::transfer::LeadershipTransfer;
use election::{campaign, check_quorum, step_down, tally};
pub use error::{RaftError, StartError};
pub use health::HealthMonitor;
pub use keyspace::leases::Leases;
pub use keyspace::proposer::Proposer;
pub use keyspace::read_index::{ConfirmedIndex, ReadIndex};
use membership::controller::MembershipController;
pub use membership::requests::{MembershipRequests, RemovalRule};
use muster_cluster::election::{Activity, Config, Election};
use muster_cluster::world;
use muster_common::tasks;
use muster_store::disk::reads::DiskReads;
use muster_store::storage::Storage;
use openraft::async_runtime::WatchReceiver;
pub use options::Options;
#[cfg(simulated)]
pub use simulated::frame_to_json;
use store::{Raft, log_store, state_machine};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;
pub use transport::compaction::Compaction;
use transport::first_snapshot::FirstSnapshots;
use transport::snapshot_space::SnapshotSpace;
use transport::{compaction, network, snapshot_stream};
use types::{Node, NodeId};
use uuid::Uuid;
use view::full_disks::FullDisks;
pub use view::leadership::Leadership;
use view::leadership::{self, LeaderContact};
use view::round_trips::RoundTrips;
pub use view::{Ancestry, ClusterView, Disqualification, Eligibility, RaftRole};
pub use vote_guard::{MemberHints, RegistryListing, VoteGuard};
use wire::RaftRpcClient;
pub use wire::{AdminRefusal, CALL_STREAM, LeaderRefusal, LeaseTime};

use crate::member_list::MemberList;
use crate::peers::Peers;
use crate::peers::rpc::RpcClient;
use crate::timeouts::Timeouts;

/// How long a leader that is shutting down waits for its successor. A transfer takes a few milliseconds, and some hosts
/// give a container only a second to stop.
const SHUTDOWN_TRANSFER_TIMEOUT: Duration = Duration::from_millis(300);

/// The replicated log keyspace of this node.
pub struct Replication {
    /// The cluster as this node sees it.
    pub view: Arc<ClusterView>,
    /// The clusters that this cluster has replaced.
    pub ancestry: Arc<Ancestry>,
    /// Executes requests to transfer the leadership or to remove a member.
    pub requests: MembershipRequests,
    /// Decides whether this node may vote.
    pub guard: Arc<VoteGuard>,
    /// The connections to other nodes.
    pub peers: Peers,
    /// Proposes writes.
    pub proposer: Proposer,
    /// Provides read indexes, and tracks how fresh this node's data is.
    pub reads: ReadIndex,
    /// Renews and expires leases.
    pub leases: Leases,
    /// Tracks the health of the nodes.
    pub health: Arc<HealthMonitor>,
    name: String,
    storage: Arc<Storage>,
    log_store: log_store::LogStore,
    lineage: Arc<vote_guard::Lineage>,
    min_log_index: compaction::MinLogIndex,
    calls: RaftRpcClient,
    transfer: LeadershipTransfer,
    election_messages: mpsc::Sender<(Uuid, Vec<u8>)>,
    snapshots: snapshot_stream::SnapshotTransfers,
    snapshot_space: SnapshotSpace,
    stopping: Arc<AtomicBool>,
    /// Whether the state machine waits for disk space before it applies entries.
    waits_for_space: Arc<AtomicBool>,
    tasks: [AbortOnDropHandle<()>; 12],
}

impl std::fmt::Debug for Replication {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Replication").field("id", &self.view.me()).finish_non_exhaustive()
    }
}

impl Replication {
    /// Starts Raft on the data on disk. The node responds to peers from then on, but it only votes and campaigns once
    /// the peers have confirmed that its disk was not rolled back.
    ///
    /// # Errors
    /// Fails if the timeouts are inconsistent or the data on disk cannot be used.
    pub async fn start(
        options: Options,
        storage: Arc<Storage>,
        peers: Peers,
        cluster_id: watch::Receiver<Option<Uuid>>,
        member_list: watch::Receiver<Arc<MemberList>>,
    ) -> Result<Arc<Self>, StartError> {
        let started = Instant::now();
        let Timeouts { heartbeat, election: lease } = options.timeouts;
        let timing = Config { heartbeat, lease, seed: world::random() };
        let election = Election::new(options.id, timing.clone())?;
        let witness = vote_guard::Witness::open(&options.data_dir)?;
        // Read the stored term and log index for the vote guard first, because starting Raft may write to the log.
        let on_disk = vote_guard::read_durable_state(&storage, options.incarnation);
        let calls = RpcClient::new(peers.clone(), CALL_STREAM, heartbeat);

        let snapshots = snapshot_stream::SnapshotTransfers::default();
        let (refusals, refused) = mpsc::channel(tally::REFUSAL_QUEUE_CAPACITY);
        let min_log_index = compaction::MinLogIndex::default();
        let round_trips = RoundTrips::default();
        let run_id = world::random();
        let log_store = log_store::LogStore::new(storage.log().clone(), storage.state().clone());
        let waits_for_space = Arc::new(AtomicBool::new(false));
        let disk = state_machine::DiskSpaceWaiter { log: storage.log().clone(), waits: waits_for_space.clone() };
        let machine = state_machine::StateMachine::new(storage.state().clone(), log_store.clone(), disk);
        let first_snapshots = Arc::new(FirstSnapshots {
            storage: storage.clone(),
            machine: machine.clone(),
            log: log_store.clone(),
            peers: peers.clone(),
            transfers: snapshots.clone(),
            min_log_index: min_log_index.clone(),
            compaction: options.compaction,
        });
        let network = network::Network {
            first_snapshots,
            run_id,
            round_trips: round_trips.clone(),
            peers: peers.clone(),
            calls: calls.clone(),
            snapshots: snapshots.clone(),
            min_log_index: min_log_index.clone(),
            refusals,
            election_timeout: options.timeouts.election,
        };
        let config = Arc::new(options::build_openraft_config(&options)?);
        let raft = Raft::new(NodeId(options.id), config, network, log_store.clone(), machine).await;
        let raft = raft.map_err(RaftError::fatal)?;
        waits_for_space.store(true, Ordering::Relaxed);
        // This call returns once Raft has read the disk, so the membership is known from here on.
        raft.is_initialized().await.map_err(RaftError::fatal)?;

        // Create the components, starting with the cluster view, on which all other components depend.
        let (eligibility, eligible) = watch::channel(Eligibility::default());
        let (activity, activity_seen) = watch::channel(Activity::Idle);
        let contact = Arc::new(LeaderContact::new(options.timeouts.contact_gap()));
        let ancestry = Arc::new(Ancestry {
            configuration: storage.state().subscribe_configuration(),
            pending_settings: offline::read_pending_settings(&storage).unwrap_or_default(),
        });
        let server = leadership::spawn_server_watcher(&raft);
        let view = Arc::new(ClusterView {
            me: options.id,
            run_id,
            leadership: leadership::spawn_leadership_watcher(server.clone(), member_list.clone(), contact.clone()),
            server,
            data: raft.data_metrics(),
            raft,
            started,
            cluster_id,
            contact,
            member_list,
            configuration: storage.state().subscribe_configuration(),
            ring: storage.state().subscribe_layout(),
            eligibility: eligible,
            activity: activity_seen,
            disk: storage.subscribe_disk_state(),
            clock: Arc::default(),
            progress: storage.state().subscribe_progress(),
            snapshot_shortage: Default::default(),
            full_disks: FullDisks::default(),
            round_trips,
            slow_commits: Default::default(),
            expected_nodes: options.expected_nodes,
            timeouts: options.timeouts,
        });
        let stopping = Arc::new(AtomicBool::new(false));
        let reads = ReadIndex::start(view.clone(), calls.clone(), log_store.clone());
        let health = HealthMonitor::new(
            view.clone(),
            peers.clone(),
            calls.clone(),
            storage.clone(),
            reads.clone(),
            stopping.clone(),
        );
        let health = Arc::new(health);
        let transfer = LeadershipTransfer { view: view.clone(), health: health.clone() };
        let lineage = Arc::new(vote_guard::Lineage::new(view.clone(), log_store.clone(), calls.clone(), reads.clone()));
        let guard = vote_guard::Context {
            lineage: lineage.clone(),
            view: view.clone(),
            storage: storage.clone(),
            calls: calls.clone(),
            transfer: transfer.clone(),
        };
        let guard = Arc::new(VoteGuard::new(on_disk, witness, eligibility, guard));
        if let Some(takeover) = options.takeover.clone() {
            guard.fence(takeover);
        }
        let progress = storage.state().subscribe_progress();
        let proposer = Proposer::start(view.clone(), calls.clone(), storage.clone());
        let leases = Leases {
            log: log_store.clone(),
            view: view.clone(),
            calls: calls.clone(),
            proposer: proposer.clone(),
            reads: reads.clone(),
            state: storage.state().clone(),
            key_renewals: Arc::default(),
            renewal_window: Arc::default(),
            disk: DiskReads::new(storage.state().clone()),
        };
        let controller = MembershipController::new(calls.clone(), transfer.clone(), reads.clone(), proposer.clone());
        let snapshot_space = SnapshotSpace::new(view.clone(), storage.clone());
        let requests = MembershipRequests {
            view: view.clone(),
            removal_rule: options.removal_rule,
            users: storage.state().subscribe_users(),
            health: health.clone(),
            calls: calls.clone(),
            proposer: proposer.clone(),
            transfer: transfer.clone(),
        };

        // Start the background tasks. They are aborted when `Replication` is dropped.
        let (mailbox, mail) = mpsc::channel(campaign::MESSAGE_QUEUE_CAPACITY);
        let campaigning = campaign::Context {
            view: view.clone(),
            peers: peers.clone(),
            calls: calls.clone(),
            fitness: health.subscribe_fitness(),
            priority: options.priority,
            config: timing,
            stopping: stopping.clone(),
            messages: mail,
            refusals: refused,
            activity,
        };
        let tasks = [
            tasks::spawn(campaign::run_election_driver(election, campaigning)),
            tasks::spawn(options::run_heartbeat_timer(view.clone())),
            tasks::spawn(reads.clone().run_freshness_checks(progress)),
            tasks::spawn(compaction::run_log_compaction(
                view.clone(),
                storage.clone(),
                snapshots.clone(),
                min_log_index.clone(),
                options.compaction,
            )),
            tasks::spawn(health.clone().run()),
            tasks::spawn(controller.run()),
            tasks::spawn(step_down::transfer_leadership_when_unfit(transfer.clone())),
            tasks::spawn(step_down::hand_over_when_links_fail(transfer.clone())),
            tasks::spawn(check_quorum::run_quorum_check(transfer.clone(), calls.clone())),
            tasks::spawn(guard.clone().run()),
            tasks::spawn(guard.clone().guard_ring()),
            tasks::spawn(leases.clone().run()),
        ];
        Ok(Arc::new(Self {
            view,
            ancestry,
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
            lineage,
            min_log_index,
            calls,
            transfer,
            election_messages: mailbox,
            snapshots,
            snapshot_space,
            stopping,
            waits_for_space,
            tasks: tasks.map(AbortOnDropHandle::new),
        }))
    }

    /// Initializes the log of a new cluster, with this node as its only voter. Does nothing if the log is already
    /// initialized.
    ///
    /// # Errors
    /// Fails if the log cannot be written.
    pub async fn bootstrap_cluster(&self) -> Result<(), StartError> {
        if !self.view.raft.is_initialized().await.map_err(RaftError::fatal)? {
            let bootstrap_node = (NodeId(self.view.me()), Node { name: self.name.clone() });
            self.view.raft.initialize(BTreeMap::from([bootstrap_node])).await.map_err(RaftError::fatal)?;
            self.guard.handle_bootstrap();
        }
        Ok(())
    }

    /// Purges the log up to the applied entry `index`, even if followers still need the entries.
    pub async fn purge_log(&self, index: u64) -> Result<(), compaction::PurgeFailed> {
        compaction::purge_now(&self.view.raft, &self.min_log_index, index).await
    }

    /// Returns the progress of each snapshot that this node is sending, in percent, by receiver.
    pub fn snapshot_progress(&self) -> BTreeMap<Uuid, u8> {
        self.snapshots.lock().iter().filter_map(|(id, sent)| Some((id.0, sent.percent?))).collect()
    }

    /// Prepares for a shutdown: stops campaigning, and transfers the leadership if this node is the leader.
    pub async fn prepare_shutdown(&self) {
        let failures_tolerated = self.health.cached_health().kv_failures_tolerated();
        self.stopping.store(true, Ordering::Relaxed);
        // Make the log stop waiting for disk space. While an append is blocked, openraft handles no requests, not even
        // a shutdown.
        self.storage.log().stop_waiting_for_space();
        if !self.view.is_active_leader() {
            return;
        }
        let writes = match failures_tolerated {
            0 => "writes stop until this node returns",
            _ => "an election follows",
        };
        match timeout(SHUTDOWN_TRANSFER_TIMEOUT, self.transfer.transfer_to(None)).await {
            Ok(Ok(())) => {}
            Ok(Err(refusal)) => log::info!(error:% = refusal; "failed to transfer the leadership: {refusal}; {writes}"),
            Err(_) => log::info!(
                duration_ms = SHUTDOWN_TRANSFER_TIMEOUT.as_millis();
                "no node took over the leadership within {SHUTDOWN_TRANSFER_TIMEOUT:?}; {writes}"
            ),
        }
    }

    /// Shuts Raft down. All acknowledged writes are already on disk.
    pub async fn shutdown(&self) {
        self.waits_for_space.store(false, Ordering::Relaxed);
        self.storage.log().stop_waiting_for_space();
        self.guard.save_witness_file().await;
        if let Err(error) = self.view.raft.shutdown().await {
            log::warn!(error:%; "Raft did not shut down cleanly: {error}");
        }
        for task in &self.tasks {
            task.abort();
        }
    }

    /// Waits until Raft stops on its own, and returns the reason, which is usually a disk failure.
    pub async fn wait_for_failure(&self) -> RaftError {
        let mut server = self.view.server.clone();
        while server.changed().await.is_ok() {}
        match &self.view.raft.metrics().borrow_watched().running_state {
            Err(error) => RaftError::fatal(error.clone()),
            Ok(()) => RaftError::ShutDown,
        }
    }
}
