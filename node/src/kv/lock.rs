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

use std::num::NonZeroU64;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use muster_client::api::Key;
use muster_client::api::lease::lock_prefix;
use muster_client::api::txn::Relation;
use tokio::time::{Instant, sleep};

use super::service::Keyspace;
use super::{
    Compare, Field, Freshness, Keys, LeaseId, Lifetime, Operation, PageQuery, Put, ReadError, Rejection, Step, Txn,
    WriteError,
};

/// A client that holds a lock or waits for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holder {
    /// The fencing token: the create revision of its key.
    pub token: u64,
    /// Its lease.
    pub lease: LeaseId,
    /// Its key.
    pub key: Bytes,
    /// The value of that key.
    pub value: Bytes,
}

/// The lease with which a client asks for a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockLease {
    /// A new lease with this time to live. The node renews it during the wait, and revokes it if the wait fails.
    New(Duration),
    /// A lease of the client. Its key stays in the queue if the wait fails, because another request may wait for it.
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
        [&self.prefix, format!("{:01$x}", lease.0, if self.is_of_etcd { 1 } else { 16 }).as_bytes()].concat().into()
    }
}

impl Keyspace {
    /// Waits for a lock until `wait` has passed or `left` completes. `None`: another client still holds it. Each step may
    /// take `timeout`.
    pub async fn lock(
        self: &Arc<Self>,
        name: &LockName,
        (lease, value): (LockLease, Bytes),
        wait: Duration,
        left: impl Future<Output = ()>,
        timeout: Duration,
    ) -> Result<Option<Holder>, WriteError> {
        let until = Instant::now() + wait;
        let ttl = match lease {
            LockLease::Given(id) => return self.queue_up(name, (id, value), until, left, timeout).await,
            LockLease::New(ttl) => ttl,
        };
        let id = self.grant(None, ttl, None, timeout).await?;
        let mut unclaimed = Unclaimed { keyspace: self, lease: Some(id), timeout };
        let renew = async {
            loop {
                sleep(ttl / 3).await;
                // If the lease ends, the wait notices that.
                let _: Result<_, _> = self.renew(id, timeout).await;
            }
        };
        let locked = tokio::select! {
            locked = self.queue_up(name, (id, value), until, left, timeout) => locked,
            never = renew => never,
        };
        let locked = match locked {
            // The client gets the whole time to live.
            Ok(Some(holder)) => self.renew(id, timeout).await.map(|_| Some(holder)).map_err(Into::into),
            other => other,
        };
        if !matches!(locked, Ok(Some(_))) {
            // Otherwise the lease expires.
            let _: Result<_, _> = self.write(Operation::Revoke(id), None, timeout.min(ttl)).await;
        }
        unclaimed.lease = None;
        locked
    }

    async fn queue_up(
        &self,
        name: &LockName,
        (lease, value): (LeaseId, Bytes),
        until: Instant,
        left: impl Future<Output = ()>,
        timeout: Duration,
    ) -> Result<Option<Holder>, WriteError> {
        let key = name.key(lease);
        let absent = Compare { keys: Keys::One(key.clone()), relation: Relation::Equal, field: Field::Create(0) };
        let put = Step::Put(Put { lifetime: Lifetime::Lease(lease), ..Put::new(key.clone(), value) });
        self.txn(Arc::new(Txn { compares: vec![absent], then: vec![put], otherwise: Vec::new() }), None, timeout)
            .await?;
        let mut left = pin!(left);
        loop {
            let (queue, revision) = self.queue(name, timeout).await?;
            let place = queue.iter().position(|waiter| waiter.key == key);
            let Some(ahead) = place.ok_or(WriteError::Rejected(Rejection::NoLease(lease)))?.checked_sub(1) else {
                return Ok(queue.into_iter().next());
            };
            let changed = |key: &Bytes| self.changed(key.clone(), revision, until, timeout);
            let has_changed = tokio::select! {
                ahead = changed(&queue[ahead].key) => ahead?,
                // The client's own key changes when its lease ends.
                own = changed(&key) => own?,
                () = &mut left => false,
            };
            if !has_changed {
                return Ok(None);
            }
        }
    }

    /// The holder of a lock, if it has one.
    pub async fn holder(&self, name: &LockName, timeout: Duration) -> Result<Option<Holder>, ReadError> {
        Ok(self.queue(name, timeout).await?.0.into_iter().next())
    }

    /// Releases a lock, and returns the revision of that. `None`: no client has this token any more.
    pub async fn unlock(&self, name: &LockName, token: u64, timeout: Duration) -> Result<Option<u64>, WriteError> {
        let (queue, _) = self.queue(name, timeout).await?;
        let Some(Holder { key, .. }) = queue.into_iter().find(|holder| holder.token == token) else { return Ok(None) };
        let keys = Keys::One(key);
        let same = Compare { keys: keys.clone(), relation: Relation::Equal, field: Field::Create(token) };
        let txn = Txn { compares: vec![same], then: vec![Step::Delete(keys)], otherwise: Vec::new() };
        let released = self.txn(Arc::new(txn), None, timeout).await?;
        Ok((released.path == [true]).then_some(released.revision))
    }

    /// The clients of a lock in their order, and the revision at which that was so.
    async fn queue(&self, name: &LockName, timeout: Duration) -> Result<(Vec<Holder>, u64), ReadError> {
        let prefix = &name.prefix;
        let (mut query, mut queue) = (PageQuery::from(Keys::Prefix(prefix.clone())), Vec::new());
        loop {
            let page = self.list(query.clone(), Freshness::LINEARIZABLE, timeout).await?.data;
            (query.start_after, query.revision) = (page.next(), Some(page.revision));
            // The name counts, not the lease: a holder must not lose its lock unawares because it has put its key anew.
            queue.extend(page.items.into_iter().filter_map(|(key, found)| {
                let named = str::from_utf8(&key[prefix.len()..]).ok().and_then(|id| id.parse().ok());
                // In etcd, every key with the prefix waits in the queue. Only the caller's own lease is ever returned.
                let lease = named.or(name.is_of_etcd.then_some(LeaseId(NonZeroU64::MAX)))?;
                Some(Holder { token: found.create_revision, lease, key, value: found.value })
            }));
            if !page.more {
                queue.sort_by_key(|holder| holder.token);
                return Ok((queue, page.revision));
            }
        }
    }
}

/// A new lease that no client knows yet. It is revoked if its request is dropped, so that it does not block the lock.
struct Unclaimed<'a> {
    keyspace: &'a Arc<Keyspace>,
    lease: Option<LeaseId>,
    timeout: Duration,
}

impl Drop for Unclaimed<'_> {
    fn drop(&mut self) {
        if let (Some(id), Ok(runtime)) = (self.lease, tokio::runtime::Handle::try_current()) {
            let (keyspace, timeout) = (self.keyspace.clone(), self.timeout);
            runtime.spawn(async move { keyspace.write(Operation::Revoke(id), None, timeout).await });
        }
    }
}
