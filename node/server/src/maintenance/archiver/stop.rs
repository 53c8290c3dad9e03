//! Completes the archive when a node stops. A node cannot know whether its cluster is about to be discarded, so it goes by
//! the nodes that stay:
//!
//! | the nodes that stay have | the stopping node |
//! |---|---|
//! | all quorums, as in a rolling restart | waits for no save. If it has led, it uploads the rest of its log |
//! | a quorum of the voters, but not of each slot | also waits until the leader has saved the ring |
//! | no quorum of the voters | also uploads its log if it has not led, and fails unless the archive has its writes |
//!
//! - The nodes that wait keep voting and responding to scans, so the leader still has its quorums. They refuse writes to
//!   the ring, which the save would miss.
//! - The save is an ordinary one, which fails without a quorum of each slot. So it never replaces a copy with a partial one.
//! - Only the archive's manifest tells whether the save is done, so it does not matter which node leads meanwhile.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use muster_ring_core::NodeNumber;
use tokio::time::{Instant, sleep, timeout};

use super::Archiver;
use super::core::POLL_INTERVAL;
use crate::archive::{ArchiveError, Manifest};
use crate::service::ring::SurveyResponse;

/// How long a stopping leader waits for its last heartbeat.
const LAST_HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node waits for the save, which may include a takeover by a new leader.
const SAVE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a node tries to upload the rest of its log.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// The limit for the save and the upload together. Docker kills a container after ten seconds.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(8);
/// How often a node repeats a failed step, so that one error of the store does not leave the archive incomplete.
const RETRIES: u32 = 2;

/// What a stopping node has found out so far.
#[derive(Debug, Default)]
pub(super) struct StopProgress {
    /// How long it has waited for the save.
    waited: Duration,
    /// Why the archive may lack writes. It is `None` if the archive has them, or if other voters take over.
    unarchived: Option<String>,
}

/// How many writes of each owner the save must have, or `None` if the owner has not told yet.
#[derive(Debug, Default)]
struct WantedWrites(BTreeMap<NodeNumber, Option<u64>>);

impl Archiver {
    /// Does what needs a quorum. Call this while the node and [`Self::run`] are still running.
    pub(crate) async fn prepare_stop(&self) {
        tokio::join!(self.write_last_heartbeat(), self.hold_quorums_for_last_save());
    }

