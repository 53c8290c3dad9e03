//! Distributed locks, built on keys, leases and watches.
//!
//! ```text
//! _locks/backup/<lease A>   created at revision 7    holds the lock, with the token 7
//! _locks/backup/<lease C>   created at revision 8    watches the key of A
//! _locks/backup/<lease B>   created at revision 12   watches the key of C
//! ```
//!
//! Each client puts a key attached to its lease, and the oldest key holds the lock. As a result, clients acquire the
//! lock in FIFO order, fencing tokens increase, and a release wakes only one client.
//!
//! With [a limit](super::lock_limit) of N, the oldest N keys hold the lock. A waiter watches the N keys just ahead of it,
//! because it cannot acquire the lock before one of them has left. So a release wakes at most N clients. One watch of the
//! whole prefix would need less memory, but each poll of each client would wake all waiters.
//!
//! # Calls that give up
//!
//! A call that ends without the lock must remove its key, because the lease may outlive the call. However, all calls
//! with the same lease share that key, even across nodes, and another call may have told the client that it holds the
//! lock. The key's modify revision therefore decides which call owns it:
//!
//! | the call finds | when the call writes the key | whether the call deletes the key if it gives up |
//! |---|---|---|
//! | no key | immediately, taking ownership | yes, unless another call has written the key since |
//! | a waiting key | once, if the key is still waiting, taking ownership | yes, on the same condition |
//! | a key that holds the lock, owned by another call | before it reports success | never |
//!
//! So at most one call can delete a key, and no call can delete it once the client has been told that it holds the
//! lock.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use muster_api::Key;
use muster_api::lease::{lock_prefix, parse_lease_in_key};
use muster_api::txn::Relation;
use muster_store::model::quota::Owner;
use muster_store::model::{
    Author, Compare, Condition, Field, Freshness, Keys, LeaseId, Lifetime, Operation, Origin, PageQuery, Put,
    ReadError, Rejection, Step, Txn, WriteError,
};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::lock_limit::{LockLimit, count_holders};
use crate::service::kv::Keyspace;

/// Effectively no timeout. A cleanup waits indefinitely for a leader, because leases do not expire while the cluster
/// has no leader.
const FOREVER: Duration = Duration::from_secs(10 * 365 * 24 * 3_600);
/// The delay before retrying a failed cleanup.
const CLEANUP_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A client that holds a lock or waits for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Contender {
    /// The fencing token: the create revision of the contender's key.
    pub token: u64,
    /// The lease that the contender's key is attached to.
    pub lease: LeaseId,
    /// The contender's key in the lock's queue.
    pub key: Bytes,
    /// The value of `key`.
    pub value: Bytes,
    /// The modify revision of `key`.
    modify_revision: u64,
    limit: LockLimit,
}

/// A request for a lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockRequest {
    /// The lock to acquire.
    pub name: LockName,
    /// The client's identity. The cleanup of an abandoned request uses the node's identity instead, because the client
    /// may have lost its permissions by then.
    pub author: Author,
    /// Who is charged for a lease that the request creates.
    pub owner: Owner,
    /// The lease of the client's key.
    pub lease: LockLease,
    /// The value to store in the client's key. With `None`, a new key is empty and an existing key keeps its value.
    pub value: Option<Bytes>,
    /// How many clients may hold the lock at once, including this client.
    pub limit: LockLimit,
    /// How long the call waits for the lock, or `None` to wait until the future is dropped. A client that sets a limit
    /// is expected to retry. If that client supplied its own lease, it therefore keeps its position in the queue when
    /// the wait times out or the node stops.
    pub wait: Option<Duration>,
    /// How long each read or write may take.
    pub timeout: Duration,
}

/// The lease with which a client asks for a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockLease {
    /// A new lease with this time to live. The node renews the lease while the request waits, and revokes the lease if
    /// the wait fails.
    New(Duration),
    /// An existing lease that the client owns.
    Given(LeaseId),
}

/// Identifies a lock by the keys that it uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockName {
    /// The prefix shared by all keys in the lock's queue.
    pub prefix: Bytes,
    is_etcd: bool,
}

impl LockName {
    /// Creates the name of a lock in Muster's own API.
    pub fn new(name: &Key) -> Self {
        Self { prefix: lock_prefix(name).into(), is_etcd: false }
    }

