//! What the replicated configuration records about the archive.

use std::fmt;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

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
pub struct ArchiveCursor {
    /// The timeline that receives the uploads.
    pub timeline: TimelineId,
    /// Rises each time that a leader starts uploading, by a random amount, so that copies of a cluster use different
    /// epochs.
    pub epoch: u64,
    /// The log is archived at least up to this entry. Every node keeps its log from here on, in case it becomes leader.
    pub index: u64,
}

/// How far a timeline had got when it was read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimelinePosition {
    /// The timeline that was read.
    pub timeline: TimelineId,
    /// The epoch and the serial number of its newest manifest.
    pub manifest: (u64, u64),
    /// Its last entry, or 0 if the timeline could not be read.
    pub index: u64,
}

/// What a restored or recovered cluster knows about the cluster that has written to its archive before.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Succession {
    /// Whether this cluster may write to the archive.
    pub state: SuccessionState,
    /// The archive's timelines at the time of the restore.
    pub seen: Vec<TimelinePosition>,
    /// Whether the archive had already been silent for long enough when `seen` was read.
    pub was_silent: bool,
    /// The archive that this cluster has been watching, once it runs.
    pub location: Option<String>,
    /// The timeline and the epoch that were restored.
    pub source: Option<(TimelineId, u64)>,
}

/// Whether a restored cluster may write to the archive of its predecessor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SuccessionState {
    /// The old cluster has been silent so far.
    Waiting,
    /// The old cluster has written to the archive since, so this cluster is probably a copy.
    Refused,
    /// The cluster may write. This is recorded only if an operator has run `muster archive resume`.
    Permitted,
}

/// Records that a majority of the voters has proven a replica's data wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Divergence {
    /// The replica.
    pub node: Uuid,
    /// When a comparison last confirmed the replica, in seconds since 1970, or 0 if none has.
    pub last_confirmed: u64,
    /// The last entry that the replica had applied when it learned of the proof.
    pub index: u64,
}

impl TimelineId {
    /// Whether `name` is the number or the full name of this timeline.
    pub fn is_named(self, name: &str) -> bool {
        name.parse() == Ok(self.number) || name == self.to_string()
    }

    /// Parses the full name of a timeline.
    pub fn parse(name: &str) -> Option<Self> {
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
