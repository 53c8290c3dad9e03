//! Findings about the continuous backup.

use std::time::Duration;

use muster_api::archive::ArchiveStatus;
use muster_api::escape::shell_quote;

use super::{Code, Evidence, Report, node_statuses};
use crate::words::format_age;

/// A healthy archive lags by its upload interval, and by a few seconds more after a failover.
const MAX_EXTRA_LAG_MS: u64 = 9_000;
/// A save of the ring can be this late after a failover, or while the leader deletes old objects.
const MAX_RING_DELAY: Duration = Duration::from_secs(120);
const ADVICE: &str = "Writes continue, but may be only on the nodes' disks. If uploads fail, check the store, \
    --archive and the AWS_* variables. See docs/reference/backups.md.";
const RING_ADVICE: &str = "A save of the ring needs a quorum for every slot; see `muster status ring`.";

impl Report<'_> {
    pub(super) fn check_restoration(&mut self, evidence: &Evidence) {
        if let Some(restoration) = node_statuses(evidence).find_map(|status| status.restoration) {
            let what = restoration.describe(evidence.has_ring());
            self.add(Code::RESTORED.note(what, "Any later writes to the old cluster are missing."));
        }
    }

    pub(super) fn check_archive(&mut self, evidence: &Evidence) {
        if node_statuses(evidence).all(|status| status.archive.is_none()) {
            if self.best.is_some_and(|best| best.cluster_id.is_some()) {
                let advice = "Add --archive to all nodes, or schedule `muster backup`. See docs/operations/backup.md.";
                self.add(Code::NO_ARCHIVE.note("the cluster has no archive", advice));
            }
            return;
        }
        let leader_cannot_write = !nodes_by_access(evidence, false).is_empty();
        for status in node_statuses(evidence) {
            let node = self.name_and_id(status.id);
            let Some(archive) = &status.archive else {
                let what = format!("{node} runs without --archive, so nothing is archived while it is the leader");
                self.add(Code::NO_ARCHIVE.warning(what, "Give all nodes the same --archive.").about(&status.name));
                continue;
            };
            // If the store is down, the followers fail for the same reason as the leader.
            let uses_store = !archive.location.is_empty();
            let is_repetition = leader_cannot_write && uses_store && archive.has_access.is_none();
            if !is_repetition && let Some(error) = &archive.error {
                self.add(
                    Code::ARCHIVE_FAILING
                        .warning(format!("{node} {error}"), advice_for_error(archive, evidence))
                        .about(&status.name),
                );
            }
            self.check_plain_timelines(archive);
            self.check_archive_lag(archive);
            self.check_archived_ring(archive);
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
            "Delete it with `muster --secret FILE archive drop {} --timeline {}`. Earlier points can then no \
             longer be restored.",
            shell_quote(location),
            plain_timelines.join(" --timeline ")
        );
        self.add(Code::ARCHIVE_UNENCRYPTED.warning(what, advice));
    }

    fn check_archive_lag(&mut self, archive: &ArchiveStatus) {
        let Some(lag_ms) = archive.lag_ms else { return };
        let location = &archive.location;
        let lag = format_age(Duration::from_millis(lag_ms.next_multiple_of(1_000)));
        let mut what = match lag_ms {
            0 => format!("the archive {location} has all writes to /kv"),
            _ => format!("the oldest write that is not yet in the archive {location} is {lag} old"),
        };
        match archive.snapshot_age_ms.map(Duration::from_millis) {
            Some(age) => what += &format!("; its last snapshot is {} old", format_age(age)),
            None => what += "; the leader knows of no complete snapshot",
        }
        if lag_ms > archive.upload_interval_ms.unwrap_or_default() + MAX_EXTRA_LAG_MS {
            self.add(Code::ARCHIVE_BEHIND.warning(what, if archive.error.is_some() { "" } else { ADVICE }));
        } else if archive.error.is_none() {
            self.add(Code::ARCHIVE_CURRENT.note(what, ""));
        }
    }

    fn check_archived_ring(&mut self, archive: &ArchiveStatus) {
        let Some((overdue, interval_ms)) = archive.ring_overdue_by().zip(archive.ring_interval_ms) else { return };
        let age = |ms| format_age(Duration::from_millis(ms));
        let what = match archive.ring_age_ms {
            Some(ms) => {
                format!("the archive's copy of the ring is {} old, and is due every {}", age(ms), age(interval_ms))
            }
            None => "the archive has no complete copy of the ring".to_owned(),
        };
        if overdue > MAX_RING_DELAY || (!overdue.is_zero() && archive.error.is_some()) {
            let advice = "A restore would lack the ring's later writes. A save needs a working store, and a quorum for \
                every slot; see `muster status ring`.";
            self.add(Code::ARCHIVE_BEHIND.warning(what, advice));
        } else {
            self.add(Code::ARCHIVE_CURRENT.note(what, ""));
        }
    }
}

/// Returns the names of the nodes that are known to have access to the store during an outage, or to lack it.
fn nodes_by_access(evidence: &Evidence, has_access: bool) -> Vec<&str> {
    let matching =
        node_statuses(evidence).filter(|it| it.archive.as_ref().is_some_and(|it| it.has_access == Some(has_access)));
    matching.map(|status| status.name.as_str()).collect()
}

fn advice_for_error(archive: &ArchiveStatus, evidence: &Evidence) -> String {
    if archive.error.as_ref().is_some_and(|error| error.starts_with("is giving the archive")) {
        return "This follows each rotation of the secret, and ends by itself.".to_owned();
    }
    if archive.has_access != Some(false) {
        let is_ring_at_fault = archive.error.as_ref().is_some_and(|error| error.contains("cannot read the ring"));
        return if is_ring_at_fault { RING_ADVICE } else { ADVICE }.to_owned();
    }
    let has_failing_follower =
        node_statuses(evidence).flat_map(|it| &it.archive).any(|it| it.has_access.is_none() && it.error.is_some());
    match nodes_by_access(evidence, true).first() {
        Some(other) => format!(
            "{other} can still read the archive, so the fault may be the leader's alone. Run `muster cluster \
             transfer-leader {}`, and then check the old leader's AWS_* variables and its network. If the uploads \
             still fail, the store may be full or read-only.",
            shell_quote(other)
        ),
        None if has_failing_follower => ADVICE.to_owned(),
        None => format!("{ADVICE} If only this node is affected, run `muster cluster transfer-leader`."),
    }
}
