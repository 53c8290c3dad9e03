//! The cluster version, which selects the newest log format and rules that all nodes support.
//!
//! ```text
//! version 0   a new cluster, until its first write
//! version 1-3 releases 3.4 to 3.7, whose entries may still be in the log
//! version 4   release 3.8: the log records wall-clock times, and backups can include the ring
//! version 5   releases 4.0 and 4.1: the setting `min_voters`, and peers that report their health
//! version 6   release 4.2: read replicas, authors, rebuilds that keep their ring slots, peers that compare logs, and
//!             rows of less than 2 KiB in the value log
//! version 7   release 4.3: run ids in the log, increments, reports of the ring's progress, and tokens for its writes
//! ```
//!
//! - The version is replicated, and never decreases.
//! - Each node publishes the newest version that it supports. The leader raises the version once all nodes support it.
//! - While any node runs with `--hold-version`, the leader stops at [`ClusterVersion::PREVIOUS`] until an operator
//!   finalizes the upgrade.
//! - Writes that need a version appear in the log only after the command that raises the version.
//! - From then on, older releases refuse to open the data directories.
//! - A node refuses every peer that does not support [`ClusterVersion::OLDEST`], and every data directory whose
//!   cluster has not reached it.
//! - The rules of older versions remain, because a new node replays the log from version 0, and so does a restore.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A cluster version.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClusterVersion(pub u16);

impl ClusterVersion {
    /// Release 3.7: data directories and snapshots store large values in a value log.
    pub const V3_7: Self = Self(3);
    /// Release 3.8: the log records wall-clock times, and backups can include the ring.
    pub const V3_8: Self = Self(4);
    /// Release 4.0: the setting `min_voters`, and peers that report their health.
    pub const V4_0: Self = Self(5);
    /// Release 4.2: read replicas, authors, rebuilds that keep their ring slots, peers that compare logs, and rows of
    /// less than 2 KiB in the value log.
    pub const V4_2: Self = Self(6);
    /// Release 4.3: run ids in the log, increments, reports of the ring's progress, and tokens for its writes.
    pub const V4_3: Self = Self(7);
    /// The version that every peer must support, and that every member's data directory must have reached.
    pub const OLDEST: Self = Self::V4_2;
    /// The newest version that this release supports.
    pub const NEWEST: Self = Self::V4_3;
    /// The version before [`Self::NEWEST`]. `--hold-version` keeps the cluster at this version.
    pub const PREVIOUS: Self = Self::V4_2;
    /// The name of the version in the replicated configuration.
    pub const SETTING: &str = "version";

    /// Returns the version in a replicated configuration.
    pub fn from_configuration(configuration: &BTreeMap<String, String>) -> Self {
        configuration.get(Self::SETTING).and_then(|text| Self::parse(text.as_bytes())).unwrap_or_default()
    }

    /// Parses the value of [`Self::SETTING`].
    pub fn parse(value: &[u8]) -> Option<Self> {
        str::from_utf8(value).ok()?.parse().ok().map(Self)
    }
}
