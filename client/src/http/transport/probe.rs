//! Tells a frozen node from a slow upload.
//!
//! Both look the same once the buffers have taken the request, so the client probes the node on another connection. An
//! upload that fills the link delays that probe too. A node therefore counts as silent only if another node, the
//! *witness*, responds much sooner.

use std::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::activity::{Activity, Exchange};
use super::failure::SendError;
use super::pool::Pool;
use super::{AttemptTimeouts, Request, Transport};
use crate::http::race::first_success;
use crate::http::routing::routes::Endpoint;

/// Three endpoints include a live node when two of five nodes are down.
const WITNESS_ENDPOINTS: usize = 3;

impl Transport {
    /// Waits until an upload turns out to go to a silent node, and stops counting it as moving. On a fast network, this
    /// takes `delay`. `endpoints` are the known nodes.
    pub(crate) async fn detect_stall(&self, activity: &Activity, endpoints: &[Endpoint], delay: Duration) {
        let step = delay / 3;
        let mut pause = step;
        loop {
            sleep(pause).await;
            pause = (2 * pause).min(delay);
            let Some(upload) = activity.find_moving() else { continue };
            let mut witnesses = Vec::new();
            for endpoint in endpoints.iter().take(WITNESS_ENDPOINTS) {
                let _: Result<_, _> = self.look_up(endpoint, Instant::now() + step).await;
                let pool = self.pool(endpoint);
                let others = pool.resolver.addresses().into_iter().filter(|address| !activity.is_awaiting(*address));
                witnesses.extend(others.map(|address| (pool.clone(), address)));
            }
            let before = upload.progress().moves_until;
            let is_silent = !witnesses.is_empty() && self.is_silent(&upload, witnesses, step).await;
            if is_silent && upload.progress().moves_until == before {
                upload.progress().moves_until = None;
                return;
            }
        }
    }

    async fn is_silent(&self, upload: &Exchange, witnesses: Vec<(Arc<Pool>, SocketAddr)>, step: Duration) -> bool {
        let wait_for_response = || async {
            if self.probe(upload.pool.clone(), upload.address).await.is_err() {
                pending::<()>().await;
            }
        };
        let probes: Vec<_> = witnesses.into_iter().map(|(pool, address)| self.probe(pool, address)).collect();
        let comparison = async {
            sleep(step).await;
            let Ok(latency) = first_success(probes, step).await else { return false };
            // Ask again, because a full link may have dropped the first probe. A new connection needs three round trips.
            timeout(step.max(4 * latency), wait_for_response()).await.is_err()
        };
        tokio::select! {
            biased;
            () = wait_for_response() => false,
            is_silent = comparison => is_silent,
        }
    }

    /// Returns how long the server took to respond, with any status.
    async fn probe(&self, pool: Arc<Pool>, address: SocketAddr) -> Result<Duration, SendError> {
        let started = Instant::now();
        let timeouts = AttemptTimeouts { first_byte: self.attempt_timeout, last_byte: self.attempt_timeout };
        self.send_at(&pool, address, &Request::get("/livez".to_owned()), self.step_limits(timeouts, 1)).await?;
        Ok(started.elapsed())
    }
}
