//! The members that gossip knows, with their metadata.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use muster_cluster::runtime::View;
use muster_cluster::swim::{Affiliation, Member, MemberState};
use muster_cluster::time::Mono;
use muster_store::model::ClusterVersion;
use muster_store::model::backup::RestoreId;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// How much later than the bootstrap node another node may restore the same backup and still join the restored cluster.
/// If a node restores the backup later than that, the operator probably wants to roll back to the backup a second time,
/// so the node does not join.
const RESTORE_WINDOW_SECS: u64 = 3_600;

/// The metadata that a node publishes through gossip.
///
/// Gossip limits its size, so it is compact: new fields go at the end, where a node that lacks them ignores them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeMetadata {
    /// The human-readable name.
    pub name: String,
    /// The client port, `host:port`.
    pub http: String,
    /// The cluster that the node belongs to, if any.
    pub cluster_id: Option<Uuid>,
    /// The election priority. Among nodes with equally recent logs, the highest priority wins.
    pub priority: i32,
    /// The node's vote while it takes part in electing a bootstrap node.
    pub bootstrap_vote: Option<BootstrapVote>,
    /// The node's zone, or an empty string if it has none.
    pub zone: String,
    /// The newest cluster version that the node supports.
    pub version: ClusterVersion,
    /// Whether the node is joining, serving or leaving.
    pub phase: Phase,
    /// Whether authentication is enabled in the node's data.
    pub has_users: bool,
    /// Whether the node runs with `--hold-version`.
    pub holds_version: bool,
    /// Identifies the backup restore from which the node's cluster was bootstrapped. On a node without a cluster,
    /// identifies the restore that wrote the node's own data.
    pub restore: Option<RestoreId>,
    /// Whether the node runs with `--replica`.
    pub is_read_replica: bool,
    /// The only cluster that may admit the node, while it has no `cluster_id`.
    pub awaited_cluster: Option<Uuid>,
    /// Whether the node is fenced, because its cluster was replaced.
    pub is_fenced: bool,
}

/// A node's lifecycle phase, which the leader uses to plan slot moves in the ring.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// The node has been ready at least once.
    #[default]
    Serving,
    /// The node is new, and waits until live nodes have taken over the votes and slots of nodes that are down.
    Joining,
    /// The node is handing off its slots before it leaves. If it restarts first, it returns to `Serving`.
    Leaving,
}

/// A node's vote in the election of the bootstrap node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BootstrapVote {
    /// The number of nodes that the voting node expects to take part in the bootstrap.
    pub expects: u32,
    /// The candidate that the node votes for. The node saves its vote on disk before publishing it.
    pub supports: Option<Uuid>,
}

impl NodeMetadata {
    /// Encodes the metadata in at most 512 bytes, given a name and a zone of up to 64 bytes and an address of up to
    /// 300.
    pub fn encode(&self) -> Bytes {
        postcard::to_vec(self).unwrap_or_default().into()
    }

    /// Returns the id of the backup restore that wrote the node's data, as long as the node has no cluster yet.
    pub fn restore_id_if_not_joined(&self) -> Option<RestoreId> {
        if self.cluster_id.is_none() { self.restore } else { None }
    }

    /// Whether the node belongs to a cluster other than `own`.
    pub fn is_in_other_cluster(&self, own: Option<Uuid>) -> bool {
        matches!((own, self.cluster_id), (Some(own), Some(theirs)) if own != theirs)
    }

    /// Returns the cluster that the node belongs to or waits for.
    pub fn chosen_cluster(&self) -> Option<Uuid> {
        self.cluster_id.or(self.awaited_cluster)
    }

    /// Decides whether this node and `other` gossip with each other.
    pub fn affiliation_with(&self, other: &Self) -> Affiliation {
        let (decided, undecided) = match (self.chosen_cluster(), other.chosen_cluster()) {
            (Some(own), Some(theirs)) if own != theirs => return Affiliation::Different,
            (Some(_), Some(_)) | (None, None) => return Affiliation::Same,
            (Some(_), None) => (self, other),
            (None, Some(_)) => (other, self),
        };
        // Empty nodes still wait for the lost cluster when a restored node is about to replace it.
        let bootstrap_together = undecided.restore.is_some() && decided.cluster_id.is_none();
        if bootstrap_together { Affiliation::Same } else { Affiliation::Undecided }
    }