    /// Creates the name of a lock or an election in etcd's API, using the same keys as etcd's Go client.
    pub fn from_etcd_name(name: &[u8]) -> Self {
        Self { prefix: [name, b"/"].concat().into(), is_etcd: true }
    }

    /// Returns the key of the contender with this lease.
    pub(crate) fn key_for_lease(&self, lease: LeaseId) -> Bytes {
        let id = match (self.is_etcd, lease.0.get() as i64) {
            (false, _) => lease.to_string(),
            (true, id @ ..0) => format!("-{:x}", id.unsigned_abs()),
            (true, id) => format!("{id:x}"),
        };
        [&self.prefix, id.as_bytes()].concat().into()
    }
}

impl Keyspace {
    /// Acquires a lock. Returns `None` if another client still holds it when the wait times out. Drop the future to
    /// leave the queue.
    ///
    /// # Errors
    /// [`WriteError::ConditionFailed`] means that the lease is in the queue with another limit.
    pub async fn acquire_lock(self: &Arc<Self>, request: &LockRequest) -> Result<Option<Contender>, WriteError> {
        let until = Instant::now() + request.wait.unwrap_or(FOREVER);
        let lease = match request.lease {
            LockLease::New(ttl) => return self.acquire_lock_with_new_lease(request, ttl, until).await,
            LockLease::Given(id) => id,
        };
        let mut waiter = LockWaiter::new(self, request, lease);
        let locked = waiter.wait_for_lock(until).await;
        let asks_elsewhere = request.wait.is_some() && self.is_closed();
        if locked.is_ok() || asks_elsewhere {
            waiter.keep_key_in_queue();
        }
        locked
    }

    async fn acquire_lock_with_new_lease(
        self: &Arc<Self>,
        request: &LockRequest,
        ttl: Duration,
        until: Instant,
    ) -> Result<Option<Contender>, WriteError> {
        let timeout = request.timeout;
        let (lease, revoke) = self.grant_lease_with_cleanup(request, ttl).await?;
        let renew = async {
            loop {
                sleep(ttl / 3).await;
                // Ignore errors: if the lease expires, its key is deleted and the waiter notices that.
                let _: Result<_, _> = self.renew_lease(lease, timeout).await;
            }
        };
        let mut waiter = LockWaiter::new(self, request, lease);
        let locked = tokio::select! {
            locked = waiter.wait_for_lock(until) => locked?,
            never = renew => never,
        };
        // The key needs no cleanup of its own, because revoking the lease deletes it.
        waiter.keep_key_in_queue();
        if locked.is_some() {
            // Renew once more, so that the client gets the full TTL.
            self.renew_lease(lease, timeout).await?;
            revoke.cancel();
        } else if self.write(Operation::Revoke(lease), Origin::NODE, timeout.min(ttl)).await.is_ok() {
            // Revoke the lease before responding, so that the client's next request does not queue behind its old key.
            // That has succeeded here, so the background cleanup is no longer needed.
            revoke.cancel();
        }
        Ok(locked)
    }

    /// Grants a lease, and returns it with a guard that revokes it when dropped. The lease is revoked even if the
    /// caller is cancelled while the grant is in flight.
    async fn grant_lease_with_cleanup(
        self: &Arc<Self>,
        request: &LockRequest,
        ttl: Duration,
    ) -> Result<(LeaseId, UndoGuard), WriteError> {
        let keyspace = self.clone();
        let (owner, origin) = (request.owner.clone(), Origin::from(&request.author));
        let timeout = request.timeout;
        let (result_tx, result_rx) = oneshot::channel();
        let revoke = UndoGuard::spawn(self, async move {
            let granted = keyspace.grant_lease(None, ttl, owner, origin, timeout).await;
            let _: Result<_, _> = result_tx.send(granted.clone());
            granted.ok().map(Operation::Revoke)
        });
        let lease = result_rx.await.map_err(|_| WriteError::Unknown)??;
        Ok((lease, revoke))
    }

    /// Returns the oldest holder of a lock, if it has one.
    pub async fn find_lock_holder(&self, name: &LockName, timeout: Duration) -> Result<Option<Contender>, ReadError> {
        Ok(self.read_lock_queue(name, timeout).await?.0.into_iter().next())
    }

