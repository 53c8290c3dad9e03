//! Collects the status of every node, through whichever of its addresses is reachable from here.
//!
//! A node's advertised address may work only between nodes, for example inside Docker while the command runs outside
//! and uses a port mapping. A node therefore counts as reachable if *any* address leads to it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use muster_client::api::FailureKind;
use muster_client::{Client, Error};
use muster_doctor::views::{NodeView, current_members, nodes_reachable_only_via_peers};
use uuid::Uuid;

/// The timeout for querying one node. Nodes respond from memory, so a slower node is unhealthy.
pub(crate) const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of rounds of queries. Each round queries the members discovered in the previous round, and two
/// rounds normally find all of them.
const ROUNDS: usize = 3;
/// The maximum number of addresses that [`query_all_nodes`] queries.
const MAX_ADDRESSES: usize = 256;

/// Queries the client's endpoints, the addresses in `more`, and the members that those nodes list. Returns one view for
/// each node that responds, and one view for each unresponsive address whose node was not reached another way.
///
/// Only the nodes of one cluster count. That is the client's cluster, if it has one.
pub(crate) async fn query_all_nodes(client: &Client, more: impl IntoIterator<Item = String>) -> Vec<NodeView> {
    query_cluster(client, client.cluster_id(), more).await
}

/// Like [`query_all_nodes`], for the nodes of `cluster`. Without an id, the first responses decide.
pub(crate) async fn query_cluster(
    client: &Client,
    mut cluster: Option<Uuid>,
    more: impl IntoIterator<Item = String>,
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
        let views = join_all(new.iter().map(|address| query_node(client, address))).await;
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
                let members = current_members(&list.members).filter(|member| !member.http.is_empty());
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
    views.iter().filter(|view| view.cluster_id().is_some()).max_by_key(coverage)?.cluster_id()
}

/// Asks a reachable node to probe the other members, and returns the members that do not respond to that node. Returns
/// `None` if this command has reached every member that is reported up, or if no node can do the probing.
pub(crate) async fn find_unresponsive_peers(client: &Client, views: &[NodeView]) -> Option<BTreeSet<Uuid>> {
    if nodes_reachable_only_via_peers(views).is_empty() {
        return None;
    }
    let reached = views.iter().find(|view| view.status.as_ref().is_ok_and(|status| status.leader.is_some()))?;
    let health = client.at(&reached.address).ok()?.cluster_health().await.ok()?;
    let admitted = health.members.iter().filter(|member| member.role.is_some()).map(|member| member.id);
    let asked = admitted.filter(|id| !health.unasked.contains(id));
    Some(asked.filter(|id| health.statuses.iter().all(|status| status.id != *id)).collect())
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

async fn query_node(client: &Client, address: &str) -> NodeView {
    let address = address.to_owned();
    // A slow name server says nothing about the node, so the lookup does not count against the node's timeout.
    let resolved = async {
        let node = client.at(&address)?;
        node.resolve(None).await.map(|()| node)
    };
    let node = match resolved.await {
        Ok(node) => node,
        Err(error) => {
            return NodeView::unreachable(address, error.failure_kind(), format_error_without_address(&error));
        }
    };
    // Give each request its own timeout. A node that has not joined a cluster may not serve some of these requests, and
    // that must not discard its response to the health check.
    let ring = async { with_node_timeout(node.ring().layout()).await.ok().filter(|ring| ring.version > 0) };
    let (status, members, health, ring) = tokio::join!(
        with_node_timeout(node.status()),
        with_node_timeout(node.members()),
        with_node_timeout(node.readiness()),
        ring
    );
    let failure = status.as_ref().err().map_or(FailureKind::Other, |(kind, _)| *kind);
    let (status, members) = (status.map_err(|(_, why)| why), members.map_err(|(_, why)| why));
    NodeView { address, status, failure, members, health: health.ok(), ring, foreign: None }
}

async fn with_node_timeout<T>(answer: impl Future<Output = Result<T, Error>>) -> Result<T, (FailureKind, String)> {
    match tokio::time::timeout(NODE_TIMEOUT, answer).await {
        Ok(answer) => answer.map_err(|error| (error.failure_kind(), format_error_without_address(&error))),
        Err(_) => Err((FailureKind::Timeout, format!("no response within {} s", NODE_TIMEOUT.as_secs()))),
    }
}

/// Formats the error without the address, which the caller shows anyway.
pub(crate) fn format_error_without_address(error: &Error) -> String {
    match error {
        Error::NoResponse { tried, .. } if !tried.is_empty() => tried[tried.len() - 1].reason.clone(),
        other => other.to_string(),
    }
}
