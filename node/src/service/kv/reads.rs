//! Reads and watches. This node serves them locally, once its data is as fresh as the client requires.

use std::time::Duration;

use bytes::Bytes;
use muster_api::time::Time;
use tokio::time::{Instant, timeout_at};

use super::Keyspace;
use crate::model::kv::times::UnknownTime;
use crate::model::{Freshness, Keys, Page, PageQuery, ReadError, Reading, Rejection, Versioned};
use crate::raft::Point;
use crate::service::watch::Watcher;
use crate::storage::disk_reads::in_time;
use crate::storage::state::{Hold, Progress, Reader, Version};
use crate::trace::{self, Phase};
use crate::uptime::Uptime;

impl Keyspace {
    /// Reads a key's current value, or its value at `revision`. Waits up to `timeout` for the requested freshness.
    pub async fn get(
        &self,
        key: &[u8],
        revision: Option<u64>,
        freshness: Freshness,
        timeout: Duration,
    ) -> Result<Reading<Option<Versioned>>, ReadError> {
        if revision.is_some() {
            let key = key.to_vec();
            return Box::pin(self.read(revision, freshness, timeout, move |reader| reader.get(&key, revision))).await;
        }
        // Most reads never wait. Box the slow paths to keep this future small.
        let deadline = Instant::now() + timeout;
        if freshness == Freshness::default() {
            self.has_data()?;
        } else {
            Box::pin(self.wait_for_freshness(freshness, deadline)).await?;
        }
        let fresh_at = self.reads.fresh_at();
        let (data, revision) = match self.state.cached(key)? {
            Some((found, revision)) => (Some(found), revision),
            None => Box::pin(self.disk.get(key, deadline)).await?,
        };
        Ok(self.with_read_metadata(data, revision, fresh_at))
    }

    /// Lists a page of keys, waiting like [`Self::get`].
    pub async fn list(
        &self,
        query: PageQuery,
        freshness: Freshness,
        timeout: Duration,
    ) -> Result<Reading<Page>, ReadError> {
        self.read(query.revision, freshness, timeout, move |reader| reader.page(&query)).await
    }

    /// Lists the changes of a key as [`Reader::versions`] does, each with its time. Waits like [`Self::get`].
    pub async fn versions(
        &self,
        key: Bytes,
        revision: Option<u64>,
        limit: usize,
        freshness: Freshness,
        timeout: Duration,
    ) -> Result<Reading<(Vec<(Version, Option<Time>)>, bool)>, ReadError> {
        self.wait_for_history(Instant::now() + timeout).await?;
        let read = move |reader: &Reader| {
            let (versions, more) = reader.versions(&key, revision, limit)?;
            let dated = |version: Version| reader.time_of(version.0).map(|second| (version, second.map(Time::At)));
            Ok((versions.into_iter().map(dated).collect::<Result<_, _>>()?, more))
        };
        self.read(revision, freshness, timeout, read).await
    }

    /// Returns the last revision before a time. The read is linearizable, because a node that is behind may lack that
    /// revision.
    pub async fn revision_at(&self, time: Time, timeout: Duration) -> Result<u64, ReadError> {
        let now = self.view.clock.now();
        let second = time.second(now);
        if second > now.as_secs() {
            return Err(UnknownTime::Future.into());
        }
        Ok(self.read(None, Freshness::LINEARIZABLE, timeout, move |reader| reader.revision_at(second)).await?.data)
    }

    /// Watches keys starting at revision `from`, or at the next revision by default. Waits like [`Self::get`].
    pub async fn watch(
        &self,
        keys: Keys,
        from: Option<u64>,
        freshness: Freshness,
        timeout: Duration,
    ) -> Result<Watcher, ReadError> {
        let deadline = Instant::now() + timeout;
        self.wait_for_history(deadline).await?;
        self.wait_for_freshness(freshness, deadline).await?;
        let Progress { revision, history, .. } = *self.progress.borrow();
        let oldest = history.unwrap_or_default().oldest_event();
        match from.unwrap_or(revision + 1) {
            from if from < oldest => Err(Rejection::Compacted { oldest }.into()),
            from => Ok(self.watches.watch(keys, from)),
        }
    }

