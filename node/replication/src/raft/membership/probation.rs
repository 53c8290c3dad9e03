//! Flap damping: delays giving a role back to a node that keeps losing it.
//!
//! ```text
//! times that it has lost its vote or its leadership   1   2   3     4     5     ...
//! time that it must keep up before it gets it back    0   0   5 s   10 s  20 s  ...  1 h
//! ```
//!
//! A flapping node stops causing membership changes once its probation period is longer than the time that it stays up.
//! Every node keeps these counts, because the leader itself may be the node that flaps.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use uuid::Uuid;

/// How often a node may lose a role without any probation, because a restart or two are normal.
const LOSSES_WITHOUT_PROBATION: u32 = 2;
const FIRST_PROBATION: Duration = Duration::from_secs(5);
/// The longest probation. A node's count of lost roles is also reset after it has been stable for this long.
const MAX_PROBATION: Duration = Duration::from_secs(3_600);

/// For each node, how often it has lost a role, and when it was last without its role.
#[derive(Debug, Default)]
pub(super) struct Probations(BTreeMap<Uuid, (u32, Instant)>);

impl Probations {
    /// Records that a node has lost its vote or its leadership.
    pub(super) fn record_lost_role(&mut self, id: Uuid, now: Instant) {
        self.0.retain(|_, (_, last)| now - *last < MAX_PROBATION);
        let losses = self.0.get(&id).map_or(0, |(losses, _)| *losses);
        self.0.insert(id, (losses.saturating_add(1), now));
    }

    /// Records that a node is down, so that its count of lost roles is not reset while it keeps flapping.
    pub(super) fn record_node_down(&mut self, id: Uuid, now: Instant) {
        if let Some((_, last)) = self.0.get_mut(&id)
            && now - *last < MAX_PROBATION
        {
            *last = now;
        }
    }

    /// Returns how long a node must stay caught up before it gets a role back.
    pub(super) fn probation_period(&self, id: Uuid, now: Instant) -> Duration {
        let recent = self.0.get(&id).filter(|(_, last)| now - *last < MAX_PROBATION);
        match recent.and_then(|(losses, _)| losses.checked_sub(LOSSES_WITHOUT_PROBATION + 1)) {
            Some(doublings) => FIRST_PROBATION.saturating_mul(2_u32.saturating_pow(doublings)).min(MAX_PROBATION),
            None => Duration::ZERO,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_flaps_for_a_day_loses_few_votes() {
        let id = Uuid::nil();
        let up = Duration::from_secs(60);
        let mut probations = Probations::default();
        let mut now = Instant::now();
        let mut losses = 0;
        for _ in 0..720 {
            now += 2 * up;
            if probations.probation_period(id, now) <= up {
                probations.record_lost_role(id, now);
                losses += 1;
            }
            probations.record_node_down(id, now);
        }
        assert_eq!(losses, 7);
        assert_eq!(probations.probation_period(id, now + MAX_PROBATION), Duration::ZERO);
    }
}
