//! Encryption of packets.
//!
//! ```text
//!   head 12 | sender 16 | sum 7 | messages ...                   without a key: see `wire::sum`
//!   head 12 | key name 8 | nonce 24 | sender, messages ... | tag 16    encrypted: flag 1; bound: flag 2 as well
//! ```
//!
//! The cipher is XChaCha20-Poly1305 (S. Arciszewski, "XChaCha: eXtended-nonce ChaCha and AEAD_XChaCha20_Poly1305",
//! IETF draft). The head with the hash of the cluster's name is authenticated, but stays readable.
//!
//! **Nonces** must never repeat under one key. All members share the key and keep it across restarts, so a counter is
//! not enough. Random 96-bit nonces (AES-GCM, ChaCha20) are only safe for 2^32 packets, which 10,000 members send in a
//! week. This cipher has 192-bit nonces. A member picks 128 of those bits at startup: its boot number and 64 bits from
//! its random number generator, which the driver seeds from the system. The other 64 bits count its packets. Only a
//! copy of a running process, for example a cloned virtual machine, could repeat a nonce.
//!
//! **Replays.** The nonce also identifies the packet. A sliding window for each sender process drops repeated and very
//! old packets. A receiver loses its windows when it restarts, so packets with user messages or broadcasts are *bound*
//! to the receiver's current process: the receiver's boot number is part of the authenticated data, although it is not
//! sent.

use chacha20poly1305::XChaCha20Poly1305;
use chacha20poly1305::aead::{AeadInOut, Tag};
use rand::Rng;
use uuid::Uuid;

use super::seen::DuplicateFilter;
use crate::keyring::{KeyName, Keyring};
use crate::swim::wire::{FLAG_BOUND, FLAG_SEALED, PACKET_HEAD, SEAL_OVERHEAD, packet_has_user_data, sum};

/// The maximum number of replay detection windows, one for each sending process. This is twice the largest cluster that
/// the protocol is meant for. Beyond that, the least recently used window is evicted, and its sender's packets could be
/// replayed.
const MAX_REPLAY_WINDOWS: usize = 32_768;

const NONCE_LEN: usize = 24;
const TAG_LEN: usize = 16;
const SEALED_HEAD: usize = PACKET_HEAD + KeyName::LEN + NONCE_LEN;

const _: () = assert!(KeyName::LEN + NONCE_LEN + TAG_LEN == SEAL_OVERHEAD);
const _: () = assert!(sum::SUM_LEN <= SEAL_OVERHEAD);

/// The reason why a received packet failed decryption or verification.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OpenError {
    /// The packet is not encrypted, but the keyring requires encryption.
    Plain,
    /// The packet is encrypted with an unknown key.
    UnknownKey,
    /// The packet fails authentication, or was encrypted for this member's process before its last restart.
    AuthenticationFailed,
    /// The packet is a duplicate, or too old for the replay window.
    Replayed,
    /// The packet is not encrypted, and its checksum is wrong.
    Corrupt,
}

/// Encrypts and decrypts packets.
#[derive(Debug, Default)]
pub(crate) struct PacketCrypto {
    keyring: Keyring,
    /// The 16-byte prefix of all nonces of this process. It is generated when the first key is set.
    nonce_prefix: Option<[u8; 16]>,
    sent: u64,
    seen: Option<DuplicateFilter>,
}

impl PacketCrypto {
    /// Replaces the keyring, and generates the nonce prefix when the first key is set.
    pub(crate) fn set_keyring(&mut self, ring: Keyring, boot: u64, rng: &mut impl Rng) {
        if !ring.has_no_keys() && self.nonce_prefix.is_none() {
            let mut start = [0; 16];
            start[..8].copy_from_slice(&boot.to_le_bytes());
            start[8..].copy_from_slice(&rng.next_u64().to_le_bytes());
            self.nonce_prefix = Some(start);
            self.seen = Some(DuplicateFilter::with_max_origins(MAX_REPLAY_WINDOWS));
        }
        self.keyring = ring;
    }

    /// Encrypts a packet in place, or adds a checksum if there is no key. `receiver` is the boot number of the
    /// receiver, if known.
    pub(crate) fn seal_packet(&mut self, packet: &mut Vec<u8>, receiver: Option<u64>) {
        let (Some(key), Some(start)) = (self.keyring.encryption_key(), self.nonce_prefix) else {
            return sum::insert_checksum(packet);
        };
        let mut nonce = [0; NONCE_LEN];
        nonce[..16].copy_from_slice(&start);
        nonce[16..].copy_from_slice(&self.sent.to_le_bytes());
        // Saturate instead of wrapping, because a wrapped counter would repeat earlier nonces.
        self.sent = self.sent.saturating_add(1);
        let bound = if packet_has_user_data(packet) { receiver } else { None };
        // Make room for the key name and the nonce after the header.
        let len = packet.len();
        packet.resize(len + SEALED_HEAD - PACKET_HEAD, 0);
        packet.copy_within(PACKET_HEAD..len, SEALED_HEAD);
        packet[3] |= FLAG_SEALED | if bound.is_some() { FLAG_BOUND } else { 0 };
        packet[PACKET_HEAD..][..KeyName::LEN].copy_from_slice(&key.name().0);
        packet[PACKET_HEAD + KeyName::LEN..SEALED_HEAD].copy_from_slice(&nonce);
        let associated = associated_data(packet, bound);
        let (_, body) = packet.split_at_mut(SEALED_HEAD);
        let sealed = key.packet_cipher().encrypt_inout_detached(&nonce.into(), associated.bytes(), body.into());
        match sealed {
            Ok(tag) => packet.extend_from_slice(&tag),
            // Encryption fails only for packets of 256 GiB. Clear the packet anyway, so that plaintext is never sent.
            Err(_) => packet.clear(),
        }
    }

