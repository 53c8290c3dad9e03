//! The members that gossip knows, with their metadata.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use muster_cluster::swim::{Member, MemberState};
use muster_cluster::time::Mono;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::model::ClusterVersion;
use crate::model::backup::RestoreId;

/// A node that is restored this many seconds after the node that has bootstrapped its cluster is not a part of the same
/// restore. The operator probably wants to go back to the backup again.
const RESTORE_WINDOW_SECS: u64 = 3_600;

/// The metadata of a node, which gossip carries.
///
/// New fields are added at the end only, because older nodes ignore them there.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeMetadata {
    /// The name for people.
    pub name: String,
    /// The client port, `host:port`.
    pub http: String,
    /// The cluster that it belongs to, if any.
    pub cluster_id: Option<Uuid>,
    /// Among equally fresh logs, the highest priority leads.
    pub priority: i32,
    /// Set while it waits to found a cluster with others.
    #[serde(skip)]
    pub founder_vote: Option<FounderVote>,
    /// Its zone; empty if it has none.
    #[serde(skip)]
    pub zone: String,
    /// The newest cluster version that it knows.
    #[serde(skip)]
    pub version: ClusterVersion,
    /// Whether it is joining or leaving.
    #[serde(skip)]
    pub phase: Phase,
    /// Whether its data requires a user for each request. Releases before 3.8 do not tell.
    #[serde(skip)]
    pub has_users: bool,
    /// Whether it runs with `--hold-version`.
    #[serde(skip)]
    pub holds_version: bool,
    /// The restore that its cluster began with. Before it has a cluster, its own restore.
    #[serde(skip)]
    pub restore: Option<RestoreId>,
}

/// The place of a node in its life as a member. The leader plans the moves of the ring accordingly.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// It has been ready once. Releases before 3.6 know no other phase.
    #[default]
    Serving,
    /// It is new, and waits until live nodes have the votes and slots of absent nodes.
    Joining,
    /// It gives its slots away, and leaves afterwards. If it restarts before that, it serves again.
    Leaving,
}

/// The vote of a node without a cluster on the node that founds one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FounderVote {
    /// How many nodes it expects.
    pub expects: u32,
    /// The node that it wants to found the cluster. It is on this node's disk.
    pub supports: Option<Uuid>,
}

/// Tells release 3.4 that this node knows the ring. That release uses a feature only if all nodes know it.
const BEFORE_VOTE: [u8; 1] = [2];
/// Tells release 3.4 that this node knows the history and users.
const BEFORE_VERSION: [u8; 2] = [1, 1];
/// In the place of a [`FounderVote`]. No release can read it as one.
const NO_VOTE: [u8; 2] = [0, 2];

impl NodeMetadata {
    /// At most 512 bytes, with a name and a zone of up to 64 bytes and an address of up to 300.
    pub fn encode(&self) -> Bytes {
        let mut bytes = postcard::to_stdvec(self).unwrap_or_default();
        bytes.extend(BEFORE_VOTE);
        let vote = self.founder_vote.and_then(|vote| postcard::to_stdvec(&vote).ok());
        bytes.extend(vote.unwrap_or_else(|| NO_VOTE.to_vec()));
        bytes.extend(postcard::to_stdvec(&self.zone).unwrap_or_default());
        bytes.extend(BEFORE_VERSION);
        bytes.extend(postcard::to_stdvec(&self.version).unwrap_or_default());
        bytes.extend(postcard::to_stdvec(&self.phase).unwrap_or_default());
        bytes.extend(postcard::to_stdvec(&(self.has_users, self.holds_version, self.restore)).unwrap_or_default());
        bytes.into()
    }

    /// The node's own restore, while it waits for the bootstrap.
    pub fn pending_restore(&self) -> Option<RestoreId> {
        if self.cluster_id.is_none() { self.restore } else { None }
    }

    /// Whether the node and `own` belong to different clusters.
    pub fn is_of_another(&self, own: Option<Uuid>) -> bool {
        matches!((own, self.cluster_id), (Some(own), Some(theirs)) if own != theirs)
    }

