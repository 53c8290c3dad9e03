//! The keys that a read, a delete, a condition or a watch covers.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The smallest possible key. It is a single zero byte, because keys cannot be empty.
const FIRST_KEY: Bytes = Bytes::from_static(&[0]);

/// A contiguous set of keys in byte order.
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
        /// The exclusive upper bound, or `None` if there is none.
        end: Option<Bytes>,
    },
}

impl Keys {
    /// All keys.
    pub const ALL: Self = Self::Prefix(Bytes::new());

    /// Returns whether the set contains `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::One(one) => one == key,
            Self::Prefix(prefix) => key.starts_with(prefix),
            Self::Range { start, end } => &start[..] <= key && end.as_ref().is_none_or(|end| key < &end[..]),
        }
    }

    /// Returns the inclusive lower bound of the set, which is where a scan for its keys starts.
    pub fn start(&self) -> &Bytes {
        let (Self::One(start) | Self::Prefix(start) | Self::Range { start, .. }) = self;
        start
    }

    /// Returns a prefix that all keys in the set share.
    pub(crate) fn common_prefix(&self) -> Bytes {
        match self {
            Self::One(prefix) | Self::Prefix(prefix) => prefix.clone(),
            Self::Range { start, .. } if Span::from_keys(self) == Span::from_keys(&Self::Prefix(start.clone())) => {
                start.clone()
            }
            Self::Range { start, end } => {
                start.slice(..start.iter().zip(end.iter().flatten()).take_while(|(a, b)| a == b).count())
            }
        }
    }

    /// Returns whether the set is a range that cannot be expressed as a prefix.
    pub fn is_non_prefix_range(&self) -> bool {
        matches!(self, Self::Range { .. })
            && Span::from_keys(self) != Span::from_keys(&Self::Prefix(self.common_prefix()))
    }

    /// Returns the size of the bounds in bytes.
    pub fn size(&self) -> usize {
        match self {
            Self::Range { start, end: Some(end) } => start.len() + end.len(),
            _ => self.start().len(),
        }
    }
}

/// A half-open range of keys in canonical form, so that equal sets of keys compare equal.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Span {
    /// The first key.
    pub start: Bytes,
    /// The exclusive upper bound, or `None` if there is none.
    pub end: Option<Bytes>,
}

impl Span {
    /// Returns the span that covers these keys.
    pub fn from_keys(keys: &Keys) -> Self {
        let end = match keys {
            Keys::One(key) => Some([key, &[0][..]].concat().into()),
            Keys::Prefix(prefix) => {
                // The last byte that can grow ends the prefix. If there is none, every later key has the prefix.
                let last = prefix.iter().rposition(|byte| *byte < u8::MAX);
                last.map(|last| [&prefix[..last], &[prefix[last] + 1]].concat().into())
            }
            Keys::Range { end, .. } => end.clone(),
        };
        Self { start: keys.start().clone().max(FIRST_KEY), end }
    }

    /// Returns whether no key is covered.
    pub fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| *end <= self.start)
    }

    /// Returns whether a key is covered by both spans.
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        let start = self.start.clone().max(other.start.clone());
        !Self { start, end: [&self.end, &other.end].into_iter().flatten().min().cloned() }.is_empty()
    }

    /// Returns whether `keys` is this span. Allocates only if both have the same start.
    pub(crate) fn has_same_keys_as(&self, keys: &Keys) -> bool {
        (keys.start().is_empty() || *keys.start() == self.start) && Self::from_keys(keys) == *self
    }

    /// Returns whether the union of `sets` covers this span.
    pub(crate) fn is_covered_by<'a>(&self, sets: impl Iterator<Item = &'a KeySet> + Clone) -> bool {
        let mut start = &self.start;
        while self.end.as_ref().is_none_or(|end| start < end) {
            let Some(span) = sets.clone().find_map(|set| set.find_span(start)) else { return false };
            let Some(end) = &span.end else { return true };
            start = end;
        }
        true
    }
}

impl From<Span> for Keys {
    fn from(Span { start, end }: Span) -> Self {
        Self::Range { start, end }
    }
}

/// An arbitrary set of keys, stored as sorted spans that neither overlap nor touch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeySet(Vec<Span>);

impl KeySet {
    /// Returns the union of these keys.
    pub fn union_of<'a>(parts: impl IntoIterator<Item = &'a Keys>) -> Self {
        Self::from_spans(parts.into_iter().map(Span::from_keys).filter(|span| !span.is_empty()).collect())
    }

    /// Returns the union of these sets.
    pub fn union_of_sets<'a>(sets: impl IntoIterator<Item = &'a Self>) -> Self {
        Self::from_spans(sets.into_iter().flat_map(|set| &set.0).cloned().collect())
    }

    fn from_spans(mut parts: Vec<Span>) -> Self {
        parts.sort();
        let mut spans: Vec<Span> = Vec::new();
        for part in parts {
            match spans.last_mut().filter(|last| last.end.as_ref().is_none_or(|end| *end >= part.start)) {
                Some(last) => last.end = last.end.take().zip(part.end).map(|(one, other)| one.max(other)),
                None => spans.push(part),
            }
        }
        Self(spans)
    }

    /// Returns the part of the set that lies within `keys`.
    pub fn intersect(self, keys: &Keys) -> Self {
        let bounds = Span::from_keys(keys);
        let clip = |Span { start, end }| Span {
            start: start.max(bounds.start.clone()),
            end: end.into_iter().chain(bounds.end.clone()).min(),
        };
        Self(self.0.into_iter().map(clip).filter(|span| !span.is_empty()).collect())
    }

    /// Returns whether no key is covered.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the set contains `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.find_span(key).is_some()
    }

    /// Returns the span that contains `key`.
    pub(crate) fn find_span(&self, key: &[u8]) -> Option<&Span> {
        let begun = self.0.partition_point(|span| span.start <= key);
        self.0[..begun].last().filter(|span| span.end.as_ref().is_none_or(|end| *end > key))
    }

    /// Returns the set's ranges in order.
    pub fn ranges(&self) -> impl Iterator<Item = Keys> {
        self.0.iter().cloned().map(|Span { start, end }| Keys::Range { start, end })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key() -> impl Strategy<Value = Bytes> {
        prop::collection::vec(prop::sample::select(&[0, 1, 255][..]), 1..3).prop_map(Bytes::from)
    }

    fn keys() -> impl Strategy<Value = Keys> {
        let range = (key(), prop::option::of(key())).prop_map(|(start, end)| Keys::Range { start, end });
        prop_oneof![key().prop_map(Keys::One), key().prop_map(Keys::Prefix), range]
    }

    proptest! {
        #[test]
        fn a_set_has_each_of_its_keys_once(parts in prop::collection::vec(keys(), 0..5),
            bounds in keys(), key in key()) {
            let set = KeySet::union_of(&parts).intersect(&bounds);
            let expected = bounds.contains(&key) && parts.iter().any(|part| part.contains(&key));
            prop_assert_eq!(set.contains(&key), expected);
            prop_assert_eq!(set.ranges().filter(|range| range.contains(&key)).count(), usize::from(expected));
        }
    }
}
