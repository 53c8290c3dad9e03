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
    by_stream: u64,
    next_key_warning: Instant,
    other_keys: OtherKeys,
}

/// The packets and streams that were dropped because of their keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct OtherKeys {
    unsealed: u64,
    unknown: u64,
    broken: u64,
}

impl OtherKeys {
    fn of(metrics: &Metrics) -> Self {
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
            by_stream: 0,
            next_key_warning: now,
            other_keys: OtherKeys::default(),
        }
    }

    /// Logs the messages that are due. The driver calls this about once a second.
    pub(super) fn report_if_due(&mut self, swim: &Swim, counters: &Counters) {
        let now = Instant::now();
        self.warn_about_keys(now, OtherKeys::of(&counters.read(swim.stats())));
        if now >= self.next_report {
            self.next_report = now + REPORT_EVERY;
            log::info!("gossip: {}", swim.report());
        }
        let stats = swim.stats();
        if now >= self.next_warning
            && stats.probes_stream > self.by_stream
            && let Some(last) = stats.last_by_stream
        {
            let count = stats.probes_stream - self.by_stream;
            self.by_stream = stats.probes_stream;
            self.next_warning = now + WARNING_PAUSE;
            log::warn!(
                event = "udp_blocked", peer_id:% = last, count;
                "{count} probes succeeded over TCP but not over UDP, most recently for member {last}. A firewall may \
                 be blocking UDP. Such members stay in the cluster, but learn of changes late"
            );
        }
    }

    fn warn_about_keys(&mut self, now: Instant, seen: OtherKeys) {
        let before = self.other_keys;
        if now >= self.next_key_warning && seen != before {
            self.other_keys = seen;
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
