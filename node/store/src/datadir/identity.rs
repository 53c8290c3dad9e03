//! This node's identity, stored as a small JSON file in the data directory.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use muster_cluster::world;
use muster_common::data_dir::IoCause;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::files::layout::IDENTITY;
use crate::files::{KEEP_DATA_DIR, OpenError, json_file};
use crate::model::backup::RestoreId;

/// The format version of the file. Any other version is refused.
const VERSION: u32 = 2;

/// The contents of `identity.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct IdentityFile {
    version: u32,
    id: Uuid,
    /// The name of the cluster that the data belongs to.
    cluster: Option<String>,
    /// The ports that the OS assigned when the flags asked for port 0. The next start reuses them.
    http_port: Option<u16>,
    peer_port: Option<u16>,
    /// The last advertised address, for a restart without a registry.
    advertised: Option<String>,
    /// The address at which peers have found this node, if they could not reach it at `advertised`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    external: Option<IpAddr>,
    /// The id of the cluster that this node has started to bootstrap, until the bootstrap is complete.
    bootstrap_claim: Option<Uuid>,
    /// The candidate that this node has voted for in the election of the bootstrap node.
    supports: Option<Uuid>,
    /// Whether this node was removed from its cluster.
    left: bool,
    /// Whether this node's previous data was quarantined while its cluster kept running. Such a node rejoins and never
    /// bootstraps.
    joins: bool,
    /// The cluster that the quarantined data belonged to, if its id could be read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    former_cluster: Option<Uuid>,
    /// Whether the data is a copy for inspection, in which case the node must not contact the original cluster.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_isolated: bool,
    /// The takeover that has fenced this node. It outlasts `rejoin`, so that the node never returns to a replaced cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    takeover: Option<Takeover>,
    /// What a recovery is about to replace, until this node has announced that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    predecessor: Option<Predecessor>,
    /// Whether the last leader that this node has met lacked some of its committed entries.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_diverged: bool,
    /// Identifies the backup restore that provided this node's data, if the node bootstrapped its cluster from a
    /// backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    restored_from: Option<RestoreId>,
    /// Whether this node has never been ready.
    is_new: bool,
    /// Whether this node has stored ring records. If so, a missing `ring` directory means that data was lost.
    has_ring: bool,
    /// Whether this node was the only voter when it last ran. This copy survives the corruption of the log.
    is_only_voter: bool,
    /// The last known peer addresses of the other voters.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    voters: BTreeMap<Uuid, SocketAddr>,
    /// The addresses of members that were recently alive.
    peers: Vec<String>,
}

/// Why a node is fenced: an operator has stated that one cluster replaces others, as a node of that cluster has reported.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Takeover {
    /// The cluster that has taken over.
    pub successor: Uuid,
    /// The clusters that it has replaced.
    pub replaces: Vec<Uuid>,
    /// The peer address of the node that has reported it.
    pub address: SocketAddr,
    /// If this is set, nobody has stated anything: the node is a member of the older cluster `successor` that has
    /// returned without its disk, and bootstrapped a second cluster.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_accident: bool,
}

/// The cluster from whose disk a node was recovered, and which may still be running.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Predecessor {
    /// Its id. There are several if the disk was recovered again before it had served.
    pub clusters: BTreeSet<Uuid>,
    /// The last known peer addresses of its members.
    pub addresses: BTreeSet<SocketAddr>,
}

/// The identity stored in a data directory.
#[derive(Debug)]
pub struct Identity {
    path: PathBuf,
    content: IdentityFile,
}

/// Why the identity cannot be used. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The file cannot be read or written.
    #[error("{path}: {cause}; {}", IoCause::classify(.cause))]
    Io {
        /// The file.
        path: PathBuf,
        /// The system's error.
        cause: io::Error,
    },
    /// The file is corrupt.
    #[error("{}; restore it. Otherwise {KEEP_DATA_DIR}", self.corruption().unwrap_or_default())]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// The parser's error.
        cause: serde_json::Error,
    },
    /// The file is missing, but the directory holds cluster data that a node with a new identity could not use.
    #[error("{}; restore it. Otherwise {KEEP_DATA_DIR}", self.corruption().unwrap_or_default())]
    Missing {
        /// The file.
        path: PathBuf,
    },
    /// The data directory is too old for this release.
    #[error("{}", OpenError::Older(.0.clone()))]
    Older(PathBuf),
    /// A newer release wrote the file.
    #[error("{path} has format {found}, but this release only reads up to {VERSION}; start the newer release again")]
    Newer {
        /// The file.
        path: PathBuf,
        /// The version of the file.
        found: u32,
    },
}

