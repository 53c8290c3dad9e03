//! Reusable buffers for packets. They let a member send and handle probes without allocating.

use bytes::{Bytes, BytesMut};

use crate::swim::wire::Message;

/// The size of the blocks from which outgoing packets are allocated: enough for dozens of pings or three full packets.
/// A block is reused once the driver has dropped all packets in it.
const BLOCK_BYTES: usize = 4 << 10;

/// Reusable buffers for building, decrypting and decoding packets.
#[derive(Debug, Default)]
pub(crate) struct Buffers {
    scratch: Vec<u8>,
    block: BytesMut,
    /// The buffer for a decrypted packet. It is empty while no packet is being handled.
    pub(crate) decrypted: Vec<u8>,
    /// The buffer for the decoded messages of a packet. It is empty while no packet is being handled.
    pub(crate) messages: Vec<Message>,
}

impl Buffers {
    /// Returns an empty buffer to build a packet in. Give it back with [`Buffers::freeze_packet`].
    pub(crate) fn take_outgoing(&mut self) -> Vec<u8> {
        let mut scratch = std::mem::take(&mut self.scratch);
        scratch.clear();
        scratch
    }

    /// Takes the empty buffers for a received packet and its messages. The caller puts them back afterwards.
    pub(crate) fn take_incoming(&mut self) -> (Vec<u8>, Vec<Message>) {
        (std::mem::take(&mut self.decrypted), std::mem::take(&mut self.messages))
    }

    /// Copies `packet` into a buffer that several outgoing packets share, and returns the copy. The vector is kept for
    /// reuse by [`Buffers::take_outgoing`].
    pub(crate) fn freeze_packet(&mut self, packet: Vec<u8>) -> Bytes {
        if self.block.capacity() < packet.len() {
            self.block.reserve(BLOCK_BYTES.max(packet.len()));
        }
        self.block.extend_from_slice(&packet);
        self.scratch = packet;
        self.block.split().freeze()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_do_not_share_bytes() {
        let mut buffers = Buffers::default();
        let mut kept = Vec::new();
        for round in 0..200_u32 {
            let mut out = buffers.take_outgoing();
            assert!(out.is_empty());
            out.extend(std::iter::repeat_n(round as u8, round as usize * 7));
            let bytes = buffers.freeze_packet(out);
            // Some are dropped at once, some are kept.
            if round.is_multiple_of(3) {
                kept.push((round, bytes));
            }
        }
        for (round, bytes) in kept {
            assert!(bytes.len() == round as usize * 7 && bytes.iter().all(|byte| *byte == round as u8));
        }
    }
}