    /// Decodes metadata, or returns `None` if it is malformed.
    pub fn decode(metadata: &[u8]) -> Option<Self> {
        postcard::from_bytes(metadata).ok()
    }
}

/// What gossip knows about one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberEntry {
    /// The member's metadata, or the default if it cannot be decoded.
    pub metadata: NodeMetadata,
    /// The address of the member's peer port.
    pub peer: SocketAddr,
    /// The member's liveness according to gossip.
    pub state: MemberState,
    /// The member's gossip incarnation, an HLC timestamp.
    pub incarnation: u64,
    /// When this node last received a message directly from the member.
    pub last_heard: Option<Mono>,
    /// The round-trip time of the latest probe to the member.
    pub round_trip: Option<Duration>,
    /// The nodes that suspect this member of having failed.
    pub suspected_by: Vec<Uuid>,
    /// Whether two live nodes were seen with this id.
    pub(crate) duplicate: bool,
}

/// All members that gossip knows, this node included.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemberList {
    /// The members, keyed by node id.
    pub members: BTreeMap<Uuid, MemberEntry>,
    /// The nodes that were recently in contact with this node, but have not chosen the same cluster.
    pub outsiders: BTreeMap<Uuid, MemberEntry>,
}

impl MemberList {
    /// Builds the list from gossip's `view`, decoding the metadata of each node.
    pub fn from_view(view: &View) -> Self {
        let entry = |member: &Member| MemberEntry {
            metadata: NodeMetadata::decode(&member.metadata).unwrap_or_default(),
            peer: member.address,
            state: member.state,
            incarnation: member.incarnation.to_bits(),
            last_heard: member.last_heard,
            round_trip: member.round_trip,
            suspected_by: member.suspected_by.clone(),
            duplicate: member.duplicate,
        };
        let by_id = |nodes: &[Member]| nodes.iter().map(|node| (node.id, entry(node))).collect();
        Self { members: by_id(&view.members), outsiders: by_id(&view.outsiders) }
    }

    /// Whether the lists are equal apart from probe results: last contact, round-trip time and suspecting members.
    pub fn equals_ignoring_probes(&self, other: &Self) -> bool {
        let without_probes = |entry: &MemberEntry| MemberEntry {
            last_heard: None,
            round_trip: None,
            suspected_by: Vec::new(),
            ..entry.clone()
        };
        [(&self.members, &other.members), (&self.outsiders, &other.outsiders)].into_iter().all(|(ours, theirs)| {
            ours.keys().eq(theirs.keys()) && ours.values().map(without_probes).eq(theirs.values().map(without_probes))
        })
    }

    /// Returns the outsiders that belong to a cluster other than `own`.
    pub fn foreign_nodes(&self, own: Option<Uuid>) -> impl Iterator<Item = &MemberEntry> {
        self.outsiders.values().filter(move |node| node.metadata.is_in_other_cluster(own))
    }

    /// Returns a member of `cluster` that gossip considers alive, and that is not fenced.
    pub fn live_member_of(&self, cluster: Uuid) -> Option<&MemberEntry> {
        self.members_of_cluster(cluster).find(|member| member.state.is_live() && !member.metadata.is_fenced)
    }

    /// Whether node `id` may join `cluster`. Any known node may join, unless it holds data restored from a backup,
    /// which joining would discard. Such a node may only join if `cluster` was recently bootstrapped from the same
    /// backup, and no member of `cluster` has used the node's address.
    pub fn may_join_cluster(&self, id: Uuid, cluster: Uuid) -> bool {
        let Some(node) = self.members.get(&id) else { return false };
        let Some(own) = node.metadata.restore_id_if_not_joined() else { return true };
        let was_member = self.members_of_cluster(cluster).any(|member| member.peer == node.peer);
        let is_same_restore =
            |first: RestoreId| own.has_same_data(first) && own.time <= first.time.saturating_add(RESTORE_WINDOW_SECS);
        !was_member && self.restore_id_of_cluster(cluster).is_some_and(is_same_restore)
    }

    /// Returns the id of the backup restore from which `cluster` was bootstrapped, if a member has announced that id.
    pub fn restore_id_of_cluster(&self, cluster: Uuid) -> Option<RestoreId> {
        let nodes = self.members.values().chain(self.outsiders.values());
        nodes.filter(|node| node.metadata.cluster_id == Some(cluster)).find_map(|node| node.metadata.restore)
    }

