//! Rate-limits moves and repairs, so that client requests get most of the network, disk and CPU.

use std::time::Duration;

use muster_ring_core::Record;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// The minimum number of bytes charged per record, because a smaller record takes just as much CPU time.
pub(crate) const MIN_RECORD_COST: usize = 128;
/// How far work may run ahead of the rate limit without sleeping. Shorter sleeps are not possible, because timers have
/// a resolution of one millisecond.
const BURST: Duration = Duration::from_millis(2);
/// The maximum pause after a batch of work. The pause normally equals the batch's duration, but a batch that took
/// longer than this was suspended or waiting for a hung disk, not using the CPU.
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// A rate limiter shared by all of the node's slot moves and repairs.
#[derive(Debug)]
pub(crate) struct Throttle {
    bytes_per_second: f64,
    /// The earliest time at which more work may start without exceeding the rate limit.
    next_free_at: Mutex<Instant>,
    /// The end of the pause that [`Self::run_batch_and_pause`] imposes after each batch of work.
    paused_until: Mutex<Instant>,
}

impl Throttle {
    pub(crate) fn new(bytes_per_second: u64) -> Self {
        let now = || Mutex::new(Instant::now());
        Self { bytes_per_second: bytes_per_second.max(1) as f64, next_free_at: now(), paused_until: now() }
    }

    /// Waits until the rate allows more work, and charges `bytes` to the budget.
    pub(crate) async fn acquire_bytes(&self, bytes: usize) {
        let now = Instant::now();
        let start = {
            let mut paid = self.next_free_at.lock();
            let start = now.max(*paid);
            *paid = start + Duration::from_secs_f64(bytes as f64 / self.bytes_per_second);
            start
        };
        if bytes > 0 && start > now + BURST {
            sleep_until(start).await;
        }
    }

    /// Runs `work`, a batch that changes many records, and delays the next batch by as long as this batch took. Batches
    /// thus use at most half of the thread's time, which leaves the rest for client requests.
    pub(crate) async fn run_batch_and_pause<T>(&self, work: impl FnOnce() -> T) -> T {
        // Poll instead of queuing fairly. A stalled task at the head of a queue, for example because its peer has
        // stopped reading, would block all other tasks.
        while let Some(paused_until) = self.pause_deadline() {
            sleep_until(paused_until).await;
        }
        let began = Instant::now();
        let result = work();
        let took = began.elapsed();
        let mut paused_until = self.paused_until.lock();
        *paused_until = began.max(*paused_until) + took + took.min(MAX_PAUSE);
        result
    }

    fn pause_deadline(&self) -> Option<Instant> {
        Some(*self.paused_until.lock()).filter(|paused_until| *paused_until > Instant::now() + BURST / 2)
    }
}

/// Returns the number of bytes to charge to the throttle for transferring `record`.
pub(crate) fn record_cost_bytes(key: &[u8], record: &Record) -> usize {
    MIN_RECORD_COST.max(key.len() + record.size())
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use futures_util::future::join_all;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn all_tasks_share_the_rate_and_save_nothing_up() {
        let throttle = Throttle::new(1000);
        tokio::time::sleep(Duration::from_secs(60)).await;
        let began = Instant::now();
        join_all((0..11).map(|_| throttle.acquire_bytes(500))).await;
        assert_eq!(began.elapsed(), Duration::from_secs(5));
    }

    #[tokio::test(start_paused = true)]
    async fn work_leaves_half_of_the_time_to_requests() {
        let throttle = Throttle::new(1);
        let began = Instant::now();
        let work = || tokio::time::advance(Duration::from_millis(5)).now_or_never();
        join_all((0..11).map(|_| throttle.run_batch_and_pause(work))).await;
        assert_eq!(began.elapsed(), Duration::from_millis(11 * 5 + 10 * 5));
    }
}
