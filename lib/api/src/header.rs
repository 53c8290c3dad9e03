//! Names of Muster's own headers, in lower case as HTTP/2 requires.

/// The id of the node that answered; on every answer of a node.
pub const NODE: &str = "muster-node";
/// The id of the cluster, on every response of a node that has one. A node refuses a request that names another cluster.
pub const CLUSTER: &str = "muster-cluster";
/// The id of the leader, if the answering node knows it.
pub const LEADER: &str = "muster-leader";
/// The revision that the answering node had applied when it read.
pub const REVISION: &str = "muster-revision";
/// The revision that created the key.
pub const CREATE_REVISION: &str = "muster-create-revision";
/// The number of writes since the key was created.
pub const KEY_VERSION: &str = "muster-key-version";
/// The lease of the key, if it has one.
pub const LEASE: &str = "muster-lease";
/// The oldest revision that can be read; on listings. It is absent until the history has begun.
pub const OLDEST_REVISION: &str = "muster-oldest-revision";
/// The revision at which a key was read, if the request has `revision` or `time`.
pub const READ_REVISION: &str = "muster-read-revision";
/// An upper bound of how stale the answer is, in milliseconds, or [`UNKNOWN`].
pub const STALENESS_MS: &str = "muster-staleness-ms";
/// Names the versions of a key that a client has read; `none`: it has read nothing. The client sends it with its next
/// write.
pub const CONTEXT: &str = "muster-context";
/// How many values a key of the ring has, if there is more than one.
pub const SIBLINGS: &str = "muster-siblings";
/// How many owners of a key certainly have it, and how many there are: `2/3`.
pub const COPIES: &str = "muster-copies";
/// The version of the ring's layout that the answering node uses.
pub const LAYOUT: &str = "muster-layout";
/// Marks a delete among the parts of a `multipart/mixed` answer.
pub const DELETED: &str = "muster-deleted";
/// A key that the caller chooses for a write, so that a retry is applied once; up to [`MAX_IDEMPOTENCY_KEY`] bytes of
/// text.
pub const IDEMPOTENCY_KEY: &str = "idempotency-key";

/// The value of [`STALENESS_MS`] if the node has no proof of how fresh it is.
pub const UNKNOWN: &str = "unknown";
/// 128 bytes have room for a UUID, a prefix and a counter. Every node keeps the keys for ten minutes.
pub const MAX_IDEMPOTENCY_KEY: usize = 128;

/// The revision in an entity tag: `"5"`, or what compressing proxies make of it, `W/"5"` (nginx) and `"5-gzip"`
/// (Apache, Caddy).
///
/// The revision names the exact version of a value, however the value was compressed on its way. So all these tags are
/// equal.
pub fn tag_revision(tag: &str) -> Option<u64> {
    let opaque = tag.strip_prefix("W/").unwrap_or(tag).strip_prefix('"')?.strip_suffix('"')?;
    let coded = ["-gzip", "-br", "-zstd", "-deflate"].into_iter().find_map(|coding| opaque.strip_suffix(coding));
    let revision = coded.unwrap_or(opaque);
    // `"05"` and `"+5"` were never ours.
    let canonical =
        revision.bytes().all(|byte| byte.is_ascii_digit()) && (revision == "0" || !revision.starts_with('0'));
    revision.parse().ok().filter(|_| canonical)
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
