//! Finds a wall-clock time in an archive, although the leaders' clocks may have jumped.
//!
//! ```text
//! wanted: 105      100  103 | 106  109      found
//!                  100  900   103 | 106     refused: a late reading precedes an early one
//!                  100    3 | 106  109      refused: the clock was behind, so 3 may really be late
//!                  100 | 900  106  109      refused: the clock was ahead, so 900 may really be early
//! ```

use muster_api::time::Time;
use muster_store::model::kv::times::{TimeSearch, UnknownTime};

use super::ArchiveError;

/// Returns how many of a clock's `readings`, which are in log order, were taken before the second `wanted`.
///
/// The rule: all early readings must precede all late ones, and the clock must have stepped back neither to the last
/// early reading nor from the first late one. The few seconds by which the clocks of two leaders differ are no step.
pub(super) fn find_time(wanted: u64, readings: impl IntoIterator<Item = u64>) -> Result<usize, ArchiveError> {
    let mut search = TimeSearch::new(wanted);
    for (count, time) in Vec::from_iter((1..).zip(readings)).into_iter().rev() {
        search.record_revision_time(time, count);
    }
    match search.finish() {
        Err(UnknownTime::Ambiguous) => Err(ArchiveError::AmbiguousTime(Time::At(wanted))),
        found => Ok(found.unwrap_or(0) as usize),
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_correct_clock_finds_every_time(mut times in vec(0..900_u64, 0..12), wanted in 0..999_u64) {
            times.sort_unstable();
            let early = times.partition_point(|time| *time < wanted);
            prop_assert_eq!(find_time(wanted, times).ok(), Some(early));
        }

        #[test]
        fn a_clock_that_was_wrong_for_a_while_never_finds_a_wrong_place(
            mut times in vec(1_000..1_060_u64, 12),
            wanted in 990..1_070_u64,
            (first, length) in (1..6_usize, 1..6_usize),
            error in prop_oneof![-999..-80_i64, 80..999_i64],
        ) {
            times.sort_unstable();
            let early = times.partition_point(|time| *time < wanted);
            times[first..first + length].iter_mut().for_each(|time| *time = time.saturating_add_signed(error));
            // The jump is harmless if it leads away from the wanted time, and a correct reading lies in between.
            let is_harmless = if error > 0 { early < first } else { early > first + length };
            prop_assert_eq!(find_time(wanted, times).ok(), is_harmless.then_some(early));
        }
    }
}
