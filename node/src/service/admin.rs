//! The service behind `/cluster`. It combines gossip's member list with Raft's membership, and forwards changes to the
//! leader.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use muster_api::cluster::{
    Conditions, Config, Disk, Leader, Link, Member, MemberState, Members, Replica, Role, Security, State, Status,
};
use muster_api::health::MemberHealth;
use muster_cluster::runtime::Cluster;
use muster_cluster::swim;
use muster_ring_core::plan::{self, ForgetError};
use muster_store::model::{Author, ClusterVersion, Rejection, WriteError, records, settings};
use muster_store::storage::{Storage, StorageStatus};
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;
use uuid::Uuid;

use super::readiness::{WaitKind, Waiting};
use super::warnings::Connectivity;
use crate::flags::Flags;
use crate::health::ClusterHealth;
use crate::members::discovery::DiscoveryState;
use crate::members::member_list::MemberList;
use crate::members::peer_keys::PeerKeys;
use crate::raft::health::NodeReport;
use crate::raft::{AdminRefusal, ClusterView, RaftRole, Replication};
use crate::service::archiver::Archiver;
use crate::service::handover::Handover;
use crate::service::healer::Healer;
use crate::service::inspector::Inspector;
use crate::service::kv::Keyspace;
use crate::service::ring::Ring;

/// How often to poll while waiting for a new leader or a new ring layout to reach this node.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long the status mentions a restore or a recovery.
const RESTORATION_NOTICE: Duration = Duration::from_secs(7 * 24 * 3_600);

/// Reports this node's view of the cluster, and performs administrative changes.
#[derive(Debug)]
pub(crate) struct Admin {
    pub(crate) flags: Arc<Flags>,
    /// Whether this node serves an isolated copy, which is no cluster's successor.
    pub(crate) is_isolated: bool,
    pub(crate) keyspace: Arc<Keyspace>,
    pub(crate) ring: Arc<Ring>,
    pub(crate) healer: Arc<Healer>,
    pub(crate) archiver: Option<Archiver>,
    pub(crate) inspector: Arc<Inspector>,
    pub(crate) handover: Arc<Handover>,
    pub(crate) replication: Arc<Replication>,
    pub(crate) view: Arc<ClusterView>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) member_list: watch::Receiver<Arc<MemberList>>,
    pub(crate) gossip: Cluster,
    /// The source of the keys that encrypt peer traffic: the file given by `--secret`.
    pub(crate) peer_keys: Option<PeerKeys>,
    pub(crate) registries: Option<watch::Receiver<DiscoveryState>>,
    /// A human-readable reason why this node has not joined a cluster yet.
    pub(crate) join_wait_reason: watch::Receiver<Option<Waiting>>,
    pub(crate) connectivity: watch::Receiver<Connectivity>,
    /// This node's address outside of its NAT, if it has found one.
    pub(crate) external_host: watch::Receiver<Option<IpAddr>>,
    /// Limits concurrent backups, because each backup pins the tables and memtables of its snapshot.
    pub(crate) backup_permits: Arc<Semaphore>,
}

/// Why a request failed. Unless a variant says otherwise, nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AdminError {
    /// The member or the setting does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The value is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The cluster's current state does not allow the change. The message says what to do first.
    #[error("{0}")]
    Conflict(String),
    /// The cluster has no leader, or the request did not reach the leader in time.
    #[error("{0}; nothing was changed")]
    NoLeader(String),
    /// The change was started, but did not finish in time. It may still take effect.
    #[error("{0}")]
    Timeout(String),
    /// This node cannot serve the request right now, but another node may be able to.
    #[error("{0}")]
    NotReady(String),
    /// Writing the change to the Raft log failed or has an unknown outcome.
    #[error(transparent)]
    Write(#[from] WriteError),
}

