//! A client for one registry. Nodes register with a registry, and clients use it to find nodes.
//!
//! Requests are not retried, because the callers either try several registries or repeat the call periodically.

use std::time::Duration;

use reqwest::{Method, StatusCode};
use serde::de::DeserializeOwned;
use uuid::Uuid;

use super::client::FOREVER;
use super::credentials::Credentials;
use super::error::Error;
use super::routing::routes::Endpoint;
use super::transport::target::RequestTarget;
use super::transport::{Request, Response, ServerKind, Transport};
use crate::api::ErrorCode;
use crate::api::health::Health;
use crate::api::registry::{
    BootstrapConflict, BootstrapRecord, Clusters, ExistingCluster, ForgetResponse, Node, Nodes, Registration,
    RegistrationResponse, Seed, Seeds,
};

/// A client for one registry.
///
/// # Errors
///
/// Every call can fail with [`Error::NoResponse`] or [`Error::InvalidResponse`], or with [`Error::Refused`] and one of
/// these codes:
///
/// - [`ErrorCode::Unauthenticated`] if the client certificate is missing or wrong.
/// - [`ErrorCode::Forbidden`] if the registry does not accept the host name in its address.
/// - [`ErrorCode::Overloaded`] or [`ErrorCode::Internal`].
#[derive(Debug, Clone)]
pub struct Registry {
    endpoint: Endpoint,
    transport: Transport,
    timeout: Duration,
}

/// The result of [`Registry::record`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordOutcome {
    /// The bootstrap record is on the registry's disk.
    Stored,
    /// The name is taken. Contains the cluster that has the name, or `None` if several clusters do.
    Conflict(Option<ExistingCluster>),
}

impl Registry {
    /// The default timeout for connecting and for a response. One second is enough, because a registry responds from
    /// memory or after one fsync. It is also short enough that a node's registration, which lasts 5 s, survives one
    /// renewal that times out.
    pub const TIMEOUT: Duration = Duration::from_secs(1);

    /// Returns a client for the registry at `http://host:port`. Sends nothing.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the address is malformed.
    pub fn new(url: &str) -> Result<Self, Error> {
        Self::with_credentials(url, &Credentials::default())
    }

    /// A client for a registry that needs TLS.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the address is malformed, or the credentials cannot be used.
    pub fn with_credentials(url: &str, credentials: &Credentials) -> Result<Self, Error> {
        let transport = Transport::new(Self::TIMEOUT, Self::TIMEOUT, credentials, Some(url))?;
        Ok(Self::with_transport(transport.parse_registry(url)?, transport))
    }

    /// Creates a registry client that shares the connections of a [`Client`](super::Client).
    pub(crate) fn with_transport(endpoint: Endpoint, transport: Transport) -> Self {
        Self { endpoint, transport, timeout: Self::TIMEOUT }
    }

