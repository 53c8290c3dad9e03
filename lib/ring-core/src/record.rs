//! The versions of a key.
//!
//! Each write has a [`Dot`]: its actor and a timestamp. A record keeps the values that no later write has replaced, and
//! a vector that covers every write that it knows, replaced or not:
//!
//! ```text
//! n1 stores red                          vector {n1: 5}          values [red (n1, 5)]
//! n1 stores blue over red                vector {n1: 6}          values [blue (n1, 6)]
//! n2 stores green without having read    vector {n2: 7}          values [green (n2, 7)]
//! merged                                 vector {n1: 6, n2: 7}   values [green (n2, 7), blue (n1, 6)]
//! merged with red                        the same: the vector covers (n1, 5), so red was replaced
//! ```
//!
//! This is the dotted version vector set of Almeida, Baquero, Gonçalves and others ("Scalable and Accurate Causality
//! Tracking for Eventually Consistent Stores", 2014), with timestamps in place of counters.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize};
use smallvec::SmallVec;

use crate::context::{CausalContext, MAX_PAIRS};
use crate::metadata::Metadata;

/// The maximum number of siblings (concurrent values) of a key. A key reaches this limit only if clients keep adding
/// values without replacing the existing ones.
pub const MAX_SIBLINGS: usize = 64;

/// The maximum total size of the siblings of a key. It keeps a record well below the 48 MiB that nodes can send each
/// other.
pub const MAX_SIBLING_BYTES: usize = 8 << 20;

/// Converts wall-clock milliseconds to a timestamp. The low 16 bits of a timestamp are a counter, which starts at 0.
pub const fn timestamp_from_millis(milliseconds: u64) -> u64 {
    milliseconds << 16
}

/// Converts a timestamp to wall-clock milliseconds.
pub const fn timestamp_to_millis(timestamp: u64) -> u64 {
    timestamp >> 16
}

/// A version-vector actor id: the identity under which an owner issues dots. An owner switches to a new actor id
/// whenever it may have forgotten one of its own writes, for example after a restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Actor(pub u64);

impl Actor {
    /// Creates an actor id for `node`. `start` distinguishes the id from the node's earlier ones.
    pub const fn new(node: u32, start: u32) -> Self {
        Self((node as u64) << 32 | start as u64)
    }
}

/// Uniquely identifies a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Dot {
    /// A timestamp higher than that of every write that the coordinator knew of. Among concurrent writes, the one with
    /// the highest dot counts as the latest.
    pub timestamp: u64,
    /// The owner that coordinated the write.
    pub actor: Actor,
}

/// A version vector: for each actor id, the timestamp up to which that actor's writes are known.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize)]
pub struct VersionVector(Pairs);

/// The entries of a version vector: one (actor id, timestamp) pair per actor, sorted by actor id.
type Pairs = SmallVec<(Actor, u64), 2>;

impl VersionVector {
    /// Whether this vector includes the write identified by `dot`.
    pub fn covers(&self, dot: Dot) -> bool {
        self.0.binary_search_by_key(&dot.actor, |(actor, _)| *actor).is_ok_and(|at| self.0[at].1 >= dot.timestamp)
    }

    /// Whether this vector covers every write that `other` covers.
    pub fn covers_all(&self, other: &Self) -> bool {
        other.iter().all(|(actor, timestamp)| self.covers(Dot { timestamp, actor }))
    }

    /// Merges another vector into this one.
    pub fn merge(&mut self, other: &Self) {
        self.extend(other.iter());
    }

    /// Returns the highest timestamp in the vector, or 0 if the vector is empty.
    pub fn max_timestamp(&self) -> u64 {
        self.iter().map(|(_, timestamp)| timestamp).max().unwrap_or_default()
    }

    /// Iterates over the actor ids and their timestamps, in order of actor id.
    pub fn iter(&self) -> impl Iterator<Item = (Actor, u64)> {
        self.0.iter().copied()
    }

