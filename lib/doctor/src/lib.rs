//! Diagnoses problems in a cluster. This crate does no I/O and reads no clock.
//!
//! ```text
//! `muster doctor` asks over the client ports ─┬─> Evidence ──diagnose──> findings
//! a node asks its peers, for the dashboard ───┘
//! ```

mod findings;
pub mod views;
pub mod words;

use std::collections::BTreeSet;

pub use findings::diagnose;
use uuid::Uuid;
use views::{NodeView, RegistryView};

/// The responses of all nodes and registries.
#[derive(Debug, Default)]
pub struct Evidence {
    /// The name of the cluster.
    pub cluster: String,
    /// One view for each node that was asked.
    pub nodes: Vec<NodeView>,
    /// One view for each registry that was asked.
    pub registries: Vec<RegistryView>,
    /// The members that did not respond when another node queried them. They count as down, even though gossip may list
    /// them as alive for a few more seconds.
    pub unresponsive_peers: BTreeSet<Uuid>,
}
