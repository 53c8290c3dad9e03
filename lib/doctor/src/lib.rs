//! Finds out what is wrong with a cluster. This crate uses no network and no clock.
//!
//! ```text
//! `muster doctor` asks over the client ports ─┬─> Evidence ──diagnose──> findings
//! a node asks its peers, for the dashboard ───┘
//! ```

mod findings;
pub mod views;
pub mod words;

pub use findings::diagnose;
use views::{NodeView, RegistryView};

/// The answers of all nodes and registries.
#[derive(Debug)]
pub struct Evidence {
    /// The name of the cluster.
    pub cluster: String,
    /// One view for each node that was asked.
    pub nodes: Vec<NodeView>,
    /// One view for each registry that was asked.
    pub registries: Vec<RegistryView>,
}
