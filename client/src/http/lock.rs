//! Locks with fencing tokens, and the election of a leader among the instances of a program.

use std::convert::Infallible;
use std::future::IntoFuture;
use std::pin::pin;
use std::time::Duration;

use futures_util::stream::try_unfold;
use futures_util::{Stream, TryStreamExt};
use reqwest::Method;
use tokio::time::{Instant, sleep, timeout};

use super::client::{Client, FOR_EVER};
use super::error::Error;
use super::lease::Lease;
use super::routes::Aim;
use super::target::Target;
use super::transport::Request;
use super::write::Call;
use crate::api::kv::Value;
use crate::api::lease::{Acquire, Holder, lock_prefix};
use crate::api::quantity::Span;
use crate::api::txn::Condition;
use crate::api::{ErrorCode, Key};

/// 10 s: several elections fit into it, and a dead holder does not block others for long.
const DEFAULT_TTL: Duration = Duration::from_secs(10);
/// One request waits up to 5 s, so that the client soon leaves a node that hangs. It keeps its place in the queue.
const POLL: Duration = Duration::from_secs(5);
/// A client that gives up tries for 2 s to leave the queue.
const LEAVE: Duration = Duration::from_secs(2);
/// The pause after a request that failed.
const PAUSE: Duration = Duration::from_millis(100);

/// A request for a lock; await it. See [`Client::lock`].
#[derive(Debug, Clone)]
#[must_use = "nothing is sent until it is awaited"]
pub struct Locking {
    client: Client,
    name: Key,
    ttl: Duration,
    wait: Duration,
    value: Value,
}

/// A lock that this client holds. Its lease renews itself.
///
/// If it is dropped, the lock is free after its time to live. [`Self::release`] frees it at once.
#[derive(Debug)]
pub struct Lock {
    client: Client,
    holder: Holder,
    lease: Lease,
}

/// An election among the instances of a program: a lock whose holder tells the others who it is.
#[derive(Debug, Clone)]
pub struct Election {
    client: Client,
    name: Key,
}

impl Client {
    /// Waits for a lock. Clients get it in the order in which they asked.
    ///
    /// A holder can lose its lock without noticing in time, for example while its process is paused. So pass
    /// [`Lock::token`] to the resource that the lock protects, or add [`Lock::is_held`] to transactions.
    /// `client/examples/lock.rs` shows both.
    pub fn lock(&self, name: impl Into<Key>) -> Locking {
        Locking { client: self.clone(), name: name.into(), ttl: DEFAULT_TTL, wait: FOR_EVER, value: Value::default() }
    }

    /// Returns the holder of a lock, if it has one.
    pub async fn holder(&self, name: impl Into<Key>) -> Result<Option<Holder>, Error> {
        self.read(Target::new(path(&name.into())?), Aim::Leader).await?.found()
    }

    /// Returns the election of this name. `client/examples/election.rs` shows its use.
    pub fn election(&self, name: impl Into<Key>) -> Election {
        Election { client: self.clone(), name: name.into() }
    }
}

fn path(name: &Key) -> Result<String, Error> {
    Ok(format!("/locks/{}", Key::new(name)?.to_path()))
}