impl Admin {
    /// Lists the members of this node's cluster.
    pub(crate) fn members(&self) -> Members {
        let member_list = self.member_list.borrow().clone();
        let voters = self.view.voters();
        let learners = self.view.learners();
        let leader = self.view.leader();
        let role = |id: Uuid| match (leader == Some(id), voters.contains(&id), learners.contains(&id)) {
            (true, ..) => Some(Role::Leader),
            (_, true, _) => Some(Role::Voter),
            (_, _, true) => Some(Role::Learner),
            _ => None,
        };
        let now = self.gossip.now();
        let own = self.view.cluster_id();
        let members = member_list.members.iter().map(|(id, entry)| {
            let heard = entry.last_heard.map(|heard| now.saturating_since(heard));
            let heard = if *id == self.view.me() { Some(Duration::ZERO) } else { heard };
            Member {
                id: *id,
                name: entry.metadata.name.clone(),
                http: entry.metadata.http.clone(),
                peer: entry.peer.to_string(),
                state: to_api_member_state(entry.state),
                incarnation: entry.incarnation,
                role: role(*id),
                replica: entry.metadata.is_read_replica,
                priority: entry.metadata.priority,
                zone: entry.metadata.zone.clone(),
                last_seen_ms: heard.map(to_whole_millis),
                round_trip_ms: entry.round_trip.map(to_fractional_millis),
                suspected_by: entry.suspected_by.clone(),
            }
        });
        // Gossip eventually drops dead nodes, but they remain in Raft's membership. List them too, so that an operator
        // can remove them.
        let forgotten = self.view.voters_unknown_to_gossip().into_iter().map(|id| Member {
            id,
            name: self.view.name(id),
            http: String::new(),
            peer: String::new(),
            state: MemberState::Failed,
            incarnation: 0,
            role: role(id),
            replica: false,
            priority: 0,
            zone: String::new(),
            last_seen_ms: None,
            round_trip_ms: None,
            suspected_by: Vec::new(),
        });
        let mut members: Vec<Member> = members.chain(forgotten).collect();
        members.sort_by_key(|member| member.id);
        let foreign = member_list.foreign_nodes(own).map(|entry| entry.metadata.http.clone()).collect();
        Members { cluster_id: own, local: self.view.me(), leader, members, foreign }
    }

    /// Returns gossip's membership state, which is a last-writer-wins set of added and removed nodes.
    pub(crate) async fn gossip_state(&self) -> Result<State, AdminError> {
        let state = self.gossip.state().await.map_err(|_| AdminError::NotReady("gossip has stopped".to_owned()))?;
        let add_set = state.add_set.iter().map(|(id, (address, stamp))| (format!("{id}={address}"), stamp.to_bits()));
        let removed = |(id, (address, stamp)): (&Uuid, &(Option<std::net::SocketAddr>, swim::HlcTimestamp))| {
            let address = address.map(|address| address.to_string()).unwrap_or_default();
            (format!("{id}={address}"), stamp.to_bits())
        };
        Ok(State { add_set: add_set.collect(), remove_set: state.remove_set.iter().map(removed).collect() })
    }

    /// Returns the leader, if this node knows one.
    pub(crate) fn leader(&self) -> Option<Leader> {
        let id = self.view.leader()?;
        let member_list = self.member_list.borrow().clone();
        let metadata = member_list.members.get(&id).map(|entry| entry.metadata.clone()).unwrap_or_default();
        Some(Leader { id, name: metadata.name, http: metadata.http, term: self.view.raft_metrics().term })
    }

    /// Returns a human-readable reason why this node has no leader.
    pub(crate) fn no_leader_reason(&self) -> String {
        let reason = match (self.not_participating_reason(), self.view.cluster_id(), self.registries.as_ref()) {
            _ if self.view.is_disk_too_full_to_join() => self.view.disk_full_message(),
            (Some(trouble), ..) => trouble,
            (None, None, Some(picture)) => {
                let picture = picture.borrow();
                picture.cluster_conflict_message().unwrap_or_else(|| picture.summary())
            }
            _ => self.view.no_leader_reason(),
        };
        self.with_connection_problem(reason)
    }

