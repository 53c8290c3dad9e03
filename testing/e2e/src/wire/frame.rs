//! Ethernet frames with TCP or UDP over IPv4: finds their parts, completes checksums and flips bits.
//!
//! Between virtual machines, the kernel leaves the checksum to the network card, which does not exist here. So the
//! frames that leave a virtual cable contain only the checksum of the pseudo header. A receiver would discard such a
//! frame when it is sent on unchanged, so the checksum must be completed first.

use std::net::Ipv4Addr;

/// Destination, source and type.
const ETHERNET: usize = 14;
const IPV4: [u8; 2] = [0x08, 0x00];
const TCP: u8 = 6;
const UDP: u8 = 17;

/// Parts of a frame, as offsets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Parts {
    protocol: u8,
    /// Sender.
    pub from: Ipv4Addr,
    /// Receiver.
    pub to: Ipv4Addr,
    transport: usize,
    sum: usize,
    /// Start of the payload.
    pub payload: usize,
    /// End of the packet. Padding may follow.
    pub end: usize,
}

impl Parts {
    /// Parses a frame with a complete TCP or UDP packet over IPv4; `None` for all others, including fragments.
    pub fn of(frame: &[u8]) -> Option<Self> {
        let ip = frame.get(ETHERNET..)?;
        let head: &[u8; 20] = ip.first_chunk()?;
        if frame[12..ETHERNET] != IPV4 || head[0] >> 4 != 4 {
            return None;
        }
        let length = usize::from(u16::from_be_bytes([head[2], head[3]]));
        let fragment = u16::from_be_bytes([head[6], head[7]]) & 0x3fff != 0;
        let transport = ETHERNET + usize::from(head[0] & 0x0f) * 4;
        let end = ETHERNET + length;
        if fragment || end > frame.len() || transport > end {
            return None;
        }
        let protocol = head[9];
        let (payload, sum) = match protocol {
            TCP => (transport + usize::from(frame[..end].get(transport + 12)? >> 4) * 4, transport + 16),
            UDP => (transport + 8, transport + 6),
            _ => return None,
        };
        let [from, to] = [12, 16].map(|at| Ipv4Addr::new(head[at], head[at + 1], head[at + 2], head[at + 3]));
        (sum + 2 <= payload && payload <= end).then_some(Self { protocol, from, to, transport, sum, payload, end })
    }

    /// Completes the checksum of a frame.
    pub fn complete_checksum(&self, frame: &mut [u8]) {
        let field = self.sum..self.sum + 2;
        // The checksum of a UDP datagram is optional.
        if self.protocol == UDP && frame[field.clone()] == [0, 0] {
            return;
        }
        frame[field.clone()].fill(0);
        let length = (self.end - self.transport) as u64;
        let pseudo = words(&self.from.octets()) + words(&self.to.octets()) + u64::from(self.protocol) + length;
        let mut sum = pseudo + words(&frame[self.transport..self.end]);
        while sum > 0xffff {
            sum = (sum >> 16) + (sum & 0xffff);
        }
        let sum = !(sum as u16);
        let sum = if self.protocol == UDP && sum == 0 { 0xffff } else { sum };
        frame[field].copy_from_slice(&sum.to_be_bytes());
    }

    /// The bits of the packet from the IP header on. A flip of any of them invalidates a checksum.
    pub fn bits(&self) -> std::ops::Range<usize> {
        ETHERNET * 8..self.end * 8
    }

    /// The bits of the payload.
    pub fn payload_bits(&self) -> std::ops::Range<usize> {
        self.payload * 8..self.end * 8
    }
}

/// Flips a bit of a frame.
pub fn flip(frame: &mut [u8], bit: usize) {
    frame[bit / 8] ^= 1 << (bit % 8);
}

/// The sum of 16-bit big-endian words. An odd last byte is the upper half of a word (RFC 1071).
fn words(bytes: &[u8]) -> u64 {
    let (pairs, odd) = bytes.as_chunks::<2>();
    let sum: u64 = pairs.iter().map(|pair| u64::from(u16::from_be_bytes(*pair))).sum();
    sum + odd.first().map_or(0, |byte| u64::from(*byte) << 8)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A datagram from 10.0.0.`from` to 10.0.0.`to` with an incomplete checksum.
    pub(in crate::wire) fn datagram(from: u8, to: u8, payload: &[u8]) -> Vec<u8> {
        let mut frame = vec![0; 12];
        frame.extend(IPV4);
        let length = u16::try_from(28 + payload.len()).unwrap().to_be_bytes();
        frame.extend([0x45, 0, length[0], length[1], 0, 0, 0x40, 0, 64, UDP, 0, 0]);
        frame.extend([10, 0, 0, from, 10, 0, 0, to]);
        let length = u16::try_from(8 + payload.len()).unwrap().to_be_bytes();
        frame.extend([0x1b, 0x58, 0x1b, 0x58, length[0], length[1], 0xab, 0xcd]);
        frame.extend(payload);
        frame
    }

    /// Whether the checksum is correct: all words and the pseudo header add up to 0xffff.
    fn is_right(frame: &[u8]) -> bool {
        let parts = Parts::of(frame).unwrap();
        let length = (parts.end - parts.transport) as u64;
        let pseudo = words(&frame[26..34]) + u64::from(parts.protocol) + length;
        (pseudo + words(&frame[parts.transport..parts.end])).is_multiple_of(0xffff)
    }

    #[test]
    fn a_flipped_bit_invalidates_a_completed_checksum() {
        for payload in [&b"even"[..], b"odds!", b""] {
            let mut frame = datagram(1, 2, payload);
            assert!(!is_right(&frame));
            let parts = Parts::of(&frame).unwrap();
            parts.complete_checksum(&mut frame);
            assert!(is_right(&frame));
            for bit in parts.payload_bits() {
                let mut flipped = frame.clone();
                flip(&mut flipped, bit);
                assert!(!is_right(&flipped));
                assert_ne!(flipped[parts.payload..], frame[parts.payload..]);
                parts.complete_checksum(&mut flipped);
                assert!(is_right(&flipped), "the checksum matches the corrupted payload");
            }
        }
    }

    #[test]
    fn only_complete_tcp_or_udp_packets_are_parsed() {
        let whole = datagram(1, 2, b"text");
        assert!(Parts::of(&whole).is_some());
        for length in 0..whole.len() {
            assert_eq!(Parts::of(&whole[..length]), None, "{length}");
        }
        let changed = |at: usize, to: u8| {
            let mut frame = whole.clone();
            frame[at] = to;
            Parts::of(&frame)
        };
        assert_eq!(changed(13, 0x06), None, "ARP");
        assert_eq!(changed(14, 0x65), None, "IPv6");
        assert_eq!(changed(20, 0x20), None, "a fragment");
        assert_eq!(changed(23, 1), None, "ICMP");
    }

    #[test]
    fn a_datagram_without_a_checksum_is_unchanged() {
        let mut frame = datagram(1, 2, b"text");
        frame[40..42].fill(0);
        let before = frame.clone();
        Parts::of(&frame).unwrap().complete_checksum(&mut frame);
        assert_eq!(frame, before);
    }
}
