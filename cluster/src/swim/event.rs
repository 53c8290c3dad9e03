//! The events that an application receives from its membership.

use bytes::Bytes;
use uuid::Uuid;

use super::membership::hlc::HlcTimestamp;
use super::membership::member::Member;

/// A membership event. Events about one member arrive in order. They concern other members unless stated otherwise.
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
    /// A suspected member did not refute in time.
    Failed(Member),
    /// A member left the cluster.
    Left(Member),
    /// The record of a failed or departed member was deleted, because its tombstone expired.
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
    /// A state exchange finished. A voter waits for the first such event at startup.
    Synced {
        /// The other member.
        with: Uuid,
    },
    /// **This member** was rolled back: the cluster has seen a timestamp that is newer than the one on its disk, so the
    /// disk is an old copy or a clone. The member must not vote. It should leave and return under a new id.
    RolledBack {
        /// The timestamp that the cluster has seen.
        heard: HlcTimestamp,
        /// The timestamp on disk at the start.
        held: HlcTimestamp,
    },
    /// Two processes run under one id, which may be this member's. Trust neither until one of them has been gone for
    /// a minute.
    Duplicate {
        /// The id.
        id: Uuid,
        /// The boot numbers of the two processes.
        boots: [u64; 2],
    },
    /// **This member** has left: other members confirmed it, or the leave timed out. This is the last event, and
    /// nothing more is sent.
    LeaveDone {
        /// How many members confirmed it.
        heard_by: usize,
    },
}
