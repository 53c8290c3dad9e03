//! Decides whether a restored or recovered cluster may write to the archive of the cluster before it.
//!
//! The old cluster may still be running where it cannot hear of the takeover, and the two would then fork the archive. A clone
//! has no predecessor, and never writes there. Nor does a cluster whose successor has begun a timeline.
//!
//! ```text
//! Waiting ── the old cluster has stopped cleanly, or stays silent ──> archive
//!    └── it writes again ──> Refused ── `muster archive resume` ──> Permitted ──> archive
//! ```
//!
//! The state is replicated, so a refusal outlasts failovers, restarts, and the old cluster itself.

use std::time::Duration;

use muster_store::model::archive::SuccessionState::{Permitted, Refused, Waiting};
use muster_store::model::archive::{Succession, SuccessionState, TimelineId, TimelinePosition};
use muster_store::model::records;
use tokio::time::Instant;

use super::Archiver;
use super::status::Problem;
use crate::archive::{ArchiveError, Catalog, REQUIRED_SILENCE, Timeline};

impl Archiver {
    /// Returns whether this cluster may write to the archive now, and otherwise reports why not.
    pub(super) async fn may_write(&self) -> Result<bool, ArchiveError> {
        let ids = Timeline::list(&self.bucket).await?;
        Timeline::check_releases(&self.bucket, &ids).await?;
        let predecessors = self.replication.ancestry.replaced_clusters();
        let own = ids.iter().rfind(|id| Some(id.cluster) == self.view.cluster_id());
        let inherited = ids.iter().rfind(|id| predecessors.contains(&id.cluster));
        let position =
            self.cursor().map(|cursor| cursor.timeline).filter(|id| Some(id.cluster) == self.view.cluster_id());
        if let Some(successor) = position.and_then(|own| self.find_successor(own, &ids)) {
            let why = format!("does not archive to {}: {}", self.bucket.location, describe_successor(successor));
            self.report_message(Problem::Succession, Some(why));
            return Ok(false);
        }
        if let (None, None, Some(newest)) = (own, inherited, ids.last()) {
            let why =
                format!("does not archive to {}: {}", self.bucket.location, ArchiveError::OtherCluster(newest.cluster));
            self.report_message(Problem::Succession, Some(why));
            return Ok(false);
        }

        // A record may be about another archive. The location also identifies an archive that was emptied.
        let is_here = |record: &Succession| {
            record.location == Some(self.bucket.location.to_string())
                || record.seen.iter().any(|seen| ids.iter().any(|id| id.cluster == seen.timeline.cluster))
        };
        let decision = match (self.succession().filter(is_here), own) {
            (Some(record), _) if record.state != Waiting => record.state,
            (_, Some(own)) if let Some(newer) = inherited.filter(|id| *id > own) => {
                self.judge_return_of_predecessor(*own, *newer).await?
            }
            (_, Some(_)) => Permitted,
            (None, None) if ids.is_empty() => Permitted,
            (waiting, None) => self.watch_predecessor(waiting).await?,
        };
        let why = match decision {
            Permitted => return Ok(true),
            Waiting => {
                "it first waits until the cluster that has written there before has been silent for two \
                minutes. If that cluster is gone for good, `muster archive resume` ends the wait"
            }
            Refused => {
                "the cluster that it has replaced has written there since. Stop that cluster, and run `muster archive \
                resume`. If both should keep running, give one of them another --archive"
            }
        };
        self.report_message(Problem::Succession, Some(format!("does not archive to {}: {why}", self.bucket.location)));
        Ok(false)
    }

    /// Returns a timeline that a successor of this cluster has begun after `own`. No unrelated cluster writes to an archive
    /// that is in use, so that is any later timeline, except those of this cluster and its predecessors.
    pub(super) fn find_successor(&self, own: TimelineId, ids: &[TimelineId]) -> Option<TimelineId> {
        let predecessors = self.replication.ancestry.replaced_clusters();
        let is_foreign = |id: &TimelineId| id.cluster != own.cluster && !predecessors.contains(&id.cluster);
        ids.iter().copied().rfind(|id| id.number > own.number && is_foreign(id))
    }

    /// Forgets that this cluster was waiting or permitted, once it has a timeline. A cluster that is later recovered from
    /// this one must decide anew.
    pub(super) async fn finish_succession(&self) -> Result<(), ArchiveError> {
        match self.succession() {
            Some(record) if record.state != Refused => self.configure(records::ARCHIVE_SUCCESSION.set(None)).await,
            Some(_) | None => Ok(()),
        }
    }

    pub(super) fn succession(&self) -> Option<Succession> {
        records::ARCHIVE_SUCCESSION.get_valid(&self.view.configuration())
    }

