//! Reads and watches. This node serves them locally, once its data is as fresh as the client requires.

use std::time::Duration;

use bytes::Bytes;
use muster_api::time::Time;
use muster_replication::raft::ConfirmedIndex;
use muster_replication::uptime::Uptime;
use muster_store::disk::reads::read_with_deadline;
use muster_store::model::kv::times::UnknownTime;
use muster_store::model::{Freshness, Keys, Page, PageQuery, ReadError, ReadResult, Rejection, Versioned};
use muster_store::state::{ApplyProgress, Change, ChangeCursor, ChangeList, ChangeQuery, HistoryGuard, Reader};
use muster_store::trace;
use muster_store::trace::Phase;
use muster_store::watch::Watcher;
use tokio::time::{Instant, timeout_at};

use super::Keyspace;

impl Keyspace {
    /// Reads a key's current value, or its value at `revision`. Waits up to `timeout` for the requested freshness.
    pub async fn get(
        &self,
        key: &[u8],
        revision: Option<u64>,
        freshness: Freshness,
        timeout: Duration,
    ) -> Result<ReadResult<Option<Versioned>>, ReadError> {
        if revision.is_some() {
            let key = key.to_vec();
            return Box::pin(
                self.read_with_freshness(revision, freshness, timeout, move |reader| reader.get(&key, revision)),
            )
            .await;
        }
        // Most reads never wait. Box the slow paths to keep this future small.
        let deadline = Instant::now() + timeout;
        if freshness == Freshness::default() {
            self.check_serves_reads()?;
        } else {
            Box::pin(self.wait_for_freshness(freshness, deadline)).await?;
        }
        let fresh_at = self.reads.fresh_as_of();
        let (data, revision) = match self.state.get_if_in_memory(key)? {
            Some(found) => found,
            None => Box::pin(self.disk.get(key, deadline)).await?,
        };
        Ok(self.attach_read_metadata(data, revision, fresh_at))
    }

    /// Lists a page of keys. Waits up to `timeout` for the requested freshness.
    pub async fn list(
        &self,
        query: PageQuery,
        freshness: Freshness,
        timeout: Duration,
    ) -> Result<ReadResult<Page>, ReadError> {
        self.read_with_freshness(query.revision, freshness, timeout, move |reader| reader.read_page(&query)).await
    }

    /// Like [`Self::list`], for [one level](Reader::read_level).
    pub async fn list_level(
        &self,
        query: PageQuery,
        delimiter: Bytes,
        freshness: Freshness,
        timeout: Duration,
    ) -> Result<ReadResult<Page>, ReadError> {
        self.read_with_freshness(query.revision, freshness, timeout, move |reader| {
            reader.read_level(&query, &delimiter)
        })
        .await
    }

    /// Lists the changes of a key as [`Reader::read_key_versions`] does. Waits up to `timeout` for the requested freshness.
    pub async fn list_key_versions(
        &self,
        key: Bytes,
        revision: Option<u64>,
        limit: usize,
        freshness: Freshness,
        timeout: Duration,
    ) -> Result<ReadResult<(Vec<Change>, bool)>, ReadError> {
        self.wait_for_first_entry(Instant::now() + timeout).await?;
        let read = move |reader: &Reader| reader.read_key_versions(&key, revision, limit);
        self.read_with_freshness(revision, freshness, timeout, read).await
    }

    /// Lists changes as [`Reader::read_changes`] does. Waits up to `timeout` for the requested freshness.
    pub async fn list_changes(
        &self,
        query: ChangeQuery,
        freshness: Freshness,
        timeout: Duration,
    ) -> Result<ReadResult<ChangeList>, ReadError> {
        self.wait_for_first_entry(Instant::now() + timeout).await?;
        let revision = query.before.as_ref().map(ChangeCursor::revision).or(query.revision);
        self.read_with_freshness(revision, freshness, timeout, move |reader| reader.read_changes(&query)).await
    }

    /// Returns the last revision before a time. The read is linearizable, because a node that is behind may lack that
    /// revision.
    pub async fn find_revision_at_time(&self, time: Time, timeout: Duration) -> Result<u64, ReadError> {
        let second = self.resolve_time(time)?;
        let find = move |reader: &Reader| reader.revision_at_time(second);
        Ok(self.read_with_freshness(None, Freshness::LINEARIZABLE, timeout, find).await?.data)
    }

