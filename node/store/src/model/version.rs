//! The cluster version, which selects the newest log format and rules that all nodes support.
//!
//! ```text
//! version 8   release 5.0
//! version 9   release 6.0: kept versions, messages, the role `operator`
//! ```
//!
//! - A cluster is at [`ClusterVersion::FIRST`] from its first log entry on, whether it is new or restored. Only
//!   restored data that [needs a later version](super::backup::Item::required_version) starts at that version.
//! - The version is replicated, and never decreases.
//! - Each node publishes the newest version that it supports. The leader raises the version once all nodes support it.
//! - While any node runs with `--hold-version`, only an operator can raise the version, by finalizing the upgrade.
//! - Writes that need a version appear in the log only after the command that raises the version.
//!   Until then, the previous release can read every log entry and file.
//! - Once the version has risen, a release without that version refuses to open the data directories.
//!
//! `CONTRIBUTING.md` explains which changes need a new version.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A cluster version.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClusterVersion(pub u16);

impl ClusterVersion {
    /// The version of a cluster whose version has never been raised.
    pub const FIRST: Self = Self(8);
    /// The version of release 6.0.
    pub const V9: Self = Self(9);
    /// The name of the version in the replicated configuration.
    pub(crate) const SETTING: &str = "version";

    /// Returns the newest version that this release supports.
    pub fn newest() -> Self {
        let newest = Self::V9;
        #[cfg(simulated)]
        if muster_cluster::world::runs_next_release() {
            return Self(newest.0 + 1);
        }
        newest
    }

    /// Returns the version in a replicated configuration.
    pub fn from_configuration(configuration: &BTreeMap<String, String>) -> Self {
        Self::from_setting(configuration.get(Self::SETTING).map(String::as_bytes))
    }

    /// Returns the version of a cluster in which [`Self::SETTING`] has this value.
    pub(crate) fn from_setting(value: Option<&[u8]>) -> Self {
        value.and_then(|value| str::from_utf8(value).ok()?.parse().ok()).map_or(Self::FIRST, Self)
    }
}
