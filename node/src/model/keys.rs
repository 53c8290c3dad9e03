//! The keys that a read, a delete, a condition or a watch covers.

use bytes::Bytes;
use muster_etcd_wire::messages::prefix_end;
use serde::{Deserialize, Serialize};

/// The lowest key, since no key is empty.
const FIRST_KEY: Bytes = Bytes::from_static(&[0]);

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

/// The keys from `start` up to `end`, in a form that is the same for the same keys.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Span {
    /// The first key.
    pub start: Bytes,
    /// The first key that is outside; `None`: there is none.
    pub end: Option<Bytes>,
}

impl Span {
    /// The span that covers these keys.
    pub fn of(keys: &Keys) -> Self {
        let end = match keys {
            Keys::One(key) => Some([key, &[0][..]].concat().into()),
            Keys::Prefix(prefix) => Some(prefix_end(prefix)).filter(|end| *end != FIRST_KEY),
            Keys::Range { end, .. } => end.clone(),
        };
        Self { start: keys.start().clone().max(FIRST_KEY), end }
    }

    /// Whether it has no key.
    pub fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| *end <= self.start)
    }

    /// Whether each of its keys is in one of the spans.
    pub fn lies_within(mut self, mut spans: Vec<Self>) -> bool {
        spans.sort();
        for span in spans {
            if span.start <= self.start {
                let Some(end) = span.end else { return true };
                self.start = self.start.max(end);
            }
        }
        self.is_empty()
    }
}
