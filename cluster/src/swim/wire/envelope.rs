//! The common format of packets and frames: a header, the sender and messages.

use uuid::Uuid;

use super::codec::{Reader, Writer};
use super::message::{Message, is_payload};
use super::{ClusterHash, PACKET_BUDGET, SEAL_OVERHEAD, VERSIONS, WireError};
use crate::swim::hlc::Stamp;

/// `MS`.
const MAGIC: [u8; 2] = *b"MS";

/// The part that stays readable in encrypted packets: magic, version, flags and cluster.
pub(in crate::swim) const PACKET_HEAD: usize = 2 + 1 + 1 + 8;

/// The header and the sender.
pub(in crate::swim) const ENVELOPE_HEAD: usize = PACKET_HEAD + 16;

/// The rest of the packet is encrypted.
pub(in crate::swim) const FLAG_SEALED: u8 = 1;

/// The encrypted packet is bound to one start of the receiver.
pub(in crate::swim) const FLAG_BOUND: u8 = 2;

/// The space for messages in a packet.
pub(in crate::swim) const PACKET_ROOM: usize = PACKET_BUDGET - SEAL_OVERHEAD - ENVELOPE_HEAD;

/// A decoded packet or frame.
#[derive(Debug)]
pub(in crate::swim) struct Envelope {
    pub(in crate::swim) sender: Uuid,
    /// The messages, without those of unknown types.
    pub(in crate::swim) messages: Vec<Message>,
    /// The number of statements that were left out because their stamps are years ahead. The other statements count,
    /// so one member with a wrong clock does not block exchanges.
    pub(in crate::swim) absurd: u64,
}

impl Envelope {
    /// Decodes a packet or frame. The messages go into the empty vector `messages`.
    ///
    /// # Errors
    /// Some part is malformed. The caller then ignores all of it.
    pub(in crate::swim) fn open(
        bytes: &[u8],
        cluster: ClusterHash,
        believable: Stamp,
        mut messages: Vec<Message>,
    ) -> Result<Self, WireError> {
        // A flag changes the format of the rest. The flags of encryption were removed before.
        if check_head(bytes, cluster)? != 0 {
            return Err(WireError::Malformed("flags"));
        }
        let mut reader = Reader::new(bytes.get(PACKET_HEAD..).unwrap_or_default());
        let sender = reader.id()?;
        let mut absurd = 0;
        while !reader.is_empty() {
            match Message::read(&mut reader, believable) {
                Ok(known) => messages.extend(known),
                Err(WireError::AbsurdStamp) => absurd += 1,
                Err(error) => return Err(error),
            }
        }
        Ok(Self { sender, messages, absurd })
    }
}

/// Checks the header of a packet or frame, and returns its flags.
///
/// # Errors
/// It is not of this protocol or cluster.
pub(in crate::swim) fn check_head(bytes: &[u8], cluster: ClusterHash) -> Result<u8, WireError> {
    let mut reader = Reader::new(bytes);
    if reader.bytes(2)? != MAGIC {
        return Err(WireError::Malformed("magic"));
    }
    let version = reader.u8()?;
    // Release 3.4 speaks version 3, but writes 1 or 2 into frames and into packets for unknown members.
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
pub(in crate::swim) fn carries_payload(packet: &[u8]) -> bool {
    let mut rest = packet.get(ENVELOPE_HEAD..).unwrap_or_default();
    while let [kind, low, high, behind @ ..] = rest {
        if is_payload(*kind) {
            return true;
        }
        rest = behind.get(usize::from(u16::from_le_bytes([*low, *high]))..).unwrap_or_default();
    }
    false
}

/// The beginning of a packet or frame.
pub(in crate::swim) fn head(cluster: ClusterHash, sender: Uuid) -> Vec<u8> {
    head_in(Vec::with_capacity(256), cluster, sender)
}

/// The beginning of a packet or frame, in an empty buffer.
pub(in crate::swim) fn head_in(buffer: Vec<u8>, cluster: ClusterHash, sender: Uuid) -> Vec<u8> {
    let mut out = Writer(buffer);
    out.bytes(&MAGIC);
    out.u8(VERSIONS.min);
    out.u8(0);
    out.u64(cluster.to_bits());
    out.id(sender);
    out.0
}
