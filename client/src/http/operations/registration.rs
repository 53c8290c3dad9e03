//! Service registration: keys that exist for as long as their process lives.
//!
//! A background task works in rounds. Each round renews or replaces the lease, reads the keys, and writes the keys that
//! are missing or that it has not written yet. The task then only renews the lease, until a renewal fails or a watch
//! reports a change of a key.
//!
//! - A registration may overwrite an existing value only until the cluster has acknowledged one of its writes of that
//!   key. After that it writes the key only if it is absent, so two processes never fight over a key.
//! - It removes keys only by revoking its own lease, so it never deletes a key that another process has taken over.
//! - A pause revokes the lease too. The registration remembers which keys it has written, so it does not take a key back
//!   from a successor when it resumes.

use std::convert::Infallible;
use std::future::IntoFuture;
use std::time::Duration;

use futures_util::TryStreamExt;
use futures_util::future::select_all;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use uuid::Uuid;

use super::write::CallFuture;
use crate::api::kv::Item;
use crate::api::lease::{LeaseId, MAX_TTL, MIN_TTL};
use crate::api::quantity::Span;
use crate::api::txn::{self, Condition, Operation, OperationResult};
use crate::api::{ErrorCode, Key};
use crate::http::client::Client;
use crate::http::error::Error;
use crate::http::routing::pin::check_same_cluster;

/// The default TTL. It is long enough to survive several leader elections, and short enough to remove the address of a
/// dead process soon.
const DEFAULT_TTL: Duration = Duration::from_secs(10);
/// The minimum interval between two attempts to register the keys. Jitter shortens it by up to half. The interval
/// limits the load if another client keeps deleting the keys. Each attempt also renews the lease, so the interval must
/// stay below the minimum TTL.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);

/// The keys and options of a registration; await it. See [`Client::register`].
#[derive(Debug, Clone)]
#[must_use = "nothing is sent until it is awaited"]
pub struct RegistrationBuilder {
    client: Client,
    puts: Vec<txn::Put>,
    ttl: Duration,
    is_paused: bool,
}

/// Keeps keys registered for as long as it lives. See [`Client::register`].
///
/// Dropping it removes the keys in a background task. A program that exits does not wait for that task, so it should
/// call [`Self::deregister`]. Otherwise the keys expire after their TTL.
#[derive(Debug)]
#[must_use = "dropping it removes the keys"]
pub struct Registration {
    status: watch::Receiver<RegistrationStatus>,
    pause: watch::Sender<Pause>,
    /// Dropping this sender makes the background task revoke the lease and end.
    stop: oneshot::Sender<Infallible>,
    task: JoinHandle<Result<(), Error>>,
}

/// The state of a [`Registration`]. Unless it is paused, it keeps trying to register its keys.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum RegistrationStatus {
    /// All keys are attached to this registration's lease.
    Registered,
    /// The cluster is unavailable, or the keys are about to be registered again.
    Pending,
    /// Another client has overwritten at least one key. The registration writes that key again once it is deleted.
    Superseded,
    /// The cluster refuses the registration until an operator fixes the cause, for example by granting a permission.
    Failed(Error),
    /// The application has [paused](Registration::pause) the registration.
    Paused,
}

/// Whether a registration is paused, and how far the removal of its keys has come. The application sets the first two
/// states. The background task sets the last two, but never replaces `Off`.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Pause {
    Off,
    Requested,
    Removed,
    Retrying(Error),
}

impl Client {
    /// Writes a key, and keeps it there until the returned [`Registration`] is dropped or the process dies. If the
    /// lease is lost, the key is deleted or the cluster is replaced, the key is written again.
    ///
    /// If several processes register the same key, the last one to start holds it, and the others take over when it is
    /// deleted. The user needs permission to read and write the key.
    ///
    /// Awaiting the result makes the first attempt. If the cluster is unavailable, the call logs a warning and still
    /// succeeds, so that a service can start during an outage. [`Registration::registered`] waits for the keys.
    ///
    /// ```no_run
    /// # async fn example(client: muster_client::Client) -> Result<(), muster_client::Error> {
    /// let registration = client.register("services/web/1", "10.0.0.7:80").await?;
    /// // Serve requests here.
    /// registration.deregister().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// - [`Error::Invalid`] if a key or the TTL is invalid, or a key is given twice.
    /// - [`Error::Refused`] if repeating the attempt cannot help, as with [`ErrorCode::Forbidden`] or
    ///   [`ErrorCode::TooLarge`].
    pub fn register(&self, key: impl Into<Key>, value: impl Into<Vec<u8>>) -> RegistrationBuilder {
        let client = self.for_background_task();
        RegistrationBuilder { client, puts: Vec::new(), ttl: DEFAULT_TTL, is_paused: false }.and(key, value)
    }
}

