//! Finds the owners of a key of the ring, so that no node has to forward the request.
//!
//! ```text
//! key ──> slot table ──> ids of the owners ──> routes ──> the first owner that works, or else any node
//! a response names another version of the layout ──> the client fetches the table in the background
//! ```
//!
//! No request waits for the slot table. If the table is missing or outdated, the receiving node forwards the request to
//! an owner, which costs only an extra hop.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use muster_ring_core::{HashRange, layout};

use super::discovery::{Discovery, MEMBERS_TIMEOUT, REFRESH_INTERVAL, URGENT_REFRESH_INTERVAL};
use super::routes::{Destination, Endpoint};
use crate::api::header;
use crate::api::ring::SlotTable;
use crate::http::client::Client;
use crate::http::transport::{AttemptTimeouts, Request, Response};

/// The client's copy of the slot table.
#[derive(Debug, Default)]
pub(crate) struct SlotTableCache {
    table: Mutex<SlotTable>,
    search: Discovery,
    /// Whether the client has used the ring before. A program that sends a single request does not need the table.
    is_used: AtomicBool,
}

impl SlotTableCache {
    /// Returns the owners of `key` as the destination of a request, or any node if the slot table is not known yet.
    pub(crate) fn destination_for_key(&self, key: &str) -> Destination {
        let table = self.lock_table();
        let slot = HashRange::containing(layout::hash_key(table.ring, key.as_bytes()), table.slots.len()).number;
        let Some(owners) = table.slots.get(slot) else { return Destination::Any };
        Destination::Owners(std::array::from_fn(|rank| table.nodes.get(*owners.get(rank)?).copied()))
    }

    /// Discards the cached slot table.
    pub(crate) fn reset(&self) {
        *self.lock_table() = SlotTable::default();
    }

    fn lock_table(&self) -> MutexGuard<'_, SlotTable> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Client {
    /// Fetches the slot table in the background when a refresh is due. `response` comes from a request for a key.
    pub(crate) fn refresh_slot_table_when_due(&self, response: &Response) {
        let owners = &self.shared.owners;
        let Some(version) = response.header_number(header::LAYOUT) else { return };
        if !self.discovers() || !owners.is_used.swap(true, Ordering::Relaxed) {
            return;
        }
        // Refresh the slot table occasionally even if its version matches the response's, because a newly bootstrapped
        // cluster may use the same version number for a different layout.
        let interval =
            if version == owners.lock_table().version { 10 * REFRESH_INTERVAL } else { URGENT_REFRESH_INTERVAL };
        if let Some(running) = owners.search.try_start_search(interval) {
            let client = self.clone();
            let node = Endpoint::from(response.endpoint.as_str());
            tokio::spawn(async move {
                client.fetch_slot_table(&node).await;
                drop(running);
            });
        }
    }

    async fn fetch_slot_table(&self, node: &Endpoint) {
        let request = Request { cluster: self.cluster_id(), ..Request::get("/cluster/ring?show=slots".to_owned()) };
        let response = self
            .shared
            .transport
            .send(node, &request, AttemptTimeouts { first_byte: MEMBERS_TIMEOUT, last_byte: REFRESH_INTERVAL })
            .await;
        let Some(table) = response.ok().and_then(|response| response.parse_json::<SlotTable>(false).ok()) else {
            return;
        };
        let misses_address = table.nodes.iter().any(|id| !self.lock_routes().has_address_of(*id));
        *self.shared.owners.lock_table() = table;
        if misses_address {
            self.refresh_members(node).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use muster_test_support::stand_in::{Action, StandIn, error, ring};
    use uuid::Uuid;

    use super::*;
    use crate::api::takeover::Sighting;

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
            assert_eq!(client.shared.owners.search.try_start_search(Duration::ZERO).is_none(), searches);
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
            // They name no cluster, which the client would otherwise ask for before each write.
            client.follow(&Sighting { id, replaces: Vec::new(), is_registered: false });
            let [first, second] = [&owner, &other].map(|node| Endpoint::from(format!("http://{}", node.address)));
            *client.lock_routes() = crate::http::routing::routes::Routes::new([first.clone(), second], 1);
            client.lock_routes().merge_discovered_endpoints(&[(id, first)], None, false);
            // The table also names a node that it does not list.
            *client.shared.owners.lock_table() =
                SlotTable { nodes: vec![id], slots: vec![vec![7, 0]], ..SlotTable::default() };
            for _ in 0..3 {
                client.ring().put("k", "v").await.unwrap();
            }
            assert_eq!((owner.all().len(), other.all().len()), (1, 3));
        }
    }
}
