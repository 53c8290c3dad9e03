//! Finds the revision for a wall-clock time, using the times that leaders have recorded.
//!
//! ```text
//! second     100   103   104
//! revision     7     9    12       at the start of second 103, the store was at revision 7
//! ```

use muster_api::time::Time;

/// How far a later time may be below an earlier one before that counts as a jump of the clock, in seconds.
/// The clocks of two leaders always differ a little.
pub(crate) const MAX_STEP_BACK: u64 = 10;

/// Why a time does not map to exactly one revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages document the variants")]
pub enum UnknownTime {
    #[error("this time is in the future")]
    Future,
    #[error("this time is before the history begins; use a time after {0}")]
    TooEarly(Time),
    #[error("this time is ambiguous, because the leader's clock jumped past it; use a revision")]
    Ambiguous,
    #[error("the history has no timestamps yet; use a revision")]
    NoTimes,
}

/// A search for the revision that the store had at the start of a given second.
#[derive(Debug)]
pub struct TimeSearch {
    wanted: u64,
    /// The lowest of the times that were recorded so far.
    lowest: u64,
    /// The last time before `wanted`, and the revision at that time.
    result: Result<(u64, u64), UnknownTime>,
}

impl TimeSearch {
    /// Starts a search for the time `wanted`, in seconds since 1970.
    pub fn new(wanted: u64) -> Self {
        Self { wanted, lowest: u64::MAX, result: Err(UnknownTime::NoTimes) }
    }

    /// Records that the store was at `revision` during `second`. Calls must be ordered from the newest revision to the
    /// oldest.
    pub fn record_revision_time(&mut self, second: u64, revision: u64) {
        let is_earlier = second < self.wanted;
        self.result = match (self.result, is_earlier) {
            // If the clock had stepped back to `time`, it may have been behind, and those writes may have happened after
            // the wanted time.
            (Ok((time, _)), true) if second.saturating_sub(time) > MAX_STEP_BACK => Err(UnknownTime::Ambiguous),
            (Ok(found), true) => Ok(found),
            (Ok(_), false) | (Err(UnknownTime::Ambiguous), _) => Err(UnknownTime::Ambiguous),
            // `next` is the time of the next writes. If the clock later stepped back from it, it was ahead, and those
            // writes may have happened before the wanted time.
            (Err(UnknownTime::TooEarly(Time::At(next))), true) if next - self.lowest > MAX_STEP_BACK => {
                Err(UnknownTime::Ambiguous)
            }
            (Err(_), true) => Ok((second, revision)),
            (Err(_), false) => Err(UnknownTime::TooEarly(Time::At(second))),
        };
        self.lowest = self.lowest.min(second);
    }

    /// Returns the result of the search. Call this after passing all recorded times to [`Self::record_revision_time`].
    pub fn finish(self) -> Result<u64, UnknownTime> {
        self.result.map(|(_, revision)| revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find(wanted: u64, facts: &[(u64, u64)]) -> Result<u64, UnknownTime> {
        let mut search = TimeSearch::new(wanted);
        facts.iter().rev().for_each(|(second, revision)| search.record_revision_time(*second, *revision));
        search.finish()
    }

    #[test]
    fn a_time_means_the_last_revision_before_it() {
        let facts = [(100, 7), (103, 9), (104, 12)];
        assert_eq!([101, 103, 104, 105].map(|wanted| find(wanted, &facts).unwrap()), [7, 7, 9, 12]);
        assert_eq!(find(100, &facts), Err(UnknownTime::TooEarly(Time::At(100))));
        assert_eq!(find(100, &[]), Err(UnknownTime::NoTimes));
    }

    #[test]
    fn only_the_times_that_came_twice_are_ambiguous() {
        let facts = [(100, 7), (110, 9), (105, 12), (120, 13)];
        assert_eq!([105, 106, 111].map(|wanted| find(wanted, &facts)), [Ok(7), Err(UnknownTime::Ambiguous), Ok(12)]);
    }

    #[test]
    fn the_times_during_which_the_clock_was_ahead_are_ambiguous() {
        let facts = [(100, 7), (102, 8), (3_703, 9), (106, 12)];
        assert_eq!(find(102, &facts), Ok(7));
        assert_eq!([103, 106].map(|wanted| find(wanted, &facts)), [Err(UnknownTime::Ambiguous); 2]);
        assert_eq!(find(106, &facts[..3]), Ok(8), "an idle hour is not a jump");
    }

    #[test]
    fn the_times_during_which_the_clock_was_behind_are_ambiguous() {
        let facts = [(3_700, 7), (103, 8), (105, 9), (3_708, 12)];
        assert_eq!([3_701, 3_708].map(|wanted| find(wanted, &facts)), [Err(UnknownTime::Ambiguous); 2]);
        assert_eq!(find(3_704, &facts[..3]), Err(UnknownTime::Ambiguous));
        assert_eq!(find(3_709, &facts), Ok(12));
    }
}
