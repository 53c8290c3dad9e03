//! Notifications of a cache's changes.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::stream::{BoxStream, unfold};
use futures_util::{Stream, StreamExt};

use super::{Cache, CacheError, Snapshot};
use crate::api::Key;

/// A [`Stream`] of the changes of a [`Cache`], which never ends. The cache keeps running while the stream exists.
///
/// There is no queue. Each notification lists the keys that have changed since the previous notification. So a slow
/// consumer never delays the cache, holds only one snapshot, and gets several revisions merged into one notification. A
/// key that is created and deleted between two notifications is not reported. To see every single event, use
/// [`Client::watch_prefix`](crate::Client::watch_prefix).
///
/// ```no_run
/// # use muster_client::{Cache, Change};
/// # async fn example(cache: Cache) {
/// use futures_util::StreamExt;
///
/// let mut changes = cache.changes();
/// while let Some(change) = changes.next().await {
///     match change {
///         Change::Keys { keys, snapshot } => println!("{keys:?} changed up to revision {}", snapshot.revision()),
///         Change::ClusterReplaced { snapshot, .. } => println!("starting over with {} keys", snapshot.len()),
///         Change::Failed(error) => println!("the cache is stale: {error}"),
///     }
/// }
/// # }
/// ```
#[must_use = "changes arrive only while it is polled"]
pub struct Changes(BoxStream<'static, Change>);

struct Subscription {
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
        let subscription = Subscription { cache, reported: None, reported_error: None };
        Self(unfold(subscription, async |mut it| Some((it.next_change().await, it))).boxed())
    }
}

impl Stream for Changes {
    type Item = Change;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Change>> {
        self.0.poll_next_unpin(cx)
    }
}

impl std::fmt::Debug for Changes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Changes").finish_non_exhaustive()
    }
}

impl Subscription {
    async fn next_change(&mut self) -> Change {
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
