//! The cluster as a node sees it, `/cluster/...`.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;
use uuid::Uuid;

use crate::archive::ArchiveStatus;
use crate::events::Restoration;
use crate::health::{Code, Condition, MemberHealth};
use crate::integrity::Integrity;

/// Response to `GET /cluster/members`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Members {
    /// The cluster's id; `null` until the node has bootstrapped or joined one.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub cluster_id: Option<Uuid>,
    /// The node that responded.
    pub local: Uuid,
    /// The leader as this node knows it.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub leader: Option<Uuid>,
    /// The members, sorted by id.
    pub members: Vec<Member>,
    /// The client addresses of live nodes that belong to another cluster of the same name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub foreign: Vec<String>,
}

/// A member, with its liveness according to gossip and its role in replication.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Member {
    /// The member's id.
    pub id: Uuid,
    /// The member's name.
    pub name: String,
    /// The member's client address, `host:port`; empty for a dead voter that gossip has forgotten.
    pub http: String,
    /// The member's peer address, `host:port`; empty for a dead voter that gossip has forgotten.
    pub peer: String,
    /// The member's liveness according to gossip.
    pub state: MemberState,
    /// The hybrid logical clock (HLC) timestamp of the member's last start: 48 bits of milliseconds, then a 16-bit
    /// counter.
    pub incarnation: u64,
    /// The member's role in replication; `null` if it does not replicate (yet).
    #[cfg_attr(feature = "openapi", schema(required))]
    pub role: Option<Role>,
    /// Whether the member is a read replica (`--replica`). Clients should not pick it by themselves.
    pub replica: bool,
    /// The member's election priority. The healthy node with the highest priority becomes the leader.
    pub priority: i32,
    /// The member's zone; empty if it has none.
    pub zone: String,
    /// Milliseconds since the member's last direct message; `null` if there was none.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub last_seen_ms: Option<u64>,
    /// The last round trip of a probe, in milliseconds; `null` if there was none, and for the node that responds.
    #[cfg_attr(feature = "openapi", schema(required, minimum = 0))]
    pub round_trip_ms: Option<f64>,
    /// The nodes that suspect this member, earliest suspicion first; empty unless its state is `suspect`.
    pub suspected_by: Vec<Uuid>,
}

/// The liveness of a member according to gossip.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum MemberState {
    /// The member responds to probes.
    Alive,
    /// The member missed a probe, but may still refute the suspicion.
    Suspect,
    /// The member did not refute a suspicion in time.
    Failed,
    /// The member announced that it was shutting down or leaving.
    Left,
}

/// The role of a member in replication.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum Role {
    /// The voter that orders the writes.
    Leader,
    /// Votes, and counts towards the quorum.
    Voter,
    /// Replicates and serves reads, but does not vote.
    Learner,
}

/// Response to `GET /cluster/state`: the membership as a last-writer-wins set, whose keys have the form
/// `<id>=<address>`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct State {
    /// The HLC timestamp of each member's latest incarnation.
    pub add_set: BTreeMap<String, u64>,
    /// For each member that has failed or left, the HLC timestamp of the incarnation that ended.
    pub remove_set: BTreeMap<String, u64>,
}

/// Response to `GET /cluster/leader`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Leader {
    /// The leader's id.
    pub id: Uuid,
    /// The leader's name.
    pub name: String,
    /// The leader's client address, `host:port`.
    pub http: String,
    /// The leader's Raft term.
    pub term: u64,
}

/// Body of `POST /cluster/revision`, and its response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Revision {
    /// In the request, the minimum revision for the store. In the response, a revision that the store has reached.
    pub revision: u64,
}

impl Revision {
    /// Creates a request to raise the revision to at least `revision`.
    pub fn new(revision: u64) -> Self {
        Self { revision }
    }
}

/// Body of `POST /cluster/leader/transfer`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct TransferRequest {
    /// The id of the next leader. By default, the cluster picks the most suitable voter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<Uuid>,
}

