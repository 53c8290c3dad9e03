//! Aborts the process if a node never becomes idle. Virtual time does not advance then, so no timeout inside would
//! notice.

use std::sync::Once;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The limit for a step. A step usually takes microseconds.
const LIMIT: Duration = Duration::from_secs(60);

static SEED: AtomicU64 = AtomicU64::new(0);
static STEPS: AtomicU64 = AtomicU64::new(0);

/// Call this at the beginning of a run.
pub fn begin(seed: u64) {
    static THREAD: Once = Once::new();
    SEED.store(seed, Ordering::Relaxed);
    THREAD.call_once(|| drop(std::thread::spawn(watch)));
}

/// Call this after each step.
pub fn step() {
    STEPS.fetch_add(1, Ordering::Relaxed);
}

#[expect(clippy::print_stderr, reason = "the process ends")]
fn watch() {
    loop {
        let before = STEPS.load(Ordering::Relaxed);
        std::thread::sleep(LIMIT);
        // The time between two runs is also shorter than the limit.
        if STEPS.load(Ordering::Relaxed) == before {
            eprintln!("seed {}: a node was busy for {LIMIT:?} without becoming idle", SEED.load(Ordering::Relaxed));
            std::process::abort();
        }
    }
}
