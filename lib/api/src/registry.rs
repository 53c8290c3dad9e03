//! The registry's API.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::ErrorDetail;

/// The longest name, in bytes. Names appear in paths, labels and log lines.
pub const MAX_NAME: usize = 128;

/// How many of the clusters that it has replaced a cluster announces. They are the most recent ones.
pub const MAX_REPLACED: usize = 16;

/// The error for an invalid cluster name or node name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a name must have 1 to {MAX_NAME} bytes, contain no `/` or control characters, and not be `.` or `..`")]
pub struct NameError;

/// Checks the name of a cluster or a node. It must fit into one segment of a path and one line of a log.
///
/// # Errors
/// If the name is empty, longer than [`MAX_NAME`], `.` or `..`, or contains a slash or a control character.
pub fn check_name(text: &str) -> Result<(), NameError> {
    let fits = (1..=MAX_NAME).contains(&text.len()) && text != "." && text != "..";
    if fits && !text.chars().any(|c| c == '/' || c.is_control()) { Ok(()) } else { Err(NameError) }
}

/// Body of `PUT /nodes/{id}`, which registers a node or renews its lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Registration {
    /// The node's name.
    #[cfg_attr(feature = "openapi", schema(min_length = 1, max_length = 128, pattern = r"^[^/\x00-\x1f\x7f-\x9f]+$"))]
    pub name: String,
    /// The cluster's name.
    #[cfg_attr(feature = "openapi", schema(min_length = 1, max_length = 128, pattern = r"^[^/\x00-\x1f\x7f-\x9f]+$"))]
    pub cluster: String,
    /// Client port, `host:port`. The registry replaces an unspecified host (`0.0.0.0`, `[::]`) by the request's source
    /// address.
    #[cfg_attr(feature = "openapi", schema(pattern = r"^(\[[0-9a-fA-F:.]+\]|[A-Za-z0-9.-]+):[0-9]{1,5}$"))]
    pub http: String,
    /// The peer address, `host:port`. An unspecified host is replaced as for `http`.
    #[cfg_attr(feature = "openapi", schema(pattern = r"^(\[[0-9a-fA-F:.]+\]|[A-Za-z0-9.-]+):[0-9]{1,5}$"))]
    pub peer: String,
    /// The id of the node's cluster, once it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<Uuid>,
    /// The host that other nodes should connect to, instead of the source address of this request: a name, an IPv4
    /// address, or an IPv6 address with or without brackets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(min_length = 1, max_length = 254, pattern = r"^[A-Za-z0-9._:\[\]-]+$"))]
    pub advertise: Option<String>,
    /// How many nodes without a cluster must register before one of them bootstraps the cluster; at least 1.
    #[serde(default = "default_bootstrap_expect")]
    #[cfg_attr(feature = "openapi", schema(minimum = 1, default = 1))]
    pub bootstrap_expect: u32,
    /// The clusters that this node's cluster has replaced in restores and recoveries. If the registry records one of
    /// them, the record passes to this node's cluster. Only the first 16 ids are used.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(default = json!([])))]
    pub replaces: Vec<Uuid>,
    /// Whether the node is fenced, because its cluster was replaced. It then does not count as a member.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "openapi", schema(default = false))]
    pub fenced: bool,
    /// Whether the node was restored from a backup. A restored node without a `cluster_id` is preferred as the
    /// bootstrap node. It may also take over the name of a cluster listed in `replaces`, once no member of that cluster
    /// is registered.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "openapi", schema(default = false))]
    pub restored: bool,
    /// Whether the node is a read replica, which neither bootstraps nor counts toward `bootstrap_expect`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "openapi", schema(default = false))]
    pub replica: bool,
    /// When the node's cluster was bootstrapped or restored, in seconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created: Option<u64>,
}

impl Registration {
    /// Creates the registration of a node that has no cluster id yet.
    pub fn new(name: String, cluster: String, http: String, peer: String) -> Self {
        Self {
            name,
            cluster,
            http,
            peer,
            cluster_id: None,
            advertise: None,
            bootstrap_expect: default_bootstrap_expect(),
            replaces: Vec::new(),
            fenced: false,
            restored: false,
            replica: false,
            created: None,
        }
    }
}

fn default_bootstrap_expect() -> u32 {
    1
}

/// Response to a `Registration`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct RegistrationResponse {
    /// How long the registration is valid without a renewal, in milliseconds.
    pub lease_ms: u64,
    /// The time until the node should renew, in milliseconds. This is a third of the lease, or less in a small cluster,
    /// so that a registry that has lost its data soon learns of the cluster again.
    pub renew_ms: u64,
    /// The address that the request came from.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub observed_ip: IpAddr,
    /// Some live nodes with the same cluster name, through which the caller can join. The caller itself is not listed.
    pub seeds: Vec<Seed>,
    /// The cluster that has this name, according to its bootstrap record or its registered nodes.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub cluster_id: Option<Uuid>,
    /// Whether the caller may bootstrap the cluster.
    #[serde(rename = "found")]
    pub may_bootstrap: bool,
    /// All cluster ids with this name, if there are several. `cluster_id` is then `null`, and an operator must resolve
    /// the conflict.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub conflict: Vec<Uuid>,
    /// The clusters that the registry knows to be replaced. No node should join them, whichever registry names them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replaced: Vec<Uuid>,
    /// Whether an operator has deleted the bootstrap record for this cluster name. This distinguishes a deliberate
    /// deletion from a registry that has lost its data.
    pub forgotten: bool,
    /// While no cluster is known, a human-readable reason why none has been bootstrapped yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub waits_for: Option<String>,
}

