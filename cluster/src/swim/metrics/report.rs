//! Gauges and estimates that complement the counters of [`Stats`](crate::swim::Stats), for `/metrics` and a periodic
//! log line.

use std::fmt;
use std::time::Duration;

use super::accusations::{AccusationCounts, Accusations};
use super::estimates;
use crate::swim::Swim;
use crate::swim::detection::round_trips::HISTOGRAM_BOUNDS;

/// A histogram of the round-trip times of direct probes since startup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Histogram {
    /// The upper bound and the count of each bucket. The counts are not cumulative.
    pub buckets: Vec<(Duration, u64)>,
    /// How many round trips were longer than the last bound.
    pub beyond: u64,
    /// The sum of all round trips.
    pub sum: Duration,
}

/// A snapshot of the protocol's gauges and estimates.
#[derive(Debug, Clone, PartialEq)]
pub struct Report {
    /// Live members, including this one and suspected ones.
    pub live: usize,
    /// Suspected members.
    pub suspected: usize,
    /// Members in the table, including dead ones.
    pub known: usize,
    /// This member's health score. 0 is healthy.
    pub health: u32,
    /// Queued updates about members.
    pub updates_queued: usize,
    /// Queued user broadcasts.
    pub broadcasts_queued: usize,
    /// Running probes on behalf of other members.
    pub relays: usize,
    /// Running exchanges that this member started.
    pub exchanges: usize,
    /// The number of scheduled timers, including those that will have no effect when they fire.
    pub timers: usize,
    /// Round trips of direct probes.
    pub round_trips: Histogram,
    /// The 99th percentile of recent round trips.
    pub round_trip_p99: Option<Duration>,
    /// The estimated share of datagrams lost recently, from 0 to 1.
    pub loss: f64,
    /// The estimated chance that a member is probed within one period, from 0 to 1.
    pub ping_chance: f64,
    /// The estimated time until all members know of an update.
    pub dissemination_time: Duration,
    /// The accusation counts of the 256 most recent (accuser, accused) pairs.
    pub accusations: Vec<Accusations>,
    /// The summed counts of all pairs that were evicted from `accusations`.
    pub other_accusations: AccusationCounts,
}

impl Swim {
    /// Returns a snapshot of the gauges and estimates. This copies the accusation counts, so do not call it often.
    #[must_use]
    pub fn metrics_report(&self) -> Report {
        let parameters = &self.parameters;
        let live = self.live_member_count();
        let loss = self.loss.loss_rate();
        Report {
            live,
            suspected: self.suspicions.len(),
            known: self.table.len(),
            health: self.health.score(),
            updates_queued: self.dissemination.updates.len(),
            broadcasts_queued: self.dissemination.broadcasts.len(),
            relays: self.relayed_probes.len(),
            exchanges: self.exchanges.len(),
            timers: self.timers.len(),
            round_trips: Histogram {
                buckets: HISTOGRAM_BOUNDS.into_iter().zip(self.round_trips.buckets().iter().copied()).collect(),
                beyond: self.round_trips.buckets().last().copied().unwrap_or_default(),
                sum: self.round_trips.sum(),
            },
            round_trip_p99: self.round_trips.percentile(99),
            loss,
            ping_chance: estimates::probe_probability_per_period(live),
            dissemination_time: estimates::estimate_dissemination_time(
                live,
                parameters.gossip_fanout,
                loss,
                parameters.gossip_interval,
            ),
            accusations: self.accusation_log.counts_by_pair(),
            other_accusations: self.accusation_log.evicted_totals(),
        }
    }
}

impl fmt::Display for Report {
    /// Formats the report as a log line.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let percent = |share: f64| share * 100.0;
        write!(
            f,
            "{} live members ({} suspected): {:.0} % chance to be probed in a period, \
             updates reach all members within {:.1} s; {:.1} % of datagrams lost",
            self.live,
            self.suspected,
            percent(self.ping_chance),
            self.dissemination_time.as_secs_f64(),
            percent(self.loss),
        )?;
        if let Some(p99) = self.round_trip_p99 {
            write!(f, ", 99 % of round trips within {:.1} ms", p99.as_secs_f64() * 1_000.0)?;
        }
        write!(f, "; health score {}, {} updates queued", self.health, self.updates_queued)
    }
}