    /// Merges `pairs` into the vector. If an actor appears more than once, its highest timestamp wins.
    fn extend(&mut self, pairs: impl IntoIterator<Item = (Actor, u64)>) {
        let sorted = self.0.len();
        for (actor, timestamp) in pairs {
            match self.0[..sorted].binary_search_by_key(&actor, |(actor, _)| *actor) {
                Ok(at) => self.0[at].1 = self.0[at].1.max(timestamp),
                Err(_) => self.0.push((actor, timestamp)),
            }
        }
        self.0.sort_unstable_by_key(|(actor, timestamp)| (*actor, Reverse(*timestamp)));
        self.0.dedup_by_key(|(actor, _)| *actor);
    }
}

impl FromIterator<(Actor, u64)> for VersionVector {
    fn from_iter<I: IntoIterator<Item = (Actor, u64)>>(pairs: I) -> Self {
        let mut vector = Self::default();
        vector.extend(pairs);
        vector
    }
}

impl<'de> Deserialize<'de> for VersionVector {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let pairs = Pairs::deserialize(deserializer)?;
        Ok(if pairs.is_sorted_by(|one, next| one.0 < next.0) { Self(pairs) } else { Self::from_iter(pairs) })
    }
}

/// A put or delete, as its coordinator executes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Write {
    /// A random id that identifies the write across retries. The node that forwards the write to an owner chooses the
    /// id.
    pub id: u64,
    /// Whether this is a retry. An owner may have stored an earlier attempt without responding.
    pub is_repeated: bool,
    /// The version-vector actor id of the coordinating owner.
    pub actor: Actor,
    /// The coordinator's current time, as a timestamp.
    pub now: u64,
    /// The versions that the client has read and now replaces.
    pub seen: CausalContext,
    /// The new value, or `None` to delete the key.
    pub value: Option<Bytes>,
    /// The content type and the expiry of the value.
    pub metadata: Metadata,
}

/// One version of a key: a value or a deletion, with the identity of the write that created it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version<V = Bytes> {
    /// Uniquely identifies this version.
    pub dot: Dot,
    /// The [`Write::id`] of the write that created this version.
    pub write: u64,
    /// The value, or `None` if the key was deleted or the value has expired.
    pub value: Option<V>,
    /// The content type and the expiry of the value.
    pub metadata: Metadata,
}

impl Version {
    /// Returns the timestamp at which this version was deleted or expired, or `None` if it still has a value.
    fn deleted_at(&self) -> Option<u64> {
        self.value.is_none().then(|| self.dot.timestamp.max(self.metadata.expires.unwrap_or(0)))
    }
}

/// An owner's copy of a key. The default value represents a key that was never written.
///
/// `V` is the type of a value. It is `&[u8]` only while a row is decoded.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record<V = Bytes> {
    vector: VersionVector,
    /// The versions that no later write has replaced, newest first.
    versions: SmallVec<Version<V>, 1>,
}

/// The error for a write to a key that already has [`MAX_SIBLINGS`] concurrent values, or whose values exceed
/// [`MAX_SIBLING_BYTES`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TooManySiblings;

impl Record<&[u8]> {
    /// Converts the borrowed values into slices of `encoded`, without copying them.
    ///
    /// # Panics
    /// When the record was not decoded from `encoded`.
    pub fn into_slices_of(self, encoded: &Bytes) -> Record {
        let share = |Version { dot, write, value, metadata }| Version {
            dot,
            write,
            value: Option::map(value, |value| encoded.slice_ref(value)),
            metadata,
        };
        Record { vector: self.vector, versions: self.versions.into_iter().map(share).collect() }
    }
}

impl Record {
    /// Returns the version vector, which covers every write that this record has seen.
    pub fn version_vector(&self) -> &VersionVector {
        &self.vector
    }

    /// Returns the versions that no later write has replaced, newest first. If there are several, they were written
    /// concurrently.
    pub fn versions(&self) -> &[Version] {
        &self.versions
    }

    /// Returns the approximate size of the record in bytes.
    pub fn size(&self) -> usize {
        let values = self.versions.iter().map(|version| 32 + version.value.as_ref().map_or(0, Bytes::len));
        16 * self.vector.0.len() + values.sum::<usize>()
    }

