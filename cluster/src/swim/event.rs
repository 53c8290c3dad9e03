//! The events that the membership protocol reports to the application.

use bytes::Bytes;
use uuid::Uuid;

use super::membership::hlc::HlcTimestamp;
use super::membership::member::Member;

/// A membership event. Events about the same member arrive in order. Unless stated otherwise, an event is about another
/// member, not the local one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A member joined, or returned after it had failed or left.
    Joined(Member),
    /// A live member changed its metadata or address, or restarted before it was suspected.
    Updated(Member),
    /// A member did not respond to probes.
    Suspected(Member),
    /// A suspected member proved that it is alive.
    Refuted(Member),
    /// A suspected member did not refute the suspicion in time, and was declared failed.
    Failed(Member),
    /// A member left the cluster.
    Left(Member),
    /// A member's record was deleted, because its tombstone expired or the [filter](super::MemberFilter) rejects it.
    Forgotten {
        /// The member's id.
        id: Uuid,
    },
    /// A user broadcast arrived for the first time. A member does not receive its own broadcasts.
    Broadcast {
        /// The member that started the broadcast.
        from: Uuid,
        /// Its content.
        payload: Bytes,
    },
    /// A message for this member arrived.
    Message {
        /// The sender.
        from: Uuid,
        /// Its content.
        payload: Bytes,
    },
    /// A state exchange with another member finished. At startup, a Raft voter waits for the first such event.
    Synced {
        /// The other member.
        with: Uuid,
    },
    /// **This member** was rolled back: the cluster has seen a timestamp that is newer than the one on its disk, so the
    /// disk is an old copy or a clone. The member must not vote. It should leave and return under a new id.
    RolledBack {
        /// The timestamp that the cluster has seen.
        seen_by_cluster: HlcTimestamp,
        /// The timestamp that was on disk when this member started.
        on_disk: HlcTimestamp,
    },
    /// Two processes are running under the same id, which may be the local member's id. Neither process should be
    /// trusted until one of the two has been gone for a minute.
    Duplicate {
        /// The id.
        id: Uuid,
        /// The boot numbers of the two processes.
        boots: [u64; 2],
    },
    /// **This member** has left: other members confirmed it, or the leave timed out. This is the last event, and
    /// nothing more is sent.
    LeaveDone {
        /// How many members confirmed the departure.
        heard_by: usize,
    },
}