    fn members_of_cluster(&self, cluster: Uuid) -> impl Iterator<Item = &MemberEntry> {
        self.members.values().filter(move |member| member.metadata.cluster_id == Some(cluster))
    }

    /// Whether node `id` runs with `--replica`.
    pub fn is_read_replica(&self, id: Uuid) -> bool {
        self.members.get(&id).is_some_and(|entry| entry.metadata.is_read_replica)
    }

    /// Whether any member has authentication enabled.
    pub fn any_member_has_auth_enabled(&self) -> bool {
        self.members.values().any(|entry| entry.metadata.has_users)
    }

    /// A member's name, or its id if it has none.
    pub fn display_name(&self, id: Uuid) -> String {
        match self.members.get(&id) {
            Some(entry) if !entry.metadata.name.is_empty() => entry.metadata.name.clone(),
            _ => id.to_string(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_gossip_only_within_the_cluster_that_they_have_chosen() {
        use Affiliation::{Different, Same, Undecided};
        let new = || NodeMetadata { version: ClusterVersion::FIRST, ..NodeMetadata::default() };
        let member = |n| NodeMetadata { cluster_id: Some(Uuid::from_u128(n)), ..new() };
        let joiner = |n| NodeMetadata { awaited_cluster: Some(Uuid::from_u128(n)), ..new() };
        let restored = || NodeMetadata {
            restore: Some(RestoreId { checksum: 1, has_ring: false, is_clone: false, time: 2 }),
            ..new()
        };
        for (one, other, expected) in [
            (new(), new(), Same),
            (member(1), joiner(1), Same),
            (joiner(1), restored(), Same),
            (member(1), new(), Undecided),
            (member(1), restored(), Undecided),
            (joiner(1), new(), Undecided),
            (member(1), member(2), Different),
            (member(1), joiner(2), Different),
            (joiner(1), joiner(2), Different),
        ] {
            assert_eq!(
                [one.affiliation_with(&other), other.affiliation_with(&one)],
                [expected; 2],
                "{one:?} {other:?}"
            );
        }
    }

    #[test]
    fn metadata_survives_its_encoding_and_appended_fields() {
        let metadata = NodeMetadata {
            restore: None,
            is_read_replica: true,
            is_fenced: true,
            holds_version: false,
            name: "n1".into(),
            http: "10.0.0.1:8050".into(),
            cluster_id: Some(Uuid::from_u128(7)),
            priority: -3,
            version: ClusterVersion::FIRST,
            phase: Phase::Leaving,
            has_users: true,
            bootstrap_vote: Some(BootstrapVote { expects: 3, supports: Some(Uuid::from_u128(8)) }),
            zone: "rack 7".into(),
            awaited_cluster: Some(Uuid::from_u128(9)),
        };
        let without = NodeMetadata { bootstrap_vote: None, ..metadata.clone() };
        assert_eq!(NodeMetadata::decode(&without.encode()), Some(without));
        let mut bytes = metadata.encode().to_vec();
        assert_eq!(NodeMetadata::decode(&bytes), Some(metadata.clone()));
        bytes.extend([1, 2, 3]);
        assert_eq!(NodeMetadata::decode(&bytes), Some(metadata));
        assert_eq!(NodeMetadata::decode(&[0xff; 3]), None);
    }

    #[test]
    fn the_longest_metadata_fits_into_gossip() {
        let metadata = NodeMetadata {
            restore: Some(RestoreId { checksum: u64::MAX, has_ring: true, is_clone: true, time: u32::MAX.into() }),
            is_read_replica: true,
            is_fenced: true,
            holds_version: false,
            name: "n".repeat(64),
            http: "h".repeat(300),
            cluster_id: Some(Uuid::from_u128(7)),
            priority: i32::MIN,
            version: ClusterVersion::FIRST,
            phase: Phase::Leaving,
            has_users: true,
            bootstrap_vote: Some(BootstrapVote { expects: u32::MAX, supports: Some(Uuid::from_u128(8)) }),
            zone: "z".repeat(64),
            awaited_cluster: None,
        };
        assert!(metadata.encode().len() <= 512);
    }
}