    /// Releases a lock and returns the revision of the release, or `None` if no contender has this token any more.
    pub async fn release_lock(
        &self,
        name: &LockName,
        token: u64,
        author: &Author,
        timeout: Duration,
    ) -> Result<Option<u64>, WriteError> {
        let (queue, _) = self.read_lock_queue(name, timeout).await?;
        let Some(Contender { key, .. }) = queue.into_iter().find(|contender| contender.token == token) else {
            return Ok(None);
        };
        let compares = vec![create_revision_condition(&key, token)];
        let txn = Txn { compares, then: vec![Step::Delete(Keys::One(key))], otherwise: Vec::new() };
        let released = self.run_txn(Arc::new(txn), author.into(), timeout).await?;
        Ok((released.path == [true]).then_some(released.revision))
    }

    /// Like [`Self::release_lock`], for an operator, who has no permission for the lock's keys. The contender's lease
    /// stays, because it may have other keys. Fails with [`Rejection::NoKey`] if no contender has this token.
    pub async fn free_lock(
        &self,
        name: &LockName,
        token: u64,
        author: &Author,
        timeout: Duration,
    ) -> Result<u64, WriteError> {
        let (queue, _) = self.read_lock_queue(name, timeout).await?;
        let found = queue.into_iter().find(|contender| contender.token == token);
        let Contender { key, .. } = found.ok_or(WriteError::Rejected(Rejection::NoKey))?;
        Ok(self.write(Operation::FreeLock { key, token }, author.into(), timeout).await?.revision)
    }

    /// Returns the contenders for a lock in queue order, and the revision at which they were read.
    async fn read_lock_queue(&self, name: &LockName, timeout: Duration) -> Result<(Vec<Contender>, u64), ReadError> {
        let prefix = &name.prefix;
        let mut query = PageQuery::from(Keys::Prefix(prefix.clone()));
        let mut queue = Vec::new();
        loop {
            let page = self.list(query.clone(), Freshness::LINEARIZABLE, timeout).await?.data;
            query.start_after = page.next_start_after();
            query.revision = Some(page.revision);
            // Parse the lease id from the key's name instead of using the lease that the key is attached to. Otherwise
            // a holder that overwrites its key would silently lose the lock.
            queue.extend(page.items.into_iter().filter_map(|(key, found)| {
                let named = str::from_utf8(&key[prefix.len()..]).ok().and_then(parse_lease_in_key);
                // In etcd, any key under the prefix is a contender, even if its name is not a lease id. Such a key gets
                // a placeholder id, which no client sees, because etcd's lock calls return only the caller's own lease.
                let lease = named.or(name.is_etcd.then_some(LeaseId(NonZeroU64::MAX)))?;
                Some(Contender {
                    token: found.create_revision,
                    lease,
                    key,
                    value: found.value,
                    modify_revision: found.modify_revision,
                    limit: LockLimit::from_content_type(found.content_type.as_deref()),
                })
            }));
            if !page.more {
                queue.sort_by_key(|contender| contender.token);
                return Ok((queue, page.revision));
            }
        }
    }
}

/// The state of one lock request while it waits in the lock's queue.
struct LockWaiter<'a> {
    keyspace: &'a Arc<Keyspace>,
    request: &'a LockRequest,
    lease: LeaseId,
    key: Bytes,
    /// A guard that deletes the key on drop, if this call still owns the key.
    cleanup: Option<UndoGuard>,
}

impl<'a> LockWaiter<'a> {
    fn new(keyspace: &'a Arc<Keyspace>, request: &'a LockRequest, lease: LeaseId) -> Self {
        Self { keyspace, request, lease, key: request.name.key_for_lease(lease), cleanup: None }
    }

