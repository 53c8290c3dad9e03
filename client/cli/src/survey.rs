//! Asks every node about itself, through any address that works from here.
//!
//! A node's own address may be valid only among the nodes: inside Docker, for example, while the command runs outside
//! and uses a port mapping. So each node counts as reached if *any* address leads to it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use muster_client::{Client, Error};
use muster_doctor::views::{NodeView, current, up_elsewhere};
use uuid::Uuid;

/// 2 s for each node. It answers from memory, so a node that takes longer is in trouble.
pub(crate) const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// Each round asks the members that the nodes of the round before have named. Normally the second finds all.
const ROUNDS: usize = 3;
/// At most 256 addresses are asked.
const MAX_ADDRESSES: usize = 256;

/// Asks the client's endpoints, `more` addresses, and the members that they name. Each node that answers has one view;
/// an address that does not answer has one only if no other address leads to its node.
pub(crate) async fn survey(client: &Client, more: impl IntoIterator<Item = String>) -> Vec<NodeView> {
    let mut addresses: BTreeSet<String> = client.endpoints().iter().map(|url| host_and_port(url).to_owned()).collect();
    addresses.extend(more);
    let mut asked: BTreeMap<String, NodeView> = BTreeMap::new();
    for _ in 0..ROUNDS {
        let new = addresses.iter().filter(|address| !asked.contains_key(*address));
        let new: Vec<String> = new.take(MAX_ADDRESSES - asked.len()).cloned().collect();
        if new.is_empty() {
            break;
        }
        for view in join_all(new.iter().map(|address| ask(client, address))).await {
            if let Ok(list) = &view.members
                && client.discovers()
            {
                let members = current(&list.members).filter(|member| !member.http.is_empty());
                addresses.extend(members.map(|member| member.http.clone()));
                addresses.extend(list.foreign.iter().cloned());
            }
            asked.insert(view.address.clone(), view);
        }
    }
    one_view_each(asked.into_values())
}

/// Lets a node ask the members that this command cannot reach, and returns those that do not answer that node either.
/// `None`: no member is in doubt, or the node cannot tell.
pub(crate) async fn silent_peers(client: &Client, views: &[NodeView]) -> Option<BTreeSet<Uuid>> {
    if up_elsewhere(views).is_empty() {
        return None;
    }
    let reached = views.iter().find(|view| view.status.as_ref().is_ok_and(|status| status.leader.is_some()))?;
    let health = client.at(&reached.address).ok()?.cluster_health().await.ok()?;
    let admitted = health.members.iter().filter(|member| member.role.is_some()).map(|member| member.id);
    let asked = admitted.filter(|id| !health.unasked.contains(id));
    Some(asked.filter(|id| health.statuses.iter().all(|status| status.id != *id)).collect())
}

/// `http://host:port` without the scheme.
pub(crate) fn host_and_port(url: &str) -> &str {
    url.split_once("://").map_or(url, |(_, rest)| rest)
}

fn one_view_each(views: impl Iterator<Item = NodeView>) -> Vec<NodeView> {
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

async fn ask(client: &Client, address: &str) -> NodeView {
    let address = address.to_owned();
    let node = match client.at(&address) {
        Ok(node) => node,
        Err(error) => return NodeView::silent(address, reason(&error)),
    };
    // Each has its own limit: a node without a cluster still reports its health.
    let ring = async { in_time(node.ring().layout()).await.ok().filter(|ring| ring.version > 0) };
    let (status, members, health, ring) =
        tokio::join!(in_time(node.status()), in_time(node.members()), in_time(node.readiness()), ring);
    NodeView { address, status, members, health: health.ok(), ring }
}

async fn in_time<T>(answer: impl Future<Output = Result<T, Error>>) -> Result<T, String> {
    match tokio::time::timeout(NODE_TIMEOUT, answer).await {
        Ok(answer) => answer.map_err(|error| reason(&error)),
        Err(_) => Err(format!("no answer within {} s", NODE_TIMEOUT.as_secs())),
    }
}

/// The error without the address, which the caller shows anyway.
pub(crate) fn reason(error: &Error) -> String {
    match error {
        Error::NoAnswer { tried, .. } if !tried.is_empty() => tried[tried.len() - 1].reason.clone(),
        other => other.to_string(),
    }
}