impl TransferRequest {
    /// Creates a request to make `to` the leader, or else the most suitable voter.
    pub fn new(to: Option<Uuid>) -> Self {
        Self { to }
    }
}

/// Response to `GET /cluster/status`: the status of the responding node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Status {
    /// The node that responded.
    pub id: Uuid,
    /// The node's name.
    pub name: String,
    /// The program's version.
    pub version: String,
    /// The cluster's id; `null` until the node has bootstrapped or joined one.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub cluster_id: Option<Uuid>,
    /// The node's role in replication.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub role: Option<Role>,
    /// The node's current Raft term.
    pub term: u64,
    /// The leader as this node knows it.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub leader: Option<Uuid>,
    /// For how many milliseconds this node has known the leader.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub leader_since_ms: Option<u64>,
    /// A human-readable explanation of why there is no leader.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub no_leader_reason: Option<String>,
    /// For how many milliseconds this node has had no leader; `null` if it has one.
    pub no_leader_ms: Option<u64>,
    /// Index of the last entry in the log.
    pub last_log_index: u64,
    /// Index of the last entry that is known to be committed.
    pub committed_index: u64,
    /// Index of the last entry that this node has applied.
    pub applied_index: u64,
    /// The latest revision that this node has applied.
    pub revision: u64,
    /// The oldest revision that can be read.
    pub oldest_revision: u64,
    /// Until when a revert has suspended `history_keep`, in milliseconds since 1970; absent if it is not suspended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub retention_paused_until_ms: Option<u64>,
    /// The number of keys in `/kv`; `null` while the node is still counting the keys after a start.
    pub keys: Option<u64>,
    /// The node's checks and repairs of its data.
    pub integrity: Integrity,
    /// The continuous backup; absent if the node runs without `--archive`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub archive: Option<ArchiveStatus>,
    /// The members that vote.
    pub voters: Vec<Replica>,
    /// The members that only replicate.
    pub learners: Vec<Replica>,
    /// How many more nodes may fail before writes to either keyspace stop.
    pub failures_tolerated: u32,
    /// How many more voters may fail before writes to `/kv` stop.
    pub voter_failures_tolerated: u32,
    /// The health of each replica and of each node that owns ring slots.
    pub health: Vec<MemberHealth>,
    /// The conditions of this node.
    pub conditions: Vec<Condition>,
    /// Disk metrics.
    pub disk: Disk,
    /// The state of the connection to each peer.
    pub network: Vec<Link>,
    /// How the node is secured.
    pub security: Security,
    /// The cluster's wall-clock time, in milliseconds since 1970.
    pub time_ms: u64,
    /// The milliseconds since the cluster was bootstrapped or restored; `null` until the node has received that time
    /// from its cluster.
    pub cluster_age_ms: Option<u64>,
    /// If the node is fenced, the cluster that has replaced its cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaced_by: Option<Uuid>,
    /// The cluster version, which determines which releases can read the data.
    pub cluster_version: u16,
    /// The restore or the recovery that has created the cluster; absent once it is more than a week ago.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub restoration: Option<Restoration>,
    /// Why a new cluster accepts no writes yet; absent once its first nodes have joined.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub assembling: Option<String>,
    /// Whether this node runs with `--hold-version`, and the upgrade has not been finalized.
    pub holds_upgrade: bool,
    /// Whether the node was built in Cargo's dev profile, which is several times slower than an optimized build.
    pub debug_build: bool,
}

