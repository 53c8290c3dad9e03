//! The features that are on in a run. Each seed draws its own, because the worst faults are where two features meet.

use std::hash::{DefaultHasher, Hash, Hasher};

use muster_cluster::keyring::Keyring;

use crate::cluster::Cluster;

/// The sizes of the clusters. One and two nodes are rarer, because fewer faults apply to them.
const NODE_COUNTS: [usize; 8] = [1, 2, 3, 3, 3, 4, 5, 5];
const PEER_KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=\n";

/// The size and the features of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Configuration {
    /// The number of nodes that may vote.
    pub nodes: usize,
    /// The number of read replicas, which run on further machines.
    pub replicas: usize,
    /// Whether clients use the ring.
    pub ring: bool,
    /// Whether the nodes upload to an unreliable archive, which is then checked too.
    pub archive: bool,
    /// Whether peer traffic is encrypted. The simulated client port has no TLS, so the secret does not affect clients.
    pub peer_keys: bool,
    /// Whether the nodes run the next release, which only the simulation knows, with `--hold-version`.
    pub held_version: bool,
    /// Whether a rule keeps the last versions of all keys. A held version does not allow that.
    pub kept_versions: bool,
}

/// Gives all nodes a secret from their next start on.
pub(crate) fn add_secret(cluster: &mut Cluster) {
    let path = cluster.directory().join("secret");
    std::fs::write(&path, PEER_KEY).expect("the key is written");
    cluster.more_flags.push(format!("--secret={}", path.display()));
}

impl Configuration {
    /// Draws the configuration of a seed. Each feature is drawn by itself, so a new one changes none of the others.
    pub fn draw(seed: u64) -> Self {
        let draw = |feature: &str, choices: usize| {
            let mut hasher = DefaultHasher::new();
            (seed, feature).hash(&mut hasher);
            hasher.finish() as usize % choices
        };
        let nodes = NODE_COUNTS[draw("nodes", NODE_COUNTS.len())];
        let held_version = draw("held version", 3) == 0;
        Self {
            nodes,
            // Larger runs would be slow.
            replicas: if nodes <= 3 { [0, 1, 2][draw("replicas", 3)] } else { 0 },
            ring: draw("ring", 4) > 0,
            archive: draw("archive", 2) == 0,
            peer_keys: draw("peer keys", 2) == 0,
            held_version,
            kept_versions: !held_version && draw("kept versions", 3) > 0,
        }
    }

    /// Returns the configuration of this many nodes with ring data, and without other features.
    pub fn plain(nodes: usize) -> Self {
        Self {
            nodes,
            replicas: 0,
            ring: true,
            archive: false,
            peer_keys: false,
            held_version: false,
            kept_versions: false,
        }
    }

    /// Returns the peer keys, of which there may be none.
    pub(crate) fn keys(self) -> Keyring {
        if self.peer_keys { Keyring::parse(PEER_KEY).expect("a valid key") } else { Keyring::default() }
    }

    /// Creates the machines, without starting them. The archive's checker adds its own flags.
    pub(crate) fn create_cluster(self, seed: u64) -> Cluster {
        let mut cluster = Cluster::new(seed, self.nodes + self.replicas);
        cluster.replicas = self.replicas;
        if self.peer_keys {
            add_secret(&mut cluster);
        }
        if self.held_version {
            cluster.more_flags.push("--hold-version".to_owned());
            (0..self.nodes + self.replicas).for_each(|node| cluster.sim.install_release(node, true));
        }
        cluster
    }

    /// Checks that the features have taken effect.
    pub(crate) fn check(self, cluster: &Cluster) -> Result<(), String> {
        let status = cluster.inspect_parts(0, |parts| parts.status()).ok_or("n0 is not running")?;
        let has_keys = cluster.inspect_parts(0, |parts| !parts.gossip.keys().has_no_keys());
        let found = Self {
            nodes: status.voters.len(),
            replicas: status.learners.len(),
            ring: cluster.layouts.latest().is_some(),
            archive: status.archive.is_some(),
            peer_keys: has_keys == Some(true),
            held_version: status.holds_upgrade,
            // `kept::check_against_record` fails without the rule.
            kept_versions: self.kept_versions,
        };
        if found == self { Ok(()) } else { Err(format!("the cluster runs as {found:?}")) }
    }
}
