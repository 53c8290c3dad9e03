//! Fuzz targets for the decoders of requests, peer messages and backups. The store has its own targets.
//!
//! Each target takes arbitrary bytes and panics if the decoder is wrong. The test runs each target with valid samples
//! and with random mutations of them, for about a second in total. To run it for longer:
//!
//! ```sh
//! MUSTER_FUZZ=10000000 cargo test --release -p muster-node --lib fuzz -- --nocapture
//! ```
//!
//! With the feature `fuzzing`, the target `node` in `testing/fuzz` runs them under coverage-guided fuzzing.
//!
//! If a decoder verifies a checksum, its target first writes the correct checksum into the input. Otherwise the
//! checksum would refuse nearly every mutation.

use muster_api::Key;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::api::{etcd, http};
use crate::offline::{recovery, restore};
use crate::raft;

/// The name of a target, and its function.
type Target = (&'static str, fn(&[u8]));
type Samples = fn() -> Vec<Vec<u8>>;

/// All targets, each with a function that returns valid inputs.
pub const TARGETS: &[(Target, Samples)] = &[
    (("frames", raft::fuzz::fuzz_peer_frames), raft::fuzz::frame_samples),
    (("witness", raft::fuzz::fuzz_witness_file), raft::fuzz::witness_samples),
    (("payload", assert_encoding_round_trips::<raft::types::Payload>), raft::fuzz::payload_samples),
    (
        ("recovering", |bytes| recovery::fuzz::plan(tempfile::tempdir().unwrap().path(), bytes)),
        recovery::fuzz::plan_samples,
    ),
    (("request", fuzz_http_request), request_samples),
    (("transaction", http::fuzz::transaction), http::fuzz::transaction_samples),
    (("etcd_request", etcd::fuzz::request), etcd::fuzz::request_samples),
    (("credentials", etcd::fuzz::credentials), etcd::fuzz::credentials_samples),
    (("backup", restore::fuzz::backup), restore::fuzz::backup_samples),
    (("etcd_snapshot", restore::fuzz::etcd_snapshot), restore::fuzz::etcd_snapshot_samples),
];

/// Fuzzes the parts of an HTTP request that the node parses itself. The input has one part per line: the key in the
/// path, the query string, and then the headers.
fn fuzz_http_request(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    let mut lines = text.split('\n');
    if let Ok(key) = Key::from_path(lines.next().unwrap_or_default()) {
        assert_eq!(Key::from_path(&key.to_path()).unwrap(), key);
    }
    http::fuzz::request(lines.next().unwrap_or_default(), lines);
}

fn request_samples() -> Vec<Vec<u8>> {
    [
        "a/b%2Fc\nconsistency=linearizable&max_staleness=5s&min_revision=7&timeout=200ms\n\"7\", \"8\"\n*",
        "%C3%A4+%20\nprefix=a+b&start_after=c&limit=1000&keys_only=true\n\"18446744073709551615\"",
        "a/../b\nall=true&prefix=&timeout=1m\nW/\"1\"\n\"\"\n",
    ]
    .map(|text| text.as_bytes().to_vec())
    .to_vec()
}

/// Checks that a decoded value survives another round of encoding and decoding.
pub(crate) fn assert_encoding_round_trips<T: DeserializeOwned + Serialize>(bytes: &[u8]) {
    if let Ok(understood) = postcard::from_bytes::<T>(bytes) {
        let again = postcard::to_stdvec(&understood).expect("it can be encoded");
        let once_more: T = postcard::from_bytes(&again).expect("it can be decoded");
        assert_eq!(postcard::to_stdvec(&once_more).expect("it can be encoded"), again);
    }
}

#[test]
fn every_decoder_takes_anything() {
    for (target, samples) in TARGETS {
        // A target that fsyncs files is slow.
        let few = |target: &str| if target == "recovering" { 100 } else { 2_000 };
        let samples = samples();
        assert!(samples.len() >= 3, "{} has too few samples", target.0);
        samples.iter().for_each(|sample| target.1(sample));
        muster_test_support::fuzz::run_all(&[*target], |_| samples.clone(), few);
    }
}
