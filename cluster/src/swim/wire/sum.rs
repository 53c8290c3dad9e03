//! Checksums for packets that are not encrypted.
//!
//! The checksums of UDP and TCP are not enough. Network cards and switches recompute them, also for packets that they
//! have corrupted themselves (J. Stone, C. Partridge, "When the CRC and TCP checksum disagree", SIGCOMM 2000). This
//! checksum is end-to-end. It has a fixed position, so a corrupt length field cannot hide it.
//!
//! A checksum does not protect against an attacker. Encryption does.

use super::envelope::ENVELOPE_HEAD;

/// The message type of a checksum.
pub(super) const SUM: u8 = 16;
/// The length of the checksum message: type, length and CRC-32.
pub(crate) const SUM_LEN: usize = 3 + 4;

/// The type and length bytes that begin the checksum message.
const HEAD: [u8; 3] = [SUM, 4, 0];
const CHECKSUM_OFFSET: usize = ENVELOPE_HEAD + HEAD.len();

/// Inserts a checksum before all other messages.
pub(crate) fn insert_checksum(packet: &mut Vec<u8>) {
    let len = packet.len();
    packet.resize(len + SUM_LEN, 0);
    packet.copy_within(ENVELOPE_HEAD..len, ENVELOPE_HEAD + SUM_LEN);
    packet[ENVELOPE_HEAD..CHECKSUM_OFFSET].copy_from_slice(&HEAD);
    let sum = compute_checksum(packet);
    packet[CHECKSUM_OFFSET..CHECKSUM_OFFSET + 4].copy_from_slice(&sum);
}

/// Whether the packet has a correct checksum.
pub(crate) fn has_valid_checksum(packet: &[u8]) -> bool {
    packet.get(ENVELOPE_HEAD..CHECKSUM_OFFSET) == Some(&HEAD)
        && packet.get(CHECKSUM_OFFSET..CHECKSUM_OFFSET + 4) == Some(&compute_checksum(packet))
}

/// Computes the CRC-32 of the whole packet, skipping the four bytes that store the checksum.
fn compute_checksum(packet: &[u8]) -> [u8; 4] {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(packet.get(..CHECKSUM_OFFSET).unwrap_or(packet));
    hasher.update(packet.get(CHECKSUM_OFFSET + 4..).unwrap_or_default());
    hasher.finalize().to_le_bytes()
}

/// CRC-8 with the polynomial x^8 + x^2 + x + 1. It detects every single flipped bit of a preface.
pub(super) fn crc8(bytes: impl IntoIterator<Item = u8>) -> u8 {
    let step = |sum: u8| if sum & 0x80 == 0 { sum << 1 } else { sum << 1 ^ 0x07 };
    bytes.into_iter().fold(0, |sum, byte| (0..8).fold(sum ^ byte, |sum, _| step(sum)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_flipped_bit_is_detected() {
        let plain: Vec<u8> = (0..100).collect();
        let mut packet = plain.clone();
        insert_checksum(&mut packet);
        assert!(has_valid_checksum(&packet));
        assert_eq!(packet.len(), plain.len() + SUM_LEN);
        assert_eq!((&packet[..ENVELOPE_HEAD], &packet[ENVELOPE_HEAD + SUM_LEN..]), plain.split_at(ENVELOPE_HEAD));
        for bit in 0..packet.len() * 8 {
            let mut flipped = packet.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(!has_valid_checksum(&flipped), "bit {bit}");
        }
        for len in 0..packet.len() {
            assert!(!has_valid_checksum(&packet[..len]), "{len} bytes");
        }
    }

    #[test]
    fn the_short_checksum_is_crc_8() {
        // The check value of CRC-8/SMBUS.
        assert_eq!(crc8(*b"123456789"), 0xf4);
    }
}
