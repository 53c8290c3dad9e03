//! Finds out what is wrong with a cluster. This crate uses no network and no clock.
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

/// The answers of all nodes and registries.
#[derive(Debug, Default)]
pub struct Evidence {
    /// The name of the cluster.
    pub cluster: String,
    /// One view for each node that was asked.
    pub nodes: Vec<NodeView>,
    /// One view for each registry that was asked.
    pub registries: Vec<RegistryView>,
    /// The members that have not answered another node. Gossip needs seconds to notice that they hang.
    pub silent_peers: BTreeSet<Uuid>,
}
