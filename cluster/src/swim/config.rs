//! The protocol's settings.
//!
//! A program names its cluster, and everything else is fixed: see [`Parameters::LAN`]. The simulator, the benchmarks
//! and the fuzzers can change the [`Parameters`].

use std::time::Duration;

use super::hlc::Stamp;
use super::wire;

/// Settings of one cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    pub(super) cluster: String,
    pub(crate) parameters: Parameters,
}

impl Config {
    /// Settings for members in one data centre. The cluster's name has 1 to 255 bytes. Members drop packets of
    /// clusters with another name.
    #[must_use]
    pub fn lan(cluster: impl Into<String>) -> Self {
        Self { cluster: cluster.into(), parameters: Parameters::LAN }
    }

    /// This configuration with other parameters.
    #[cfg(any(feature = "sim", feature = "fuzzing"))]
    #[must_use]
    pub fn with(self, parameters: Parameters) -> Self {
        Self { parameters, ..self }
    }

    pub(super) const fn validate(&self) -> Result<(), ConfigError> {
        let len = self.cluster.len();
        if len == 0 || len > wire::MAX_CLUSTER_NAME { Err(ConfigError::ClusterName { len }) } else { Ok(()) }
    }
}

/// The numbers behind the protocol. Members with different parameters can be in one cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Parameters {
    /// The protocol period, in which each member probes one other.
    pub probe_interval: Duration,
    /// The longest wait for a direct ack before other members are asked to probe.
    pub probe_timeout: Duration,
    /// The shortest such wait. In between, the time-out follows the measured round trips.
    pub probe_timeout_min: Duration,
    /// How many members are asked to probe (k in SWIM).
    pub indirect_probes: usize,
    /// Whether a stream is tried beside the indirect probes. It finds members whose datagrams are blocked.
    pub stream_probes: bool,
    /// A suspect has at least `suspicion_multiplier * max(1, log10(n + 1)) * probe_interval` to refute (α in
    /// Lifeguard).
    pub suspicion_multiplier: u32,
    /// Which parts of Lifeguard are on.
    pub lifeguard: Lifeguard,
    /// How often updates are sent in packets of their own, in addition to those that ride on probes.
    pub gossip_interval: Duration,
    /// To how many members each time. With 0, updates ride on probes and acks only, as in the SWIM paper, and spread
    /// more slowly.
    pub gossip_fanout: usize,
    /// Each update is sent `retransmit_multiplier * ceil(ln(n + 1))` times (λ in SWIM).
    pub retransmit_multiplier: u32,
    /// How often a member exchanges the full state with a random other.
    pub exchange_interval: Duration,
    /// An exchange that takes longer is aborted.
    pub exchange_timeout: Duration,
    /// How often one of the failed members is probed, to notice the end of a partition.
    pub dead_probe_interval: Duration,
    /// How often a member contacts a seed that is not a live member, to find the other half of a cluster after a long
    /// partition.
    pub seed_interval: Duration,
    /// How long a leaving member waits for confirmations.
    pub leave_timeout: Duration,
    /// How long the removal of a member is remembered. It must outlive several full-state exchanges, or dead members
    /// come back.
    pub tombstone_ttl: Duration,
}

/// The parts of Lifeguard (section IV), which work independently of each other, and one of our own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lifeguard {
    /// LHA-Probe: a member with signs that it is slow itself probes less often and waits longer.
    pub probe: bool,
    /// LHA-Suspicion: the suspicion time-out starts long and shrinks as other members confirm the suspicion. Without
    /// it, the time-out is the shortest from the start, as in plain SWIM.
    pub suspicion: bool,
    /// Buddy System: every packet to a suspect first tells it that it is suspected.
    pub buddy: bool,
    /// Not in the paper: a late timer is a sign that this member is slow. Has no effect without `probe`.
    pub lateness: bool,
}

impl Lifeguard {
    /// Every part.
    pub const ALL: Self = Self { probe: true, suspicion: true, buddy: true, lateness: true };

    /// No part: plain SWIM with suspicion.
    #[cfg(feature = "sim")]
    pub const NONE: Self = Self { probe: false, suspicion: false, buddy: false, lateness: false };
}

