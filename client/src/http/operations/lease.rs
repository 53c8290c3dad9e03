//! Leases: keys that live only as long as their client does.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use reqwest::Method;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::sleep;

use super::write::{WriteBuilder, encode_json_body};
#[cfg(doc)]
use crate::api::ErrorCode;
use crate::api::Key;
use crate::api::lease::{GrantRequest, GrantResponse, LeaseId, LeaseInfo, RevokeResponse};
use crate::api::quantity::Span;
use crate::http::client::Client;
use crate::http::clock::ClockReading;
use crate::http::error::Error;
use crate::http::routing::routes::Destination;
use crate::http::transport::Request;
use crate::http::transport::target::RequestTarget;

/// The minimum delay between renewals. [`Lease::lost`] also checks the clock at this interval, so that it notices when
/// the machine was suspended.
const MIN_RENEWAL_INTERVAL: Duration = Duration::from_millis(100);

/// A lease that renews itself. See [`Client::lease`].
///
/// Dropping this value stops the renewals, so the lease expires after its TTL. [`Self::revoke`] ends the lease
/// immediately.
#[derive(Debug)]
#[must_use = "the lease is renewed only while this value exists"]
pub struct Lease {
    client: Client,
    id: LeaseId,
    ttl: Duration,
    /// When the client sent the last successful grant or renewal; `None` once the lease has ended.
    confirmed: Arc<watch::Sender<Option<ClockReading>>>,
    renewal_task: AbortHandle,
    /// Whether dropping the lease revokes it. This is set for a lock, because an abandoned key in the lock's queue would
    /// block other clients until the lease expires.
    pub(crate) revokes_on_drop: bool,
    /// The runtime that renews the lease.
    runtime: Handle,
    /// The process that was granted the lease. A forked child has a copy of this value, but does not own the lease.
    process_id: u32,
}

impl Client {
    /// Grants a lease, and renews it every third of `ttl` until the [`Lease`] is dropped. `ttl` must be at least one
    /// second.
    ///
    /// ```no_run
    /// # async fn example(client: muster_client::Client) -> Result<(), muster_client::Error> {
    /// let lease = client.lease(std::time::Duration::from_secs(10)).await?;
    /// client.put("services/web/1", "10.0.0.7:80").lease(lease.id()).await?;
    /// lease.lost().await;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As for [`Self::grant_lease`]. A failed renewal is not an error: see [`Lease::lost`].
    pub async fn lease(&self, ttl: Duration) -> Result<Lease, Error> {
        self.lease_within(ttl, self.shared.settings.timeout).await
    }

    pub(crate) async fn lease_within(&self, ttl: Duration, timeout: Duration) -> Result<Lease, Error> {
        let mut asked = ClockReading::now();
        let GrantResponse { id, ttl: Span(ttl), .. } = self.grant_within(ttl, timeout).await?;
        if asked.elapsed() > ttl / 3 {
            // The grant was slow, perhaps because of a name lookup, so the lease would start with little time left.
            let (asked_again, client) = (ClockReading::now(), self.for_background_task());
            let renewal = tokio::time::timeout(timeout.saturating_sub(asked.elapsed()), client.renew_lease(id));
            if let Ok(Ok(Some(_))) = renewal.await {
                asked = asked_again;
            }
        }
        let confirmed = Arc::new(watch::Sender::new(Some(asked)));
        let renewal_task =
            tokio::spawn(keep_lease_alive(self.for_background_task(), id, ttl, confirmed.clone())).abort_handle();
        let (runtime, process_id) = (Handle::current(), std::process::id());
        Ok(Lease {
            client: self.clone(),
            id,
            ttl,
            confirmed,
            renewal_task,
            revokes_on_drop: false,
            runtime,
            process_id,
        })
    }

    /// Grants a lease without renewing it automatically. The caller must call [`Self::renew_lease`].
    ///
    /// # Errors
    /// [`ErrorCode::BadRequest`] unless `ttl` is between one second and ten years, and the
    /// [common errors](Error#common-errors).
    pub async fn grant_lease(&self, ttl: Duration) -> Result<GrantResponse, Error> {
        self.grant_within(ttl, self.shared.settings.timeout).await
    }

    async fn grant_within(&self, ttl: Duration, timeout: Duration) -> Result<GrantResponse, Error> {
        let body = encode_json_body(&GrantRequest::new(ttl))?;
        let mut write = WriteBuilder::new(self, Method::POST, Ok("/leases".to_owned()), body);
        write.timeout = Some(timeout);
        write.send().await?.parse_json(true)
    }

    /// Renews a lease for its full TTL. Returns `None` if the lease has ended.
    ///
    /// # Errors
    /// [`ErrorCode::Forbidden`] unless the user may write all keys of the lease, and the
    /// [common errors](Error#common-errors).
    pub async fn renew_lease(&self, id: LeaseId) -> Result<Option<GrantResponse>, Error> {
        let request =
            Request { method: Method::POST, may_wait_on_node: true, ..Request::get(format!("/leases/{id}/renew")) };
        self.send_with_retries(&request, Destination::Leader, None).await?.parse_json_if_found()
    }

