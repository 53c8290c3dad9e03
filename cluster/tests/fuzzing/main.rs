//! Replays the inputs in `testing/fuzz/inputs`, which libFuzzer found (see `testing/fuzz/README.md`), and runs random
//! mutations of them.
//!
//! Random mutations find less than a fuzzer that measures coverage, but run many times as fast:
//!
//! ```sh
//! MUSTER_FUZZ=100000000 cargo test --release -p muster-cluster --test fuzzing -- --nocapture mutated
//! ```

#![expect(clippy::expect_used, reason = "a test's panic is its verdict, in its helpers too")]

use muster_test_support::fuzz;
mod seeds;

use std::path::{Path, PathBuf};

use muster_cluster::fuzz::TARGETS;

/// The directory with the inputs of all targets.
fn saved_inputs() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../testing/fuzz/inputs")
}

#[test]
fn corpus_is_accepted() {
    fuzz::replay(TARGETS, &saved_inputs());
}

#[test]
fn mutated_corpus_is_accepted() {
    // This takes a second or two in a debug build.
    fuzz::run_all(
        TARGETS,
        |target| fuzz::saved(&saved_inputs(), target),
        |target| if target == "core" { 200 } else { 3_000 },
    );
}
