//! Discovery of nodes: first through registries, then through the nodes themselves.
//!
//! A call waits for discovery only while no address is known. Otherwise discovery runs in the background, one search at
//! a time, and a failed search changes nothing.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::{StreamExt, future, stream};
use reqwest::Url;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};
use tokio::time::{Instant, sleep, timeout_at};
use uuid::Uuid;

use super::routes::Endpoint;
use crate::api::cluster::{MemberState, Members};
use crate::api::registry::Node;
use crate::api::{FailureKind, Outcome, header};
use crate::http::client::{Client, FOREVER, Shared};
use crate::http::error::{Error, FailedAttempt};
use crate::http::race::first_success;
use crate::http::registry::Registry;
use crate::http::transport::{AttemptTimeouts, Request, Response};

/// The normal interval between refreshes of the member list.
pub(crate) const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// The interval between refreshes of the member list while the leader's address is unknown or no node responds.
pub(crate) const URGENT_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout for listing the members. It is short because a node serves the list from memory.
pub(crate) const MEMBERS_TIMEOUT: Duration = Duration::from_secs(1);
/// How many new addresses are probed concurrently.
const CONCURRENT_PROBES: usize = 32;

/// Rate-limits the searches for nodes, and ensures that only one runs at a time.
#[derive(Debug, Default)]
pub(crate) struct Discovery {
    /// Locked while a background search runs, so that only one runs at a time.
    running: Arc<AsyncMutex<()>>,
    last_started: Mutex<Option<Instant>>,
    /// Held during the initial discovery, while no address is known. Concurrent calls wait for this lock instead of
    /// querying the registries again.
    initial_search: AsyncMutex<()>,
}

impl Discovery {
    /// Returns a guard that permits a new search, or `None` if a search is running or started less than `interval` ago.
    /// The search counts as running until the guard is dropped, which also happens if its runtime shuts down.
    pub(crate) fn try_start_search(&self, interval: Duration) -> Option<OwnedMutexGuard<()>> {
        let mut last = self.last_started.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        if last.is_some_and(|last| now.duration_since(last) < interval) {
            return None;
        }
        let running = Arc::clone(&self.running).try_lock_owned().ok()?;
        *last = Some(now);
        Some(running)
    }
}

impl Client {
    /// Waits until the client knows the IP address of a node. If necessary, it asks the registries and looks up names.
    /// A new client also checks that its endpoints lead to one cluster. Every call does that by itself, so this is only useful before a call with a tight time limit. `timeout` replaces
    /// the client's timeout.
    ///
    /// # Errors
    /// [`Error::NoResponse`] if the registries name no node, or no name can be looked up in time, and [`Error::Invalid`]
    /// if the endpoints tie between unrelated clusters.
    pub async fn resolve(&self, timeout: Option<Duration>) -> Result<(), Error> {
        let deadline = Instant::now() + timeout.unwrap_or(self.shared.settings.timeout).min(FOREVER);
        if self.needs_comparison() {
            Box::pin(self.pin_cluster(deadline)).await?;
        }
        self.discover_nodes(deadline).await?;
        let endpoints = self.lock_routes().endpoints();
        let lookups = endpoints.iter().map(|endpoint| self.shared.transport.look_up(endpoint, deadline)).collect();
        first_success(lookups, self.shared.settings.connect_timeout)
            .await
            .or_else(|mut errors| errors.pop().map_or(Ok(()), Err))
    }

    /// Asks the registries for nodes until `deadline`, unless a node is known.
    pub(crate) async fn discover_nodes(&self, deadline: Instant) -> Result<(), Error> {
        // The timeout also covers waiting for another call's search, because that call may have a later deadline.
        let Ok(_searching) = timeout_at(deadline, self.shared.discovery.initial_search.lock()).await else {
            return Err(Error::NoResponse { outcome: Outcome::NotApplied, tried: Vec::new() });
        };
        if !self.lock_routes().has_no_endpoints() {
            return Ok(());
        }
        self.add_nodes_from_registries(deadline).await
    }