impl Takeover {
    /// Whether the takeover fences the members of `cluster`.
    pub fn fences(&self, cluster: Option<Uuid>) -> bool {
        cluster.is_some_and(|id| self.replaces.contains(&id))
    }
}

impl IdentityError {
    /// Describes the problem without any advice, if the file is corrupt or missing.
    pub fn corruption(&self) -> Option<String> {
        match self {
            Self::Corrupt { path, cause } => Some(format!("{} is corrupt ({cause})", path.display())),
            Self::Missing { path } => {
                Some(format!("{} is missing, although the directory holds cluster data", path.display()))
            }
            _ => None,
        }
    }

    /// Whether the disk is full.
    pub fn is_disk_full(&self) -> bool {
        matches!(self, Self::Io { cause, .. } if IoCause::classify(cause) == IoCause::Space)
    }
}

impl Identity {
    /// Whether a node has used this data directory.
    pub fn exists(dir: &Path) -> bool {
        dir.join(IDENTITY).exists()
    }

    /// Reads the identity in `dir`, or creates a new one. If the directory holds cluster data (`part_of_cluster`), a
    /// missing identity is an error.
    pub fn open(dir: &Path, part_of_cluster: bool) -> Result<Self, IdentityError> {
        match Self::read(dir) {
            Err(IdentityError::Missing { .. }) if !part_of_cluster => Self::create(dir, world::uuid()),
            Err(error) => Err(error),
            Ok((this, has_checksum)) => {
                if !has_checksum && let Err(why) = this.save() {
                    log::info!(error:% = why; "{why}; the file will get its checksum on the next write");
                }
                Ok(this)
            }
        }
    }

    /// Creates the identity of a new node in `dir`, which must not have one.
    pub fn create(dir: &Path, id: Uuid) -> Result<Self, IdentityError> {
        let content = IdentityFile { version: VERSION, id, is_new: true, ..IdentityFile::default() };
        let this = Self { path: dir.join(IDENTITY), content };
        this.save().map(|()| this)
    }

    /// Reads the identity in `dir` without changing anything. Also returns whether the file has a checksum.
    pub fn read(dir: &Path) -> Result<(Self, bool), IdentityError> {
        let path = dir.join(IDENTITY);
        let text = match crate::files::media::read_file(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(IdentityError::Missing { path }),
            Err(cause) => return Err(IdentityError::Io { path, cause }),
        };
        #[derive(Deserialize)]
        struct FormatVersion {
            version: u32,
        }
        let corrupt = |cause| IdentityError::Corrupt { path: path.clone(), cause };
        let (object, has_checksum) = json_file::parse_and_verify(&text).map_err(corrupt)?;
        let head = FormatVersion::deserialize(&object).map_err(corrupt)?;
        if head.version < VERSION {
            return Err(IdentityError::Older(dir.to_owned()));
        }
        if head.version > VERSION {
            return Err(IdentityError::Newer { path, found: head.version });
        }
        let mut content: IdentityFile = serde_json::from_value(object).map_err(corrupt)?;
        content.peers.retain(|peer| {
            let is_valid = peer.parse::<SocketAddr>().is_ok_and(|address| address.port() != 0);
            if !is_valid {
                log::warn!(
                    path:% = path.display(), address:% = peer;
                    "{}: ignoring invalid peer address `{peer}`",
                    path.display()
                );
            }
            is_valid
        });
        Ok((Self { path, content }, has_checksum))
    }

    /// Rewrites the file if it is corrupt or missing, and returns its path in that case.
    pub fn repair_file(&self) -> Result<Option<PathBuf>, OpenError> {
        json_file::rewrite_if_corrupt(&self.path, &self.content)
    }

