//! Compares this node's wall clock with the clocks of the voters.
//!
//! ```text
//! voters   a 12:00:00   b 12:00:00   c 14:00:00
//! offset   a 0          b 0          c +2 h
//! ```
//!
//! A node's offset is the smallest distance from its own clock within which the clocks of a majority of the voters lie.
//! So one wrong clock affects only its own node, and if no majority agrees, every node has a large offset.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use uuid::Uuid;

use crate::clock::MAX_CLOCK_SKEW;
use crate::uptime::Uptime;

/// The last wall-clock time that each voter reported, and when it did. This node extrapolates the voter's current time
/// with its own monotonic clock, so a reading stays useful while the voter is down.
#[derive(Debug, Default)]
pub(super) struct VoterClocks(BTreeMap<Uuid, (Duration, Uptime)>);

impl VoterClocks {
    /// Records that a voter's clock showed `wall_clock` at the local time `at`.
    pub(super) fn record_reading(&mut self, voter: Uuid, wall_clock: Duration, at: Uptime) {
        self.0.insert(voter, (wall_clock, at));
    }

    /// Forgets the nodes that no longer vote.
    pub(super) fn retain_voters(&mut self, voters: &BTreeSet<Uuid>) {
        self.0.retain(|id, _| voters.contains(id));
    }

    /// Returns by how many milliseconds `wall_clock`, the clock of node `me`, is ahead of the majority. Returns `None`
    /// until a majority of the clocks is known.
    pub(super) fn offset_from_majority_ms(
        &self,
        me: Uuid,
        voters: &BTreeSet<Uuid>,
        wall_clock: Duration,
        now: Uptime,
    ) -> Option<i64> {
        self.offsets_from_voters_ms(me, voters, wall_clock, now).get(voters.len() / 2).copied()
    }

    /// Like [`Self::offset_from_majority_ms`], but only if the clocks of a majority agree with each other. Otherwise
    /// there is no time that a node could use instead of its own.
    pub(super) fn offset_from_agreeing_majority_ms(
        &self,
        me: Uuid,
        voters: &BTreeSet<Uuid>,
        wall_clock: Duration,
        now: Uptime,
    ) -> Option<i64> {
        let offsets = self.offsets_from_voters_ms(me, voters, wall_clock, now);
        for candidate in &offsets {
            let agreeing =
                offsets.iter().filter(|other| Duration::from_millis(other.abs_diff(*candidate)) <= MAX_CLOCK_SKEW);
            if agreeing.count() > voters.len() / 2 {
                return Some(*candidate);
            }
        }
        None
    }

    /// Returns how many milliseconds `wall_clock` is ahead of each known voter clock, sorted by absolute value.
    fn offsets_from_voters_ms(&self, me: Uuid, voters: &BTreeSet<Uuid>, wall_clock: Duration, now: Uptime) -> Vec<i64> {
        let millis = |time: Duration| i64::try_from(time.as_millis()).unwrap_or(i64::MAX);
        let mut offsets = Vec::new();
        for voter in voters {
            if *voter == me {
                offsets.push(0);
            } else if let Some((reading, at)) = self.0.get(voter) {
                let theirs = reading.saturating_add(now.since_boot().saturating_sub(at.since_boot()));
                offsets.push(millis(wall_clock) - millis(theirs));
            }
        }
        offsets.sort_by_key(|offset| offset.unsigned_abs());
        offsets
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The offset of node 0 in seconds, a minute after it has read these clocks of the voters from node 1 on.
    fn offset(own: u64, is_voter: bool, others: &[Option<u64>]) -> Option<i64> {
        let mut clocks = VoterClocks::default();
        let mut voters = BTreeSet::from_iter(is_voter.then_some(Uuid::nil()));
        for (id, reading) in (1..).map(Uuid::from_u128).zip(others) {
            voters.insert(id);
            if let Some(reading) = reading {
                clocks.record_reading(id, Duration::from_secs(*reading), Uptime::new(Duration::ZERO));
            }
        }
        let now = Uptime::new(Duration::from_secs(60));
        clocks.offset_from_majority_ms(Uuid::nil(), &voters, Duration::from_secs(own + 60), now).map(|ms| ms / 1_000)
    }

    #[test]
    fn only_the_clocks_outside_the_majority_have_an_offset() {
        assert_eq!(offset(100, true, &[]), Some(0));
        assert_eq!(offset(100, true, &[Some(100), Some(7_300)]), Some(0));
        assert_eq!(offset(7_300, true, &[Some(100), Some(100)]), Some(7_200));
        assert_eq!(offset(40, false, &[Some(100), Some(100), Some(40)]), Some(-60));
        assert_eq!(offset(100, true, &[Some(400)]), Some(-300), "of two clocks, either may be the wrong one");
        assert_eq!(offset(100, true, &[None, None]), None);
    }

    #[test]
    fn a_node_adopts_only_a_time_on_which_a_majority_agrees() {
        let [me, second, third] = [0, 1, 2].map(Uuid::from_u128);
        let voters = BTreeSet::from([me, second, third]);
        let now = Uptime::new(Duration::ZERO);
        let mut clocks = VoterClocks::default();
        clocks.record_reading(second, Duration::from_secs(400), now);
        assert_eq!(clocks.offset_from_agreeing_majority_ms(me, &voters, Duration::from_secs(100), now), None);
        clocks.record_reading(third, Duration::from_secs(401), now);
        assert_eq!(clocks.offset_from_agreeing_majority_ms(me, &voters, Duration::from_secs(100), now), Some(-300_000));
    }
}