    /// Adds the nodes from the first registry that lists any. A slow registry does not hold up the next.
    pub(crate) async fn add_nodes_from_registries(&self, deadline: Instant) -> Result<(), Error> {
        let registries = &self.shared.settings.registries;
        let searches = registries.iter().map(|url| self.list_registered_nodes(url, deadline)).collect();
        // While one registry is frozen, another may start, or get its first node.
        let ask_again = async {
            loop {
                for url in registries {
                    sleep(URGENT_REFRESH_INTERVAL).await;
                    if let Ok(listed) = self.list_registered_nodes(url, Instant::now() + Registry::TIMEOUT).await {
                        return listed;
                    }
                }
            }
        };
        let listed = tokio::select! {
            listed = first_success(searches, Registry::TIMEOUT) => listed,
            listed = Box::pin(ask_again), if registries.len() > 1 => Ok(listed),
        };
        let listed = listed.map_err(|tried| Error::NoResponse { outcome: Outcome::NotApplied, tried })?;
        // With discovery on, keep known addresses that the registry does not list, because the registry may be
        // partitioned from those nodes.
        self.lock_routes().merge_discovered_endpoints(&listed, None, !self.shared.settings.discovery);
        Ok(())
    }

    async fn list_registered_nodes(
        &self,
        url: &Endpoint,
        deadline: Instant,
    ) -> Result<Vec<(Uuid, Endpoint)>, FailedAttempt> {
        let Shared { settings, transport, .. } = &*self.shared;
        let failure = |kind, reason| FailedAttempt::new(url.to_string(), reason, kind);
        let registry = Registry::with_transport(url.clone(), transport.clone()).with_timeout(deadline - Instant::now());
        let (nodes, record) = tokio::join!(registry.nodes(&settings.cluster), self.fetch_bootstrap_record(&registry));
        let mut nodes = nodes.map_err(|error| match &error {
            Error::NoResponse { tried, .. } if let Some(FailedAttempt { reason, kind, .. }) = tried.last() => {
                failure(*kind, format!("failed to reach the registry ({reason}); the nodes may still be running"))
            }
            _ => failure(error.failure_kind(), error.to_string()),
        })?;
        match &record {
            Err(dispute) if self.cluster_id().is_none() => {
                return Err(failure(FailureKind::Other, dispute.to_string()));
            }
            Ok(Some(record)) => self.follow_named(record),
            Ok(None) | Err(_) => {}
        }
        let endpoint_of = |node: &Node| transport.parse_discovered_endpoint(&address_of_registered_node(node)?);
        transport.recipients.add_registered(url, nodes.iter().filter_map(endpoint_of));
        let recorded = self.cluster_id().filter(|_| !matches!(record, Ok(None)));
        let has_nodes = !nodes.is_empty();
        nodes.retain(|node| recorded.is_none() || node.cluster_id.is_none() || node.cluster_id == recorded);
        nodes.retain(|node| !node.replica);
        // Sort nodes that have not joined a cluster last. They have no data, and the client tries nodes in this order.
        nodes.sort_by_key(|node| node.cluster_id.is_none());
        let mut listed: Vec<_> = nodes.iter().filter_map(|node| Some((node.id, endpoint_of(node)?))).collect();
        let published = timeout_at(deadline, self.find_node_on_docker_port(url, &listed)).await.unwrap_or_default();
        transport.recipients.add_registered(url, published.iter().map(|(_, endpoint)| endpoint.clone()));
        listed.splice(..0, published);
        if listed.is_empty() {
            let reason = match recorded {
                Some(id) if has_nodes => {
                    format!("the name `{}` has nodes there, but none that can serve cluster {id}", settings.cluster)
                }
                _ => format!("no nodes are registered for cluster `{}`", settings.cluster),
            };
            return Err(failure(FailureKind::Other, reason));
        }
        Ok(listed)
    }