    /// Ends a lease and deletes its keys.
    ///
    /// # Errors
    /// [`ErrorCode::NotFound`] if the lease has ended, [`ErrorCode::Forbidden`] unless the user may write all of its
    /// keys, and the [common errors](Error#common-errors).
    pub async fn revoke_lease(&self, id: LeaseId) -> Result<RevokeResponse, Error> {
        WriteBuilder::new(self, Method::DELETE, Ok(format!("/leases/{id}")), Bytes::new())
            .send()
            .await?
            .parse_json(true)
    }

    /// Returns the remaining time of a lease and a page of its keys, or `None` if the lease has ended.
    ///
    /// # Errors
    /// [`ErrorCode::Forbidden`] unless the user may read the keys of the lease, and the
    /// [common errors](Error#common-errors).
    pub async fn lease_info(&self, id: LeaseId, start_after: Option<&Key>) -> Result<Option<LeaseInfo>, Error> {
        self.send_read(
            RequestTarget::new(format!("/leases/{id}")).with_query_bytes("start_after", start_after),
            Destination::Leader,
        )
        .await?
        .parse_json_if_found()
    }
}

/// Renews a lease periodically. Stops once the lease has ended, or no renewal has succeeded for a whole TTL.
async fn keep_lease_alive(
    client: Client,
    id: LeaseId,
    ttl: Duration,
    confirmed: Arc<watch::Sender<Option<ClockReading>>>,
) {
    let mut cluster = client.cluster_id();
    loop {
        let Some(last) = *confirmed.borrow() else { return };
        sleep((ttl / 3).saturating_sub(last.elapsed()).max(MIN_RENEWAL_INTERVAL)).await;
        let asked = ClockReading::now();
        let renewed = match client.check_cluster_not_replaced(&mut cluster) {
            Ok(()) => client.renew_lease(id).await,
            Err(replaced) => Err(replaced),
        };
        match renewed {
            // Ignore a renewal that succeeds after a full TTL, because the caller may already have been told that the
            // lease is lost.
            Ok(renewed) => {
                let is_alive = renewed.is_some() && last.elapsed() < ttl;
                confirmed.send_replace(is_alive.then_some(asked));
            }
            // Treat the lease as lost. The restored cluster may still have the lease, but lacks the locks and keys that
            // were attached to it after the backup.
            Err(error @ Error::ClusterReplaced { .. }) => {
                log::warn!("lost lease {id}: {error}");
                confirmed.send_replace(None);
            }
            Err(_) if last.elapsed() >= ttl => return,
            Err(error) => log::warn!("failed to renew lease {id}: {error}"),
        }
    }
}

impl Lease {
    /// The id, for [`Put::lease`](crate::http::Put::lease).
    pub fn id(&self) -> LeaseId {
        self.id
    }

    /// Returns how long the lease is guaranteed to last even if no renewal succeeds, or zero once it is lost.
    pub fn remaining(&self) -> Duration {
        self.confirmed.borrow().map_or(Duration::ZERO, |asked| self.ttl.saturating_sub(asked.elapsed()))
    }

    /// Waits until the lease has ended, or may have expired because no renewal succeeded in time. Cancel-safe.
    pub async fn lost(&self) {
        self.ends_within(Duration::ZERO).await;
    }

    /// Like [`Self::lost`], but if renewals fail, returns `margin` before the lease can expire. This gives the caller
    /// time to stop its work. Keep `margin` below half of the TTL.
    pub async fn ends_within(&self, margin: Duration) {
        let mut confirmed = self.confirmed.subscribe();
        while let Some(left) = self.remaining().checked_sub(margin).filter(|left| !left.is_zero()) {
            let _: Result<_, _> = tokio::time::timeout(left.min(MIN_RENEWAL_INTERVAL), confirmed.changed()).await;
        }
    }

    /// Ends the lease and deletes its keys.
    ///
    /// # Errors
    /// As for [`Client::revoke_lease`]. The renewals stop in any case, so the lease expires. In a forked child of the process
    /// that owns the lease, this fails with [`Error::Invalid`] and changes nothing.
    pub async fn revoke(mut self) -> Result<RevokeResponse, Error> {
        if self.is_inherited() {
            return Err(Error::Invalid(format!("lease {} belongs to the parent of this process", self.id)));
        }
        let revoked = self.client.revoke_lease(self.id).await;
        self.revokes_on_drop = false;
        revoked
    }

    /// Tries to revoke the lease. If that fails, the lease expires on its own.
    pub(crate) async fn revoke_best_effort(mut self) {
        self.client = self.client.for_background_task();
        let _: Result<_, _> = self.revoke().await;
    }

    fn is_inherited(&self) -> bool {
        self.process_id != std::process::id()
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if self.is_inherited() {
            return;
        }
        self.renewal_task.abort();
        if self.revokes_on_drop {
            let client = self.client.for_background_task();
            let id = self.id;
            self.runtime.spawn(async move { client.revoke_lease(id).await });
        }
    }
}
