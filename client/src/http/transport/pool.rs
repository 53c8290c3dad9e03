//! The connection pool.
//!
//! Behind a load balancer, one address stands for several nodes, and all idle connections may lead to the same silent
//! node. reqwest cannot close idle connections, so the client replaces the whole pool. Requests in flight continue.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use reqwest::redirect::Policy;
use rustls::ClientConfig;

use crate::http::error::Error;

/// The connections of a client and its clones.
#[derive(Debug)]
pub(crate) struct Pool {
    settings: PoolSettings,
    current: Mutex<Arc<reqwest::Client>>,
}

#[derive(Debug)]
struct PoolSettings {
    tls: ClientConfig,
    connect_timeout: Duration,
    attempt_timeout: Duration,
}

impl Pool {
    pub(super) fn new(tls: ClientConfig, connect_timeout: Duration, attempt_timeout: Duration) -> Result<Self, Error> {
        let settings = PoolSettings { tls, connect_timeout, attempt_timeout };
        let http =
            settings.build().map_err(|error| Error::Invalid(format!("failed to create the HTTP client: {error}")))?;
        Ok(Self { settings, current: Mutex::new(Arc::new(http)) })
    }

    pub(crate) fn current(&self) -> Arc<reqwest::Client> {
        self.lock().clone()
    }

    /// Makes later requests use new connections, unless `suspect` has already been replaced.
    pub(crate) fn replace(&self, suspect: &Arc<reqwest::Client>) {
        let mut current = self.lock();
        if Arc::ptr_eq(&current, suspect)
            && let Ok(new) = self.settings.build()
        {
            *current = Arc::new(new);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Arc<reqwest::Client>> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PoolSettings {
    fn build(&self) -> reqwest::Result<reqwest::Client> {
        // Ignore web proxies: they cannot reach the nodes, and would respond on behalf of a dead node.
        builder_with_tcp_timeout(self.attempt_timeout)
            .connect_timeout(self.connect_timeout)
            .no_proxy()
            .redirect(Policy::none())
            .tls_backend_preconfigured(self.tls.clone())
            .build()
    }
}

/// Returns a builder whose connections are closed once sent data stays unacknowledged for `time`. Otherwise the kernel
/// keeps retransmitting an abandoned request, which could arrive long after its retry, when the ring no longer
/// deduplicates the write.
#[cfg(target_os = "linux")]
fn builder_with_tcp_timeout(time: Duration) -> reqwest::ClientBuilder {
    reqwest::Client::builder().tcp_user_timeout(time.min(super::MAX_WAIT))
}

/// Returns a default builder, because reqwest supports `TCP_USER_TIMEOUT` only on Linux.
#[cfg(not(target_os = "linux"))]
fn builder_with_tcp_timeout(_: Duration) -> reqwest::ClientBuilder {
    reqwest::Client::builder()
}