    /// Merges another copy into this one. A version that only one copy has is kept, unless the other copy's vector
    /// covers it, which means that it was replaced there.
    pub fn merge(&mut self, other: &Self) {
        self.versions
            .retain(|own| !other.vector.covers(own.dot) || other.versions.iter().any(|their| their.dot == own.dot));
        let new = other.versions.iter().filter(|version| !self.vector.covers(version.dot));
        self.versions.extend(new.cloned());
        self.vector.merge(&other.vector);
        self.sort_and_dedup_versions();
    }

    /// Whether one of the record's versions was created by the write with the id `write`.
    pub(crate) fn has_write(&self, write: u64) -> bool {
        self.versions.iter().any(|version| version.write == write)
    }

    /// Adds `write` as a new version, and removes the versions that the writing client had already read.
    ///
    /// # Errors
    /// If the versions that the writer has not seen are too many or too large. Nothing changes then.
    pub fn apply_write(&mut self, write: Write) -> Result<Dot, TooManySiblings> {
        let Write { id, actor, now, seen, value, metadata, .. } = write;
        let mut kept = self.versions.clone();
        kept.retain(|version| !seen.covers(version.dot));
        if !is_within_sibling_limits(&kept) {
            // Drop tombstones and expired values. Readers never see them, so they must not make a write exceed the
            // sibling limits.
            kept.retain(|version| version.value.is_some() && version.metadata.expires.is_none_or(|end| end >= now));
        }
        if !is_within_sibling_limits(&kept) {
            return Err(TooManySiblings);
        }
        self.versions = kept;
        // Merge the client's context, because the client may have read writes that this owner has not seen. Skip the
        // merge if the vector would grow too long, since clients can invent actor ids. In that case, versions that the
        // client read elsewhere reappear as siblings.
        if let CausalContext::Through(seen) = &seen
            && self.vector.0.len() + seen.0.len() <= MAX_PAIRS
        {
            self.vector.merge(seen);
        }
        let dot = Dot { timestamp: now.max(self.vector.max_timestamp().saturating_add(1)), actor };
        self.vector.extend([(actor, dot.timestamp)]);
        self.versions.push(Version { dot, write: id, value, metadata });
        self.sort_and_dedup_versions();
        Ok(dot)
    }

    /// Returns the newest version that has a value, which is the one that a read shows. A newer deletion does not hide
    /// it, because the client that deleted the key had not seen this value.
    pub fn newest_live_version(&self) -> Option<&Version> {
        self.versions.iter().find(|version| version.value.is_some())
    }

    /// Whether any version has a value, so that a read would find the key.
    pub fn has_live_value(&self) -> bool {
        self.newest_live_version().is_some()
    }

    /// Returns the timestamp since which the key has been deleted, or `None` if any version still has a value.
    pub fn deleted_at(&self) -> Option<u64> {
        self.versions
            .iter()
            .try_fold(self.vector.max_timestamp(), |last, version| Some(last.max(version.deleted_at()?)))
    }

    /// Returns the earliest expiry timestamp among the record's values.
    pub fn next_expiry(&self) -> Option<u64> {
        let values = self.versions.iter().filter(|version| version.value.is_some());
        values.filter_map(|version| version.metadata.expires).min()
    }

    /// Turns the values that expired before `now` into deletions. Each version keeps its id (its dot). So the record's
    /// anti-entropy digest does not change, and an expiry cannot override a concurrent write that renewed the value.
    pub fn expire_values(&mut self, now: u64) {
        for version in &mut self.versions {
            if version.metadata.expires.is_some_and(|expires| expires < now) {
                version.value = None;
                version.metadata.content_type = None;
            }
        }
    }

    /// Whether merging this record could resurrect a deleted value. Tombstones older than the garbage collection
    /// horizon may have been removed. So if the horizon has advanced from `then` to `horizon`, any value older than
    /// `horizon` may be one whose tombstone is gone.
    pub fn may_resurrect_deleted_value(&self, then: u64, horizon: u64) -> bool {
        let is_old = |version: &Version| version.value.is_some() && version.dot.timestamp < horizon;
        then < horizon && self.versions.iter().any(is_old)
    }

