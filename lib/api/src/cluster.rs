//! The cluster as a node sees it, `/cluster/...`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::health::MemberHealth;

/// Answer to `GET /cluster/members`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Members {
    /// The cluster's id; `null` until the node has founded or joined one.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub cluster_id: Option<Uuid>,
    /// The node that answered.
    pub local: Uuid,
    /// The leader as this node knows it.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub leader: Option<Uuid>,
    /// In order of their ids.
    pub members: Vec<Member>,
    /// The client addresses of live nodes that belong to another cluster of the same name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub foreign: Vec<String>,
}

/// A member: its state by gossip, and its role in replication.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Member {
    /// Its id.
    pub id: Uuid,
    /// Its name.
    pub name: String,
    /// Its client port, `host:port`; empty for a dead voter that gossip has forgotten.
    pub http: String,
    /// Its peer port, `host:port`; empty in the same case.
    pub peer: String,
    /// Its state by gossip.
    pub state: MemberState,
    /// The stamp of its last start, from a hybrid logical clock: 48 bits of milliseconds, then a counter of 16 bits.
    pub incarnation: u64,
    /// Its role in replication; `null` if it does not replicate (yet).
    #[cfg_attr(feature = "openapi", schema(required))]
    pub role: Option<Role>,
    /// The healthy node with the highest priority leads.
    pub priority: i32,
    /// Its zone; empty if it has none.
    #[serde(default)]
    pub zone: String,
    /// Milliseconds since its last direct message; `null` if there was none.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub last_seen_ms: Option<u64>,
    /// The last round trip of a probe, in milliseconds; `null` if there was none, and for the node that answers.
    #[cfg_attr(feature = "openapi", schema(required, minimum = 0))]
    pub round_trip_ms: Option<f64>,
    /// The members that suspect it, the first one first; empty unless it is suspect.
    pub suspected_by: Vec<Uuid>,
}

/// The state of a member by gossip.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum MemberState {
    /// It answers.
    Alive,
    /// It did not answer, but may still refute the suspicion.
    Suspect,
    /// It did not answer for too long.
    Failed,
    /// It said goodbye.
    Left,
}

/// The role of a member in replication.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// The voter that orders the writes.
    Leader,
    /// Votes, and counts towards the majority.
    Voter,
    /// Replicates and serves reads, but does not vote.
    Learner,
}

/// Answer to `GET /cluster/state`: the LWW element set, keys `<id>=<address>`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct State {
    /// The stamps of the members' starts.
    pub add_set: BTreeMap<String, u64>,
    /// The stamps of the starts that have ended.
    pub remove_set: BTreeMap<String, u64>,
}

/// Answer to `GET /cluster/leader`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Leader {
    /// Its id.
    pub id: Uuid,
    /// Its name.
    pub name: String,
    /// Its client port, `host:port`.
    pub http: String,
    /// The term in which it leads.
    pub term: u64,
}

/// Body of `POST /cluster/revision`, and its answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Revision {
    /// The store is to be, or is now, at least at this revision.
    pub revision: u64,
}

/// Body of `POST /cluster/leader/transfer`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Transfer {
    /// The next leader. Without it, the voter that is best prepared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<Uuid>,
}

/// Answer to `GET /cluster/status`: this node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Status {
    /// The node that answered.
    pub id: Uuid,
    /// Its name.
    pub name: String,
    /// The program's version.
    pub version: String,
    /// The cluster's id; `null` until the node has founded or joined one.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub cluster_id: Option<Uuid>,
    /// Its role in replication.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub role: Option<Role>,
    /// The term.
    pub term: u64,
    /// The leader as this node knows it.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub leader: Option<Uuid>,
    /// For how many milliseconds this node has known the leader.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub leader_since_ms: Option<u64>,
    /// Why there is no leader, for people.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub no_leader_reason: Option<String>,
    /// Index of the last entry in the log.
    pub last_log_index: u64,
    /// Index of the last entry that is known to be committed.
    pub committed_index: u64,
    /// Index of the last entry applied here.
    pub applied_index: u64,
    /// The revision applied here.
    pub revision: u64,
    /// The oldest revision that can be read; `null` until a new or restored cluster has begun its history.
    pub oldest_revision: Option<u64>,
    /// The number of keys in `/kv`; `null` while the node counts them after its start, and before release 3.8.
    pub keys: Option<u64>,
    /// The members that vote.
    pub voters: Vec<Replica>,
    /// The members that only replicate.
    pub learners: Vec<Replica>,
    /// How many more nodes may fail before writes to either keyspace stop.
    pub failures_tolerated: u32,
    /// How many more voters may fail before writes to `/kv` stop. Releases before 3.6 leave it out.
    pub voter_failures_tolerated: Option<u32>,
    /// The health of each replica and each owner of slots. Releases before 4.0 leave it out.
    #[serde(default)]
    pub health: Vec<MemberHealth>,
    /// Disk metrics.
    pub disk: Disk,
    /// Metrics of the stream to each peer.
    pub network: Vec<Link>,
    /// How the node is secured. Releases before 3.8 leave it out.
    pub security: Option<Security>,
    /// The cluster's wall-clock time, in milliseconds since 1970. Releases before 4.0 leave it out.
    pub time_ms: Option<u64>,
    /// The milliseconds since the cluster was bootstrapped or restored; `null` if a release before 4.0 did that.
    pub cluster_age_ms: Option<u64>,
    /// The cluster version, which says which releases can read the data: 4 for release 3.8, and 5 for 4.0. `null` from a
    /// node before 4.0.
    pub cluster_version: Option<u16>,
    /// Whether this node runs with `--hold-version`, and the upgrade has not been finalized.
    #[serde(default)]
    pub holds_upgrade: bool,
}