    /// Runs `read` on a snapshot that satisfies `freshness`, and that includes `revision` if the cluster has reached
    /// it.
    pub async fn read<T: Send + 'static>(
        &self,
        revision: Option<u64>,
        freshness: Freshness,
        timeout: Duration,
        read: impl Fn(&Reader) -> Result<T, ReadError> + Send + Sync + 'static,
    ) -> Result<Reading<T>, ReadError> {
        let deadline = Instant::now() + timeout;
        self.prepare_read(revision, freshness, deadline).await?;
        in_time(deadline, self.scan(read)).await
    }

    /// Waits until this node's data satisfies `freshness`, and includes `revision` if the cluster has reached it. This
    /// is the first half of [`Self::read`].
    pub async fn prepare_read(
        &self,
        revision: Option<u64>,
        freshness: Freshness,
        deadline: Instant,
    ) -> Result<(), ReadError> {
        if let Some(revision) = revision {
            self.wait_for_history(deadline).await?;
            self.catch_up(revision, deadline).await?;
        }
        self.wait_for_freshness(freshness, deadline).await
    }

    /// Runs `read` on a snapshot of the local state, without a timeout. This is the second half of [`Self::read`].
    /// Dropping the future cancels the scan.
    pub async fn scan<T: Send + 'static>(
        &self,
        read: impl Fn(&Reader) -> Result<T, ReadError> + Send + Sync + 'static,
    ) -> Result<Reading<T>, ReadError> {
        let fresh_at = self.reads.fresh_at();
        let (data, latest) = self.disk.scan(move |reader| Ok((read(reader)?, reader.revision()))).await?;
        Ok(self.with_read_metadata(data, latest, fresh_at))
    }

    /// Protects the current revision, and an older `revision` if given, from compaction until the returned guard is
    /// dropped. A multi-step read must call this before its first step.
    pub fn hold_history(&self, revision: Option<u64>) -> Hold {
        self.state.hold_history(revision.unwrap_or(u64::MAX).min(self.revision()))
    }

    /// Waits until a key changes after a revision, or until compaction makes it impossible to tell. Returns false if
    /// `until` passes first.
    pub async fn changed(&self, key: Bytes, after: u64, until: Instant, timeout: Duration) -> Result<bool, ReadError> {
        let watcher = self.watch(Keys::One(key), Some(after + 1), Freshness::default(), timeout);
        let change = async { timeout_at(until, watcher.await?.next()).await.ok().transpose() };
        let change = tokio::select! {
            change = change => change,
            stopping = self.stopped() => Err(stopping),
        };
        match change {
            Ok(change) => Ok(change.is_some()),
            Err(ReadError::Rejected(_)) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Waits until this node has applied `revision`, or has caught up with the leader and so knows that `revision` does
    /// not exist yet.
    pub async fn catch_up(&self, revision: u64, deadline: Instant) -> Result<(), ReadError> {
        if self.revision() < revision { self.linearize(deadline).await } else { Ok(()) }
    }

    /// Obtains a read index that a quorum has confirmed, and waits until this node has applied it. Each retry requests
    /// a new index.
    pub async fn linearize(&self, deadline: Instant) -> Result<(), ReadError> {
        self.state.check_not_dropped()?;
        let point = self.call_leader_with_retries(deadline, || self.reads.confirm()).await?;
        tokio::select! {
            // Poll `wait_for_read_index` first, because the entry is usually applied already.
            biased;
            applied = self.wait_for_read_index(point, deadline) => applied,
            stopping = self.stopped() => Err(stopping),
        }
    }

    /// Asks for this node's data to be confirmed as fresh in the background, as every read does, so that the reported
    /// staleness stays low.
    pub(crate) fn renew_staleness(&self) {
        self.reads.fresh_at();
    }

    fn with_read_metadata<T>(&self, data: T, revision: u64, fresh_at: Option<Uptime>) -> Reading<T> {
        let staleness = fresh_at.map(Uptime::elapsed);
        Reading { data, revision, staleness, leader: self.view.leader() }
    }

    /// Waits until this node's state satisfies `freshness`.
    async fn wait_for_freshness(&self, freshness: Freshness, deadline: Instant) -> Result<(), ReadError> {
        if let Some(revision) = freshness.min_revision {
            self.wait_for_revision(revision, deadline).await?;
        }
        let too_stale = |limit: Duration| self.reads.staleness().is_none_or(|staleness| staleness > limit);
        if freshness.linearizable {
            self.linearize(deadline).await?;
        } else if let Some(limit) = freshness.max_staleness.filter(|limit| too_stale(*limit)) {
            // Fall back to a linearizable read, which satisfies any staleness limit because the leader is confirmed
            // after the request arrived.
            self.linearize(deadline).await.map_err(|error| match error {
                ReadError::NoLeader(reason) | ReadError::TooStale(reason) => ReadError::TooStale(format!(
                    "this node could not prove within the timeout that its data is at most {} ms old: {reason}; use \
                     another node or a larger `max_staleness`",
                    limit.as_millis()
                )),
                other => other,
            })?;
        }
        self.has_data()
    }

    async fn wait_for_revision(&self, revision: u64, deadline: Instant) -> Result<(), ReadError> {
        if self.revision() >= revision {
            return Ok(());
        }
        let _phase = trace::enter(Phase::CatchUp);
        let reached = tokio::select! {
            reached = timeout_at(deadline, self.arrivals.wait_until_applied(revision)) => reached.is_ok(),
            stopping = self.stopped() => return Err(stopping),
        };
        if reached {
            return Ok(());
        }
        Err(ReadError::TooStale(format!(
            "this node has applied revision {} and did not reach {revision} within the timeout",
            self.revision()
        )))
    }

    async fn wait_for_read_index(&self, point: Point, deadline: Instant) -> Result<(), ReadError> {
        let _phase = trace::enter(Phase::CatchUp);
        let mut progress = self.progress.clone();
        let reached = |progress: &Progress| progress.applied.is_some_and(|applied| applied.index >= point.index);
        match timeout_at(deadline, progress.wait_for(reached)).await {
            Ok(Ok(progress)) => {
                drop(progress);
                self.state.check_not_dropped()?;
                self.reads.applied(point);
                Ok(())
            }
            _ => {
                let reason = "this node is behind the leader and did not catch up in time; use another one".to_owned();
                Err(ReadError::TooStale(reason))
            }
        }
    }
}
