//! Lets a seed decide how the store's threads interleave.
//!
//! shuttle and loom do the same, but their locks work only inside their own runs, so the crate would need a second build
//! for all other tests. They also run threads as coroutines, which tokio's thread-local state does not survive.

pub(crate) mod crash;
pub(crate) mod locks;
pub(crate) mod scheduler;

use muster_test_support::seeds;

/// Runs the seeds that `MUSTER_SEED` selects. Without it, runs three seeds, and then more until `run` reports
/// that all situations have occurred. Which seed meets a situation changes with the code.
pub(crate) async fn run_seeds(mut run: impl AsyncFnMut(u64) -> bool) {
    for seed in seeds::all(0..100) {
        if run(seed).await && seed >= 2 && seeds::are_default() {
            return;
        }
    }
    assert!(!seeds::are_default(), "some situation has never occurred");
}
