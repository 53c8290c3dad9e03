//! The file `ring/member.json`, which identifies the ring member that the stored records belong to.
//!
//! A tombstone is removed only once every node that may have older data has received it. So every member records the
//! horizon in this file before the leader commits it. Files that are behind the horizon, or whose member was forgotten
//! after 30 days, may have missed a delete. They are quarantined instead of handed off.

use std::io;
use std::path::Path;

use muster_ring_core::{Horizon, Layout, NodeNumber};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::error::StateError;
use crate::files::{json_file, media};

pub(super) const MEMBER: &str = "member.json";

/// This node's identity in the ring, which is stored next to its ring data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingMember {
    /// The id of the ring, which is also the seed for hashing keys.
    pub ring: Uuid,
    /// The member's number in the ring.
    pub number: NodeNumber,
    /// The member number under which this node's ring data was stored before, if the number has changed. Some of that
    /// data may not have reached all its owners yet.
    pub succeeds: Option<NodeNumber>,
    /// A lower bound on timestamps: every timestamp that this member issues from now on is greater.
    pub promised: u64,
    /// The latest tombstone horizon that the files have recorded.
    pub horizon: Horizon,
}

/// How far a node's ring log has got. On an intact disk, it never decreases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RingProgress {
    /// The node's number in the ring. A node that begins a new log gets a higher number.
    pub member: NodeNumber,
    /// The number of entries that the log has ever had.
    pub entries: u64,
}

impl RingMember {
    /// Returns the metadata for new, empty files of the member `number`.
    pub fn new(layout: &Layout, number: NodeNumber) -> Self {
        let horizon = Horizon { cluster: layout.cluster, timestamp: layout.horizon };
        Self { ring: layout.ring, number, succeeds: None, promised: 0, horizon }
    }

    /// Whether `layout` still counts on these files, and they have seen every delete whose tombstone may be purged.
    pub fn is_usable_in(&self, layout: &Layout) -> bool {
        let has_seen_deletes = layout.deletes_seen_until(self.horizon) >= layout.horizon;
        #[cfg(simulated)]
        let has_seen_deletes =
            crate::model::BrokenRule::IgnoresAgeOfRingFiles.pick_right_or_wrong(has_seen_deletes, true);
        self.ring == layout.ring && layout.members.get(&self.number).is_some_and(|it| it.has_data) && has_seen_deletes
    }

    /// Replaces `member.json` in `dir`. The new file is durable when this returns.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn write(&self, dir: &Path) -> io::Result<()> {
        json_file::write_atomically(&dir.join(MEMBER), self)
    }

    /// Reads `member.json` in `dir`. Returns `None` if the file does not exist, which means that the node has no ring
    /// records.
    ///
    /// # Errors
    /// When the file cannot be read or is corrupt.
    pub fn read(dir: &Path) -> Result<Option<Self>, StateError> {
        let path = dir.join(MEMBER);
        let text = match media::read_file(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(StateError::Io(format!("{}: {error}", path.display()))),
        };
        let member = json_file::parse_and_verify(&text).and_then(|(object, _)| serde_json::from_value(object));
        member.map(Some).map_err(|error| StateError::InvalidData { path, reason: error.to_string() })
    }
}