    /// Looks for one of the `listed` nodes on localhost, in case its port is published by Docker. If the registry is on
    /// localhost but lists non-local addresses, the cluster probably runs in containers. With Docker Desktop, the host
    /// cannot reach those addresses, only the published ports.
    async fn find_node_on_docker_port(&self, registry: &str, listed: &[(Uuid, Endpoint)]) -> Option<(Uuid, Endpoint)> {
        let is_local = |url: &Url| matches!(url.host_str(), Some("localhost" | "127.0.0.1" | "[::1]"));
        let registry = Url::parse(registry).ok().filter(is_local)?;
        let node = Url::parse(&listed.first()?.1).ok().filter(|node| !is_local(node))?;
        let endpoint =
            self.shared.transport.parse_endpoint(&format!("{}:{}", registry.host_str()?, node.port()?)).ok()?;
        let id = self.probe_node_id(&endpoint).await?;
        listed.iter().any(|(listed, _)| *listed == id).then_some((id, endpoint))
    }

    /// Updates the known nodes in the background when a refresh is due, by asking `node`.
    pub(crate) fn refresh_members_when_due(&self, node: &Endpoint) {
        if !self.shared.settings.discovery {
            return;
        }
        let interval =
            if self.lock_routes().needs_leader_address() { URGENT_REFRESH_INTERVAL } else { REFRESH_INTERVAL };
        if let Some(running) = self.shared.discovery.try_start_search(interval) {
            let client = self.clone();
            let node = node.clone();
            tokio::spawn(async move {
                client.refresh_members(&node).await;
                drop(running);
            });
        }
    }

    /// Queries the registries again in the background. This is called when requests keep failing.
    pub(crate) fn rediscover_in_background(&self) {
        if !self.shared.settings.registries.is_empty()
            && let Some(running) = self.shared.registry_discovery.try_start_search(URGENT_REFRESH_INTERVAL)
        {
            let client = self.clone();
            tokio::spawn(async move {
                let timeout = client.shared.settings.timeout.clamp(Registry::TIMEOUT, REFRESH_INTERVAL);
                if let Err(error) = client.add_nodes_from_registries(Instant::now() + timeout).await {
                    log::debug!("the registries returned no nodes: {error}");
                }
                drop(running);
            });
        }
    }

    pub(crate) async fn refresh_members(&self, node: &Endpoint) {
        let request = Request { cluster: self.cluster_id(), ..Request::get("/cluster/members".to_owned()) };
        let response = self
            .shared
            .transport
            .send(node, &request, AttemptTimeouts { first_byte: MEMBERS_TIMEOUT, last_byte: MEMBERS_TIMEOUT })
            .await;
        // Ignore errors. For example, a node that has not joined a cluster cannot list members.
        let Some(response) = response.ok().filter(|response| response.status.is_success()) else { return };
        let Ok(members) = response.parse_json::<Members>(false) else { return };
        // A client that was given a read replica stays with it, because the other nodes may be far away.
        if members.members.iter().any(|member| member.id == members.local && member.replica) {
            return self.lock_routes().merge_discovered_endpoints(&[], members.leader, false);
        }
        // Keep members that are reported down if the responding node has no leader. That node may be partitioned from
        // members that this client can reach.
        let may_be_up = |state| matches!(state, MemberState::Alive | MemberState::Suspect) || members.leader.is_none();
        let listed: Vec<(Uuid, Endpoint)> = members
            .members
            .iter()
            .filter(|member| may_be_up(member.state) && !member.replica && !has_unspecified_ip(&member.http))
            .filter_map(|member| Some((member.id, self.shared.transport.parse_discovered_endpoint(&member.http)?)))
            .collect();
        // Trust the list to be complete only if it includes a leader. A partitioned node considers healthy nodes dead,
        // and a node that has just started knows no others yet.
        let complete = members.leader.is_some_and(|leader| listed.iter().any(|(id, _)| *id == leader));
        let reachable = stream::iter(listed)
            .map(|(id, endpoint)| self.keep_member_if_reachable(id, endpoint))
            .buffer_unordered(CONCURRENT_PROBES);
        let reachable: Vec<_> = reachable.filter_map(future::ready).collect().await;
        self.lock_routes().merge_discovered_endpoints(&reachable, members.leader, complete);
    }

    /// Returns `id` and `endpoint` only if this client can reach that member at that address. A member may advertise an
    /// address that works only inside Docker, and adding that address would make calls time out.
    async fn keep_member_if_reachable(&self, id: Uuid, endpoint: Endpoint) -> Option<(Uuid, Endpoint)> {
        let is_usable = self.lock_routes().is_usable(&endpoint, Instant::now());
        (is_usable || self.probe_node_id(&endpoint).await == Some(id)).then_some((id, endpoint))
    }

