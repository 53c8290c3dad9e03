//! The handshake that opens every stream. The dialler sends a [`Preface`], and the acceptor replies with a
//! [`PrefaceResponse`]. Both have a fixed length.

use uuid::Uuid;

use super::sum::crc8;
use super::{ClusterHash, VERSIONS, VersionRange};

/// The magic bytes at the start of an unencrypted stream.
const MAGIC: [u8; 4] = *b"MSTR";

/// The position of the checksum in a preface.
const CHECKSUM_OFFSET: usize = 7;

/// The purpose of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum StreamKind {
    /// A membership state exchange (kind 0).
    Exchange,
    /// A TCP probe of a member that does not respond to datagrams (kind 1).
    Probe,
    /// Reserved (2 to 15).
    Reserved(u8),
    /// An application-defined stream (kinds 16 to 255).
    Application(u8),
}

impl StreamKind {
    /// Decodes a stream kind from its wire representation.
    #[must_use]
    pub const fn from_byte(byte: u8) -> Self {
        match byte {
            0 => Self::Exchange,
            1 => Self::Probe,
            2..16 => Self::Reserved(byte),
            16.. => Self::Application(byte),
        }
    }

    /// Returns the wire representation.
    #[must_use]
    pub const fn to_byte(self) -> u8 {
        match self {
            Self::Exchange => 0,
            Self::Probe => 1,
            Self::Reserved(byte) | Self::Application(byte) => byte,
        }
    }
}

/// The header that the dialler sends at the start of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Preface {
    /// The versions that the dialler speaks.
    pub versions: VersionRange,
    /// The purpose of the stream.
    pub kind: StreamKind,
    /// The dialler's cluster.
    pub cluster: ClusterHash,
    /// The dialler's id.
    pub sender: Uuid,
    /// The id of the member that the dialler expects to reach, or nil if any member will do. A member with a different
    /// id refuses the stream.
    pub target: Uuid,
}

impl Preface {
    /// Length on the wire.
    pub const LEN: usize = 48;

    /// Creates a preface that offers the protocol versions of this build.
    #[must_use]
    pub const fn new(kind: StreamKind, cluster: ClusterHash, sender: Uuid, target: Option<Uuid>) -> Self {
        let target = match target {
            Some(target) => target,
            None => Uuid::nil(),
        };
        Self { versions: VERSIONS, kind, cluster, sender, target }
    }

    /// Encodes the preface for the wire.
    #[must_use]
    pub fn encode(&self) -> [u8; Self::LEN] {
        let mut out = [0; Self::LEN];
        out[..4].copy_from_slice(&MAGIC);
        out[4] = self.versions.min;
        out[5] = self.versions.max;
        out[6] = self.kind.to_byte();
        out[8..16].copy_from_slice(&self.cluster.to_bits().to_le_bytes());
        out[16..32].copy_from_slice(self.sender.as_bytes());
        out[32..].copy_from_slice(self.target.as_bytes());
        out[CHECKSUM_OFFSET] = Self::checksum(&out);
        out
    }

    fn checksum(bytes: &[u8; Self::LEN]) -> u8 {
        crc8(bytes[..CHECKSUM_OFFSET].iter().chain(&bytes[CHECKSUM_OFFSET + 1..]).copied())
    }

    /// Decodes a preface and verifies its checksum.
    ///
    /// # Errors
    /// If `bytes` is not a valid preface. The caller should close the stream.
    pub fn decode(bytes: &[u8; Self::LEN]) -> Result<Self, PrefaceError> {
        let [m0, m1, m2, m3, min, max, kind, sum, rest @ ..] = bytes;
        if [*m0, *m1, *m2, *m3] != MAGIC {
            return Err(PrefaceError::Magic);
        }
        if *sum != Self::checksum(bytes) {
            return Err(PrefaceError::Malformed);
        }
        let (cluster, ids) = rest.split_at(8);
        let (sender, target) = ids.split_at(16);
        let sender = parse_uuid(sender)?;
        if *min == 0 || min > max || sender.is_nil() {
            return Err(PrefaceError::Malformed);
        }
        Ok(Self {
            versions: VersionRange { min: *min, max: *max },
            kind: StreamKind::from_byte(*kind),
            cluster: ClusterHash::from_bits(u64::from_le_bytes(
                cluster.try_into().map_err(|_| PrefaceError::Malformed)?,
            )),
            sender,
            target: parse_uuid(target)?,
        })
    }

