//! A change of one key, and its place among all changes.

use std::sync::OnceLock;

use bytes::Bytes;

use super::Versioned;

/// A place in the order of all events.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cursor {
    /// The revision.
    pub revision: u64,
    /// The number of events before it in that revision.
    pub nth: u64,
}

impl Cursor {
    /// The place of the first event of a revision.
    pub fn at(revision: u64) -> Self {
        Self { revision, nth: 0 }
    }

    /// The last revision whose events all come before this place.
    pub fn completed(self) -> u64 {
        self.revision.saturating_sub(1)
    }
}

/// A change of one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// Its place.
    pub at: Cursor,
    /// The key.
    pub key: Bytes,
    /// The key afterwards; `None`: it was deleted.
    pub current: Option<Versioned>,
    /// The key before; `None`: it was created.
    pub previous: Option<Versioned>,
    /// The event as `/watch` sends it, without and with `previous`. The first watch encodes it for all others.
    pub as_text: [OnceLock<Bytes>; 2],
    /// The encoded forms for gRPC.
    pub as_protobuf: [OnceLock<Bytes>; 2],
    /// The encoded forms for etcd's JSON gateway.
    pub as_json: [OnceLock<Bytes>; 2],
}
