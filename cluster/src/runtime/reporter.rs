//! Periodic log messages: the state of the membership, and warnings about blocked datagrams and unknown keys.

use std::time::Duration;

use tokio::time::Instant;

use super::counters::{Counters, Metrics};
use crate::swim::Swim;

/// How often the state of the membership is logged.
const REPORT_EVERY: Duration = Duration::from_secs(300);

/// The minimum time between two warnings of the same kind.
const WARNING_PAUSE: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct Reporter {
    next_report: Instant,
    next_warning: Instant,
    /// The number of TCP-only probes that earlier warnings have already reported.
    reported_tcp_only_probes: u64,
    next_key_warning: Instant,
    reported_key_rejections: KeyRejections,
}

/// Counts of the packets and streams that were dropped because they were unencrypted, used an unknown key, or failed to
/// decrypt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct KeyRejections {
    unsealed: u64,
    unknown: u64,
    broken: u64,
}

impl KeyRejections {
    fn from_metrics(metrics: &Metrics) -> Self {
        let swim = &metrics.swim;
        Self {
            unsealed: swim.unsealed + metrics.streams_unsealed,
            unknown: swim.unknown_keys + metrics.streams_unknown_key,
            broken: swim.bad_seals + metrics.streams_bad_seal,
        }
    }
}

impl Reporter {
    pub(super) fn new() -> Self {
        let now = Instant::now();
        Self {
            next_report: now + REPORT_EVERY,
            next_warning: now,
            reported_tcp_only_probes: 0,
            next_key_warning: now,
            reported_key_rejections: KeyRejections::default(),
        }
    }

    /// Logs the messages that are due. The driver calls this about once a second.
    pub(super) fn report_if_due(&mut self, swim: &Swim, counters: &Counters) {
        let now = Instant::now();
        self.warn_about_rejected_keys(now, KeyRejections::from_metrics(&counters.snapshot(swim.stats())));
        if now >= self.next_report {
            self.next_report = now + REPORT_EVERY;
            log::info!("gossip: {}", swim.metrics_report());
        }
        let stats = swim.stats();
        if now >= self.next_warning
            && stats.probes_stream > self.reported_tcp_only_probes
            && let Some(last) = stats.last_by_stream
        {
            let count = stats.probes_stream - self.reported_tcp_only_probes;
            self.reported_tcp_only_probes = stats.probes_stream;
            self.next_warning = now + WARNING_PAUSE;
            log::warn!(
                event = "udp_blocked", peer_id:% = last, count;
                "{count} probes succeeded over TCP but not over UDP, most recently for member {last}. A firewall may \
                 be blocking UDP. Such members stay in the cluster, but learn of changes late"
            );
        }
    }

    fn warn_about_rejected_keys(&mut self, now: Instant, seen: KeyRejections) {
        let before = self.reported_key_rejections;
        if now >= self.next_key_warning && seen != before {
            self.reported_key_rejections = seen;
            self.next_key_warning = now + WARNING_PAUSE;
            log::warn!(
                event = "peer_key_rejected";
                "dropped datagrams and connections without a valid key: {} were not encrypted, {} had an unknown key, \
                 {} did not decrypt. The sender is not a cluster member, or missed a key rotation",
                seen.unsealed - before.unsealed,
                seen.unknown - before.unknown,
                seen.broken - before.broken
            );
        }
    }
}