    /// Like [`Self::find_revision_at_time`], for [one key](Reader::key_revision_at_time).
    pub async fn find_key_revision_at_time(&self, key: Bytes, time: Time, timeout: Duration) -> Result<u64, ReadError> {
        let second = self.resolve_time(time)?;
        let find = move |reader: &Reader| reader.key_revision_at_time(&key, second);
        Ok(self.read_with_freshness(None, Freshness::LINEARIZABLE, timeout, find).await?.data)
    }

    /// Converts a time in the past to seconds since 1970.
    pub fn resolve_time(&self, time: Time) -> Result<u64, ReadError> {
        let now = self.view.clock.now();
        Some(time.second(now)).filter(|second| *second <= now.as_secs()).ok_or(UnknownTime::Future.into())
    }

    /// Watches keys starting at revision `from`, or at the next revision by default. Waits up to `timeout` for
    /// the requested freshness.
    pub async fn watch(
        &self,
        keys: Keys,
        from: Option<u64>,
        freshness: Freshness,
        timeout: Duration,
    ) -> Result<Watcher, ReadError> {
        let deadline = Instant::now() + timeout;
        self.wait_for_first_entry(deadline).await?;
        self.wait_for_freshness(freshness, deadline).await?;
        let ApplyProgress { revision, history, .. } = *self.progress.borrow();
        let oldest = history.oldest_watchable_revision();
        match from.unwrap_or(revision + 1) {
            from if from < oldest => Err(Rejection::Compacted { oldest }.into()),
            from => Ok(self.watches.start_watch(keys, from)),
        }
    }