impl RegistrationBuilder {
    /// Adds another key. All keys share one lease, and appear in one transaction. Each key needs a watch, so this is
    /// meant for a handful of keys.
    pub fn and(mut self, key: impl Into<Key>, value: impl Into<Vec<u8>>) -> Self {
        self.puts.push(txn::Put::new(key, value));
        self
    }

    /// Sets how long the keys outlive a process that has died. The minimum is 1 s, and the default is 10 s.
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { ttl, ..self }
    }

    /// Starts paused, for a service that is not ready yet. No key is written before [`Registration::resume`], but the call
    /// still fails if the cluster would refuse the keys.
    pub fn paused(self) -> Self {
        Self { is_paused: true, ..self }
    }

    async fn start(self) -> Result<Registration, Error> {
        self.check_arguments()?;
        if self.is_paused {
            self.check_cluster_accepts_keys().await?;
        }
        let pause = watch::Sender::new(if self.is_paused { Pause::Removed } else { Pause::Off });
        let (status_sender, status) = watch::channel(RegistrationStatus::Pending);
        let (stop, stopped) = oneshot::channel();
        let keys = self.puts.into_iter().map(|put| (put, KeyOwnership::Unwritten)).collect();
        let registrar = Registrar {
            client: self.client,
            ttl: self.ttl,
            keys,
            lease: None,
            is_revoked: false,
            status: status_sender,
        };
        let task = tokio::spawn(registrar.run_until_stopped(pause.clone(), stopped));
        let mut registration = Registration { status, pause, stop, task };
        if !self.is_paused {
            // Wait for the first registration attempt, which always publishes a status.
            let _: Result<_, _> = registration.status.changed().await;
        }
        match registration.status() {
            RegistrationStatus::Failed(error) => Err(error),
            _ => Ok(registration),
        }
    }

    /// Sends the puts under conditions that contradict each other, so that the cluster checks them but writes nothing.
    async fn check_cluster_accepts_keys(&self) -> Result<(), Error> {
        let mut dry_run = self.client.txn();
        for put in &self.puts {
            dry_run = dry_run.when(Condition::absent(&put.key)).then(Operation::Put(put.clone()));
        }
        match dry_run.when(Condition::exists(&self.puts[0].key)).await {
            Err(error) if error.needs_intervention() => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Validates the keys and the TTL locally, so that mistakes are reported even while the cluster is down.
    fn check_arguments(&self) -> Result<(), Error> {
        if !(MIN_TTL..=MAX_TTL).contains(&self.ttl) {
            return Err(Error::Invalid(format!("invalid TTL {}: must be between 1s and ten years", Span(self.ttl))));
        }
        for (index, put) in self.puts.iter().enumerate() {
            Key::new(&put.key)?;
            if self.puts[..index].iter().any(|earlier| earlier.key == put.key) {
                return Err(Error::Invalid(format!("duplicate key {} in the registration", put.key)));
            }
        }
        Ok(())
    }
}

impl IntoFuture for RegistrationBuilder {
    type Output = Result<Registration, Error>;
    type IntoFuture = CallFuture<Registration>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.start())
    }
}

impl Registration {
    /// Returns the current state.
    pub fn status(&self) -> RegistrationStatus {
        if *self.pause.borrow() == Pause::Off { self.status.borrow().clone() } else { RegistrationStatus::Paused }
    }

