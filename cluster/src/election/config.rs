//! The timing of an election.
//!
//! An operator chooses two values: the heartbeat interval and the lease. All other waits derive from them. The examples
//! in the comments are for the defaults, 50 ms and 300 ms.

use std::time::Duration;

/// The settings of an election state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// How often the leader sends a heartbeat. A lease spans several heartbeats, so losing one does not cause an
    /// election.
    pub heartbeat: Duration,
    /// How long a voter trusts a leader after the leader's last heartbeat. During this lease, the voter refuses to vote
    /// for other nodes, so an election starts sooner only if the leader is known to be dead.
    pub lease: Duration,
    /// The seed for the random delays. The same seed and inputs give the same outputs, so each node needs its own seed.
    pub seed: u64,
}

/// The settings are invalid. Nothing was started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// The heartbeat interval is zero.
    #[error("the heartbeat interval must not be zero")]
    NoHeartbeat,
    /// The heartbeat interval is so long that a single late heartbeat could let the lease expire.
    #[error("the heartbeat interval is {heartbeat:?}: the maximum is half of the election timeout, {lease:?}")]
    HeartbeatTooLong {
        /// The heartbeat interval.
        heartbeat: Duration,
        /// The lease.
        lease: Duration,
    },
}

impl Config {
    /// Returns the default settings: a heartbeat every 50 ms and a lease of 300 ms.
    pub fn with_default_timing(seed: u64) -> Self {
        Self { heartbeat: Duration::from_millis(50), lease: Duration::from_millis(300), seed }
    }

    /// Checks that elections can succeed with these settings.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let heartbeat = self.heartbeat;
        let lease = self.lease;
        if heartbeat.is_zero() {
            return Err(ConfigError::NoHeartbeat);
        }
        if heartbeat * 2 > lease {
            return Err(ConfigError::HeartbeatTooLong { heartbeat, lease });
        }
        Ok(())
    }

    /// Returns how long the leader may be silent before this node starts an election: 400 ms by default, which is the
    /// lease plus 100 ms for scheduling delays. If gossip or a peer also suspects the leader, the node waits only for
    /// the lease.
    pub fn leader_silence_timeout(&self) -> Duration {
        self.lease + self.heartbeat * 2
    }

    /// Returns how long a node waits for replies to its `Election` message: 50 ms by default. The wait ends early once
    /// every peer has replied.
    pub(super) fn base_answer_timeout(&self) -> Duration {
        self.heartbeat
    }

    /// Returns how long a node waits for a higher-ranked peer to win before it campaigns itself: 300 ms by default.
    /// This gives the peer time to send its own `Election` message and run a vote.
    pub(super) fn base_victory_timeout(&self) -> Duration {
        self.lease
    }

    /// Returns how long a Raft vote may take before it counts as failed: 150 ms by default, enough for two rounds of
    /// messages with two fsyncs each.
    pub(super) fn base_campaign_timeout(&self) -> Duration {
        self.lease / 2
    }

    /// Returns the minimum pause between two election attempts: 30 ms by default. The pause is short so that a node can
    /// retry several times while the other voters' leader leases are still running out.
    pub(super) fn min_retry_pause(&self) -> Duration {
        self.lease / 10
    }

    /// Returns the extra delay for each peer that outranks this node: 10 ms by default. This gives the peer's
    /// `Election` message time to arrive first. A random jitter of up to the same duration is added as well.
    pub(super) fn delay_per_rank(&self) -> Duration {
        self.heartbeat / 5
    }

    /// Returns how long a node waits before campaigning when no peer has replied: 200 ms by default. The node is
    /// connected to a quorum, so most likely only the election messages were lost.
    pub(super) fn no_reply_delay(&self) -> Duration {
        self.heartbeat * 4
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_heartbeat_is_at_most_half_of_the_lease() {
        let lease = Duration::from_millis(300);
        let validate = |ms| Config { heartbeat: Duration::from_millis(ms), lease, seed: 1 }.validate();
        assert_eq!(validate(50), Ok(()));
        assert_eq!(validate(150), Ok(()));
        assert_eq!(validate(0), Err(ConfigError::NoHeartbeat));
        let error = validate(151).unwrap_err().to_string();
        assert_eq!(error, "the heartbeat interval is 151ms: the maximum is half of the election timeout, 300ms");
    }
}