    /// Checks this preface against the acceptor's cluster and id, `me`, and builds the response. The caller must still
    /// refuse stream kinds that it does not serve, and streams beyond its limit.
    #[must_use]
    pub fn build_response(&self, cluster: ClusterHash, me: Uuid) -> PrefaceResponse {
        let verdict = if self.cluster != cluster {
            Err(Refusal::OtherCluster)
        } else if !self.target.is_nil() && self.target != me {
            Err(Refusal::WrongMember)
        } else {
            VERSIONS.highest_common_version(self.versions).ok_or(Refusal::Version)
        };
        PrefaceResponse { result: verdict, versions: VERSIONS, sender: me }
    }
}

/// The acceptor's response to a [`Preface`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PrefaceResponse {
    /// The negotiated protocol version, or the reason why the stream was refused.
    pub result: Result<u8, Refusal>,
    /// The versions that the acceptor speaks.
    pub versions: VersionRange,
    /// The acceptor's id.
    pub sender: Uuid,
}

impl PrefaceResponse {
    /// Length on the wire.
    pub const LEN: usize = 24;

    /// Builds a response that refuses the stream.
    #[must_use]
    pub const fn new_refusal(why: Refusal, me: Uuid) -> Self {
        Self { result: Err(why), versions: VERSIONS, sender: me }
    }

    /// Encodes the response for the wire.
    #[must_use]
    pub fn encode(&self) -> [u8; Self::LEN] {
        let mut out = [0; Self::LEN];
        out[..4].copy_from_slice(&MAGIC);
        match self.result {
            Ok(version) => out[4] = version,
            Err(why) => out[5] = why.to_byte(),
        }
        out[6] = self.versions.min;
        out[7] = self.versions.max;
        out[8..].copy_from_slice(self.sender.as_bytes());
        out
    }

    /// Decodes a response to a preface.
    ///
    /// # Errors
    /// If `bytes` is not a valid response. The caller should close the stream.
    pub fn decode(bytes: &[u8; Self::LEN]) -> Result<Self, PrefaceError> {
        let [m0, m1, m2, m3, version, reason, min, max, sender @ ..] = bytes;
        if [*m0, *m1, *m2, *m3] != MAGIC {
            return Err(PrefaceError::Magic);
        }
        let verdict = match (*version, *reason) {
            (0, 0) => return Err(PrefaceError::Malformed),
            (0, reason) => Err(Refusal::from_byte(reason)),
            (version, 0) => Ok(version),
            (_, _) => return Err(PrefaceError::Malformed),
        };
        let versions = VersionRange { min: *min, max: *max };
        // The negotiated version must be the highest version that both sides support. Otherwise a flipped bit would let
        // the two sides speak different versions.
        if verdict.is_ok_and(|version| VERSIONS.highest_common_version(versions) != Some(version)) {
            return Err(PrefaceError::Malformed);
        }
        Ok(Self { result: verdict, versions, sender: parse_uuid(sender)? })
    }
}

fn parse_uuid(bytes: &[u8]) -> Result<Uuid, PrefaceError> {
    Uuid::from_slice(bytes).map_err(|_| PrefaceError::Malformed)
}

/// Why a stream was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// There is no common version (1). The two members run releases that cannot work together.
    #[error("no common protocol version")]
    Version,
    /// The acceptor's cluster has another name (2).
    #[error("cluster name mismatch")]
    OtherCluster,
    /// The acceptor does not have the expected id (3). The expected member has moved, or a different member now uses
    /// its address.
    #[error("member id mismatch")]
    WrongMember,
    /// The acceptor does not serve this kind of stream (4).
    #[error("unsupported stream kind")]
    UnsupportedKind,
    /// The acceptor has too many streams (5). Retry later.
    #[error("too many open streams")]
    Busy,
    /// The acceptor is stopping (6).
    #[error("the member is shutting down")]
    Stopping,
    /// The acceptor does not talk to the dialler's IP address (7).
    #[error("the source address is outside its allowed networks")]
    Address,
    /// A reason code that only a newer release knows.
    #[error("unknown reason code {0}")]
    Other(u8),
}

impl Refusal {
    const fn to_byte(self) -> u8 {
        match self {
            Self::Version => 1,
            Self::OtherCluster => 2,
            Self::WrongMember => 3,
            Self::UnsupportedKind => 4,
            Self::Busy => 5,
            Self::Stopping => 6,
            Self::Address => 7,
            Self::Other(byte) => byte,
        }
    }

