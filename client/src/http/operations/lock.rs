//! Locks with fencing tokens, and the election of a leader among the instances of a program.

use std::convert::Infallible;
use std::future::IntoFuture;
use std::pin::pin;
use std::time::Duration;

use futures_util::stream::try_unfold;
use futures_util::{Stream, TryStreamExt};
use reqwest::Method;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::lease::Lease;
use super::watch::Watch;
use super::write::CallFuture;
use crate::api::kv::{DeleteResponse, Value};
use crate::api::lease::{AcquireRequest, Holder, lock_prefix};
use crate::api::quantity::Span;
use crate::api::txn::Condition;
use crate::api::{ErrorCode, Key};
use crate::http::client::{Client, FOREVER};
use crate::http::error::Error;
use crate::http::routing::routes::Destination;
use crate::http::transport::target::RequestTarget;
use crate::http::transport::{Request, descriptors};

/// The default TTL of a lock's lease. It is long enough to survive several leader elections, and short enough that a
/// dead holder does not block other clients for long.
const DEFAULT_TTL: Duration = Duration::from_secs(10);
/// The maximum duration of one long poll for a lock. It is short so that the client soon moves on from a hung node. The
/// client keeps its position in the queue between polls.
const LONG_POLL_DURATION: Duration = Duration::from_secs(5);
/// How long the client tries to leave the lock's queue after it has stopped waiting for the lock.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a request that failed.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How often a lock is checked if it cannot have a connection of its own.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A request for a lock; await it. See [`Client::lock`].
#[derive(Debug, Clone)]
#[must_use = "nothing is sent until it is awaited"]
pub struct LockBuilder {
    client: Client,
    name: Key,
    ttl: Duration,
    wait: Duration,
    limit: u32,
    value: Value,
}

/// A lock that this client holds. Its lease renews itself.
///
/// If this value is dropped, a background task releases the lock. A program that exits does not wait for that task, so
/// the lock would then last until its TTL expires. [`Self::release`] waits until the lock is free.
#[derive(Debug)]
#[must_use = "the lock is released when this value is dropped"]
pub struct Lock {
    client: Client,
    holder: Holder,
    lease: Lease,
}

/// An election among the instances of a program: a lock whose holder is the leader and publishes a value, such as its
/// address.
#[derive(Debug, Clone)]
pub struct Election {
    client: Client,
    name: Key,
}

impl Client {
    /// Waits for a lock. Clients acquire the lock in the order in which they requested it.
    ///
    /// A holder can lose its lock without noticing in time, for example while its process is paused. So pass
    /// [`Lock::token`] to the resource that the lock protects, or add [`Lock::fencing_condition`] to transactions.
    /// `client/examples/lock.rs` shows both.
    ///
    /// # Errors
    /// - [`ErrorCode::LockHeld`] if another client still holds the lock after [`LockBuilder::wait`], or
    ///   [`ErrorCode::NotFound`] if the lease of this request expired at the end of the wait.
    /// - [`Error::Invalid`] if the name is not a valid key, and [`ErrorCode::BadRequest`] if it has more than 256 bytes,
    ///   or the TTL or the limit is invalid.
    /// - [`ErrorCode::TooLarge`] if the value is too large.
    /// - The [common errors](Error#common-errors).
    pub fn lock(&self, name: impl Into<Key>) -> LockBuilder {
        LockBuilder {
            client: self.clone(),
            name: name.into(),
            ttl: DEFAULT_TTL,
            wait: FOREVER,
            limit: 1,
            value: Value::default(),
        }
    }

    /// Returns the holder of a lock, if it has one. Of several holders, it returns the oldest.
    ///
    /// # Errors
    /// - [`Error::Invalid`] if the name is not a valid key, and [`ErrorCode::BadRequest`] if it has more than 256
    ///   bytes.
    /// - The [common errors](Error#common-errors).
    pub async fn holder(&self, name: impl Into<Key>) -> Result<Option<Holder>, Error> {
        self.send_read(RequestTarget::new(lock_path(&name.into())?), Destination::Leader).await?.parse_json_if_found()
    }