    /// Returns this node's status, except for the fields that describe its client port.
    pub(crate) fn status(&self) -> Status {
        let raft = self.view.raft_metrics();
        let health = self.cluster_health();
        let member_list = self.member_list.borrow().clone();
        let leader = self.view.leader();
        let matched = self.view.match_indexes();
        let snapshots = self.replication.snapshot_progress();
        let forgotten = self.view.voters_unknown_to_gossip();
        let created = records::CREATED.get_valid(&self.view.configuration()).map(Duration::from_secs);
        let restoration = records::RESTORATION.get_valid(&self.view.configuration());
        let now = self.view.clock.now();
        let replica = |id: Uuid| {
            let index = if id == self.view.me() {
                (raft.role == Some(RaftRole::Leader)).then_some(raft.last_log_index)
            } else {
                matched.get(&id).copied().flatten()
            };
            Replica {
                id,
                name: self.view.name(id),
                matched_index: index,
                lag: index.map(|index| raft.last_log_index.saturating_sub(index)),
                state: match member_list.members.get(&id) {
                    Some(entry) => Some(to_api_member_state(entry.state)),
                    None => forgotten.contains(&id).then_some(MemberState::Failed),
                },
                snapshot_percent: snapshots.get(&id).copied(),
            }
        };
        Status {
            id: self.view.me(),
            name: self.flags.name.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            debug_build: cfg!(debug_assertions),
            cluster_id: self.view.cluster_id(),
            cluster_age_ms: created.map(|created| to_whole_millis(now.saturating_sub(created))),
            cluster_version: self.view.cluster_version().0,
            restoration: restoration
                .filter(|it| now.saturating_sub(Duration::from_millis(it.time_ms)) < RESTORATION_NOTICE),
            assembling: self.view.is_assembling().then(|| self.view.assembly_message()),
            holds_upgrade: self.flags.hold_version && self.view.cluster_version() < ClusterVersion::newest(),
            role: raft.role.map(|role| match role {
                RaftRole::Leader => Role::Leader,
                RaftRole::Voter => Role::Voter,
                RaftRole::Learner => Role::Learner,
            }),
            term: raft.term,
            leader,
            leader_since_ms: leader
                .and_then(|_| self.view.leader_since())
                .map(|since| to_whole_millis(since.elapsed())),
            no_leader_reason: leader.is_none().then(|| self.no_leader_reason()),
            no_leader_ms: leader.is_none().then(|| to_whole_millis(self.view.time_without_leader())),
            conditions: Conditions {
                outdated_disk: self.wait_kind() == Some(WaitKind::Rebuild),
                too_few_voters: self.view.sees_too_few_voters(),
                needs_recovery: self.view.needs_recovery(),
                name_conflict: self.registry_conflict().is_some(),
            },
            last_log_index: raft.last_log_index,
            committed_index: raft.committed_index,
            applied_index: raft.applied_index,
            revision: self.keyspace.revision(),
            oldest_revision: self.keyspace.history_range().oldest_readable_revision(),
            voters: self.view.voters().into_iter().map(replica).collect(),
            learners: self.view.learners().into_iter().map(replica).collect(),
            failures_tolerated: health.failures_tolerated().try_into().unwrap_or(u32::MAX),
            voter_failures_tolerated: health.replicas.kv_failures_tolerated().try_into().unwrap_or(u32::MAX),
            health: health.members().into_iter().map(|id| self.member_health(&health, id)).collect(),
            warnings: self.warnings(),
            disk: self.disk_status(),
            network: self.peer_links(&member_list),
            security: Security::default(),
            integrity: self.healer.status(),
            archive: self.archive_status(),
            time_ms: now.as_millis() as u64,
            keys: self.storage.state().key_count(),
        }
    }

    fn member_health(&self, health: &ClusterHealth, id: Uuid) -> MemberHealth {
        let report = health.replicas.node_report(id);
        let lag = report.map(|report| report.lag).unwrap_or_default();
        let mut broken_links = report.map(|report| report.broken_links.clone()).unwrap_or_default();
        broken_links.retain(|link| self.view.is_alive_in_gossip(link.to));
        MemberHealth {
            id,
            up: report.is_some(),
            ready: health.replicas.is_ready(id),
            lag_ms: to_whole_millis(lag.time),
            lag_bytes: lag.bytes,
            clock_offset_ms: report.and_then(|report| report.clock_offset_ms),
            faults: report.map(NodeReport::faults).unwrap_or_default(),
            may_stop: health.find_stop_blocker(id).is_none(),
            broken_links,
            leader_fault: report.and_then(|report| report.leader_fault.clone()),
        }
    }