impl Parameters {
    /// For members in one data centre.
    pub const LAN: Self = Self {
        // With the time-out below: twice the round trips of a bad day in one data centre.
        probe_interval: Duration::from_secs(1),
        probe_timeout: Duration::from_millis(400),
        // A busy machine may keep a process waiting this long for its turn.
        probe_timeout_min: Duration::from_millis(50),
        // With 10 % packet loss, a live member misses all three relays in less than 1 of 100 periods.
        indirect_probes: 3,
        stream_probes: true,
        // In four periods the suspect hears of the suspicion, and its refutation comes back by gossip.
        suspicion_multiplier: 4,
        lifeguard: Lifeguard::ALL,
        // Five rounds a period, three members each: 1,000 members know an update within two periods.
        gossip_interval: Duration::from_millis(200),
        gossip_fanout: 3,
        // With the natural logarithm: 8 sends for 3 members, 16 for 30. With the decimal one, small groups miss
        // members.
        retransmit_multiplier: 4,
        // Repairs within a minute what gossip missed.
        exchange_interval: Duration::from_secs(30),
        exchange_timeout: Duration::from_secs(10),
        dead_probe_interval: Duration::from_secs(5),
        seed_interval: Duration::from_secs(15),
        leave_timeout: Duration::from_secs(3),
        // Longer than any partition that the operators do not know about.
        tombstone_ttl: Duration::from_secs(24 * 3600),
    };

    /// For members on one machine: detects crashes within a second or two.
    #[cfg(any(feature = "sim", feature = "fuzzing"))]
    pub const LOCAL: Self = Self {
        probe_interval: Duration::from_millis(250),
        // Loopback answers in well under a millisecond. A busy machine may take longer to schedule the process.
        probe_timeout: Duration::from_millis(100),
        probe_timeout_min: Duration::from_millis(20),
        gossip_interval: Duration::from_millis(50),
        exchange_interval: Duration::from_secs(10),
        exchange_timeout: Duration::from_secs(2),
        dead_probe_interval: Duration::from_secs(1),
        seed_interval: Duration::from_secs(4),
        leave_timeout: Duration::from_secs(1),
        ..Self::LAN
    };
}

/// Independent confirmations after which a suspicion has its shortest time-out (K in Lifeguard).
pub(super) const SUSPICION_CONFIRMATIONS: usize = 3;

/// An unconfirmed suspicion lasts this many times as long as a confirmed one (β in Lifeguard).
pub(crate) const SUSPICION_MAX_MULTIPLIER: u32 = 6;

/// The highest health score (S in Lifeguard): a member in distress probes every ninth period.
pub(super) const HEALTH_MAX: u32 = 8;

/// How far a stamp of another member may push our clock ahead of the wall clock: more than any clock drifts that NTP
/// keeps.
pub(super) const DRIFT_BOUND: Duration = Duration::from_millis(500);

/// The largest number of members in the table, the dead included. Further members are ignored and counted. Twice the
/// size of cluster that the protocol is meant for.
pub(super) const MAX_MEMBERS: usize = 32_768;

/// User broadcasts that wait to be sent. When the queue is full, the one that was sent most often is dropped. A
/// megabyte at most.
pub(super) const BROADCAST_QUEUE: usize = 1_024;

/// A user broadcast is passed on for this long at most.
pub(super) const BROADCAST_AGE: Duration = Duration::from_secs(30);

/// The settings or the identity of a member are not usable. Nothing was started.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The name is empty or too long.
    #[error("the cluster's name has {len} bytes: it must have 1 to {}", wire::MAX_CLUSTER_NAME)]
    ClusterName {
        /// Its length in bytes.
        len: usize,
    },
    /// The disk holds a stamp that no member would believe.
    #[error(
        "the last stamp, {stamp} (milliseconds since 1970), is more than ten years ahead of this machine's clock, or of 2026: no member would believe the next one. If the \
         clock is wrong, set it and start again. If it was wrong when this stamp was made, nobody has heard of this member since, and it has to come \
         back as a new one, without its stamp"
    )]
    Clock {
        /// The stamp.
        stamp: Stamp,
    },
    /// The member's own description is not usable.
    #[error("the member's {what}")]
    Identity {
        /// The rule that the value breaks.
        what: &'static str,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn presets_are_consistent() {
        for parameters in [Parameters::LAN, Parameters::LOCAL] {
            // The probe ends before the next period begins. Timers have 10 % jitter, hence the margin.
            assert!(parameters.probe_timeout * 10 <= parameters.probe_interval * 9);
            assert!(parameters.probe_timeout_min <= parameters.probe_timeout);
            // A removal reaches every member before the first one forgets it.
            assert!(parameters.tombstone_ttl >= parameters.exchange_interval * 4);
        }
    }

    #[test]
    fn a_cluster_needs_a_name() {
        assert_eq!(Config::lan("c").validate(), Ok(()));
        assert_eq!(Config::lan("").validate(), Err(ConfigError::ClusterName { len: 0 }));
        assert_eq!(Config::lan("c".repeat(256)).validate(), Err(ConfigError::ClusterName { len: 256 }));
    }
}
