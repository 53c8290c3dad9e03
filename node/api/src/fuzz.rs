//! Fuzz targets for the requests of both APIs, and for credentials. They work like the server's targets, which
//! `node/server/src/fuzz.rs` describes.

use muster_api::Key;

use crate::{etcd, http};

/// The name of a target, and its function.
type Target = (&'static str, fn(&[u8]));
type Samples = fn() -> Vec<Vec<u8>>;

/// All targets, each with a function that returns valid inputs.
pub const TARGETS: &[(Target, Samples)] = &[
    (("request", fuzz_http_request), request_samples),
    (("transaction", http::fuzz::transaction), http::fuzz::transaction_samples),
    (("etcd_request", etcd::fuzz::request), etcd::fuzz::request_samples),
    (("credentials", etcd::fuzz::credentials), etcd::fuzz::credentials_samples),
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

#[test]
fn every_decoder_takes_anything() {
    for (target, samples) in TARGETS {
        let samples = samples();
        assert!(samples.len() >= 3, "{} has too few samples", target.0);
        samples.iter().for_each(|sample| target.1(sample));
        muster_test_support::fuzz::run_all(&[*target], |_| samples.clone(), |_| 2_000);
    }
}
