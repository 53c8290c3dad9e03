//! Lets frequent renewals share their work on the leader.
//!
//! Each renewal needs a round of heartbeats, and the renewal of a long lease also needs a log entry. Those cost far more
//! than the renewal itself, and only renewals that wait at the same time share them. So while renewals are frequent, the
//! leader collects them for a moment. To a lease, that is no different from a slower network.

use std::time::Duration;

use tokio::time::Instant;

/// How long renewals are collected. It is negligible beside a TTL.
const WINDOW: Duration = Duration::from_millis(3);
/// Renewals are collected if the previous window had at least this many. Fewer would gain little by waiting.
const MIN_RENEWALS: usize = 4;

/// The current window of renewals.
#[derive(Debug, Default)]
pub(in crate::raft) struct RenewalWindow {
    end: Option<Instant>,
    renewals: usize,
    is_collecting: bool,
}

impl RenewalWindow {
    /// Counts a renewal that arrives at `now`, and returns until when it should wait for others, if at all.
    pub(super) fn add_renewal(&mut self, now: Instant) -> Option<Instant> {
        if self.end.is_none_or(|end| now >= end) {
            *self = Self { end: Some(now + WINDOW), renewals: 0, is_collecting: self.renewals >= MIN_RENEWALS };
        }
        self.renewals += 1;
        self.end.filter(|_| self.is_collecting)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewals_wait_for_each_other_only_while_they_are_frequent() {
        let start = Instant::now();
        let mut window = RenewalWindow::default();
        // Returns when renewals that arrive at these times go on. All times are in milliseconds.
        let mut run = |arrivals: &[u64]| {
            let arrivals = arrivals.iter().map(|ms| start + Duration::from_millis(*ms));
            Vec::from_iter(arrivals.map(|now| (window.add_renewal(now).unwrap_or(now) - start).as_millis()))
        };
        assert_eq!(run(&[0, 1, 2, 3, 4, 5]), [0, 1, 2, 3, 4, 5]);
        assert_eq!(run(&[10, 10, 11, 12]), [10, 10, 11, 12]);
        assert_eq!(run(&[13, 14, 14, 15]), [16; 4]);
        // A client that waits for each response is delayed once, and then no more.
        assert_eq!(run(&[17, 21, 22]), [20, 21, 22]);
    }
}