/// How a node is secured.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Security {
    /// Whether clients need a user or a certificate.
    pub authenticates: bool,
    /// Whether clients need TLS.
    pub encrypts_clients: bool,
    /// Whether other nodes need a key.
    pub encrypts_peers: bool,
    /// The names of the secrets in the file of `--secret`. There are two during a rotation.
    pub secrets: Vec<String>,
    /// The time until `--tls-cert` expires. It is negative afterwards, and `null` without that flag.
    pub certificate_seconds_left: Option<i64>,
}

impl Status {
    /// The health of a member, as this node sees it.
    pub fn health_of(&self, id: Uuid) -> Option<&MemberHealth> {
        self.health.iter().find(|member| member.id == id)
    }

    /// How many more voters may fail before writes to `/kv` stop, whichever release has answered.
    pub fn spare_voters(&self) -> usize {
        self.voter_failures_tolerated.unwrap_or(self.failures_tolerated) as usize
    }
}

/// A member in replication.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Replica {
    /// Its id.
    pub id: Uuid,
    /// Its name; empty if gossip does not know it.
    pub name: String,
    /// The last log index that it holds; only the leader knows it.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub matched_index: Option<u64>,
    /// By how many entries it is behind the leader; only the leader knows it.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub lag: Option<u64>,
    /// Its state by gossip.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub state: Option<MemberState>,
    /// How much of a snapshot it has received, 0 to 100, while it receives one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false, maximum = 100))]
    pub snapshot_percent: Option<u8>,
}

/// Disk metrics of a node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Disk {
    /// Size of the log in bytes.
    pub log_bytes: u64,
    /// Size of the state in bytes.
    pub state_bytes: u64,
    /// Size of the history in bytes.
    pub history_bytes: u64,
    /// Size of the log and the records of the ring in bytes.
    #[serde(default)]
    pub ring_bytes: u64,
    /// Free bytes on the file system.
    pub free_bytes: u64,
    /// Bytes that the node wrote to its disk since its start.
    pub written_bytes: u64,
    /// Bytes of keys and values in the writes that it applied since then.
    pub applied_bytes: u64,
    /// Median duration of the last log syncs, in milliseconds.
    pub sync_ms_p50: f64,
    /// 99th percentile of the same.
    pub sync_ms_p99: f64,
    /// Whether the node refuses writes because the disk is full.
    pub full: bool,
    /// For how many milliseconds the disk has not responded; `null` if it responds. The other metrics are older than
    /// that.
    pub stalled_ms: Option<u64>,
}

/// The stream from this node to a peer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Link {
    /// The peer.
    pub id: Uuid,
    /// Whether the stream is open.
    pub connected: bool,
    /// The wire version that both ends use.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub version: Option<u16>,
    /// The round trip of gossip's probes, in milliseconds.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub round_trip_ms: Option<f64>,
    /// Why the stream is not open, or that the peer belongs to another cluster of the same name.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub last_error: Option<String>,
}

/// Answer to `GET /cluster/config`: the replicated configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Config {
    /// How many members vote.
    #[cfg_attr(feature = "openapi", schema(minimum = 1))]
    pub voters: u32,
    /// Voters that are down keep their votes if fewer than this many would remain. Releases before 4.0 leave it out.
    #[cfg_attr(feature = "openapi", schema(minimum = 1))]
    pub min_voters: Option<u32>,
    /// How long a node must be dead before its data of the ring moves to the others, such as `5m`.
    pub replace_after: String,
    /// How long the history keeps a revision, such as `1h`.
    pub history_keep: String,
    /// The size beyond which the history drops its oldest revisions earlier, such as `1GiB`.
    pub history_size: String,
}

/// Body of `PUT /cluster/config/{name}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ConfigValue {
    /// The new value, written as in the flag of the same name.
    pub value: String,
}

/// Answer to `GET /cluster/activity`: the last ten minutes of this node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Activity {
    /// The time that each sample covers, in milliseconds.
    pub step_ms: u64,
    /// Oldest first. There are fewer after a start.
    pub samples: Vec<ActivitySample>,
}

/// One step of `Activity`.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ActivitySample {
    /// Writes per second to `/kv` of the whole cluster, as this node applied them.
    pub writes: f64,
    /// Reads per second that this node answered, of both keyspaces.
    pub reads: f64,
    /// The mean time in which this node answered writes, in milliseconds; `null` if there were none.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub write_ms: Option<f64>,
    /// The mean time of a read in milliseconds, without the reads that waited for a change.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub read_ms: Option<f64>,
    /// The times of those writes.
    pub write_percentiles: Option<Percentiles>,
    /// The times of those reads.
    pub read_percentiles: Option<Percentiles>,
    /// On the leader, the entries that the slowest replica lacks. On other nodes, committed entries that are not applied.
    pub lag: u64,
    /// The same lag in milliseconds, without replicas that are down. It includes the time since the last heartbeat.
    #[serde(default)]
    pub lag_ms: u64,
}

/// Times of requests in milliseconds, accurate to 1 %.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Percentiles {
    /// The median.
    pub p50: f64,
    /// The 99th percentile.
    pub p99: f64,
}
