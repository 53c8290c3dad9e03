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

/// The metadata of a node, which gossip carries.
///
/// New fields are added at the end only, because older nodes ignore them there.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Card {
    /// The name for people.
    pub name: String,
    /// The client port, `host:port`.
    pub http: String,
    /// The cluster that it belongs to, if any.
    pub cluster_id: Option<Uuid>,
    /// Among equally fresh logs, the highest priority leads.
    pub priority: i32,
    /// Whether it understands the layout of the ring. Releases up to 2.6 do not.
    #[serde(skip)]
    pub knows_ring: bool,
    /// Set while it waits to found a cluster with others. Releases up to 2.4 never do.
    #[serde(skip)]
    pub founder_vote: Option<FounderVote>,
    /// Its zone; empty if it has none. Releases up to 2.6 know no zones.
    #[serde(skip)]
    pub zone: String,
    /// Whether it can apply the entries that begin and use the history. Releases up to 3.0 cannot.
    #[serde(skip)]
    pub knows_history: bool,
    /// Whether it knows users and roles. Releases up to 3.1 do not.
    #[serde(skip)]
    pub knows_users: bool,
    /// The newest cluster version that it knows.
    #[serde(skip)]
    pub version: ClusterVersion,
}

/// The vote of a node without a cluster on the node that founds one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FounderVote {
    /// How many nodes it expects.
    pub expects: u32,
    /// The node that it wants to found the cluster. It is on this node's disk.
    pub supports: Option<Uuid>,
}

/// The byte behind the fields of 2.2. Releases from 2.3 to 2.6 write a 1.
const KNOWS_RING: u8 = 2;
/// In the place of a [`FounderVote`]. No release can read it as one.
const NO_VOTE: [u8; 2] = [0, 2];

impl Card {
    /// At most 512 bytes, with a name and a zone of up to 64 bytes and an address of up to 300.
    pub fn encode(&self) -> Bytes {
        let mut bytes = postcard::to_stdvec(self).unwrap_or_default();
        bytes.push(if self.knows_ring { KNOWS_RING } else { 0 });
        let vote = self.founder_vote.and_then(|vote| postcard::to_stdvec(&vote).ok());
        bytes.extend(vote.unwrap_or_else(|| NO_VOTE.to_vec()));
        bytes.extend(postcard::to_stdvec(&(&self.zone, self.knows_history, self.knows_users)).unwrap_or_default());
        bytes.extend(postcard::to_stdvec(&self.version).unwrap_or_default());
        bytes.into()
    }

    /// Whether the node and `own` belong to different clusters.
    pub fn is_of_another(&self, own: Option<Uuid>) -> bool {
        matches!((own, self.cluster_id), (Some(own), Some(theirs)) if own != theirs)
    }

    /// A warning for people if the node belongs to another cluster than `own`, unless `own` replaced that one.
    pub fn told_of_another(&self, own: Option<Uuid>, replaced: &[Uuid]) -> Option<String> {
        let theirs = self.cluster_id.filter(|theirs| self.is_of_another(own) && !replaced.contains(theirs))?;
        Some(format!(
            "{} at {} is part of another cluster of this name, {theirs}; the two never merge: stop the nodes of one, \
             and start them with an empty --data-dir to have them join the other",
            self.name, self.http
        ))
    }

    /// A warning for people if the node's release is too old for a cluster of this version.
    pub fn outdated_warning(&self, cluster: ClusterVersion) -> Option<String> {
        let Self { name, http, version, .. } = self;
        (*version < cluster).then(|| {
            format!("{name} at {http} runs an older release, which cannot read this cluster's log; upgrade that node")
        })
    }

    /// `None` if the bytes are no metadata.
    pub fn decode(metadata: &[u8]) -> Option<Self> {
        let (card, newer) = postcard::take_from_bytes::<Self>(metadata).ok()?;
        let knows_ring = newer.first() == Some(&KNOWS_RING);
        let newer = newer.get(1..).unwrap_or_default();
        let (founder_vote, newer) = match postcard::take_from_bytes(newer) {
            Ok((vote, newer)) => (Some(vote), newer),
            Err(_) => (None, newer.strip_prefix(&NO_VOTE).unwrap_or_default()),
        };
        let (zone, newer) = postcard::take_from_bytes(newer).unwrap_or_default();
        let [knows_history, knows_users] = [0, 1].map(|at| newer.get(at) == Some(&1));
        let version = newer.get(2..).and_then(|newer| postcard::from_bytes(newer).ok()).unwrap_or_default();
        Some(Self { knows_ring, founder_vote, zone, knows_history, knows_users, version, ..card })
    }
}

