//! A local copy of the keys with a prefix, which a watch keeps current.
//!
//! ```text
//! cluster ── list, watch ──> feeder ──> CacheState ──> Cache, Changes
//!                                           ▲ │
//!                                      load │ ▼ save
//!                                           file
//! ```
//!
//! - A snapshot has exactly the keys that the cluster had at one revision, so it never shows half of a transaction.
//! - Within one cluster, the revision never decreases.
//! - There is no snapshot until the keys have been loaded, and a partial listing is never published.
//! - The feeder never waits for the application or for the file.

mod changes;
mod feeder;
mod file;
mod snapshot;

use std::future::IntoFuture;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio::task::JoinSet;
use uuid::Uuid;

pub use self::changes::{Change, Changes};
use self::feeder::CacheFeeder;
use self::file::CacheFile;
pub use self::snapshot::Snapshot;
use crate::api::Key;
use crate::http::client::Client;
use crate::http::clock::ClockReading;
use crate::http::error::Error;
use crate::http::routing::pin::check_same_cluster;

/// Snapshots are marked as stale if the cluster has not confirmed for this long that the cache is current. A healthy
/// cache gets a confirmation at least twice as often.
const STALE_AFTER: Duration = Duration::from_secs(10);

/// The options of a cache; await it to start the cache. See [`Client::cache`].
#[derive(Debug, Clone)]
#[must_use = "the cache does not start until it is awaited"]
pub struct CacheBuilder {
    client: Client,
    prefix: Key,
    file: Option<PathBuf>,
}

/// An in-memory copy of the keys with a prefix. See [`Client::cache`].
///
/// Cloning is cheap. The cache stops when its last clone and its last [`Changes`] are dropped.
#[derive(Debug, Clone)]
pub struct Cache {
    client: Client,
    state: watch::Sender<CacheState>,
    /// The background tasks that update the cache and save its file. Dropping the set aborts them.
    _tasks: Arc<JoinSet<()>>,
}

/// An error that stops a cache from updating until an operator fixes it. The cache keeps its contents and keeps
/// retrying.
///
/// An outage is not an error. It shows in [`Cache::age`] and [`Snapshot::is_stale`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CacheError {
    /// A request failed, for example because the user may not read the prefix.
    #[error(transparent)]
    Request(#[from] Error),
    /// The cluster was replaced, and the new cluster has no keys under the prefix. This usually means that data was
    /// lost. The cache switches to the new cluster as soon as a key with the prefix is written there.
    #[error(
        "the cluster was replaced by one that has no keys with this prefix; the cache keeps its old contents until \
         such a key is written or restored"
    )]
    #[non_exhaustive]
    EmptyCluster {
        /// The id of the new cluster.
        id: Option<Uuid>,
    },
    /// The cluster has the same id but has lost writes that the cache has seen, for example because all its disks were
    /// reset to an older copy.
    #[error(
        "the cluster is at revision {found}, but the cache has seen revision {cached}; to accept the loss of those \
         writes, start the cache again without its file"
    )]
    #[non_exhaustive]
    RolledBack {
        /// The revision of the cache.
        cached: u64,
        /// The latest revision of the cluster.
        found: u64,
    },
}

/// The state that the background task publishes to the readers of the cache.
#[derive(Debug, Default)]
struct CacheState {
    /// The cached keys. This snapshot's `is_stale` flag is set only while no watch is running. `current_snapshot` also
    /// sets the flag on its copy if the cache is too old.
    snapshot: Option<Snapshot>,
    confirmed: Option<StalenessBound>,
    has_listed: bool,
    error: Option<CacheError>,
}

/// A bound on the cache's staleness: at the time `at`, the cache was at most `lag` behind the cluster.
#[derive(Debug, Clone, Copy)]
struct StalenessBound {
    at: ClockReading,
    lag: Duration,
}

impl Client {
    /// Keeps a copy of the keys that start with `prefix` in memory, or of all keys if it is empty.
    ///
    /// Awaiting the result starts the cache without waiting for the cluster. Use [`Cache::ready`] to wait for the keys.
    ///
    /// ```no_run
    /// # async fn example(client: muster_client::Client) -> Result<(), muster_client::CacheError> {
    /// let cache = client.cache("config/").await;
    /// let config = cache.ready().await?;
    /// if let Some(mode) = config.get("config/mode") {
    ///     println!("the mode at revision {} is {:?}", config.revision(), mode.value);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn cache(&self, prefix: impl Into<Key>) -> CacheBuilder {
        CacheBuilder { client: self.for_background_task(), prefix: prefix.into(), file: None }
    }
}

