//! Findings about the checks and repairs by which nodes keep their data intact.

use std::time::Duration;

use muster_api::integrity::WaitingRebuild;
use uuid::Uuid;

use super::{Code, Evidence, Level, Report, node_statuses};
use crate::views;
use crate::words::{format_age, format_count, format_short_id};

/// A disk is suspect once it has needed this many repairs in a week. The alert `MusterDiskKeepsFailing` agrees.
const SUSPECT_REPAIRS: usize = 3;
/// Repairs are listed for a week.
const MAX_REPAIR_AGE_MS: u64 = 7 * 24 * 3_600_000;

impl Report<'_> {
    /// Reports the nodes whose rebuild the leader refuses. To the other nodes, they usually appear to be down.
    pub(super) fn check_waiting_rebuilds(&mut self, evidence: &Evidence) {
        for WaitingRebuild { id, name, cause, blocker, needs_replacement, .. } in waiting_rebuilds(evidence) {
            // Other checks report a node that still serves with corrupt data.
            if views::member_faults(&evidence.nodes, *id).iter().any(|fault| fault.code == Code::CORRUPTION) {
                continue;
            }
            let what = format!("{name} ({}) is waiting for a rebuild ({cause})", format_short_id(*id));
            let advice = if *needs_replacement {
                format!("The node cannot rebuild itself: {blocker}. {}", self.advice_for_replacing_node(*id))
            } else {
                format!(
                    "Keep its data directory. It cannot rebuild itself yet: {blocker}. See \
                     docs/operations/corruption.md."
                )
            };
            self.add_for_member(*id, Code::REBUILD_WAITING.warning(what, advice));
        }
    }

    /// Returns the level and the advice for a node with corrupt data, depending on what the node can do by itself.
    pub(super) fn assess_corruption(&self, evidence: &Evidence, id: Uuid) -> (Level, String) {
        let status = node_statuses(evidence).find(|status| status.id == id);
        let Some(integrity) = status.map(|status| &status.integrity) else {
            return (Level::Warning, self.advice_for_replacing_node(id));
        };
        if integrity.has_deleted_files {
            let rebuild = match &integrity.rebuild_blocker {
                Some(blocker) => format!("It cannot rebuild itself: {blocker}."),
                None => "It rebuilds itself if the other nodes have the data.".to_owned(),
            };
            let advice = format!(
                "Do not stop the node, because its open files may be the last copy. Save them now with `muster \
                 --no-discovery --endpoint NODE backup --stale FILE`. {rebuild} See docs/operations/corruption.md."
            );
            return (Level::Critical, advice);
        }
        if integrity.unreadable_keys > 0 {
            let keys = format_count(integrity.unreadable_keys, "key", "keys");
            let advice = format!(
                "Keep the node running. It has found no intact copy of {keys}, which `muster cluster check` names. \
                 Start any node that is down. If that does not help, write or delete each of these keys, and purge \
                 their kept versions. See docs/operations/corruption.md."
            );
            return (Level::Critical, advice);
        }
        let advice = match &integrity.rebuild_blocker {
            Some(blocker) if integrity.needs_replacement => {
                format!("{} The node cannot rebuild itself: {blocker}.", self.advice_for_replacing_node(id))
            }
            Some(blocker) => format!(
                "Keep the node running, and do not replace it. It cannot rebuild itself yet: {blocker}. See \
                 docs/operations/corruption.md."
            ),
            None => "Keep the node running, because it repairs itself if it can. If this finding stays, run \
                `muster cluster check`, and see docs/operations/corruption.md."
                .to_owned(),
        };
        (Level::Warning, advice)
    }

    /// Reports checks that fail or have stopped, recent repairs, and quarantined data.
    pub(super) fn check_scrubs_and_repairs(&mut self, evidence: &Evidence) {
        for status in node_statuses(evidence) {
            let integrity = &status.integrity;
            let node = self.name_and_id(status.id);
            if let Some(error) = &integrity.scrub_error {
                let what = format!("the last scrub of {node} could not read all data: {error}");
                self.add_unless_explained(
                    status.id,
                    Code::SCRUB_FAILED.warning(what, "Check the disk, and then run `muster cluster check`."),
                );
            } else if integrity.overdue {
                let [scrub, comparison] = [integrity.scrub_age_ms, integrity.comparison_age_ms].map(format_last_time);
                let what =
                    format!("the checks of {node} are overdue (last scrub: {scrub}, last comparison: {comparison})");
                self.add_unless_explained(
                    status.id,
                    Code::CHECKS_OVERDUE.warning(what, "Run `muster cluster check`, which says what prevents them."),
                );
            }

            if integrity.recent_repairs >= SUSPECT_REPAIRS {
                let what = format!("{node} has needed {} repairs in the last seven days", integrity.recent_repairs);
                let advice = "Its disk or its memory may be failing. See docs/operations/corruption.md.";
                self.add(Code::FREQUENT_REPAIRS.warning(what, advice).about(&status.name));
            }
            for repair in integrity.repairs.iter().rev() {
                let age_ms = status.time_ms.saturating_sub(repair.time_ms);
                if age_ms < MAX_REPAIR_AGE_MS {
                    self.add(
                        Code::REPAIRED
                            .note(format!("{}, {node} {repair}", format_last_time(Some(age_ms))), "")
                            .about(&status.name),
                    );
                }
            }
            for name in &integrity.diverged_quarantines {
                let what = format!("{node} has quarantined data that holds writes that the cluster lacks, in {name}");
                let advice = "The other nodes were probably restored from older copies. Read these writes as \
                    docs/operations/machine-snapshots.md shows, and then delete that directory.";
                self.add(Code::QUARANTINED_DATA.warning(what, advice).about(&status.name));
            }
            for name in &integrity.last_copy_quarantines {
                let what = format!(
                    "{node} has quarantined old ring files that may hold the last copy of some keys, in {name}"
                );
                let advice = format!(
                    "They may also hold keys that were deleted since, which return if you import them. To read them, \
                     copy {name} to DIR/ring in a new directory, run `muster-node recover --isolated --data-dir DIR`, \
                     start a node there, and use `muster export --ring`. Then delete {name}. See docs/operations/ring.md."
                );
                self.add(Code::QUARANTINED_DATA.warning(what, advice).about(&status.name));
            }
            let has_warning = !integrity.diverged_quarantines.is_empty() || !integrity.last_copy_quarantines.is_empty();
            if integrity.quarantined_bytes > 0 && !has_warning {
                let what =
                    format!("{node} keeps {} MiB of quarantined data", integrity.quarantined_bytes.div_ceil(1 << 20));
                let advice = "After a recovery, a restore or --abandon-data, it may have writes that the cluster lacks. \
                    Once `muster cluster check` passes and you miss no data, you can delete `set-aside-*` in its \
                    data directory, except for directories that end in `-last-copy`.";
                self.add(Code::QUARANTINED_DATA.note(what, advice).about(&status.name));
            }
        }
        self.note_last_checks(evidence);
    }

    /// Says how long ago the data was verified, once every node has completed both checks.
    fn note_last_checks(&mut self, evidence: &Evidence) {
        let mut oldest = [None, None];
        for status in node_statuses(evidence) {
            let ages = [status.integrity.scrub_age_ms, status.integrity.comparison_age_ms];
            let [scrub @ Some(_), comparison @ Some(_)] = ages else { return };
            oldest = [oldest[0].max(scrub), oldest[1].max(comparison)];
        }
        if let [Some(scrub), Some(comparison)] = oldest {
            let [scrub, comparison] = [scrub, comparison].map(|ms| format_age(Duration::from_millis(ms)));
            let what = format!(
                "the responding nodes were scrubbed within the last {scrub}, and compared within the last {comparison}"
            );
            self.add(Code::DATA_VERIFIED.note(what, ""));
        }
    }
}

/// Returns the nodes that wait for a rebuild, according to the leader.
pub(super) fn waiting_rebuilds(evidence: &Evidence) -> impl Iterator<Item = &WaitingRebuild> {
    let leaders = node_statuses(evidence).filter(|status| status.leader == Some(status.id));
    leaders.flat_map(|status| &status.integrity.waiting_rebuilds)
}

fn format_last_time(age_ms: Option<u64>) -> String {
    age_ms.map_or("never".to_owned(), |ms| format!("{} ago", format_age(Duration::from_millis(ms))))
}
