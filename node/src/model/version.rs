//! The cluster version: the newest rules for the log that all nodes know.
//!
//! ```text
//! version 0   a new cluster, or data dirs of release 3.3
//! version 1   the rules of release 3.4; the first write of this release raises the version
//! version 2   release 3.6: values of the ring can expire, and contexts can name single versions
//! version 3   release 3.7: data dirs and snapshots have large values in a value log
//! version 4   release 3.8: the log has times of day, and nodes send the ring to backups
//! version 5   release 4.0: the setting `min_voters`, and peers that report their health
//! ```
//!
//! - The version is replicated, and never falls.
//! - Each node publishes the newest version that it knows. The leader raises the version once all nodes know it.
//! - While a node has `--hold-version`, the leader stops at [`ClusterVersion::PREVIOUS`], and an operator finalizes the upgrade.
//! - The log has the writes of a version only after the command that raises it.
//! - From then on, older releases refuse the data dirs.
//! - A node refuses every peer that does not know [`ClusterVersion::OLDEST`].

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A version of the rules. Releases up to 3.3 have the default.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClusterVersion(pub u16);

impl ClusterVersion {
    /// Release 3.4: writes carry their author, sessions have an owner, and a skip of revisions names its target.
    pub const V3_4: Self = Self(1);
    /// Release 3.6: values of the ring can expire, contexts can name single versions, and nodes answer health probes.
    pub const V3_6: Self = Self(2);
    /// Release 3.7: data dirs and snapshots have large values in a value log.
    pub const V3_7: Self = Self(3);
    /// Release 3.8: the log has times of day, and nodes send the ring to backups.
    pub const V3_8: Self = Self(4);
    /// Release 4.0: the setting `min_voters`, and peers that report their health.
    pub const V4_0: Self = Self(5);
    /// The version that every peer must know. This release cannot write the entries of an older one.
    pub const OLDEST: Self = Self::V3_4;
    /// The newest version that this release knows.
    pub const NEWEST: Self = Self::V4_0;
    /// The newest version that the previous release knows. `--hold-version` keeps the cluster there.
    pub const PREVIOUS: Self = Self::V3_8;
    /// The name of the version in the replicated configuration.
    pub const SETTING: &str = "version";

    /// The version in a replicated configuration.
    pub fn of(configuration: &BTreeMap<String, String>) -> Self {
        configuration.get(Self::SETTING).and_then(|text| Self::parse(text.as_bytes())).unwrap_or_default()
    }

    /// Parses the value of [`Self::SETTING`].
    pub fn parse(value: &[u8]) -> Option<Self> {
        str::from_utf8(value).ok()?.parse().ok().map(Self)
    }
}
