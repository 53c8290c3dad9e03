//! Collects the status of every node, through whichever of its addresses is reachable from here.
//!
//! A node's advertised address may work only between nodes, for example inside Docker while the command runs outside
//! and uses a port mapping. A node therefore counts as reachable if *any* address leads to it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use muster_client::api::FailureKind;
use muster_client::{Client, Error};
use muster_doctor::Evidence;
use muster_doctor::views::{
    NodeView, current_members, dropped_replicas, nodes_reachable_only_via_peers, rank_as_source,
};
use muster_doctor::words::format_age;
use tokio::time::{Instant, timeout, timeout_at};
use uuid::Uuid;

/// How long a first query waits for a node. It is short because nodes respond from memory.
pub(crate) const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of rounds of queries. Each round queries the members discovered in the previous round, and two
/// rounds normally find all of them.
const ROUNDS: usize = 3;
/// The maximum number of addresses that [`query_all_nodes`] queries.
const MAX_ADDRESSES: usize = 256;

/// The time that the steps of a survey may take.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TimeLimit {
    pub(crate) deadline: Option<Instant>,
    pub(crate) per_step: Duration,
}

impl TimeLimit {
    /// Returns the timeout of a step that begins now. It leaves a third of the remaining time to the later steps.
    pub(crate) fn for_next_step(self) -> Duration {
        self.deadline.map_or(self.per_step, |deadline| self.per_step.min((deadline - Instant::now()) / 3 * 2))
    }
}

/// Queries the client's endpoints, the addresses in `more`, and the members that those nodes list. Returns one view for
/// each node that responds, and one view for each unresponsive address whose node was not reached another way.
///
/// Only the nodes of one cluster count. That is the client's cluster, if it has one.
pub(crate) async fn query_all_nodes(client: &Client, more: impl IntoIterator<Item = String>) -> Vec<NodeView> {
    query_cluster(client, client.cluster_id(), more, TimeLimit { deadline: None, per_step: NODE_TIMEOUT }).await
}

/// Like [`query_all_nodes`], for the nodes of `cluster`. Without an id, the first responses decide.
pub(crate) async fn query_cluster(
    client: &Client,
    mut cluster: Option<Uuid>,
    more: impl IntoIterator<Item = String>,
    limit: TimeLimit,
) -> Vec<NodeView> {
    let mut given: Vec<String> = client.endpoints().iter().map(|url| strip_scheme(url).to_owned()).collect();
    given.extend(more);
    let mut addresses = BTreeSet::from_iter(given.clone());
    let mut member_ids = BTreeSet::new();
    let mut asked: BTreeMap<String, NodeView> = BTreeMap::new();
    for _ in 0..ROUNDS {
        let new = addresses.iter().filter(|address| !asked.contains_key(*address));
        let new: Vec<String> = new.take(MAX_ADDRESSES - asked.len()).cloned().collect();
        if new.is_empty() {
            break;
        }
        let views = join_all(new.iter().map(|address| query_node(client, address, limit))).await;
        cluster = cluster.or_else(|| find_intended_cluster(&views, &given));
        for mut view in views {
            let is_foreign = view.status.as_ref().is_ok_and(|status| match status.cluster_id {
                Some(id) => Some(id) != cluster,
                None => !given.contains(&view.address) && !member_ids.contains(&status.id),
            });
            if is_foreign {
                view.mark_as_foreign();
            }
            if let Ok(list) = &view.members
                && client.discovers()
            {
                let members = current_members(&list.members)
                    .chain(dropped_replicas(&list.members))
                    .filter(|member| !member.http.is_empty());
                addresses.extend(members.map(|member| member.http.clone()));
                member_ids.extend(list.members.iter().map(|member| member.id));
            }
            asked.insert(view.address.clone(), view);
        }
    }
    dedup_by_node(asked.into_values())
}

/// Returns the cluster that has members, up or down, at most of the `given` addresses.
fn find_intended_cluster(views: &[NodeView], given: &[String]) -> Option<Uuid> {
    let coverage = |view: &&NodeView| {
        let listed = view.members.iter().flat_map(|list| &list.members).map(|member| &member.http);
        let reached = views.iter().filter(|it| it.cluster_id() == view.cluster_id()).map(|it| &it.address);
        BTreeSet::from_iter(listed.chain(reached).filter(|address| given.contains(address))).len()
    };
    let is_replaced = |view: &&NodeView| {
        let mut successors = views
            .iter()
            .filter(|it| it.cluster_id() == view.cluster_id())
            .filter_map(|it| it.status.as_ref().ok()?.replaced_by);
        successors.any(|successor| views.iter().any(|it| it.cluster_id() == Some(successor)))
    };
    views.iter().filter(|view| view.cluster_id().is_some() && !is_replaced(view)).max_by_key(coverage)?.cluster_id()
}

