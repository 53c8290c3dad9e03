//! The number of keys. A node counts them once after its start or a snapshot, and the applier reports each change.

use std::sync::OnceLock;
use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::Relaxed;

use super::rows::{self, KEY};
use super::{State, StateError};
use crate::model::Keys;

/// The keys of one engine.
#[derive(Debug, Default)]
pub(super) struct KeyCount {
    /// The keys that it had when it was opened. `None`: the count has failed.
    initial: OnceLock<Option<i64>>,
    /// The keys that were created since, less those that were deleted.
    added: AtomicI64,
}

impl KeyCount {
    pub(super) fn add(&self, keys: i64) {
        self.added.fetch_add(keys, Relaxed);
    }
}

impl State {
    /// The number of keys; `None` before [`Self::count_keys`] has succeeded.
    pub fn keys(&self) -> Option<u64> {
        let count = &self.generation().key_count;
        let initial = (*count.initial.get()?)?;
        (initial + count.added.load(Relaxed)).try_into().ok()
    }

    /// Counts the keys, unless it has tried that before. Blocks, until it is done or `is_closing`.
    pub fn count_keys(&self, is_closing: impl Fn() -> bool) -> Result<(), StateError> {
        if self.generation().key_count.initial.get().is_some() {
            return Ok(());
        }
        // No batch comes between the snapshot and the counter.
        let applier = self.applier()?;
        let generation = self.generation();
        let snapshot = generation.engine()?.snapshot();
        let added = generation.key_count.added.load(Relaxed);
        drop(applier);

        let mut keys = snapshot.within(&rows::range(&[KEY], &Keys::ALL, None)).take_while(|_| !is_closing());
        let counted = keys.try_fold(0, |count, row| row.map(|_| count + 1));
        generation.key_count.initial.get_or_init(|| counted.as_ref().ok().map(|count| count - added));
        counted.map(drop)
    }
}