    /// A warning for people if the node belongs to another cluster than `own`, unless `own` replaced that one.
    pub fn told_of_another(&self, own: Option<Uuid>, replaced: &[Uuid]) -> Option<String> {
        let theirs = self.cluster_id.filter(|theirs| self.is_of_another(own) && !replaced.contains(theirs))?;
        Some(format!(
            "{} at {} is part of another cluster of this name, {theirs}; the two never merge. Delete nothing \
             yet: `muster doctor` compares them",
            self.name, self.http
        ))
    }

    /// Whether the node's release is too old to be a peer of this node.
    pub fn is_outdated(&self) -> bool {
        self.version < ClusterVersion::OLDEST
    }

    /// A warning for people if the node [is outdated](Self::is_outdated). Both nodes log it.
    pub fn outdated_warning(&self) -> Option<String> {
        let Self { name, http, .. } = self;
        self.is_outdated().then(|| {
            format!(
                "{name} at {http} runs a release before 3.4, which releases after 3.4 refuse; upgrade it to 3.4 first"
            )
        })
    }

    /// `None` if the bytes are no metadata. The card of an outdated node has only the fields up to the priority.
    pub fn decode(metadata: &[u8]) -> Option<Self> {
        let (metadata, rest) = postcard::take_from_bytes::<Self>(metadata).ok()?;
        Some(metadata.clone().with_rest(rest).unwrap_or(metadata))
    }

    fn with_rest(self, bytes: &[u8]) -> Option<Self> {
        let bytes = bytes.get(BEFORE_VOTE.len()..)?;
        let (founder_vote, bytes) = match postcard::take_from_bytes(bytes) {
            Ok((vote, bytes)) => (Some(vote), bytes),
            Err(_) => (None, bytes.strip_prefix(&NO_VOTE)?),
        };
        let (zone, bytes) = postcard::take_from_bytes(bytes).ok()?;
        let (version, bytes) = postcard::take_from_bytes(bytes.get(BEFORE_VERSION.len()..)?).ok()?;
        let (phase, bytes) = postcard::take_from_bytes(bytes).unwrap_or_default();
        let (has_users, bytes) = postcard::take_from_bytes(bytes).unwrap_or_default();
        let (holds_version, restore) = postcard::from_bytes(bytes).unwrap_or_default();
        Some(Self { founder_vote, zone, version, phase, has_users, holds_version, restore, ..self })
    }
}

/// A member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberEntry {
    /// Its metadata, or the default if that cannot be read.
    pub metadata: NodeMetadata,
    /// The address of its peer port.
    pub peer: SocketAddr,
    /// Its state in gossip.
    pub state: MemberState,
    /// Its stamp.
    pub incarnation: u64,
    /// When it was last heard directly.
    pub last_heard: Option<Mono>,
    /// The last round trip of a probe.
    pub round_trip: Option<Duration>,
    /// The members that suspect it.
    pub suspected_by: Vec<Uuid>,
    /// Whether two live copies of it were seen.
    pub duplicate: bool,
}

/// All members that gossip knows, this node included.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemberList {
    /// By id.
    pub members: BTreeMap<Uuid, MemberEntry>,
}