    /// Uploads the last writes of a stopping node. This needs no quorum, because the other nodes may be stopping too.
    pub(crate) async fn flush(&self) {
        let has_successor = self.stop.lock().unarchived.is_none();
        // Every acknowledged write was applied by the node that was leading at the time.
        if has_successor && !self.has_led.load(Ordering::Relaxed) {
            return;
        }
        let flushing = async {
            let mut retries = if has_successor { 0 } else { RETRIES };
            loop {
                match self.upload_last_writes().await {
                    Err(ArchiveError::Unavailable(_)) if retries > 0 => retries -= 1,
                    Ok(manifest) if !has_successor => return self.check_has_own_ring_writes(&manifest).await,
                    result => return result.map(drop),
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        let limit = FLUSH_TIMEOUT.min(TOTAL_TIMEOUT.saturating_sub(self.stop.lock().waited));
        let error = match timeout(limit, flushing).await {
            Ok(result) => result.err().map(|error| error.to_string()),
            Err(_) => Some(format!("timed out after {limit:.0?}")),
        };
        if !has_successor {
            self.stop.lock().unarchived = error;
        } else if let Some(error) = error {
            log::warn!(event = "archive_failed", error; "the archive may lack the last writes, so keep this disk: {error}");
        }
    }

    /// Returns why the archive may lack writes of this stopped node, unless other voters take over.
    pub(crate) fn explain_unarchived_writes(&self) -> Option<String> {
        self.stop.lock().unarchived.clone()
    }

    /// Writes one more heartbeat while this node still leads. Otherwise a copy of the cluster that has written to the
    /// archive since the last heartbeat would pass for this cluster's successor.
    async fn write_last_heartbeat(&self) {
        let asked = Instant::now();
        if self.core.lock().request_heartbeat(asked) {
            self.core_changed.notify_one();
            while asked.elapsed() < LAST_HEARTBEAT_TIMEOUT && self.core.lock().is_heartbeat_pending(asked) {
                sleep(POLL_INTERVAL / 10).await;
            }
        }
    }

    async fn hold_quorums_for_last_save(&self) {
        let is_voter = self.view.voters().contains(&self.view.me());
        // A second signal can end the shutdown at any point.
        self.stop.lock().unarchived = is_voter.then(|| "the shutdown was cut short".to_owned());
        let survey = self.ring.announce_stop().await;
        if survey.has_voter_quorum(false) {
            self.stop.lock().unarchived = None;
        }
        // Waiting helps only if the stopping nodes complete a quorum.
        let is_needed = !(survey.has_voter_quorum(false) && survey.has_ring_quorums(false))
            && survey.has_voter_quorum(true)
            && survey.has_ring_quorums(true)
            && (is_voter || self.ring.layout().may_have_data(self.view.me()));
        if !is_needed {
            return;
        }
        self.ring.refuse_writes();
        let began = Instant::now();
        let result = timeout(SAVE_TIMEOUT, self.wait_for_save()).await;
        self.stop.lock().waited = began.elapsed();
        if let Err(error) =
            result.unwrap_or_else(|_| Err(ArchiveError::local(format!("timed out after {SAVE_TIMEOUT:?}"))))
        {
            log::warn!(event = "archive_failed", error:%; "stopping although the archive may not be complete: {error}");
        }
    }

    /// Waits until the archive has a snapshot, and all writes to the ring from before this call.
    async fn wait_for_save(&self) -> Result<(), ArchiveError> {
        // This opens the node's records, so that the survey gets the length of their log.
        self.ring.read_own_log_length().await?;
        let mut wanted = WantedWrites::default();
        wanted.update(self.ring.survey(false).await.owners());
        let mut retries = RETRIES;
        loop {
            let manifest = match self.read_restorable_manifest().await {
                Ok(manifest) => Some(manifest),
                // The leader is creating a timeline, or replaces one that has disappeared.
                Err(ArchiveError::Missing(_) | ArchiveError::NoSnapshot(_)) => None,
                Err(_) if self.core.lock().is_starting() => None,
                Err(error) => {
                    retries = retries.checked_sub(1).ok_or(error)?;
                    None
                }
            };
            let lacking = manifest.as_ref().filter(|manifest| !wanted.are_in(manifest));
            if lacking.is_some_and(|manifest| !manifest.details.ring.can_be_saved_within(SAVE_TIMEOUT)) {
                return Err(ArchiveError::local("the ring has changed, and is too large for a save during a shutdown"));
            }
            let survey = self.ring.survey(lacking.is_some()).await;
            // The nodes that have begun to stop meanwhile need this node for their last writes.
            wanted.update(survey.owners());
            if manifest.is_some_and(|manifest| wanted.are_in(&manifest)) {
                return Ok(());
            }
            if !survey.has_voter_quorum(true) || !survey.has_ring_quorums(true) {
                // The others may have left because the save has just been completed.
                let is_saved = wanted.are_in(&self.read_restorable_manifest().await?);
                return if is_saved { Ok(()) } else { Err(ArchiveError::local("too many nodes have stopped")) };
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn read_restorable_manifest(&self) -> Result<Manifest, ArchiveError> {
        Ok(self.read_own_branches().await?.1.manifest)
    }

    /// Returns the manifest from which a restore would take the ring.
    async fn upload_last_writes(&self) -> Result<Manifest, ArchiveError> {
        let (cursor, restorable, rotating) = self.read_own_branches().await?;
        let manifest = restorable.manifest.clone();
        for branch in [restorable].into_iter().chain(rotating) {
            self.upload_remaining_log(cursor, branch).await?;
        }
        Ok(manifest)
    }

    async fn check_has_own_ring_writes(&self, manifest: &Manifest) -> Result<(), ArchiveError> {
        match self.ring.read_own_log_length().await? {
            Some((node, entries))
                if self.ring.layout().slots.iter().any(|slot| slot.is_held_by(node))
                    && !manifest.has_ring_writes(node, entries) =>
            {
                Err(ArchiveError::local(
                    "it has all writes to /kv, but its copy of the ring may be older than this node's",
                ))
            }
            Some(_) | None => Ok(()),
        }
    }
}

impl WantedWrites {
    /// Follows the owners that are stopping. The others may go on writing, so only their first response counts. An owner
    /// that no longer responds is left out, because the leader cannot ask it either.
    fn update(&mut self, owners: BTreeMap<NodeNumber, SurveyResponse>) {
        let pick = |(node, response): (NodeNumber, SurveyResponse)| {
            let first = if response.is_stopping { None } else { self.0.get(&node).copied().flatten() };
            (node, first.or(response.log_entries))
        };
        self.0 = owners.into_iter().map(pick).collect();
    }

    fn are_in(&self, manifest: &Manifest) -> bool {
        self.0.iter().all(|(node, entries)| entries.is_some_and(|entries| manifest.has_ring_writes(*node, entries)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::archive::{SnapshotInfo, UploadId};

    #[test]
    fn a_save_must_have_the_writes_of_the_stopping_owners_and_the_earlier_writes_of_the_others() {
        let stays = |entries| Some(SurveyResponse { is_stopping: false, log_entries: Some(entries) });
        let stops = |entries| Some(SurveyResponse { is_stopping: true, log_entries: Some(entries) });
        let is_opening = Some(SurveyResponse { is_stopping: false, log_entries: None });
        // The newest copy has five writes of each of the first two owners.
        let mut manifest = Manifest { snapshots: vec![SnapshotInfo::default()], ..Manifest::default() };
        manifest.details.ring.log_entries =
            Some((UploadId::default(), [0, 1].map(|node| (NodeNumber(node), 5)).into()));
        let judge = |surveys: &[[Option<SurveyResponse>; 3]], manifest: &Manifest| {
            let mut wanted = WantedWrites::default();
            for survey in surveys {
                wanted.update((0..).zip(survey).filter_map(|(node, it)| Some((NodeNumber(node), (*it)?))).collect());
            }
            wanted.are_in(manifest)
        };
        let unchanged = [stops(5), stays(5), None];
        for (case, surveys, expected) in [
            ("unchanged", &[unchanged][..], true),
            ("this node has a later write", &[[stops(6), stays(5), None]], false),
            ("it has missed a write", &[[stops(5), stays(6), None]], false),
            ("a write was in flight", &[unchanged, [stops(6), stays(5), None]], false),
            ("another owner goes on writing", &[unchanged, [stops(5), stays(6), None]], true),
            ("that owner stops too", &[unchanged, [stops(5), stops(6), None]], false),
            ("an owner cannot tell yet", &[[stops(5), is_opening, None]], false),
            ("the save has missed an owner", &[[stops(5), stays(5), stays(1)]], false),
            ("that owner has left", &[[stops(5), stays(5), stops(1)], unchanged], true),
        ] {
            assert_eq!(judge(surveys, &manifest), expected, "{case}");
        }
        manifest.snapshots[0].id.serial += 1;
        assert!(!judge(&[unchanged], &manifest), "the lengths belong to another copy");
    }
}