    /// Sets how long a call may take. Default: [`Self::TIMEOUT`].
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout.min(FOREVER);
        self
    }

    /// The registry's address.
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// Registers a node or renews its lease.
    ///
    /// # Errors
    /// [`ErrorCode::BadRequest`] for an invalid name or address, [`ErrorCode::Overloaded`] if the registry is full, and
    /// the [errors of every registry call](Registry#errors).
    pub async fn register(&self, id: Uuid, registration: &Registration) -> Result<RegistrationResponse, Error> {
        self.request_json(Request::new_json_write(Method::PUT, format!("/nodes/{id}"), registration)?).await
    }

    /// Deletes a node's registration. Returns whether it existed.
    ///
    /// # Errors
    /// Only the [errors of every registry call](Registry#errors).
    pub async fn forget(&self, id: Uuid) -> Result<bool, Error> {
        self.send_delete(format!("/nodes/{id}")).await
    }

    /// Lists the nodes that are registered under a cluster's name.
    ///
    /// # Errors
    /// [`ErrorCode::BadRequest`] for an invalid cluster name, and the [errors of every registry call](Registry#errors).
    pub async fn nodes(&self, cluster: &str) -> Result<Vec<Node>, Error> {
        let target = RequestTarget::new("/nodes").with_query("cluster", cluster);
        let Nodes { nodes, .. } = self.request_json(Request::get(target.into_string())).await?;
        Ok(nodes)
    }

    /// Returns some live nodes to join through, in random order, members of a cluster first.
    ///
    /// # Errors
    /// [`ErrorCode::BadRequest`] for an invalid cluster name or limit, and the
    /// [errors of every registry call](Registry#errors).
    pub async fn seeds(&self, cluster: &str, limit: usize) -> Result<Vec<Seed>, Error> {
        let target = RequestTarget::new("/seeds").with_query("cluster", cluster).with_query("limit", limit);
        let Seeds { seeds, .. } = self.request_json(Request::get(target.into_string())).await?;
        Ok(seeds)
    }

    /// Lists the known clusters.
    ///
    /// # Errors
    /// Only the [errors of every registry call](Registry#errors).
    pub async fn clusters(&self) -> Result<Clusters, Error> {
        self.request_json(Request::get("/clusters".to_owned())).await
    }

    /// Stores the bootstrap record of a cluster, unless another cluster has the name. The call is idempotent.
    ///
    /// # Errors
    /// - [`ErrorCode::BadRequest`] for an invalid cluster name or a nil id.
    /// - [`ErrorCode::NotReady`] shortly after the registry has started, while it waits to hear from existing clusters.
    /// - [`ErrorCode::Overloaded`] if the registry has too many records, and [`ErrorCode::DiskFull`] if it cannot store
    ///   this one.
    /// - The [errors of every registry call](Registry#errors).
    pub async fn record(&self, cluster: &str, record: &BootstrapRecord) -> Result<RecordOutcome, Error> {
        let target = RequestTarget::new("/clusters").with_path_segment(cluster).into_string();
        let response = self.send_once(&Request::new_json_write(Method::PUT, target, record)?).await?;
        if response.status == StatusCode::CONFLICT
            && let Ok(conflict) = response.parse_json::<BootstrapConflict>(true)
        {
            return Ok(RecordOutcome::Conflict(conflict.existing));
        }
        if response.status.is_success() {
            Ok(RecordOutcome::Stored)
        } else {
            Err(response.into_error(true, ServerKind::Registry))
        }
    }

    /// Deletes the bootstrap record, so that a new cluster can take the name. Returns whether it existed.
    ///
    /// # Errors
    /// [`ErrorCode::BadRequest`] for an invalid cluster name, [`ErrorCode::DiskFull`], and the
    /// [errors of every registry call](Registry#errors).
    pub async fn forget_cluster(&self, cluster: &str) -> Result<bool, Error> {
        self.send_delete(RequestTarget::new("/clusters").with_path_segment(cluster).into_string()).await
    }

    /// Deletes the bootstrap record only if it belongs to `cluster_id`. This frees the name after a bootstrap that
    /// never completed. Returns whether the record was deleted.
    ///
    /// # Errors
    /// As for [`Self::forget_cluster`].
    pub async fn release(&self, cluster: &str, cluster_id: Uuid) -> Result<bool, Error> {
        let target = RequestTarget::new("/clusters").with_path_segment(cluster).with_query("cluster_id", cluster_id);
        match self.send_delete(target.into_string()).await {
            Err(error) if error.code() == Some(ErrorCode::Conflict) => Ok(false),
            response => response,
        }
    }

    /// Returns the registry's readiness checks.
    ///
    /// # Errors
    /// [`Error::NoResponse`] or [`Error::InvalidResponse`]. A registry that is not ready is not an error.
    pub async fn readiness(&self) -> Result<Health, Error> {
        self.send_once(&Request::get("/readyz".to_owned())).await?.parse_json(false)
    }

    async fn send_delete(&self, target: String) -> Result<bool, Error> {
        let request = Request { method: Method::DELETE, is_write: true, ..Request::get(target) };
        Ok(self.request_json::<ForgetResponse>(request).await?.existed)
    }

    async fn request_json<T: DeserializeOwned>(&self, request: Request) -> Result<T, Error> {
        let response = self.send_once(&request).await?;
        if response.status.is_success() {
            response.parse_json(request.is_write)
        } else {
            Err(response.into_error(request.is_write, ServerKind::Registry))
        }
    }

    async fn send_once(&self, request: &Request) -> Result<Response, Error> {
        let sent = self.transport.without_login().send_to_registry(&self.endpoint, request, self.timeout).await;
        sent.map_err(|lost| lost.into_error(&self.endpoint, request.is_write))
    }
}
