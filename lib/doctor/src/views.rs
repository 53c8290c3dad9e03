//! The responses of nodes and registries, and facts derived from several responses.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use muster_api::FailureKind;
use muster_api::cluster::{Member, MemberState, Members, Role, Status};
use muster_api::health::{Code, Condition, Health};
use muster_api::registry::{Cluster, Node};
use muster_api::ring::Ring;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::words::format_short_id;

/// The responses of one node.
#[derive(Debug, Serialize, Deserialize)]
pub struct NodeView {
    /// The node's client address, `host:port`.
    pub address: String,
    /// The node's status, or the reason why the request failed.
    pub status: Result<Status, String>,
    /// The kind of the error in `status`.
    #[serde(skip)]
    pub failure: FailureKind,
    /// The node's member list, or the reason why the request failed.
    pub members: Result<Members, String>,
    /// The node's response to `/readyz`, if there was one.
    pub health: Option<Health>,
    /// The state of the ring keyspace as the node reports it, if there is a ring.
    pub ring: Option<Ring>,
    /// Whether any of the requests has timed out.
    #[serde(default)]
    pub is_partial: bool,
    /// The status of the node of another cluster that has responded at this address.
    #[serde(skip)]
    pub foreign: Option<Status>,
}

/// The response of one registry.
#[derive(Debug)]
pub struct RegistryView {
    /// The registry's URL.
    pub address: String,
    /// The registry's records for the cluster, or the reason why the request failed.
    pub response: Result<Registered, String>,
    /// Whether the registry serves clients that have no credentials.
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
    /// Creates the view of a node that did not respond. `why` is the error message.
    pub fn unreachable(address: String, failure: FailureKind, why: String) -> Self {
        Self {
            address,
            status: Err(why.clone()),
            failure,
            members: Err(why),
            health: None,
            ring: None,
            is_partial: false,
            foreign: None,
        }
    }

    /// Creates the view of a node of which only the status is known.
    pub fn with_status(address: String, status: Status) -> Self {
        Self { status: Ok(status), ..Self::unreachable(address, FailureKind::Other, "not asked".to_owned()) }
    }

    /// Returns the cluster of the node, if it has responded and has a cluster.
    pub fn cluster_id(&self) -> Option<Uuid> {
        self.status.as_ref().ok()?.cluster_id
    }

    /// Discards the responses, because they come from a node outside the cluster that is being examined.
    pub fn mark_as_foreign(&mut self) {
        let Ok(status) = &self.status else { return };
        let cluster = match status.cluster_id {
            Some(id) => format!("belongs to another cluster ({})", format_short_id(id)),
            None => "has not joined this cluster".to_owned(),
        };
        let why = match status.replaced_by {
            Some(successor) => format!(
                "{} is fenced, because cluster {} has replaced its cluster",
                status.name,
                format_short_id(successor)
            ),
            None if status.has_condition(&Code::FENCED) => {
                format!("{} has returned without its data, and is fenced", status.name)
            }
            None => format!("the address has a new owner, {}, which {cluster}", status.name),
        };
        *self = Self {
            foreign: Some(status.clone()),
            ..Self::unreachable(self.address.clone(), FailureKind::OtherCluster, why)
        };
    }
}

/// Returns the nodes that did not respond to the caller, but are connected to a node that did. Such nodes are up,
/// although the caller cannot reach their addresses.
pub fn nodes_reachable_only_via_peers(views: &[NodeView]) -> BTreeSet<Uuid> {
    let responses = || views.iter().filter_map(|view| Some((view.status.as_ref().ok()?, &view.members)));
    let mut up = BTreeSet::new();
    for (status, list) in responses() {
        let members = list.iter().flat_map(|list| &list.members).map(|member| (member.id, Some(member.state)));
        let replicas = status.voters.iter().chain(&status.learners).map(|replica| (replica.id, replica.state));
        let alive = members.chain(replicas).filter(|(_, state)| *state == Some(MemberState::Alive));
        // Nodes connect on demand, so a link without an error counts as working even if it is not open.
        let connected = status.network.iter().filter(|link| link.connected || link.last_error.is_none());
        let connected: BTreeSet<Uuid> = connected.map(|link| link.id).collect();
        up.extend(alive.map(|(id, _)| id).filter(|id| connected.contains(id)));
    }
    for (status, _) in responses() {
        up.remove(&status.id);
    }
    up
}

/// Returns the faults of the member `id`, one with each code. The member's own report takes precedence. Other nodes'
/// reports are included as well, because the leader may notice a member's lag before the member does.
pub fn member_faults(views: &[NodeView], id: Uuid) -> Vec<&Condition> {
    let statuses = || views.iter().filter_map(|view| view.status.as_ref().ok());
    let own = statuses().filter(|status| status.id == id);
    let others = statuses().filter(|status| status.id != id);
    let mut faults: Vec<&Condition> =
        own.chain(others).filter_map(|status| status.health_of(id)).flat_map(|health| &health.faults).collect();
    faults.sort_by_key(|fault| fault.code.clone());
    faults.dedup_by_key(|fault| fault.code.clone());
    faults
}

/// Ranks a node as a source for the state of the cluster. The latest leader ranks highest, and a node without a leader
/// lowest, because it may be cut off.
pub fn rank_as_source(status: &Status) -> impl Ord + use<> {
    (status.leader.is_some(), status.term, status.leader == Some(status.id))
}

/// Merges the nodes' reports on the ring. The result is the report of the leader or of a node that follows it, or else
/// of the node that reaches the most slots. `kept_deletes` comes from the node with the oldest tombstone, because each
/// node knows only its own tombstones.
pub fn merge_ring_reports(views: &[NodeView]) -> Option<Ring> {
    let rings = || views.iter().filter_map(|view| view.ring.as_ref());
    let kept_deletes = rings().filter_map(|ring| ring.kept_deletes.clone()).max_by_key(|kept| kept.oldest_ms);
    let reports = views.iter().filter_map(|view| Some((view.status.as_ref().ok()?, view.ring.as_ref()?)));
    let (_, best) = reports.max_by_key(|(status, ring)| {
        (status.leader.map(|_| rank_as_source(status)), ring.version, Reverse(ring.unavailable))
    })?;
    Some(Ring { kept_deletes, ..best.clone() })
}

/// Returns the current members, leaving out departed nodes that gossip still remembers. Before there are voters, failed
/// nodes are included, because the bootstrap may be waiting for them.
pub fn current_members(members: &[Member]) -> impl Iterator<Item = &Member> {
    let votes = |member: &Member| matches!(member.role, Some(Role::Leader | Role::Voter));
    let has_voters = members.iter().any(votes);
    members.iter().filter(move |member| match (member.role, member.state) {
        (Some(_), _) | (None, MemberState::Alive | MemberState::Suspect) => true,
        (None, MemberState::Failed) => !has_voters,
        (None, MemberState::Left) => false,
    })
}

/// Returns the read replicas that the cluster has dropped because it lost contact. They may still serve their clients.
pub fn dropped_replicas(members: &[Member]) -> impl Iterator<Item = &Member> {
    members.iter().filter(|member| member.replica && member.role.is_none() && member.state == MemberState::Failed)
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
            replica: false,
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
        let ids = |members: &[Member]| current_members(members).map(|member| member.id.as_u128()).collect::<Vec<_>>();
        assert_eq!(ids(&[removed.clone(), left.clone(), new.clone(), dead_voter]), [3, 4]);
        assert_eq!(ids(&[removed, left, new]), [1, 3], "the bootstrap may wait for the dead node");
    }
}
