//! The timing of an election.
//!
//! An operator chooses two values: the heartbeat interval and the lease. All other waits derive from them. The examples
//! in the comments are for the defaults, 50 ms and 300 ms.

use std::time::Duration;

/// The settings of an election core.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// How often the leader sends a heartbeat. Several may be lost within a lease.
    pub heartbeat: Duration,
    /// How long a voter trusts a leader after its last heartbeat. The voter refuses its vote to other nodes until then,
    /// so only a confirmed death starts an election sooner.
    pub lease: Duration,
    /// The seed of all random waits. The same seed and inputs give the same outputs, so each node needs its own seed.
    pub seed: u64,
}

/// The settings are invalid. Nothing was started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// The heartbeat interval is zero.
    #[error("the heartbeat interval must not be zero")]
    NoHeartbeat,
    /// A single late heartbeat could end the lease.
    #[error("the heartbeat interval is {heartbeat:?}: the maximum is half of the election timeout, {lease:?}")]
    HeartbeatTooLong {
        /// The heartbeat interval.
        heartbeat: Duration,
        /// The lease.
        lease: Duration,
    },
}

impl Config {
    /// The defaults: a heartbeat every 50 ms and a lease of 300 ms.
    pub fn standard(seed: u64) -> Self {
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

    /// How long a leader may be silent before that alone starts an election: 400 ms. The extra 100 ms allow for
    /// scheduling delays. If gossip or a peer suspects the leader as well, the lease is enough.
    pub fn window(&self) -> Duration {
        self.lease + self.heartbeat * 2
    }

    /// How long a node waits for the answers to its question: 50 ms. It stops waiting once every peer has answered.
    pub(super) fn base_answer_timeout(&self) -> Duration {
        self.heartbeat
    }

    /// How long an outranked node waits for the victory of another before it campaigns itself: 300 ms. This leaves the
    /// other node time for its question and its campaign.
    pub(super) fn base_victory_timeout(&self) -> Duration {
        self.lease
    }

    /// How long the caller's vote may take before it counts as failed: 150 ms, for two rounds of messages with two
    /// fsyncs each.
    pub(super) fn base_campaign_timeout(&self) -> Duration {
        self.lease / 2
    }

    /// The shortest pause between two attempts: 30 ms. Several attempts fit into the lease of the slowest voter.
    pub(super) fn min_retry_pause(&self) -> Duration {
        self.lease / 10
    }

    /// How much longer a node waits for each peer that outranks it: 10 ms. This gives the peer's `Election` message
    /// time to arrive. The jitter of each wait has the same length.
    pub(super) fn delay_per_rank(&self) -> Duration {
        self.heartbeat / 5
    }

    /// How long a node waits before it campaigns although no peer answered: 200 ms. It is connected to a quorum, so
    /// most likely only the election messages were lost.
    pub(super) fn unanswered_pause(&self) -> Duration {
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
