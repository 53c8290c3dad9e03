//! The components of a running node. The supervisor creates them anew at each restart.

use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::OptionFuture;
use muster_cluster::runtime::Cluster;
use muster_cluster::world::net::{TcpListener, UdpSocket};
use muster_common::tasks;
use muster_replication::member_list::NodeMetadata;
use muster_replication::peers::Peers;
use muster_replication::raft::{self, Compaction, Eligibility, MemberHints, RegistryListing, Replication};
use muster_replication::timeouts::Timeouts;
#[cfg(simulated)]
pub use muster_store::model::BrokenRule;
use muster_store::model::auth::users::Users;
use muster_store::storage::Storage;
use tokio::sync::watch;
use uuid::Uuid;

use crate::admin::handover::Handover;
use crate::admin::inspector::Inspector;
use crate::admin::{Admin, Reporter, events};
use crate::health;
use crate::lifecycle::joining::ClusterJoiner;
use crate::lifecycle::{Services, StartError};
use crate::maintenance::archiver::Archiver;
use crate::maintenance::healer::Healer;
pub(crate) use crate::maintenance::healer::rebuild::RebuildCause;
use crate::members::context::{Mode, NodeContext};
use crate::members::discovery::Discovery;
use crate::members::gossip::Gossip;
use crate::members::incarnation::read_last_incarnation;
use crate::service::backup::Backups;
use crate::service::identity::NodeIdentity;
use crate::service::kv::Keyspace;
#[cfg(simulated)]
pub use crate::service::ring::SimulatedRing;
use crate::service::ring::{Ring, RunningRing};

/// What ends one run of the node, and begins the next. [`muster_store::datadir::state`] decides what follows.
#[derive(Debug)]
#[allow(missing_docs, reason = "that module describes the events")]
pub enum LifecycleEvent {
    Started,
    /// The node has received a stop signal, so no run follows.
    Stopped,
    Removed,
    /// The error is reported if no leader can permit a rebuild.
    CorruptionFound(RebuildCause, Box<StartError>),
    RebuildPermitted(RebuildCause),
    Restored,
    DiskRecovered,
}

/// The running components of a node.
#[derive(Debug)]
pub struct NodeParts {
    /// This node's id.
    pub id: Uuid,
    /// The Raft-replicated keyspace (`/kv`).
    pub keyspace: Arc<Keyspace>,
    /// The ring keyspace.
    pub(crate) ring: RunningRing,
    /// Raft replication.
    pub replication: Arc<Replication>,
    /// Handles the last steps of joining the cluster, and leaves the cluster on request.
    pub handover: Arc<Handover>,
    /// What the client port serves.
    pub services: Services,
    archiver: Option<Arc<Archiver>>,
    storage: Arc<Storage>,
    /// The handle to the gossip protocol.
    pub gossip: Cluster,
    pub(super) context: NodeContext,
    /// An isolated copy has none.
    joining: Option<ClusterJoiner>,
}

