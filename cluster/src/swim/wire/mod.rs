//! The wire format. `docs/internals/wire.md` describes it byte by byte.

mod codec;
mod envelope;
#[cfg(feature = "fuzzing")]
pub(crate) mod fuzz;
mod message;
mod preface;
pub(crate) mod sum;
#[cfg(test)]
mod tests;

use std::fmt;

pub(crate) use envelope::{
    ENVELOPE_HEAD, Envelope, FLAG_BOUND, FLAG_SEALED, MAX_MESSAGE_BYTES_PER_PACKET, PACKET_HEAD, encode_header,
    encode_header_into, packet_has_user_data, validate_header,
};
pub(crate) use message::{ACCUSATION_LEN, BROADCAST_LEN, DIGEST_LEN, MIN_STATEMENT, Message, PROBE_LEN, Statement};
pub use preface::{Preface, PrefaceError, PrefaceResponse, Refusal, StreamKind};

/// The protocol versions that this build speaks.
pub const VERSIONS: VersionRange = VersionRange { min: 4, max: 4 };

/// The maximum size of a member's metadata in bytes, chosen so that two statements always fit into one packet.
pub const MAX_METADATA: usize = 512;

/// The longest name of a cluster in bytes.
pub const MAX_CLUSTER_NAME: usize = 255;

/// A range of protocol versions, including both ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct VersionRange {
    /// The oldest version.
    pub min: u8,
    /// The newest version.
    pub max: u8,
}

impl VersionRange {
    /// The newest version in both ranges.
    #[must_use]
    pub fn highest_common_version(self, other: Self) -> Option<u8> {
        let version = self.max.min(other.max);
        (version >= self.min && version >= other.min).then_some(version)
    }
}

/// FNV-1a with 64 bits.
pub(crate) fn fnv1a(bytes: &[u8]) -> u64 {
    let fold = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, fold)
}

/// The hash of a cluster's name. It keeps clusters on the same network from merging by accident. It does not protect
/// against an attacker; that requires encryption keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterHash(u64);

impl ClusterHash {
    /// The hash of a name.
    #[must_use]
    pub fn from_name(name: &str) -> Self {
        Self(fnv1a(name.as_bytes()))
    }

    /// Creates a hash from its wire representation.
    #[must_use]
    pub const fn from_bits(bits: u64) -> Self {
        Self(bits)
    }

    /// Returns the wire representation.
    #[must_use]
    pub const fn to_bits(self) -> u64 {
        self.0
    }
}

impl fmt::Display for ClusterHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The maximum size of a datagram. It fits into an Ethernet frame together with the IPv6 and UDP headers and 52 bytes
/// of tunnel overhead.
pub const PACKET_BUDGET: usize = 1_400;

/// The maximum size of a frame's body, enough for 25,000 members with metadata of the maximum size.
pub const MAX_FRAME: usize = 16 << 20;

/// The size of a frame's length prefix.
pub const FRAME_HEAD: usize = 4;

/// Encodes the length prefix of a frame.
///
/// # Errors
/// If the body is longer than [`MAX_FRAME`].
pub fn encode_frame_length(body: &[u8]) -> Result<[u8; FRAME_HEAD], FrameTooLong> {
    match u32::try_from(body.len()) {
        Ok(len) if body.len() <= MAX_FRAME => Ok(len.to_le_bytes()),
        _ => Err(FrameTooLong { len: body.len() }),
    }
}

/// Decodes the length prefix of a frame. The length is untrusted, so the caller should grow its buffer as bytes arrive
/// instead of allocating the full length up front.
///
/// # Errors
/// If the body is longer than [`MAX_FRAME`]. The caller should close the stream.
pub const fn decode_frame_length(head: [u8; FRAME_HEAD]) -> Result<usize, FrameTooLong> {
    let len = u32::from_le_bytes(head) as usize;
    if len > MAX_FRAME { Err(FrameTooLong { len }) } else { Ok(len) }
}

/// A frame longer than [`MAX_FRAME`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("frame too large: {len} bytes, but the maximum is {MAX_FRAME}")]
pub struct FrameTooLong {
    /// The frame's length.
    pub len: usize,
}

/// The overhead of encryption in a packet: 8 bytes for the key name, 24 for the nonce and 16 for the tag. This space is
/// reserved in every packet, so encryption never pushes a packet over the size limit.
pub const SEAL_OVERHEAD: usize = 48;

// Check at compile time that the longest broadcast fits into one packet together with a ping, a digest and a `Suspect`
// statement.
const _: () = assert!(BROADCAST_LEN + PROBE_LEN + DIGEST_LEN + ACCUSATION_LEN <= MAX_MESSAGE_BYTES_PER_PACKET);

/// Why a packet or frame cannot be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum WireError {
    #[error("truncated packet")]
    Short,
    #[error("malformed packet: {0}")]
    Malformed(&'static str),
    #[error("unsupported protocol version {0}")]
    Version(u8),
    #[error("packet belongs to a different cluster")]
    OtherCluster,
    #[error("timestamp is years in the future")]
    ImplausibleTimestamp,
}