    async fn wait_for_lock(&mut self, until: Instant) -> Result<Option<Contender>, WriteError> {
        // The revision at which this call took the ownership of the key.
        let mut written = None;
        // The create revision of the key when this call last saw it.
        let mut token = None;
        loop {
            let (queue, revision) = self.keyspace.read_lock_queue(&self.request.name, self.request.timeout).await?;
            let Some(position) = queue.iter().position(|waiter| waiter.key == self.key) else {
                // If this call's key was deleted and would hold the lock by now, another call with the same lease may
                // have acquired and released the lock. So fail instead of queuing the key again.
                if let Some(token) = written.and(token)
                    && self.holds_behind(&queue[..queue.partition_point(|older| older.token < token)])
                {
                    return Err(self.error_for_deleted_queue_key().await);
                }
                written = self.take_key_ownership(self.build_create_key_txn()).await?;
                token = written;
                continue;
            };
            let own = &queue[position];
            token = Some(own.token);
            // A changed limit could turn a holder back into a waiter, or admit more holders than its client accepted.
            if own.limit != self.request.limit {
                return Err(WriteError::ConditionFailed { current: Some(own.modify_revision) });
            }
            // If the key waits, it does so for as long as all contenders from here up to its own position stay.
            let first_blocker = position.saturating_sub(own.limit.get() as usize);
            if self.holds_behind(&queue[..position]) {
                // If another call wrote the key last, rewrite the key so that the other call's cleanup cannot delete it.
                if written == Some(own.modify_revision) || self.rewrite_holder_key(own).await? {
                    let value = self.request.value.as_ref().unwrap_or(&own.value).clone();
                    return Ok(Some(Contender { lease: self.lease, value, ..own.clone() }));
                }
            } else if written.is_none() {
                // Another call with the same lease has queued the key. Take ownership of it, if it still waits.
                written = self.take_key_ownership(self.build_rewrite_key_txn(&queue[first_blocker..=position])).await?;
            } else {
                // Copy the keys, so that no waiter keeps the whole queue in memory.
                let blockers =
                    Vec::from_iter(queue[first_blocker..position].iter().map(|it| Bytes::copy_from_slice(&it.key)));
                drop(queue);
                if !self.wait_for_queue_change(blockers, revision, until).await? {
                    return Ok(None);
                }
            }
        }
    }

    /// Returns whether this call's key holds the lock if these contenders are ahead of it.
    fn holds_behind(&self, ahead: &[Contender]) -> bool {
        count_holders(ahead.iter().map(|contender| contender.limit).chain([self.request.limit])) > ahead.len()
    }

    /// Cancels the cleanup, so that the key stays in the queue after this call ends.
    fn keep_key_in_queue(self) {
        if let Some(cleanup) = self.cleanup {
            cleanup.cancel();
        }
    }

    /// Returns the transaction that creates the key.
    fn build_create_key_txn(&self) -> Txn {
        let value = self.request.value.clone().unwrap_or_default();
        let content_type = self.request.limit.to_content_type();
        let put = Put { content_type, lifetime: Lifetime::Lease(self.lease), ..Put::new(self.key.clone(), value) };
        Txn {
            compares: vec![create_revision_condition(&self.key, 0)],
            then: vec![Step::Put(put)],
            otherwise: Vec::new(),
        }
    }

    /// Returns a transaction that rewrites this call's key, provided that all contenders in `present` are still in the
    /// queue.
    fn build_rewrite_key_txn(&self, present: &[Contender]) -> Txn {
        let compares = present.iter().map(|client| create_revision_condition(&client.key, client.token)).collect();
        let value = self.request.value.clone();
        let content_type = self.request.limit.to_content_type();
        let put = Put { key: self.key.clone(), value, content_type, lifetime: Lifetime::Unchanged };
        Txn { compares, then: vec![Step::Put(put)], otherwise: Vec::new() }
    }

    /// Writes the client's queue key, which makes this call responsible for deleting the key if it gives up. Returns
    /// the write's revision, or `None` if the queue has changed and nothing was written.
    ///
    /// The write runs in the cleanup task, because the write may commit long after this call has ended, and must then
    /// be undone.
    async fn take_key_ownership(&mut self, txn: Txn) -> Result<Option<u64>, WriteError> {
        let keyspace = self.keyspace.clone();
        let key = self.key.clone();
        let author = self.request.author.clone();
        let (result_tx, result_rx) = oneshot::channel();
        self.cleanup = Some(UndoGuard::spawn(self.keyspace, async move {
            let written = run_conditional_txn(&keyspace, txn, &author, FOREVER).await;
            let _: Result<_, _> = result_tx.send(written.clone());
            let revision = written.ok().flatten()?;
            Some(Operation::Delete(key, Condition::ModifiedAt(vec![revision])))
        }));
        match timeout(self.request.timeout, result_rx).await {
            Ok(Ok(written)) => written,
            Ok(Err(_)) | Err(_) => Err(WriteError::Unknown),
        }
    }