    /// Runs `read` on a snapshot that satisfies `freshness`. The snapshot includes `revision`, unless that revision
    /// does not exist yet.
    pub async fn read_with_freshness<T: Send + 'static>(
        &self,
        revision: Option<u64>,
        freshness: Freshness,
        timeout: Duration,
        read: impl Fn(&Reader) -> Result<T, ReadError> + Send + Sync + 'static,
    ) -> Result<ReadResult<T>, ReadError> {
        let deadline = Instant::now() + timeout;
        self.wait_until_readable(revision, freshness, deadline).await?;
        read_with_deadline(deadline, self.read_local_snapshot(read)).await
    }

    /// Waits until this node's data satisfies `freshness`, and includes `revision` if the cluster has reached it. This
    /// is the first half of [`Self::read_with_freshness`].
    pub async fn wait_until_readable(
        &self,
        revision: Option<u64>,
        freshness: Freshness,
        deadline: Instant,
    ) -> Result<(), ReadError> {
        if let Some(revision) = revision {
            self.wait_for_first_entry(deadline).await?;
            self.catch_up_to_revision(revision, deadline).await?;
        }
        self.wait_for_freshness(freshness, deadline).await
    }

    /// Runs `read` on a snapshot of the local state, without a timeout. This is the second half of
    /// [`Self::read_with_freshness`]. Dropping the future cancels the scan.
    pub async fn read_local_snapshot<T: Send + 'static>(
        &self,
        read: impl Fn(&Reader) -> Result<T, ReadError> + Send + Sync + 'static,
    ) -> Result<ReadResult<T>, ReadError> {
        let fresh_at = self.reads.fresh_as_of();
        let (data, latest) = self.disk.scan(move |reader| Ok((read(reader)?, reader.revision()))).await?;
        Ok(self.attach_read_metadata(data, latest, fresh_at))
    }

    /// Protects the current revision, and an older `revision` if given, from compaction until the returned guard is
    /// dropped. A multi-step read must call this before its first step.
    pub fn pin_history(&self, revision: Option<u64>) -> HistoryGuard {
        self.state.hold_history(revision.unwrap_or(u64::MAX).min(self.revision()))
    }

    /// Empties the caches that watches share, which returns their memory to the budget for events.
    pub fn drop_cached_events(&self) {
        self.watches.drop_cached_events();
    }

    /// Waits until `key` changes after revision `after`, and returns true. Also returns true if that revision has been
    /// compacted, because the key may have changed. Returns false if the deadline `until` passes first.
    pub async fn wait_for_key_change(
        &self,
        key: Bytes,
        after: u64,
        until: Instant,
        timeout: Duration,
    ) -> Result<bool, ReadError> {
        let watcher = self.watch(Keys::One(key), Some(after + 1), Freshness::default(), timeout);
        let change = async { timeout_at(until, watcher.await?.next_events()).await.ok().transpose() };
        let change = tokio::select! {
            change = change => change,
            stopping = self.wait_until_closed() => Err(stopping),
        };
        match change {
            Ok(change) => Ok(change.is_some()),
            Err(ReadError::Rejected(_)) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Catches up with the leader if this node has not applied `revision` yet. If the node is still below `revision`
    /// afterwards, that revision does not exist yet.
    pub async fn catch_up_to_revision(&self, revision: u64, deadline: Instant) -> Result<(), ReadError> {
        if self.revision() < revision { self.ensure_linearizable(deadline).await } else { Ok(()) }
    }

    /// Obtains a read index that a quorum has confirmed, and waits until this node has applied it. Each retry requests
    /// a new index.
    pub async fn ensure_linearizable(&self, deadline: Instant) -> Result<(), ReadError> {
        self.view.check_not_diverged()?;
        let point = self.call_leader_with_retries(deadline, || self.reads.get_read_index()).await?;
        // The entry is usually applied already.
        if !has_applied(&self.progress.borrow(), point) {
            tokio::select! {
                biased;
                applied = self.wait_for_read_index(point, deadline) => applied?,
                stopping = self.wait_until_grace_ends() => return Err(stopping),
            }
        }
        self.reads.record_applied(point);
        Ok(())
    }

    /// Triggers a background check with the leader that this node's data is current, which keeps the reported staleness
    /// low. Every read triggers the same check.
    pub fn request_freshness_check(&self) {
        self.reads.fresh_as_of();
    }

    fn attach_read_metadata<T>(&self, data: T, revision: u64, fresh_at: Option<Uptime>) -> ReadResult<T> {
        let staleness = fresh_at.map(Uptime::elapsed);
        ReadResult { data, revision, staleness, leader: self.view.leader() }
    }

    /// Waits until this node's state satisfies `freshness`.
    async fn wait_for_freshness(&self, freshness: Freshness, deadline: Instant) -> Result<(), ReadError> {
        if let Some(revision) = freshness.min_revision {
            self.wait_for_revision(revision, deadline).await?;
        }
        let too_stale = |limit: Duration| self.reads.staleness().is_none_or(|staleness| staleness > limit);
        if freshness.linearizable {
            self.ensure_linearizable(deadline).await?;
        } else if let Some(limit) = freshness.max_staleness.filter(|limit| too_stale(*limit)) {
            // Fall back to a linearizable read, which satisfies any staleness limit because the leader is confirmed
            // after the request arrived.
            self.ensure_linearizable(deadline).await.map_err(|error| match error {
                ReadError::NoLeader(reason) | ReadError::TooStale(reason) => ReadError::TooStale(format!(
                    "timed out confirming that this node's data is at most {} ms old: {reason}; use \
                     another node or a larger `max_staleness`",
                    limit.as_millis()
                )),
                other => other,
            })?;
        }
        self.check_serves_reads()
    }

    async fn wait_for_revision(&self, revision: u64, deadline: Instant) -> Result<(), ReadError> {
        if self.revision() >= revision {
            return Ok(());
        }
        self.check_can_catch_up()?;
        let _phase = trace::enter_phase(Phase::CatchUp);
        let reached = tokio::select! {
            reached = timeout_at(deadline, self.revision_waiters.wait_until_applied(revision)) => reached.is_ok(),
            stopping = self.wait_until_closed() => return Err(stopping),
        };
        if reached {
            return Ok(());
        }
        Err(ReadError::TooStale(format!(
            "timed out waiting for revision {revision}; this node has only applied revision {}",
            self.revision()
        )))
    }

    async fn wait_for_read_index(&self, point: ConfirmedIndex, deadline: Instant) -> Result<(), ReadError> {
        self.check_can_catch_up()?;
        let _phase = trace::enter_phase(Phase::CatchUp);
        let mut progress = self.progress.clone();
        if let Ok(Ok(_)) = timeout_at(deadline, progress.wait_for(|progress| has_applied(progress, point))).await {
            return Ok(());
        }
        self.check_can_catch_up()?;
        let reason = "this node is behind the leader and did not catch up in time; use another node".to_owned();
        Err(ReadError::TooStale(reason))
    }

    /// Fails if this node applies no entries. A read that waited for them would only keep its client from trying
    /// another node.
    fn check_can_catch_up(&self) -> Result<(), ReadError> {
        if !self.view.is_disk_too_full_to_apply() {
            return Ok(());
        }
        let why = self.view.disk_full_message();
        Err(ReadError::TooStale(format!("this node cannot catch up with the leader, because {why}; use another node")))
    }
}

fn has_applied(progress: &ApplyProgress, point: ConfirmedIndex) -> bool {
    progress.applied.is_some_and(|applied| applied.index >= point.index)
}
