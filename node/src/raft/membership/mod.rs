//! Which nodes replicate and vote: the `rules` decide, and the `controller` carries them out on the
//! leader. The `census` says whether the cluster can do without a node.

use std::collections::BTreeMap;
use std::sync::Arc;

pub(crate) mod census;
pub(super) mod controller;
mod probation;
pub(super) mod rules;
#[cfg(test)]
mod tests;

/// The replicated configuration, by name.
pub(crate) type Configuration = Arc<BTreeMap<String, String>>;
