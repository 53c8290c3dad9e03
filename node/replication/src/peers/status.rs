//! Tracks whether a peer is reachable, and which errors have occurred during its current outage.

use std::collections::VecDeque;

use tokio::time::Instant;

/// How many different errors are remembered for each peer. Beyond that, the oldest error is forgotten.
const MAX_RECENT_ERRORS: usize = 8;

/// The result of the last attempt to reach a peer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PeerStatus {
    /// Whether the last attempt succeeded and no connection has broken since.
    pub connected: bool,
    /// The last error, if the peer is not connected.
    pub last_error: Option<String>,
    /// When the first of the current errors occurred.
    pub failing_since: Option<Instant>,
    /// Whether the last error is that one of the two nodes declined the connection.
    pub declined: bool,
    /// The wire version of the last connection.
    pub version: Option<u16>,
}

/// Keeps the status of one peer up to date.
#[derive(Debug, Default)]
pub(super) struct StatusTracker {
    status: PeerStatus,
    /// The different errors since the last successful attempt, oldest first. One outage can cause several errors: for
    /// example, attempts to reach a dead host alternate between a timeout and "No route to host".
    recent_errors: VecDeque<String>,
    last_success: Option<Instant>,
}

impl StatusTracker {
    pub(super) fn status(&self) -> &PeerStatus {
        &self.status
    }

    /// Records a new connection that uses the wire version `version`.
    pub(super) fn record_success(&mut self, version: u16) {
        self.status = PeerStatus { connected: true, version: Some(version), ..PeerStatus::default() };
        self.recent_errors.clear();
        self.last_success = Some(Instant::now());
    }

    /// Records that an attempt to connect failed. Returns whether `error` is new in the current outage.
    pub(super) fn record_failed_attempt(&mut self, error: &str, declined: bool) -> bool {
        self.record_disconnect(error.to_owned(), declined);
        if self.recent_errors.iter().any(|recent| recent == error) {
            return false;
        }
        if self.recent_errors.len() == MAX_RECENT_ERRORS {
            self.recent_errors.pop_front();
        }
        self.recent_errors.push_back(error.to_owned());
        true
    }

    /// Records that a connection broke, unless a newer one has been made. An idle connection to a machine that has
    /// rebooted breaks only much later, and nothing would correct the status.
    pub(super) fn record_broken_connection(&mut self, opened: Instant, error: String) {
        if self.last_success <= Some(opened) {
            self.record_disconnect(error, false);
        }
    }

    fn record_disconnect(&mut self, error: String, declined: bool) {
        self.status.declined = declined;
        self.status.connected = false;
        self.status.failing_since.get_or_insert_with(Instant::now);
        self.status.last_error = Some(error);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_error_is_new_once_per_outage() {
        let mut tracker = StatusTracker::default();
        let errors = ["timed out", "no route", "timed out", "no route", "refused", "timed out"];
        assert_eq!(
            errors.map(|error| tracker.record_failed_attempt(error, false)),
            [true, true, false, false, true, false]
        );
        assert_eq!(tracker.status().last_error.as_deref(), Some("timed out"));

        tracker.record_success(1);
        assert!(tracker.record_failed_attempt("timed out", false));
    }

    #[test]
    fn the_oldest_error_is_forgotten() {
        let mut tracker = StatusTracker::default();
        for number in 0..=MAX_RECENT_ERRORS {
            tracker.record_failed_attempt(&number.to_string(), false);
        }
        assert!(!tracker.record_failed_attempt("1", false));
        assert!(tracker.record_failed_attempt("0", false));
    }

    #[test]
    fn only_the_newest_connection_counts_when_it_breaks() {
        let mut tracker = StatusTracker::default();
        let earlier = Instant::now() - std::time::Duration::from_secs(1);
        tracker.record_success(1);
        tracker.record_broken_connection(earlier, "timed out".to_owned());
        assert!(tracker.status().connected);
        tracker.record_broken_connection(Instant::now(), "reset".to_owned());
        assert_eq!(tracker.status().last_error.as_deref(), Some("reset"));
    }
}
