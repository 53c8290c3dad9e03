//! A local copy of the keys with a prefix, which a watch keeps current.
//!
//! ```text
//! cluster ── list, watch ──> feeder ──> State ──> Cache, Changes
//!                                        ▲ │
//!                                   load │ ▼ save
//!                                        file
//! ```
//!
//! - A snapshot equals the store of its cluster at its revision, so it never shows half of a transaction.
//! - Within one cluster, the revision never falls.
//! - There is no snapshot while nothing is known, and a snapshot is replaced only by a complete one.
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
use self::feeder::Feeder;
use self::file::CacheFile;
pub use self::snapshot::Snapshot;
use crate::api::Key;
use crate::http::client::Client;
use crate::http::clock::ClockReading;
use crate::http::error::Error;
use crate::http::routing::pin::check_same_cluster;

/// The age beyond which snapshots are stale. A healthy cache stays below half of it.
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
    state: watch::Sender<State>,
    /// The feeder and the writer of the file. Dropping the set aborts them.
    _tasks: Arc<JoinSet<()>>,
}

/// Why a cache cannot follow its cluster until someone intervenes. The cache keeps its contents and keeps trying.
///
/// An outage is not an error. It shows in [`Cache::age`] and [`Snapshot::is_stale`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CacheError {
    /// A request failed, for example because the user may not read the prefix.
    #[error(transparent)]
    Request(#[from] Error),
    /// The cluster was replaced by one without any key under the prefix, which usually means that its data was lost.
    /// The cache switches to the new cluster as soon as that has such a key.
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

/// What the feeder has published.
#[derive(Debug, Default)]
struct State {
    /// The contents. Their stale flag is set while no watch feeds them, and does not account for their age.
    snapshot: Option<Snapshot>,
    confirmed: Option<Confirmation>,
    has_listed: bool,
    error: Option<CacheError>,
}

/// Says that the cache has every write that was acknowledged more than `lag` before `at`.
#[derive(Debug, Clone, Copy)]
struct Confirmation {
    at: ClockReading,
    lag: Duration,
}

impl Client {
    /// Keeps a copy of the keys that start with `prefix` in memory, or of all keys if it is empty.
    ///
    /// Awaiting the result starts the cache, but does not wait for the cluster. [`Cache::ready`] does that.
    ///
    /// ```no_run
    /// # async fn example(client: muster_client::Client) -> Result<(), muster_client::http::CacheError> {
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
    /// Saves the contents in this file, and starts with them the next time, even if the cluster is down. They are
    /// [stale](Snapshot::is_stale) until the first listing.
    ///
    /// The directory must exist. The file is readable only by its owner, and is replaced atomically, at most once a
    /// second. If it is corrupt or belongs to another prefix, the cache logs a warning and overwrites it.
    pub fn file(self, path: impl Into<PathBuf>) -> Self {
        Self { file: Some(path.into()), ..self }
    }

    async fn start(self) -> Cache {
        let Self { client, prefix, file } = self;
        let state = watch::Sender::new(State::default());
        let mut tasks = JoinSet::new();
        if let Some(path) = file {
            let file = CacheFile { path, prefix: prefix.clone() };
            if let Some((snapshot, confirmed)) = file.load().await {
                state.send_replace(State { snapshot: Some(snapshot), confirmed: Some(confirmed), ..State::default() });
            }
            tasks.spawn(file.keep_saved(state.subscribe()));
        }
        tasks.spawn(Feeder { client: client.clone(), prefix, state: state.clone() }.run());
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
    /// Waits for the first complete listing, and returns the current contents. It waits through an outage of any
    /// length, and the contents of a file do not count. Cancel-safe.
    ///
    /// # Errors
    /// A [`CacheError`] if the cache cannot list its keys until someone intervenes.
    pub async fn ready(&self) -> Result<Snapshot, CacheError> {
        wait_for_state(&mut self.state.subscribe(), |state| match state.current_snapshot() {
            Some(snapshot) if state.has_listed => Some(Ok(snapshot)),
            _ => state.error.clone().map(Err),
        })
        .await
    }

    /// Returns the current contents without waiting or copying them. `None` means that nothing is known yet.
    pub fn snapshot(&self) -> Option<Snapshot> {
        self.state.borrow().current_snapshot()
    }

    /// Returns the time since the cluster last confirmed that the cache is current: every write that was acknowledged
    /// longer ago is in the cache. It is below five seconds while all is well, and `None` while nothing is known.
    pub fn age(&self) -> Option<Duration> {
        self.state.borrow().age()
    }

    /// Returns why the cache cannot follow its cluster, if that needs someone to intervene.
    pub fn error(&self) -> Option<CacheError> {
        self.state.borrow().error.clone()
    }

    /// Waits until the cache has reached `revision`, such as that of a write, and returns the contents. If that
    /// revision changed no key under the prefix, this can take a second. Cancel-safe.
    ///
    /// # Errors
    /// - [`Error::ClusterReplaced`] if the cluster is replaced meanwhile, because the revision means nothing in the new
    ///   cluster.
    /// - Any other [`CacheError`] if the cache cannot follow its cluster until someone intervenes.
    pub async fn wait_for(&self, revision: u64) -> Result<Snapshot, CacheError> {
        let mut cluster = self.client.cluster_id();
        wait_for_state(&mut self.state.subscribe(), |state| {
            if let Err(replaced) = self.client.check_not_replaced(&mut cluster) {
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

impl State {
    /// Returns the contents as the application sees them, which is stale if they are too old.
    fn current_snapshot(&self) -> Option<Snapshot> {
        let mut snapshot = self.snapshot.clone()?;
        snapshot.is_stale |= self.age().is_none_or(|age| age > STALE_AFTER);
        Some(snapshot)
    }

    fn age(&self) -> Option<Duration> {
        self.confirmed.map(|confirmed| confirmed.at.age().saturating_add(confirmed.lag))
    }
}

/// Calls `check` for the current state and after each update, until it returns a value.
async fn wait_for_state<T>(updates: &mut watch::Receiver<State>, mut check: impl FnMut(&State) -> Option<T>) -> T {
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
