//! Which nodes replicate and vote: the `rules` decide, and the `controller` carries them out on the leader.

use std::collections::BTreeMap;
use std::sync::Arc;

pub(super) mod controller;
mod probation;
pub(super) mod rules;
#[cfg(test)]
mod tests;

/// The replicated configuration, by name.
pub(crate) type Configuration = Arc<BTreeMap<String, String>>;
