//! The answers of nodes and registries, and the facts that follow from several answers.

use std::collections::BTreeSet;

use muster_api::cluster::{Member, MemberState, Members, Role, Status};
use muster_api::health::{Fault, Health};
use muster_api::registry::{Cluster, Node};
use muster_api::ring::Ring;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// The answers of one node.
#[derive(Debug, Serialize, Deserialize)]
pub struct NodeView {
    /// Its client port, `host:port`.
    pub address: String,
    /// Its status, or why it has not answered.
    pub status: Result<Status, String>,
    /// The members that it knows, or why it has not answered.
    pub members: Result<Members, String>,
    /// Its readiness.
    pub health: Option<Health>,
    /// The ring, if there is one.
    pub ring: Option<Ring>,
}

/// The answer of one registry.
#[derive(Debug)]
pub struct RegistryView {
    /// Its URL.
    pub address: String,
    /// Its records, or why it has not answered.
    pub answer: Result<Registered, String>,
    /// Whether it answers a client without credentials.
    pub is_open: bool,
}

/// The records that a registry has for the name of a cluster.
#[derive(Debug, Serialize)]
pub struct Registered {
    /// The registry's URL.
    pub registry: String,
    /// The registered nodes.
    pub nodes: Vec<Node>,
    /// The cluster, if the registry knows it.
    pub cluster: Option<Cluster>,
}

impl NodeView {
    /// The view of a node that has not answered.
    pub fn silent(address: String, why: String) -> Self {
        Self { address, status: Err(why.clone()), members: Err(why), health: None, ring: None }
    }
}

/// The nodes that did not answer, although a node that did is connected to them. Their addresses are not valid here.
pub fn up_elsewhere(views: &[NodeView]) -> BTreeSet<Uuid> {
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

/// The faults of a member. Its own status knows them best, but only the leader knows the lag of a member of release 3.8.
pub fn faults(views: &[NodeView], id: Uuid) -> Vec<&Fault> {
    let statuses = || views.iter().filter_map(|view| view.status.as_ref().ok());
    let own = statuses().filter(|status| status.id == id);
    let others = statuses().filter(|status| status.id != id);
    let mut faults: Vec<&Fault> =
        own.chain(others).filter_map(|status| status.health_of(id)).flat_map(|health| &health.faults).collect();
    faults.sort_by_key(|fault| fault.kind);
    faults.dedup_by_key(|fault| fault.kind);
    faults
}

/// The latest layout of the ring, with the oldest delete that any node keeps. A node knows only those of its own keys.
pub fn ring(views: &[NodeView]) -> Option<Ring> {
    let rings = || views.iter().filter_map(|view| view.ring.as_ref());
    let kept_deletes = rings().filter_map(|ring| ring.kept_deletes.clone()).max_by_key(|kept| kept.oldest_ms);
    rings().max_by_key(|ring| ring.version).map(|latest| Ring { kept_deletes, ..latest.clone() })
}

/// The members that still count. Gossip remembers nodes that left or were removed. Before there are voters, a dead node
/// may be one that the founding waits for.
pub fn current(members: &[Member]) -> impl Iterator<Item = &Member> {
    let votes = |member: &Member| matches!(member.role, Some(Role::Leader | Role::Voter));
    let has_voters = members.iter().any(votes);
    members.iter().filter(move |member| match (member.role, member.state) {
        (Some(_), _) | (None, MemberState::Alive | MemberState::Suspect) => true,
        (None, MemberState::Failed) => !has_voters,
        (None, MemberState::Left) => false,
    })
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