    /// Decrypts `packet` into the empty buffer `out`, whose content is meaningless after an error. Returns whether the
    /// application messages in the packet may be delivered. In an encrypted packet, they may be delivered only if the
    /// sender included `boot`, our current boot number, in the authenticated data. That proves that the packet is not a
    /// replay from before our last restart.
    pub(crate) fn open_packet(&mut self, packet: &[u8], boot: u64, out: &mut Vec<u8>) -> Result<bool, OpenError> {
        // A plaintext packet is accepted only if the keyring allows it and its checksum is valid.
        let flags = packet.get(3).copied().unwrap_or_default();
        if flags & FLAG_SEALED == 0 {
            out.extend_from_slice(packet);
            return match (self.keyring.accepts_plaintext(), sum::has_valid_checksum(packet)) {
                (false, _) => Err(OpenError::Plain),
                (true, false) => Err(OpenError::Corrupt),
                (true, true) => Ok(true),
            };
        }
        // Split the packet into its parts, and look up the key that it names.
        let (head, rest) = packet.split_at_checked(SEALED_HEAD).ok_or(OpenError::AuthenticationFailed)?;
        let (body, tag) =
            rest.split_at_checked(rest.len().wrapping_sub(TAG_LEN)).ok_or(OpenError::AuthenticationFailed)?;
        let mut name = [0; KeyName::LEN];
        let mut nonce = [0; NONCE_LEN];
        name.copy_from_slice(&head[PACKET_HEAD..PACKET_HEAD + KeyName::LEN]);
        nonce.copy_from_slice(&head[PACKET_HEAD + KeyName::LEN..]);
        let key = self.keyring.find_key(KeyName(name)).ok_or(OpenError::UnknownKey)?;
        // Decrypt and authenticate. If the sender bound the packet to a boot number, authentication succeeds only if
        // that is our current boot number.
        let bound = (flags & FLAG_BOUND != 0).then_some(boot);
        out.extend_from_slice(&head[..PACKET_HEAD]);
        out.extend_from_slice(body);
        let associated = associated_data(head, bound);
        let tag = Tag::<XChaCha20Poly1305>::try_from(tag).map_err(|_| OpenError::AuthenticationFailed)?;
        key.packet_cipher()
            .decrypt_inout_detached(&nonce.into(), associated.bytes(), (&mut out[PACKET_HEAD..]).into(), &tag)
            .map_err(|_| OpenError::AuthenticationFailed)?;
        out[3] &= !(FLAG_SEALED | FLAG_BOUND);
        // Check for a replay only after authentication, so that forged packets cannot advance the replay window.
        let mut start = [0; 16];
        let mut number = [0; 8];
        start.copy_from_slice(&nonce[..16]);
        number.copy_from_slice(&nonce[16..]);
        let seen = self.seen.get_or_insert_with(|| DuplicateFilter::with_max_origins(MAX_REPLAY_WINDOWS));
        if !seen.insert(Uuid::from_bytes(start), 0, u64::from_le_bytes(number)) {
            return Err(OpenError::Replayed);
        }
        Ok(bound.is_some())
    }
}

/// Data that is authenticated, but not encrypted.
struct AssociatedData {
    bytes: [u8; PACKET_HEAD + 8],
    len: usize,
}

impl AssociatedData {
    fn bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

fn associated_data(head: &[u8], bound: Option<u64>) -> AssociatedData {
    let mut bytes = [0; PACKET_HEAD + 8];
    bytes[..PACKET_HEAD].copy_from_slice(&head[..PACKET_HEAD]);
    bytes[PACKET_HEAD..].copy_from_slice(&bound.unwrap_or_default().to_le_bytes());
    AssociatedData { bytes, len: if bound.is_some() { PACKET_HEAD + 8 } else { PACKET_HEAD } }
}

#[cfg(test)]
mod tests {
    use muster_test_support::formats::Section;

    use super::*;
    use crate::keyring::Key;
    use crate::swim::wire::{ClusterHash, Message, encode_header};

    #[test]
    fn encrypted_packets_keep_their_layout() {
        let keyring = Keyring::from_key(Key::new([1; 32]));
        let mut crypto = PacketCrypto { keyring, nonce_prefix: Some([0xcc; 16]), sent: 2, seen: None };
        let message = Message::Direct { to: Uuid::from_bytes([0xbb; 16]), payload: "payload".into() };
        let mut section = Section::new("Gossip: encrypted packets");
        for (label, receiver) in [("unbound", None), ("bound to a boot number", Some(4))] {
            let mut packet = encode_header(ClusterHash::from_bits(7), Uuid::from_bytes([0xaa; 16]));
            packet.extend_from_slice(&message.encode());
            crypto.seal_packet(&mut packet, receiver);
            section.bytes(label, packet);
        }
        section.assert_reviewed();
    }
}