impl CacheBuilder {
    /// Saves the cached keys to this file, and loads them at the next start, even if the cluster is down. The loaded
    /// keys are [stale](Snapshot::is_stale) until the first listing.
    ///
    /// The directory must exist. The file is readable only by its owner, and is replaced atomically, at most once a
    /// second. If it is not a cache file of this prefix, the cache logs a warning, leaves it alone and saves nothing.
    /// Before the cache saves the keys of an unrelated cluster, it copies the file to `NAME.CLUSTER`.
    pub fn file(self, path: impl Into<PathBuf>) -> Self {
        Self { file: Some(path.into()), ..self }
    }

    async fn start(self) -> Cache {
        let Self { client, prefix, file } = self;
        let state = watch::Sender::new(CacheState::default());
        let mut tasks = JoinSet::new();
        if let Some(file) = file.map(|path| CacheFile { path, prefix: prefix.clone() })
            && let Some(loaded) = file.load().await
        {
            state.send_replace(loaded);
            tasks.spawn(file.save_on_changes(client.clone(), state.subscribe()));
        }
        tasks.spawn(CacheFeeder { client: client.clone(), prefix, state: state.clone() }.run());
        Cache { client, state, _tasks: Arc::new(tasks) }
    }
}

impl IntoFuture for CacheBuilder {
    type Output = Cache;
    type IntoFuture = BoxFuture<'static, Cache>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.start())
    }
}

impl Cache {
    /// Waits for the first complete listing, and returns the current contents. There is no timeout, and keys that were
    /// loaded from the cache file do not end the wait. Cancel-safe.
    ///
    /// # Errors
    /// A [`CacheError`] if listing the keys fails with an error that an operator must fix.
    pub async fn ready(&self) -> Result<Snapshot, CacheError> {
        wait_for_state(&mut self.state.subscribe(), |state| match state.current_snapshot() {
            Some(snapshot) if state.has_listed => Some(Ok(snapshot)),
            _ => state.error.clone().map(Err),
        })
        .await
    }

    /// Returns the current contents without waiting or copying them. Returns `None` until the keys have been loaded.
    pub fn snapshot(&self) -> Option<Snapshot> {
        self.state.borrow().current_snapshot()
    }

    /// Returns the time since the cluster last confirmed that the cache is current. The cache contains every write that
    /// was acknowledged before that confirmation. The age is normally below five seconds, and is `None` until the keys
    /// have been loaded.
    pub fn age(&self) -> Option<Duration> {
        self.state.borrow().age()
    }

    /// Returns the error that stops the cache from updating, if an operator must fix it.
    pub fn error(&self) -> Option<CacheError> {
        self.state.borrow().error.clone()
    }

    /// Waits until the cache has reached `revision`, such as the revision of a write, and returns the contents. If that
    /// revision changed no key under the prefix, this can take a second. Cancel-safe.
    ///
    /// # Errors
    /// - [`Error::ClusterReplaced`] if the cluster is replaced meanwhile, because the revision means nothing in the new
    ///   cluster.
    /// - Any other [`CacheError`] if the cache has stopped updating because of an error that an operator must fix.
    pub async fn wait_for(&self, revision: u64) -> Result<Snapshot, CacheError> {
        let mut cluster = self.client.cluster_id();
        wait_for_state(&mut self.state.subscribe(), |state| {
            if let Err(replaced) = self.client.check_cluster_not_replaced(&mut cluster) {
                return Some(Err(replaced.into()));
            }
            match &state.snapshot {
                Some(snapshot) if !snapshot.is_stale && check_same_cluster(snapshot.cluster_id, cluster).is_ok() => {
                    if snapshot.revision >= revision {
                        state.current_snapshot().map(Ok)
                    } else {
                        None
                    }
                }
                _ => state.error.clone().map(Err),
            }
        })
        .await
    }

    /// Subscribes to the changes of the contents. The first notification lists all current keys.
    pub fn changes(&self) -> Changes {
        Changes::new(self.clone())
    }
}

impl CacheState {
    /// Returns the snapshot for the application, marked as stale if it is older than [`STALE_AFTER`].
    fn current_snapshot(&self) -> Option<Snapshot> {
        let mut snapshot = self.snapshot.clone()?;
        snapshot.is_stale |= self.age().is_none_or(|age| age > STALE_AFTER);
        Some(snapshot)
    }

    fn age(&self) -> Option<Duration> {
        self.confirmed.map(|confirmed| confirmed.at.elapsed().saturating_add(confirmed.lag))
    }
}

/// Calls `check` for the current state and after each update, until it returns a value.
async fn wait_for_state<T>(
    updates: &mut watch::Receiver<CacheState>,
    mut check: impl FnMut(&CacheState) -> Option<T>,
) -> T {
    loop {
        if let Some(found) = check(&updates.borrow_and_update()) {
            return found;
        }
        if updates.changed().await.is_err() {
            // The cache was dropped, so the caller is one of its tasks, which is about to be aborted.
            return std::future::pending().await;
        }
    }
}
