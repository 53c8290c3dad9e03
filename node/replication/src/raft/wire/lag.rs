//! Replication lag, in time and bytes. A number of entries says little, because an entry may hold a byte or a megabyte.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The maximum lag at which a replica counts as caught up, so that it may be promoted to voter or take over the
/// leadership. The limit allows for two slow fsyncs, and for all writes in flight.
const CAUGHT_UP: Lag = Lag { time: Duration::from_secs(2), bytes: 64 << 20 };
/// The lag beyond which a replica counts as unhealthy. If a quorum depended on such a replica, writes would run into
/// their default timeout.
const FAR_BEHIND: Lag = Lag { time: Duration::from_secs(5), bytes: 256 << 20 };

/// How far a replica is behind the leader.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lag {
    /// The time since the replica last had all committed writes.
    pub time: Duration,
    /// The total size of the log entries that the replica lacks.
    pub bytes: u64,
}

impl Lag {
    /// Whether the replica is close enough to the leader to vote or to lead.
    pub(crate) fn is_caught_up(self) -> bool {
        self.is_within(CAUGHT_UP)
    }

    /// Whether the replica is too far behind to count toward a quorum.
    pub fn is_far_behind(self) -> bool {
        !self.is_within(FAR_BEHIND)
    }

    /// Combines two measurements of the same replica by taking the larger value of each field.
    pub(in crate::raft) fn max(self, other: Self) -> Self {
        Self { time: self.time.max(other.time), bytes: self.bytes.max(other.bytes) }
    }

    fn is_within(self, limit: Self) -> bool {
        self.time <= limit.time && self.bytes <= limit.bytes
    }
}
