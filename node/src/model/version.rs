//! The cluster version, which selects the newest log format and rules that all nodes support.
//!
//! ```text
//! version 0   a new cluster, or data directories of release 3.3
//! version 1   the rules of release 3.4; the first write of this release raises the version
//! version 2   release 3.6: values of the ring can expire, and contexts can name single versions
//! version 3   release 3.7: data directories and snapshots store large values in a value log
//! version 4   release 3.8: the log records wall-clock times, and backups can include the ring
//! version 5   release 4.0: the setting `min_voters`, and peers that report their health
//! ```
//!
//! - The version is replicated, and never decreases.
//! - Each node publishes the newest version that it supports. The leader raises the version once all nodes support it.
//! - While any node runs with `--hold-version`, the leader stops at [`ClusterVersion::PREVIOUS`] until an operator
//!   finalizes the upgrade.
//! - Writes that need a version appear in the log only after the command that raises the version.
//! - From then on, older releases refuse to open the data directories.
//! - A node refuses every peer that does not support [`ClusterVersion::OLDEST`].

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A cluster version. Releases up to 3.3 support only the default, 0.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClusterVersion(pub u16);

impl ClusterVersion {
    /// Release 3.4: writes carry their author, sessions have an owner, and a skip of revisions names its target.
    pub const V3_4: Self = Self(1);
    /// Release 3.6: values of the ring can expire, contexts can name single versions, and nodes answer health probes.
    pub const V3_6: Self = Self(2);
    /// Release 3.7: data directories and snapshots store large values in a value log.
    pub const V3_7: Self = Self(3);
    /// Release 3.8: the log records wall-clock times, and backups can include the ring.
    pub const V3_8: Self = Self(4);
    /// Release 4.0: the setting `min_voters`, and peers that report their health.
    pub const V4_0: Self = Self(5);
    /// The version that every peer must support. This release cannot write entries for an older version.
    pub const OLDEST: Self = Self::V3_4;
    /// The newest version that this release supports.
    pub const NEWEST: Self = Self::V4_0;
    /// The newest version that the previous release supports. `--hold-version` keeps the cluster at this version.
    pub const PREVIOUS: Self = Self::V3_8;
    /// The name of the version in the replicated configuration.
    pub const SETTING: &str = "version";

    /// Returns the version in a replicated configuration.
    pub fn of(configuration: &BTreeMap<String, String>) -> Self {
        configuration.get(Self::SETTING).and_then(|text| Self::parse(text.as_bytes())).unwrap_or_default()
    }

    /// Parses the value of [`Self::SETTING`].
    pub fn parse(value: &[u8]) -> Option<Self> {
        str::from_utf8(value).ok()?.parse().ok().map(Self)
    }
}