impl NodeParts {
    /// Starts the parts of the node's mode. The node bootstraps or joins a cluster later, in `Self::run`.
    ///
    /// # Errors
    /// Fails on a disk error or on invalid flags.
    pub async fn start(
        context: NodeContext,
        storage: Arc<Storage>,
        sockets: Option<(UdpSocket, TcpListener)>,
        http_at: SocketAddr,
    ) -> Result<Self, StartError> {
        let flags = context.flags.clone();
        let takeover = context.identity.lock().takeover().filter(|it| it.fences(storage.cluster_id())).cloned();
        let options = raft::Options {
            takeover,
            id: context.identity.lock().id(),
            name: flags.name.clone(),
            priority: flags.priority,
            expected_nodes: flags.expected_nodes() as usize,
            timeouts: Timeouts { heartbeat: flags.heartbeat.0, election: flags.election_timeout.0 },
            compaction: Compaction::new(flags.snapshot_every.0, flags.log_keep.map(|size| size.0)),
            removal_rule: health::object_to_removal,
            data_dir: flags.data_dir.clone(),
            // Read the last incarnation before gossip starts and overwrites the file.
            incarnation: read_last_incarnation(&flags.data_dir)?,
        };
        let (gossip, incoming) = Gossip::start(&context, storage.cluster_id(), sockets, http_at).await?;
        let peers = Peers::new(gossip.cluster.clone(), storage.subscribe_cluster_id());
        let members = gossip.members.clone();
        let replication =
            Replication::start(options, storage.clone(), peers, storage.subscribe_cluster_id(), members).await;
        let replication = replication.map_err(|error| StartError::from(error).with_known_corruption(&storage))?;
        context.peer_filter.set_view(&replication.view);
        let keyspace = Arc::new(Keyspace::new(&replication, &storage));
        let ring = Ring::start(&replication, keyspace.clone(), storage.clone(), &context, gossip.members.clone());
        let metadata = gossip.own_metadata.clone();
        let handover = Handover::new(context.clone(), metadata, replication.clone(), keyspace.clone(), storage.clone());
        let handover = Arc::new(handover);
        let (waits_for, waiting) = watch::channel(None);
        let connectivity = watch::Sender::default();
        let inspector = Arc::new(Inspector::new(&replication));
        let healer =
            Healer::new(context.clone(), replication.clone(), keyspace.clone(), ring.ring.clone(), storage.clone());
        let healer = Arc::new(healer);
        let has_peers = context.mode != Mode::Isolated;
        let archiver = Archiver::new(&context, &replication, &keyspace, &ring.ring, &storage).map(Arc::new);
        let reporter = Reporter {
            client_budgets: Default::default(),
            healer: healer.clone(),
            archiver: archiver.clone(),
            flags,
            keyspace: keyspace.clone(),
            ring: ring.ring.clone(),
            handover: handover.clone(),
            view: replication.view.clone(),
            replication: replication.clone(),
            storage: storage.clone(),
            member_list: gossip.members.clone(),
            gossip: gossip.cluster.clone(),
            peer_keys: context.peer_keys.clone(),
            peer_filter: context.peer_filter.clone(),
            registries: context.discovery.as_ref().map(Discovery::subscribe_state),
            join_wait_reason: waiting,
            connectivity: connectivity.subscribe(),
        };
        let admin = Admin {
            keyspace: keyspace.clone(),
            ring: ring.ring.clone(),
            archiver: archiver.clone(),
            requests: replication.requests.clone(),
            view: replication.view.clone(),
            storage: storage.clone(),
        };
        let cluster = gossip.cluster.clone();
        let identity = Arc::new(NodeIdentity::new(&replication, !has_peers));
        let backups = Backups::new(
            identity.clone(),
            keyspace.clone(),
            ring.ring.clone(),
            storage.clone(),
            replication.guard.clone(),
            cluster.clone(),
        );
        let services = Services {
            identity,
            keyspace: keyspace.clone(),
            ring: ring.ring.clone(),
            backups: Arc::new(backups),
            reporter: Arc::new(reporter),
            admin: Arc::new(admin),
            handover: handover.clone(),
            healer: healer.clone(),
            inspector: inspector.clone(),
            external_host: gossip.external_host.subscribe(),
        };
        tasks::spawn(gossip_auth_status(keyspace.subscribe_users(), gossip.own_metadata.clone()));
        let joining = if has_peers {
            let joining = ClusterJoiner {
                context: context.clone(),
                gossip,
                storage: storage.clone(),
                replication: replication.clone(),
                keyspace: keyspace.clone(),
                ring: ring.ring.clone(),
                waiting: waits_for,
                connectivity,
            };
            joining.spawn_peer_acceptor(inspector, healer, incoming);
            Some(joining)
        } else {
            let alone = MemberHints { known_addresses: Vec::new(), registries: RegistryListing::NotConfigured };
            replication.guard.handle_member_hints(alone);
            replication.guard.finish_search_for_successor();
            tasks::spawn(async move { gossip.publish_metadata_changes().await });
            None
        };
        Ok(Self {
            id: cluster.id(),
            keyspace,
            ring,
            replication,
            handover,
            services,
            archiver,
            storage,
            gossip: cluster,
            context,
            joining,
        })
    }

