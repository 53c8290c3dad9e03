//! Finds the owners of a key of the ring, so that no node has to forward the request.
//!
//! ```text
//! key ──> slot table ──> ids of the owners ──> routes ──> the first owner that works, or else any node
//! an answer names another version of the layout ──> the client fetches the table in the background
//! ```
//!
//! No request waits for the table. A missing or outdated table only costs the time for forwarding.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use muster_ring_core::{HashRange, layout};

use super::client::Client;
use super::discovery::{Discovery, MEMBERS_TIMEOUT, REFRESH, REFRESH_IN_NEED};
use super::routes::{Aim, Endpoint};
use super::transport::{Answer, Limits, Request};
use crate::api::header;
use crate::api::ring::SlotTable;

/// The client's copy of the slot table.
#[derive(Debug, Default)]
pub(super) struct Owners {
    table: Mutex<SlotTable>,
    search: Discovery,
    /// Whether the ring has answered before. A program that sends a single request needs no table.
    is_used: AtomicBool,
}

impl Owners {
    /// The nodes for a request to this key.
    pub(super) fn aim(&self, key: &str) -> Aim {
        let table = self.table();
        let slot = HashRange::of(layout::hash(table.ring, key.as_bytes()), table.slots.len()).number;
        let Some(owners) = table.slots.get(slot) else { return Aim::Any };
        Aim::Owners(std::array::from_fn(|rank| table.nodes.get(*owners.get(rank)?).copied()))
    }

    /// Forgets the table.
    pub(super) fn reset(&self) {
        *self.table() = SlotTable::default();
    }

    fn table(&self) -> MutexGuard<'_, SlotTable> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Client {
    /// Fetches the slot table in the background when a refresh is due. `answer` comes from a request for a key.
    pub(super) fn refresh_owners_when_due(&self, answer: &Answer) {
        let owners = &self.shared.owners;
        let Some(version) = answer.number(header::LAYOUT) else { return };
        if !self.discovers() || !owners.is_used.swap(true, Ordering::Relaxed) {
            return;
        }
        // A cluster that was founded anew may have the same version.
        let interval = if version == owners.table().version { 10 * REFRESH } else { REFRESH_IN_NEED };
        if let Some(running) = owners.search.begin(interval) {
            let client = self.clone();
            let node = Endpoint::from(answer.endpoint.as_str());
            tokio::spawn(async move {
                client.fetch_owners(&node).await;
                drop(running);
            });
        }
    }

    async fn fetch_owners(&self, node: &Endpoint) {
        let request = Request { cluster: self.cluster_id(), ..Request::get("/cluster/ring?show=slots".to_owned()) };
        let answer = self.shared.transport.send(node, &request, Limits { begin: MEMBERS_TIMEOUT, end: REFRESH }).await;
        let Some(table) = answer.ok().and_then(|answer| answer.json::<SlotTable>(false).ok()) else { return };
        let misses_address = table.nodes.iter().any(|id| !self.routes().knows(*id));
        *self.shared.owners.table() = table;
        if misses_address {
            self.look_at_members(node).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use muster_test_support::stand_in::{Action, StandIn, error, ring};
    use uuid::Uuid;

    use super::*;

    /// A node that serves keys, but never sends a table.
    async fn node() -> StandIn {
        StandIn::start(|request| if request.path() == "/d/k" { ring(200, 1, "v") } else { Action::Hang }).await
    }

    #[tokio::test]
    async fn the_second_request_starts_a_search_and_does_not_wait() {
        let node = node().await;
        for (discovery, requests, searches) in [(true, 1, false), (true, 3, true), (false, 3, false)] {
            let client = Client::builder().endpoint(&node.address).discovery(discovery).build().unwrap();
            for _ in 0..requests {
                client.ring().get("k").await.unwrap();
            }
            assert_eq!(client.shared.owners.search.begin(Duration::ZERO).is_none(), searches);
        }
    }

    #[tokio::test]
    async fn an_owner_that_fails_is_asked_once() {
        for failure in [Action::BreakOff, error(503, "too_few_copies", r#""not_applied""#)] {
            let other = node().await;
            let owner = StandIn::start(move |_| failure.clone()).await;
            let client = Client::builder().endpoint(&other.address).discovery(false).build().unwrap();
            // All stand-ins answer with this id, so the owner has to be the first address.
            let id = Uuid::from_u128(1);
            let [first, second] = [&owner, &other].map(|node| Endpoint::from(format!("http://{}", node.address)));
            *client.routes() = crate::http::routes::Routes::new([first.clone(), second], 1);
            client.routes().take_over(&[(id, first)], None, false);
            // The table also names a node that it does not list.
            *client.shared.owners.table() =
                SlotTable { nodes: vec![id], slots: vec![vec![7, 0]], ..SlotTable::default() };
            for _ in 0..3 {
                client.ring().put("k", "v").await.unwrap();
            }
            assert_eq!((owner.all().len(), other.all().len()), (1, 3));
        }
    }
}
