//! Fuzz targets for the decoders of backups and recoveries. The other crates of the node have their own targets.
//!
//! Each target takes arbitrary bytes and panics if the decoder is wrong. The test runs each target with valid samples
//! and with random mutations of them, for about a second in total. To run it for longer:
//!
//! ```sh
//! MUSTER_FUZZ=10000000 cargo test --release --workspace --lib fuzz -- --nocapture
//! ```
//!
//! With the feature `fuzzing`, the target `node` in `testing/fuzz` runs them under coverage-guided fuzzing.
//!
//! If a decoder verifies a checksum, its target first writes the correct checksum into the input. Otherwise the
//! checksum would refuse nearly every mutation.

use crate::offline::{recovery, restore};

/// The name of a target, and its function.
type Target = (&'static str, fn(&[u8]));
type Samples = fn() -> Vec<Vec<u8>>;

/// All targets, each with a function that returns valid inputs.
pub const TARGETS: &[(Target, Samples)] = &[
    (
        ("recovering", |bytes| recovery::fuzz::plan(tempfile::tempdir().unwrap().path(), bytes)),
        recovery::fuzz::plan_samples,
    ),
    (("backup", restore::fuzz::backup), restore::fuzz::backup_samples),
    (("etcd_snapshot", restore::fuzz::etcd_snapshot), restore::fuzz::etcd_snapshot_samples),
];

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