/// How a node is secured.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Security {
    /// Whether clients must authenticate, as a user or with a certificate.
    pub authenticates: bool,
    /// Whether clients need TLS.
    pub encrypts_clients: bool,
    /// Whether traffic between nodes must be encrypted with a peer key.
    pub encrypts_peers: bool,
    /// The names of the secrets in the file of `--secret`. There are two during a rotation.
    pub secrets: Vec<String>,
    /// Why the file of a secret, a key or a certificate cannot be reloaded. The node still uses its earlier content.
    pub reload_error: Option<String>,
    /// The time until `--tls-cert` expires. The value is negative once the certificate has expired, and `null` if the
    /// flag is not set.
    pub certificate_seconds_left: Option<i64>,
    /// The members that keep authentication from being enabled, because the node has no secret, and its
    /// `--allowed-networks` does not name their addresses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub untrusted_members: Vec<String>,
    /// Whether an ordinary role is named `operator`, which makes the built-in role unavailable.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub defines_operator_role: bool,
    /// The profiles in use, between the first two steps of a rotation of the secret. Only root and operators get it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub profiles: Option<ProfileReport>,
}

/// The valid profiles that have had a connection to a node since the first step of a rotation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct ProfileReport {
    /// False if the node has started after that step, and so may have missed connections.
    pub complete: bool,
    /// Up to two entries for each user: for the old profiles, and for the new profiles.
    pub uses: Vec<ProfileUse>,
}

/// The connections of a user's old or new profiles to one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct ProfileUse {
    /// The user.
    pub user: String,
    /// Whether the profiles are from before the rotation.
    pub old: bool,
    /// The number of open connections.
    pub open: u64,
    /// How long ago the latest connection was opened, in milliseconds.
    pub latest_age_ms: u64,
}

impl Status {
    /// Returns whether the node reports a condition with this code.
    pub fn has_condition(&self, code: &Code) -> bool {
        self.conditions.iter().any(|condition| condition.code == *code)
    }

    /// The health of a member, as this node sees it.
    pub fn health_of(&self, id: Uuid) -> Option<&MemberHealth> {
        self.health.iter().find(|member| member.id == id)
    }
}

/// The replication state of one voter or learner.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Replica {
    /// The replica's id.
    pub id: Uuid,
    /// The replica's name; empty if gossip does not know it.
    pub name: String,
    /// The index of the last log entry that the replica has stored; `null` unless the responding node is the leader.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub matched_index: Option<u64>,
    /// How many entries the replica is behind the leader; `null` unless the responding node is the leader.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub lag: Option<u64>,
    /// The replica's liveness according to gossip.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub state: Option<MemberState>,
    /// The progress of a snapshot transfer to the replica, in percent; absent if no transfer is running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false, maximum = 100))]
    pub snapshot_percent: Option<u8>,
}

/// Disk metrics of a node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Disk {
    /// Size of the log in bytes.
    pub log_bytes: u64,
    /// Size of the state in bytes.
    pub state_bytes: u64,
    /// Size of the history in bytes.
    pub history_bytes: u64,
    /// Size of the log and the records of the ring in bytes.
    pub ring_bytes: u64,
    /// Free bytes on the file system.
    pub free_bytes: u64,
    /// Bytes that the node wrote to its disk since its start.
    pub written_bytes: u64,
    /// Bytes of keys and values in the writes that the node has applied since its start.
    pub applied_bytes: u64,
    /// The median duration of recent fsyncs of the log, in milliseconds.
    pub sync_ms_p50: f64,
    /// The 99th percentile duration of recent fsyncs of the log, in milliseconds.
    pub sync_ms_p99: f64,
    /// Whether the node refuses writes because the disk is full.
    pub full: bool,
    /// Whether the disk is so full that the node refuses deletes too.
    pub refuses_deletes: bool,
    /// How long the disk has been stalled, in milliseconds; `null` if it responds. During a stall, the other disk
    /// metrics date from before the stall.
    pub stalled_ms: Option<u64>,
    /// How many bytes must be free for the snapshot that the node is waiting for; `null` unless it lacks that space.
    pub snapshot_needs_bytes: Option<u64>,
}