    /// Returns the archiver, unless this node is fenced. Its last entries could then fork the successor's archive.
    pub(super) fn archiver_for_shutdown(&self) -> Option<&Archiver> {
        if self.replication.view.is_fenced() { None } else { self.archiver.as_deref() }
    }

    /// Returns the ring keyspace, for simulations that bypass HTTP.
    #[cfg(simulated)]
    pub fn simulated_ring(&self) -> SimulatedRing {
        SimulatedRing(self.ring.ring.clone())
    }

    /// Returns the names and messages of the failed `/readyz` checks, for simulations that bypass HTTP.
    #[cfg(simulated)]
    pub fn why_not_ready(&self) -> Vec<(String, String)> {
        let failed = self.services.reporter.run_readiness_checks().into_iter().filter(|(_, check)| !check.ok);
        failed.map(|(name, check)| (name, check.message)).collect()
    }

    /// Returns the response to `/cluster/status`, for simulations that bypass HTTP.
    #[cfg(simulated)]
    pub fn status(&self) -> muster_api::cluster::Status {
        self.services.reporter.status()
    }

    /// Returns the number of ring slots that `/readyz/ring` reports as unavailable.
    #[cfg(simulated)]
    pub fn unavailable_slot_count(&self) -> usize {
        health::ClusterHealth::cached(&self.replication).unavailable_slot_count()
    }

    /// Returns the response to `/cluster/members`, for simulations that bypass HTTP.
    #[cfg(simulated)]
    pub fn members(&self) -> muster_api::cluster::Members {
        self.services.reporter.members()
    }

    /// Returns the applied index, and the digest of the state at that index.
    #[cfg(simulated)]
    pub fn state_digest(&self) -> Option<(u64, String)> {
        self.storage.state().current_digest().ok()
    }

    /// Returns the term and the index of the last log entry.
    #[cfg(simulated)]
    pub fn end_of_log(&self) -> (u64, u64) {
        self.storage.log().bounds().last.map_or((0, 0), |last| (last.term, last.index))
    }

    /// Sets whether this node treats its disk as full.
    #[cfg(simulated)]
    pub fn simulate_full_disk(&self, is_full: bool) {
        self.storage.simulate_full_disk(is_full);
    }

    /// Does what `muster cluster finalize-upgrade` does, without HTTP.
    #[cfg(simulated)]
    pub async fn simulate_finalize_upgrade(&self) -> Result<(), String> {
        let finalizing =
            self.services.admin.finalize_upgrade(&muster_store::model::Author::Node, std::time::Duration::from_secs(5));
        finalizing.await.map_err(|error| error.to_string())
    }

    /// Returns a backup of `/kv`, without HTTP.
    #[cfg(simulated)]
    pub async fn simulate_backup(&self) -> Result<Vec<u8>, muster_store::model::ReadError> {
        use futures_util::TryStreamExt;
        let options =
            crate::service::backup::BackupOptions { with_ring: false, allow_partial_ring: false, allow_stale: false };
        let (_, pieces) = self.services.backups.start(options, std::time::Duration::from_secs(5)).await?;
        pieces.map_ok(Vec::from).try_concat().await
    }

