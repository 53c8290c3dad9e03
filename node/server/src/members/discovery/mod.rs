//! Discovers other nodes through registries, and decides whether this node bootstraps or joins the cluster.
//!
//! ```text
//!  one task per registry: register, renew, back off                     (agent)
//!        |  the latest response of each registry
//!        v
//!  merge_registry_responses(): a cluster, a conflict, or none yet       (status, no I/O)
//!        |
//!        v
//!  advise(): record the bootstrap, join, or wait                        (decision)
//! ```
//!
//! A registry only gives hints. It never decides who votes or what is committed, and a node that belongs to a cluster
//! keeps running without any registry.

mod agent;
mod decision;
mod schedule;
mod status;

pub(crate) use agent::{Discovery, DiscoveryState};
pub(crate) use decision::{Advice, BootstrapRefusal};
pub(crate) use status::ClusterStatus;

#[cfg(test)]
mod tests;
