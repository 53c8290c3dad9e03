//! Locks, made of keys, leases and watches.
//!
//! ```text
//! _locks/backup/<lease A>   created at revision 7    holds the lock, with the token 7
//! _locks/backup/<lease C>   created at revision 8    watches the key of A
//! _locks/backup/<lease B>   created at revision 12   watches the key of C
//! ```
//!
//! Each client puts a key with its lease, and the oldest key holds the lock. So clients get the lock in the order in
//! which they asked, tokens grow, and a release wakes only one client.
//!
//! # Calls that give up
//!
//! A call that ends without the lock must remove its key, because the lease may live on. But all calls with one lease
//! share that key, also on different nodes, and another call may have reported the lock. The modify revision decides:
//!
//! | the call finds | it writes the key | if it gives up, it deletes the key |
//! |---|---|---|
//! | no key | at once, and owns it | unless another call has written the key since |
//! | a key that waits | once, if the key still waits, and owns it | the same |
//! | a key that holds the lock, and that it does not own | before it reports the lock | never |
//!
//! So at most one call can delete a key, and no call can once the lock was reported.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use muster_api::Key;
use muster_api::lease::lock_prefix;
use muster_api::txn::Relation;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use crate::model::{
    Author, Compare, Condition, Field, Freshness, Keys, LeaseId, Lifetime, Operation, Origin, PageQuery, Put,
    ReadError, Step, Txn, WriteError,
};
use crate::service::kv::Keyspace;

/// Ten years. A cleanup waits for a leader without a limit, because no lease expires meanwhile.
const FOR_EVER: Duration = Duration::from_secs(10 * 365 * 24 * 3_600);
/// The pause before a cleanup that was refused is tried again.
const RETRY: Duration = Duration::from_millis(100);

/// A client that holds a lock or waits for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Contender {
    /// The fencing token: the create revision of its key.
    pub token: u64,
    /// Its lease.
    pub lease: LeaseId,
    /// Its key.
    pub key: Bytes,
    /// The value of that key.
    pub value: Bytes,
    /// The modify revision of that key.
    modified: u64,
}

/// A request for a lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockRequest {
    /// The lock.
    pub name: LockName,
    /// The client. The node cleans up in its own name, because the client may have lost its permissions by then.
    pub author: Author,
    /// The lease of the client's key.
    pub lease: LockLease,
    /// The value of that key. `None`: a new key is empty, and an existing key keeps its value.
    pub value: Option<Bytes>,
    /// How long the call waits; `None`: until it is dropped. A client that sets a limit can ask again, so its
    /// [`LockLease::Given`] keeps the place in the queue when the time is over or the node stops.
    pub wait: Option<Duration>,
    /// How long each read or write may take.
    pub timeout: Duration,
}

/// The lease with which a client asks for a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockLease {
    /// A new lease with this time to live. The node renews it during the wait, and revokes it if the wait fails.
    New(Duration),
    /// A lease of the client.
    Given(LeaseId),
}

/// The place of a lock among the keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockName {
    /// The prefix of its keys.
    pub prefix: Bytes,
    is_of_etcd: bool,
}

impl LockName {
    /// A lock of Muster's API.
    pub fn new(name: &Key) -> Self {
        Self { prefix: lock_prefix(name).into(), is_of_etcd: false }
    }

    /// A lock or an election of etcd's API. It has the keys that etcd's Go client makes for it.
    pub fn of_etcd(name: &[u8]) -> Self {
        Self { prefix: [name, b"/"].concat().into(), is_of_etcd: true }
    }

    /// The key of a client.
    pub fn key(&self, lease: LeaseId) -> Bytes {
        let id = match (self.is_of_etcd, lease.0.get() as i64) {
            (false, _) => lease.to_string(),
            (true, id @ ..0) => format!("-{:x}", id.unsigned_abs()),
            (true, id) => format!("{id:x}"),
        };
        [&self.prefix, id.as_bytes()].concat().into()
    }
}

impl Keyspace {
    /// Waits for a lock. `None`: another client still holds it. Drop the future to leave the queue.
    pub async fn lock(self: &Arc<Self>, request: &LockRequest) -> Result<Option<Contender>, WriteError> {
        let until = Instant::now() + request.wait.unwrap_or(FOR_EVER);
        let lease = match request.lease {
            LockLease::New(ttl) => return self.lock_with_new_lease(request, ttl, until).await,
            LockLease::Given(id) => id,
        };
        let mut waiter = Waiter::new(self, request, lease);
        let locked = waiter.wait(until).await;
        let asks_elsewhere = request.wait.is_some() && self.is_stopping();
        if locked.is_ok() || asks_elsewhere {
            waiter.keep_key();
        }
        locked
    }