impl MemberList {
    /// Decodes the metadata of these members.
    pub fn of<'a>(members: impl IntoIterator<Item = &'a Member>) -> Self {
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
        Self { members: members.into_iter().map(|member| (member.id, entry(member))).collect() }
    }

    /// Whether only times differ.
    pub fn same_but_for_times(&self, other: &Self) -> bool {
        let still = |entry: &MemberEntry| MemberEntry {
            last_heard: None,
            round_trip: None,
            suspected_by: Vec::new(),
            ..entry.clone()
        };
        self.members.len() == other.members.len()
            && self.members.iter().zip(&other.members).all(|((a, x), (b, y))| a == b && still(x) == still(y))
    }

    /// Whether a node may join a cluster. A restored node gives up its data when it joins, so it joins only a cluster that
    /// began with the same data shortly before, and only if it was not a member of that cluster already.
    pub fn may_join(&self, id: Uuid, cluster: Uuid) -> bool {
        let Some(node) = self.members.get(&id) else { return false };
        let Some(own) = node.metadata.pending_restore() else { return true };
        let was_member = self.members_of(cluster).any(|member| member.peer == node.peer);
        let is_same_restore =
            |first: RestoreId| own.has_same_data(first) && own.time <= first.time.saturating_add(RESTORE_WINDOW_SECS);
        !was_member && self.restore_of(cluster).is_some_and(is_same_restore)
    }

    /// The restore that a cluster began with, if a member has announced one.
    pub fn restore_of(&self, cluster: Uuid) -> Option<RestoreId> {
        self.members_of(cluster).find_map(|member| member.metadata.restore)
    }

    fn members_of(&self, cluster: Uuid) -> impl Iterator<Item = &MemberEntry> {
        self.members.values().filter(move |member| member.metadata.cluster_id == Some(cluster))
    }

    /// Whether any member requires users.
    pub fn has_users(&self) -> bool {
        self.members.values().any(|entry| entry.metadata.has_users)
    }

    /// A member's name, or its id if it has none.
    pub fn name(&self, id: Uuid) -> String {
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
    fn a_member_of_another_cluster_is_told_of_unless_this_one_took_its_place() {
        let [own, theirs] = [1, 2].map(|n| Some(Uuid::from_u128(n)));
        let metadata = NodeMetadata { cluster_id: theirs, ..NodeMetadata::default() };
        assert!(metadata.told_of_another(own, &[]).is_some());
        for (own, replaced) in [(theirs, vec![]), (None, vec![]), (own, theirs.into_iter().collect())] {
            assert_eq!(metadata.told_of_another(own, &replaced), None);
        }
    }

    #[test]
    fn a_card_survives_its_encoding_and_fields_of_the_future() {
        let metadata = NodeMetadata {
            restore: None,
            holds_version: false,
            name: "n1".into(),
            http: "10.0.0.1:8050".into(),
            cluster_id: Some(Uuid::from_u128(7)),
            priority: -3,
            version: ClusterVersion::NEWEST,
            phase: Phase::Leaving,
            has_users: true,
            founder_vote: Some(FounderVote { expects: 3, supports: Some(Uuid::from_u128(8)) }),
            zone: "rack 7".into(),
        };
        let without = NodeMetadata { founder_vote: None, ..metadata.clone() };
        assert_eq!(NodeMetadata::decode(&without.encode()), Some(without));
        let mut bytes = metadata.encode().to_vec();
        assert_eq!(NodeMetadata::decode(&bytes), Some(metadata.clone()));
        bytes.extend([1, 2, 3]);
        assert_eq!(NodeMetadata::decode(&bytes), Some(metadata));
        assert_eq!(NodeMetadata::decode(&[0xff; 3]), None);
    }

    #[test]
    fn a_card_is_encoded_as_in_release_3_4() {
        let metadata = NodeMetadata {
            name: "n1".into(),
            zone: "z".into(),
            version: ClusterVersion::V3_4,
            ..NodeMetadata::default()
        };
        let of_3_4 = b"\x02n1\0\0\0\x02\0\x02\x01z\x01\x01\x01";
        assert!(metadata.encode().starts_with(of_3_4));
        assert_eq!(NodeMetadata::decode(of_3_4).as_ref(), Some(&metadata));
        assert_eq!(metadata.outdated_warning(), None);
    }

    #[test]
    fn a_card_without_a_version_is_outdated() {
        let of_3_3 = b"\x02n1\0\0\0\x02\0\x02\x01z\x01\x01";
        // Earlier releases end earlier.
        for length in 6..=of_3_3.len() {
            let warning = NodeMetadata::decode(&of_3_3[..length]).unwrap().outdated_warning().unwrap();
            assert!(warning.starts_with("n1 ") && warning.ends_with("upgrade it to 3.4 first"), "{warning}");
        }
    }

    #[test]
    fn the_longest_card_fits_into_the_metadata() {
        let metadata = NodeMetadata {
            restore: None,
            holds_version: false,
            name: "n".repeat(64),
            http: "h".repeat(300),
            cluster_id: Some(Uuid::from_u128(7)),
            priority: i32::MIN,
            version: ClusterVersion::NEWEST,
            phase: Phase::Leaving,
            has_users: true,
            founder_vote: Some(FounderVote { expects: u32::MAX, supports: Some(Uuid::from_u128(8)) }),
            zone: "z".repeat(64),
        };
        assert!(metadata.encode().len() <= 512);
    }
}
