//! The cluster's wall-clock time, by which exports and imports convert between TTLs and expiry times.

use std::time::Instant;

use muster_client::{Client, Error};

/// The cluster's time, read once and advanced by the monotonic clock. This machine's wall clock may be wrong, or may
/// jump.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClusterClock {
    time_ms: u64,
    read_at: Instant,
}

impl ClusterClock {
    /// Asks a node for the current time.
    pub(crate) async fn fetch(client: &Client) -> Result<Self, Error> {
        Ok(Self::starting_at(client.admin().status().await?.time_ms))
    }

    pub(crate) fn starting_at(time_ms: u64) -> Self {
        Self { time_ms, read_at: Instant::now() }
    }

    /// Returns the cluster's current time in milliseconds since the Unix epoch.
    pub(crate) fn now_ms(self) -> u64 {
        self.time_ms.saturating_add(self.read_at.elapsed().as_millis() as u64)
    }
}
