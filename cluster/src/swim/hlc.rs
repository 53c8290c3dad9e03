//! The hybrid logical clock that issues stamps, the incarnation numbers of this protocol.
//!
//! A stamp follows the wall clock. While the wall clock stands still or goes back, stamps count up from the last one
//! (Kulkarni et al., "Logical Physical Clocks", 2014). Two known problems of such clocks are avoided: a full counter
//! carries into the milliseconds instead of wrapping, and a wrong clock of another member cannot move this one far
//! ahead.

use std::fmt;
use std::time::Duration;

use super::config::DRIFT_BOUND;
use crate::time::Wall;

/// A hybrid logical time: 48 bits of milliseconds since the Unix epoch, then a counter of 16 bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Stamp(u64);

const COUNTER_BITS: u32 = 16;

/// The year 10889.
const MAX_MS: u64 = (1 << (64 - COUNTER_BITS)) - 1;

/// 2026-01-01. A clock that shows an earlier time is wrong. Without this bound, it would reject all stamps of other
/// members.
const BIRTH_OF_THE_PROTOCOL: u64 = 1_767_225_600_000;

const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

/// Stamps further ahead than this are rejected. Ten years tolerate a clock with a wrong year.
const MAX_AHEAD: Duration = YEAR.saturating_mul(10);

/// The clock follows a jump of the wall clock by this much at most. Other members would reject the stamp, and it
/// would stay on the disk after the wall clock was corrected. A machine that was off for longer counts up from its
/// last stamp until it hears from another member.
const MAX_JUMP: Duration = YEAR.saturating_mul(5);

impl Stamp {
    /// The lowest stamp. It means "never".
    pub const ZERO: Self = Self(0);

    /// From the bits on the wire and on the disk.
    #[must_use]
    pub const fn from_bits(bits: u64) -> Self {
        Self(bits)
    }

    /// The bits on the wire and on the disk.
    #[must_use]
    pub const fn to_bits(self) -> u64 {
        self.0
    }

    /// The first stamp of a millisecond.
    #[must_use]
    pub const fn at(wall: Wall) -> Self {
        let ms = wall.as_millis();
        Self(if ms > MAX_MS { MAX_MS } else { ms } << COUNTER_BITS)
    }

    /// The milliseconds.
    #[must_use]
    pub const fn wall(self) -> Wall {
        Wall::from_millis(self.0 >> COUNTER_BITS)
    }

    /// The counter.
    #[must_use]
    pub const fn counter(self) -> u16 {
        (self.0 & 0xffff) as u16
    }

    /// The next stamp. The highest stamp returns itself.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// The highest stamp that is accepted from the network. A member that is accused of the highest possible stamp
    /// could not refute.
    #[must_use]
    pub(super) fn believable(wall: Wall) -> Self {
        let from = wall.as_millis().max(BIRTH_OF_THE_PROTOCOL);
        Self::at(Wall::from_millis(from.saturating_add(millis(MAX_AHEAD))))
    }
}

impl fmt::Display for Stamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0 >> COUNTER_BITS, self.counter())
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// The clock.
#[derive(Debug, Clone)]
pub(super) struct Hlc {
    /// The last stamp that was issued or observed.
    last: Stamp,
}

/// Another member's stamp was too far ahead, so the clock ignored it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Drift;

impl Hlc {
    /// A clock that issues stamps above `last`.
    pub(super) const fn new(last: Stamp) -> Self {
        Self { last }
    }

    /// Issues a stamp above all earlier ones and above `above`.
    pub(super) fn tick(&mut self, wall: Wall, above: Stamp) -> Stamp {
        let known = self.last.max(above);
        let leap = wall.as_millis().saturating_sub(known.wall().as_millis());
        let follows = known == Stamp::ZERO || leap <= millis(MAX_JUMP);
        self.last = if follows { Stamp::at(wall).max(known.next()) } else { known.next() };
        self.last
    }

