//! Shows what the healer has checked and repaired: in the node's status, in its metrics, and to `muster cluster check`.

use std::convert::Infallible;
use std::time::Duration;

use muster_api::integrity::{CheckReport, DataRepair, Integrity, NodeCheck};
use muster_common::metrics::MetricsPage;
use muster_common::tasks::join_all;
use muster_replication::member_list::Phase;
use muster_store::datadir::quarantine;
use muster_store::files::layout::LAST_COPY;
use muster_store::model::{Author, WriteError};
use uuid::Uuid;

use super::rebuild::RebuildRefusal;
use super::wire::{HealerCall, HealerResponse};
use super::{CALL_TIMEOUT, Healer, STARTUP_DELAY};

/// A repair counts as recent for this long.
const RECENT: Duration = Duration::from_secs(7 * 24 * 3_600);
/// The most unreadable keys that a node's report names.
const MAX_LISTED_KEYS: usize = 100;
/// How often the quarantined data is measured. It changes only when the operator deletes it.
const MEASURE_INTERVAL: Duration = Duration::from_secs(10);
/// A node that has not returned this long after its permit to rebuild is reported as down.
const REBUILD_RESTART_TIMEOUT: Duration = Duration::from_secs(60);

impl Healer {
    /// Starts a scrub on all replicas, and a comparison of their data.
    pub async fn start_check(&self, author: &Author, timeout: Duration) -> Result<CheckReport, WriteError> {
        self.request_comparison(author, timeout).await?;
        // A round is numbered by the log index of its comparison.
        let round = *self.storage.state().subscribe_checkpoint_index().borrow();
        Ok(self.collect_reports(Some(round)).await)
    }

    /// Asks all replicas for the state of their checks, after starting a round on them if `start_round` is set.
    pub async fn collect_reports(&self, start_round: Option<u64>) -> CheckReport {
        let replicas = &self.view.voters() | &self.view.learners();
        let mut nodes = join_all(replicas.into_iter().map(|id| self.fetch_report(id, start_round))).await;
        // A node that rebuilds itself stays a member under its old id for a while.
        for (name, permit) in self.rebuild_permits() {
            let Some(old) = nodes.iter().position(|node| node.id == permit.id && node.integrity.is_none()) else {
                continue;
            };
            if nodes.iter().any(|node| node.name == name && node.integrity.is_some()) {
                nodes.remove(old);
            } else if self.age(permit.time) < REBUILD_RESTART_TIMEOUT {
                nodes[old].activity = Some("rebuilding".to_owned());
            }
        }
        nodes.sort_by(|left, right| left.name.cmp(&right.name));
        CheckReport { nodes }
    }

    async fn fetch_report(&self, id: Uuid, start_round: Option<u64>) -> NodeCheck {
        let reason = match self.call(id, HealerCall::Report { start_round }, CALL_TIMEOUT).await {
            HealerResponse::Report(report) => return *report,
            HealerResponse::Failed { why } => why,
            _ => "its response is invalid".to_owned(),
        };
        NodeCheck {
            id,
            name: self.view.name(id),
            problems: vec![format!("could not be checked: {reason}")],
            ..NodeCheck::default()
        }
    }

    pub(super) async fn handle_report_request(&self, start_round: Option<u64>) -> HealerResponse {
        if let Some(round) = start_round {
            self.wait_for_checkpoint(round).await;
            if round > *self.requested_round.borrow() {
                self.requested_round.send_replace(round);
            }
        }
        let report = NodeCheck {
            id: self.view.me(),
            name: self.context.flags.name.clone(),
            round: self.requested_round(),
            activity: self.current_activity().map(str::to_owned),
            problems: self.list_problems(),
            integrity: Some(self.status()),
        };
        HealerResponse::Report(Box::new(report))
    }

    fn requested_round(&self) -> u64 {
        *self.requested_round.borrow()
    }

    /// Whether this node has quarantined its data, and has not finished joining again.
    fn is_rejoining(&self) -> bool {
        let member_list = self.view.member_list();
        let is_joining =
            member_list.members.get(&self.view.me()).is_none_or(|own| own.metadata.phase == Phase::Joining);
        is_joining && self.rebuild_permits().contains_key(&self.context.flags.name)
    }

