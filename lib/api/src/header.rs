//! Names of Muster's own headers, in lower case as HTTP/2 requires.

/// The id of the node that responded; on every response of a node.
pub const NODE: &str = "muster-node";
/// The id of the cluster, on every response of a node that has one. A node refuses a request that names another
/// cluster.
pub const CLUSTER: &str = "muster-cluster";
/// The name of the node's cluster, percent-encoded; on the response to `/livez`.
pub const CLUSTER_NAME: &str = "muster-cluster-name";
/// The cluster that has replaced the node's cluster; with status 421 from a fenced node.
pub const SUCCESSOR: &str = "muster-successor";
/// The clusters that [`SUCCESSOR`], or else the node's cluster, has replaced, separated by commas; with status 421, and
/// whenever the request names no cluster.
pub const REPLACES: &str = "muster-replaces";
/// The path of a request as the client has sent it. A node refuses a request whose path means something else, which
/// happens if a proxy normalizes it.
pub const PATH: &str = "muster-path";
/// Marks a request that no web page has made, whatever its value: browsers do not let a page set a header that begins
/// with `Sec-`. A server that needs no credentials accepts such a request under any host name.
pub const CLIENT: &str = "sec-muster-client";
/// The id of the leader, if the responding node knows it.
pub const LEADER: &str = "muster-leader";
/// The revision that the responding node had applied when it served the read.
pub const REVISION: &str = "muster-revision";
/// The revision that created the key.
pub const CREATE_REVISION: &str = "muster-create-revision";
/// The number of writes since the key was created.
pub const KEY_VERSION: &str = "muster-key-version";
/// The lease of the key, if it has one.
pub const LEASE: &str = "muster-lease";
/// The milliseconds until the key expires, if it does and the request has `with_ttl=true`.
pub const TTL_MS: &str = "muster-ttl-ms";
/// The oldest revision that can be read. Listings include this header.
pub const OLDEST_REVISION: &str = "muster-oldest-revision";
/// The revision at which a key was read, if the request has `revision` or `time`.
pub const READ_REVISION: &str = "muster-read-revision";
/// An upper bound of how stale the response is, in milliseconds, or [`UNKNOWN`].
pub const STALENESS_MS: &str = "muster-staleness-ms";
/// The causal context of a ring key, which identifies the versions that a client has read. The client sends it with its
/// next write in order to replace those versions, or sends [`EMPTY_CONTEXT`] to replace none.
pub const CONTEXT: &str = "muster-context";
/// How many values a key of the ring has, if there is more than one.
pub const SIBLINGS: &str = "muster-siblings";
/// The number of owners that are known to store the key's value, and the total number of its owners, such as `2/3`.
pub const COPIES: &str = "muster-copies";
/// The version of the ring's layout that the responding node uses.
pub const LAYOUT: &str = "muster-layout";
/// Marks a part of a `multipart/mixed` response as a tombstone instead of a value.
pub const DELETED: &str = "muster-deleted";
/// An id that the caller chooses for a write, so that the write is applied only once even if it is retried. It is text
/// of up to [`MAX_IDEMPOTENCY_KEY`] bytes.
pub const IDEMPOTENCY_KEY: &str = "idempotency-key";

/// The value of [`CONTEXT`] for a write that replaces no values.
pub const EMPTY_CONTEXT: &str = "none";
/// The value of [`STALENESS_MS`] if the node cannot tell.
pub const UNKNOWN: &str = "unknown";
/// The maximum length of an idempotency key in bytes, enough for a UUID, a prefix and a counter. It is limited because
/// every node stores each idempotency key for ten minutes.
pub const MAX_IDEMPOTENCY_KEY: usize = 128;

/// Parses the revision from an `ETag`. Besides Muster's own form `"5"`, it accepts the forms that compressing proxies
/// produce: `W/"5"` (nginx) and `"5-gzip"` (Apache, Caddy).
///
/// All these forms count as the same tag, because the revision identifies the value regardless of compression.
pub fn tag_revision(tag: &str) -> Option<u64> {
    let opaque = tag.strip_prefix("W/").unwrap_or(tag).strip_prefix('"')?.strip_suffix('"')?;
    let coded = ["-gzip", "-br", "-zstd", "-deflate"].into_iter().find_map(|coding| opaque.strip_suffix(coding));
    let revision = coded.unwrap_or(opaque);
    // Reject forms such as `"05"` or `"+5"`, which would parse as numbers but which Muster never sends.
    let canonical =
        revision.bytes().all(|byte| byte.is_ascii_digit()) && (revision == "0" || !revision.starts_with('0'));
    if canonical { revision.parse().ok() } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_are_read_as_compressing_proxies_change_them() {
        for tag in ["\"5\"", "W/\"5\"", "\"5-gzip\"", "W/\"5-br\""] {
            assert_eq!(tag_revision(tag), Some(5), "{tag}");
        }
        assert_eq!(tag_revision("\"0\""), Some(0));
        for foreign in ["5", "\"5", "\"\"", "\"05\"", "\"+5\"", "\"5-\"", "\"abc\"", "\"18446744073709551616\""] {
            assert_eq!(tag_revision(foreign), None, "{foreign}");
        }
    }
}
