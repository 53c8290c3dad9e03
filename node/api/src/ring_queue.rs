//! Shares the ring among the clients of this node.
//!
//! The owners of a key serve requests in the order of their arrival. So while light clients use the ring, heavy clients
//! get only a window of requests in flight, and their backlog waits here. Listings also wait for memory. No request is
//! refused.

use std::pin::{Pin, pin};
use std::time::Duration;

use muster_common::fair::{ClientId, FairPermit, FairSemaphore, RecentUsage};
use muster_server::service::ring::{KeyPage, KeyState, PageRequest, Ring, RingError, RingRequest};
use muster_store::memory;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

/// The number of small requests in the window, which is enough for large batches at the owners.
const WINDOW: usize = 192;
/// A value counts as one more request for this many bytes.
const BYTES_PER_REQUEST: usize = 8 << 10;
/// After this time, a request is waiting for a distant or silent owner. It then leaves the window, so that it does not
/// keep the other owners idle.
const MAX_HOLD: Duration = Duration::from_millis(20);
/// A listing counts as this many requests, and may stay in its window this many times as long.
const LISTING_COST: usize = 16;
/// Listings have no timeout from which their longest wait could be derived.
const MAX_LISTING_WAIT: Duration = Duration::from_secs(2);
/// The most memory that a listing holds for each key: the longest key, from two owners.
const LISTED_KEY_BYTES: usize = 2 << 10;

#[derive(Debug)]
pub(super) struct RingQueue {
    usage: Mutex<RecentUsage>,
    window: FairSemaphore,
    /// Listings have their own window, so that a client's small requests do not wait behind them.
    listings: FairSemaphore,
    /// One permit for each key that listings may hold while they wait for other owners. Values count by their size.
    listed_keys: FairSemaphore,
}

impl RingQueue {
    pub(super) fn new() -> Self {
        Self {
            usage: Mutex::default(),
            window: FairSemaphore::new(WINDOW),
            listings: FairSemaphore::new(WINDOW),
            listed_keys: FairSemaphore::new(memory::RING_READS.bytes() / LISTED_KEY_BYTES),
        }
    }

    /// Executes a request of the current client. It waits in the queue for at most a quarter of its timeout.
    pub(super) async fn execute(&self, ring: &Ring, mut request: RingRequest) -> Result<KeyState, RingError> {
        let value = request.change.as_ref().and_then(|change| change.value.as_ref());
        let cost = 1 + value.map_or(0, |value| value.len() / BYTES_PER_REQUEST);
        let began = Instant::now();
        let permit = self.wait_if_heavy(&self.window, cost, request.timeout / 4).await;
        let waited = began.elapsed();
        request.timeout = request.timeout.saturating_sub(waited);
        // The owners need the true age of a retried write to know whether they would still recognize it.
        if let Some(age) = request.change.as_mut().and_then(|change| change.sent_before.as_mut()) {
            *age = age.saturating_add(waited);
        }
        hold_during(permit, MAX_HOLD, pin!(ring.execute_request(request))).await
    }

    /// Lists a page for the current client. The caller must charge the page to a budget before it awaits anything else.
    pub(super) async fn list(
        &self,
        ring: &Ring,
        request: PageRequest,
        max_value_bytes: usize,
    ) -> Result<KeyPage, RingError> {
        let permit = self.wait_if_heavy(&self.listings, LISTING_COST, MAX_LISTING_WAIT).await;
        let keys = request.limit + request.value_memory(max_value_bytes) / LISTED_KEY_BYTES;
        let _memory = self.listed_keys.acquire_for(ClientId::current(), keys).await;
        hold_during(permit, MAX_HOLD * LISTING_COST as u32, pin!(ring.list_keys(request))).await
    }

    async fn wait_if_heavy(&self, window: &FairSemaphore, cost: usize, limit: Duration) -> Option<FairPermit> {
        let client = ClientId::current();
        let now = Instant::now().into_std();
        let must_wait = {
            let mut usage = self.usage.lock();
            !usage.record(client, cost as u64, now) && usage.has_light_client(now)
        };
        if must_wait { timeout(limit, window.acquire_for(client, cost)).await.ok() } else { None }
    }
}

/// Awaits `work`, and releases the permit after `limit` at the latest.
async fn hold_during<F: Future>(permit: Option<FairPermit>, limit: Duration, mut work: Pin<&mut F>) -> F::Output {
    if let Some(_permit) = permit
        && let Ok(output) = timeout(limit, &mut work).await
    {
        return output;
    }
    work.await
}
