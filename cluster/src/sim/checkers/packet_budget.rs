//! Checks that no datagram exceeds the size limit, and that unencrypted datagrams leave room for the encryption
//! overhead.

use std::time::Duration;

use super::Checker;
use crate::sim::Observation;
use crate::swim::wire::{PACKET_BUDGET, SEAL_OVERHEAD};

/// Checks that every datagram fits into [`PACKET_BUDGET`], including the encryption overhead.
#[derive(Debug)]
pub struct PacketBudget;

/// The offset of the flags byte in a packet. The byte is zero if the packet is not encrypted.
const FLAGS: usize = 3;

impl Checker for PacketBudget {
    fn observe(&mut self, _: Duration, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Sent { host, bytes, .. } = observation else { return Ok(()) };
        let seal = if bytes.get(FLAGS) == Some(&0) { SEAL_OVERHEAD } else { 0 };
        if bytes.len() + seal > PACKET_BUDGET {
            return Err(format!("host {host} sent an oversized datagram: {} bytes plus {seal} reserved", bytes.len()));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::sim::Sim;

    #[test]
    fn violations_are_detected() {
        let check = |len: usize, flags: u8| {
            let mut packet = vec![0; len];
            packet[FLAGS] = flags;
            let bytes = Bytes::from(packet);
            PacketBudget.observe(
                Duration::ZERO,
                &Observation::Sent { host: 0, to: Sim::<()>::address_for_number(1), bytes: &bytes },
            )
        };
        assert_eq!(check(PACKET_BUDGET - SEAL_OVERHEAD, 0), Ok(()));
        assert!(check(PACKET_BUDGET - SEAL_OVERHEAD + 1, 0).is_err());
        assert_eq!(check(PACKET_BUDGET, 1), Ok(()));
        assert!(check(PACKET_BUDGET + 1, 1).is_err());
    }
}