    /// Creates an identity in `dir` that replaces the quarantined identity in `former`. Does nothing if `dir` already
    /// has an identity. The new identity has a new id, but the same ports and peers if those can be read.
    pub(crate) fn create_replacement_identity(former: &Path, dir: &Path) -> Result<(), IdentityError> {
        let path = dir.join(IDENTITY);
        if path.try_exists().map_err(|cause| IdentityError::Io { path, cause })? {
            return Ok(());
        }
        let content = match Self::read(former) {
            Ok((former, _)) => former.content,
            Err(IdentityError::Corrupt { .. } | IdentityError::Missing { .. }) => {
                IdentityFile { version: VERSION, ..IdentityFile::default() }
            }
            Err(error) => return Err(error),
        };
        let former_cluster = crate::storage::read_cluster_id(former).ok().flatten();
        let mut content = IdentityFile {
            id: world::uuid(),
            bootstrap_claim: None,
            supports: None,
            joins: true,
            former_cluster,
            left: false,
            is_new: true,
            is_isolated: false,
            predecessor: None,
            has_diverged: false,
            is_only_voter: false,
            restored_from: None,
            has_ring: false,
            ..content
        };
        // A fenced node looks for the successor instead.
        if let Some(takeover) = content.takeover.as_ref().filter(|it| it.fences(former_cluster)) {
            content.former_cluster = Some(takeover.successor);
            content.peers.push(takeover.address.to_string());
        }
        Self { path: dir.join(IDENTITY), content }.save()
    }

    /// The node's id.
    pub fn id(&self) -> Uuid {
        self.content.id
    }

    /// The name of the cluster that the data belongs to, if any.
    pub fn cluster_name(&self) -> Option<&str> {
        self.content.cluster.as_deref()
    }

    /// Sets the name of the cluster that this node is about to join.
    pub fn set_cluster_name(&mut self, name: &str) -> Result<(), IdentityError> {
        self.update_and_save(|content| content.cluster = Some(name.to_owned()))
    }

    /// Returns the client port and the peer port that the previous start used.
    pub fn ports(&self) -> (Option<u16>, Option<u16>) {
        (self.content.http_port, self.content.peer_port)
    }

    /// Saves the ports in use.
    pub fn set_ports(&mut self, http: u16, peer: Option<u16>) -> Result<(), IdentityError> {
        self.update_and_save(|content| {
            content.http_port = Some(http);
            content.peer_port = peer;
        })
    }

    /// The last address of this node.
    pub fn advertised_host(&self) -> Option<&str> {
        self.content.advertised.as_deref()
    }

    /// The last external address of this node, if its local address was `local` then.
    pub fn external_host_of(&self, local: IpAddr) -> Option<IpAddr> {
        self.content.external.filter(|_| self.advertised_host() == Some(&local.to_string()))
    }

    /// Saves this node's address on its machine, and its external address if it is behind NAT.
    pub fn set_hosts(&mut self, local: IpAddr, external: Option<IpAddr>) -> Result<(), IdentityError> {
        self.update_and_save(|content| (content.advertised, content.external) = (Some(local.to_string()), external))
    }

    /// The cluster that this node has started to bootstrap, if the bootstrap is unfinished.
    pub fn bootstrap_claim(&self) -> Option<Uuid> {
        self.content.bootstrap_claim
    }

    /// Saves or clears the bootstrap claim. Save the claim before telling any registry about the cluster.
    pub fn set_bootstrap_claim(&mut self, bootstrap_claim: Option<Uuid>) -> Result<(), IdentityError> {
        self.update_and_save(|content| content.bootstrap_claim = bootstrap_claim)
    }

    /// The candidate that this node has voted for in the election of the bootstrap node.
    pub fn bootstrap_vote(&self) -> Option<Uuid> {
        self.content.supports
    }

    /// Saves this node's vote for the bootstrap node. Call this before publishing the vote.
    pub fn set_bootstrap_vote(&mut self, bootstrap_node: Uuid) -> Result<(), IdentityError> {
        self.update_and_save(|content| content.supports = Some(bootstrap_node))
    }

    /// Gives this node a new id for the cluster that a recovery creates from the data of `old_cluster`. The peers belong to
    /// that cluster, so they move to the [`Predecessor`].
    pub fn reset_for_recovery(&mut self, id: Uuid, old_cluster: Uuid, is_isolated: bool) -> Result<(), IdentityError> {
        let mut predecessor = self.content.predecessor.clone().unwrap_or_default();
        predecessor.clusters.insert(old_cluster);
        // If this disk is a copy, the original may still run at this node's own address.
        let own_host = self.content.external.or_else(|| self.advertised_host()?.parse().ok());
        predecessor
            .addresses
            .extend(self.member_addresses().chain(own_host.zip(self.content.peer_port).map(SocketAddr::from)));
        self.update_and_save(|content| {
            content.predecessor = (!is_isolated).then_some(predecessor);
            content.id = id;
            content.bootstrap_claim = None;
            content.supports = None;
            content.left = false;
            content.is_isolated |= is_isolated;
            content.takeover = None;
            content.has_diverged = false;
            content.has_ring = false;
            content.external = None;
            content.peers.clear();
        })
    }

