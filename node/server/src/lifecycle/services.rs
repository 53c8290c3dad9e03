//! The boundary between the node and its client port.

use std::net::IpAddr;
use std::sync::Arc;

use tokio::sync::watch;

use crate::admin::handover::Handover;
use crate::admin::inspector::Inspector;
use crate::admin::{Admin, Reporter};
use crate::maintenance::healer::Healer;
use crate::service::backup::Backups;
use crate::service::identity::NodeIdentity;
use crate::service::kv::Keyspace;
use crate::service::ring::Ring;

/// Everything that a handler of the client port can ask. None of it gives access to replication or to the storage.
#[derive(Debug, Clone)]
pub struct Services {
    /// The ids of this node and its cluster.
    pub identity: Arc<NodeIdentity>,
    /// Reads and writes `/kv`.
    pub keyspace: Arc<Keyspace>,
    /// Reads and writes the ring.
    pub ring: Arc<Ring>,
    /// Makes backups.
    pub backups: Arc<Backups>,
    /// Reports the status, the readiness and the metrics.
    pub reporter: Arc<Reporter>,
    /// Changes the cluster.
    pub admin: Arc<Admin>,
    /// Decides whether a node is safe to stop.
    pub handover: Arc<Handover>,
    /// Checks the data of all nodes on request.
    pub healer: Arc<Healer>,
    /// Asks the other nodes for their status.
    pub inspector: Arc<Inspector>,
    /// This node's address outside of its NAT, if it has found one.
    pub external_host: watch::Receiver<Option<IpAddr>>,
}