    /// Rewrites the key that holds the lock, which changes its modify revision. This prevents an earlier call with the
    /// same lease from deleting the key when that call gives up. Returns false if the key is gone.
    async fn rewrite_holder_key(&self, own: &Contender) -> Result<bool, WriteError> {
        let txn = self.build_rewrite_key_txn(std::slice::from_ref(own));
        Ok(run_conditional_txn(self.keyspace, txn, &self.request.author, self.request.timeout).await?.is_some())
    }

    /// Waits until this call's key changes, or one of `blockers` is deleted. Returns false if `until` passes first.
    async fn wait_for_queue_change(
        &self,
        blockers: Vec<Bytes>,
        revision: u64,
        until: Instant,
    ) -> Result<bool, ReadError> {
        let mut deletes = FuturesUnordered::new();
        for key in blockers {
            deletes.push(self.wait_for_delete(key, revision));
        }
        tokio::select! {
            Some(deleted) = deletes.next() => {
                log::debug!("waking the lock request of lease {}", self.lease);
                deleted.map(|()| true)
            }
            own = self.keyspace.wait_for_key_change(self.key.clone(), revision, until, self.request.timeout) => own,
        }
    }

    /// Waits until `key` is deleted after `revision`, or a compaction has made that unknown. Puts are ignored, because
    /// each poll of a waiting client rewrites its key.
    async fn wait_for_delete(&self, key: Bytes, revision: u64) -> Result<(), ReadError> {
        let deleted = async {
            let (keys, timeout) = (Keys::One(key), self.request.timeout);
            let mut watcher = self.keyspace.watch(keys, Some(revision + 1), Freshness::default(), timeout).await?;
            while watcher.next_events().await?.iter().all(|event| event.current.is_some()) {}
            Ok(())
        };
        match deleted.await {
            Err(ReadError::Rejected(_)) => Ok(()),
            deleted => deleted,
        }
    }

    /// Returns the error for a call whose key is gone. The usual cause is that the lease has expired or was revoked.
    async fn error_for_deleted_queue_key(&self) -> WriteError {
        match self.keyspace.fetch_lease_with_keys(self.lease, None, 0, self.request.timeout).await {
            Ok(_) => WriteError::NotReady("another request removed this lease from the lock's queue; retry".to_owned()),
            Err(error) => error.into(),
        }
    }
}

/// A guard that performs an undo write when it is dropped, unless it was cancelled.
struct UndoGuard(oneshot::Sender<()>);

impl UndoGuard {
    /// Starts `undo` immediately and runs it to completion. `undo` returns the write to perform on drop, or `None` if
    /// there is nothing to undo.
    fn spawn(keyspace: &Arc<Keyspace>, undo: impl Future<Output = Option<Operation>> + Send + 'static) -> Self {
        let (cancel, cancelled) = oneshot::channel();
        let writer = keyspace.clone();
        keyspace.spawn_cleanup(async move {
            let Some(undo) = undo.await else { return };
            if cancelled.await.is_ok() {
                return;
            }
            loop {
                match writer.submit_write(undo.clone(), Origin::NODE, Instant::now() + FOREVER).await {
                    Ok(_) | Err(WriteError::ConditionFailed { .. } | WriteError::Rejected(_)) => return,
                    Err(_) => sleep(CLEANUP_RETRY_DELAY).await,
                }
            }
        });
        Self(cancel)
    }

    fn cancel(self) {
        let _: Result<_, _> = self.0.send(());
    }
}

/// Runs a transaction, and returns its revision if its conditions held.
async fn run_conditional_txn(
    keyspace: &Keyspace,
    txn: Txn,
    author: &Author,
    timeout: Duration,
) -> Result<Option<u64>, WriteError> {
    let result = keyspace.run_txn(Arc::new(txn), author.into(), timeout).await?;
    Ok((result.path == [true]).then_some(result.revision))
}

/// Returns the condition that a key has this create revision, where 0 means that the key does not exist.
fn create_revision_condition(key: &Bytes, revision: u64) -> Compare {
    Compare { keys: Keys::One(key.clone()), relation: Relation::Equal, field: Field::Create(revision) }
}
