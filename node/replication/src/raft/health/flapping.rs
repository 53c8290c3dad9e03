//! Notices links that keep failing, although each failure is too short to be reported for long.
//!
//! A failure counts once the link works again and the peer has not restarted. So neither a rolling restart nor a peer's
//! crash loop is blamed on the network.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use muster_common::warnings::RepeatedFault;
use uuid::Uuid;

/// The recent failures of the links to the peers that this node probes.
#[derive(Debug, Default)]
pub(super) struct FlapDetector(BTreeMap<Uuid, LinkHistory>);

#[derive(Debug, Default)]
struct LinkHistory {
    /// Identifies the peer's run.
    peer_started_at: Option<Duration>,
    is_broken: bool,
    failures: RepeatedFault,
}

impl FlapDetector {
    /// Records the state of a link after a probe. `peer_started_at` is `None` if the peer did not respond.
    pub(super) fn record(&mut self, peer: Uuid, peer_started_at: Option<Duration>, is_broken: bool, now: Duration) {
        let link = self.0.entry(peer).or_default();
        if peer_started_at.is_some() && peer_started_at != link.peer_started_at {
            *link = LinkHistory { peer_started_at, ..LinkHistory::default() };
        } else if is_broken {
            link.is_broken = true;
        } else if peer_started_at.is_some() && std::mem::take(&mut link.is_broken) {
            link.failures.record(now);
        }
    }

    pub(super) fn retain(&mut self, peers: &BTreeSet<Uuid>) {
        self.0.retain(|id, _| peers.contains(id));
    }

    pub(super) fn flapping_peers(&self, now: Duration) -> Vec<Uuid> {
        self.0.iter().filter(|(_, link)| link.failures.remaining(now).is_some()).map(|(id, _)| *id).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_failures_within_one_run_of_the_peer_count() {
        // A digit is a response of that run, `x` is a probe on a broken link, and `-` is one that merely got no response.
        for (probes, is_flapping) in
            [("1x1x1x1", true), ("1xx1xx1x", false), ("1x2x3x4x5", false), ("1-1-1-1", false), ("1x-1x1x1", true)]
        {
            let mut detector = FlapDetector::default();
            for probe in probes.chars() {
                let run = probe.to_digit(10).map(|run| Duration::from_secs(run.into()));
                detector.record(Uuid::nil(), run, probe == 'x', Duration::ZERO);
            }
            assert_eq!(!detector.flapping_peers(Duration::ZERO).is_empty(), is_flapping, "{probes}");
        }
    }
}
