//! Kept versions: the last changes of each key under chosen prefixes, which outlast the history.
//!
//! ```text
//! rule   flags/ keeps 3
//! list   flags/dark:  put 18, put 4711, delete 9002      it has been trimmed, because the key was created at 12
//! ```
//!
//! - Only a value without a lease starts a list, so locks, registrations and counters with a TTL get none.
//! - A list has no gaps. From its oldest change on it has every change of its key, including expiries.
//! - What happened before the oldest change is unknown, which is never the same as absent.
//! - A key has a list only while a rule covers it.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Keys;
use super::kv::keys::KeySet;

/// How many changes are kept of each key under each prefix.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct KeepRules(pub BTreeMap<Bytes, u32>);

impl KeepRules {
    /// Returns how many changes of `key` are kept, or `None` if no rule covers it. The longest prefix counts.
    pub(crate) fn find_limit(&self, key: &[u8]) -> Option<usize> {
        self.0.iter().rfind(|(prefix, _)| key.starts_with(prefix)).map(|(_, versions)| *versions as usize)
    }

    /// Returns whether the rules cover all of `keys`.
    pub(crate) fn covers(&self, keys: &Keys) -> bool {
        let prefixes = Vec::from_iter(self.0.keys().cloned().map(Keys::Prefix));
        KeySet::union_of(&prefixes).intersect(keys) == KeySet::union_of([keys])
    }

    /// Returns the rules that cover any of `keys`.
    pub fn overlapping(&self, keys: &KeySet) -> impl Iterator<Item = (&Bytes, &u32)> {
        self.0.iter().filter(|(prefix, _)| !keys.clone().intersect(&Keys::Prefix(Bytes::clone(prefix))).is_empty())
    }
}

/// The kept changes of one key, without their values and messages.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptList {
    /// The revision that had created the key when the list began. Any change from there on that the list lacks has been
    /// trimmed, or was made before the list began.
    pub(crate) created: u64,
    /// When the list began, in seconds since 1970, or 0. A change without a time was made before that.
    pub(crate) began: u64,
    /// The changes, oldest first.
    pub(crate) changes: Vec<KeptChange>,
}

/// One change in a [`KeptList`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeptChange {
    pub(crate) revision: u64,
    /// In seconds since 1970, or 0 if it is unknown.
    pub(crate) time: u64,
    /// Empty if it is unknown.
    pub(crate) author: Arc<str>,
    pub(crate) is_delete: bool,
    pub(crate) has_message: bool,
}

/// A [`KeptList`] as its row stores it. Each write of the key rewrites that row, so it should be small.
#[derive(Serialize, Deserialize)]
pub(crate) struct KeptListRow<S> {
    created: u64,
    began: u64,
    steps: Vec<KeptStep<S>>,
}

/// A [`KeptChange`], relative to the change before it.
#[derive(Serialize, Deserialize)]
struct KeptStep<S> {
    revisions: u64,
    seconds: i64,
    /// `None` if the author is the same.
    author: Option<S>,
    is_delete: bool,
    has_message: bool,
}

impl KeptList {
    pub(crate) fn parse(row: &[u8]) -> Option<Self> {
        let KeptListRow::<&str> { created, began, steps } = postcard::from_bytes(row).ok()?;
        // The applier adds one more.
        let mut changes = Vec::with_capacity(steps.len() + 1);
        let none = KeptChange::default();
        for KeptStep { revisions, seconds, author, is_delete, has_message } in steps {
            let before = changes.last().unwrap_or(&none);
            changes.push(KeptChange {
                revision: before.revision.wrapping_add(revisions),
                time: before.time.wrapping_add_signed(seconds),
                author: author.map_or_else(|| before.author.clone(), Arc::from),
                is_delete,
                has_message,
            });
        }
        Some(Self { created, began, changes })
    }

    pub(crate) fn to_row(&self) -> KeptListRow<&str> {
        let mut before = (0, 0, "");
        let steps = self.changes.iter().map(|change| {
            let (revision, time, author) =
                std::mem::replace(&mut before, (change.revision, change.time, &change.author));
            KeptStep {
                revisions: change.revision.wrapping_sub(revision),
                seconds: change.time.wrapping_sub(time).cast_signed(),
                author: Some(&*change.author).filter(|own| *own != author),
                is_delete: change.is_delete,
                has_message: change.has_message,
            }
        });
        KeptListRow { created: self.created, began: self.began, steps: steps.collect() }
    }

    /// Returns the index of the change at `revision`.
    pub(crate) fn position(&self, revision: u64) -> Option<usize> {
        self.changes.binary_search_by_key(&revision, |change| change.revision).ok()
    }

    /// Returns whether `revision` may have changed the key, although the list lacks that change.
    pub(crate) fn may_lack(&self, revision: u64) -> bool {
        self.created <= revision && self.changes.first().is_none_or(|oldest| revision < oldest.revision)
    }
}