    fn disk_status(&self) -> Disk {
        let status = self.storage.status();
        let StorageStatus { log_bytes, state_bytes, applied_bytes, sync_p50, sync_p99, disk, .. } = status;
        let ms = |duration: Duration| duration.as_secs_f64() * 1_000.0;
        Disk {
            log_bytes,
            state_bytes,
            history_bytes: status.history_bytes,
            ring_bytes: status.ring_bytes,
            free_bytes: disk.free_bytes,
            written_bytes: status.log_written + status.state_written,
            applied_bytes,
            sync_ms_p50: ms(sync_p50),
            sync_ms_p99: ms(sync_p99),
            full: disk.is_full(),
            refuses_deletes: self.view.is_disk_too_full_to_apply(),
            stalled_ms: disk.stall_duration().map(to_whole_millis),
            snapshot_needs_bytes: self.view.snapshot_shortage().map(|shortage| shortage.needed_bytes),
        }
    }

    /// Returns the connections to other members, with the round-trip times that gossip measured.
    fn peer_links(&self, member_list: &MemberList) -> Vec<Link> {
        let reach = self.replication.peers.connection_statuses();
        let others = member_list.members.iter().filter(|(id, _)| **id != self.view.me());
        let link = |(id, entry): (&Uuid, &crate::members::member_list::MemberEntry)| {
            let reached = reach.get(id);
            let alive = entry.state == swim::MemberState::Alive;
            let outdated = if alive { self.view.outdated_release_message(*id, &entry.metadata) } else { None };
            Link {
                id: *id,
                connected: reached.is_some_and(|reach| reach.connected),
                version: reached.and_then(|reach| reach.version),
                round_trip_ms: entry.round_trip.map(to_fractional_millis),
                declined: reached.is_some_and(|reach| reach.declined),
                last_error: outdated.or_else(|| reached.and_then(|reach| reach.last_error.clone())),
            }
        };
        others.map(link).collect()
    }

    /// Returns the replicated configuration.
    pub(crate) fn config(&self) -> Config {
        let stored = self.storage.state().subscribe_configuration().borrow().clone();
        Config {
            voters: settings::VOTERS.get(&stored),
            min_voters: settings::min_voters(&stored),
            replace_after: settings::REPLACE_AFTER.get(&stored).to_string(),
            history_keep: settings::HISTORY_KEEP.get(&stored).to_string(),
            history_size: settings::HISTORY_SIZE.get(&stored).to_string(),
            check_interval: settings::CHECK_INTERVAL.get(&stored).to_string(),
            scrub_rate: settings::SCRUB_RATE.get(&stored).to_string(),
            auto_rebuild: settings::AUTO_REBUILD.get(&stored).0,
        }
    }

    /// Changes a setting of the replicated configuration, and returns the new configuration.
    pub(crate) async fn set_config(
        &self,
        name: &str,
        value: &str,
        author: &Author,
        timeout: Duration,
    ) -> Result<Config, AdminError> {
        let malformed = records::find_malformed(&self.view.configuration());
        if let Some(record) = malformed.iter().find(|record| record.kind() == name && value.is_empty()) {
            self.keyspace.set_cluster_setting(&record.name, value, author, timeout).await?;
            return Ok(self.config());
        }
        let Some(setting) = settings::ALL.iter().find(|setting| setting.name == name) else {
            let names = Vec::from_iter(settings::ALL.iter().map(|setting| setting.name)).join(", ");
            return Err(AdminError::NotFound(format!("unknown setting `{name}`; valid settings are {names}")));
        };
        let invalid = |reason| AdminError::Invalid(format!("cannot set {name} to `{value}`: {reason}"));
        let value = (setting.normalize)(value).map_err(invalid)?;
        self.check_voter_counts(name, &value).map_err(invalid)?;
        self.keyspace.set_cluster_setting(name, &value, author, timeout).await?;
        Ok(self.config())
    }

