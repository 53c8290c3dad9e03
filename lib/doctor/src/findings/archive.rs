//! Findings about the continuous backup.

use std::time::Duration;

use muster_api::archive::ArchiveStatus;

use super::{Evidence, Level, Report, node_statuses};
use crate::words::format_age;

/// A healthy archive lags by its upload interval, and by a few seconds more after a failover.
const MAX_EXTRA_LAG_MS: u64 = 9_000;
const ADVICE: &str = "Writes continue, but may be only on the nodes' disks. If uploads fail, check the store, \
    --archive and the AWS_* variables. See docs/reference/backups.md.";

impl Report<'_> {
    pub(super) fn check_restoration(&mut self, evidence: &Evidence) {
        if let Some(restoration) = node_statuses(evidence).find_map(|status| status.restoration) {
            let what = restoration.describe(evidence.has_ring());
            self.add_finding(Level::Note, what, "Any later writes to the old cluster are missing.");
        }
    }

    pub(super) fn check_archive(&mut self, evidence: &Evidence) {
        if node_statuses(evidence).all(|status| status.archive.is_none()) {
            if self.best.is_some_and(|best| best.cluster_id.is_some()) {
                let advice = "Add --archive to all nodes, or schedule `muster backup`. See docs/operations/backup.md.";
                self.add_finding(Level::Note, "the cluster has no archive", advice);
            }
            return;
        }
        for status in node_statuses(evidence) {
            let node = self.name_and_id(status.id);
            let Some(archive) = &status.archive else {
                let what = format!("{node} runs without --archive, so nothing is archived while it is the leader");
                self.add_finding(Level::Warning, what, "Give all nodes the same --archive.");
                continue;
            };
            if let Some(error) = &archive.error {
                self.add_finding(Level::Warning, format!("{node} {error}"), ADVICE);
            }
            self.check_plain_timelines(archive);
            self.check_archive_lag(archive, evidence);
        }
    }

    fn check_plain_timelines(&mut self, ArchiveStatus { location, plain_timelines, .. }: &ArchiveStatus) {
        if plain_timelines.is_empty() {
            return;
        }
        let what = format!(
            "the archive {location} has data without encryption, including any users of that time, in timeline {}",
            plain_timelines.join(" and ")
        );
        let advice = format!(
            "Delete it with `muster --secret FILE archive drop {location} --timeline {}`. Earlier points can then no \
             longer be restored.",
            plain_timelines.join(" --timeline ")
        );
        self.add_finding(Level::Warning, what, advice);
    }

    fn check_archive_lag(&mut self, archive: &ArchiveStatus, evidence: &Evidence) {
        // An archive with an error must not be described as complete.
        let Some(lag_ms) = archive.lag_ms.filter(|lag_ms| *lag_ms > 0 || archive.error.is_none()) else { return };
        let location = &archive.location;
        let lag = format_age(Duration::from_millis(lag_ms.next_multiple_of(1_000)));
        let mut what = match lag_ms {
            0 => format!("the archive {location} has all writes to /kv"),
            _ => format!("the oldest write that is not yet in the archive {location} is {lag} old"),
        };
        let ring = if evidence.has_ring() { ", with the ring," } else { "" };
        match archive.snapshot_age_ms.map(Duration::from_millis) {
            Some(age) => what += &format!("; its last snapshot{ring} is {} old", format_age(age)),
            None => what += "; the leader knows of no complete snapshot",
        }
        if lag_ms > archive.upload_interval_ms.unwrap_or_default() + MAX_EXTRA_LAG_MS {
            self.add_finding(Level::Warning, what, ADVICE);
        } else {
            self.add_finding(Level::Note, what, "");
        }
    }
}
