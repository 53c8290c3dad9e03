//! The status of this node, and the list of members, which combines gossip's member list with Raft's membership.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use muster_api::cluster::{
    Config, Disk, Leader, Link, Member, MemberState, Members, Replica, Role, Security, State, Status,
};
use muster_api::health::MemberHealth;
use muster_cluster::runtime::Cluster;
use muster_cluster::swim;
use muster_listener::Budget;
use muster_replication::member_list::MemberList;
use muster_replication::raft::health::NodeReport;
use muster_replication::raft::{ClusterView, RaftRole, Replication};
use muster_store::model::{ClusterVersion, records, settings};
use muster_store::storage::{Storage, StorageStatus};
use tokio::sync::watch;
use uuid::Uuid;

use super::AdminError;
use super::conditions::Connectivity;
use super::handover::Handover;
use super::readiness::Waiting;
use crate::flags::Flags;
use crate::health::ClusterHealth;
use crate::maintenance::archiver::Archiver;
use crate::maintenance::healer::Healer;
use crate::members::discovery::DiscoveryState;
use crate::members::peer_filter::PeerFilter;
use crate::members::peer_keys::PeerKeys;
use crate::service::kv::Keyspace;
use crate::service::ring::Ring;

/// How long the status mentions a restore or a recovery.
const RESTORATION_NOTICE: Duration = Duration::from_secs(7 * 24 * 3_600);

/// Reports this node's view of the cluster.
#[derive(Debug)]
pub struct Reporter {
    pub(crate) flags: Arc<Flags>,
    pub(crate) keyspace: Arc<Keyspace>,
    pub(crate) ring: Arc<Ring>,
    pub(crate) healer: Arc<Healer>,
    pub(crate) archiver: Option<Arc<Archiver>>,
    pub(crate) handover: Arc<Handover>,
    pub(crate) replication: Arc<Replication>,
    pub(crate) view: Arc<ClusterView>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) member_list: watch::Receiver<Arc<MemberList>>,
    pub(crate) gossip: Cluster,
    /// The source of the keys that encrypt peer traffic: the file given by `--secret`.
    pub(crate) peer_keys: Option<PeerKeys>,
    pub(crate) peer_filter: Arc<PeerFilter>,
    pub(crate) registries: Option<watch::Receiver<DiscoveryState>>,
    /// A human-readable reason why this node has not joined a cluster yet.
    pub(crate) join_wait_reason: watch::Receiver<Option<Waiting>>,
    pub(crate) connectivity: watch::Receiver<Connectivity>,
    /// The budgets of the client port, by name.
    pub(crate) client_budgets: OnceLock<Vec<(&'static str, Budget)>>,
}