    /// Returns what this node's recovery replaces, unless the takeover has begun.
    pub fn predecessor(&self) -> Option<&Predecessor> {
        self.content.predecessor.as_ref()
    }

    /// Records that the takeover begins. Call this before any node, registry or client can hear of it.
    pub fn begin_takeover(&mut self) -> Result<(), IdentityError> {
        self.update_and_save(|content| content.predecessor = None)
    }

    /// Whether this node must join a cluster instead of bootstrapping, because its quarantined data belonged to a
    /// cluster.
    pub(super) fn must_rejoin_cluster(&self) -> bool {
        self.content.joins
    }

    /// Whether the data comes from `restore --isolated` or `recover --isolated`.
    pub(super) fn is_isolated(&self) -> bool {
        self.content.is_isolated
    }

    /// Records that this node must have no contact with other nodes.
    pub fn set_isolated(&mut self) -> Result<(), IdentityError> {
        self.update_and_save(|content| content.is_isolated = true)
    }

    /// Returns the cluster that this node's quarantined data belonged to, if that is known.
    pub fn former_cluster(&self) -> Option<Uuid> {
        self.content.former_cluster
    }

    /// Returns the id of the backup restore that provided this node's data, if the node bootstrapped its cluster from a
    /// backup.
    pub fn restored_from(&self) -> Option<RestoreId> {
        self.content.restored_from
    }

    /// Records that this node's data comes from the backup identified by `restore`.
    pub(crate) fn set_restored_from(&mut self, restore: RestoreId) -> Result<(), IdentityError> {
        self.update_and_save(|content| (content.restored_from, content.has_ring) = (Some(restore), restore.has_ring))
    }

    /// Whether this node has never been ready.
    pub fn has_never_been_ready(&self) -> bool {
        self.content.is_new
    }

    /// Records that this node has finished joining, which means that it has passed its readiness check at least once.
    pub fn mark_as_joined(&mut self) -> Result<(), IdentityError> {
        self.update_and_save(|content| content.is_new = false)
    }

    /// Whether this node has stored ring records, so that its data directory must contain the ring's files.
    pub fn has_ring_data(&self) -> bool {
        self.content.has_ring
    }

    /// Records whether the data directory must contain the ring's files.
    pub fn set_has_ring_data(&mut self, has_ring: bool) -> Result<(), IdentityError> {
        self.update_and_save(|content| content.has_ring = has_ring)
    }

    /// Whether this node was removed from its cluster.
    pub fn has_left_cluster(&self) -> bool {
        self.content.left
    }

    /// Records that this node was removed from its cluster.
    pub fn mark_as_left_cluster(&mut self) -> Result<(), IdentityError> {
        self.update_and_save(|content| content.left = true)
    }

    /// The addresses of members that were recently alive.
    pub fn peer_addresses(&self) -> &[String] {
        &self.content.peers
    }

    /// Saves the addresses of live members, for a restart without a registry.
    pub fn set_peer_addresses(&mut self, peers: Vec<String>) -> Result<(), IdentityError> {
        self.update_and_save(|content| content.peers = peers)
    }