    /// Requests `/livez` from `endpoint`, and returns the id of the node that responds.
    async fn probe_node_id(&self, endpoint: &Endpoint) -> Option<Uuid> {
        self.probe(endpoint).await?.header_uuid(header::NODE)
    }

    /// Sends a health check to whichever node listens at `endpoint`.
    async fn probe(&self, endpoint: &Endpoint) -> Option<Response> {
        let request = Request::get("/livez".to_owned());
        self.shared.transport.look_up(endpoint, Instant::now() + REFRESH_INTERVAL).await.ok()?;
        let limits = AttemptTimeouts { first_byte: MEMBERS_TIMEOUT, last_byte: 3 * MEMBERS_TIMEOUT };
        self.shared.transport.send(endpoint, &request, limits).await.ok()
    }
}

/// Returns the address at which to reach a registered node. If the node listens on `0.0.0.0`, this uses the IP address
/// from which it registered.
fn address_of_registered_node(node: &Node) -> Option<String> {
    Some(match node.http.rsplit_once(':') {
        Some((_, port)) if has_unspecified_ip(&node.http) => {
            std::net::SocketAddr::new(node.observed_ip, port.parse().ok()?).to_string()
        }
        _ => node.http.clone(),
    })
}

fn has_unspecified_ip(address: &str) -> bool {
    address.parse::<std::net::SocketAddr>().is_ok_and(|address| address.ip().is_unspecified())
}

#[cfg(test)]
mod tests {
    use muster_test_support::stand_in::{Action, StandIn, answer, nobody};

    use super::*;
    use crate::api::registry::Nodes;

    #[test]
    fn an_unspecified_host_is_replaced_by_the_observed_one() {
        let node = |http: &str| Node {
            id: Uuid::nil(),
            name: "n1".to_owned(),
            cluster: "muster".to_owned(),
            http: http.to_owned(),
            peer: String::new(),
            cluster_id: None,
            replica: false,
            observed_ip: "10.0.0.7".parse().unwrap(),
            age_ms: 0,
        };
        let address = |http| address_of_registered_node(&node(http)).map(|address| format!("http://{address}"));
        assert_eq!(address("0.0.0.0:8050").unwrap(), "http://10.0.0.7:8050");
        assert_eq!(address("[::]:8050").unwrap(), "http://10.0.0.7:8050");
        assert_eq!(address("db1:8050").unwrap(), "http://db1:8050");
    }

    #[tokio::test]
    async fn a_node_without_a_cluster_is_asked_last() {
        let node = |n: u128, cluster_id| Node {
            id: Uuid::from_u128(n),
            name: String::new(),
            cluster: "muster".to_owned(),
            http: format!("h:{n}"),
            peer: String::new(),
            cluster_id,
            replica: false,
            observed_ip: "10.0.0.7".parse().unwrap(),
            age_ms: 0,
        };
        let nodes = Nodes { nodes: vec![node(1, None), node(2, Some(Uuid::nil()))] };
        let list = serde_json::to_string(&nodes).unwrap();
        let registry = StandIn::start(move |_| answer(200, 1, &list)).await;
        let client = Client::builder().registry(&registry.address).build().unwrap();
        client.discover_nodes(Instant::now() + REFRESH_INTERVAL).await.unwrap();
        assert_eq!(client.endpoints(), ["http://h:2", "http://h:1"]);
    }

