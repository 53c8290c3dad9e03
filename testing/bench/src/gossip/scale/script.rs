//! Packets of scripted members, written by the wire format. With them, one core can run among thousands of members at
//! no cost.

use std::net::IpAddr;

use bytes::Bytes;
use muster_cluster::swim::Identity;
use muster_cluster::swim::wire::ClusterHash;
use uuid::Uuid;

/// The header and the sender.
const HEAD: usize = 28;

/// The longest packet without encryption.
const PACKET: usize = 1_400 - 48;

const PING: u8 = 1;
const ACK: u8 = 2;
const PING_REQ: u8 = 3;
const ALIVE: u8 = 4;
const DIGEST: u8 = 11;

/// The type and the length of the checksum, which is the first message of a packet.
const SUM_HEAD: [u8; 3] = [16, 4, 0];
/// The offset of its four bytes.
const SUM_AT: usize = HEAD + SUM_HEAD.len();

/// A packet that is being written.
#[derive(Debug)]
pub(crate) struct Packet(Vec<u8>);

impl Packet {
    pub(crate) fn new(cluster: ClusterHash, sender: Uuid) -> Self {
        let mut out = Vec::with_capacity(PACKET);
        out.extend_from_slice(b"MS\x04\x00");
        out.extend_from_slice(&cluster.to_bits().to_le_bytes());
        out.extend_from_slice(sender.as_bytes());
        out.extend_from_slice(&SUM_HEAD);
        Self(out)
    }

    fn message(&mut self, kind: u8, parts: &[&[u8]]) {
        let len: usize = parts.iter().map(|part| part.len()).sum();
        self.0.push(kind);
        self.0.extend_from_slice(&u16::try_from(len).expect("short").to_le_bytes());
        parts.iter().for_each(|part| self.0.extend_from_slice(part));
    }

    pub(crate) fn ping(mut self, seq: u32, target: Uuid) -> Self {
        self.message(PING, &[&seq.to_le_bytes(), target.as_bytes()]);
        self
    }

    pub(crate) fn ack(mut self, seq: u32, subject: Uuid) -> Self {
        self.message(ACK, &[&seq.to_le_bytes(), subject.as_bytes()]);
        self
    }

    pub(crate) fn digest(mut self, sum: u64) -> Self {
        self.message(DIGEST, &[&sum.to_le_bytes()]);
        self
    }

    /// Adds an update about a member. Returns false if there is no room.
    pub(crate) fn alive(&mut self, of: &Identity) -> bool {
        let IpAddr::V4(ip) = of.address.ip() else { panic!("all have IPv4") };
        let timestamp = of.last_timestamp.to_bits().to_le_bytes();
        let boot = of.boot.to_le_bytes();
        let port = of.address.port().to_le_bytes();
        let parts: [&[u8]; 8] = [of.id.as_bytes(), &timestamp, &boot, &[4], &ip.octets(), &port, &[4, 4], &of.metadata];
        let fits = self.0.len() + 3 + parts.iter().map(|part| part.len()).sum::<usize>() <= PACKET;
        if fits {
            self.message(ALIVE, &parts);
        }
        fits
    }

    pub(crate) fn bytes(self) -> Bytes {
        let sum = crc32fast::hash(&self.0).to_le_bytes();
        let (head, messages) = self.0.split_at(SUM_AT);
        [head, &sum, messages].concat().into()
    }
}

/// A ping or a ping request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Asked {
    pub(crate) seq: u32,
    /// The member that is probed.
    pub(crate) subject: Uuid,
}

/// The ping or ping request behind the checksum of a packet.
pub(crate) fn asked(packet: &[u8]) -> Option<Asked> {
    let [PING | PING_REQ, _, _, a, b, c, d, rest @ ..] = packet.get(SUM_AT + 4..)? else { return None };
    let subject = Uuid::from_slice(rest.get(..16)?).ok()?;
    Some(Asked { seq: u32::from_le_bytes([*a, *b, *c, *d]), subject })
}

/// The digest in a packet.
pub(crate) fn digest_in(packet: &[u8]) -> Option<u64> {
    let mut rest = packet.get(HEAD..)?;
    while let [kind, low, high, behind @ ..] = rest {
        let (body, next) = behind.split_at_checked(usize::from(u16::from_le_bytes([*low, *high])))?;
        if *kind == DIGEST {
            return Some(u64::from_le_bytes(body.try_into().ok()?));
        }
        rest = next;
    }
    None
}