/// A node to join through.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Seed {
    /// The node's id.
    pub id: Uuid,
    /// The node's client address, `host:port`.
    pub http: String,
    /// The node's peer address, `host:port`.
    pub peer: String,
    /// The source address of the node's last request.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub observed_ip: IpAddr,
    /// The id of the node's cluster. Nodes without a cluster come last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<Uuid>,
}

/// Response to `GET /seeds`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Seeds {
    /// The seed nodes in random order, except that nodes that have joined a cluster come first.
    pub seeds: Vec<Seed>,
}

/// Response to `GET /nodes`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Nodes {
    /// The registered nodes, sorted by id.
    pub nodes: Vec<Node>,
}

/// A registered node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Node {
    /// The node's id.
    pub id: Uuid,
    /// The node's name.
    pub name: String,
    /// The name of the node's cluster.
    pub cluster: String,
    /// The node's client address, `host:port`.
    pub http: String,
    /// The node's peer address, `host:port`.
    pub peer: String,
    /// The id of the node's cluster.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub cluster_id: Option<Uuid>,
    /// Whether the node is a read replica. Clients should not pick it by themselves.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replica: bool,
    /// The source address of the node's last request.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub observed_ip: IpAddr,
    /// Milliseconds since the node's last request.
    pub age_ms: u64,
}

/// A bootstrap record. It is the body of `PUT /clusters/{name}`, which stores it unless another cluster has the name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct BootstrapRecord {
    /// The new cluster's id.
    // The pattern excludes the nil UUID.
    #[cfg_attr(feature = "openapi", schema(value_type = String, format = Uuid, pattern = "[1-9a-fA-F]"))]
    pub cluster_id: Uuid,
    /// The bootstrap node. If the registry learned the record from running nodes, this is one of those nodes.
    // The pattern excludes the nil UUID.
    #[cfg_attr(feature = "openapi", schema(value_type = String, format = Uuid, pattern = "[1-9a-fA-F]"))]
    #[serde(rename = "founder")]
    pub bootstrap_node: Uuid,
    /// The clusters that this cluster has replaced. The registry learns them from its nodes, and ignores them in a request.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replaces: Vec<Uuid>,
}

impl BootstrapRecord {
    /// Creates the record of a cluster that `bootstrap_node` has bootstrapped.
    pub fn new(cluster_id: Uuid, bootstrap_node: Uuid) -> Self {
        Self { cluster_id, bootstrap_node, replaces: Vec::new() }
    }
}

/// The response when a `BootstrapRecord` cannot be stored (409): an error, and the current record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct BootstrapConflict {
    /// The error code and message.
    pub error: ErrorDetail,
    /// The cluster that has the name; `null` if there are several.
    #[cfg_attr(feature = "openapi", schema(required))]
    #[serde(rename = "standing")]
    pub existing: Option<ExistingCluster>,
}

/// The cluster that already uses the requested name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct ExistingCluster {
    /// The cluster's id.
    pub cluster_id: Uuid,
    /// The cluster's bootstrap node; `null` if the registry only knows the cluster from running nodes.
    #[cfg_attr(feature = "openapi", schema(required))]
    #[serde(rename = "founder")]
    pub bootstrap_node: Option<Uuid>,
}

/// Response to `DELETE /nodes/{id}` and `DELETE /clusters/{name}`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct ForgetResponse {
    /// Whether there was a record.
    pub existed: bool,
}

/// Response to `GET /clusters`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Clusters {
    /// The clusters, sorted by name.
    pub clusters: Vec<Cluster>,
}

/// The registry's information about a cluster's name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Cluster {
    /// The name.
    pub name: String,
    /// The bootstrap record. Its fields are absent if there is none.
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(value_type = crate::openapi::OptionalBootstrapRecord))]
    pub record: Option<BootstrapRecord>,
    /// The cluster ids of all registered nodes with this name that are not fenced. If there are several, an operator must resolve the
    /// conflict.
    pub seen: Vec<Uuid>,
    /// Whether the record cannot settle such a conflict, because there is none, because two clusters have replaced it, or because it is younger than another
    /// running cluster. The registry may then have lost its data. A new client must then use none of the clusters.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "openapi", schema(default = false))]
    pub disputed: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_fits_into_a_path_and_a_line() {
        for good in ["muster", "n1", "größe", "a b", &"x".repeat(MAX_NAME)] {
            assert_eq!(check_name(good), Ok(()), "{good}");
        }
        for bad in ["", ".", "..", "a/b", "a\nb", "\u{7f}", &"x".repeat(MAX_NAME + 1)] {
            assert_eq!(check_name(bad), Err(NameError), "{bad}");
        }
    }

    #[test]
    fn a_cluster_without_a_record_shows_only_its_nodes() {
        let cluster = Cluster { name: "muster".to_owned(), record: None, disputed: false, seen: vec![Uuid::nil()] };
        let text = serde_json::to_string(&cluster).unwrap();
        assert_eq!(text, r#"{"name":"muster","seen":["00000000-0000-0000-0000-000000000000"]}"#);
        assert_eq!(serde_json::from_str::<Cluster>(&text).unwrap(), cluster);
    }
}
