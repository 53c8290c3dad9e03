//! A change to one key, and its position among all changes.

use std::fmt;
use std::sync::OnceLock;

use bytes::Bytes;

use crate::model::Versioned;

/// The position of an event in the sequence of all key changes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cursor {
    /// The revision.
    pub revision: u64,
    /// The zero-based index of the event within its revision.
    pub(crate) index: u64,
}

impl Cursor {
    /// Returns the position of the first event of a revision.
    pub fn start_of_revision(revision: u64) -> Self {
        Self { revision, index: 0 }
    }

    /// Parses the text that `Display` writes, such as `41.0`.
    pub fn parse(text: &str) -> Option<Self> {
        let (revision, index) = text.split_once('.')?;
        Some(Self { revision: revision.parse().ok()?, index: index.parse().ok()? })
    }

    /// Returns the last revision whose events all precede this position.
    pub(crate) fn last_complete_revision(self) -> u64 {
        self.revision.saturating_sub(1)
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.revision, self.index)
    }
}

/// A change of one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyEvent {
    /// The position of the event.
    pub at: Cursor,
    /// The key.
    pub key: Bytes,
    /// The key after the change, or `None` if it was deleted.
    pub current: Option<Versioned>,
    /// The key before the change, or `None` if it was created.
    pub previous: Option<Versioned>,
    /// Whether the key was deleted because its lease or TTL expired.
    pub expired: bool,
    /// The cached encodings of the event for `/watch`, without and with `previous`, and then the same with the author. The
    /// first watch encodes the event, and the other watches reuse the result.
    pub as_text: [OnceLock<Bytes>; 4],
    /// The cached protobuf encodings for gRPC, without and with `previous`.
    pub as_protobuf: [OnceLock<Bytes>; 2],
    /// The cached encodings for etcd's JSON gateway, without and with `previous`.
    pub as_json: [OnceLock<Bytes>; 2],
}
