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
    /// Rises each time that a leader starts uploading.
    pub(crate) epoch: u64,
    /// The log is archived at least up to this entry. Every node keeps its log from here on, in case it becomes leader.
    pub(crate) index: u64,
}

impl TimelineId {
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