    /// Releases a lock for whichever client holds it, or waits for it, with this fencing token. That client's lease
    /// stays. Use it for a stuck lock; a holder calls [`Lock::release`].
    ///
    /// # Errors
    /// - [`ErrorCode::NotFound`] if no client has this token.
    /// - [`ErrorCode::Forbidden`] unless the user may take the lock, or has the role `operator`.
    /// - The errors of [`Self::holder`].
    pub async fn release_lock(&self, name: impl Into<Key>, token: u64) -> Result<DeleteResponse, Error> {
        let target = RequestTarget::new(lock_path(&name.into())?).with_query("token", token).into_string();
        let request =
            Request { method: Method::DELETE, is_write: true, may_wait_on_node: true, ..Request::get(target) };
        self.send_with_retries(&request, Destination::Leader, None).await?.parse_json(true)
    }

    /// Returns the election of this name. `client/examples/election.rs` shows its use.
    pub fn election(&self, name: impl Into<Key>) -> Election {
        Election { client: self.clone(), name: name.into() }
    }
}

fn lock_path(name: &Key) -> Result<String, Error> {
    Ok(format!("/locks/{}", Key::new(name)?.to_path()))
}

impl LockBuilder {
    /// Sets how long the lock outlives a holder that has died. The minimum is 1 s, and the default is 10 s.
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { ttl, ..self }
    }

    /// Gives up after this time with [`ErrorCode::LockHeld`], if another client holds the lock. Default: never.
    ///
    /// With zero, the call tries once, and ends within the client's attempt timeout even if the cluster has no quorum.
    pub fn wait(self, wait: Duration) -> Self {
        Self { wait: wait.min(FOREVER), ..self }
    }

    /// Makes the lock a fair semaphore that up to `limit` clients hold at once. The range is 1 to 100, and the default is 1.
    ///
    /// A client holds the lock when fewer clients are ahead of it than the smallest limit among those clients and itself.
    /// So a client without a limit still holds the lock alone.
    ///
    /// Several [tokens](Lock::token) are then valid at once, so a resource must not reject a token for being lower than
    /// another. [`Lock::fencing_condition`] still works.
    pub fn limit(self, limit: u32) -> Self {
        Self { limit, ..self }
    }

    /// Sets a value that other clients can read from the holder, up to 2 KiB.
    pub fn value(self, value: impl Into<Vec<u8>>) -> Self {
        Self { value: Value(value.into().into()), ..self }
    }

    /// Waits for the lock, unless `cancel` completes first. In that case, leaves the lock's queue and returns the
    /// output of `cancel` as the inner error.
    ///
    /// If this future is dropped instead, a background task leaves the queue. A program that exits does not wait for
    /// that task.
    ///
    /// # Errors
    /// As for [`Client::lock`].
    pub async fn unless<T>(self, cancel: impl Future<Output = T>) -> Result<Result<Lock, T>, Error> {
        let path = lock_path(&self.name)?;
        let until = Instant::now() + self.wait;
        let mut cancel = pin!(cancel);
        let mut lease = tokio::select! {
            lease = self.grant_lease(until) => lease?,
            cancelled = &mut cancel => return Ok(Err(cancelled)),
        };
        lease.revokes_on_drop = true;
        let failed = tokio::select! {
            holder = self.poll_until_acquired(&path, until, &mut lease) => match holder {
                Ok(holder) => return Ok(Ok(Lock { holder, client: self.client, lease })),
                Err(error) => Err(error),
            },
            cancelled = cancel => Ok(Err(cancelled)),
        };
        // Revoke the lease to leave the lock's queue. If that fails, the lease expires on its own.
        let _: Result<_, _> = timeout(self.request_timeout(LEAVE_TIMEOUT, until), lease.revoke_best_effort()).await;
        failed
    }

    async fn grant_lease(&self, until: Instant) -> Result<Lease, Error> {
        self.client.lease_within(self.ttl, self.request_timeout(self.client.shared.settings.timeout, until)).await
    }

    /// Returns the timeout of one request. If the caller does not wait, all requests share the time of one attempt.
    fn request_timeout(&self, usual: Duration, until: Instant) -> Duration {
        let left = until + self.client.shared.settings.attempt_timeout - Instant::now();
        if self.wait.is_zero() { usual.min(left) } else { usual }
    }

    /// Long-polls for the lock until it is acquired or the deadline `until` passes. If `lease` expires meanwhile, it is
    /// replaced with a new lease.
    async fn poll_until_acquired(&self, path: &str, until: Instant, lease: &mut Lease) -> Result<Holder, Error> {
        loop {
            // Join the lock's queue, or keep waiting in it. If the node grants the lock, accept it only if this
            // client's lease is certain to be still alive.
            let connection = descriptors::reserve_for_lock();
            let longest = if connection.is_some() { LONG_POLL_DURATION } else { Duration::ZERO };
            let wait = until.saturating_duration_since(Instant::now()).min(longest);
            let mut body = AcquireRequest::with_lease(lease.id());
            body.wait = Some(Span(wait));
            body.limit = (self.limit != 1).then_some(self.limit);
            body.value = Some(self.value.clone());
            let request = Request {
                is_idempotent: true,
                ignores_attempt_timeout: true,
                may_wait_on_node: true,
                ..Request::new_json_write(Method::POST, path.to_owned(), &body)?
            };
            // The polls of other locks must not delay the last attempt beyond the caller's deadline.
            let poll = match connection {
                Some(_) => None,
                None => timeout_at(until, descriptors::reserve_for_poll()).await.ok().flatten(),
            };
            let started = Instant::now();
            let login = self.client.shared.transport.login();
            let error = match self
                .client
                .send_with_retries(
                    &request,
                    Destination::Leader,
                    Some(self.request_timeout(wait + LONG_POLL_DURATION, until)),
                )
                .await
            {
                Ok(response) if !lease.remaining().is_zero() => return response.parse_json(true),
                response => response.err(),
            };
            drop(poll);

            // `LockHeld` means that the lock is still taken, and `NotFound` that the lease has ended.
            let code = error.as_ref().and_then(Error::code);
            // The old token or profile has expired during the poll. The lease keeps its position in the queue.
            if code == Some(ErrorCode::Unauthenticated) && login != self.client.shared.transport.login() {
                continue;
            }
            if let Some(error) = error {
                let may_help = error.is_temporary() || matches!(code, Some(ErrorCode::LockHeld | ErrorCode::NotFound));
                // A proxy's temporary error is retried for the whole poll, so an early one is final.
                let is_rejected = matches!(error, Error::InvalidResponse { .. }) && started.elapsed() < wait;
                if !may_help || is_rejected || Instant::now() >= until {
                    return Err(error);
                }
            }

            // Pause before retrying, unless the node has already waited for a whole long poll.
            match (code, connection) {
                (Some(ErrorCode::LockHeld), Some(_)) => {}
                (Some(ErrorCode::LockHeld), None) => sleep_until(until.min(Instant::now() + POLL_INTERVAL)).await,
                _ => sleep(RETRY_DELAY).await,
            }
            if lease.remaining().is_zero() || code == Some(ErrorCode::NotFound) {
                // Rejoin the queue with a new lease. If the grant fails temporarily, the next iteration retries it.
                let mut new = match self.grant_lease(until).await {
                    Ok(new) => new,
                    Err(error) if error.is_temporary() => continue,
                    Err(error) => return Err(error),
                };
                new.revokes_on_drop = true;
                // Revoke the old lease. Its key may still be in the queue, where it would block the new lease's key.
                std::mem::replace(lease, new).revoke_best_effort().await;
            }
        }
    }
}