impl Locking {
    /// Sets how long the lock outlives a holder that has died, from one second on. Default: 10 s.
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { ttl, ..self }
    }

    /// Gives up after this time with [`ErrorCode::Conflict`], if another client holds the lock. Default: never.
    pub fn wait(self, wait: Duration) -> Self {
        Self { wait: wait.min(FOR_EVER), ..self }
    }

    /// Sets a value that other clients can read from the holder, up to 2 KiB.
    pub fn value(self, value: impl Into<Vec<u8>>) -> Self {
        Self { value: Value(value.into().into()), ..self }
    }

    /// Waits for the lock until `cancel` is done. Then the client leaves the queue, and returns the output of `cancel`.
    ///
    /// If the future is dropped instead, a task leaves the queue. A program that exits does not wait for that task.
    pub async fn unless<T>(self, cancel: impl Future<Output = T>) -> Result<Result<Lock, T>, Error> {
        let path = path(&self.name)?;
        let until = Instant::now() + self.wait;
        let mut cancel = pin!(cancel);
        let mut lease = tokio::select! {
            lease = self.client.lease(self.ttl) => lease?,
            cancelled = &mut cancel => return Ok(Err(cancelled)),
        };
        lease.revokes_on_drop = true;
        let failed = tokio::select! {
            holder = self.queue_up(&path, until, &mut lease) => match holder {
                Ok(holder) => {
                    lease.revokes_on_drop = false;
                    return Ok(Ok(Lock { holder, client: self.client, lease }));
                }
                Err(error) => Err(error),
            },
            cancelled = cancel => Ok(Err(cancelled)),
        };
        // Otherwise the lease expires.
        let _: Result<_, _> = timeout(LEAVE, lease.revoke()).await;
        failed
    }

    async fn queue_up(&self, path: &str, until: Instant, lease: &mut Lease) -> Result<Holder, Error> {
        loop {
            let wait = until.saturating_duration_since(Instant::now()).min(POLL);
            let body = Acquire {
                lease: Some(lease.id()),
                wait: Some(Span(wait)),
                value: Some(self.value.clone()),
                ..Acquire::default()
            };
            let request = Request {
                repeatable: true,
                slow: true,
                waits: true,
                ..Request::change(Method::POST, path.to_owned(), &body)?
            };
            let error = match self.client.call(&request, Aim::Leader, Some(wait + POLL)).await {
                Ok(answer) if !lease.remaining().is_zero() => return answer.json(true),
                answer => answer.err(),
            };
            let code = error.as_ref().and_then(Error::code);
            if let Some(error) = error {
                let may_help = error.is_temporary() || matches!(code, Some(ErrorCode::Conflict | ErrorCode::NotFound));
                if !may_help || Instant::now() >= until {
                    return Err(error);
                }
            }
            if code != Some(ErrorCode::Conflict) {
                sleep(PAUSE).await;
            }
            if lease.remaining().is_zero() || code == Some(ErrorCode::NotFound) {
                // Queue up again with a new lease. If the grant fails, the next attempt tries again.
                if let Ok(mut new) = self.client.lease(self.ttl).await {
                    new.revokes_on_drop = true;
                    // The old key may still exist, and would be ahead of the new one.
                    let _: Result<_, _> = std::mem::replace(lease, new).revoke().await;
                }
            }
        }
    }
}

impl IntoFuture for Locking {
    type Output = Result<Lock, Error>;
    type IntoFuture = Call<Lock>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async {
            let Ok(lock) = self.unless(std::future::pending::<Infallible>()).await?;
            Ok(lock)
        })
    }
}

impl Lock {
    /// The fencing token. Each holder has a higher one than all before it, so a resource can refuse lower ones.
    pub fn token(&self) -> u64 {
        self.holder.token
    }

    /// The key that stands for this holder. Its create revision is the token.
    pub fn key(&self) -> &Key {
        &self.holder.key
    }

    /// A condition that holds only while this client has the lock.
    pub fn is_held(&self) -> Condition {
        Condition::create_revision(&self.holder.key, self.holder.token)
    }

    /// The lease of the lock. Other keys may use it too.
    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Returns once the lock is lost or may be: its lease was not renewed in time, or another client has released it.
    pub async fn lost(&self) {
        let released = async {
            let Holder { key, token, .. } = &self.holder;
            loop {
                if let Ok(mut changes) = self.client.watch_key(key).started().await {
                    match self.client.get(key).min_revision(changes.completed().unwrap_or(0).max(*token)).await {
                        Ok(found) if found.as_ref().is_none_or(|found| found.create_revision != *token) => return,
                        Ok(_) if changes.try_next().await.is_ok() => continue,
                        Ok(_) | Err(_) => {}
                    }
                }
                sleep(PAUSE).await;
            }
        };
        tokio::select! {
            () = self.lease.lost() => {}
            () = released => {}
        }
    }

    /// Frees the lock, and deletes the other keys of its lease. It is not an error if the lock was lost before.
    pub async fn release(self) -> Result<(), Error> {
        match self.lease.revoke().await {
            Err(error) if error.code() != Some(ErrorCode::NotFound) => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }
}

impl Election {
    /// Waits until this instance leads. `value` tells the others about it, for example its address. The instance leads
    /// until it releases or loses the lock.
    pub fn campaign(&self, value: impl Into<Vec<u8>>) -> Locking {
        self.client.lock(&self.name).value(value)
    }

    /// Returns the leader, if there is one.
    pub async fn leader(&self) -> Result<Option<Holder>, Error> {
        self.client.holder(&self.name).await
    }

    /// Yields the leader now, and again after each change. It may skip a leader that is replaced at once.
    pub fn observe(&self) -> impl Stream<Item = Result<Option<Holder>, Error>> + Send + use<> {
        let changes = self.client.watch(lock_prefix(&self.name));
        try_unfold((self.clone(), changes, None), async |(election, changes, known)| {
            let mut changes = changes.started().await?;
            loop {
                match election.leader().await {
                    Ok(leader) if known.as_ref() != Some(&leader) => {
                        return Ok(Some((leader.clone(), (election, changes, Some(leader)))));
                    }
                    Ok(_) => {
                        changes.try_next().await?;
                    }
                    Err(error) if error.is_temporary() => sleep(PAUSE).await,
                    Err(error) => return Err(error),
                }
            }
        })
    }
}