/// Asks a reachable node for the statuses of all members, if some seem to be up but have not responded.
pub(crate) async fn query_through_peer(client: &Client, evidence: &mut Evidence, deadline: Instant) {
    if nodes_reachable_only_via_peers(&evidence.nodes).is_empty() {
        return;
    }
    let best = evidence.nodes.iter().max_by_key(|view| view.status.as_ref().ok().map(rank_as_source));
    let Some(Ok(peer)) = best.map(|view| client.at(&view.address)) else { return };
    let Ok(Ok(health)) = timeout_at(deadline, peer.admin().cluster_health()).await else { return };
    for member in health.members {
        let Some(status) = health.statuses.iter().find(|status| status.id == member.id).cloned() else {
            evidence.unresponsive_peers.extend(member.role.map(|_| member.id));
            continue;
        };
        // The earlier status is several seconds old if a query has timed out, and may be from before an election.
        if let Some(earlier) = evidence.nodes.iter_mut().flat_map(|view| &mut view.status).find(|it| it.id == member.id)
        {
            *earlier = status;
            continue;
        }
        let is_silent = |view: &NodeView| view.address == member.http && view.status.is_err() && view.foreign.is_none();
        if let Some(at) = evidence.nodes.iter().position(is_silent) {
            evidence.nodes.remove(at);
            evidence.relayed.insert(member.id);
        }
        evidence.nodes.push(NodeView::with_status(member.http, status));
    }
}

/// Strips the scheme from a URL such as `http://host:port`.
pub(crate) fn strip_scheme(url: &str) -> &str {
    url.split_once("://").map_or(url, |(_, rest)| rest)
}

fn dedup_by_node(views: impl Iterator<Item = NodeView>) -> Vec<NodeView> {
    let (mut reached, mut silent): (Vec<_>, Vec<_>) = views.partition(|view| view.status.is_ok());
    let mut ids: BTreeSet<Uuid> = BTreeSet::new();
    reached.retain(|view| view.status.as_ref().is_ok_and(|status| ids.insert(status.id)));
    let lists = reached.iter().filter_map(|view| view.members.as_ref().ok());
    let elsewhere: BTreeSet<String> = lists
        .flat_map(|list| &list.members)
        .filter(|member| ids.contains(&member.id))
        .map(|member| member.http.clone())
        .collect();
    silent.retain(|view| !elsewhere.contains(&view.address));
    reached.extend(silent);
    reached
}

async fn query_node(client: &Client, address: &str, limit: TimeLimit) -> NodeView {
    let address = address.to_owned();
    // A slow name server says nothing about the node, so the lookup does not count against the node's timeout.
    let resolved = async {
        let node = client.at(&address)?;
        node.resolve(limit.deadline.map(|deadline| (deadline - Instant::now()) / 3 * 2)).await.map(|()| node)
    };
    let node = match resolved.await {
        Ok(node) => node,
        Err(error) => {
            return NodeView::unreachable(address, error.failure_kind(), format_error_without_address(&error));
        }
    };
    // Give each request its own timeout. A node that has not joined a cluster may not serve some of these requests, and
    // that must not discard its response to the health check.
    let (limit, ring) = (limit.for_next_step(), node.ring());
    let (status, members, health, ring) = tokio::join!(
        within(limit, node.admin().status()),
        within(limit, node.admin().members()),
        within(limit, node.admin().readiness()),
        within(limit, ring.layout())
    );
    let errors = [status.as_ref().err(), members.as_ref().err(), health.as_ref().err(), ring.as_ref().err()];
    let is_partial = errors.into_iter().flatten().any(|(kind, _)| *kind == FailureKind::Timeout);
    let ring = ring.ok().filter(|ring| ring.version > 0);
    let failure = status.as_ref().err().map_or(FailureKind::Other, |(kind, _)| *kind);
    let (status, members) = (status.map_err(|(_, why)| why), members.map_err(|(_, why)| why));
    NodeView { address, status, failure, members, health: health.ok(), ring, is_partial, foreign: None }
}

/// Waits up to `limit` for a response. The error is the kind of the failure, and its message.
pub(crate) async fn within<T>(
    limit: Duration,
    answer: impl Future<Output = Result<T, Error>>,
) -> Result<T, (FailureKind, String)> {
    match timeout(limit, answer).await {
        Ok(answer) => answer.map_err(|error| (error.failure_kind(), format_error_without_address(&error))),
        Err(_) => Err((FailureKind::Timeout, format!("no response within {}", format_age(limit)))),
    }
}

/// Formats the error without the address, which the caller shows anyway.
fn format_error_without_address(error: &Error) -> String {
    match error {
        Error::NoResponse { tried, .. } if !tried.is_empty() => tried[tried.len() - 1].reason.clone(),
        other => other.to_string(),
    }
}
