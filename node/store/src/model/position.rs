//! A position in the log.

use serde::{Deserialize, Serialize};

/// Term and index of an entry, in the order in which logs are compared.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Position {
    /// The Raft term in which the entry was proposed.
    pub term: u64,
    /// The entry's index, starting at 0.
    pub index: u64,
}