    /// Removes the keys until [`Self::resume`] is called, for example while the service is sick or drains its requests.
    /// Waits until the keys are gone, except those that another client has overwritten.
    ///
    /// The registration is paused from the first poll on, even if the call fails or is cancelled. The call returns early
    /// if another task resumes the registration.
    ///
    /// # Errors
    /// The [common errors](Error#common-errors). The registration keeps trying to remove the keys, and no longer renews
    /// their lease.
    pub async fn pause(&self) -> Result<(), Error> {
        self.pause.send_if_modified(|pause| {
            let has_work = *pause != Pause::Removed;
            if has_work {
                *pause = Pause::Requested;
            }
            has_work
        });
        let (mut pause, mut status) = (self.pause.subscribe(), self.status.clone());
        let task_ended = async { while status.changed().await.is_ok() {} };
        tokio::select! {
            Ok(pause) = pause.wait_for(|pause| *pause != Pause::Requested) => match &*pause {
                Pause::Retrying(error) => Err(error.clone()),
                Pause::Off | Pause::Requested | Pause::Removed => Ok(()),
            },
            () = task_ended => Err(task_ended_error()),
        }
    }

    /// Ends a pause, and does nothing otherwise. The keys are written in the background, and [`Self::registered`] waits
    /// for them. A key that another process has registered meanwhile stays with that process.
    pub fn resume(&self) {
        self.pause.send_if_modified(|pause| std::mem::replace(pause, Pause::Off) != Pause::Off);
    }

    /// Waits until this registration holds all its keys. There is no timeout, and a pause does not end the wait.
    /// Cancel-safe.
    ///
    /// # Errors
    /// The error of [`RegistrationStatus::Failed`], such as [`ErrorCode::Forbidden`].
    pub async fn registered(&self) -> Result<(), Error> {
        let mut updates = self.status.clone();
        loop {
            match &*updates.borrow_and_update() {
                RegistrationStatus::Registered => return Ok(()),
                RegistrationStatus::Failed(error) => return Err(error.clone()),
                RegistrationStatus::Pending | RegistrationStatus::Superseded | RegistrationStatus::Paused => {}
            }
            updates.changed().await.map_err(|_| task_ended_error())?;
        }
    }

    /// Removes the keys, except those that another client has overwritten.
    ///
    /// # Errors
    /// The [common errors](Error#common-errors). The keys then expire after their TTL.
    pub async fn deregister(self) -> Result<(), Error> {
        drop(self.stop);
        self.task.await.map_err(|_| task_ended_error())?
    }
}

fn task_ended_error() -> Error {
    Error::Invalid("the registration has ended, because the runtime that started it was shut down".to_owned())
}

/// The background task of a [`Registration`].
///
/// The task renews its lease itself, because a [`Lease`](super::lease::Lease) gives up after one TTL without a
/// response. The cluster pauses leases during an outage, so the lease usually survives, and the task can keep using it
/// without writing the keys again.
struct Registrar {
    client: Client,
    ttl: Duration,
    keys: Vec<(txn::Put, KeyOwnership)>,
    /// The latest lease, which may have ended, and the cluster that granted it.
    lease: Option<(LeaseId, Option<Uuid>)>,
    /// Whether a pause has revoked that lease. Its cluster is still needed, to notice a replacement.
    is_revoked: bool,
    status: watch::Sender<RegistrationStatus>,
}

/// Whether a registration owns one of its keys, as of its last read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum KeyOwnership {
    /// The registration has not yet written the key in this cluster. It will overwrite any existing value, which
    /// usually comes from a previous instance of the service.
    Unwritten,
    Held,
    /// A pause has removed the key, or is removing it.
    Released,
    Superseded,
}

impl Registrar {
    async fn run_until_stopped(
        mut self,
        pause: watch::Sender<Pause>,
        stopped: oneshot::Receiver<Infallible>,
    ) -> Result<(), Error> {
        tokio::select! {
            () = self.follow_pauses(&pause) => {}
            _ = stopped => {}
        }
        self.revoke_lease().await
    }