    /// Checks that a new value keeps an explicit `min_voters` at or below `voters`.
    fn check_voter_counts(&self, name: &str, value: &str) -> Result<(), String> {
        let mut stored = BTreeMap::clone(&self.storage.state().subscribe_configuration().borrow());
        stored.insert(name.to_owned(), value.to_owned());
        let (voters, min) = (settings::VOTERS.get(&stored), settings::MIN_VOTERS.get(&stored));
        let is_count = name == settings::VOTERS.name || name == settings::MIN_VOTERS.name;
        if is_count && min > voters && stored.contains_key(settings::MIN_VOTERS.name) {
            return Err(format!("min-voters ({min}) would be above voters ({voters}); change the other setting first"));
        }
        Ok(())
    }

    /// Completes an upgrade that `--hold-version` has delayed, by raising the cluster version. After that, the previous
    /// release refuses to open the data.
    pub(crate) async fn finalize_upgrade(&self, author: &Author, timeout: Duration) -> Result<(), AdminError> {
        self.keyspace.ensure_linearizable(Instant::now() + timeout).await.map_err(WriteError::from)?;
        if self.view.cluster_version() >= ClusterVersion::newest() {
            return Ok(());
        }
        if !self.view.all_nodes_support_version(ClusterVersion::newest()) {
            let why = "not all members run this release; upgrade or remove the others first. Nothing was changed";
            return Err(AdminError::Conflict(why.to_owned()));
        }
        Ok(self.keyspace.finalize_upgrade(author, timeout).await?)
    }

