//! The registry's API.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::ErrorDetail;

/// The longest name, in bytes. Names appear in paths, labels and log lines.
pub const MAX_NAME: usize = 128;

/// The text cannot be the name of a cluster or a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a name has 1 to {MAX_NAME} bytes, no `/` and no control characters, and is not `.` or `..`")]
pub struct NameError;

/// Checks the name of a cluster or a node. It must fit into one segment of a path and one line of a log.
pub fn check_name(text: &str) -> Result<(), NameError> {
    let fits = (1..=MAX_NAME).contains(&text.len()) && text != "." && text != "..";
    if fits && !text.chars().any(|c| c == '/' || c.is_control()) { Ok(()) } else { Err(NameError) }
}

/// Body of `PUT /nodes/{id}`, which registers a node or renews its lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Registration {
    /// The node's name.
    #[cfg_attr(feature = "openapi", schema(min_length = 1, max_length = 128, pattern = r"^[^/\x00-\x1f\x7f-\x9f]+$"))]
    pub name: String,
    /// The cluster's name.
    #[cfg_attr(feature = "openapi", schema(min_length = 1, max_length = 128, pattern = r"^[^/\x00-\x1f\x7f-\x9f]+$"))]
    pub cluster: String,
    /// Client port, `host:port`. The registry replaces an unspecified host (`0.0.0.0`, `[::]`) by the observed address.
    #[cfg_attr(feature = "openapi", schema(pattern = r"^(\[[0-9a-fA-F:.]+\]|[A-Za-z0-9.-]+):[0-9]{1,5}$"))]
    pub http: String,
    /// Peer port, in the same form.
    #[cfg_attr(feature = "openapi", schema(pattern = r"^(\[[0-9a-fA-F:.]+\]|[A-Za-z0-9.-]+):[0-9]{1,5}$"))]
    pub peer: String,
    /// The id of the node's cluster, once it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<Uuid>,
    /// The host to tell other nodes instead of the observed address: a name, an IPv4 address, or an IPv6 address with
    /// or without brackets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(min_length = 1, max_length = 254, pattern = r"^[A-Za-z0-9._:\[\]-]+$"))]
    pub advertise: Option<String>,
    /// How many nodes without a cluster must register before one of them founds it; at least 1.
    #[serde(default = "one")]
    #[cfg_attr(feature = "openapi", schema(minimum = 1, default = 1))]
    pub bootstrap_expect: u32,
    /// Clusters that the node's cluster replaces after a recovery from one disk. It inherits their founding record once
    /// no node belongs to them any more. The registry uses the first 16.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(default = json!([])))]
    pub replaces: Vec<Uuid>,
    /// Whether the node was restored from a backup. Without a `cluster_id`, it is preferred as the founder, and may take
    /// over the record of a cluster in `replaces` once none of that cluster's nodes is registered.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "openapi", schema(default = false))]
    pub restored: bool,
}

fn one() -> u32 {
    1
}

/// Answer to a `Registration`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Registered {
    /// How long the registration is valid without a renewal, in milliseconds.
    pub lease_ms: u64,
    /// When to renew it, in milliseconds: after a third of the lease, or earlier while few nodes are registered. So a
    /// registry that has lost its data soon hears from one of them.
    pub renew_ms: u64,
    /// The address that the request came from.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub observed_ip: IpAddr,
    /// Some live nodes with the same cluster name to join through, without the caller.
    pub seeds: Vec<Seed>,
    /// The cluster that has this name, by its founding record or by its registered nodes.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub cluster_id: Option<Uuid>,
    /// Whether the caller may found the cluster.
    pub found: bool,
    /// All cluster ids with this name if there are several. `cluster_id` is `null` then, and a person must decide.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub conflict: Vec<Uuid>,
    /// Whether no cluster has this name because a person deleted its record, and not because the registry has lost its
    /// data.
    pub forgotten: bool,
    /// While no cluster is known: the reason why no node founds one yet, in words.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub waits_for: Option<String>,
}

/// A node to join through.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Seed {
    /// Its id.
    pub id: Uuid,
    /// Its client port, `host:port`.
    pub http: String,
    /// Its peer port, `host:port`.
    pub peer: String,
    /// The id of its cluster. Nodes without a cluster come last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<Uuid>,
}

/// Answer to `GET /seeds`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Seeds {
    /// In random order, members of a cluster first.
    pub seeds: Vec<Seed>,
}

/// Answer to `GET /nodes`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Nodes {
    /// In order of their ids.
    pub nodes: Vec<Node>,
}

/// A registered node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Node {
    /// Its id.
    pub id: Uuid,
    /// Its name.
    pub name: String,
    /// The name of its cluster.
    pub cluster: String,
    /// Its client port, `host:port`.
    pub http: String,
    /// Its peer port, `host:port`.
    pub peer: String,
    /// The id of its cluster.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub cluster_id: Option<Uuid>,
    /// The source address of its last request.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub observed_ip: IpAddr,
    /// Milliseconds since its last request.
    pub age_ms: u64,
}

/// Body of `PUT /clusters/{name}`, which records a founding unless another cluster has the name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Founding {
    /// The new cluster's id.
    // The pattern excludes the nil UUID.
    #[cfg_attr(feature = "openapi", schema(value_type = String, format = Uuid, pattern = "[1-9a-fA-F]"))]
    pub cluster_id: Uuid,
    /// The founder. If the registry has learned the record from running nodes, it is one of those.
    // The pattern excludes the nil UUID.
    #[cfg_attr(feature = "openapi", schema(value_type = String, format = Uuid, pattern = "[1-9a-fA-F]"))]
    pub founder: Uuid,
}

/// Answer to a `Founding` that cannot be recorded (409): an error, and the present record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct FoundingConflict {
    /// As in every error.
    pub error: ErrorDetail,
    /// The cluster that has the name; `null` if there are several.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub standing: Option<Standing>,
}

/// The cluster that has a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Standing {
    /// Its id.
    pub cluster_id: Uuid,
    /// Its founder; `null` if the registry only knows the id from running nodes.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub founder: Option<Uuid>,
}

/// Answer to `DELETE /nodes/{id}` and `DELETE /clusters/{name}`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Forgotten {
    /// Whether there was a record.
    pub existed: bool,
}

/// Answer to `GET /clusters`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Clusters {
    /// In order of their names.
    pub clusters: Vec<Cluster>,
}

/// The registry's information about a cluster's name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Cluster {
    /// The name.
    pub name: String,
    /// The founding record; its fields are absent if there is none.
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(value_type = crate::openapi::OptionalFounding))]
    pub founding: Option<Founding>,
    /// The cluster ids of all registered nodes with this name. If there are several, a person must resolve the
    /// conflict.
    pub seen: Vec<Uuid>,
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
        let cluster = Cluster { name: "muster".to_owned(), founding: None, seen: vec![Uuid::nil()] };
        let text = serde_json::to_string(&cluster).unwrap();
        assert_eq!(text, r#"{"name":"muster","seen":["00000000-0000-0000-0000-000000000000"]}"#);
        assert_eq!(serde_json::from_str::<Cluster>(&text).unwrap(), cluster);
    }
}
