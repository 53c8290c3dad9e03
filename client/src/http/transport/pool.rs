//! The connections to one endpoint. Each address of its name may be another node, so each has its own
//! reqwest client.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use reqwest::redirect::Policy;
use rustls::ClientConfig;
use tokio::time::Instant;

use super::StepLimits;
use super::login::Gate;
use super::resolver::{Lookup, Resolver};

/// How long an address may take before the next address of its name is tried too, as in RFC 8305.
pub(super) const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(250);
/// How long an unused client is kept. reqwest keeps an idle connection for as long.
const MAX_IDLE_TIME: Duration = Duration::from_secs(90);

#[derive(Debug)]
pub(super) struct Pool {
    pub(super) endpoint: String,
    pub(super) resolver: Resolver,
    pub(super) has_tls: bool,
    host: String,
    tls: Arc<ClientConfig>,
    clients: Mutex<HashMap<SocketAddr, AddressClient>>,
}

#[derive(Debug)]
struct AddressClient {
    http: reqwest::Client,
    connect_timeout: Duration,
    last_used: Instant,
    /// See [`Gate::is_cleared`].
    is_cleared: Arc<AtomicBool>,
}

impl Pool {
    pub(super) fn new(endpoint: &str, tls: Arc<ClientConfig>, lookup: Lookup) -> Self {
        let (scheme, authority) = endpoint.split_once("://").unwrap_or_default();
        let (host, _) = authority.rsplit_once(':').unwrap_or_default();
        Self {
            endpoint: endpoint.to_owned(),
            resolver: Resolver::new(authority, lookup),
            has_tls: scheme == "https",
            host: host.to_owned(),
            tls,
            clients: Mutex::default(),
        }
    }

    /// Returns whether this address has been used recently, and has not failed since.
    pub(super) fn is_in_use(&self, address: SocketAddr) -> bool {
        self.lock_clients().contains_key(&address)
    }

    /// Returns whether the open connections to this address may carry a login in plain text.
    pub(super) fn is_cleared(&self, address: SocketAddr) -> bool {
        self.lock_clients().get(&address).is_some_and(|client| client.is_cleared.load(Ordering::Relaxed))
    }

    /// Records that the server at this address needs no TLS.
    pub(super) fn mark_cleared(&self, address: SocketAddr) {
        if let Some(client) = self.lock_clients().get(&address) {
            client.is_cleared.store(true, Ordering::Relaxed);
        }
    }

    /// Returns a client that connects only to this address.
    pub(super) fn client(&self, address: SocketAddr, limits: StepLimits) -> reqwest::Result<reqwest::Client> {
        let connect_timeout = if self.has_tls { limits.handshake } else { limits.connect };
        let mut clients = self.lock_clients();
        if let Some(client) = clients.get_mut(&address).filter(|client| client.connect_timeout >= connect_timeout) {
            client.last_used = Instant::now();
            return Ok(client.http.clone());
        }
        // Ignore web proxies: they cannot reach the nodes, and would respond on behalf of a dead node.
        let builder = reqwest::Client::builder()
            .no_proxy()
            .redirect(Policy::none())
            .resolve(&self.host, address)
            .connect_timeout(connect_timeout)
            .tls_backend_preconfigured(ClientConfig::clone(&self.tls));
        // Without this limit, the kernel keeps retransmitting an abandoned request. It could arrive long after its
        // retry, when the ring no longer deduplicates the write.
        #[cfg(target_os = "linux")]
        let builder = builder.tcp_user_timeout(limits.delivery);
        let is_cleared = Arc::<AtomicBool>::default();
        let shared = is_cleared.clone();
        let gate = tower_layer::layer_fn(move |connector| Gate { connector, is_cleared: shared.clone() });
        let http = if self.has_tls { builder } else { builder.connector_layer(gate) }.build()?;
        // The name may have moved here, and its former addresses need no idle connections.
        let addresses = self.resolver.addresses();
        clients.retain(|known, _| addresses.contains(known));
        clients.insert(
            address,
            AddressClient { http: http.clone(), connect_timeout, last_used: Instant::now(), is_cleared },
        );
        Ok(http)
    }

    /// Gives up the idle connections to a silent address. Behind a load balancer, they may all lead to the same node.
    pub(super) fn close_idle(&self, address: SocketAddr) {
        self.lock_clients().remove(&address);
    }

    pub(super) fn close_all_idle(&self) {
        self.lock_clients().clear();
    }

    fn lock_clients(&self) -> MutexGuard<'_, HashMap<SocketAddr, AddressClient>> {
        let mut clients = self.clients.lock().unwrap_or_else(PoisonError::into_inner);
        clients.retain(|_, client| client.last_used.elapsed() < MAX_IDLE_TIME);
        clients
    }
}