    /// Leaves the cluster permanently, see [`Handover::leave_cluster`]. [`Self::run`] must keep being polled
    /// meanwhile.
    ///
    /// # Errors
    /// Fails if the node has left but cannot record that on disk.
    pub(crate) async fn leave_cluster(&self) -> Result<LifecycleEvent, StartError> {
        if let Err(why) = self.handover.leave_cluster().await {
            log::warn!(
                error:% = why;
                "failed to leave the cluster: {why}; this node is still a member, so keep its data"
            );
            return Ok(LifecycleEvent::Stopped);
        }
        self.record_cluster_departure().await
    }

    async fn record_cluster_departure(&self) -> Result<LifecycleEvent, StartError> {
        self.context.with_identity(|identity| identity.mark_as_left_cluster()).await?;
        Ok(LifecycleEvent::Removed)
    }

    /// Bootstraps or joins a cluster, and runs until the node must stop. Call this only once.
    ///
    /// # Errors
    /// Fails after a fatal error, such as a disk failure.
    pub(crate) async fn run(&self) -> Result<LifecycleEvent, StartError> {
        // Drop the guard that `wait_for` returns. Holding the guard while the identity file is written would block
        // other users of the watch channel.
        let until =
            async |is: fn(&Eligibility) -> bool| self.replication.guard.eligibility().wait_for(is).await.map(drop);
        let background = async {
            let archiving = OptionFuture::from(self.archiver.as_deref().map(Archiver::run));
            let saving_events = events::keep_saved(&self.context.flags.data_dir);
            tokio::join!(
                self.handover.finish_joining(),
                archiving,
                saving_events,
                self.services.reporter.log_setting_changes(),
                self.services.reporter.log_membership_changes()
            );
            std::future::pending().await
        };
        let healer = &self.services.healer;
        let ring_failure = healer.withhold_while_files_deleted(self.ring.ring.wait_for_storage_failure());
        let raft_failure = healer.withhold_while_files_deleted(self.replication.wait_for_failure());
        let joining = self.joining.as_ref().map(|joining| healer.withhold_while_files_deleted(joining.run()));
        tokio::select! {
            Some(joined) = OptionFuture::from(joining) => joined.map(|()| LifecycleEvent::Restored),
            never = background => never,
            error = healer.watch_for_deleted_files() => Err(error.into()),
            cause = healer.run() => Ok(LifecycleEvent::RebuildPermitted(cause)),
            Ok(()) = until(|now| now.removed) => self.record_cluster_departure().await,
            failure = ring_failure => match failure.is_full {
                true => Ok(LifecycleEvent::DiskRecovered),
                false => Err(StartError::RingFailed(failure.error.clone())),
            },
            error = raft_failure => match self.storage.state().ran_out_of_space() {
                true => Ok(LifecycleEvent::DiskRecovered),
                false => Err(StartError::RaftFailed(error).with_known_corruption(&self.storage)),
            },
        }
    }
}

