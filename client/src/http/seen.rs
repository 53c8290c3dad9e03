//! The highest revision that a client has seen. Later reads must show at least this state.
//!
//! A cluster that was founded anew counts revisions from one again, and would not reach the old number for a long time.
//! So if a node does not reach a revision in time, the client asks the majority for the latest one.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use super::client::Client;
use super::routes::Endpoint;
use super::transport::{Limits, Request};
use crate::api::header;

/// 2 s for the majority's answer, as for any attempt.
const PATIENCE: Duration = Duration::from_secs(2);

/// The revision that a client has seen.
#[derive(Debug, Default)]
pub(super) struct Seen {
    /// 0 at first.
    revision: AtomicU64,
    /// Whether the client is asking the majority.
    doubted: AtomicBool,
}

impl Seen {
    pub(super) fn revision(&self) -> u64 {
        self.revision.load(Ordering::Relaxed)
    }

    pub(super) fn reset(&self) {
        self.revision.store(0, Ordering::Relaxed);
    }

    pub(super) fn add(&self, revision: u64) {
        self.revision.fetch_max(revision, Ordering::Relaxed);
    }
}

impl Client {
    /// `node` did not reach a revision in time. Asks the majority in the background, and resets the revision if the
    /// cluster is new.
    pub(super) fn doubt_seen(&self, node: &Endpoint) {
        let seen = self.revision();
        if seen == 0 || self.shared.seen.doubted.swap(true, Ordering::Acquire) {
            return;
        }
        let client = self.clone();
        let node = node.clone();
        tokio::spawn(async move {
            let confirmed = Request::get("/kv?limit=1&keys_only=true&consistency=linearizable".to_owned());
            let request = Request { waits: true, cluster: client.cluster_id(), ..confirmed };
            let limits = Limits { begin: PATIENCE, end: PATIENCE };
            let answer = client.shared.transport.send(&node, &request, limits).await;
            let answer = answer.ok().filter(|answer| answer.status.is_success());
            // It includes every write that was acknowledged before the request.
            let last = answer.and_then(|answer| answer.number(header::REVISION));
            let mine = &client.shared.seen;
            if let Some(last) = last.filter(|last| *last < seen) {
                log::info!("the cluster was founded anew: it is at revision {last}, and this client has seen {seen}");
                // If the client has seen more meanwhile, a later read starts another check.
                let _: Result<_, _> = mine.revision.compare_exchange(seen, last, Ordering::Relaxed, Ordering::Relaxed);
            }
            mine.doubted.store(false, Ordering::Release);
        });
    }
}
