//! Fuzz targets for the decoders. They must not panic, and a decoded value must survive encoding and decoding.

use bytes::Bytes;
use uuid::Uuid;

use super::codec::Reader;
use super::envelope::{Envelope, head};
use super::message::Message;
use super::{ClusterHash, FRAME_HEAD, Preface, PrefaceResponse, frame_len};
use crate::swim::membership::hlc::HlcTimestamp;

/// The cluster of fuzzed packets.
pub(crate) fn cluster() -> ClusterHash {
    ClusterHash::of("fuzz")
}

/// `data` behind a valid header.
pub(crate) fn with_head(sender: Uuid, data: &[u8]) -> Bytes {
    let mut bytes = head(cluster(), sender);
    bytes.extend_from_slice(data);
    bytes.into()
}

/// Decodes a packet or frame, with and without a valid header before it.
pub(crate) fn envelope(data: &[u8]) {
    for bytes in [Bytes::copy_from_slice(data), with_head(Uuid::from_u128(2), data)] {
        let len = bytes.len();
        let max_plausible = HlcTimestamp::from_bits(1 << 60);
        let Ok(envelope) = Envelope::open(&bytes, cluster(), max_plausible, Vec::new()) else { continue };
        let messages = envelope.messages.len();
        // Each message has at least three bytes.
        assert!(messages * 3 <= len, "{messages} messages in {len} bytes");
    }
}

/// Decodes one message.
pub(crate) fn message(data: &[u8]) {
    let read = |bytes: &[u8]| Message::read(&mut Reader::new(bytes), HlcTimestamp::from_bits(u64::MAX));
    let Ok(Some(message)) = read(data) else { return };
    let again = message.encode();
    assert_eq!(read(&again), Ok(Some(message)), "encoded again, it differs");
}

/// Decodes a preface, its response and the head of a frame.
pub(crate) fn preface(data: &[u8]) {
    if let Some(Ok(preface)) = data.first_chunk().map(Preface::decode) {
        assert_eq!(Preface::decode(&preface.encode()), Ok(preface));
        let _ = preface.respond(cluster(), Uuid::from_u128(1));
    }
    if let Some(Ok(response)) = data.first_chunk().map(PrefaceResponse::decode) {
        assert_eq!(PrefaceResponse::decode(&response.encode()), Ok(response));
    }
    if let Some(Ok(len)) = data.first_chunk::<FRAME_HEAD>().map(|head| frame_len(*head)) {
        assert!(len <= super::MAX_FRAME);
    }
}