/// A member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// Its metadata, or the default if that cannot be read.
    pub card: Card,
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
pub struct Roster {
    /// By id.
    pub members: BTreeMap<Uuid, Entry>,
}

impl Roster {
    /// Decodes the metadata of these members.
    pub fn of<'a>(members: impl IntoIterator<Item = &'a Member>) -> Self {
        let entry = |member: &Member| Entry {
            card: Card::decode(&member.metadata).unwrap_or_default(),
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
        let still =
            |entry: &Entry| Entry { last_heard: None, round_trip: None, suspected_by: Vec::new(), ..entry.clone() };
        self.members.len() == other.members.len()
            && self.members.iter().zip(&other.members).all(|((a, x), (b, y))| a == b && still(x) == still(y))
    }

    /// A member's name, or its id if it has none.
    pub fn name(&self, id: Uuid) -> String {
        match self.members.get(&id) {
            Some(entry) if !entry.card.name.is_empty() => entry.card.name.clone(),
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
        let card = Card { cluster_id: theirs, ..Card::default() };
        assert!(card.told_of_another(own, &[]).is_some());
        for (own, replaced) in [(theirs, vec![]), (None, vec![]), (own, theirs.into_iter().collect())] {
            assert_eq!(card.told_of_another(own, &replaced), None);
        }
    }

    #[test]
    fn a_card_survives_its_encoding_and_fields_of_the_future() {
        let card = Card {
            name: "n1".into(),
            http: "10.0.0.1:8050".into(),
            cluster_id: Some(Uuid::from_u128(7)),
            priority: -3,
            knows_ring: true,
            knows_history: true,
            knows_users: true,
            version: ClusterVersion::NEWEST,
            founder_vote: Some(FounderVote { expects: 3, supports: Some(Uuid::from_u128(8)) }),
            zone: "rack 7".into(),
        };
        let without = Card { founder_vote: None, ..card.clone() };
        assert_eq!(Card::decode(&without.encode()), Some(without));
        let mut bytes = card.encode().to_vec();
        assert_eq!(Card::decode(&bytes), Some(card.clone()));
        bytes.extend([1, 2, 3]);
        assert_eq!(Card::decode(&bytes), Some(card));
        assert_eq!(Card::decode(&[0xff; 3]), None);
    }

    #[test]
    fn cards_of_two_releases_are_understood() {
        let old = Card { name: "n1".into(), ..Card::default() };
        let vote = FounderVote { expects: 3, supports: None };
        let fields = postcard::to_stdvec(&old).unwrap();
        let vote_bytes = postcard::to_stdvec(&vote).unwrap();
        // 2.2, and 2.6 without and with a vote.
        assert_eq!(Card::decode(&fields), Some(old.clone()));
        assert_eq!(Card::decode(&[&fields[..], &[1]].concat()), Some(old.clone()));
        let voted = Card { founder_vote: Some(vote), ..old.clone() };
        assert_eq!(Card::decode(&[&fields[..], &[1], &vote_bytes].concat()), Some(voted.clone()));
        // 2.6 reads a vote behind the byte, if there is one, and nothing after it.
        for card in [old, voted] {
            let bytes = Card { knows_ring: true, zone: "a".into(), ..card.clone() }.encode();
            let read = bytes.get(fields.len() + 1..).and_then(|vote| postcard::take_from_bytes(vote).ok());
            assert_eq!(read.map(|(vote, _)| vote), card.founder_vote);
        }
    }

    #[test]
    fn the_longest_card_fits_into_the_metadata() {
        let card = Card {
            name: "n".repeat(64),
            http: "h".repeat(300),
            cluster_id: Some(Uuid::from_u128(7)),
            priority: i32::MIN,
            knows_ring: true,
            knows_history: true,
            knows_users: true,
            version: ClusterVersion::NEWEST,
            founder_vote: Some(FounderVote { expects: u32::MAX, supports: Some(Uuid::from_u128(8)) }),
            zone: "z".repeat(64),
        };
        assert!(card.encode().len() <= 512);
    }
}