    fn current_activity(&self) -> Option<&'static str> {
        let round = self.requested_round();
        let checkpoint = *self.storage.state().subscribe_checkpoint_index().borrow();
        let is_stuck = self.view.leader().is_none() || self.storage.subscribe_disk_state().borrow().is_full();
        let is_rebuilding = self.is_rejoining() && !is_stuck;
        let has_marks = !self.storage.corrupt_files().is_empty();
        let progress = self.progress.lock();
        if progress.scrubbed_round < round {
            Some("scrubbing")
        } else if progress.comparison.ended_index < checkpoint.min(round) {
            Some("comparing")
        } else if progress.repair.is_wanted || (progress.repair.is_running && has_marks) {
            Some("repairing")
        } else if is_rebuilding {
            Some("rebuilding")
        } else {
            None
        }
    }

    /// Lists what is wrong with this node. Each problem is worded to follow the node's name.
    fn list_problems(&self) -> Vec<String> {
        let files = self.storage.corrupt_files();
        let mut problems =
            Vec::from_iter(files.iter().map(|file| format!("has corrupt data in {} ({})", file.path, file.reason)));
        if self.is_rejoining() {
            problems.push("has not finished its rebuild".to_owned());
        }
        if let Some(error) = &self.journal.content.lock().scrub_error {
            problems.push(format!("could not read all its data: {error}"));
        }
        let round = self.requested_round();
        let progress = self.progress.lock();
        if progress.comparison.ended_index < round {
            problems.push("has not been compared with the other replicas yet".to_owned());
        } else {
            problems.extend(progress.comparison.problem.clone());
        }
        let keys = &progress.repair.unreadable_keys;
        problems.extend(keys.iter().take(MAX_LISTED_KEYS).map(|key| format!("has found no intact copy of {key}")));
        if keys.len() > MAX_LISTED_KEYS {
            problems.push(format!("has found no intact copy of {} more keys", keys.len() - MAX_LISTED_KEYS));
        }
        problems.extend(progress.repair.unreadable_ranges.iter().map(|range| format!("cannot read {range}")));
        problems.extend(progress.repair.error.iter().map(|error| format!("failed to repair its data: {error}")));
        problems
            .extend(progress.repair.rebuild_blocker.iter().map(|reason| format!("cannot rebuild itself: {reason}")));
        problems
    }

    /// Returns what this node has checked and repaired. Does no disk I/O.
    pub(crate) fn status(&self) -> Integrity {
        let journal = self.journal.content.lock().clone();
        let sizes = self.storage.status();
        let total_bytes = self.storage.log().live_bytes() + sizes.state_bytes + sizes.history_bytes + sizes.ring_bytes;
        let ages = [journal.scrubbed, journal.compared].map(|then| then.map(|then| self.age(then)));
        let [scrub_age_ms, comparison_age_ms] = ages.map(|age| age.map(|age| age.as_millis() as u64));
        // A node that has never run a check counts from its start.
        let max_age = self.check_interval().max(STARTUP_DELAY).saturating_mul(2);
        let [is_scrub_late, is_comparison_late] = ages.map(|age| age.unwrap_or(self.started.elapsed()) > max_age);
        let overdue = is_scrub_late || is_comparison_late;
        let progress = self.progress.lock();
        Integrity {
            scrub_percent: journal
                .running_scrub
                .map(|scrub| (scrub.bytes_read * 100 / total_bytes.max(1)).min(99) as u8),
            scrub_age_ms,
            comparison_age_ms,
            overdue,
            scrub_error: journal.scrub_error,
            recent_repairs: self.count_recent_incidents(&journal.repairs),
            repairs: journal.repairs,
            unreadable_keys: progress.repair.unreadable_keys.len(),
            rebuild_blocker: progress.repair.rebuild_blocker.as_ref().map(RebuildRefusal::to_string),
            needs_replacement: progress.repair.rebuild_blocker.as_ref().is_some_and(RebuildRefusal::needs_operator),
            has_deleted_files: self.storage.has_deleted_files(),
            waiting_rebuilds: self.waiting_rebuilds(),
            quarantined_bytes: progress.quarantined_bytes,
            diverged_quarantines: progress.diverged_quarantines.clone(),
            last_copy_quarantines: progress.last_copy_quarantines.clone(),
        }
    }

    /// Counts the recent repairs. One fault can need several, so those within an hour count as one.
    fn count_recent_incidents(&self, repairs: &[DataRepair]) -> usize {
        let mut ages = Vec::from_iter(repairs.iter().map(|repair| self.age(Duration::from_millis(repair.time_ms))));
        ages.retain(|age| *age < RECENT);
        ages.dedup_by(|next, first| next.abs_diff(*first) < Duration::from_secs(3_600));
        ages.len()
    }

    pub(crate) fn collect_metrics(&self, into: &mut MetricsPage) {
        let status = self.status();
        if let Some(age_ms) = status.scrub_age_ms {
            into.add_gauge("muster_scrub_age_seconds", "Time since the last complete scrub.", age_ms / 1_000);
        }
        if let Some(age_ms) = status.comparison_age_ms {
            into.add_gauge(
                "muster_comparison_age_seconds",
                "Time since the data last matched a majority.",
                age_ms / 1_000,
            );
        }
        let repair_count = self.journal.content.lock().repair_count;
        into.add_counter("muster_repairs_total", "Repairs of corrupt data on this disk.", repair_count);
        into.add_gauge(
            "muster_recent_repairs",
            "Repairs in the last seven days, counting one per hour.",
            status.recent_repairs,
        );
        into.add_gauge("muster_unreadable_keys", "Corrupt keys without an intact copy.", status.unreadable_keys);
        into.add_gauge("muster_quarantined_bytes", "Size of the quarantined data.", status.quarantined_bytes);
    }

    pub(super) async fn measure_quarantine(&self) -> Infallible {
        loop {
            let dir = self.context.flags.data_dir.clone();
            let measure = move |_: &_| {
                let list = |suffix| quarantine::list_quarantines(&dir, suffix);
                Ok((quarantine::quarantined_bytes(&dir), list(quarantine::DIVERGED), list(LAST_COPY)))
            };
            if let Ok((bytes, diverged, last_copies)) = self.with_storage(measure).await {
                let mut progress = self.progress.lock();
                progress.quarantined_bytes = bytes;
                progress.diverged_quarantines = diverged;
                progress.last_copy_quarantines = last_copies;
            }
            tokio::time::sleep(MEASURE_INTERVAL).await;
        }
    }
}
