//! Asks every node about itself, through any address that works from here.
//!
//! A node's own address may be valid only among the nodes: inside Docker, for example, while the command runs outside
//! and uses a port mapping. So each node counts as reached if *any* address leads to it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use muster_client::api::cluster::{Member, MemberState, Members, Role, Status};
use muster_client::api::health::Health;
use muster_client::api::ring::Ring;
use muster_client::{Client, Error};
use uuid::Uuid;

/// 2 s for each node. It answers from memory, so a node that takes longer is in trouble.
pub(crate) const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// Each round asks the members that the nodes of the round before have named. Normally the second finds all.
const ROUNDS: usize = 3;
/// At most 256 addresses are asked.
const MAX_ADDRESSES: usize = 256;

/// The answers of one node, or the reason why there are none.
#[derive(Debug)]
pub(crate) struct NodeView {
    /// `host:port`
    pub(crate) address: String,
    pub(crate) status: Result<Status, String>,
    pub(crate) members: Result<Members, String>,
    pub(crate) health: Option<Health>,
    /// The ring, if there is one.
    pub(crate) ring: Option<Ring>,
}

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
            }
            asked.insert(view.address.clone(), view);
        }
    }
    one_view_each(asked.into_values())
}

/// The nodes that did not answer, although a node that did is connected to them. Their addresses are not valid here.
pub(crate) fn up_elsewhere(views: &[NodeView]) -> BTreeSet<Uuid> {
    let answers = || views.iter().filter_map(|view| Some((view.status.as_ref().ok()?, view.members.as_ref().ok()?)));
    let mut up = BTreeSet::new();
    for (status, list) in answers() {
        let alive = list.members.iter().filter(|member| member.state == MemberState::Alive);
        // A stream that was never tried has no error.
        let connected = status.network.iter().filter(|link| link.connected || link.last_error.is_none());
        let connected: BTreeSet<Uuid> = connected.map(|link| link.id).collect();
        up.extend(alive.map(|member| member.id).filter(|id| connected.contains(id)));
    }
    for (status, _) in answers() {
        up.remove(&status.id);
    }
    up
}

/// The latest layout of the ring, with the oldest delete that any node keeps. A node knows only those of its own keys.
pub(crate) fn ring(views: &[NodeView]) -> Option<Ring> {
    let rings = || views.iter().filter_map(|view| view.ring.as_ref());
    let kept_deletes = rings().filter_map(|ring| ring.kept_deletes.clone()).max_by_key(|kept| kept.oldest_ms);
    rings().max_by_key(|ring| ring.version).map(|latest| Ring { kept_deletes, ..latest.clone() })
}

/// The members that still count. Gossip remembers nodes that left or were removed. Before there are voters, a dead node
/// may be one that the founding waits for.
pub(crate) fn current(members: &[Member]) -> impl Iterator<Item = &Member> {
    let votes = |member: &Member| matches!(member.role, Some(Role::Leader | Role::Voter));
    let has_voters = members.iter().any(votes);
    members.iter().filter(move |member| match (member.role, member.state) {
        (Some(_), _) | (None, MemberState::Alive | MemberState::Suspect) => true,
        (None, MemberState::Failed) => !has_voters,
        (None, MemberState::Left) => false,
    })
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
        Err(error) => {
            let why = reason(&error);
            return NodeView { address, status: Err(why.clone()), members: Err(why), health: None, ring: None };
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_member_is_no_concern() {
        let member = |n: u128, state, role| Member {
            id: Uuid::from_u128(n),
            name: String::new(),
            http: String::new(),
            peer: String::new(),
            state,
            incarnation: 0,
            role,
            priority: 0,
            zone: String::new(),
            last_seen_ms: None,
            round_trip_ms: None,
            suspected_by: Vec::new(),
        };
        let removed = member(1, MemberState::Failed, None);
        let left = member(2, MemberState::Left, None);
        let new = member(3, MemberState::Alive, None);
        let dead_voter = member(4, MemberState::Failed, Some(Role::Voter));
        let ids = |members: &[Member]| current(members).map(|member| member.id.as_u128()).collect::<Vec<_>>();
        assert_eq!(ids(&[removed.clone(), left.clone(), new.clone(), dead_voter]), [3, 4]);
        assert_eq!(ids(&[removed, left, new]), [1, 3], "the founding may wait for the dead node");
    }
}
