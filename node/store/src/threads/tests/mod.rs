//! Lets a seed decide how the store's threads interleave.
//!
//! shuttle and loom do the same, but their locks work only inside their own runs, so the crate would need a second build
//! for all other tests. They also run threads as coroutines, which tokio's thread-local state does not survive.

pub(crate) mod crash;
pub(crate) mod locks;
pub(crate) mod scheduler;

/// Runs the seeds in the variable `SEEDS`, such as `100..200`. Without it, runs three seeds, and then more until `run`
/// reports that all situations have occurred. Which seed meets a situation changes with the code.
pub(crate) async fn run_seeds(mut run: impl AsyncFnMut(u64) -> bool) {
    if let Ok(text) = std::env::var("SEEDS") {
        let (start, end) = text.split_once("..").expect("SEEDS must be a range, such as 100..200");
        for seed in start.parse().unwrap()..end.parse().unwrap() {
            run(seed).await;
        }
        return;
    }
    for seed in 0..100 {
        if run(seed).await && seed >= 2 {
            return;
        }
    }
    panic!("some situation has never occurred");
}
