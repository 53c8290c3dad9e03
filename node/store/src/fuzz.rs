//! Fuzz targets for the files of a data directory. They work like the node's targets, which `node/server/src/fuzz.rs` describes.

use std::fs;
use std::path::PathBuf;
use std::sync::LazyLock;

use serde::Serialize;
use serde::de::DeserializeOwned;
use uuid::Uuid;

use crate::datadir::identity::Identity;
use crate::datadir::quarantine;
use crate::format::read_format;
use crate::state::snapshot;
use crate::{log, state};

/// The name of a target, and its function.
type Target = (&'static str, fn(&[u8]));
type Samples = fn() -> Vec<Vec<u8>>;

/// All targets, each with a function that returns valid inputs.
pub const TARGETS: &[(Target, Samples)] = &[
    (("record", log::fuzz::fuzz_log_record), log::fuzz::record_samples),
    (("segment_head", log::fuzz::fuzz_segment_header), log::fuzz::segment_header_samples),
    (("control", log::fuzz::fuzz_control_file), log::fuzz::control_samples),
    (("snapshot", snapshot::fuzz::fuzz_snapshot_frame), snapshot::fuzz::snapshot_samples),
    (("row", state::fuzz::fuzz_state_row), state::fuzz::row_samples),
    (("identity", fuzz_identity_file), identity_samples),
    (("format", |bytes| drop(read_format(&create_dir_with_file("format", bytes)))), format_samples),
    (
        ("setting_aside", |bytes| quarantine::fuzz_marker_file(&create_target_dir("setting_aside"), bytes)),
        quarantine_samples,
    ),
    (
        ("current", |bytes| state::fuzz::fuzz_current_file(&create_target_dir("current"), bytes)),
        state::fuzz::current_samples,
    ),
    (
        ("engine", |bytes| state::fuzz::fuzz_engine_files(&create_target_dir("engine"), bytes)),
        state::fuzz::engine_samples,
    ),
];

/// Creates a scratch directory for a fuzz target on the current thread, and returns its path.
fn create_target_dir(target: &str) -> PathBuf {
    static DIR: LazyLock<tempfile::TempDir> = LazyLock::new(|| tempfile::tempdir().unwrap());
    let dir = DIR.path().join(format!("{target}-{:?}", std::thread::current().id()));
    fs::create_dir_all(&dir).unwrap();
    dir
}

/// Writes `bytes` to the file `name` in a scratch directory, and returns the directory.
fn create_dir_with_file(name: &str, bytes: &[u8]) -> PathBuf {
    let dir = create_target_dir(name);
    fs::write(dir.join(name), bytes).unwrap();
    dir
}

fn quarantine_samples() -> Vec<Vec<u8>> {
    ["set-aside-00000000-0000-0000-0000-000000000001", "set-aside-/../outside", "../outside", "/tmp/set-aside-1", ""]
        .map(|name| name.as_bytes().to_vec())
        .to_vec()
}

fn fuzz_identity_file(bytes: &[u8]) {
    if let Ok(identity) = Identity::open(&create_dir_with_file("identity.json", bytes), true) {
        let _ = (identity.id(), identity.ports(), identity.bootstrap_claim());
        assert!(identity.peer_addresses().iter().all(|peer| peer.parse::<std::net::SocketAddr>().is_ok()));
    }
}

fn identity_samples() -> Vec<Vec<u8>> {
    let dir = tempfile::tempdir().unwrap();
    let mut identity = Identity::open(dir.path(), false).unwrap();
    let read = || fs::read(dir.path().join("identity.json")).unwrap();
    let first = read();
    identity.set_ports(8050, Some(8051)).unwrap();
    identity.set_bootstrap_claim(Some(Uuid::from_u128(7))).unwrap();
    identity.set_peer_addresses(vec!["10.0.0.1:8051".into(), "[::1]:8051".into()]).unwrap();
    identity.set_hosts([10, 0, 0, 1].into(), None).unwrap();
    let second = read();
    identity.mark_as_left_cluster().unwrap();
    vec![first, second, read()]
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
        // Targets that read files are slower, and those that fsync files are the slowest.
        let few = |target: &str| match target {
            "setting_aside" => 100,
            "identity" | "format" | "current" | "engine" => 300,
            _ => 2_000,
        };
        let samples = samples();
        assert!(samples.len() >= 3, "{} has too few samples", target.0);
        samples.iter().for_each(|sample| target.1(sample));
        muster_test_support::fuzz::run_all(&[*target], |_| samples.clone(), few);
    }
}