    /// Observes another member's stamp, so that later stamps are above it.
    pub(super) fn observe(&mut self, wall: Wall, heard: Stamp) -> Result<(), Drift> {
        if heard.wall().as_millis() > wall.as_millis().saturating_add(millis(DRIFT_BOUND)) {
            return Err(Drift);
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
        let full = Stamp::from_bits((7 << 16) | 0xffff);
        assert_eq!(full.next(), Stamp::at(Wall::from_millis(8)));
        assert_eq!(Stamp::from_bits(u64::MAX).next(), Stamp::from_bits(u64::MAX));
        assert_eq!(Stamp::at(Wall::from_millis(u64::MAX)).counter(), 0);
    }

    #[test]
    fn a_million_stamps_in_one_millisecond_differ() {
        let mut clock = Hlc::new(Stamp::ZERO);
        let mut last = Stamp::ZERO;
        for _ in 0..1_000_000 {
            let next = clock.tick(Wall::from_millis(5), Stamp::ZERO);
            assert!(next > last);
            last = next;
        }
        assert_eq!(last.wall(), Wall::from_millis(5 + 1_000_000 / 65_536));
    }

    #[test]
    fn a_leap_of_many_years_is_not_followed() {
        let today = Wall::from_millis(BIRTH_OF_THE_PROTOCOL);
        let leap = Wall::from_millis(2 * BIRTH_OF_THE_PROTOCOL);
        let mut clock = Hlc::new(Stamp::ZERO);
        let first = clock.tick(today, Stamp::ZERO);
        assert_eq!(clock.tick(leap, Stamp::ZERO), first.next());
        assert_eq!(clock.tick(leap, Stamp::at(leap)), Stamp::at(leap).next(), "a refutation may need it");
        let year = Wall::from_millis(BIRTH_OF_THE_PROTOCOL + millis(YEAR));
        assert_eq!(Hlc::new(first).tick(year, Stamp::ZERO), Stamp::at(year));
    }

    #[test]
    fn a_stamp_far_ahead_is_ignored() {
        let mut clock = Hlc::new(Stamp::ZERO);
        let wall = Wall::from_millis(1_000);
        assert_eq!(clock.observe(wall, Stamp::at(Wall::from_millis(1_501))), Err(Drift));
        assert_eq!(clock.tick(wall, Stamp::ZERO), Stamp::at(wall));
        assert_eq!(clock.observe(wall, Stamp::at(Wall::from_millis(1_500))), Ok(()));
        assert_eq!(clock.tick(wall, Stamp::ZERO), Stamp::at(Wall::from_millis(1_500)).next());
    }

    #[test]
    fn a_clock_in_1970_accepts_current_stamps() {
        let today = Stamp::at(Wall::from_millis(BIRTH_OF_THE_PROTOCOL + 1));
        assert!(today < Stamp::believable(Wall::from_millis(0)));
        assert!(Stamp::from_bits(u64::MAX) > Stamp::believable(Wall::from_millis(BIRTH_OF_THE_PROTOCOL)));
    }

    proptest! {
        #[test]
        fn stamps_only_rise(start: u64, steps in prop::collection::vec((any::<u64>(), any::<u64>(), any::<bool>()), 1..64)) {
            // Leaves room for a next stamp in every step.
            let start = Stamp::from_bits(start >> 2);
            let mut clock = Hlc::new(start);
            let mut last = start;
            for (wall, heard, refute) in steps {
                let wall = Wall::from_millis(wall >> 20);
                let heard = Stamp::from_bits(heard >> 2);
                let pushed = clock.observe(wall, heard).is_ok();
                let next = clock.tick(wall, if refute { heard } else { Stamp::ZERO });
                prop_assert!(next > last, "{next} after {last}");
                prop_assert!(!(pushed || refute) || next > heard, "{next} after hearing {heard}");
                last = next;
            }
        }

        #[test]
        fn bits_keep_the_order(a: u64, b: u64) {
            let a = Stamp::from_bits(a);
            let b = Stamp::from_bits(b);
            prop_assert_eq!(a.cmp(&b), (a.wall(), a.counter()).cmp(&(b.wall(), b.counter())));
        }
    }
}