    async fn lock_with_new_lease(
        self: &Arc<Self>,
        request: &LockRequest,
        ttl: Duration,
        until: Instant,
    ) -> Result<Option<Contender>, WriteError> {
        let timeout = request.timeout;
        let (lease, revoke) = self.grant_for_call(request, ttl).await?;
        let renew = async {
            loop {
                sleep(ttl / 3).await;
                // If the lease ends, the wait notices that.
                let _: Result<_, _> = self.renew(lease, timeout).await;
            }
        };
        let mut waiter = Waiter::new(self, request, lease);
        let locked = tokio::select! {
            locked = waiter.wait(until) => locked?,
            never = renew => never,
        };
        // The key ends with the lease.
        waiter.keep_key();
        if locked.is_some() {
            // The client gets the whole time to live.
            self.renew(lease, timeout).await?;
            revoke.cancel();
        } else if self.write(Operation::Revoke(lease), Origin::NODE, timeout.min(ttl)).await.is_ok() {
            // The answer has waited for this write, so that the client's next request does not queue behind the key.
            revoke.cancel();
        }
        Ok(locked)
    }

    /// Grants a lease that the cleanup revokes, even if the call ends before the grant does.
    async fn grant_for_call(
        self: &Arc<Self>,
        request: &LockRequest,
        ttl: Duration,
    ) -> Result<(LeaseId, Cleanup), WriteError> {
        let keyspace = self.clone();
        let origin = Origin::from(&request.author);
        let timeout = request.timeout;
        let (answer, answered) = oneshot::channel();
        let revoke = Cleanup::prepare(self, async move {
            let granted = keyspace.grant(None, ttl, origin, timeout).await;
            let _: Result<_, _> = answer.send(granted.clone());
            granted.ok().map(Operation::Revoke)
        });
        let lease = answered.await.map_err(|_| WriteError::Unknown)??;
        Ok((lease, revoke))
    }

    /// The holder of a lock, if it has one.
    pub async fn holder(&self, name: &LockName, timeout: Duration) -> Result<Option<Contender>, ReadError> {
        Ok(self.queue(name, timeout).await?.0.into_iter().next())
    }

    /// Releases a lock, and returns the revision of that. `None`: no client has this token any more.
    pub async fn unlock(
        &self,
        name: &LockName,
        token: u64,
        author: &Author,
        timeout: Duration,
    ) -> Result<Option<u64>, WriteError> {
        let (queue, _) = self.queue(name, timeout).await?;
        let Some(Contender { key, .. }) = queue.into_iter().find(|contender| contender.token == token) else {
            return Ok(None);
        };
        let compares = vec![created_at(&key, token)];
        let txn = Txn { compares, then: vec![Step::Delete(Keys::One(key))], otherwise: Vec::new() };
        let released = self.txn(Arc::new(txn), author.into(), timeout).await?;
        Ok((released.path == [true]).then_some(released.revision))
    }

    /// The clients of a lock in their order, and the revision at which that was so.
    async fn queue(&self, name: &LockName, timeout: Duration) -> Result<(Vec<Contender>, u64), ReadError> {
        let prefix = &name.prefix;
        let mut query = PageQuery::from(Keys::Prefix(prefix.clone()));
        let mut queue = Vec::new();
        loop {
            let page = self.list(query.clone(), Freshness::LINEARIZABLE, timeout).await?.data;
            query.start_after = page.next();
            query.revision = Some(page.revision);
            // The name counts, not the lease: a holder must not lose its lock unawares because it has put its key anew.
            queue.extend(page.items.into_iter().filter_map(|(key, found)| {
                let named = str::from_utf8(&key[prefix.len()..]).ok().and_then(|id| id.parse().ok());
                // In etcd, every key with the prefix waits in the queue. Only the caller's own lease is ever returned.
                let lease = named.or(name.is_of_etcd.then_some(LeaseId(NonZeroU64::MAX)))?;
                Some(Contender {
                    token: found.create_revision,
                    lease,
                    key,
                    value: found.value,
                    modified: found.modify_revision,
                })
            }));
            if !page.more {
                queue.sort_by_key(|contender| contender.token);
                return Ok((queue, page.revision));
            }
        }
    }
}

/// One call in the queue of a lock.
struct Waiter<'a> {
    keyspace: &'a Arc<Keyspace>,
    request: &'a LockRequest,
    lease: LeaseId,
    key: Bytes,
    /// Deletes the key if this call still owns it.
    cleanup: Option<Cleanup>,
}

impl<'a> Waiter<'a> {
    fn new(keyspace: &'a Arc<Keyspace>, request: &'a LockRequest, lease: LeaseId) -> Self {
        Self { keyspace, request, lease, key: request.name.key(lease), cleanup: None }
    }

    async fn wait(&mut self, until: Instant) -> Result<Option<Contender>, WriteError> {
        // The revision at which this call took the ownership of the key.
        let mut written = None;
        loop {
            let (queue, revision) = self.keyspace.queue(&self.request.name, self.request.timeout).await?;
            let place = queue.iter().position(|waiter| waiter.key == self.key);
            match (place, written) {
                // The client may have held and released the lock through another call. It must not get it again.
                (None, Some(written)) if queue.first().is_none_or(|holder| holder.token > written) => {
                    return Err(self.why_deleted().await);
                }
                (None, _) => written = self.own(self.create()).await?,
                (Some(0), _) => {
                    let own = &queue[0];
                    if written == Some(own.modified) || self.claim(own).await? {
                        let value = self.request.value.as_ref().unwrap_or(&own.value).clone();
                        return Ok(Some(Contender { lease: self.lease, value, ..own.clone() }));
                    }
                }
                (Some(place), None) => {
                    let rewrite = self.rewrite(&queue[place - 1..=place]);
                    written = self.own(rewrite).await?;
                }
                (Some(place), Some(_)) => {
                    if !self.changed(&queue[place - 1], revision, until).await? {
                        return Ok(None);
                    }
                }
            }
        }
    }

