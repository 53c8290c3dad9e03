//! The common format of packets and frames: a header, the sender and messages.

use uuid::Uuid;

use super::codec::{Reader, Writer};
use super::message::{Message, is_payload};
use super::{ClusterHash, PACKET_BUDGET, SEAL_OVERHEAD, VERSIONS, WireError};
use crate::swim::membership::hlc::HlcTimestamp;

/// `MS`.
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
pub(crate) const PACKET_ROOM: usize = PACKET_BUDGET - SEAL_OVERHEAD - ENVELOPE_HEAD;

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
    /// Some part is malformed. The caller then ignores all of it.
    pub(crate) fn open(
        bytes: &[u8],
        cluster: ClusterHash,
        max_plausible: HlcTimestamp,
        mut messages: Vec<Message>,
    ) -> Result<Self, WireError> {
        // Any flag would change the format of what follows. Decryption has already cleared the encryption flags.
        if check_head(bytes, cluster)? != 0 {
            return Err(WireError::Malformed("flags"));
        }
        let mut reader = Reader::new(bytes.get(PACKET_HEAD..).unwrap_or_default());
        let sender = reader.id()?;
        let mut implausible = 0;
        while !reader.is_empty() {
            match Message::read(&mut reader, max_plausible) {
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
pub(crate) fn check_head(bytes: &[u8], cluster: ClusterHash) -> Result<u8, WireError> {
    let mut reader = Reader::new(bytes);
    if reader.bytes(2)? != MAGIC {
        return Err(WireError::Malformed("magic"));
    }
    let version = reader.u8()?;
    // Release 3.4 speaks version 3, but writes 1 or 2 into frames and into packets for unknown members. Accept them, so
    // that the application sees such a member and can tell the operator to upgrade it.
    if !(1..=VERSIONS.max).contains(&version) {
        return Err(WireError::Version(version));
    }
    let flags = reader.u8()?;
    if reader.u64()? != cluster.to_bits() {
        return Err(WireError::OtherCluster);
    }
    Ok(flags)
}

/// Whether a packet that this member built contains a user message or broadcast.
pub(crate) fn carries_payload(packet: &[u8]) -> bool {
    let mut rest = packet.get(ENVELOPE_HEAD..).unwrap_or_default();
    while let [kind, low, high, behind @ ..] = rest {
        if is_payload(*kind) {
            return true;
        }
        rest = behind.get(usize::from(u16::from_le_bytes([*low, *high]))..).unwrap_or_default();
    }
    false
}

/// Returns a new buffer that holds the header and sender of a packet or frame.
pub(crate) fn head(cluster: ClusterHash, sender: Uuid) -> Vec<u8> {
    head_in(Vec::with_capacity(256), cluster, sender)
}

/// Writes the header and sender of a packet or frame into an empty buffer.
pub(crate) fn head_in(buffer: Vec<u8>, cluster: ClusterHash, sender: Uuid) -> Vec<u8> {
    let mut out = Writer(buffer);
    out.bytes(&MAGIC);
    out.u8(VERSIONS.min);
    out.u8(0);
    out.u64(cluster.to_bits());
    out.id(sender);
    out.0
}