    /// Removes tombstones older than `horizon`, so that a deleted key counts as never written.
    pub fn remove_old_tombstones(&mut self, horizon: u64) {
        let is_old = |version: &Version| version.deleted_at().is_some_and(|deleted| deleted < horizon);
        if self.has_live_value() {
            self.versions.retain(|version| !is_old(version));
        }
        if self.deleted_at().is_some_and(|deleted| deleted < horizon) {
            *self = Self::default();
        }
    }

    /// Sorts the versions, latest first, and keeps only the latest version of each write. Duplicates arise when two
    /// owners both apply the same write, which is possible if its consistency level is below a quorum.
    fn sort_and_dedup_versions(&mut self) {
        if self.versions.len() > 1 {
            self.versions.sort_by_key(|version| Reverse(version.dot));
            let mut writes = BTreeSet::new();
            self.versions.retain(|version| writes.insert(version.write));
        }
    }
}

/// Whether `versions` are few and small enough that another sibling may be added.
fn is_within_sibling_limits(versions: &[Version]) -> bool {
    let bytes: usize = versions.iter().filter_map(|version| version.value.as_ref()).map(Bytes::len).sum();
    versions.len() < MAX_SIBLINGS && bytes <= MAX_SIBLING_BYTES
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A simple and slow copy. It lists all writes that it knows, and those that were replaced.
    #[derive(Debug, Clone, Default, PartialEq)]
    struct Model {
        known: BTreeSet<Dot>,
        replaced: BTreeSet<Dot>,
    }

    #[derive(Debug, Clone)]
    enum Event {
        /// A write at one copy. The writer has read at the same copy, at another one, or nowhere.
        Write { at: usize, seen: Option<usize>, blind: bool },
        /// One copy is merged into another.
        Merge { from: usize, to: usize },
    }

    const COPIES: usize = 4;

    fn write(id: u64, actor: u64, seen: Option<VersionVector>) -> Write {
        let seen = seen.map_or(CausalContext::All, CausalContext::Through);
        Write { id, is_repeated: false, actor: Actor(actor), now: 0, seen, value: None, metadata: Default::default() }
    }

    fn event() -> impl Strategy<Value = Event> {
        prop_oneof![
            (0..COPIES, prop::option::of(0..COPIES), any::<bool>()).prop_map(|(at, seen, blind)| Event::Write {
                at,
                seen,
                blind
            }),
            (0..COPIES, 0..COPIES).prop_map(|(from, to)| Event::Merge { from, to }),
        ]
    }

    proptest! {
        #[test]
        fn a_record_keeps_what_no_writer_has_replaced(events in prop::collection::vec(event(), 1..60)) {
            let mut copies = vec![(Record::default(), Model::default()); COPIES];
            for (id, event) in (0..).zip(events) {
                match event {
                    Event::Write { at, seen, blind } => {
                        let context = match (blind, seen) {
                            (true, _) => None,
                            (false, None) => Some(VersionVector::default()),
                            // The client has read at another copy. The owner has merged a majority before it writes.
                            (false, Some(other)) => {
                                let (record, model) = copies[other].clone();
                                copies[at].0.merge(&record);
                                copies[at].1.known.extend(&model.known);
                                copies[at].1.replaced.extend(&model.replaced);
                                Some(record.version_vector().clone())
                            }
                        };
                        let (record, model) = &mut copies[at];
                        let replaced: Vec<Dot> = match &context {
                            None => model.known.iter().copied().collect(),
                            Some(seen) => model.known.iter().copied().filter(|dot| seen.covers(*dot)).collect(),
                        };
                        let Ok(dot) = record.apply_write(write(id, at as u64, context)) else { continue };
                        prop_assert!(model.known.iter().all(|known| *known < dot));
                        model.replaced.extend(replaced);
                        model.known.insert(dot);
                    }
                    Event::Merge { from, to } => {
                        let (record, model) = copies[from].clone();
                        copies[to].0.merge(&record);
                        copies[to].1.known.extend(&model.known);
                        copies[to].1.replaced.extend(&model.replaced);
                        let mut again = copies[to].0.clone();
                        again.merge(&record);
                        prop_assert_eq!(&again, &copies[to].0);
                    }
                }
                for (record, model) in &copies {
                    let live = model.known.iter().rev().filter(|dot| !model.replaced.contains(dot)).copied();
                    let kept: Vec<Dot> = record.versions().iter().map(|version| version.dot).collect();
                    prop_assert_eq!(kept, live.collect::<Vec<_>>());
                }
            }
        }
    }

    #[test]
    fn writers_that_never_read_are_refused_at_last() {
        let mut record = Record::default();
        let none = Some(VersionVector::default());
        let metadata = Metadata { expires: Some(1_000), ..Metadata::default() };
        for id in 0..MAX_SIBLINGS as u64 {
            let value = Some(Bytes::new());
            record.apply_write(Write { value, metadata: metadata.clone(), ..write(id, 1, none.clone()) }).unwrap();
        }
        assert_eq!(record.apply_write(write(1000, 1, none.clone())), Err(TooManySiblings));
        assert_eq!(record.versions().len(), MAX_SIBLINGS);
        let after_expiry = Write { now: 1_001, ..write(1000, 1, none) };
        record.clone().apply_write(after_expiry).unwrap();
        record.apply_write(write(1000, 1, None)).unwrap();
        assert_eq!(record.versions().len(), 1);
        let value = Some(Bytes::from(vec![0u8; MAX_SIBLING_BYTES + 1]));
        let long = Write { value, ..write(1001, 1, Some(VersionVector::default())) };
        record.apply_write(long.clone()).unwrap();
        assert_eq!(record.apply_write(long), Err(TooManySiblings));
    }

    #[test]
    fn a_delete_hides_no_value_that_it_has_not_seen() {
        let none = Some(VersionVector::default());
        let value = Some(Bytes::from_static(b"red"));
        let mut record = Record::default();
        record.apply_write(Write { value, ..write(1, 1, none.clone()) }).unwrap();
        record.apply_write(write(2, 2, none)).unwrap();
        assert_eq!(record.newest_live_version().map(|version| version.write), Some(1));
        record.remove_old_tombstones(u64::MAX);
        assert_eq!(record.versions().iter().map(|version| version.write).collect::<Vec<_>>(), [1]);
    }

    #[test]
    fn an_expired_value_is_a_delete() {
        let put = |id, expires| {
            let metadata = Metadata { content_type: None, expires };
            Write { value: Some("red".into()), metadata, ..write(id, id, Some(VersionVector::default())) }
        };
        let mut record = Record::default();
        record.apply_write(put(1, Some(200))).unwrap();
        record.apply_write(put(2, Some(100))).unwrap();
        let mut refreshed = record.clone();
        refreshed.apply_write(put(3, None)).unwrap();
        record.expire_values(101);
        assert_eq!(record.newest_live_version().map(|version| version.write), Some(1));
        record.remove_old_tombstones(150);
        assert_eq!((record.versions().len(), record.next_expiry()), (1, Some(200)));
        record.expire_values(201);
        refreshed.merge(&record);
        assert!(refreshed.has_live_value());
        record.remove_old_tombstones(200);
        assert_eq!(record.deleted_at(), Some(200));
        record.remove_old_tombstones(201);
        assert_eq!(record, Record::default());
    }

    #[test]
    fn only_old_values_may_have_been_deleted_meanwhile() {
        let mut record = Record::default();
        record.apply_write(Write { now: 10, value: Some(Bytes::from_static(b"red")), ..write(1, 1, None) }).unwrap();
        let may_be_deleted =
            [(5, 5), (5, 10), (5, 11), (11, 11)].map(|(then, now)| record.may_resurrect_deleted_value(then, now));
        assert_eq!(may_be_deleted, [false, false, true, false]);
        record.apply_write(write(2, 1, None)).unwrap();
        assert!(!record.may_resurrect_deleted_value(5, 20), "a tombstone brings nothing back");
    }

    #[test]
    fn two_versions_of_one_write_count_once() {
        let mut one = Record::default();
        let mut other = Record::default();
        one.apply_write(write(7, 1, None)).unwrap();
        other.apply_write(write(7, 2, None)).unwrap();
        one.merge(&other);
        assert_eq!(one.versions(), other.versions());
    }
}
