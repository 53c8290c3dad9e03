//! The description of a member: its own identity, and what other members know about it.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;

use super::hlc::HlcTimestamp;
use crate::swim::config::ConfigError;
use crate::swim::wire::{MAX_METADATA, VersionRange};
use crate::time::{Mono, Wall};

/// The identity of this member at startup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The id, which stays the same across restarts.
    pub id: Uuid,
    /// A random number, chosen each time the process starts. It distinguishes two processes that run under the same id.
    pub boot: u64,
    /// The address at which other members reach this one, by UDP and TCP.
    pub address: SocketAddr,
    /// Opaque application data that is gossiped to the other members, at most [`MAX_METADATA`] bytes.
    pub metadata: Bytes,
    /// The last persisted timestamp, or [`HlcTimestamp::ZERO`] for a new member.
    pub last_timestamp: HlcTimestamp,
}

impl Identity {
    pub(crate) fn validate(&self, wall: Wall) -> Result<(), ConfigError> {
        if self.last_timestamp > HlcTimestamp::max_plausible(wall) {
            return Err(ConfigError::Clock { timestamp: self.last_timestamp });
        }
        if self.id.is_nil() {
            return Err(ConfigError::Identity { what: "the id must not be nil" });
        }
        if !is_usable_address(&self.address) {
            return Err(ConfigError::Identity { what: "the address must be an IP and port that peers can reach" });
        }
        if self.metadata.len() > MAX_METADATA {
            return Err(ConfigError::Identity { what: "the metadata must not exceed 512 bytes" });
        }
        Ok(())
    }
}

/// Whether packets can be sent to this address: it has a port and is neither unspecified nor multicast.
pub(crate) fn is_usable_address(address: &SocketAddr) -> bool {
    address.port() != 0 && !address.ip().is_unspecified() && !address.ip().is_multicast()
}

/// A snapshot of what the local member knows about a cluster member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The member's id.
    pub id: Uuid,
    /// The address at which the member can be reached.
    pub address: SocketAddr,
    /// The metadata that the member has published.
    pub metadata: Bytes,
    /// The random number that the member drew at startup. See [`Identity::boot`].
    pub boot: u64,
    /// The protocol versions that the member supports.
    pub versions: VersionRange,
    /// Whether the member is alive, suspected, failed or has left.
    pub state: MemberState,
    /// The timestamp of the member's latest incarnation.
    pub incarnation: HlcTimestamp,
    /// When a packet or frame last arrived from the member. `None` for the local member, and before the first packet.
    pub last_heard: Option<Mono>,
    /// The round-trip time of the last direct probe of the member.
    pub round_trip: Option<Duration>,
    /// The members that suspect this member, starting with the first accuser.
    pub suspected_by: Vec<Uuid>,
    /// Whether two processes with this id were seen within the last minute. If so, neither should be trusted.
    pub duplicate: bool,
}

/// The state of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MemberState {
    /// The member responds to probes.
    Alive,
    /// The member missed a probe, but can still refute the suspicion.
    Suspect,
    /// The member did not refute a suspicion in time.
    Failed,
    /// The member left the cluster.
    Left,
}

impl MemberState {
    /// Whether the member takes part in the cluster: it is alive or suspected.
    #[must_use]
    pub const fn is_live(self) -> bool {
        match self {
            Self::Alive | Self::Suspect => true,
            Self::Failed | Self::Left => false,
        }
    }
}
