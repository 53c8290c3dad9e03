//! Implements openraft's storage traits on top of [`muster_store::storage`].

mod lease_ends;
pub(super) mod log_store;
pub(super) mod state_machine;
mod stubs;
#[cfg(test)]
mod suite;

use crate::raft::types::TypeConfig;

/// A snapshot's metadata and data.
pub(crate) type Snapshot = openraft::type_config::alias::SnapshotOf<TypeConfig, state_machine::SnapshotData>;

/// A handle to this node's openraft instance.
pub(crate) type Raft = openraft::Raft<TypeConfig, state_machine::StateMachine>;
