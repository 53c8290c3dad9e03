//! Aborts the process if a node never becomes idle. Virtual time does not advance then, so no timeout inside would
//! notice.

use std::sync::Once;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// The limit for a step. A step usually takes microseconds.
const LIMIT: Duration = Duration::from_secs(60);
/// A process that uses less CPU time than this during [`LIMIT`] is deadlocked. Even the lowest priority gets more.
const BLOCKED_CPU_TIME: Duration = Duration::from_millis(2);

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

fn cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default()
}

#[expect(clippy::print_stderr, reason = "the process ends")]
fn watch() {
    let mut busy = Duration::ZERO;
    loop {
        let (steps, began) = (STEPS.load(Ordering::Relaxed), cpu_time());
        std::thread::sleep(LIMIT);
        // The time between two runs is also shorter than the limit.
        if STEPS.load(Ordering::Relaxed) != steps {
            busy = Duration::ZERO;
            continue;
        }
        // At a low priority, the process may only have waited for a core.
        let used = cpu_time().saturating_sub(began);
        busy += used;
        if busy >= LIMIT || used < BLOCKED_CPU_TIME {
            eprintln!("seed {}: a node has not become idle for {LIMIT:?}", SEED.load(Ordering::Relaxed));
            std::process::abort();
        }
    }
}