    const fn from_byte(byte: u8) -> Self {
        match byte {
            1 => Self::Version,
            2 => Self::OtherCluster,
            3 => Self::WrongMember,
            4 => Self::UnsupportedKind,
            5 => Self::Busy,
            6 => Self::Stopping,
            7 => Self::Address,
            byte => Self::Other(byte),
        }
    }
}

/// The reason why a stream's preface, or the response to it, is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PrefaceError {
    /// The stream does not begin with the magic bytes.
    #[error("the peer does not speak the Muster peer protocol")]
    Magic,
    /// A field other than the magic bytes is invalid.
    #[error("malformed stream handshake")]
    Malformed,
    /// The peer's response is not encrypted with our key.
    #[error("failed to decrypt the handshake response with the cluster key")]
    WrongKey,
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn preface() -> Preface {
        let cluster = ClusterHash::from_name("muster");
        Preface::new(StreamKind::Application(17), cluster, Uuid::from_u128(1), Some(Uuid::from_u128(2)))
    }

    #[test]
    fn prefaces_and_answers_round_trip() {
        assert_eq!(Preface::decode(&preface().encode()), Ok(preface()));
        let cluster = ClusterHash::from_name("muster");
        for response in [
            preface().build_response(cluster, Uuid::from_u128(2)),
            preface().build_response(cluster, Uuid::from_u128(3)),
            preface().build_response(ClusterHash::from_name("other"), Uuid::from_u128(2)),
            PrefaceResponse::new_refusal(Refusal::Busy, Uuid::from_u128(2)),
        ] {
            assert_eq!(PrefaceResponse::decode(&response.encode()), Ok(response));
        }
    }

    #[test]
    fn only_the_target_accepts_a_preface() {
        let cluster = ClusterHash::from_name("muster");
        assert_eq!(preface().build_response(cluster, Uuid::from_u128(2)).result, Ok(VERSIONS.max));
        assert_eq!(preface().build_response(cluster, Uuid::from_u128(3)).result, Err(Refusal::WrongMember));
        assert_eq!(
            preface().build_response(ClusterHash::from_name("x"), Uuid::from_u128(2)).result,
            Err(Refusal::OtherCluster)
        );
        let newer = Preface { versions: VersionRange { min: 7, max: 9 }, ..preface() };
        assert_eq!(newer.build_response(cluster, Uuid::from_u128(2)).result, Err(Refusal::Version));
        let anyone = Preface { target: Uuid::nil(), ..preface() };
        assert_eq!(anyone.build_response(cluster, Uuid::from_u128(3)).result, Ok(VERSIONS.max));
    }

    #[test]
    fn every_flipped_bit_of_a_preface_is_detected() {
        for bit in 0..Preface::LEN * 8 {
            let mut bytes = preface().encode();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(Preface::decode(&bytes).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn only_members_that_speak_version_4_are_accepted() {
        let verdict = |max| {
            let preface = Preface { versions: VersionRange { min: 1, max }, ..preface() };
            preface.build_response(ClusterHash::from_name("muster"), Uuid::from_u128(2)).result
        };
        assert_eq!(verdict(3), Err(Refusal::Version));
        assert_eq!(verdict(4), Ok(4));
    }

    #[test]
    fn an_answer_with_a_wrong_version_is_refused() {
        let response = preface().build_response(ClusterHash::from_name("muster"), Uuid::from_u128(2));
        // The agreed version, and the bit that lowers the acceptor's newest version. A higher newest version does not
        // change the agreed version.
        for (byte, bits) in [(4, 0..8), (7, 2..3)] {
            for bit in bits {
                let mut bytes = response.encode();
                bytes[byte] ^= 1 << bit;
                assert!(PrefaceResponse::decode(&bytes).is_err(), "bit {bit} of byte {byte}");
            }
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in any::<[u8; 32]>()) {
            let mut preface = [0; Preface::LEN];
            preface[..32].copy_from_slice(&bytes);
            preface[..4].copy_from_slice(&MAGIC);
            let _ = Preface::decode(&preface);
            let mut response = [0; PrefaceResponse::LEN];
            response[4..].copy_from_slice(&bytes[..20]);
            let _ = PrefaceResponse::decode(&response);
            response[..4].copy_from_slice(&MAGIC);
            let _ = PrefaceResponse::decode(&response);
        }
    }
}
