//! Fuzz targets for peer messages, log entries and the file `witness`. They work like the server's targets, which
//! `node/server/src/fuzz.rs` describes.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::raft;

/// The name of a target, and its function.
type Target = (&'static str, fn(&[u8]));
type Samples = fn() -> Vec<Vec<u8>>;

/// All targets, each with a function that returns valid inputs.
pub const TARGETS: &[(Target, Samples)] = &[
    (("frames", raft::fuzz::fuzz_peer_frames), raft::fuzz::frame_samples),
    (("witness", raft::fuzz::fuzz_witness_file), raft::fuzz::witness_samples),
    (("payload", assert_encoding_round_trips::<raft::types::Payload>), raft::fuzz::payload_samples),
];

/// Checks that a decoded value survives another round of encoding and decoding.
pub(crate) fn assert_encoding_round_trips<T: DeserializeOwned + Serialize>(bytes: &[u8]) {
    if let Ok(understood) = postcard::from_bytes::<T>(bytes) {
        let again = postcard::to_vec(&understood).expect("it can be encoded");
        let once_more: T = postcard::from_bytes(&again).expect("it can be decoded");
        assert_eq!(postcard::to_vec(&once_more).expect("it can be encoded"), again);
    }
}

#[test]
fn every_decoder_takes_anything() {
    for (target, samples) in TARGETS {
        let samples = samples();
        assert!(samples.len() >= 3, "{} has too few samples", target.0);
        samples.iter().for_each(|sample| target.1(sample));
        muster_test_support::fuzz::run_all(&[*target], |_| samples.clone(), |_| 2_000);
    }
}
