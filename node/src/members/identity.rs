//! The identity of this node: a small JSON file in the data dir.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use muster_cluster::world;
use muster_listener::IoCause;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::model::backup::RestoreId;
use crate::storage::{KEEP_DATA_DIR, json_file};

const FILE: &str = "identity.json";
/// The version that this release writes. It refuses files with a higher one.
const VERSION: u32 = 1;

/// The content of the file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Content {
    version: u32,
    id: Uuid,
    /// The name of the cluster that the data belongs to.
    #[serde(default)]
    cluster: Option<String>,
    /// The ports that were picked for port 0, for the next start.
    #[serde(default)]
    http_port: Option<u16>,
    #[serde(default)]
    peer_port: Option<u16>,
    /// The last address of this node, for a start without a registry.
    #[serde(default)]
    advertised: Option<String>,
    /// A cluster that this node is founding.
    #[serde(default)]
    founding: Option<Uuid>,
    /// The node that this one wants to found the cluster.
    #[serde(default)]
    supports: Option<Uuid>,
    /// It was removed from its cluster.
    #[serde(default)]
    left: bool,
    /// Its former data was set aside while its cluster continued. It joins that cluster, and never founds one.
    #[serde(default)]
    joins: bool,
    /// Its data is a copy for inspection, so it must not contact the cluster that the data came from.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_isolated: bool,
    /// The restore with which it has bootstrapped its cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    restored_from: Option<RestoreId>,
    /// It has never been ready.
    #[serde(default)]
    is_new: bool,
    /// Other nodes may rely on its records of the ring.
    #[serde(default)]
    has_ring: bool,
    /// The addresses of members that were alive lately.
    #[serde(default)]
    peers: Vec<String>,
}

/// The identity of this data dir.
#[derive(Debug)]
pub struct Identity {
    path: PathBuf,
    content: Content,
}

/// Why the identity cannot be used. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The file cannot be read or written.
    #[error("{path}: {cause}; {}", IoCause::of(.cause))]
    Io {
        /// The file.
        path: PathBuf,
        /// The system's error.
        cause: io::Error,
    },
    /// The file is damaged.
    #[error("{path} is damaged ({cause}); restore it. Otherwise {KEEP_DATA_DIR}")]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// The parser's error.
        cause: serde_json::Error,
    },
    /// The file is gone, but there is data of a cluster. With a new identity, the node could not use it.
    #[error("{path} is missing, although the data of a cluster is there; restore it. Otherwise {KEEP_DATA_DIR}")]
    Missing {
        /// The file.
        path: PathBuf,
    },
    /// A newer release wrote the file.
    #[error("{path} is of format {found} and this release reads up to {VERSION}; start the newer release again")]
    Newer {
        /// The file.
        path: PathBuf,
        /// The version of the file.
        found: u32,
    },
}

impl IdentityError {
    /// Whether the disk is full.
    pub fn is_for_want_of_room(&self) -> bool {
        matches!(self, Self::Io { cause, .. } if IoCause::of(cause) == IoCause::Space)
    }
}

impl Identity {
    /// Whether a node has used this data dir.
    pub fn exists(dir: &Path) -> bool {
        dir.join(FILE).exists()
    }

