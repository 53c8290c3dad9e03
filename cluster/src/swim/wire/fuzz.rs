//! Fuzz targets for the decoders. They must not panic, and a decoded value must survive encoding and decoding.

use bytes::Bytes;
use uuid::Uuid;

use super::codec::Reader;
use super::envelope::{Envelope, encode_header};
use super::message::Message;
use super::{ClusterHash, FRAME_HEAD, Preface, PrefaceResponse, decode_frame_length};
use crate::swim::membership::hlc::HlcTimestamp;

/// Returns the cluster hash that fuzzed packets carry.
pub(crate) fn fuzz_cluster_hash() -> ClusterHash {
    ClusterHash::from_name("fuzz")
}

/// Returns `data` with a valid packet header in front of it.
pub(crate) fn prepend_valid_header(sender: Uuid, data: &[u8]) -> Bytes {
    let mut bytes = encode_header(fuzz_cluster_hash(), sender);
    bytes.extend_from_slice(data);
    bytes.into()
}

/// Decodes a packet or frame, with and without a valid header before it.
pub(crate) fn fuzz_envelope(data: &[u8]) {
    for bytes in [Bytes::copy_from_slice(data), prepend_valid_header(Uuid::from_u128(2), data)] {
        let len = bytes.len();
        let max_plausible = HlcTimestamp::from_bits(1 << 60);
        let Ok(envelope) = Envelope::decode(&bytes, fuzz_cluster_hash(), max_plausible, Vec::new()) else { continue };
        let messages = envelope.messages.len();
        // Each message has at least three bytes.
        assert!(messages * 3 <= len, "decoded {messages} messages from only {len} bytes");
    }
}

/// Decodes one message.
pub(crate) fn fuzz_message(data: &[u8]) {
    let read = |bytes: &[u8]| Message::decode(&mut Reader::new(bytes), HlcTimestamp::from_bits(u64::MAX));
    let Ok(Some(message)) = read(data) else { return };
    let again = message.encode();
    assert_eq!(read(&again), Ok(Some(message)), "the message changed in an encode/decode round trip");
}

/// Decodes `data` as a stream preface, as a preface response, and as the length prefix of a frame.
pub(crate) fn fuzz_preface(data: &[u8]) {
    if let Some(Ok(preface)) = data.first_chunk().map(Preface::decode) {
        assert_eq!(Preface::decode(&preface.encode()), Ok(preface));
        let _ = preface.build_response(fuzz_cluster_hash(), Uuid::from_u128(1));
    }
    if let Some(Ok(response)) = data.first_chunk().map(PrefaceResponse::decode) {
        assert_eq!(PrefaceResponse::decode(&response.encode()), Ok(response));
    }
    if let Some(Ok(len)) = data.first_chunk::<FRAME_HEAD>().map(|head| decode_frame_length(*head)) {
        assert!(len <= super::MAX_FRAME);
    }
}