impl IntoFuture for LockBuilder {
    type Output = Result<Lock, Error>;
    type IntoFuture = CallFuture<Lock>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async {
            let Ok(lock) = self.unless(std::future::pending::<Infallible>()).await?;
            Ok(lock)
        })
    }
}

impl Lock {
    /// Returns the fencing token. Each holder's token is higher than those of all earlier holders, so a protected
    /// resource can reject outdated tokens. That does not work with a [limit](LockBuilder::limit) above 1.
    pub fn token(&self) -> u64 {
        self.holder.token
    }

    /// The holder's key. Its create revision is the fencing token.
    pub fn key(&self) -> &Key {
        &self.holder.key
    }

    /// Returns a transaction condition that is true only while this client holds the lock.
    pub fn fencing_condition(&self) -> Condition {
        Condition::create_revision(&self.holder.key, self.holder.token)
    }

    /// Returns the lock's lease. The caller may attach other keys to it.
    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Waits until the lock is lost or may be lost: either its lease was not renewed in time, or another client has
    /// released the lock.
    pub async fn lost(&self) {
        let released = async {
            let Holder { key, token, .. } = &self.holder;
            let client = self.client.for_background_task();
            loop {
                let may_watch = descriptors::reserve_for_lock().is_some();
                let changes = if may_watch { client.watch_key(key).await.ok() } else { None };
                let since = changes.as_ref().and_then(Watch::completed).unwrap_or(0).max(*token);
                let poll = if may_watch { None } else { descriptors::reserve_for_poll().await };
                let found = client.get(key).min_revision(since).await;
                drop(poll);
                match (found, changes) {
                    (Ok(found), _) if found.as_ref().is_none_or(|found| found.create_revision != *token) => return,
                    (Ok(_), Some(mut changes)) => {
                        if changes.try_next().await.is_err() {
                            sleep(RETRY_DELAY).await;
                        }
                    }
                    (Ok(_) | Err(_), _) => sleep(POLL_INTERVAL).await,
                }
            }
        };
        tokio::select! {
            () = self.lease.lost() => {}
            () = released => {}
        }
    }

