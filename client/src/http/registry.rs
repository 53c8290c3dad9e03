//! A client for one registry. Nodes register with it, and clients use it to find nodes.
//!
//! It sends each request once. Its callers have several registries, or repeat the call anyway.

use std::time::Duration;

use reqwest::{Method, StatusCode};
use serde::de::DeserializeOwned;
use uuid::Uuid;

use super::credentials::Credentials;
use super::error::Error;
use super::routes::Endpoint;
use super::target::Target;
use super::transport::{Answer, Limits, Request, Server, Transport};
use crate::api::ErrorCode;
use crate::api::health::Health;
use crate::api::registry::{
    Clusters, Forgotten, Founding, FoundingConflict, Node, Nodes, Registered, Registration, Seed, Seeds, Standing,
};

/// A registry.
#[derive(Debug, Clone)]
pub struct Registry {
    endpoint: Endpoint,
    transport: Transport,
    timeout: Duration,
}

/// The result of [`Registry::record`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Recorded {
    /// The founding is on the registry's disk.
    Yes,
    /// Another cluster has the name; `None` if there are several.
    No(Option<Standing>),
}

impl Registry {
    /// 1 s to connect, and 1 s for an answer: a registry answers from memory or after one disk sync. A node renews its
    /// lease of 5 s three times, so it can lose one request.
    pub const TIMEOUT: Duration = Duration::from_secs(1);

    /// Returns a client for the registry at `http://host:port`. Sends nothing.
    pub fn new(url: &str) -> Result<Self, Error> {
        Self::with_credentials(url, &Credentials::default())
    }

    /// A client for a registry that needs TLS or a token.
    pub fn with_credentials(url: &str, credentials: &Credentials) -> Result<Self, Error> {
        let transport = Transport::new(Self::TIMEOUT, Self::TIMEOUT, credentials, Some(url))?;
        Ok(Self::over(transport.endpoint(url)?, transport))
    }

    /// Uses the connections of a [`Client`](super::Client).
    pub(super) fn over(endpoint: Endpoint, transport: Transport) -> Self {
        Self { endpoint, transport, timeout: Self::TIMEOUT }
    }

    /// Sets how long a call may take. Default: [`Self::TIMEOUT`].
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// The registry's address.
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// Registers a node or renews its lease.
    pub async fn register(&self, id: Uuid, registration: &Registration) -> Result<Registered, Error> {
        self.ask(Request::change(Method::PUT, format!("/nodes/{id}"), registration)?).await
    }

    /// Deletes a node's registration. Returns whether there was one.
    pub async fn forget(&self, id: Uuid) -> Result<bool, Error> {
        self.delete(format!("/nodes/{id}")).await
    }

    /// Lists the nodes that are registered under a cluster's name.
    pub async fn nodes(&self, cluster: &str) -> Result<Vec<Node>, Error> {
        let target = Target::new("/nodes").query("cluster", cluster);
        let Nodes { nodes } = self.ask(Request::get(target.into_string())).await?;
        Ok(nodes)
    }

    /// Returns some live nodes to join through, in random order, members of a cluster first.
    pub async fn seeds(&self, cluster: &str, limit: usize) -> Result<Vec<Seed>, Error> {
        let target = Target::new("/seeds").query("cluster", cluster).query("limit", limit);
        let Seeds { seeds } = self.ask(Request::get(target.into_string())).await?;
        Ok(seeds)
    }

    /// Lists the known clusters.
    pub async fn clusters(&self) -> Result<Clusters, Error> {
        self.ask(Request::get("/clusters".to_owned())).await
    }

    /// Records the founding of a cluster, unless another one has the name. It may be repeated.
    pub async fn record(&self, cluster: &str, founding: &Founding) -> Result<Recorded, Error> {
        let target = Target::new("/clusters").segment(cluster).into_string();
        let answer = self.send(&Request::change(Method::PUT, target, founding)?).await?;
        if answer.status == StatusCode::CONFLICT
            && let Ok(conflict) = answer.json::<FoundingConflict>(true)
        {
            return Ok(Recorded::No(conflict.standing));
        }
        if answer.status.is_success() { Ok(Recorded::Yes) } else { Err(answer.into_error(true, Server::Registry)) }
    }

    /// Deletes the record of a founding, so that a new cluster can take the name. Returns whether there was one.
    pub async fn forget_cluster(&self, cluster: &str) -> Result<bool, Error> {
        self.delete(Target::new("/clusters").segment(cluster).into_string()).await
    }

    /// Deletes the record only if it names this cluster, for a founder that was never confirmed. Returns whether it
    /// did.
    pub async fn release(&self, cluster: &str, cluster_id: Uuid) -> Result<bool, Error> {
        let target = Target::new("/clusters").segment(cluster).query("cluster_id", cluster_id);
        match self.delete(target.into_string()).await {
            Err(error) if error.code() == Some(ErrorCode::Conflict) => Ok(false),
            answer => answer,
        }
    }

    /// Returns the registry's readiness checks.
    pub async fn readiness(&self) -> Result<Health, Error> {
        self.send(&Request::get("/readyz".to_owned())).await?.json(false)
    }

    async fn delete(&self, target: String) -> Result<bool, Error> {
        let request = Request { method: Method::DELETE, writes: true, ..Request::get(target) };
        Ok(self.ask::<Forgotten>(request).await?.existed)
    }

    async fn ask<T: DeserializeOwned>(&self, request: Request) -> Result<T, Error> {
        let answer = self.send(&request).await?;
        match answer.status.is_success() {
            true => answer.json(request.writes),
            false => Err(answer.into_error(request.writes, Server::Registry)),
        }
    }

    async fn send(&self, request: &Request) -> Result<Answer, Error> {
        let limits = Limits { begin: self.timeout, end: self.timeout };
        let sent = self.transport.to_registry().send(&self.endpoint, request, limits).await;
        sent.map_err(|lost| lost.into_error(&self.endpoint, request.writes))
    }
}