    /// Reads the identity of a data dir, or creates one. With data of a cluster (`part_of_cluster`) there must be one.
    pub fn open(dir: &Path, part_of_cluster: bool) -> Result<Self, IdentityError> {
        let path = dir.join(FILE);
        let text = match std::fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                if part_of_cluster {
                    return Err(IdentityError::Missing { path });
                }
                let content = Content { version: VERSION, id: world::uuid(), is_new: true, ..Content::default() };
                let this = Self { path, content };
                this.save()?;
                return Ok(this);
            }
            Err(cause) => return Err(IdentityError::Io { path, cause }),
        };
        #[derive(Deserialize)]
        struct FormatVersion {
            version: u32,
        }
        let corrupt = |cause| IdentityError::Corrupt { path: path.clone(), cause };
        let (object, vouched) = json_file::parse(&text).map_err(corrupt)?;
        let head = FormatVersion::deserialize(&object).map_err(corrupt)?;
        if head.version > VERSION {
            return Err(IdentityError::Newer { path, found: head.version });
        }
        let mut content: Content = serde_json::from_value(object).map_err(corrupt)?;
        content.peers.retain(|peer| {
            let sound = peer.parse::<SocketAddr>().is_ok_and(|address| address.port() != 0);
            if !sound {
                log::warn!("{}: `{peer}` is no address of a peer; it is left out", path.display());
            }
            sound
        });
        let this = Self { path, content };
        if !vouched && let Err(why) = this.save() {
            log::info!("{why}; it has no checksum yet, and gets one when it is written next");
        }
        Ok(this)
    }

    /// Writes the identity of the node that replaces the one in `former`, unless there is one. It has a new id, and the
    /// same ports and peers.
    pub fn succeed(former: &Path, dir: &Path) -> Result<(), IdentityError> {
        let exists = |dir: &Path| {
            let path = dir.join(FILE);
            path.try_exists().map_err(|cause| IdentityError::Io { path, cause })
        };
        if exists(dir)? || !exists(former)? {
            return Ok(());
        }
        let Self { content, .. } = Self::open(former, true)?;
        let content = Content {
            id: world::uuid(),
            founding: None,
            supports: None,
            joins: true,
            left: false,
            is_new: true,
            has_ring: false,
            ..content
        };
        Self { path: dir.join(FILE), content }.save()
    }

    /// The node's id.
    pub fn id(&self) -> Uuid {
        self.content.id
    }

    /// The name of the cluster that the data belongs to, if any.
    pub fn cluster(&self) -> Option<&str> {
        self.content.cluster.as_deref()
    }

    /// Sets the name of the cluster that this node is about to join.
    pub fn keep_cluster(&mut self, name: &str) -> Result<(), IdentityError> {
        self.change(|content| content.cluster = Some(name.to_owned()))
    }

    /// The ports for clients and for peers that an earlier start picked for port 0.
    pub fn ports(&self) -> (Option<u16>, Option<u16>) {
        (self.content.http_port, self.content.peer_port)
    }

    /// Keeps the ports of this start.
    pub fn keep_ports(&mut self, http: u16, peer: u16) -> Result<(), IdentityError> {
        self.change(|content| {
            content.http_port = Some(http);
            content.peer_port = Some(peer);
        })
    }

    /// The last address of this node.
    pub fn advertised(&self) -> Option<&str> {
        self.content.advertised.as_deref()
    }

    /// Keeps the address of this node.
    pub fn keep_advertised(&mut self, host: String) -> Result<(), IdentityError> {
        self.change(|content| content.advertised = Some(host))
    }

    /// A cluster that this node was founding when it stopped.
    pub fn founding(&self) -> Option<Uuid> {
        self.content.founding
    }

    /// Notes a founding before a registry hears of it, or forgets it.
    pub fn set_founding(&mut self, founding: Option<Uuid>) -> Result<(), IdentityError> {
        self.change(|content| content.founding = founding)
    }

    /// The node that this one wants to found the cluster.
    pub fn supports(&self) -> Option<Uuid> {
        self.content.supports
    }

    /// Supports a node as the founder. That is on the disk before others hear of it.
    pub fn set_supports(&mut self, founder: Uuid) -> Result<(), IdentityError> {
        self.change(|content| content.supports = Some(founder))
    }

    /// Becomes a new node over the same data, in the cluster that replaces its old one after a recovery. It forgets its
    /// peers, because they belong to the old cluster.
    pub fn begin_anew(&mut self, id: Uuid) -> Result<(), IdentityError> {
        self.change(|content| {
            content.id = id;
            content.founding = None;
            content.supports = None;
            content.left = false;
            content.has_ring = false;
            content.peers.clear();
        })
    }

    /// Whether it has to join a cluster, because its former data belonged to one.
    pub fn joins(&self) -> bool {
        self.content.joins
    }

    /// Whether the data comes from `muster restore --isolated`.
    pub fn is_isolated(&self) -> bool {
        self.content.is_isolated
    }

    /// Notes that this node must ignore its registries and seeds.
    pub fn set_isolated(&mut self) -> Result<(), IdentityError> {
        self.change(|content| content.is_isolated = true)
    }

    /// The restore with which this node has bootstrapped its cluster, if any.
    pub fn restored_from(&self) -> Option<RestoreId> {
        self.content.restored_from
    }

    /// Notes that the data of a backup has become this node's data.
    pub fn set_restored(&mut self, restore: RestoreId) -> Result<(), IdentityError> {
        self.change(|content| (content.restored_from, content.has_ring) = (Some(restore), restore.has_ring))
    }

    /// Whether this node has never been ready.
    pub fn is_new(&self) -> bool {
        self.content.is_new
    }

    /// Notes that this node has been ready.
    pub fn set_was_ready(&mut self) -> Result<(), IdentityError> {
        self.change(|content| content.is_new = false)
    }

    /// Whether other nodes may rely on this node's records of the ring.
    pub fn has_ring(&self) -> bool {
        self.content.has_ring
    }

    /// Notes whether the data dir must have the files of the ring.
    pub fn set_has_ring(&mut self, has_ring: bool) -> Result<(), IdentityError> {
        self.change(|content| content.has_ring = has_ring)
    }

    /// Whether this node was removed from its cluster.
    pub fn has_left(&self) -> bool {
        self.content.left
    }

    /// Notes that this node was removed from its cluster.
    pub fn set_left(&mut self) -> Result<(), IdentityError> {
        self.change(|content| content.left = true)
    }

    /// The addresses of members that were alive lately.
    pub fn peers(&self) -> &[String] {
        &self.content.peers
    }

    /// Keeps the addresses of live members, for a start without a registry.
    pub fn keep_peers(&mut self, peers: Vec<String>) -> Result<(), IdentityError> {
        self.change(|content| content.peers = peers)
    }

    /// The change is on the disk when this returns.
    fn change(&mut self, change: impl FnOnce(&mut Content)) -> Result<(), IdentityError> {
        let before = self.content.clone();
        change(&mut self.content);
        if self.content == before {
            return Ok(());
        }
        self.save().inspect_err(|_| self.content = before)
    }

    fn save(&self) -> Result<(), IdentityError> {
        json_file::replace(&self.path, &self.content)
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
        first.keep_ports(1, 2).unwrap();
        first.keep_advertised("10.0.0.1".into()).unwrap();
        first.set_founding(Some(cluster)).unwrap();
        first.keep_peers(vec!["10.0.0.2:8051".into()]).unwrap();
        let again = Identity::open(dir.path(), false).unwrap();
        assert_eq!(again.content, first.content);
        assert_eq!((again.ports(), again.founding(), again.has_left()), ((Some(1), Some(2)), Some(cluster), false));
    }

    #[test]
    fn who_begins_anew_keeps_its_ports_and_its_clusters_name_and_remembers_nobody() {
        let dir = tempfile::tempdir().unwrap();
        let mut first = Identity::open(dir.path(), false).unwrap();
        first.keep_cluster("muster").unwrap();
        first.keep_ports(1, 2).unwrap();
        first.keep_peers(vec!["10.0.0.2:8051".into()]).unwrap();
        first.set_left().unwrap();
        let id = Uuid::new_v4();
        first.begin_anew(id).unwrap();
        let again = Identity::open(dir.path(), true).unwrap();
        assert_eq!((again.id(), again.ports(), again.cluster()), (id, (Some(1), Some(2)), Some("muster")));
        assert!(again.peers().is_empty() && !again.has_left());
    }

    #[test]
    fn peers_that_are_no_addresses_are_left_out() {
        let dir = tempfile::tempdir().unwrap();
        let mut first = Identity::open(dir.path(), false).unwrap();
        let mixed = ["10.0.0.2:8051", "garbage", "", "10.0.0.3", "10.0.0.4:0", "[::1]:8051", "n:99999"];
        first.keep_peers(mixed.map(str::to_owned).to_vec()).unwrap();
        assert_eq!(Identity::open(dir.path(), true).unwrap().peers(), ["10.0.0.2:8051", "[::1]:8051"]);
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
    fn damage_and_newer_formats_are_refused_and_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE);
        for (text, why) in [("{", "damaged"), ("{\"version\":2}", "format 2"), ("{\"version\":1}", "damaged")] {
            std::fs::write(&path, text).unwrap();
            let error = Identity::open(dir.path(), false).unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
            assert_eq!(std::fs::read_to_string(&path).unwrap(), text);
        }
    }
}
