//! The keys that a read, a delete, a condition or a watch covers.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Neighbouring keys, in byte order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Keys {
    /// One key.
    One(Bytes),
    /// The keys that begin with these bytes. An empty prefix means all keys.
    Prefix(Bytes),
    /// The keys from `start` up to `end`.
    Range {
        /// The first key.
        start: Bytes,
        /// The first key that is outside; `None`: there is none.
        end: Option<Bytes>,
    },
}

impl Keys {
    /// All keys.
    pub const ALL: Self = Self::Prefix(Bytes::new());

    /// Whether the key is one of them.
    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::One(one) => one == key,
            Self::Prefix(prefix) => key.starts_with(prefix),
            Self::Range { start, end } => &start[..] <= key && end.as_ref().is_none_or(|end| key < &end[..]),
        }
    }

    /// The lowest key. From there on, [`Self::contains`] holds until it fails for the first time.
    pub fn start(&self) -> &Bytes {
        let (Self::One(start) | Self::Prefix(start) | Self::Range { start, .. }) = self;
        start
    }

    /// The bytes with which all of the keys begin.
    pub fn common_prefix(&self) -> Bytes {
        match self {
            Self::One(prefix) | Self::Prefix(prefix) => prefix.clone(),
            Self::Range { start, end } => {
                start.slice(..start.iter().zip(end.iter().flatten()).take_while(|(a, b)| a == b).count())
            }
        }
    }

    /// Bytes of its keys.
    pub fn size(&self) -> usize {
        match self {
            Self::Range { start, end: Some(end) } => start.len() + end.len(),
            _ => self.start().len(),
        }
    }
}
