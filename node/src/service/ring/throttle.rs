//! Limits the rate of moves and repairs, so that requests keep most of the network, the disk and the processor.

use std::time::Duration;

use muster_ring_core::Record;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// The minimum cost of a record, in bytes. A short record takes as much processor time as one of this size.
pub(super) const MIN_COST: usize = 128;
/// Work may be this far ahead of the rate, because timers have steps of a millisecond.
const BURST: Duration = Duration::from_millis(2);
/// The longest pause. Work that takes more than a second was suspended, or waited for a disk that hangs.
const MAX_REST: Duration = Duration::from_secs(1);

/// One budget for all background work of a node.
#[derive(Debug)]
pub(super) struct Throttle {
    bytes_per_second: f64,
    /// When all work so far is paid for.
    paid: Mutex<Instant>,
    /// When the pause after the last work ends.
    rested: Mutex<Instant>,
}

impl Throttle {
    pub(super) fn new(bytes_per_second: u64) -> Self {
        let now = || Mutex::new(Instant::now());
        Self { bytes_per_second: bytes_per_second.max(1) as f64, paid: now(), rested: now() }
    }

    /// Waits until the work before is paid for, and charges these bytes.
    pub(super) async fn spend(&self, bytes: usize) {
        let now = Instant::now();
        let turn = {
            let mut paid = self.paid.lock();
            let turn = now.max(*paid);
            *paid = turn + Duration::from_secs_f64(bytes as f64 / self.bytes_per_second);
            turn
        };
        if bytes > 0 && turn > now + BURST {
            sleep_until(turn).await;
        }
    }

    /// Runs work that changes many records. It gets at most half of the time, because the thread also answers requests.
    pub(super) async fn run<T>(&self, work: impl FnOnce() -> T) -> T {
        // Tasks do not queue. The first in a queue could block all others, for example while its peer does not read.
        while let Some(rested) = self.rests_until() {
            sleep_until(rested).await;
        }
        let began = Instant::now();
        let result = work();
        let took = began.elapsed();
        let mut rested = self.rested.lock();
        *rested = began.max(*rested) + took + took.min(MAX_REST);
        result
    }

    fn rests_until(&self) -> Option<Instant> {
        Some(*self.rested.lock()).filter(|rested| *rested > Instant::now() + BURST / 2)
    }
}

/// The bytes that a record counts for.
pub(super) fn cost(key: &[u8], record: &Record) -> usize {
    MIN_COST.max(key.len() + record.size())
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
        join_all((0..11).map(|_| throttle.spend(500))).await;
        assert_eq!(began.elapsed(), Duration::from_secs(5));
    }

    #[tokio::test(start_paused = true)]
    async fn work_leaves_half_of_the_time_to_requests() {
        let throttle = Throttle::new(1);
        let began = Instant::now();
        let work = || tokio::time::advance(Duration::from_millis(5)).now_or_never();
        join_all((0..11).map(|_| throttle.run(work))).await;
        assert_eq!(began.elapsed(), Duration::from_millis(11 * 5 + 10 * 5));
    }
}
