//! The hybrid logical clock (HLC). Its timestamps serve as SWIM's incarnation numbers.
//!
//! A timestamp follows the wall clock. While the wall clock stands still or goes back, timestamps count up from the
//! last one (Kulkarni et al., "Logical Physical Clocks", 2014). This implementation avoids two known pitfalls: a full
//! counter carries into the milliseconds instead of wrapping, and another member's wrong clock cannot drag ours far
//! ahead.

use std::fmt;
use std::time::Duration;

use crate::swim::config::DRIFT_BOUND;
use crate::time::Wall;

/// An HLC timestamp, used as an incarnation number: 48 bits of milliseconds since the Unix epoch, followed by a 16-bit
/// counter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct HlcTimestamp(u64);

const COUNTER_BITS: u32 = 16;

/// The largest millisecond value that fits into a timestamp, which is in the year 10889.
const MAX_MS: u64 = (1 << (64 - COUNTER_BITS)) - 1;

/// The earliest plausible wall-clock time, 2026-01-01. An earlier reading is treated as this time, because a machine
/// with a reset clock would otherwise reject all timestamps of other members.
const MIN_WALL_MS: u64 = 1_767_225_600_000;

const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

/// Timestamps that are further in the future than this are rejected. The limit is ten years, so that a clock set to the
/// wrong year is tolerated.
const MAX_AHEAD: Duration = YEAR.saturating_mul(10);

/// The largest forward jump of the wall clock that the HLC follows. A timestamp after a larger jump could be rejected
/// by other members, and would stay on disk after the wall clock was corrected. After such a jump, the HLC counts up
/// from its last timestamp instead.
const MAX_JUMP: Duration = YEAR.saturating_mul(5);

impl HlcTimestamp {
    /// The lowest timestamp. It means "never".
    pub const ZERO: Self = Self(0);

    /// Creates a timestamp from its wire and disk representation.
    #[must_use]
    pub const fn from_bits(bits: u64) -> Self {
        Self(bits)
    }

    /// Returns the wire and disk representation.
    #[must_use]
    pub const fn to_bits(self) -> u64 {
        self.0
    }

    /// Returns the lowest timestamp within the given wall-clock millisecond.
    #[must_use]
    pub const fn from_wall(wall: Wall) -> Self {
        let ms = wall.as_millis();
        Self(if ms > MAX_MS { MAX_MS } else { ms } << COUNTER_BITS)
    }

    /// Returns the wall-clock part of the timestamp.
    #[must_use]
    pub const fn wall(self) -> Wall {
        Wall::from_millis(self.0 >> COUNTER_BITS)
    }

    /// Returns the counter that orders timestamps within one millisecond.
    #[must_use]
    pub const fn counter(self) -> u16 {
        (self.0 & 0xffff) as u16
    }

    /// Returns the next timestamp, saturating at the maximum.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// Returns the highest timestamp that is accepted from the network. A member refutes a suspicion by issuing a
    /// higher timestamp, so without a limit, a suspicion with the maximum timestamp could never be refuted.
    #[must_use]
    pub(crate) fn max_plausible(wall: Wall) -> Self {
        let from = wall.as_millis().max(MIN_WALL_MS);
        Self::from_wall(Wall::from_millis(from.saturating_add(duration_to_millis(MAX_AHEAD))))
    }
}

impl fmt::Display for HlcTimestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0 >> COUNTER_BITS, self.counter())
    }
}

fn duration_to_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// A hybrid logical clock, which issues strictly increasing timestamps.
#[derive(Debug, Clone)]
pub(crate) struct Hlc {
    /// The last timestamp that was issued or observed.
    last: HlcTimestamp,
}

/// Another member's timestamp was too far ahead, so the clock ignored it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ExcessiveDrift;

impl Hlc {
    /// Creates a clock whose timestamps are all higher than `last`.
    pub(crate) const fn new(last: HlcTimestamp) -> Self {
        Self { last }
    }

    /// Issues a timestamp that is higher than all earlier timestamps, and higher than the argument `above`.
    pub(crate) fn next_timestamp(&mut self, wall: Wall, above: HlcTimestamp) -> HlcTimestamp {
        let known = self.last.max(above);
        let leap = wall.as_millis().saturating_sub(known.wall().as_millis());
        let follows = known == HlcTimestamp::ZERO || leap <= duration_to_millis(MAX_JUMP);
        self.last = if follows { HlcTimestamp::from_wall(wall).max(known.next()) } else { known.next() };
        self.last
    }

