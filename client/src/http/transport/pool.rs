//! The connections to one endpoint. Each address of its name may be another node.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::TryFutureExt;
use rustls::ClientConfig;
use tokio::time::Instant;

use super::activity::Activity;
use super::connection::{Connection, StepLimits};
use super::failure::SendError;
use super::resolver::{Lookup, Resolver};
use crate::http::race::first_success;

/// How long an address may take before the next address of its name is tried too, as in RFC 8305.
pub(super) const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(250);
/// How long an idle connection is reused. Nodes keep it open for longer.
const MAX_IDLE_TIME: Duration = Duration::from_secs(90);

#[derive(Debug)]
pub(super) struct Pool {
    pub(super) endpoint: String,
    /// `host:port`
    pub(super) authority: String,
    pub(super) resolver: Resolver,
    tls: Option<Arc<ClientConfig>>,
    /// The idle connections with the ends of their last responses, the oldest first.
    idle: Mutex<VecDeque<(Connection, Instant)>>,
}

impl Pool {
    pub(super) fn new(endpoint: &str, tls: Arc<ClientConfig>, lookup: Lookup) -> Self {
        let (scheme, authority) = endpoint.split_once("://").unwrap_or_default();
        Self {
            endpoint: endpoint.to_owned(),
            authority: authority.to_owned(),
            resolver: Resolver::new(authority, lookup),
            tls: (scheme != "http").then_some(tls),
            idle: Mutex::default(),
        }
    }

    /// Returns a connection to the best address, preferably one that the call is not already waiting for.
    pub(super) async fn take(&self, activity: &Activity, limits: StepLimits) -> Result<Connection, SendError> {
        if let Some(best) = self.resolver.addresses().into_iter().min_by_key(|it| activity.is_awaiting(*it)) {
            if activity.is_awaiting(best) {
                self.close_idle(best);
            }
            if let Some(idle) = self.take_idle(best, limits).await {
                return Ok(idle);
            }
        }
        let mut addresses = self.resolver.resolve(limits.after(limits.handshake)).await?;
        addresses.sort_by_key(|address| activity.is_awaiting(*address));
        let candidates = addresses.into_iter().map(|address| self.take_at(address, limits)).collect();
        first_success(candidates, NEXT_ADDRESS_DELAY).await.map_err(SendError::most_telling)
    }

    /// Returns an idle or a new connection to this address.
    pub(super) async fn take_at(&self, address: SocketAddr, limits: StepLimits) -> Result<Connection, SendError> {
        if let Some(idle) = self.take_idle(address, limits).await {
            return Ok(idle);
        }
        let (host, _) = self.authority.rsplit_once(':').unwrap_or_default();
        let opening = Box::pin(Connection::open(address, host.trim_matches(['[', ']']), self.tls.clone(), limits));
        opening.inspect_err(|_| self.resolver.avoid(address)).await
    }

    pub(super) fn put_back(&self, connection: Connection) {
        if connection.is_reusable() {
            self.lock_idle().push_back((connection, Instant::now()));
        }
    }

    /// Closes the idle connections to a silent address. Behind a load balancer, they may all lead to the same node.
    pub(super) fn close_idle(&self, address: SocketAddr) {
        self.lock_idle().retain(|(connection, _)| connection.address != address);
    }

    async fn take_idle(&self, address: SocketAddr, limits: StepLimits) -> Option<Connection> {
        loop {
            let (mut connection, _) = {
                let mut idle = self.lock_idle();
                let expired = idle.iter().take_while(|(_, since)| since.elapsed() > MAX_IDLE_TIME).count();
                idle.drain(..expired);
                let newest = idle.iter().rposition(|(connection, _)| connection.address == address)?;
                idle.remove(newest)?
            };
            if connection.becomes_ready(limits.after(limits.connect)).await {
                return Some(connection);
            }
        }
    }

    fn lock_idle(&self) -> MutexGuard<'_, VecDeque<(Connection, Instant)>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
