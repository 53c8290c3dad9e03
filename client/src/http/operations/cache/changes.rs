//! Notifications of a cache's changes.

use futures_util::Stream;
use futures_util::stream::unfold;

use super::{Cache, CacheError, Snapshot};
use crate::api::Key;

/// A subscription to the changes of a [`Cache`]. The cache keeps running while the subscription exists.
///
/// There is no queue. Each notification lists the keys that have changed since the previous notification. So a slow
/// consumer never delays the cache, holds only one snapshot, and gets several revisions merged into one notification. A
/// key that is created and deleted between two notifications is not reported. To see every single event, use
/// [`Client::watch`](crate::Client::watch).
///
/// ```no_run
/// # use muster_client::http::{Cache, Change};
/// # async fn example(cache: Cache) {
/// let mut changes = cache.changes();
/// loop {
///     match changes.next().await {
///         Change::Keys { keys, snapshot } => println!("{keys:?} changed up to revision {}", snapshot.revision()),
///         Change::ClusterReplaced { snapshot, .. } => println!("starting over with {} keys", snapshot.len()),
///         Change::Failed(error) => println!("the cache is stale: {error}"),
///     }
/// }
/// # }
/// ```
#[derive(Debug)]
pub struct Changes {
    cache: Cache,
    /// The snapshot of the last notification, against which the next changes are computed.
    reported: Option<Snapshot>,
    reported_error: Option<CacheError>,
}

/// A notification from [`Changes`].
#[derive(Debug, Clone)]
pub enum Change {
    /// Keys were created, written or deleted. The first notification lists all keys, even if there are none.
    Keys {
        /// The changed keys, in order. A key that is missing from `snapshot` was deleted.
        keys: Vec<Key>,
        /// The contents after the change.
        snapshot: Snapshot,
    },
    /// The contents now come from another cluster, for example after a restore. Keys that are missing from the new
    /// cluster were lost, not deleted by a client. The revisions of the two snapshots are unrelated.
    ClusterReplaced {
        /// The contents as of the previous notification.
        previous: Snapshot,
        /// The contents from the new cluster.
        snapshot: Snapshot,
    },
    /// The cache has stopped updating because of an error that an operator must fix. Notifications resume once the
    /// error is fixed.
    Failed(CacheError),
}

impl Changes {
    pub(super) fn new(cache: Cache) -> Self {
        Self { cache, reported: None, reported_error: None }
    }

    /// Waits for the next notification. Cancel-safe.
    #[allow(clippy::should_implement_trait, reason = "an asynchronous method cannot implement it")]
    pub async fn next(&mut self) -> Change {
        let mut updates = self.cache.state.subscribe();
        loop {
            // Compare the snapshots without holding the state's lock, which would block the task that updates the
            // cache.
            if let Some(change) = self.take_unreported_change().or_else(|| self.take_new_error()) {
                return change;
            }
            // The channel cannot close, because `self.cache` holds a sender.
            let _: Result<_, _> = updates.changed().await;
        }
    }

    /// Turns the subscription into a stream, which never ends.
    pub fn into_stream(self) -> impl Stream<Item = Change> + Send {
        unfold(self, async |mut changes| Some((changes.next().await, changes)))
    }

    fn take_unreported_change(&mut self) -> Option<Change> {
        let snapshot = self.cache.snapshot()?;
        let Some(previous) = self.reported.replace(snapshot.clone()) else {
            return Some(Change::Keys { keys: snapshot.iter().map(|entry| entry.key.clone()).collect(), snapshot });
        };
        if snapshot.is_from_newer_cluster_than(&previous) {
            return Some(Change::ClusterReplaced { previous, snapshot });
        }
        let keys: Vec<Key> = snapshot.keys_changed_since(&previous).collect();
        if keys.is_empty() { None } else { Some(Change::Keys { keys, snapshot }) }
    }

    fn take_new_error(&mut self) -> Option<Change> {
        let error = self.cache.error();
        if error == self.reported_error {
            return None;
        }
        self.reported_error.clone_from(&error);
        error.map(Change::Failed)
    }
}
