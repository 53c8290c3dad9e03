//! Tracks the number of keys. A node counts them once after it starts or installs a snapshot, and then adjusts the
//! count as writes are applied.

use std::sync::OnceLock;
use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::Relaxed;

use super::rows::{self, KEY};
use super::{State, StateError};
use crate::model::Keys;

/// The number of keys in one generation.
#[derive(Debug, Default)]
pub(super) struct KeyCount {
    /// The number of keys when the generation was opened, or `None` if counting failed.
    initial: OnceLock<Option<i64>>,
    /// The number of keys created since then, minus the number deleted.
    added: AtomicI64,
}

impl KeyCount {
    pub(super) fn add(&self, keys: i64) {
        self.added.fetch_add(keys, Relaxed);
    }
}

impl State {
    /// Returns the number of keys, or `None` until [`Self::count_keys`] has succeeded.
    pub fn key_count(&self) -> Option<u64> {
        let count = &self.current_generation().key_count;
        let initial = (*count.initial.get()?)?;
        (initial + count.added.load(Relaxed)).try_into().ok()
    }

    /// Counts the keys, at most once per generation. Blocks until the count is complete or `is_closing` returns true.
    pub fn count_keys(&self, is_closing: impl Fn() -> bool) -> Result<(), StateError> {
        if self.current_generation().key_count.initial.get().is_some() {
            return Ok(());
        }
        // Hold the applier's lock, so that the snapshot and the `added` counter reflect the same writes.
        let applier = self.lock_applier()?;
        let generation = self.current_generation();
        let snapshot = generation.engine()?.snapshot();
        let added = generation.key_count.added.load(Relaxed);
        drop(applier);

        let mut keys =
            snapshot.scan_range(&rows::row_name_range(&[KEY], &Keys::ALL, None)).take_while(|_| !is_closing());
        let counted = keys.try_fold(0, |count, row| row.map(|_| count + 1));
        generation.key_count.initial.get_or_init(|| counted.as_ref().ok().map(|count| count - added));
        counted.map(drop)
    }
}
