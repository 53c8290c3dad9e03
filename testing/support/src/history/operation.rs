//! An operation of a client: the request, its time, and what the client may conclude from the result.

use serde::{Deserialize, Serialize};

/// Microseconds since the start of the run, on a clock that all clients share.
pub type Micros = u64;

/// An operation and its result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    /// Client number. A client performs one operation at a time.
    pub client: usize,
    /// Number of the node that received the request, or `None` for the client library, which chooses a node itself.
    pub node: Option<usize>,
    /// When the request was sent.
    pub began: Micros,
    /// When the response arrived or the client gave up.
    pub ended: Micros,
    /// The request.
    pub call: Call,
    /// The result.
    pub seen: Seen,
}

/// A request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Call {
    /// Sets a key. All puts of a run have different values, except retries, which have the same `again`.
    Put {
        /// The key.
        key: String,
        /// The value.
        value: String,
        /// Condition for the write.
        condition: Condition,
        /// Idempotency key.
        again: Option<String>,
    },
    /// Deletes a key.
    Delete {
        /// The key.
        key: String,
        /// Condition for the write.
        condition: Condition,
        /// Idempotency key.
        again: Option<String>,
    },
    /// Deletes all keys under a prefix atomically.
    DeletePrefix {
        /// The prefix.
        prefix: String,
        /// Idempotency key.
        again: Option<String>,
    },
    /// Reads a key.
    Get {
        /// The key.
        key: String,
        /// Required freshness.
        freshness: Freshness,
    },
    /// Reads all keys under a prefix at a single revision.
    List {
        /// The prefix.
        prefix: String,
        /// Required freshness.
        freshness: Freshness,
    },
}

/// Condition for a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    /// No condition.
    Always,
    /// The key does not exist.
    Absent,
    /// The key was last written at this revision.
    At(u64),
}

/// Required freshness of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Freshness {
    /// The node's own copy, however old.
    Local,
    /// At most this old.
    Within(Micros),
    /// Linearizable.
    Linearizable,
}

/// The result of a request, as far as the client knows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Seen {
    /// The write was acknowledged.
    Wrote {
        /// Revision of the write.
        revision: u64,
        /// Whether the key existed before.
        existed: bool,
    },
    /// The deletion of a prefix was acknowledged.
    Cleared {
        /// Revision of the deletion.
        revision: u64,
        /// Number of deleted keys.
        deleted: u64,
    },
    /// The condition was not met.
    Refused {
        /// Revision of the key; `None` if the key does not exist or the response did not include it.
        current: Option<u64>,
    },
    /// A key was read.
    Read {
        /// The key, if it exists.
        found: Option<Found>,
        /// Revision that the node had applied; `None` if unknown, because the client library does not report it for a
        /// missing key.
        applied: Option<u64>,
        /// Maximum staleness reported by the node, in milliseconds; `None` if the node cannot tell.
        staleness: Option<u64>,
    },
    /// Keys were listed.
    Listed {
        /// All keys under the prefix, in order.
        found: Vec<(String, Found)>,
        /// Revision of the listing; `None` if unknown, because the client library does not report it for an empty page.
        applied: Option<u64>,
        /// Maximum staleness, as for `Read`.
        staleness: Option<u64>,
    },
    /// A write was certainly not applied, or a read failed.
    Failed(String),
    /// A write may have been applied, or may still be applied later.
    Unknown(String),
}

/// A key that was read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Found {
    /// Its value.
    pub value: String,
    /// Revision of the last write.
    pub revision: u64,
}

impl Call {
    /// The key; `None` for requests about a prefix.
    pub fn key(&self) -> Option<&str> {
        match self {
            Self::Put { key, .. } | Self::Delete { key, .. } | Self::Get { key, .. } => Some(key),
            Self::DeletePrefix { .. } | Self::List { .. } => None,
        }
    }

    /// Whether the request is a write.
    pub fn writes(&self) -> bool {
        self.freshness().is_none()
    }

    /// Required freshness of a read; `None` for a write.
    pub fn freshness(&self) -> Option<Freshness> {
        match self {
            Self::Get { freshness, .. } | Self::List { freshness, .. } => Some(*freshness),
            Self::Put { .. } | Self::Delete { .. } | Self::DeletePrefix { .. } => None,
        }
    }

    /// Idempotency key.
    pub fn again(&self) -> Option<&str> {
        match self {
            Self::Put { again, .. } | Self::Delete { again, .. } | Self::DeletePrefix { again, .. } => again.as_deref(),
            Self::Get { .. } | Self::List { .. } => None,
        }
    }
}

impl Seen {
    /// Whether a write was acknowledged.
    pub fn is_acked(&self) -> bool {
        matches!(self, Self::Wrote { .. } | Self::Cleared { .. })
    }

    /// Whether the result of a write is certain.
    pub fn is_definite(&self) -> bool {
        self.is_acked() || matches!(self, Self::Refused { .. })
    }
}

impl Operation {
    /// Revision of an acknowledged write.
    pub fn acked(&self) -> Option<u64> {
        match self.seen {
            Seen::Wrote { revision, .. } | Seen::Cleared { revision, .. } => Some(revision),
            _ => None,
        }
    }

    /// The applied revision and the reported staleness (in milliseconds) of a read.
    pub fn view(&self) -> Option<(u64, Option<u64>)> {
        match self.seen {
            Seen::Read { applied, staleness, .. } | Seen::Listed { applied, staleness, .. } => {
                Some((applied?, staleness))
            }
            _ => None,
        }
    }

    /// The state of a key according to this result: `Some(None)` if the key does not exist, `None` if the result says
    /// nothing about it.
    pub fn saw(&self, key: &str) -> Option<Option<&Found>> {
        match (&self.call, &self.seen) {
            (Call::Get { key: asked, .. }, Seen::Read { found, .. }) if asked == key => Some(found.as_ref()),
            (Call::List { prefix, .. }, Seen::Listed { found, .. }) if key.starts_with(prefix) => {
                let at = found.binary_search_by(|(listed, _)| listed.as_str().cmp(key));
                Some(at.ok().map(|at| &found[at].1))
            }
            _ => None,
        }
    }
}

/// The content type that a plain client sets for a value. It contains only the first word of the value, which is
/// unique, because a type must be short.
pub fn type_of(value: &str) -> String {
    format!("text/x-torture; of={}", value.split(' ').next().unwrap_or_default())
}
