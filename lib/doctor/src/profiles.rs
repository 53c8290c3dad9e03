//! Finds the users whom the second step of a rotation of the secret would cut off.

use std::collections::{BTreeMap, BTreeSet};

use muster_api::cluster::{ProfileUse, Status};

/// What the nodes know about profiles from before a rotation.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct OldProfiles<'a> {
    /// The users who have an open connection with an old profile.
    pub connected: BTreeSet<&'a str>,
    /// The other users whose latest connection to any node had an old profile.
    pub last_seen: BTreeSet<&'a str>,
    /// The nodes that cannot tell, because they have started since the first step, or run an earlier release.
    pub unsure_nodes: Vec<&'a str>,
}

impl<'a> OldProfiles<'a> {
    /// Combines the reports of the nodes, which must be between the first two steps of a rotation.
    pub fn from_statuses(statuses: impl IntoIterator<Item = &'a Status>) -> Self {
        let mut this = Self::default();
        let mut latest = BTreeMap::<&str, &ProfileUse>::new();
        for status in statuses {
            let report = status.security.profiles.as_ref();
            if report.is_none_or(|report| !report.complete) {
                this.unsure_nodes.push(&status.name);
            }
            for used in report.iter().flat_map(|report| &report.uses) {
                if used.old && used.open > 0 {
                    this.connected.insert(&used.user);
                }
                let known = latest.entry(&used.user).or_insert(used);
                if (used.latest_age_ms, !used.old) < (known.latest_age_ms, !known.old) {
                    *known = used;
                }
            }
        }
        let is_last_seen = |used: &&ProfileUse| used.old && !this.connected.contains(&*used.user);
        this.last_seen = latest.into_values().filter(is_last_seen).map(|used| &*used.user).collect();
        this
    }
}
