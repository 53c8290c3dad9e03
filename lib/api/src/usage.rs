//! Which prefixes are big, and which prefixes and clients are busy: `/usage` and `/cluster/traffic`.

use serde::{Deserialize, Serialize};

use crate::Key;
use crate::users::KeyspaceKind;

/// A response has at most this many rows in each list.
pub const MAX_ROWS: usize = 500;

/// Nodes count requests by the first three directory levels of their keys.
pub const MAX_TRAFFIC_DEPTH: usize = 3;

/// Response to `GET /usage`. It covers only the keys that the user may read.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Usage {
    /// The largest groups first.
    pub groups: Vec<KeyGroup>,
    /// All keys, also those that `groups` leaves out.
    pub total: DataSize,
}

/// The keys below a directory, or a single key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct KeyGroup {
    /// The directory with its last slash, or the key.
    pub prefix: Key,
    /// The number and size of the keys in the group.
    #[serde(flatten)]
    pub stored: DataSize,
}

/// An amount of live data.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct DataSize {
    /// The number of keys.
    pub keys: u64,
    /// The bytes of their names and values, in one copy and without the history.
    pub bytes: u64,
}

/// Response to `GET /cluster/traffic`: the requests for keys at all nodes, in the last ten seconds. Without the role
/// `root`, a user sees only its own requests.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Traffic {
    /// The busiest first.
    pub prefixes: Vec<PrefixTraffic>,
    /// The busiest first.
    pub clients: Vec<ClientTraffic>,
    /// The names of the nodes that have not responded. Their requests are missing.
    pub silent: Vec<String>,
}

/// The requests for the keys of a directory.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct PrefixTraffic {
    /// The prefix's keyspace.
    pub keyspace: KeyspaceKind,
    /// The directory. Its count includes any subdirectories with too little traffic for a row of their own.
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
    /// The IP address; `null` for the sum of many quiet clients.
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
}