    #[tokio::test]
    async fn a_client_that_got_only_wrong_addresses_asks_the_registry_again() {
        let node = StandIn::start(|_| answer(200, 1, "{}")).await;
        let address = Arc::new(Mutex::new(nobody().await));
        let listed = address.clone();
        let registry = StandIn::start(move |_| {
            let (id, http) = (Uuid::from_u128(1), listed.lock().unwrap());
            let fields = r#""name":"","cluster":"muster","peer":"","cluster_id":null,"observed_ip":"::1","age_ms":0"#;
            answer(200, 1, &format!(r#"{{"nodes":[{{"id":"{id}","http":"{http}",{fields}}}]}}"#))
        });
        let registry = registry.await;
        let client = Client::builder().registry(&registry.address).build().unwrap();
        client.discover_nodes(Instant::now() + REFRESH_INTERVAL).await.unwrap();
        address.lock().unwrap().clone_from(&node.address);
        client.get("k").await.unwrap_err();
        drop(client.shared.registry_discovery.running.lock().await);
        assert_eq!(client.endpoints().len(), 2);
    }

    /// The response to `/cluster/members`: the leader, and each member with its address and state.
    fn list(leader: Option<u128>, members: &[(u128, &str, &str)]) -> Action {
        let member = |(n, http, state): &(u128, &str, &str)| {
            let id = Uuid::from_u128(*n);
            format!(
                r#"{{"id":"{id}","name":"","http":"{http}","peer":"","state":"{state}","incarnation":1,
                    "role":null,"replica":false,"priority":0,"zone":"","last_seen_ms":null,"suspected_by":[]}}"#
            )
        };
        let leader = leader.map_or("null".to_owned(), |n| format!(r#""{}""#, Uuid::from_u128(n)));
        let local = Uuid::from_u128(1);
        let members = members.iter().map(member).collect::<Vec<_>>().join(",");
        answer(200, 1, &format!(r#"{{"cluster_id":null,"local":"{local}","leader":{leader},"members":[{members}]}}"#))
    }

    /// A client of a node that gives these lists one after another, and how many addresses it knows after each.
    async fn known_after(lists: Vec<Action>) -> Vec<usize> {
        let looks = lists.len();
        let left = Mutex::new(lists.into_iter());
        let node = StandIn::start(move |_| left.lock().unwrap().next().unwrap()).await;
        let client = Client::builder().endpoint(&node.address).build().unwrap();
        let mut known = Vec::new();
        for _ in 0..looks {
            client.refresh_members(&client.shared.transport.parse_endpoint(&node.address).unwrap()).await;
            known.push(client.endpoints().len());
        }
        known
    }

    #[tokio::test]
    async fn a_node_that_is_cut_off_makes_no_address_forgotten() {
        let two = StandIn::start(|_| answer(200, 2, "{}")).await;
        let three = StandIn::start(|_| answer(200, 3, "{}")).await;
        let two = two.address.as_str();
        let three = three.address.as_str();
        let known = known_after(vec![
            list(Some(2), &[(2, two, "alive"), (3, three, "alive")]),
            list(None, &[(2, two, "failed"), (3, three, "failed")]),
            list(None, &[]),
            list(Some(2), &[(2, two, "alive"), (3, three, "failed")]),
        ]);
        assert_eq!(known.await, [3, 3, 3, 2], "only a node that sees the leader is believed");
    }

    #[tokio::test]
    async fn an_address_that_leads_elsewhere_is_not_used() {
        let other = StandIn::start(|_| answer(200, 9, "{}")).await;
        let members = [(2, &*nobody().await, "alive"), (3, other.address.as_str(), "alive")];
        assert_eq!(known_after(vec![list(Some(2), &members)]).await, [1]);
    }

    #[tokio::test]
    async fn a_call_waits_for_anothers_search_until_its_deadline() {
        let client = Client::builder().registry("127.0.0.1:1").build().unwrap();
        let _searching = client.shared.discovery.initial_search.lock().await;
        let call = client.discover_nodes(Instant::now() + Duration::from_millis(20));
        let ended = tokio::time::timeout(Duration::from_secs(10), call).await;
        let nobody = Error::NoResponse { outcome: Outcome::NotApplied, tried: Vec::new() };
        assert_eq!(ended.expect("its own deadline applies"), Err(nobody));
    }

    #[test]
    fn one_search_runs_at_a_time_and_not_too_often() {
        let discovery = Discovery::default();
        let running = discovery.try_start_search(REFRESH_INTERVAL);
        assert!(running.is_some());
        assert!(discovery.try_start_search(Duration::ZERO).is_none(), "one is running");
        drop(running);
        assert!(discovery.try_start_search(REFRESH_INTERVAL).is_none(), "too early");
        assert!(discovery.try_start_search(Duration::ZERO).is_some());
    }
}