    /// Keeps the keys registered or removed, as the application wants. Runs until the future is dropped.
    async fn follow_pauses(&mut self, pause: &watch::Sender<Pause>) {
        let mut changes = pause.subscribe();
        let mut is_failing = false;
        loop {
            let state = changes.borrow_and_update().clone();
            match state {
                Pause::Off => tokio::select! {
                    () = self.keep_registered() => {}
                    _ = changes.changed() => {}
                },
                Pause::Removed => drop(changes.changed().await),
                Pause::Requested | Pause::Retrying(_) => {
                    self.status.send_replace(RegistrationStatus::Pending);
                    self.replace_ownership(KeyOwnership::Held, KeyOwnership::Released);
                    // A write that is still in flight either precedes the revocation, or fails for lack of its lease.
                    let failure = self.revoke_lease().await.err();
                    if let Some(error) = failure.as_ref().filter(|_| !is_failing) {
                        log::warn!("failed to remove key {}, retrying: {error}", self.first_key());
                    }
                    is_failing = failure.is_some();
                    self.is_revoked = !is_failing;
                    pause.send_modify(|pause| {
                        if *pause != Pause::Off {
                            *pause = failure.map_or(Pause::Removed, Pause::Retrying);
                        }
                    });
                    if is_failing {
                        sleep(ROUND_INTERVAL).await;
                    }
                }
            }
        }
    }

    /// Registers the keys, and registers them again whenever the lease ends or a key changes. Runs until the future is
    /// dropped.
    async fn keep_registered(&mut self) {
        let mut is_failing = false;
        loop {
            let next_round = Instant::now() + ROUND_INTERVAL.mul_f64(rand::random_range(0.5..1.0));
            let ended = match self.register_keys().await {
                Ok((lease, revision)) => {
                    is_failing = false;
                    self.renew_until_lease_ends_or_key_changes(lease, revision).await
                }
                Err(error) => Err(error),
            };
            if let Err(error) = ended {
                if !is_failing {
                    log::warn!("failed to register key {}, retrying: {error}", self.first_key());
                }
                is_failing = true;
                // `NotFound` is not a permanent failure: the lease has just expired, and the next attempt grants a new
                // lease.
                let is_refused = error.needs_intervention() && error.code() != Some(ErrorCode::NotFound);
                let status = if is_refused { RegistrationStatus::Failed(error) } else { RegistrationStatus::Pending };
                self.status.send_replace(status);
            }
            sleep_until(next_round).await;
        }
    }

    /// Writes the keys that are missing or that this registration has not written yet. Returns the lease, and the
    /// revision at which the keys were read.
    async fn register_keys(&mut self) -> Result<(LeaseId, u64), Error> {
        let lease = self.renew_or_grant_lease().await?;
        let (found, revision) = self.read_keys().await?;

        let mut write = txn::Txn::default();
        let mut ownerships = Vec::new();
        for ((put, ownership), found) in self.keys.iter().zip(found) {
            let mut put_with_lease = put.clone();
            put_with_lease.lease = Some(lease);
            ownerships.push(match (ownership, found) {
                (_, Some(item)) if item.lease == Some(lease) => KeyOwnership::Held,
                (KeyOwnership::Unwritten, _) => {
                    write.then.push(Operation::Put(put_with_lease));
                    KeyOwnership::Held
                }
                (KeyOwnership::Held | KeyOwnership::Released | KeyOwnership::Superseded, None) => {
                    if *ownership == KeyOwnership::Held {
                        log::warn!("key {} was deleted or has expired; registering it again", put.key);
                    }
                    write.conditions.push(Condition::absent(&put.key));
                    write.then.push(Operation::Put(put_with_lease));
                    KeyOwnership::Held
                }
                (KeyOwnership::Held | KeyOwnership::Released | KeyOwnership::Superseded, Some(_)) => {
                    KeyOwnership::Superseded
                }
            });
        }

        if write.then.is_empty() || self.client.txn().extend(write).await?.succeeded {
            self.record_key_ownership(ownerships);
        } else {
            // Another process has created a key since the read. The watch will report that change and trigger another
            // attempt.
            self.status.send_replace(RegistrationStatus::Pending);
        }
        Ok((lease, revision))
    }