    /// Returns the addresses of the other voters, and of the members that were recently alive.
    pub fn member_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.content.voters.values().copied().chain(self.content.peers.iter().flat_map(|peer| peer.parse()))
    }

    /// Whether the cluster had other voters when this node last ran, as far as this file can tell.
    pub fn knows_other_voters(&self) -> bool {
        !self.content.is_only_voter && !self.content.peers.is_empty()
    }

    /// Whether the last leader that this node has met lacked some of its committed entries.
    pub fn has_diverged(&self) -> bool {
        self.content.has_diverged
    }

    /// Records the result of a comparison with the leader's log.
    pub fn set_diverged(&mut self, has_diverged: bool) -> Result<(), IdentityError> {
        self.update_and_save(|content| content.has_diverged = has_diverged)
    }

    /// Returns the takeover that has fenced this node, or had fenced it before `rejoin`.
    pub fn takeover(&self) -> Option<&Takeover> {
        self.content.takeover.as_ref()
    }

    /// Records the takeover that fences this node.
    pub fn set_takeover(&mut self, takeover: Takeover) -> Result<(), IdentityError> {
        self.update_and_save(|content| content.takeover = Some(takeover))
    }

    /// Forgets the takeover. The successor's address is kept, so that the node is fenced again if that cluster still runs.
    pub fn clear_takeover(&mut self) -> Result<(), IdentityError> {
        self.update_and_save(|content| {
            let Some(takeover) = content.takeover.take() else { return };
            content.peers.push(takeover.address.to_string());
        })
    }

    /// Returns the last known peer address of another voter.
    pub fn voter_address(&self, id: Uuid) -> Option<SocketAddr> {
        self.content.voters.get(&id).copied()
    }

    /// Records the voters of the cluster. A voter whose address is unknown keeps its saved address.
    pub fn set_voters(&mut self, voters: &BTreeMap<Uuid, Option<SocketAddr>>) -> Result<(), IdentityError> {
        let is_only_voter = voters.keys().eq([&self.id()]);
        let others = voters.iter().filter(|(id, _)| **id != self.id());
        let addresses = others.filter_map(|(id, at)| Some((*id, at.or(self.voter_address(*id))?))).collect();
        self.update_and_save(|content| (content.is_only_voter, content.voters) = (is_only_voter, addresses))
    }

    /// Applies a change and makes it durable. If the write fails, the change is undone in memory.
    fn update_and_save(&mut self, change: impl FnOnce(&mut IdentityFile)) -> Result<(), IdentityError> {
        let before = self.content.clone();
        change(&mut self.content);
        if self.content == before {
            return Ok(());
        }
        self.save().inspect_err(|_| self.content = before)
    }

    fn save(&self) -> Result<(), IdentityError> {
        json_file::write_atomically(&self.path, &self.content)
            .map_err(|cause| IdentityError::Io { path: self.path.clone(), cause })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_identity_is_drawn_once_and_kept_with_all_that_was_noted() {
        let dir = tempfile::tempdir().unwrap();
        let mut first = Identity::open(dir.path(), false).unwrap();
        let cluster = Uuid::new_v4();
        first.set_ports(1, Some(2)).unwrap();
        first.set_hosts([10, 0, 0, 1].into(), None).unwrap();
        first.set_bootstrap_claim(Some(cluster)).unwrap();
        first.set_peer_addresses(vec!["10.0.0.2:8051".into()]).unwrap();
        let again = Identity::open(dir.path(), false).unwrap();
        assert_eq!(again.content, first.content);
        assert_eq!(
            (again.ports(), again.bootstrap_claim(), again.has_left_cluster()),
            ((Some(1), Some(2)), Some(cluster), false)
        );
    }

    #[test]
    fn who_begins_anew_keeps_its_ports_and_its_clusters_name_and_remembers_nobody() {
        let dir = tempfile::tempdir().unwrap();
        let mut first = Identity::open(dir.path(), false).unwrap();
        first.set_cluster_name("muster").unwrap();
        first.set_ports(1, Some(2)).unwrap();
        first.set_peer_addresses(vec!["10.0.0.2:8051".into()]).unwrap();
        first.mark_as_left_cluster().unwrap();
        let id = Uuid::new_v4();
        first.reset_for_recovery(id, Uuid::nil(), false).unwrap();
        let again = Identity::open(dir.path(), true).unwrap();
        assert_eq!((again.id(), again.ports(), again.cluster_name()), (id, (Some(1), Some(2)), Some("muster")));
        assert!(again.peer_addresses().is_empty() && !again.has_left_cluster());
    }

    #[test]
    fn peers_that_are_no_addresses_are_left_out() {
        let dir = tempfile::tempdir().unwrap();
        let mut first = Identity::open(dir.path(), false).unwrap();
        let mixed = ["10.0.0.2:8051", "garbage", "", "10.0.0.3", "10.0.0.4:0", "[::1]:8051", "n:99999"];
        first.set_peer_addresses(mixed.map(str::to_owned).to_vec()).unwrap();
        assert_eq!(Identity::open(dir.path(), true).unwrap().peer_addresses(), ["10.0.0.2:8051", "[::1]:8051"]);
    }

    #[test]
    fn no_new_identity_is_drawn_for_the_data_of_a_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let error = Identity::open(dir.path(), true).unwrap_err().to_string();
        assert!(error.contains("restore it"), "{error}");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "nothing was written");
        let first = Identity::open(dir.path(), false).unwrap().id();
        assert_eq!(Identity::open(dir.path(), true).unwrap().id(), first);
    }

    #[test]
    fn corruption_and_newer_formats_are_refused_and_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(IDENTITY);
        for (text, why) in [("{", "corrupt"), ("{\"version\":3}", "format 3"), ("{\"version\":2}", "corrupt")] {
            std::fs::write(&path, text).unwrap();
            let error = Identity::open(dir.path(), false).unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
            assert_eq!(std::fs::read_to_string(&path).unwrap(), text);
        }
    }
}
