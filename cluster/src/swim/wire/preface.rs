//! The handshake that opens every stream. The dialler sends a [`Preface`], and the acceptor replies with a
//! [`PrefaceResponse`]. Both have a fixed length.

use uuid::Uuid;

use super::sum::crc8;
use super::{ClusterHash, VERSIONS, VersionRange};

/// `MSTR`.
const MAGIC: [u8; 4] = *b"MSTR";

/// The position of the checksum in a preface.
const SUM: usize = 7;

/// The purpose of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum StreamKind {
    /// An exchange of the membership (0).
    Exchange,
    /// A probe of a member that does not respond to datagrams (1).
    Probe,
    /// Reserved (2 to 15). Release 3.8 sends key management requests as kind 2, so that number must not be reused.
    Reserved(u8),
    /// For the application (16 to 255).
    Application(u8),
}

impl StreamKind {
    /// From the byte on the wire.
    #[must_use]
    pub const fn from_byte(byte: u8) -> Self {
        match byte {
            0 => Self::Exchange,
            1 => Self::Probe,
            2..16 => Self::Reserved(byte),
            16.. => Self::Application(byte),
        }
    }

    /// The byte on the wire.
    #[must_use]
    pub const fn to_byte(self) -> u8 {
        match self {
            Self::Exchange => 0,
            Self::Probe => 1,
            Self::Reserved(byte) | Self::Application(byte) => byte,
        }
    }
}

/// The first bytes of a stream, from the dialler.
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
    /// The id of the member to reach, or nil for any. A member with another id refuses the stream.
    pub target: Uuid,
}

impl Preface {
    /// Length on the wire.
    pub const LEN: usize = 48;

    /// A preface with the versions of this build.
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
        out[SUM] = Self::checksum(&out);
        out
    }

    fn checksum(bytes: &[u8; Self::LEN]) -> u8 {
        crc8(bytes[..SUM].iter().chain(&bytes[SUM + 1..]).copied())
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

    /// Builds the response of member `me` of `cluster`. The caller must refuse kinds that it does not serve, and
    /// streams beyond its limit.
    #[must_use]
    pub fn respond(&self, cluster: ClusterHash, me: Uuid) -> PrefaceResponse {
        let verdict = if self.cluster != cluster {
            Err(Refusal::OtherCluster)
        } else if !self.target.is_nil() && self.target != me {
            Err(Refusal::NotMe)
        } else {
            VERSIONS.common(self.versions).ok_or(Refusal::Version)
        };
        PrefaceResponse { verdict, versions: VERSIONS, sender: me }
    }
}

/// The acceptor's response to a [`Preface`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PrefaceResponse {
    /// The version to speak, or the reason for the refusal.
    pub verdict: Result<u8, Refusal>,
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
    pub const fn refuse(why: Refusal, me: Uuid) -> Self {
        Self { verdict: Err(why), versions: VERSIONS, sender: me }
    }

    /// Encodes the response for the wire.
    #[must_use]
    pub fn encode(&self) -> [u8; Self::LEN] {
        let mut out = [0; Self::LEN];
        out[..4].copy_from_slice(&MAGIC);
        match self.verdict {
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
        // The version must be the highest one in both ranges. Otherwise a flipped bit would let the two sides speak
        // different versions.
        if verdict.is_ok_and(|version| VERSIONS.common(versions) != Some(version)) {
            return Err(PrefaceError::Malformed);
        }
        Ok(Self { verdict, versions, sender: parse_uuid(sender)? })
    }
}

fn parse_uuid(bytes: &[u8]) -> Result<Uuid, PrefaceError> {
    Uuid::from_slice(bytes).map_err(|_| PrefaceError::Malformed)
}

