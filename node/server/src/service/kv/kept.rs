//! Kept versions: sets their rules, purges them, and forgets the keys that were deleted long ago.

use std::ops::ControlFlow::{Break, Continue};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use muster_api::versions::FORGET_DELETED_AFTER;
use muster_cluster::world;
use muster_replication::raft::{ClusterView, Proposer};
use muster_store::disk::reads::DiskReads;
use muster_store::model::{Author, ClusterOperation, Command, Keys, Outcome, ReadError, WriteError};
use muster_store::state::{Reader, State};
use tokio::time::{Instant, sleep};

use super::Keyspace;

/// How often the leader looks for deleted keys to forget. A simulation cannot wait for days.
const SEARCH_INTERVAL: Duration = Duration::from_secs(if cfg!(simulated) { 20 } else { 24 * 3_600 });
/// One step of the search reads this many lists. So one command forgets at most as many keys, which takes milliseconds.
const LISTS_PER_STEP: usize = 256;
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

impl Keyspace {
    /// Keeps the last `versions` changes of each key under `prefix`, or removes that rule if `versions` is 0.
    pub async fn set_keep_rule(
        &self,
        prefix: Bytes,
        versions: u32,
        author: &Author,
        timeout: Duration,
    ) -> Result<(), WriteError> {
        if versions > 0 {
            self.check_space_for_rule(prefix.clone()).await?;
        }
        let command = Command::Cluster(ClusterOperation::KeepVersions { prefix, versions });
        self.submit_command(command, author.into(), Instant::now() + timeout).await.map(drop)
    }

    /// Forgets all kept changes of `key` except the latest one, and returns their number.
    pub async fn purge_versions(&self, key: Bytes, author: &Author, timeout: Duration) -> Result<u64, WriteError> {
        let command = Command::Cluster(ClusterOperation::PurgeVersions(key));
        match self.submit_command(command, author.into(), Instant::now() + timeout).await? {
            Outcome::Purged(count) => Ok(count),
            _ => Err(WriteError::IdempotencyMismatch),
        }
    }

    /// Refuses a rule whose first versions would fill the disk. No replica could get past that command.
    async fn check_space_for_rule(&self, prefix: Bytes) -> Result<(), WriteError> {
        // Merging the new tables takes as much again.
        let bytes = 2 * self.disk.scan(move |reader| reader.estimate_new_rule_bytes(&prefix)).await?;
        let log = self.log.clone();
        let disk = world::spawn_blocking(move || log.measure_disk()).await.map_err(|_| WriteError::Stopping)?;
        let is_leader_full = self.view.leader().is_some_and(|leader| self.view.is_leader_out_of_space(leader));
        if bytes > 0 && (is_leader_full || !disk.has_space_for(bytes)) {
            let needed = bytes.div_ceil(1 << 20);
            return Err(WriteError::DiskFull(format!(
                "the disk has no room for the {needed} MiB that this rule needs"
            )));
        }
        Ok(())
    }
}

/// While this node leads, regularly forgets the keys that were deleted [`FORGET_DELETED_AFTER`] ago.
///
/// One reading of the wall clock must not delete data. So the key must already have been deleted and old enough a whole
/// interval of monotonic time earlier. That also leaves a day to an operator who has restored an old backup for such keys.
pub(super) async fn forget_deleted_keys(view: Arc<ClusterView>, proposer: Proposer, disk: Arc<DiskReads<State>>) {
    loop {
        let earlier_time = view.clock.now();
        let earlier_revision = disk.scan(|reader| Ok(reader.revision())).await.unwrap_or(0);
        sleep(SEARCH_INTERVAL).await;
        if !view.is_active_leader() || view.clock.clocks_disagree() {
            continue;
        }
        let cutoff =
            (earlier_revision, earlier_time.min(view.clock.now()).saturating_sub(FORGET_DELETED_AFTER).as_secs());
        let mut next = Some(Bytes::new());
        // After a failure, the next search starts over.
        while let Some(start) = next.take()
            && let Ok((deletes, rest)) = disk.scan(move |reader| find_old_deletes(reader, &start, cutoff)).await
        {
            let deadline = Instant::now() + PROPOSAL_TIMEOUT;
            let forget = (!deletes.is_empty()).then(|| vec![ClusterOperation::ForgetDeleted(deletes).into()]);
            if let Some(forget) = forget
                && proposer.propose_as_leader(forget, deadline).await.is_err()
            {
                break;
            }
            next = rest;
        }
    }
}

/// The keys to forget with the revisions of their deletes, and the key at which the search continues.
type SearchStep = (Vec<(Bytes, u64)>, Option<Bytes>);

/// Searches some lists from the key `start` on for keys that were deleted by the revision and before the second in
/// `cutoff`.
fn find_old_deletes(reader: &Reader, start: &Bytes, cutoff: (u64, u64)) -> Result<SearchStep, ReadError> {
    let (mut deletes, mut next, mut lists) = (Vec::new(), None, 0);
    reader.scan_kept_deletes(&Keys::Range { start: start.clone(), end: None }, |key, delete| {
        lists += 1;
        if lists > LISTS_PER_STEP {
            next = Some(Bytes::copy_from_slice(key));
            return Break(());
        }
        let old = delete.filter(|(revision, time)| *revision <= cutoff.0 && *time < cutoff.1);
        deletes.extend(old.map(|(revision, _)| (Bytes::copy_from_slice(key), revision)));
        Continue(())
    })?;
    Ok((deletes, next))
}
