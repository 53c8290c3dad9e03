//! Data sizes by prefix, and request rates by prefix and by client: `/usage` and `/cluster/traffic`.

use serde::{Deserialize, Serialize};

use crate::Key;
use crate::users::KeyspaceKind;

/// A response has at most this many rows in each list.
pub const MAX_ROWS: usize = 500;

/// The maximum depth of a prefix in the traffic statistics: nodes group requests by the first three `/`-separated
/// segments of their keys.
pub const MAX_TRAFFIC_DEPTH: usize = 3;

/// Response to `GET /usage`. Without the role `operator`, it covers only the keys that the user may read.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Usage {
    /// The groups of keys, largest first.
    pub groups: Vec<KeyGroup>,
    /// The total over all keys, including the keys that `groups` omits.
    pub total: DataSize,
}

/// The keys below a directory, or a single key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct KeyGroup {
    /// The common prefix of the group's keys, including its trailing slash. For a group of a single key, this is the
    /// key itself.
    pub prefix: Key,
    /// The number and size of the keys in the group.
    #[serde(flatten)]
    pub stored: DataSize,
}

/// An amount of data.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct DataSize {
    /// The number of keys.
    pub keys: u64,
    /// The total size of the keys and their values in bytes, not counting replicas or the history.
    pub bytes: u64,
    /// With `history=true`, the space that kept versions take; absent if it is 0.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub kept_bytes: u64,
    /// With `history=true`, the size of the changes in the responding node's history; absent if it is 0. A large value
    /// that is also kept counts twice, although it is stored once.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub history_bytes: u64,
}

fn is_zero(bytes: &u64) -> bool {
    *bytes == 0
}

/// Response to `GET /cluster/traffic`: the requests for keys at all nodes, in the last ten seconds. Without the role
/// `root` or `operator`, a user sees only its own requests.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Traffic {
    /// The request rates by prefix, busiest first.
    pub prefixes: Vec<PrefixTraffic>,
    /// The request rates by client, busiest first.
    pub clients: Vec<ClientTraffic>,
    /// The names of the nodes that have not responded. Their requests are missing.
    pub silent: Vec<String>,
    /// The asking user, if the rows cover only that user's requests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub only_user: Option<String>,
}

/// The requests for the keys of a directory.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct PrefixTraffic {
    /// The prefix's keyspace.
    pub keyspace: KeyspaceKind,
    /// The key prefix. Its rates include any subdirectories with too little traffic for a row of their own.
    pub prefix: Key,
    /// The prefix's requests.
    #[serde(flatten)]
    pub requests: Requests,
}

/// The requests of a user from one address.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct ClientTraffic {
    /// The user, if there is one.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub user: Option<String>,
    /// The IP address; `null` in the row that sums up the clients with little traffic.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub address: Option<String>,
    /// The client's requests.
    #[serde(flatten)]
    pub requests: Requests,
}

/// Requests per second.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Requests {
    /// Reads, listings, and transactions that only read.
    pub reads: f64,
    /// Puts, deletes and other transactions.
    pub writes: f64,
    /// The mean number of these requests that were waiting in fair queues. It is high for a client that is held back.
    pub queued: f64,
}
