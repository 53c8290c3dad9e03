//! The protocol's settings.
//!
//! An application only chooses the cluster name. Everything else is fixed, see [`Parameters::LAN`]. The simulator, the
//! benchmarks and the fuzzers can change the [`Parameters`].

use std::time::Duration;

use super::membership::hlc::HlcTimestamp;
use super::wire;

/// Settings of one cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    pub(crate) cluster: String,
    pub(crate) parameters: Parameters,
}

impl Config {
    /// Creates the settings for members in one data center. The cluster name must be 1 to 255 bytes long. Members drop
    /// packets that carry a different cluster name.
    #[must_use]
    pub fn lan(cluster: impl Into<String>) -> Self {
        Self { cluster: cluster.into(), parameters: Parameters::LAN }
    }

    /// Replaces the protocol parameters.
    #[cfg(any(feature = "sim", feature = "fuzzing"))]
    #[must_use]
    pub fn with_parameters(self, parameters: Parameters) -> Self {
        Self { parameters, ..self }
    }

    pub(crate) const fn validate(&self) -> Result<(), ConfigError> {
        let len = self.cluster.len();
        if len == 0 || len > wire::MAX_CLUSTER_NAME { Err(ConfigError::ClusterName { len }) } else { Ok(()) }
    }
}

/// The protocol's tuning parameters. Members with different parameters can be in one cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Parameters {
    /// The length of a protocol period. Each member probes one other member per period.
    pub probe_interval: Duration,
    /// The longest wait for a direct ack before other members are asked to probe.
    pub probe_timeout: Duration,
    /// The minimum wait for a direct ack. Between the two bounds, the timeout follows the measured round trips.
    pub probe_timeout_min: Duration,
    /// How many members are asked to probe the target indirectly when a direct probe times out (k in SWIM).
    pub indirect_probes: usize,
    /// Whether to also probe over TCP, in parallel with the indirect probes. This reaches members whose UDP is blocked.
    pub stream_probes: bool,
    /// Scales the suspicion timeout (α in Lifeguard). In a cluster of n members, a suspect has at least
    /// `suspicion_multiplier * max(1, log10(n + 1)) * probe_interval` to refute the suspicion.
    pub suspicion_multiplier: u32,
    /// Which parts of Lifeguard are on.
    pub lifeguard: Lifeguard,
    /// How often updates are sent in dedicated packets, in addition to being piggybacked on probes.
    pub gossip_interval: Duration,
    /// How many members receive each round of gossip. With 0, updates are only piggybacked on probes and acks, as in
    /// the SWIM paper, and spread more slowly.
    pub gossip_fanout: usize,
    /// Each update is sent `retransmit_multiplier * ceil(ln(n + 1))` times (λ in SWIM).
    pub retransmit_multiplier: u32,
    /// How often a member exchanges the full state with a random peer.
    pub exchange_interval: Duration,
    /// The time after which a state exchange is aborted.
    pub exchange_timeout: Duration,
    /// How often one of the failed members is probed, to notice the end of a partition.
    pub dead_probe_interval: Duration,
    /// How often a member contacts a seed that is not a live member, to find the other half of a cluster after a long
    /// partition.
    pub seed_interval: Duration,
    /// How long a leaving member waits for other members to confirm its departure.
    pub leave_timeout: Duration,
    /// How long the tombstone of a failed or departed member is kept. Tombstones must outlive several full-state
    /// exchanges, or dead members would reappear.
    pub tombstone_ttl: Duration,
}

/// Switches for the three Lifeguard features (section IV of the paper), which work independently of each other, and for
/// one extension of our own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lifeguard {
    /// LHA-Probe: a member that appears to be slow itself probes less often and waits longer.
    pub probe: bool,
    /// LHA-Suspicion: the suspicion timeout starts long and shrinks as other members confirm the suspicion. Without it,
    /// the minimum timeout always applies, as in plain SWIM.
    pub suspicion: bool,
    /// Buddy System: every packet to a suspected member tells that member about the suspicion, so that it can refute
    /// early.
    pub buddy: bool,
    /// Whether a timer that fires late counts as a sign that this member is slow. This is our extension of Lifeguard,
    /// and has no effect unless `probe` is enabled.
    pub lateness: bool,
}

impl Lifeguard {
    /// Enables all parts of Lifeguard.
    pub const ALL: Self = Self { probe: true, suspicion: true, buddy: true, lateness: true };