    /// Advances the clock to `heard`, a timestamp from another member. Fails without a change if `heard` is too far
    /// ahead of the wall clock.
    pub(crate) fn observe(&mut self, wall: Wall, heard: HlcTimestamp) -> Result<(), ExcessiveDrift> {
        if heard.wall().as_millis() > wall.as_millis().saturating_add(duration_to_millis(DRIFT_BOUND)) {
            return Err(ExcessiveDrift);
        }
        self.last = self.last.max(heard);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_full_counter_carries() {
        let full = HlcTimestamp::from_bits((7 << 16) | 0xffff);
        assert_eq!(full.next(), HlcTimestamp::from_wall(Wall::from_millis(8)));
        assert_eq!(HlcTimestamp::from_bits(u64::MAX).next(), HlcTimestamp::from_bits(u64::MAX));
        assert_eq!(HlcTimestamp::from_wall(Wall::from_millis(u64::MAX)).counter(), 0);
    }

    #[test]
    fn a_million_timestamps_in_one_millisecond_differ() {
        let mut clock = Hlc::new(HlcTimestamp::ZERO);
        let mut last = HlcTimestamp::ZERO;
        for _ in 0..1_000_000 {
            let next = clock.next_timestamp(Wall::from_millis(5), HlcTimestamp::ZERO);
            assert!(next > last);
            last = next;
        }
        assert_eq!(last.wall(), Wall::from_millis(5 + 1_000_000 / 65_536));
    }

    #[test]
    fn a_leap_of_many_years_is_not_followed() {
        let today = Wall::from_millis(MIN_WALL_MS);
        let leap = Wall::from_millis(2 * MIN_WALL_MS);
        let mut clock = Hlc::new(HlcTimestamp::ZERO);
        let first = clock.next_timestamp(today, HlcTimestamp::ZERO);
        assert_eq!(clock.next_timestamp(leap, HlcTimestamp::ZERO), first.next());
        assert_eq!(
            clock.next_timestamp(leap, HlcTimestamp::from_wall(leap)),
            HlcTimestamp::from_wall(leap).next(),
            "a refutation may need it"
        );
        let year = Wall::from_millis(MIN_WALL_MS + duration_to_millis(YEAR));
        assert_eq!(Hlc::new(first).next_timestamp(year, HlcTimestamp::ZERO), HlcTimestamp::from_wall(year));
    }

    #[test]
    fn a_timestamp_far_ahead_is_ignored() {
        let mut clock = Hlc::new(HlcTimestamp::ZERO);
        let wall = Wall::from_millis(1_000);
        assert_eq!(clock.observe(wall, HlcTimestamp::from_wall(Wall::from_millis(1_501))), Err(ExcessiveDrift));
        assert_eq!(clock.next_timestamp(wall, HlcTimestamp::ZERO), HlcTimestamp::from_wall(wall));
        assert_eq!(clock.observe(wall, HlcTimestamp::from_wall(Wall::from_millis(1_500))), Ok(()));
        assert_eq!(
            clock.next_timestamp(wall, HlcTimestamp::ZERO),
            HlcTimestamp::from_wall(Wall::from_millis(1_500)).next()
        );
    }

    #[test]
    fn a_clock_in_1970_accepts_current_timestamps() {
        let today = HlcTimestamp::from_wall(Wall::from_millis(MIN_WALL_MS + 1));
        assert!(today < HlcTimestamp::max_plausible(Wall::from_millis(0)));
        assert!(HlcTimestamp::from_bits(u64::MAX) > HlcTimestamp::max_plausible(Wall::from_millis(MIN_WALL_MS)));
    }

    proptest! {
        #[test]
        fn timestamps_only_rise(start: u64,
            steps in prop::collection::vec((any::<u64>(), any::<u64>(), any::<bool>()), 1..64)) {
            // Leaves room for a next timestamp in every step.
            let start = HlcTimestamp::from_bits(start >> 2);
            let mut clock = Hlc::new(start);
            let mut last = start;
            for (wall, heard, refute) in steps {
                let wall = Wall::from_millis(wall >> 20);
                let heard = HlcTimestamp::from_bits(heard >> 2);
                let pushed = clock.observe(wall, heard).is_ok();
                let next = clock.next_timestamp(wall, if refute { heard } else { HlcTimestamp::ZERO });
                prop_assert!(next > last, "{next} after {last}");
                prop_assert!(!(pushed || refute) || next > heard, "{next} after hearing {heard}");
                last = next;
            }
        }

        #[test]
        fn bits_keep_the_order(a: u64, b: u64) {
            let a = HlcTimestamp::from_bits(a);
            let b = HlcTimestamp::from_bits(b);
            prop_assert_eq!(a.cmp(&b), (a.wall(), a.counter()).cmp(&(b.wall(), b.counter())));
        }
    }
}
