//! Reads and writes primitive values in little-endian order.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use uuid::Uuid;

use super::WireError;
use crate::swim::membership::hlc::HlcTimestamp;

/// Reads from the front of a slice.
#[derive(Debug, Clone)]
pub(super) struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    pub(super) const fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn read_bytes(&mut self, len: usize) -> Result<&'a [u8], WireError> {
        let (head, rest) = self.0.split_at_checked(len).ok_or(WireError::Short)?;
        self.0 = rest;
        Ok(head)
    }

    pub(super) fn read_remaining(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.0)
    }

    fn read_array<const N: usize>(&mut self) -> Result<[u8; N], WireError> {
        let (head, rest) = self.0.split_first_chunk().ok_or(WireError::Short)?;
        self.0 = rest;
        Ok(*head)
    }

    pub(super) fn read_u8(&mut self) -> Result<u8, WireError> {
        self.read_array().map(u8::from_le_bytes)
    }

    pub(super) fn read_u16(&mut self) -> Result<u16, WireError> {
        self.read_array().map(u16::from_le_bytes)
    }

    pub(super) fn read_u32(&mut self) -> Result<u32, WireError> {
        self.read_array().map(u32::from_le_bytes)
    }

    pub(super) fn read_u64(&mut self) -> Result<u64, WireError> {
        self.read_array().map(u64::from_le_bytes)
    }

    /// Reads a member id, and rejects the nil id.
    pub(super) fn read_id(&mut self) -> Result<Uuid, WireError> {
        let id = self.read_id_or_nil()?;
        if id.is_nil() { Err(WireError::Malformed("nil id")) } else { Ok(id) }
    }

    pub(super) fn read_id_or_nil(&mut self) -> Result<Uuid, WireError> {
        self.read_array().map(Uuid::from_bytes)
    }

    /// Reads a timestamp without validating it. The caller rejects timestamps that are too far in the future.
    pub(super) fn read_timestamp(&mut self) -> Result<HlcTimestamp, WireError> {
        self.read_u64().map(HlcTimestamp::from_bits)
    }

    pub(super) fn read_address(&mut self) -> Result<SocketAddr, WireError> {
        let ip = match self.read_u8()? {
            4 => IpAddr::V4(Ipv4Addr::from(self.read_array::<4>()?)),
            6 => IpAddr::V6(Ipv6Addr::from(self.read_array::<16>()?)),
            _ => return Err(WireError::Malformed("address family")),
        };
        let address = SocketAddr::new(ip, self.read_u16()?);
        // Reject unusable addresses. A multicast address in particular could make us send packets to a whole network.
        if crate::swim::membership::member::is_usable_address(&address) {
            Ok(address)
        } else {
            Err(WireError::Malformed("address"))
        }
    }
}

/// Appends primitive values to a buffer.
#[derive(Debug, Default)]
pub(super) struct Writer(pub(super) Vec<u8>);

impl Writer {
    pub(super) fn write_u8(&mut self, value: u8) {
        self.0.push(value);
    }

    pub(super) fn write_u16(&mut self, value: u16) {
        self.0.extend_from_slice(&value.to_le_bytes());
    }

    pub(super) fn write_u32(&mut self, value: u32) {
        self.0.extend_from_slice(&value.to_le_bytes());
    }

    pub(super) fn write_u64(&mut self, value: u64) {
        self.0.extend_from_slice(&value.to_le_bytes());
    }

    pub(super) fn write_bytes(&mut self, value: &[u8]) {
        self.0.extend_from_slice(value);
    }

    pub(super) fn write_id(&mut self, id: Uuid) {
        self.write_bytes(id.as_bytes());
    }

    pub(super) fn write_timestamp(&mut self, timestamp: HlcTimestamp) {
        self.write_u64(timestamp.to_bits());
    }

    pub(super) fn write_address(&mut self, address: SocketAddr) {
        match address.ip() {
            IpAddr::V4(ip) => {
                self.write_u8(4);
                self.write_bytes(&ip.octets());
            }
            IpAddr::V6(ip) => {
                self.write_u8(6);
                self.write_bytes(&ip.octets());
            }
        }
        self.write_u16(address.port());
    }
}