    /// Disables all parts of Lifeguard, which leaves plain SWIM with suspicion.
    #[cfg(feature = "sim")]
    pub const NONE: Self = Self { probe: false, suspicion: false, buddy: false, lateness: false };
}

impl Parameters {
    /// The parameters for members in one data center.
    pub const LAN: Self = Self {
        // The interval and the timeout allow for twice the round-trip time of a congested data center.
        probe_interval: Duration::from_secs(1),
        probe_timeout: Duration::from_millis(400),
        // The minimum allows for the time that a busy machine may take to schedule a process.
        probe_timeout_min: Duration::from_millis(50),
        // With 10 % packet loss, the direct probe and all three indirect probes fail in less than 1 % of periods.
        indirect_probes: 3,
        stream_probes: true,
        // Four periods are enough for the suspect to learn of the suspicion, and for gossip to spread its refutation.
        suspicion_multiplier: 4,
        lifeguard: Lifeguard::ALL,
        // With five gossip rounds per period and a fanout of three, an update reaches 1,000 members within two periods.
        gossip_interval: Duration::from_millis(200),
        gossip_fanout: 3,
        // Each update is sent 8 times in a cluster of 3 members, and 16 times in a cluster of 30.
        retransmit_multiplier: 4,
        // Periodic exchanges repair, within about a minute, any update that gossip failed to deliver.
        exchange_interval: Duration::from_secs(30),
        exchange_timeout: Duration::from_secs(10),
        dead_probe_interval: Duration::from_secs(5),
        seed_interval: Duration::from_secs(15),
        leave_timeout: Duration::from_secs(3),
        // Keep tombstones for a day, because a partition is unlikely to go unnoticed for longer.
        tombstone_ttl: Duration::from_secs(24 * 3600),
    };

    /// The parameters for members on one machine, which detect a crash within a second or two.
    #[cfg(any(feature = "sim", feature = "fuzzing"))]
    pub const LOCAL: Self = Self {
        probe_interval: Duration::from_millis(250),
        // A loopback round trip takes well under a millisecond, but a busy machine may be slow to schedule us.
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

/// The number of independent confirmations after which a suspicion has its shortest timeout (K in Lifeguard).
pub(crate) const SUSPICION_CONFIRMATIONS: usize = 3;

/// The timeout of an unconfirmed suspicion, as a multiple of the timeout of a fully confirmed one (β in Lifeguard).
pub(crate) const SUSPICION_MAX_MULTIPLIER: u32 = 6;

/// The highest, and therefore worst, local health score (S in Lifeguard). At this score, a member's probe interval is
/// nine times as long as usual.
pub(crate) const HEALTH_MAX: u32 = 8;

/// How far another member's timestamp may push our HLC ahead of the wall clock. Clocks synchronized by NTP drift much
/// less.
pub(crate) const DRIFT_BOUND: Duration = Duration::from_millis(500);

/// The maximum number of members in the table, including dead ones. Further members are ignored and counted. This is
/// twice the largest cluster that the protocol is designed for.
pub(crate) const MAX_MEMBERS: usize = 32_768;

/// The capacity of the user broadcast queue, about a megabyte at most. When it is full, the broadcast that was sent
/// most often is dropped.
pub(crate) const BROADCAST_QUEUE: usize = 1_024;

/// The maximum time for which a user broadcast is forwarded.
pub(crate) const BROADCAST_AGE: Duration = Duration::from_secs(30);

/// The configuration or the member's identity is invalid. Nothing was started.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The name is empty or too long.
    #[error("invalid cluster name: must be 1 to {} bytes long, but is {len}", wire::MAX_CLUSTER_NAME)]
    ClusterName {
        /// The length of the name in bytes.
        len: usize,
    },
    /// The persisted timestamp is so far in the future that other members would reject it.
    #[error(
        "the saved gossip timestamp {timestamp} (milliseconds since 1970) is more than ten years ahead of the system \
         clock, so other members would reject it. If the clock is wrong, correct it and restart. Otherwise, discard \
         the saved timestamp and rejoin as a new member"
    )]
    Clock {
        /// The timestamp.
        timestamp: HlcTimestamp,
    },
    /// The member's [`Identity`](super::Identity) is invalid.
    #[error("invalid member identity: {what}")]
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
