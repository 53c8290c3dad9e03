//! Leases: keys that live only as long as their client does.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use reqwest::Method;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::sleep;

use super::client::Client;
use super::error::Error;
use super::moment::Moment;
use super::routes::Aim;
use super::target::Target;
use super::transport::Request;
use super::write::{Write, json};
use crate::api::Key;
use crate::api::lease::{Grant, Granted, LeaseId, LeaseInfo, Revoked};
use crate::api::quantity::Span;

/// The shortest pause between renewals. [`Lease::lost`] also checks this often, so that it notices a suspended machine.
const PAUSE: Duration = Duration::from_millis(100);

/// A lease that renews itself. See [`Client::lease`].
///
/// Dropping it ends the renewals, and the lease expires. [`Self::revoke`] ends it at once.
#[derive(Debug)]
pub struct Lease {
    client: Client,
    id: LeaseId,
    ttl: Duration,
    /// When the client sent the last request that succeeded; `None` once the cluster has ended the lease.
    confirmed: Arc<watch::Sender<Option<Moment>>>,
    renewing: AbortHandle,
    /// Set while the lease waits for a lock. Its key would block other clients until it expires.
    pub(super) revokes_on_drop: bool,
}

impl Client {
    /// Grants a lease, and renews it three times in each `ttl` until it is dropped. `ttl` is at least one second.
    ///
    /// ```no_run
    /// # async fn example(client: muster_client::Client) -> Result<(), muster_client::Error> {
    /// let lease = client.lease(std::time::Duration::from_secs(10)).await?;
    /// client.put("services/web/1", "10.0.0.7:80").lease(lease.id()).await?;
    /// lease.lost().await;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn lease(&self, ttl: Duration) -> Result<Lease, Error> {
        let asked = Moment::now();
        let Granted { id, ttl: Span(ttl) } = self.grant(ttl).await?;
        let confirmed = Arc::new(watch::Sender::new(Some(asked)));
        let renewing = tokio::spawn(keep_alive(self.clone(), id, ttl, confirmed.clone())).abort_handle();
        Ok(Lease { client: self.clone(), id, ttl, confirmed, renewing, revokes_on_drop: false })
    }

    /// Grants a lease that the caller renews.
    pub async fn grant(&self, ttl: Duration) -> Result<Granted, Error> {
        Write::new(self, Method::POST, Ok("/leases".to_owned()), json(&Grant { ttl: Span(ttl) })?)
            .send()
            .await?
            .json(true)
    }

    /// Starts the time of a lease again. `None`: it has ended.
    pub async fn renew(&self, id: LeaseId) -> Result<Option<Granted>, Error> {
        let request = Request { method: Method::POST, waits: true, ..Request::get(format!("/leases/{id}/renew")) };
        self.call(&request, Aim::Leader, None).await?.found()
    }

    /// Ends a lease and deletes its keys. Fails with [`ErrorCode::NotFound`](crate::api::ErrorCode) if it has ended.
    pub async fn revoke(&self, id: LeaseId) -> Result<Revoked, Error> {
        Write::new(self, Method::DELETE, Ok(format!("/leases/{id}")), Bytes::new()).send().await?.json(true)
    }

    /// Returns the time of a lease and a page of its keys. `None`: it has ended.
    pub async fn lease_info(&self, id: LeaseId, start_after: Option<&Key>) -> Result<Option<LeaseInfo>, Error> {
        self.read(Target::new(format!("/leases/{id}")).query_bytes("start_after", start_after), Aim::Leader)
            .await?
            .found()
    }
}

/// Renews a lease until it has ended, or may have.
async fn keep_alive(client: Client, id: LeaseId, ttl: Duration, confirmed: Arc<watch::Sender<Option<Moment>>>) {
    let mut cluster = client.cluster_id();
    loop {
        let Some(last) = *confirmed.borrow() else { return };
        sleep((ttl / 3).saturating_sub(last.age()).max(PAUSE)).await;
        let asked = Moment::now();
        let renewed = match client.shared.pin.check(&mut cluster) {
            Ok(()) => client.renew(id).await,
            Err(replaced) => Err(replaced),
        };
        match renewed {
            // The caller may have been told that the lease is lost, and that must stay true.
            Ok(renewed) => {
                confirmed.send_replace(renewed.filter(|_| last.age() < ttl).map(|_| asked));
            }
            // A backup may have the lease, but not the lock or the keys that the caller has taken with it since.
            Err(error @ Error::ClusterReplaced { .. }) => {
                log::warn!("the lease {id} is lost: {error}");
                confirmed.send_replace(None);
            }
            Err(_) if last.age() >= ttl => return,
            Err(error) => log::warn!("the lease {id} was not renewed: {error}"),
        }
    }
}

impl Lease {
    /// The id, for [`Put::lease`](super::Put::lease).
    pub fn id(&self) -> LeaseId {
        self.id
    }

    /// For how long the lease cannot expire, even if no renewal succeeds. Zero once it is lost.
    pub fn remaining(&self) -> Duration {
        self.confirmed.borrow().map_or(Duration::ZERO, |asked| self.ttl.saturating_sub(asked.age()))
    }

    /// Returns once the lease has ended, or may have because no renewal succeeded in time. Cancel-safe.
    pub async fn lost(&self) {
        self.ends_within(Duration::ZERO).await;
    }

    /// Like [`Self::lost`], but returns `margin` earlier if the renewals fail. That leaves time to stop some work. Keep
    /// `margin` below half of the time to live.
    pub async fn ends_within(&self, margin: Duration) {
        let mut confirmed = self.confirmed.subscribe();
        while let Some(left) = self.remaining().checked_sub(margin).filter(|left| !left.is_zero()) {
            let _: Result<_, _> = tokio::time::timeout(left.min(PAUSE), confirmed.changed()).await;
        }
    }

    /// Ends the lease and deletes its keys.
    pub async fn revoke(mut self) -> Result<Revoked, Error> {
        let revoked = self.client.revoke(self.id).await;
        self.revokes_on_drop = false;
        revoked
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.renewing.abort();
        if self.revokes_on_drop
            && let Ok(runtime) = Handle::try_current()
        {
            let client = self.client.clone();
            let id = self.id;
            runtime.spawn(async move { client.revoke(id).await });
        }
    }
}
