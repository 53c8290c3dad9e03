//! The contents of a cache at one revision.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use uuid::Uuid;

use crate::api::Key;
use crate::api::kv::Item;
use crate::api::watch::{Event, EventKind};
use crate::http::operations::list::entry_from_item;
use crate::http::operations::read::{Entry, ReadInfo};

/// The keys of a [`Cache`](super::Cache) at one revision.
///
/// A snapshot never changes. Taking or cloning it is cheap, because it shares its unchanged parts with later snapshots.
/// The field [`Entry::read`] of its entries is empty.
#[derive(Clone)]
pub struct Snapshot {
    entries: OrdMap<Bytes, Arc<Entry>>,
    pub(super) revision: u64,
    pub(super) cluster_id: Option<Uuid>,
    pub(super) is_stale: bool,
}

impl Snapshot {
    /// Returns the entry of a key, or `None` if the key was absent. `key` is the whole key, including the prefix.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<&Entry> {
        self.entries.get(key.as_ref()).map(Arc::as_ref)
    }

    /// Returns the entries in byte order of their keys.
    pub fn iter(&self) -> impl Iterator<Item = &Entry> {
        self.entries.values().map(Arc::as_ref)
    }

    /// Returns the number of keys.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns whether the store had no key with the prefix.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the revision at which the store had exactly these keys under the prefix.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the id of the cluster that the revision belongs to. It is `None` if no response has named the cluster.
    pub fn cluster_id(&self) -> Option<Uuid> {
        self.cluster_id
    }

    /// Returns whether the snapshot may be out of date. That is the case if it was loaded from the cache file, if the
    /// cache was reloading its keys, or if the cache's [age](super::Cache::age) was above ten seconds.
    pub fn is_stale(&self) -> bool {
        self.is_stale
    }

    /// Creates a snapshot without keys, for the caller to fill before it is published.
    pub(super) fn new(cluster_id: Option<Uuid>, revision: u64) -> Self {
        Self { entries: OrdMap::new(), revision, cluster_id, is_stale: false }
    }

    pub(super) fn insert(&mut self, item: Item) {
        self.entries.insert(item.key.clone().into(), Arc::new(entry_from_item(item, ReadInfo::default())));
    }

    pub(super) fn apply_event(&mut self, event: Event) {
        match event.kind {
            EventKind::Put => self.insert(event.item),
            EventKind::Delete => {
                self.entries.remove(event.item.key.as_bytes());
            }
        }
    }

    /// Returns the keys that were created, written or deleted since `earlier`, in order. It skips the parts that both
    /// snapshots share.
    pub(super) fn keys_changed_since(&self, earlier: &Self) -> impl Iterator<Item = Key> {
        earlier.entries.diff(&self.entries).map(|difference| match difference {
            DiffItem::Add(key, _) | DiffItem::Remove(key, _) | DiffItem::Update { new: (key, _), .. } => {
                Key::from(key.clone())
            }
        })
    }

    /// Returns whether this snapshot comes from a cluster that has replaced the cluster of `earlier`.
    pub(super) fn is_from_newer_cluster_than(&self, earlier: &Self) -> bool {
        earlier.cluster_id.zip(self.cluster_id).is_some_and(|(old, new)| old != new)
    }
}

/// Omits the entries, because they may be numerous and may contain secrets.
impl fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Snapshot")
            .field("len", &self.len())
            .field("revision", &self.revision)
            .field("cluster_id", &self.cluster_id)
            .field("is_stale", &self.is_stale)
            .finish()
    }
}
