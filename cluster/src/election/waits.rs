//! The timeouts and delays of an election. Delays have random jitter, so that two nodes rarely act at the same time.

use std::time::Duration;

use rand::RngExt;

use super::core::{Election, NextStep, Phase};
use super::io::Activity;
use crate::time::Mono;

/// A node waits a little longer for each peer that outranks it. This is the maximum number of such peers that count.
/// With the default settings, the delays add up to at most 80 ms.
const MAX_STAGGER_STEPS: u32 = 8;

/// The maximum number of times that the pause between attempts doubles, from 30 ms to 480 ms by default. The pause is
/// also capped at `Config::leader_silence_timeout`.
const MAX_BACK_OFF_DOUBLINGS: u32 = 4;

/// The maximum number of times that the reply, vote and leader timeouts are doubled after they expire.
const MAX_WAIT_DOUBLINGS: u32 = 4;

/// The upper limit for a doubled timeout, as a multiple of the lease: 2.4 s by default.
const MAX_TIMEOUT_IN_LEASES: u32 = 8;

/// The number of sequential fsyncs that the vote timeout allows for. A vote has three steps of two fsyncs each: the
/// candidate persists its vote, the voters persist theirs, and the candidate persists its victory. Two more fsyncs are
/// a safety margin.
pub const SYNCS_PER_VOTE: u32 = 8;

/// The timeout for a silent leader lasts at least as long as this many fsyncs. A healthy node may need this many to
/// persist its vote and its log entries before it responds.
pub const SYNCS_OF_SILENCE: u32 = 4;

/// The timeout for a silent leader lasts at least as long as this many round trips. A new leader needs up to four to
/// open its connections, and one more for its first heartbeat.
pub const ROUND_TRIPS_OF_SILENCE: u32 = 6;

/// The number of round trips allowed for a vote: one each for the `Election` message, the pre-vote and the vote, plus
/// the time until the winner is heard from.
pub const ROUND_TRIPS_PER_VOTE: u32 = 3 + ROUND_TRIPS_OF_SILENCE;

impl Election {
    /// Returns `wait`, doubled once for each timeout that has expired so far. If all nodes are slow, a fixed timeout
    /// might always expire before the response arrives.
    fn with_timeout_backoff(&self, wait: Duration) -> Duration {
        let doubled = wait * 2_u32.pow(self.timeouts.min(MAX_WAIT_DOUBLINGS));
        doubled.min(self.config.lease * MAX_TIMEOUT_IN_LEASES)
    }

    /// Returns how long to wait for a vote to finish. This is the base timeout `usual`, extended after earlier timeouts
    /// and for slow disks or networks.
    pub(super) fn vote_timeout(&self, usual: Duration) -> Duration {
        self.with_timeout_backoff(usual).max(self.estimated_io_time(SYNCS_PER_VOTE, ROUND_TRIPS_PER_VOTE))
    }

    /// Returns how long to wait for the leader's next heartbeat. This is the base timeout `usual`, extended after
    /// earlier timeouts and for slow disks or networks.
    pub(super) fn leader_timeout(&self, usual: Duration) -> Duration {
        self.with_timeout_backoff(usual).max(self.estimated_io_time(SYNCS_OF_SILENCE, ROUND_TRIPS_OF_SILENCE))
    }

    /// Returns how long this node waits for replies to its `Election` message.
    pub(super) fn answer_timeout(&self) -> Duration {
        self.with_timeout_backoff(self.config.base_answer_timeout()).max(self.estimated_io_time(0, 2))
    }

    fn estimated_io_time(&self, syncs: u32, round_trips: u32) -> Duration {
        self.fsync_latency.saturating_mul(syncs).saturating_add(self.round_trip.saturating_mul(round_trips))
    }

    /// Ends the current pause early, leaving only the short delay that lets higher-ranked peers act first.
    pub(super) fn shorten_pause(&mut self, now: Mono) {
        let soon = now + self.rank_based_delay();
        if let Phase::Pausing { until, .. } = &mut self.phase {
            *until = soon.min(*until);
        }
    }

    /// Pauses for at least `wait` before sending the next `Election` message.
    pub(super) fn pause_before_election(&mut self, now: Mono, wait: Duration, why: Activity) {
        self.phase = Phase::Pausing { until: now + wait + self.rank_based_delay(), then: NextStep::Ask, why };
    }

    /// Pauses before the next election attempt, for a random time that grows with each failed attempt.
    pub(super) fn pause_with_backoff(&mut self, now: Mono, why: Activity) {
        let retry = self.config.min_retry_pause();
        let longest = retry * 2_u32.pow(self.attempts.min(MAX_BACK_OFF_DOUBLINGS)) + retry;
        self.attempts = self.attempts.saturating_add(1);
        let wait = self.random_duration(retry, longest).min(self.config.leader_silence_timeout());
        self.pause_before_election(now, wait, why);
    }

    /// Returns a jittered delay that grows with the number of peers that outrank this node, so that those peers act
    /// first.
    pub(super) fn rank_based_delay(&mut self) -> Duration {
        let except = self.leader.or(self.dead_leader.map(|death| death.id));
        let position = self.electorate.count_higher_ranked_peers(self.rank, except).min(MAX_STAGGER_STEPS);
        let step = self.config.delay_per_rank();
        step * position + self.random_duration(Duration::ZERO, step)
    }

    fn random_duration(&mut self, from: Duration, below: Duration) -> Duration {
        if from >= below { from } else { self.rng.random_range(from..below) }
    }
}
