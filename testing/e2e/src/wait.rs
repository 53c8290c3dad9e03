//! Waits for conditions, never for a fixed time.

use std::time::{Duration, Instant};

/// The pause between two checks is a twentieth of the time waited so far, within these limits. So a long wait leaves
/// the processor to the servers, and the pause adds at most 5 ms or 5 % to a measured time or a deadline.
const MIN_PAUSE: Duration = Duration::from_millis(5);
const MAX_PAUSE: Duration = Duration::from_millis(100);

/// Calls `check` until it returns a value, and returns that.
///
/// # Panics
/// On a timeout. The message names the condition.
pub async fn eventually<T>(what: &str, within: Duration, check: impl AsyncFnMut() -> Option<T>) -> T {
    match until(within, check).await {
        Some(found) => found,
        None => panic!("timed out after {within:?} waiting for: {what}"),
    }
}

/// Calls `check` until it returns a value; `None` on a timeout.
pub async fn until<T>(within: Duration, mut check: impl AsyncFnMut() -> Option<T>) -> Option<T> {
    let began = Instant::now();
    loop {
        // Check the time first: if this process is delayed, an attempt that began before the deadline may end long
        // after it.
        let last = began.elapsed() >= within;
        if let Some(found) = check().await {
            return Some(found);
        }
        if last {
            return None;
        }
        tokio::time::sleep((began.elapsed() / 20).clamp(MIN_PAUSE, MAX_PAUSE)).await;
    }
}
