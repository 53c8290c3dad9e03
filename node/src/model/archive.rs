//! What the replicated configuration records about the archive.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::settings;

/// The name of a timeline, which is one unbroken run of a cluster's log in an archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TimelineId {
    /// Counts the timelines of an archive, from 1.
    pub number: u32,
    /// The cluster that writes the timeline.
    pub cluster: Uuid,
    /// A random number, because a cluster whose disks were rolled back may use a number again.
    pub nonce: u32,
}

/// Where the leader uploads the log, and roughly how far it has got.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ArchiveCursor {
    pub(crate) timeline: TimelineId,
    /// Rises each time that a leader starts uploading, by a random amount, so that copies of a cluster use different
    /// epochs.
    pub(crate) epoch: u64,
    /// The log is archived at least up to this entry. Every node keeps its log from here on, in case it becomes leader.
    pub(crate) index: u64,
}

/// How far a timeline had got when it was read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TimelinePosition {
    pub(crate) timeline: TimelineId,
    /// The epoch and the serial number of its newest manifest.
    pub(crate) manifest: (u64, u64),
    /// Its last entry, or 0 if the timeline could not be read.
    pub(crate) index: u64,
}

/// What a restored or recovered cluster knows about the cluster that has written to its archive before.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Succession {
    pub(crate) state: SuccessionState,
    pub(crate) seen: Vec<TimelinePosition>,
    /// Whether the archive had already been silent for long enough when `seen` was read.
    pub(crate) was_silent: bool,
    /// The archive that this cluster has been watching, once it runs.
    pub(crate) location: Option<String>,
    /// The timeline and the epoch that were restored.
    pub(crate) source: Option<(TimelineId, u64)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SuccessionState {
    /// The old cluster has been silent so far.
    Waiting,
    /// The old cluster has written to the archive since, so this cluster is probably a copy.
    Refused,
    /// An operator has run `muster archive resume`.
    Permitted,
}

/// Records that a majority of the voters has proven a replica's data wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Divergence {
    pub(crate) node: Uuid,
    /// When a comparison last confirmed the replica, in seconds since 1970, or 0 if none has.
    pub(crate) last_confirmed: u64,
    /// The last entry that the replica had applied when it learned of the proof.
    pub(crate) index: u64,
}

impl TimelineId {
    /// Whether `name` is the number or the full name of this timeline.
    pub(crate) fn is_named(self, name: &str) -> bool {
        name.parse() == Ok(self.number) || name == self.to_string()
    }

    pub(crate) fn parse(name: &str) -> Option<Self> {
        let (number, rest) = name.split_once('-')?;
        let (cluster, nonce) = rest.rsplit_once('-')?;
        Some(Self {
            number: number.parse().ok()?,
            cluster: cluster.parse().ok()?,
            nonce: u32::from_str_radix(nonce, 16).ok()?,
        })
    }
}

impl fmt::Display for TimelineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:04}-{}-{:08x}", self.number, self.cluster, self.nonce)
    }
}

impl ArchiveCursor {
    pub(crate) fn from_configuration(configuration: &BTreeMap<String, String>) -> Option<Self> {
        serde_json::from_str(configuration.get(settings::ARCHIVE_CURSOR)?).ok()
    }
}

impl Succession {
    pub(crate) fn from_configuration(configuration: &BTreeMap<String, String>) -> Option<Self> {
        serde_json::from_str(configuration.get(settings::ARCHIVE_SUCCESSION)?).ok()
    }
}

impl Divergence {
    pub(crate) fn all_from_configuration(configuration: &BTreeMap<String, String>) -> Vec<Self> {
        let records = configuration.iter().filter(|(name, _)| name.starts_with(settings::DIVERGED));
        records.filter_map(|(_, value)| serde_json::from_str(value).ok()).collect()
    }
}
