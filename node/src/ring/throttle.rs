//! Limits the rate of moves and repairs, so that requests keep most of the network, the disk and the processor.

use std::time::Duration;

use muster_ring::Record;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// The minimum cost of a record, in bytes. A short record takes as much processor time as one of this size.
pub(super) const LEAST: usize = 128;
/// Work may be this far ahead of the rate, because timers have steps of a millisecond.
const BURST: Duration = Duration::from_millis(2);

/// One budget for all background work of a node.
#[derive(Debug)]
pub(super) struct Throttle {
    bytes_per_second: f64,
    /// When all work so far is paid for.
    paid: Mutex<Instant>,
}

impl Throttle {
    pub(super) fn new(bytes_per_second: u64) -> Self {
        Self { bytes_per_second: bytes_per_second.max(1) as f64, paid: Mutex::new(Instant::now()) }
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
}

/// The bytes that a record counts for.
pub(super) fn cost(key: &[u8], record: &Record) -> usize {
    LEAST.max(key.len() + record.size())
}

#[cfg(test)]
mod tests {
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
}