    /// Decides after the old cluster has begun the timeline `newer`, later than this cluster's timeline `own`.
    async fn judge_return_of_predecessor(
        &self,
        own: TimelineId,
        newer: TimelineId,
    ) -> Result<SuccessionState, ArchiveError> {
        let catalog = Catalog::read(&self.bucket, &self.context.secrets()).await?;
        // A fork that is on record already protects both histories.
        if catalog.branches_of(own).any(|branch| branch.manifest.details.outlived.contains(&newer)) {
            return Ok(Permitted);
        }
        let (seen, location) = (catalog.positions(), Some(self.bucket.location.to_string()));
        let record = Succession { state: Refused, seen, was_silent: false, location, source: None };
        self.configure(records::ARCHIVE_SUCCESSION.set(record)).await?;
        Ok(Refused)
    }

    /// Compares the archive with `waiting`, which is the record from the restore or from an earlier call.
    async fn watch_predecessor(&self, waiting: Option<Succession>) -> Result<SuccessionState, ArchiveError> {
        let before = self.succession();
        let began = Instant::now();
        let catalog = Catalog::read(&self.bucket, &self.context.secrets()).await?;
        let positions = catalog.positions();
        let mut record = waiting.unwrap_or_else(|| Succession {
            state: Waiting,
            seen: positions.clone(),
            was_silent: false,
            location: None,
            source: None,
        });
        record.location = Some(self.bucket.location.to_string());
        // Only the time between two successful reads counts. Neither an outage nor a jump of the clock is silence.
        let first_read = self.core.lock().handle_predecessor_read(Instant::now());
        let silence = if record.was_silent { Duration::MAX } else { began.duration_since(first_read) };
        let decision = decide(&record.seen, &positions, catalog.has_ended(), silence);
        if decision == Refused {
            (record.state, record.seen) = (Refused, positions);
        }
        // Don't overwrite what an operator has decided meanwhile.
        if before.as_ref() != Some(&record) && self.succession() == before {
            self.configure(records::ARCHIVE_SUCCESSION.set(record)).await?;
        }
        Ok(decision)
    }
}

/// Tells the operator of a replaced cluster what to do about its archive, which never includes deleting `timeline`.
pub(super) fn describe_successor(timeline: TimelineId) -> String {
    format!(
        "cluster {} has taken the archive over with timeline {}, which may be the only backup of its writes. If that \
         cluster is in production, stop this one. Otherwise give this cluster another --archive",
        timeline.cluster, timeline.number
    )
}

/// Decides from the positions of the timelines at the restore and now, which are at least `silence` apart.
fn decide(seen: &[TimelinePosition], now: &[TimelinePosition], has_ended: bool, silence: Duration) -> SuccessionState {
    // The index is 0 for a reader that lacks the timeline's secret.
    let is_known = |now: &TimelinePosition| {
        let mut same_manifest = seen.iter().filter(|it| it.timeline == now.timeline && it.manifest == now.manifest);
        same_manifest.any(|it| it.index == 0 || it.index >= now.index)
    };
    if !now.iter().all(is_known) {
        Refused
    } else if has_ended || silence > REQUIRED_SILENCE {
        Permitted
    } else {
        Waiting
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restored_cluster_archives_only_after_the_old_one_has_stopped() {
        let at = |&(number, serial, index): &(u32, u64, u64)| TimelinePosition {
            timeline: TimelineId { number, cluster: uuid::Uuid::nil(), nonce: 0 },
            manifest: (1, serial),
            index,
        };
        let seen = [(1, 5, 50), (2, 7, 70)].each_ref().map(at);
        for (case, now, has_ended, seconds, expected) in [
            ("it has stopped cleanly", &[(1, 5, 50), (2, 7, 70)][..], true, 0, Permitted),
            ("it may be idle", &[(1, 5, 50), (2, 7, 70)], false, 120, Waiting),
            ("it has missed two heartbeats", &[(1, 5, 50), (2, 7, 70)], false, 121, Permitted),
            ("an operator has dropped a timeline", &[(2, 7, 70)], false, 121, Permitted),
            ("this cluster lacks its secret", &[(1, 5, 0), (2, 7, 0)], false, 121, Permitted),
            ("it has written a heartbeat", &[(1, 5, 50), (2, 8, 70)], false, 0, Refused),
            ("it has written a segment", &[(1, 5, 50), (2, 7, 71)], false, 9_999, Refused),
            ("it has stopped only after the restore", &[(1, 5, 50), (2, 8, 71)], true, 9_999, Refused),
            ("another restored cluster was faster", &[(1, 5, 50), (2, 7, 70), (3, 1, 9)], false, 121, Refused),
        ] {
            let now = Vec::from_iter(now.iter().map(at));
            assert_eq!(decide(&seen, &now, has_ended, Duration::from_secs(seconds)), expected, "{case}");
        }
    }
}
