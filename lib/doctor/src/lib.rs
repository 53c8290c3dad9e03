//! Diagnoses problems in a cluster. This crate does no I/O and reads no clock.
//!
//! ```text
//! `muster doctor` asks over the client ports ─┬─> Evidence ──diagnose──> findings
//! a node asks its peers, for the dashboard ───┘
//! ```
//!
//! - A node that has responded to any request is never called down.
//! - A silent node is down only if the other nodes miss it too. Otherwise it could not be checked.
//! - The state of the cluster comes from the leader, or else from a node that follows it.

mod findings;
mod profiles;
pub mod views;
pub mod words;

use std::collections::BTreeSet;

pub use findings::{diagnose, diagnose_node, examine};
pub use profiles::OldProfiles;
use uuid::Uuid;
use views::{NodeView, RegistryView};

/// What to do about a fenced node.
pub const FENCED_ADVICE: &str = "To join the successor, save any writes that only the old cluster has with `muster backup \
    --stale`, stop the node, and run `muster-node rejoin`. If the takeover was a mistake, stop the successor, and run \
    `muster-node unfence` on each stopped old node. See docs/operations/losing-a-site.md.";

/// What to do about ring slots of which the survivor of a recovery had no copy. The nodes print it too.
pub const AWAITED_DISKS_ADVICE: &str = "If you have these disks, save any writes to /kv that only they have. Then run \
    `muster-node rejoin --even-if-no-quorum` on each, and start its node. If a disk is permanently lost, save the ring from \
    a backup or the archive. Then `muster cluster retire NODE --abandon-data` gives up the keys that only such disks have. \
    See docs/operations/losing-a-site.md.";

/// The advice for a node that has returned without its disk, and bootstrapped a second cluster. The nodes print it too.
pub const LOST_DISK_ADVICE: &str = "If its data directory is only not mounted, stop the node, mount it, and start the \
    node. To join the older cluster without that disk, save any new writes with `muster backup --stale`, stop the node, \
    run `muster-node rejoin --data-dir DIR`, and start it with --join. To start over instead, stop the older cluster's nodes and run \
    `muster-node unfence --data-dir DIR`, or use an empty directory and another --cluster. See docs/operations/identity.md.";

/// The procedure for a cluster in which too many nodes have rolled-back or diverged disks. The nodes print it too.
pub const RESTORED_DISKS_ADVICE: &str = "Bring back the current disks if you have them. Otherwise: (1) Stop the \
    clients and all nodes. (2) Run `muster-node recover --data-dir DIR` on each node, and choose the node whose log \
    ends with the highest term, then the highest entry. Pass over nodes whose log it marks as \
    diverged. The cluster will lack the /kv writes that only other disks \
    have. (3) Run it there again with `--replace --confirm CLUSTER_ID`, and start that node. (4) Run `muster-node rejoin \
    --data-dir DIR --even-if-no-quorum` on each other node, and start it. (5) Start the clients once `muster status \
    ring` lists each node only once; until then, reads of the ring can fail or miss keys. See \
    docs/operations/machine-snapshots.md";

/// The advice for nodes that advertise the same address. The nodes print it too.
pub const SHARED_ADDRESS_ADVICE: &str = "Give each node the address of its machine with --advertise. A node cannot find \
    that address behind a port forwarder such as rootless Podman's.";

/// The responses of all nodes and registries.
#[derive(Debug, Default)]
pub struct Evidence {
    /// The name of the cluster.
    pub cluster: String,
    /// One view for each node that was asked.
    pub nodes: Vec<NodeView>,
    /// One view for each registry that was asked.
    pub registries: Vec<RegistryView>,
    /// The members that did not respond when another node queried them. If they also miss their heartbeats, they count as
    /// down, even though gossip may list them as alive for a few more seconds.
    pub unresponsive_peers: BTreeSet<Uuid>,
    /// The members that did not respond at their client addresses, but whose status another node has fetched.
    pub relayed: BTreeSet<Uuid>,
}

impl Evidence {
    /// Returns whether the cluster has used the ring. Otherwise, findings do not mention it.
    fn has_ring(&self) -> bool {
        let has_files = |node: &NodeView| node.status.as_ref().is_ok_and(|status| status.disk.ring_bytes > 0);
        self.nodes.iter().any(|node| node.ring.is_some() || has_files(node))
    }
}
