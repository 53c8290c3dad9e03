//! The common format of packets and frames: a header, the sender and messages.

use uuid::Uuid;

use super::codec::{Reader, Writer};
use super::message::{Message, is_user_message_type};
use super::{ClusterHash, PACKET_BUDGET, SEAL_OVERHEAD, VERSIONS, WireError};
use crate::swim::membership::hlc::HlcTimestamp;

/// The magic bytes at the start of every packet and frame.
const MAGIC: [u8; 2] = *b"MS";

/// The length of the packet header, which is never encrypted: magic, version, flags and cluster hash.
pub(crate) const PACKET_HEAD: usize = 2 + 1 + 1 + 8;

/// The length of the packet header plus the sender's id.
pub(crate) const ENVELOPE_HEAD: usize = PACKET_HEAD + 16;

/// The header flag indicating that the rest of the packet is encrypted.
pub(crate) const FLAG_SEALED: u8 = 1;

/// The header flag indicating that the receiver's boot number is part of the authenticated data.
pub(crate) const FLAG_BOUND: u8 = 2;

/// The number of bytes available for messages in one packet.
pub(crate) const MAX_MESSAGE_BYTES_PER_PACKET: usize = PACKET_BUDGET - SEAL_OVERHEAD - ENVELOPE_HEAD;

/// A decoded packet or frame.
#[derive(Debug)]
pub(crate) struct Envelope {
    pub(crate) sender: Uuid,
    /// The messages, without those of unknown types.
    pub(crate) messages: Vec<Message>,
    /// The number of statements that were left out because their timestamps are years ahead. The remaining statements
    /// are still applied, so one member with a wrong clock does not block exchanges.
    pub(crate) implausible: u64,
}

impl Envelope {
    /// Decodes a packet or frame. The messages go into the empty vector `messages`.
    ///
    /// # Errors
    /// If any part is malformed. The caller then ignores the whole packet or frame.
    pub(crate) fn decode(
        bytes: &[u8],
        cluster: ClusterHash,
        max_plausible: HlcTimestamp,
        mut messages: Vec<Message>,
    ) -> Result<Self, WireError> {
        // Reject unknown flags, because a flag could change the format of the rest. The known flags concern encryption,
        // and decryption has already cleared them.
        if validate_header(bytes, cluster)? != 0 {
            return Err(WireError::Malformed("flags"));
        }
        let mut reader = Reader::new(bytes.get(PACKET_HEAD..).unwrap_or_default());
        let sender = reader.read_id()?;
        let mut implausible = 0;
        while !reader.is_empty() {
            match Message::decode(&mut reader, max_plausible) {
                Ok(known) => messages.extend(known),
                Err(WireError::ImplausibleTimestamp) => implausible += 1,
                Err(error) => return Err(error),
            }
        }
        Ok(Self { sender, messages, implausible })
    }
}

/// Checks the header of a packet or frame, and returns its flags.
///
/// # Errors
/// If the header belongs to another protocol, version or cluster.
pub(crate) fn validate_header(bytes: &[u8], cluster: ClusterHash) -> Result<u8, WireError> {
    let mut reader = Reader::new(bytes);
    if reader.read_bytes(2)? != MAGIC {
        return Err(WireError::Malformed("magic"));
    }
    let version = reader.read_u8()?;
    if !(VERSIONS.min..=VERSIONS.max).contains(&version) {
        return Err(WireError::Version(version));
    }
    let flags = reader.read_u8()?;
    if reader.read_u64()? != cluster.to_bits() {
        return Err(WireError::OtherCluster);
    }
    Ok(flags)
}

/// Whether a packet that this member built contains a user message or broadcast.
pub(crate) fn packet_has_user_data(packet: &[u8]) -> bool {
    let mut rest = packet.get(ENVELOPE_HEAD..).unwrap_or_default();
    while let [kind, low, high, behind @ ..] = rest {
        if is_user_message_type(*kind) {
            return true;
        }
        rest = behind.get(usize::from(u16::from_le_bytes([*low, *high]))..).unwrap_or_default();
    }
    false
}

/// Returns a new buffer that holds the header and sender of a packet or frame.
pub(crate) fn encode_header(cluster: ClusterHash, sender: Uuid) -> Vec<u8> {
    encode_header_into(Vec::with_capacity(256), cluster, sender)
}

/// Writes the header and sender of a packet or frame into an empty buffer.
pub(crate) fn encode_header_into(buffer: Vec<u8>, cluster: ClusterHash, sender: Uuid) -> Vec<u8> {
    let mut out = Writer(buffer);
    out.write_bytes(&MAGIC);
    out.write_u8(VERSIONS.min);
    out.write_u8(0);
    out.write_u64(cluster.to_bits());
    out.write_id(sender);
    out.0
}