    /// Transfers the leadership to a voter (`None`: the best successor), and returns the new leader.
    pub(crate) async fn transfer_leadership(
        &self,
        to: Option<Uuid>,
        author: &Author,
        timeout: Duration,
    ) -> Result<Leader, AdminError> {
        let deadline = Instant::now() + timeout;
        let before = self.view.subscribe_leadership().borrow().leader;
        self.replication
            .requests
            .transfer_leadership(to, author, deadline)
            .await
            .map_err(|refusal| self.refusal_to_error(refusal))?;
        // It can take up to one heartbeat interval for this node to hear from the new leader.
        let is_new = |leader| to.map_or(before != Some(leader), |to| to == leader);
        let known = async {
            while !self.view.leader().is_some_and(is_new) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let _: Result<_, _> = tokio::time::timeout_at(deadline, known).await;
        self.leader().filter(|leader| to.is_none_or(|to| to == leader.id)).ok_or_else(|| {
            AdminError::Timeout(
                "the leadership was transferred, but this node has not heard from the new leader yet".to_owned(),
            )
        })
    }

    /// Removes member `id`. With `is_live`, the member leaves gracefully; otherwise it is removed as a dead member.
    pub(crate) async fn remove_member(
        &self,
        id: Uuid,
        is_live: bool,
        author: &Author,
        timeout: Duration,
    ) -> Result<(), AdminError> {
        let requests = &self.replication.requests;
        let deadline = Instant::now() + timeout;
        let removed = if is_live {
            requests.remove_live_member(id, author, deadline).await
        } else {
            requests.remove_dead_member(id, author, deadline).await
        };
        removed.map_err(|refusal| self.refusal_to_error(refusal))
    }

    /// Declares a member's ring data permanently lost, so that the ring stops waiting for that member. See
    /// [`plan::plan_forget_member`].
    pub(crate) async fn forget_ring_member(
        &self,
        id: Uuid,
        force: bool,
        author: &Author,
        timeout: Duration,
    ) -> Result<(), AdminError> {
        let deadline = Instant::now() + timeout;
        let ring = &self.ring;
        let name = ring.layout().member(id).map_or_else(|| id.to_string(), |member| member.name.clone());
        let refuse = |why: String| Err(AdminError::Conflict(format!("{why}. Nothing was changed")));
        loop {
            let change = match plan::plan_forget_member(&ring.layout(), id, force) {
                Ok(None) => return Ok(()),
                Err(ForgetError::Unknown) => {
                    return Err(AdminError::NotFound(format!("member {id} not found in the ring")));
                }
                Ok(Some(_)) | Err(_) if ring.is_node_alive(id) => {
                    return refuse(format!(
                        "{name} is still up according to gossip; wait until it is down, or let `muster cluster retire` \
                         move its data to other nodes"
                    ));
                }
                Err(ForgetError::Member) => {
                    return refuse(format!(
                        "{name} is still a member of the cluster; run `muster cluster retire` first"
                    ));
                }
                Err(ForgetError::Owner(slots)) => {
                    return refuse(format!(
                        "{name} still owns {slots} slots; wait until `muster status ring` shows that they have moved. \
                         If they cannot move because a second disk is lost, see `muster cluster retire --help`"
                    ));
                }
                Ok(Some(change)) => change,
            };
            let version = change.version;
            self.keyspace
                .change_ring_layout(change, author, deadline.saturating_duration_since(Instant::now()))
                .await?;
            // Wait for the new layout. A concurrent change may have been applied instead of ours, so the outer loop
            // then checks again whether the member is forgotten.
            while ring.layout().version < version {
                if Instant::now() >= deadline {
                    let why =
                        "the change was committed, but this node has not applied it yet; check `muster status ring`";
                    return Err(AdminError::Timeout(why.to_owned()));
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    fn refusal_to_error(&self, refusal: AdminRefusal) -> AdminError {
        match refusal {
            AdminRefusal::NotLeader(_) => AdminError::NoLeader(self.view.leader_unavailable_reason()),
            AdminRefusal::NotFound(reason) => AdminError::NotFound(reason),
            AdminRefusal::Conflict(reason) => AdminError::Conflict(reason),
            AdminRefusal::Timeout(reason) => AdminError::Timeout(reason),
            AdminRefusal::Denied(error) => WriteError::Rejected(Rejection::Denied(error)).into(),
        }
    }

    /// Returns the replication lag in log entries. On the leader, this is the lag of the slowest replica. On other
    /// nodes, it is the number of committed entries that are not applied yet.
    pub(crate) fn replication_lag_entries(&self) -> u64 {
        let raft = self.view.raft_metrics();
        let slowest = self.view.match_indexes().into_values().map(Option::unwrap_or_default).min();
        slowest.map_or(raft.committed_index.saturating_sub(raft.applied_index), |matched| {
            raft.last_log_index.saturating_sub(matched)
        })
    }

    /// Returns the replication lag in milliseconds. The leader reports the lag of its slowest live replica, and any
    /// other node reports its own lag.
    pub(crate) fn replication_lag_ms(&self) -> u64 {
        let health = self.cluster_health();
        let replicas = self.view.match_indexes().into_keys().chain([self.view.me()]);
        replicas
            .filter_map(|id| health.replicas.node_report(id))
            .map(|report| to_whole_millis(report.lag.time))
            .max()
            .unwrap_or(0)
    }

    /// Returns the health of both keyspaces according to the latest probes.
    pub(crate) fn cluster_health(&self) -> ClusterHealth {
        ClusterHealth::cached(&self.replication)
    }

    /// Returns how many more nodes may fail before writes to either keyspace stop.
    pub(crate) fn failures_tolerated(&self) -> u32 {
        self.cluster_health().failures_tolerated().try_into().unwrap_or(u32::MAX)
    }
}

fn to_api_member_state(state: swim::MemberState) -> MemberState {
    match state {
        swim::MemberState::Alive => MemberState::Alive,
        swim::MemberState::Suspect => MemberState::Suspect,
        swim::MemberState::Failed => MemberState::Failed,
        swim::MemberState::Left => MemberState::Left,
    }
}

/// Converts a duration to fractional milliseconds with microsecond precision.
fn to_fractional_millis(duration: Duration) -> f64 {
    // The conversion to `f64` is exact below 2^53 microseconds, which is about 285 years.
    duration.as_micros() as f64 / 1_000.0
}

fn to_whole_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
