//! Fuzz targets for the decoders of requests, peer messages and files.
//!
//! Each target takes arbitrary bytes and panics if the decoder is wrong. The test runs each with valid samples and with
//! random mutations of them, for a second in all. To run it for longer:
//!
//! ```sh
//! MUSTER_FUZZ=10000000 cargo test --release -p muster-node --lib fuzz -- --nocapture
//! ```
//!
//! With the feature `fuzzing`, the target `node` in `testing/fuzz` runs them under coverage-guided fuzzing.
//!
//! If the decoder checks a checksum, its target first writes the correct one. Otherwise the checksum would refuse
//! nearly every mutation.

use std::fs;
use std::path::PathBuf;
use std::sync::LazyLock;

use muster_api::Key;
use serde::Serialize;
use serde::de::DeserializeOwned;
use uuid::Uuid;

use crate::api::{etcd, http};
use crate::members::identity::Identity;
use crate::members::quarantine;
use crate::startup::{recovery, restore};
use crate::{raft, storage};

/// The name of a target, and its function.
type Target = (&'static str, fn(&[u8]));
type Samples = fn() -> Vec<Vec<u8>>;

/// All targets, each with a function that returns valid inputs.
pub const TARGETS: &[(Target, Samples)] = &[
    (("frames", raft::fuzz::frames), raft::fuzz::samples),
    (("witness", raft::fuzz::witness), raft::fuzz::witness_samples),
    (("record", storage::fuzz::record), storage::fuzz::record_samples),
    (("segment_head", storage::fuzz::segment_head), storage::fuzz::segment_head_samples),
    (("control", storage::fuzz::control), storage::fuzz::control_samples),
    (("snapshot", storage::fuzz::snapshot), storage::fuzz::snapshot_samples),
    (("row", storage::fuzz::row), storage::fuzz::row_samples),
    (("identity", identity), identity_samples),
    (("format", |bytes| storage::fuzz::format(&in_file("format", bytes))), format_samples),
    (("recovering", |bytes| recovery::fuzz::plan(&directory("recovering"), bytes)), recovery::fuzz::plan_samples),
    (("setting_aside", |bytes| quarantine::take_any(&directory("setting_aside"), bytes)), quarantine_samples),
    (("current", |bytes| storage::fuzz::current(&directory("current"), bytes)), storage::fuzz::current_samples),
    (("engine", |bytes| storage::fuzz::engine(&directory("engine"), bytes)), storage::fuzz::engine_samples),
    (("request", request), request_samples),
    (("transaction", http::fuzz::transaction), http::fuzz::transaction_samples),
    (("etcd_request", etcd::fuzz::request), etcd::fuzz::request_samples),
    (("credentials", etcd::fuzz::credentials), etcd::fuzz::credentials_samples),
    (("backup", restore::fuzz::backup), restore::fuzz::backup_samples),
    (("etcd_snapshot", restore::fuzz::etcd_snapshot), restore::fuzz::etcd_snapshot_samples),
];

/// The directory of a target.
fn directory(target: &str) -> PathBuf {
    static DIR: LazyLock<tempfile::TempDir> = LazyLock::new(|| tempfile::tempdir().unwrap());
    let dir = DIR.path().join(format!("{target}-{:?}", std::thread::current().id()));
    fs::create_dir_all(&dir).unwrap();
    dir
}

/// A directory with one file.
fn in_file(name: &str, bytes: &[u8]) -> PathBuf {
    let dir = directory(name);
    fs::write(dir.join(name), bytes).unwrap();
    dir
}

fn quarantine_samples() -> Vec<Vec<u8>> {
    ["set-aside-00000000-0000-0000-0000-000000000001", "set-aside-/../outside", "../outside", "/tmp/set-aside-1", ""]
        .map(|name| name.as_bytes().to_vec())
        .to_vec()
}

fn identity(bytes: &[u8]) {
    if let Ok(identity) = Identity::open(&in_file("identity.json", bytes), true) {
        let _ = (identity.id(), identity.ports(), identity.bootstrap_claim());
        assert!(identity.peers().iter().all(|peer| peer.parse::<std::net::SocketAddr>().is_ok()));
    }
}

fn identity_samples() -> Vec<Vec<u8>> {
    let dir = tempfile::tempdir().unwrap();
    let mut identity = Identity::open(dir.path(), false).unwrap();
    let read = || fs::read(dir.path().join("identity.json")).unwrap();
    let first = read();
    identity.set_ports(8050, 8051).unwrap();
    identity.set_bootstrap_claim(Some(Uuid::from_u128(7))).unwrap();
    identity.set_peers(vec!["10.0.0.1:8051".into(), "[::1]:8051".into()]).unwrap();
    identity.set_advertised("host".into()).unwrap();
    vec![first, read(), br#"{"version":1,"id":"00000000-0000-0000-0000-000000000001"}"#.to_vec()]
}

fn format_samples() -> Vec<Vec<u8>> {
    [
        r#"{"format":1}"#,
        r#"{"format":3,"cluster_id":null}"#,
        r#"{"format":1,"cluster_id":"00000000-0000-0000-0000-000000000001"}"#,
    ]
    .map(|text| text.as_bytes().to_vec())
    .to_vec()
}

/// The parts of a request that the node parses itself, one in each line: the key in the path, the query, and headers.
fn request(bytes: &[u8]) {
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
pub(crate) fn same_again<T: DeserializeOwned + Serialize>(bytes: &[u8]) {
    if let Ok(understood) = postcard::from_bytes::<T>(bytes) {
        let again = postcard::to_stdvec(&understood).expect("it can be encoded");
        let once_more: T = postcard::from_bytes(&again).expect("it can be decoded");
        assert_eq!(postcard::to_stdvec(&once_more).expect("it can be encoded"), again);
    }
}

#[test]
fn every_decoder_takes_anything() {
    for (target, samples) in TARGETS {
        // Targets that read files are slower, and those that fsync files are the slowest.
        let few = |target: &str| match target {
            "recovering" | "setting_aside" => 100,
            "identity" | "format" | "current" | "engine" => 300,
            _ => 2_000,
        };
        let samples = samples();
        assert!(samples.len() >= 3, "{} has too few samples", target.0);
        samples.iter().for_each(|sample| target.1(sample));
        muster_test_support::fuzz::run_all(&[*target], |_| samples.clone(), few);
    }
}
