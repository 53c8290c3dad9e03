//! Findings about nodes that are up but unhealthy: their disks, corruption, lag and clocks.

use uuid::Uuid;

use super::{Code, Evidence, Level, OUTAGE_MS, Report, node_statuses};
use crate::views;
use crate::words::format_short_id;

/// A disk is reported as slow if its p99 fsync latency exceeds this value, which is twice the default heartbeat
/// interval. The latency matters because every write waits for an fsync of the log.
const SLOW_SYNC_MS: f64 = 100.0;
/// A node with less free disk space than this causes a warning. The amount is enough for a log segment and a snapshot,
/// and leaves the operator a few minutes to act.
const LOW_SPACE_BYTES: u64 = 256 << 20;

pub(super) const DISK_FULL_ADVICE: &str = "Enlarge the disk or remove other programs' files from it. If it has free space, check its inodes (`df -i`) and \
     quotas. Writes then resume by themselves.";

impl Report<'_> {
    pub(super) fn check_full_or_stalled_disks(&mut self, evidence: &Evidence) {
        for status in node_statuses(evidence) {
            let node = self.name_and_id(status.id);
            if let Some(ms) = status.disk.stalled_ms {
                let what = format!("the disk of {node} has not responded for {} s", ms / 1_000);
                let advice = "The node neither leads nor acknowledges writes until the disk responds. Check the disk \
                    and the machine.";
                let level = if ms < OUTAGE_MS { Level::Warning } else { Level::Critical };
                self.add_for_member(status.id, Code::DISK_STALLED.at(level, what, advice));
            } else if let Some(needed) = status.disk.snapshot_needs_bytes {
                let what = format!(
                    "{node} cannot catch up, because it lacks the disk space for a snapshot: {} MiB are free, {} MiB are \
                     needed",
                    status.disk.free_bytes >> 20,
                    needed >> 20
                );
                self.add_for_member(
                    status.id,
                    Code::DISK_FULL.critical(what, self.advice_for_snapshot_space(status.id)),
                );
            } else if status.disk.full {
                let (deletes, alternative) = if status.disk.refuses_deletes {
                    (", and applies no changes, not even deletes", "")
                } else {
                    ("", " Deleting keys also frees space.")
                };
                let what = format!("the disk of {node} is full: it refuses writes{deletes}");
                self.add_for_member(
                    status.id,
                    Code::DISK_FULL.critical(what, format!("{DISK_FULL_ADVICE}{alternative}")),
                );
            }
        }
    }

    /// Reports the faults that nodes detect themselves: a full disk, corruption and clock skew.
    pub(super) fn check_faults(&mut self, evidence: &Evidence) {
        for id in &self.reached | &self.unchecked {
            for fault in views::member_faults(&evidence.nodes, id) {
                let is_full = fault.code == Code::DISK_FULL;
                let (level, advice) = if fault.code == Code::LAG || (is_full && self.explained.contains(&id)) {
                    continue;
                } else if is_full {
                    (Level::Critical, DISK_FULL_ADVICE.to_owned())
                } else if fault.code == Code::CORRUPTION {
                    self.assess_corruption(evidence, id)
                } else if fault.code == Code::CLOCK {
                    let ring =
                        if evidence.has_ring() { " Until then, the node refuses ring writes with a TTL." } else { "" };
                    (Level::Warning, format!("Fix the time synchronization on that machine.{ring}"))
                } else {
                    (fault.level, fault.advice.clone())
                };
                self.add_for_member(
                    id,
                    fault.code.clone().at(level, format!("{} {}", self.name_and_id(id), fault.what), advice),
                );
            }
        }
    }

    /// Reports the lag that no earlier finding explains, as a stalled disk would.
    pub(super) fn check_lag(&mut self, evidence: &Evidence) {
        for id in &(&self.reached | &self.unchecked) - &self.explained {
            let faults = views::member_faults(&evidence.nodes, id);
            if let Some(lag) = faults.iter().find(|fault| fault.code == Code::LAG) {
                let advice = "The node catches up once the cause is fixed. Don't stop other nodes until then.";
                self.add_for_member(id, Code::LAG.warning(format!("{} {}", self.name_and_id(id), lag.what), advice));
            }
        }
    }

    /// Reports the disks that are likely to cause a fault soon.
    pub(super) fn check_slow_or_nearly_full_disks(&mut self, evidence: &Evidence) {
        for status in node_statuses(evidence) {
            let node = self.name_and_id(status.id);
            let disk = &status.disk;
            if self.explained.contains(&status.id) {
                continue;
            }
            if disk.free_bytes > 0 && disk.free_bytes < LOW_SPACE_BYTES {
                let what = format!("the disk of {node} has only {} MiB left", disk.free_bytes >> 20);
                self.add(
                    Code::DISK_LOW
                        .warning(what, "Free some space before the node has to refuse writes.")
                        .about(&status.name),
                );
            }
            if disk.sync_ms_p99 > SLOW_SYNC_MS {
                let p50 = disk.sync_ms_p50;
                let p99 = disk.sync_ms_p99;
                let what =
                    format!("the disk of {node} is slow: an fsync takes {p50:.0} ms at the median, {p99:.0} ms at p99");
                let advice = "Check what else writes to the disk. If the node is the leader, run `muster cluster \
                 transfer-leader`.";
                self.add(Code::DISK_SLOW.warning(what, advice).about(&status.name));
            }
        }
    }

    /// Returns the ways out for a node that has no room for a snapshot next to its outdated data.
    fn advice_for_snapshot_space(&self, id: Uuid) -> String {
        let replacement = if self.is_replaceable(id) {
            format!(
                "Or replace the node: once `muster wait safe-to-stop={}` succeeds, stop the node, move its data \
                 directory to another disk, and start it with an empty directory.",
                format_short_id(id)
            )
        } else {
            "Keep its data directory, because the cluster needs this node.".to_owned()
        };
        format!(
            "Enlarge the disk or remove other programs' files from it, and the node catches up by itself. Deleting keys \
             makes the snapshot smaller. {replacement}"
        )
    }

    /// Returns whether the quorums of both keyspaces can do without the data of the member `id`.
    fn is_replaceable(&self, id: Uuid) -> bool {
        self.no_leader.is_none() && self.best.and_then(|best| best.health_of(id)).is_some_and(|health| health.may_stop)
    }

    /// Returns the advice for a corrupt node that cannot heal itself. It suggests replacing the node only if the quorum
    /// does not depend on that node's data.
    pub(super) fn advice_for_replacing_node(&self, id: Uuid) -> String {
        let wait = format!("`muster wait safe-to-stop={}`", format_short_id(id));
        if self.is_replaceable(id) {
            format!(
                "Check the disk, and replace the node: once {wait} succeeds, stop the node, move its data directory \
                 away, and start it with an empty directory."
            )
        } else {
            format!(
                "Keep the node running, and keep its data directory, because the cluster needs its data. Repair the \
                 other nodes or start new ones. Replace this node only after {wait} succeeds."
            )
        }
    }
}
