//! The waits of an election. Each has random jitter, so that two nodes rarely act at the same time.

use std::time::Duration;

use rand::RngExt;

use super::core::{Election, Next, Phase};
use super::io::Activity;
use crate::time::Mono;

/// The number of higher-ranked peers that lengthen a node's wait. With the default step, the wait grows by up to 80 ms.
const STAGGERED: u32 = 8;

/// How often the pause between attempts doubles: from 30 ms to 480 ms. The window limits it.
const DOUBLINGS: u32 = 4;

/// How often the waits for others double.
const LENGTHENINGS: u32 = 4;

/// No wait doubles beyond this number of leases: 2.4 s by default.
const MAX_LEASES: u32 = 8;

/// The syncs that a vote may take, one after another. The candidate stores its vote, then the voters store theirs, and
/// then the candidate stores its victory. Each step takes two syncs, and two more are a reserve.
pub const SYNCS_PER_VOTE: u32 = 8;

/// The syncs for which a working node may be silent. It answers only after it has stored its vote and its entries.
pub const SYNCS_OF_SILENCE: u32 = 4;

/// The round trips for which a working node may be silent. A new leader needs up to four to open its connections, and
/// one to have a heartbeat answered.
pub const ROUND_TRIPS_OF_SILENCE: u32 = 6;

/// The round trips of a question, a pre-vote and a vote, and then of the winner's silence.
pub const ROUND_TRIPS_PER_VOTE: u32 = 3 + ROUND_TRIPS_OF_SILENCE;

impl Election {
    /// Doubles a wait for others after each timeout. Where all nodes are slow, a fixed wait might always end before the
    /// answer.
    fn lengthen(&self, wait: Duration) -> Duration {
        let doubled = wait * 2_u32.pow(self.timeouts.min(LENGTHENINGS));
        doubled.min(self.config.lease * MAX_LEASES)
    }

    /// The wait for the end of a vote, which is `usual` while all is fast and no wait has timed out.
    pub(super) fn wait_for_vote(&self, usual: Duration) -> Duration {
        self.lengthen(usual).max(self.time_for(SYNCS_PER_VOTE, ROUND_TRIPS_PER_VOTE))
    }

    /// How long a node waits for the next heartbeat of the leader.
    pub(super) fn wait_for_leader(&self, usual: Duration) -> Duration {
        self.lengthen(usual).max(self.time_for(SYNCS_OF_SILENCE, ROUND_TRIPS_OF_SILENCE))
    }

    /// How long a node waits for the answers to its question.
    pub(super) fn wait_for_answers(&self) -> Duration {
        self.lengthen(self.config.answer()).max(self.time_for(0, 2))
    }

    fn time_for(&self, syncs: u32, round_trips: u32) -> Duration {
        self.sync_time.saturating_mul(syncs).saturating_add(self.round_trip.saturating_mul(round_trips))
    }

    /// Ends a pause early.
    pub(super) fn hurry(&mut self, now: Mono) {
        let soon = now + self.stagger();
        if let Phase::Pausing { until, .. } = &mut self.phase {
            *until = soon.min(*until);
        }
    }

    /// Waits at least `wait` before the next question.
    pub(super) fn pause(&mut self, now: Mono, wait: Duration, why: Activity) {
        self.phase = Phase::Pausing { until: now + wait + self.stagger(), then: Next::Ask, why };
    }

    /// Waits for a random time that grows with each failed attempt.
    pub(super) fn back_off(&mut self, now: Mono, why: Activity) {
        let retry = self.config.retry();
        let longest = retry * 2_u32.pow(self.attempts.min(DOUBLINGS)) + retry;
        self.attempts = self.attempts.saturating_add(1);
        let wait = self.random(retry, longest).min(self.config.window());
        self.pause(now, wait, why);
    }

    /// The delay that lets higher-ranked peers act first.
    pub(super) fn stagger(&mut self) -> Duration {
        let except = self.leader.or(self.death.map(|death| death.id));
        let place = self.electorate.outranked_by(self.rank, except).min(STAGGERED);
        let step = self.config.step();
        step * place + self.random(Duration::ZERO, step)
    }

    fn random(&mut self, from: Duration, below: Duration) -> Duration {
        if from >= below { from } else { self.rng.random_range(from..below) }
    }
}