/// Tells joining nodes through gossip whether the cluster has users. Runs until the node has stopped.
async fn gossip_auth_status(mut users: watch::Receiver<Arc<Users>>, metadata: watch::Sender<NodeMetadata>) {
    users.mark_changed();
    while users.changed().await.is_ok() {
        let has_users = users.borrow().enabled;
        metadata.send_if_modified(|metadata| std::mem::replace(&mut metadata.has_users, has_users) != has_users);
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::time::Duration;

    use muster_replication::peers::port;
    use muster_store::datadir::identity::Identity;
    use muster_store::model::{Author, Freshness, ReadError};
    use muster_store::options::StorageOptions;
    use tempfile::TempDir;
    use tokio::time::{sleep, timeout};

    use super::*;
    use crate::flags;

    /// Far longer than any test takes, so that only a hang runs into it.
    const DEADLINE: Duration = Duration::from_secs(20);
    const RETRY: Duration = Duration::from_millis(5);

    async fn alone(dir: &TempDir) -> NodeParts {
        alone_with(dir, &[]).await
    }

    async fn alone_with(dir: &TempDir, more_args: &[&str]) -> NodeParts {
        let dir = dir.path().to_str().unwrap();
        let args = ["muster-node", "--data-dir", dir, "--http", "127.0.0.1:0", "--peer", "127.0.0.1:0"];
        let flags = flags::try_parse(args.iter().chain(more_args).map(Into::into)).unwrap();
        let options = StorageOptions {
            cache_bytes: 1 << 20,
            segment_bytes: 1 << 20,
            reserve_bytes: 0,
            ..StorageOptions::default()
        };
        let identity = Identity::open(&flags.data_dir, false).unwrap();
        let storage = Arc::new(Storage::open(&flags.data_dir, &options).unwrap());
        let (sockets, http_at) = (port::bind(flags.peer_address()).await.unwrap(), flags.http_address());
        let context = NodeContext::alone(flags, identity, &storage, Mode::New);
        NodeParts::start(context, storage, Some(sockets), http_at).await.unwrap()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_node_without_data_does_not_say_that_a_key_is_absent() {
        let dir = TempDir::new().unwrap();
        let parts = alone(&dir).await;
        let get = || parts.keyspace.get(b"k", None, Freshness::default(), DEADLINE);
        let has_caught_up = || parts.services.reporter.run_readiness_checks()["replica"].ok;
        assert!(matches!(get().await, Err(ReadError::NotReady(_))));
        assert!(!has_caught_up());
        parts.storage.set_cluster_id(Uuid::from_u128(7)).unwrap();
        parts.replication.bootstrap_cluster().await.unwrap();
        let caught_up = async {
            while !has_caught_up() {
                sleep(RETRY).await;
            }
        };
        timeout(DEADLINE, caught_up).await.expect("without being asked to");
        assert_eq!(get().await.unwrap().data, None);
        parts.replication.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_malformed_record_is_reported_and_pauses_only_its_action() {
        let [dir, archive] = [(); 2].map(|()| TempDir::new().unwrap());
        let parts = alone_with(&dir, &["--archive", archive.path().to_str().unwrap()]).await;
        let set = async |name, value| parts.services.admin.set_config(name, value, &Author::Node, DEADLINE).await;
        let until = async |holds: fn(muster_api::archive::ArchiveStatus) -> bool| {
            while !parts.services.reporter.archive_status().is_some_and(holds) {
                sleep(RETRY).await;
            }
        };
        let test = async {
            until(|it| it.lag_ms == Some(0)).await;
            assert!(set("archive_cursor", "").await.is_err(), "an intact record was cleared");
            let names = ["archive_succession", "assembling", "rebuild/n1", "retention_paused"];
            for name in names {
                parts.keyspace.set_cluster_setting(name, "{", &Author::Node, DEADLINE).await.unwrap();
                assert!(parts.services.reporter.conditions().iter().any(|it| it.what.contains(name)));
            }
            until(|it| it.error.is_some_and(|error| error.contains("malformed"))).await;
            set("history_keep", "2h").await.unwrap();
            parts.keyspace.get(b"k", None, Freshness::default(), DEADLINE).await.unwrap();
            set("archive_succession", "").await.unwrap();
            until(|it| it.lag_ms == Some(0)).await;
        };
        tokio::select! {
            ended = Box::pin(parts.run()) => panic!("{ended:?}"),
            result = timeout(DEADLINE, test) => result.unwrap(),
        }
        parts.replication.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_node_stops_when_its_gossip_has_ended() {
        let dir = TempDir::new().unwrap();
        let parts = alone(&dir).await;
        let end_gossip = async {
            parts.gossip.stop().await;
            pending().await
        };
        let ended = async {
            tokio::select! {
                ended = parts.run() => ended,
                never = end_gossip => never,
            }
        };
        let ended = timeout(DEADLINE, ended).await.expect("it would serve on, dead to all others");
        assert!(matches!(ended, Err(StartError::GossipEnded)), "{ended:?}");
        parts.replication.shutdown().await;
    }
}
