//! Reads and their results.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::model::{Keys, LeaseId};

/// How fresh a read must be.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Freshness {
    /// Whether a quorum must confirm that the read reflects every earlier write.
    pub linearizable: bool,
    /// The maximum age of the data. If the node cannot guarantee this bound locally, it performs a linearizable read
    /// instead.
    pub max_staleness: Option<Duration>,
    /// Wait until this node has applied this revision.
    pub min_revision: Option<u64>,
}

impl Freshness {
    /// Requests a linearizable read, which reflects every previously acknowledged write.
    pub const LINEARIZABLE: Self = Self { linearizable: true, max_staleness: None, min_revision: None };
}

/// A value with its revisions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Versioned {
    /// The bytes of the value.
    pub value: Bytes,
    /// The `Content-Type` that the value was written with.
    pub content_type: Option<Bytes>,
    /// The revision that created the key.
    pub create_revision: u64,
    /// The revision that last modified the key.
    pub modify_revision: u64,
    /// The number of writes to the key since it was created, starting at 1.
    pub version: u64,
    /// The lease that the key is attached to.
    pub lease: Option<LeaseId>,
}

/// The result of a read, and how fresh it is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadResult<T> {
    /// The data.
    pub data: T,
    /// The last revision that this node had applied.
    pub revision: u64,
    /// An upper bound on how stale the data is, if one is known.
    pub staleness: Option<Duration>,
    /// The current leader, if this node knows of one.
    pub leader: Option<Uuid>,
}

/// Selects a page of keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PageQuery {
    /// The keys.
    pub keys: Keys,
    /// If set, the page only contains keys greater than this key.
    pub start_after: Option<Bytes>,
    /// The maximum number of keys to return, at least 1.
    pub limit: usize,
    /// Leave the values out.
    pub keys_only: bool,
    /// The revision at which to read, or `None` for the latest revision.
    pub revision: Option<u64>,
}

impl From<Keys> for PageQuery {
    /// Selects the latest values of these keys, as many as fit into a page.
    fn from(keys: Keys) -> Self {
        Self { keys, start_after: None, limit: usize::MAX, keys_only: false, revision: None }
    }
}

/// A page of keys in byte order. Its size is limited by [`MAX_PAGE_BYTES`](muster_api::kv::MAX_PAGE_BYTES).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Page {
    /// The revision at which the whole page was read.
    pub revision: u64,
    /// Keys and values (empty bytes with `keys_only`).
    pub items: Vec<(Bytes, Versioned)>,
    /// The common prefixes, if the page lists [one level](crate::state::Reader::read_level).
    pub prefixes: Vec<Bytes>,
    /// Whether more keys follow.
    pub more: bool,
}

impl Page {
    /// Returns the `start_after` of the next page, if there is one.
    pub fn next_start_after(&self) -> Option<Bytes> {
        if !self.more {
            return None;
        }
        self.items.last().map(|(key, _)| key).max(self.prefixes.last()).cloned()
    }

    /// Returns the size of the keys, values and prefixes in bytes.
    pub fn size(&self) -> usize {
        let items = self.items.iter().map(|(key, found)| key.len() + found.value.len());
        items.chain(self.prefixes.iter().map(Bytes::len)).sum()
    }
}