    async fn renew_or_grant_lease(&mut self) -> Result<LeaseId, Error> {
        if self.check_lease_cluster_not_replaced().is_err() {
            // The cluster was replaced. Drop the lease, because its id means nothing in the new cluster. Also write the
            // keys again, because a restore may have brought back outdated values.
            self.lease = None;
            self.replace_ownership(KeyOwnership::Held, KeyOwnership::Unwritten);
            self.replace_ownership(KeyOwnership::Released, KeyOwnership::Unwritten);
        }
        if let Some((lease, _)) = self.lease
            && !self.is_revoked
            && self.client.renew_lease(lease).await?.is_some()
        {
            return Ok(lease);
        }
        let lease = self.client.grant_lease(self.ttl).await?.id;
        self.lease = Some((lease, self.client.cluster_id()));
        self.is_revoked = false;
        Ok(lease)
    }

    fn replace_ownership(&mut self, old: KeyOwnership, new: KeyOwnership) {
        for (_, ownership) in self.keys.iter_mut().filter(|(_, ownership)| *ownership == old) {
            *ownership = new;
        }
    }

    /// Reads all keys at one revision, and returns them with that revision.
    async fn read_keys(&self) -> Result<(Vec<Option<Item>>, u64), Error> {
        let mut read = self.client.txn();
        for (put, _) in &self.keys {
            read = read.then(Operation::get(&put.key));
        }
        let response = read.await?;
        let found = response.results.into_iter().map(|result| match result {
            OperationResult::Get(item) => item,
            _ => None,
        });
        Ok((found.collect(), response.revision))
    }

    fn record_key_ownership(&mut self, ownerships: Vec<KeyOwnership>) {
        let is_superseded = ownerships.contains(&KeyOwnership::Superseded);
        for ((put, ownership), new) in self.keys.iter_mut().zip(ownerships) {
            if new == KeyOwnership::Superseded && *ownership != new {
                log::warn!(
                    "key {} was overwritten by another client; will register it again once it is deleted",
                    put.key
                );
            }
            *ownership = new;
        }
        let status = if is_superseded { RegistrationStatus::Superseded } else { RegistrationStatus::Registered };
        self.status.send_replace(status);
    }

    /// Renews the lease until it ends or any key changes after `revision`. This registration's own write also counts as
    /// a change. In that case, the next attempt finds the keys registered and writes nothing.
    async fn renew_until_lease_ends_or_key_changes(&self, lease: LeaseId, revision: u64) -> Result<(), Error> {
        let changes = self.keys.iter().map(|(put, _)| Box::pin(self.wait_for_change(&put.key, revision)));
        tokio::select! {
            ended = self.keep_lease_alive(lease) => ended,
            (changed, _, _) = select_all(changes) => changed,
        }
    }

    async fn wait_for_change(&self, key: &Key, revision: u64) -> Result<(), Error> {
        self.client.watch_key(key).start_revision(revision.saturating_add(1)).await?.try_next().await?;
        Ok(())
    }

    /// Renews the lease every third of its TTL, and returns once it has ended or a renewal is overdue.
    async fn keep_lease_alive(&self, lease: LeaseId) -> Result<(), Error> {
        let interval = self.ttl / 3;
        loop {
            sleep(interval).await;
            self.check_lease_cluster_not_replaced()?;
            // Time out the renewal well before the TTL, so that the status changes to `Pending` before the lease can
            // expire.
            match timeout(interval, self.client.renew_lease(lease)).await {
                Ok(Ok(Some(_))) => {}
                Ok(Err(error)) => return Err(error),
                Ok(Ok(None)) | Err(_) => {
                    self.status.send_replace(RegistrationStatus::Pending);
                    return Ok(());
                }
            }
        }
    }

    async fn revoke_lease(&self) -> Result<(), Error> {
        let live = self.lease.filter(|_| !self.is_revoked);
        let (Some((lease, _)), Ok(())) = (live, self.check_lease_cluster_not_replaced()) else { return Ok(()) };
        match self.client.revoke_lease(lease).await {
            Err(error) if !matches!(error.code(), Some(ErrorCode::NotFound | ErrorCode::ClusterReplaced)) => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Fails if the cluster that granted the lease has been replaced.
    fn check_lease_cluster_not_replaced(&self) -> Result<(), Error> {
        check_same_cluster(self.lease.and_then(|(_, cluster)| cluster), self.client.cluster_id())
    }

    /// Returns the key that identifies this registration in log messages.
    fn first_key(&self) -> &Key {
        &self.keys[0].0.key
    }
}
