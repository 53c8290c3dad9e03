//! The highest revision that a client has seen. Later reads must show at least this state.
//!
//! If all disks of a cluster are rolled back, its revision falls, and reads that require the lost revision would keep
//! failing. So if a node does not reach a revision in time, the client checks the latest revision with a linearizable
//! read.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use super::routes::Endpoint;
use crate::api::header;
use crate::http::client::Client;
use crate::http::transport::{AttemptTimeouts, Request};

/// The timeout of the linearizable read that checks the latest revision. It equals the default attempt timeout.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// Tracks the highest revision that a client has seen.
#[derive(Debug, Default)]
pub(crate) struct SeenRevision {
    /// The highest revision seen so far, or 0 before the first response.
    revision: AtomicU64,
    /// Whether a background check of the cluster's latest revision is in progress.
    is_verifying: AtomicBool,
}

impl SeenRevision {
    pub(crate) fn revision(&self) -> u64 {
        self.revision.load(Ordering::Relaxed)
    }

    pub(crate) fn reset(&self) {
        self.revision.store(0, Ordering::Relaxed);
    }

    pub(crate) fn observe(&self, revision: u64) {
        self.revision.fetch_max(revision, Ordering::Relaxed);
    }
}

impl Client {
    /// Returns the revision that an attempt of `request` must ask for now. After a rollback, a retry asks for less.
    pub(crate) fn min_revision_for(&self, request: &Request) -> u64 {
        request.min_revision.max(if request.reads_own_writes { self.revision() } else { 0 })
    }

    /// Checks in the background whether the cluster was rolled back, after `node` failed to catch up to the
    /// highest revision that this client has seen. If the cluster's latest revision is lower, the client continues from
    /// that revision.
    pub(crate) fn spawn_revision_reset_check(&self, node: &Endpoint) {
        let seen = self.revision();
        if seen == 0 || self.shared.seen.is_verifying.swap(true, Ordering::Acquire) {
            return;
        }
        let client = self.clone();
        let node = node.clone();
        tokio::spawn(async move {
            let confirmed = Request::get("/kv?limit=1&keys_only=true&consistency=linearizable".to_owned());
            let request = Request { may_wait_on_node: true, cluster: client.cluster_id(), ..confirmed };
            let limits = AttemptTimeouts { first_byte: CHECK_TIMEOUT, last_byte: CHECK_TIMEOUT };
            let response = client.shared.transport.send(&node, &request, limits).await;
            let response = response.ok().filter(|response| response.status.is_success());
            // The read was linearizable, so its revision includes every write that was acknowledged before the request.
            let last = response.and_then(|response| response.header_number(header::REVISION));
            let mine = &client.shared.seen;
            if let Some(last) = last.filter(|last| *last < seen) {
                log::info!("the cluster was rolled back: it is at revision {last}, but this client saw {seen}");
                // Lower the client's highest seen revision only if no other call has changed it during this check.
                // Otherwise a later read starts another check.
                let _: Result<_, _> = mine.revision.compare_exchange(seen, last, Ordering::Relaxed, Ordering::Relaxed);
            }
            mine.is_verifying.store(false, Ordering::Release);
        });
    }
}
