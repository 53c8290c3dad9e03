//! The cluster version: the newest rules for the log that all nodes know.
//!
//! ```text
//! n1 3.4   n2 3.3   n3 3.3     version 0: all nodes write the entries of 3.3, and n1 can go back
//! n1 3.4   n2 3.4   n3 3.4     the leader proposes RaiseVersion(1)
//! ```
//!
//! - The version is replicated, and never falls.
//! - A node uses the entries and calls of a version only after it has applied that version.
//! - From then on, older releases refuse its data dir and its snapshots, and the leader admits none of their nodes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A version of the rules. Releases up to 3.3 have the default.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClusterVersion(pub u16);

impl ClusterVersion {
    /// Release 3.4: writes carry their author, sessions have an owner, and a skip of revisions names its target.
    pub const V3_4: Self = Self(1);
    /// The newest version that this release knows.
    pub const NEWEST: Self = Self::V3_4;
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