impl Reporter {
    /// Lists the members of this node's cluster.
    pub fn members(&self) -> Members {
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
    pub async fn gossip_state(&self) -> Result<State, AdminError> {
        let state = self.gossip.state().await.map_err(|_| AdminError::NotReady("gossip has stopped".to_owned()))?;
        let add_set = state.add_set.iter().map(|(id, (address, stamp))| (format!("{id}={address}"), stamp.to_bits()));
        let removed = |(id, (address, stamp)): (&Uuid, &(Option<std::net::SocketAddr>, swim::HlcTimestamp))| {
            let address = address.map(|address| address.to_string()).unwrap_or_default();
            (format!("{id}={address}"), stamp.to_bits())
        };
        Ok(State { add_set: add_set.collect(), remove_set: state.remove_set.iter().map(removed).collect() })
    }

    /// Returns the leader, if this node knows one.
    pub fn leader(&self) -> Option<Leader> {
        describe_leader(&self.view)
    }

    /// Returns a human-readable reason why this node has no leader.
    pub fn no_leader_reason(&self) -> String {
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
    pub fn status(&self) -> Status {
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
            retention_paused_until_ms: self.keyspace.retention_pause_left().map(|left| to_whole_millis(now + left)),
            debug_build: cfg!(debug_assertions),
            cluster_id: self.view.cluster_id(),
            cluster_age_ms: created.map(|created| to_whole_millis(now.saturating_sub(created))),
            replaced_by: self.view.takeover().filter(|it| !it.is_accident).map(|takeover| takeover.successor),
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
            conditions: self.conditions(),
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
        // This node gives its peers no report while its disk is stalled, for example, but still knows its faults.
        let faults = match report {
            None if id == self.view.me() => self.replication.health.build_own_report(None).faults(),
            _ => report.map(NodeReport::faults).unwrap_or_default(),
        };
        let mut broken_links = report.map(|report| report.broken_links.clone()).unwrap_or_default();
        broken_links.retain(|link| self.view.is_alive_in_gossip(link.to));
        MemberHealth {
            id,
            up: report.is_some(),
            ready: health.replicas.is_ready(id),
            lag_ms: to_whole_millis(lag.time),
            lag_bytes: lag.bytes,
            clock_offset_ms: report.and_then(|report| report.clock_offset_ms),
            faults: faults.into_iter().map(|fault| fault.about(self.view.name(id))).collect(),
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
            free_bytes: disk.reported_free_bytes().unwrap_or(0),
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
        let link = |(id, entry): (&Uuid, &muster_replication::member_list::MemberEntry)| {
            let reached = reach.get(id);
            let alive = entry.state == swim::MemberState::Alive;
            let outdated = if alive { self.view.outdated_release_message(*id, &entry.metadata) } else { None };
            Link {
                id: *id,
                connected: reached.is_some_and(|reach| reach.connected),
                version: reached.and_then(|reach| reach.version),
                round_trip_ms: entry.round_trip.map(to_fractional_millis),
                failing_ms: reached.and_then(|reach| Some(to_whole_millis(reach.failing_since?.elapsed()))),
                declined: reached.is_some_and(|reach| reach.declined),
                last_error: outdated.or_else(|| reached.and_then(|reach| reach.last_error.clone())),
            }
        };
        others.map(link).collect()
    }

    /// Returns the replicated configuration.
    pub fn config(&self) -> Config {
        describe_config(&self.view)
    }

    /// Returns the names of the voters, including those that gossip does not know yet.
    pub fn voter_names(&self) -> BTreeMap<Uuid, String> {
        self.view.voters().into_iter().map(|id| (id, self.view.name(id))).collect()
    }

    /// Returns the security of the traffic between nodes. The fields about the client port have their defaults.
    pub fn peer_security(&self) -> Security {
        // Report the keys that gossip is actually using. The secret file may have been reloaded with new keys that are
        // not in use yet.
        let keys = self.gossip.keys();
        let file = self.peer_keys.as_ref();
        Security {
            encrypts_peers: !keys.accepts_plaintext(),
            secrets: if file.is_some() { keys.entry_names() } else { Vec::new() },
            reload_error: file.and_then(PeerKeys::reload_error).map(|error| error.to_string()),
            untrusted_members: self.peer_filter.describe_excluded_members(true),
            ..Security::default()
        }
    }

    /// Estimates how many bytes [`Admin::defragment`](super::Admin::defragment) would free.
    pub fn garbage_bytes(&self) -> u64 {
        self.storage.state().garbage_bytes()
    }

    /// Returns the replication lag in log entries. On the leader, this is the lag of the slowest replica. On other
    /// nodes, it is the number of committed entries that are not applied yet.
    pub fn replication_lag_entries(&self) -> u64 {
        let raft = self.view.raft_metrics();
        let slowest = self.view.match_indexes().into_values().map(Option::unwrap_or_default).min();
        slowest.map_or(raft.committed_index.saturating_sub(raft.applied_index), |matched| {
            raft.last_log_index.saturating_sub(matched)
        })
    }

    /// Returns the replication lag in milliseconds. The leader reports the lag of its slowest live replica, and any
    /// other node reports its own lag.
    pub fn replication_lag_ms(&self) -> u64 {
        let health = self.cluster_health();
        let replicas = self.view.match_indexes().into_keys().chain([self.view.me()]);
        replicas
            .filter_map(|id| health.replicas.node_report(id))
            .map(|report| to_whole_millis(report.lag.time))
            .max()
            .unwrap_or(0)
    }

    /// Returns the health of both keyspaces according to the latest probes.
    pub fn cluster_health(&self) -> ClusterHealth {
        ClusterHealth::cached(&self.replication)
    }

    /// Returns how many more nodes may fail before writes to either keyspace stop.
    pub fn failures_tolerated(&self) -> u32 {
        self.cluster_health().failures_tolerated().try_into().unwrap_or(u32::MAX)
    }
}

pub(super) fn describe_leader(view: &ClusterView) -> Option<Leader> {
    let id = view.leader()?;
    let member_list = view.member_list();
    let metadata = member_list.members.get(&id).map(|entry| entry.metadata.clone()).unwrap_or_default();
    Some(Leader { id, name: metadata.name, http: metadata.http, term: view.raft_metrics().term })
}

pub(super) fn describe_config(view: &ClusterView) -> Config {
    let stored = view.configuration();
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
