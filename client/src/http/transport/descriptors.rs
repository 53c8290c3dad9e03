//! Limits the connections that wait for a long time, so that renewals and other calls always find a file descriptor.
//!
//! Watches may use three quarters of the process's limit. A lock only saves time with a connection of its own, so locks
//! poll instead once half of that share is used.

use std::sync::LazyLock;

use rustix::process::{Resource, getrlimit};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::http::error::Error;

/// About as many descriptors as a program has open before its first request.
const BASELINE: usize = 16;

static SHARE: LazyLock<usize> = LazyLock::new(|| {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX).min(1 << 24) as usize;
    (limit / 4 * 3).saturating_sub(BASELINE).max(2)
});
static PERMITS: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(*SHARE));

/// Reserves a connection for the life of a watch.
pub(crate) fn reserve_for_watch() -> Result<SemaphorePermit<'static>, Error> {
    PERMITS.try_acquire().map_err(|_| {
        Error::Invalid(format!(
            "this process has too few file descriptors for more than {} watches; raise `ulimit -n`, or watch a common prefix",
            *SHARE
        ))
    })
}

/// Reserves a connection for a lock, unless connections are scarce.
pub(crate) fn reserve_for_lock() -> Option<SemaphorePermit<'static>> {
    if PERMITS.available_permits() > *SHARE / 2 { PERMITS.try_acquire().ok() } else { None }
}

/// Waits for one of the few connections that all polling locks share.
pub(crate) async fn reserve_for_poll() -> Option<SemaphorePermit<'static>> {
    static POLLS: Semaphore = Semaphore::const_new(4);
    POLLS.acquire().await.ok()
}