    /// Frees the lock, and deletes the other keys of its lease. It is not an error if the lock was lost before.
    ///
    /// # Errors
    /// [`ErrorCode::Forbidden`] unless the user may write all keys of the lease, and the
    /// [common errors](Error#common-errors). After an error, the lock is free once its time to live has passed.
    pub async fn release(self) -> Result<(), Error> {
        match self.lease.revoke().await {
            Err(error) if error.code() != Some(ErrorCode::NotFound) => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }
}

impl Election {
    /// Waits until this instance is the leader. Other instances can read `value`, which might be this instance's
    /// address. The instance stays the leader until it releases or loses the lock.
    ///
    /// # Errors
    /// As for [`Client::lock`].
    pub fn campaign(&self, value: impl Into<Vec<u8>>) -> LockBuilder {
        self.client.lock(&self.name).value(value)
    }

    /// Returns the leader, if there is one.
    ///
    /// # Errors
    /// As for [`Client::holder`].
    pub async fn leader(&self) -> Result<Option<Holder>, Error> {
        self.client.holder(&self.name).await
    }

    /// Returns a stream of the current leader and each later change. The stream may skip a leader that is replaced
    /// immediately.
    ///
    /// # Errors
    /// The stream continues through a compaction or a restore. It ends after any other error of [`Client::watch_prefix`] or of
    /// the running [`Watch`], or a permanent error of [`Client::holder`].
    pub fn observe(&self) -> impl Stream<Item = Result<Option<Holder>, Error>> + Send + use<> {
        // The application must still learn from its next call that the cluster was replaced.
        let election = Self { client: self.client.for_background_task(), name: self.name.clone() };
        try_unfold((election, None, None), async |(election, mut changes, known)| {
            loop {
                match election.next_leader(&mut changes, known.as_ref()).await {
                    Ok(leader) => return Ok(Some((leader.clone(), (election, changes, Some(leader))))),
                    Err(Error::Compacted { .. } | Error::ClusterReplaced { .. }) => changes = None,
                    Err(error) => return Err(error),
                }
            }
        })
    }

    /// Waits until the leader differs from `known`. Starts the watch `changes` if there is none.
    async fn next_leader(
        &self,
        changes: &mut Option<Watch>,
        known: Option<&Option<Holder>>,
    ) -> Result<Option<Holder>, Error> {
        let changes = match changes {
            Some(changes) => changes,
            None => changes.insert(self.client.watch_prefix(lock_prefix(&self.name)).await?),
        };
        loop {
            match self.leader().await {
                Ok(leader) if known != Some(&leader) => return Ok(leader),
                Ok(_) => drop(changes.try_next().await?),
                Err(error) if error.is_temporary() => sleep(RETRY_DELAY).await,
                Err(error) => return Err(error),
            }
        }
    }
}