/// The state of the connection from this node to a peer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Link {
    /// The peer.
    pub id: Uuid,
    /// Whether the connection is open.
    pub connected: bool,
    /// The wire version that both ends use.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub version: Option<u16>,
    /// The round trip of gossip's probes, in milliseconds.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub round_trip_ms: Option<f64>,
    /// The reason why the connection to the peer is not open. One possible reason is that the peer belongs to another
    /// cluster with the same name.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub last_error: Option<String>,
    /// For how many milliseconds connections to the peer have been failing; `null` if the last attempt has succeeded.
    pub failing_ms: Option<u64>,
    /// Whether the peer responded, but one of the two nodes declined the connection.
    pub declined: bool,
}

/// Response to `GET /cluster/config`: the replicated configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Config {
    /// How many members vote.
    #[cfg_attr(feature = "openapi", schema(minimum = 1))]
    pub voters: u32,
    /// The minimum number of voters. A voter that is down is not demoted if fewer would remain.
    #[cfg_attr(feature = "openapi", schema(minimum = 1))]
    pub min_voters: u32,
    /// How long a node must be dead before its ring data moves to the others, such as `5m`.
    pub replace_after: String,
    /// How long the history keeps a revision, such as `1h`. `auto` keeps an hour, and up to 30 days within 64 MiB.
    pub history_keep: String,
    /// The size limit of the history, such as `1GiB`. Above it, the oldest revisions are dropped even before
    /// `history_keep` has passed.
    pub history_size: String,
    /// How often each node scrubs and compares its data, such as `24h`.
    pub check_interval: String,
    /// How much a scrub reads per second, such as `8MiB`.
    pub scrub_rate: String,
    /// Whether a node with corruption that it cannot repair quarantines its data and rejoins as a new node.
    pub auto_rebuild: bool,
}

/// Body of `PUT /cluster/config/{name}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct ConfigValue {
    /// The new value, written as in the flag of the same name.
    #[serde(deserialize_with = "deserialize_setting")]
    pub value: String,
}

impl ConfigValue {
    /// Creates a request to set `value`.
    pub fn new(value: impl Into<String>) -> Self {
        Self { value: value.into() }
    }
}

/// Also accepts the numbers and booleans of [`Config`], so that a client can send back what it has read.
fn deserialize_setting<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    match Value::deserialize(deserializer)? {
        Value::String(text) => Ok(text),
        value @ (Value::Number(_) | Value::Bool(_)) => Ok(value.to_string()),
        _ => Err(serde::de::Error::custom("`value` must be a string, a number or a boolean")),
    }
}

/// Response to `GET /cluster/activity`: this node's request rates and latencies over the last ten minutes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Activity {
    /// The time that each sample covers, in milliseconds.
    pub step_ms: u64,
    /// The samples, oldest first. A node that started recently has fewer.
    pub samples: Vec<ActivitySample>,
}

/// The measurements for one interval of `Activity`.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct ActivitySample {
    /// Writes per second to `/kv` of the whole cluster, as this node applied them.
    pub writes: f64,
    /// Reads per second that this node served, in both keyspaces.
    pub reads: f64,
    /// The mean latency of the writes that this node served, in milliseconds; `null` if there were none.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub write_ms: Option<f64>,
    /// The mean read latency in milliseconds, without the reads that waited for a change.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub read_ms: Option<f64>,
    /// The latency percentiles of the writes that this node served.
    pub write_percentiles: Option<Percentiles>,
    /// The latency percentiles of the reads that this node served.
    pub read_percentiles: Option<Percentiles>,
    /// On the leader, the number of log entries that the slowest replica lacks. On other nodes, the number of committed
    /// entries that are not yet applied.
    pub lag: u64,
    /// The replication lag in milliseconds, ignoring replicas that are down. It is an upper bound, because it includes
    /// the time since the last heartbeat.
    pub lag_ms: u64,
}

/// Request latencies in milliseconds, accurate to 1 %.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Percentiles {
    /// The median.
    pub p50: f64,
    /// The 99th percentile.
    pub p99: f64,
}