    fn keep_key(self) {
        if let Some(cleanup) = self.cleanup {
            cleanup.cancel();
        }
    }

    /// The transaction that creates the key.
    fn create(&self) -> Txn {
        let value = self.request.value.clone().unwrap_or_default();
        let put = Put { lifetime: Lifetime::Lease(self.lease), ..Put::new(self.key.clone(), value) };
        Txn { compares: vec![created_at(&self.key, 0)], then: vec![Step::Put(put)], otherwise: Vec::new() }
    }

    /// The transaction that writes the key again, if these clients are still in the queue.
    fn rewrite(&self, present: &[Contender]) -> Txn {
        let compares = present.iter().map(|client| created_at(&client.key, client.token)).collect();
        let value = self.request.value.clone();
        let put = Put { key: self.key.clone(), value, content_type: None, lifetime: Lifetime::Unchanged };
        Txn { compares, then: vec![Step::Put(put)], otherwise: Vec::new() }
    }

    /// Writes the key as its owner, and returns the revision. `None`: the queue has changed, and nothing was written.
    ///
    /// The write is a part of the cleanup. It may commit long after this call has ended, and must be undone then.
    async fn own(&mut self, txn: Txn) -> Result<Option<u64>, WriteError> {
        let keyspace = self.keyspace.clone();
        let key = self.key.clone();
        let author = self.request.author.clone();
        let (answer, answered) = oneshot::channel();
        self.cleanup = Some(Cleanup::prepare(self.keyspace, async move {
            let written = put_if(&keyspace, txn, &author, FOR_EVER).await;
            let _: Result<_, _> = answer.send(written.clone());
            let revision = written.ok().flatten()?;
            Some(Operation::Delete(key, Condition::ModifiedAt(vec![revision])))
        }));
        match timeout(self.request.timeout, answered).await {
            Ok(Ok(written)) => written,
            Ok(Err(_)) | Err(_) => Err(WriteError::Unknown),
        }
    }

    /// Writes the key that holds the lock, so that its owner can no longer delete it. False: the key is gone.
    async fn claim(&self, own: &Contender) -> Result<bool, WriteError> {
        let txn = self.rewrite(std::slice::from_ref(own));
        Ok(put_if(self.keyspace, txn, &self.request.author, self.request.timeout).await?.is_some())
    }

    /// Waits for a change of this call's key, or of the key ahead. False: `until` came first.
    async fn changed(&self, ahead: &Contender, revision: u64, until: Instant) -> Result<bool, ReadError> {
        let changed = |key: &Bytes| self.keyspace.changed(key.clone(), revision, until, self.request.timeout);
        tokio::select! {
            ahead = changed(&ahead.key) => ahead,
            own = changed(&self.key) => own,
        }
    }

    /// The error for a call whose key is gone. Usually its lease has ended.
    async fn why_deleted(&self) -> WriteError {
        match self.keyspace.lease(self.lease, None, 0, self.request.timeout).await {
            Ok(_) => {
                WriteError::NotReady("another request has removed this lease from the queue; ask again".to_owned())
            }
            Err(error) => error.into(),
        }
    }
}

/// A write that the node makes when this value is dropped.
struct Cleanup(oneshot::Sender<()>);

impl Cleanup {
    /// Runs `undo` at once and to its end. It returns the write, or `None` if there is nothing to undo.
    fn prepare(keyspace: &Arc<Keyspace>, undo: impl Future<Output = Option<Operation>> + Send + 'static) -> Self {
        let (cancel, cancelled) = oneshot::channel();
        let writer = keyspace.clone();
        keyspace.spawn_cleanup(async move {
            let Some(undo) = undo.await else { return };
            if cancelled.await.is_ok() {
                return;
            }
            loop {
                match writer.change(undo.clone(), Origin::NODE, Instant::now() + FOR_EVER).await {
                    Ok(_) | Err(WriteError::ConditionFailed { .. } | WriteError::Rejected(_)) => return,
                    Err(_) => sleep(RETRY).await,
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
async fn put_if(keyspace: &Keyspace, txn: Txn, author: &Author, timeout: Duration) -> Result<Option<u64>, WriteError> {
    let result = keyspace.txn(Arc::new(txn), author.into(), timeout).await?;
    Ok((result.path == [true]).then_some(result.revision))
}

/// The condition that a key has this create revision; 0: that it is absent.
fn created_at(key: &Bytes, revision: u64) -> Compare {
    Compare { keys: Keys::One(key.clone()), relation: Relation::Equal, field: Field::Create(revision) }
}