/// Why a stream was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// There is no common version (1). Upgrade the older side.
    #[error("the two sides have no protocol version in common")]
    Version,
    /// The acceptor's cluster has another name (2).
    #[error("it belongs to a cluster with a different name")]
    OtherCluster,
    /// The acceptor has another id (3). The member has moved, or another one uses its address now.
    #[error("it is not the expected member")]
    NotMe,
    /// The acceptor does not serve this kind of stream (4).
    #[error("it does not serve streams of this kind")]
    Kind,
    /// The acceptor has too many streams (5). Retry later.
    #[error("it has too many streams")]
    Busy,
    /// The acceptor is stopping (6).
    #[error("it is stopping")]
    Stopping,
    /// A reason from a later version.
    #[error("it refused for a reason that this version does not know ({0})")]
    Other(u8),
}

impl Refusal {
    const fn to_byte(self) -> u8 {
        match self {
            Self::Version => 1,
            Self::OtherCluster => 2,
            Self::NotMe => 3,
            Self::Kind => 4,
            Self::Busy => 5,
            Self::Stopping => 6,
            Self::Other(byte) => byte,
        }
    }

    const fn from_byte(byte: u8) -> Self {
        match byte {
            1 => Self::Version,
            2 => Self::OtherCluster,
            3 => Self::NotMe,
            4 => Self::Kind,
            5 => Self::Busy,
            6 => Self::Stopping,
            byte => Self::Other(byte),
        }
    }
}

/// The head of a stream is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PrefaceError {
    /// The stream does not begin with the magic bytes.
    #[error("the other side does not speak this protocol")]
    Magic,
    /// A field other than the magic bytes is invalid.
    #[error("the head of the stream is malformed")]
    Malformed,
    /// The peer's response is not encrypted with our key.
    #[error("its response is not encrypted with our key")]
    Seal,
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn preface() -> Preface {
        let cluster = ClusterHash::of("muster");
        Preface::new(StreamKind::Application(17), cluster, Uuid::from_u128(1), Some(Uuid::from_u128(2)))
    }

    #[test]
    fn prefaces_and_answers_round_trip() {
        assert_eq!(Preface::decode(&preface().encode()), Ok(preface()));
        let cluster = ClusterHash::of("muster");
        for response in [
            preface().respond(cluster, Uuid::from_u128(2)),
            preface().respond(cluster, Uuid::from_u128(3)),
            preface().respond(ClusterHash::of("other"), Uuid::from_u128(2)),
            PrefaceResponse::refuse(Refusal::Busy, Uuid::from_u128(2)),
        ] {
            assert_eq!(PrefaceResponse::decode(&response.encode()), Ok(response));
        }
    }

    #[test]
    fn only_the_target_accepts_a_preface() {
        let cluster = ClusterHash::of("muster");
        assert_eq!(preface().respond(cluster, Uuid::from_u128(2)).verdict, Ok(VERSIONS.max));
        assert_eq!(preface().respond(cluster, Uuid::from_u128(3)).verdict, Err(Refusal::NotMe));
        assert_eq!(preface().respond(ClusterHash::of("x"), Uuid::from_u128(2)).verdict, Err(Refusal::OtherCluster));
        let newer = Preface { versions: VersionRange { min: 7, max: 9 }, ..preface() };
        assert_eq!(newer.respond(cluster, Uuid::from_u128(2)).verdict, Err(Refusal::Version));
        let anyone = Preface { target: Uuid::nil(), ..preface() };
        assert_eq!(anyone.respond(cluster, Uuid::from_u128(3)).verdict, Ok(VERSIONS.max));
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
    fn only_members_that_speak_version_3_are_accepted() {
        let verdict = |max| {
            let preface = Preface { versions: VersionRange { min: 1, max }, ..preface() };
            preface.respond(ClusterHash::of("muster"), Uuid::from_u128(2)).verdict
        };
        assert_eq!(verdict(2), Err(Refusal::Version));
        assert_eq!(verdict(3), Ok(3));
    }

    #[test]
    fn an_answer_with_a_wrong_version_is_refused() {
        let response = preface().respond(ClusterHash::of("muster"), Uuid::from_u128(2));
        // The agreed version and the low bits of the acceptor's versions. A flip in a higher bit does not change the
        // agreed version.
        for (byte, bits) in [(4, 0..8), (7, 0..2)] {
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
