//! Kept versions: sets their rules, purges them, and forgets the keys that were deleted long ago.

use std::ops::ControlFlow::{Break, Continue};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use muster_api::versions::FORGET_DELETED_AFTER;
use muster_replication::raft::{ClusterView, Proposer};
use muster_store::disk::reads::DiskReads;
use muster_store::model::{Author, ClusterOperation, Command, Keys, Outcome, ReadError, WriteError, records};
use muster_store::state::{Reader, State};
use tokio::time::{Instant, sleep};

use super::Keyspace;

/// How often the leader looks for deleted keys to forget. The search reads all kept lists.
const SEARCH_INTERVAL: Duration = Duration::from_secs(3_600);
/// How often a node checks whether it has become the leader, and so has to search.
const POLL_INTERVAL: Duration = Duration::from_secs(60);
/// One step of the search reads this many lists. So one command forgets at most as many keys, which takes milliseconds.
const LISTS_PER_STEP: usize = 256;
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);
/// For how long after a restore nothing is forgotten. The operator may have restored an old backup for these very keys.
const RESTORE_GRACE: Duration = Duration::from_secs(24 * 3_600);

impl Keyspace {
    /// Keeps the last `versions` changes of each key under `prefix`, or removes that rule if `versions` is 0.
    pub async fn set_keep_rule(
        &self,
        prefix: Bytes,
        versions: u32,
        author: &Author,
        timeout: Duration,
    ) -> Result<(), WriteError> {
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
}

/// While this node leads, regularly forgets the keys that were deleted [`FORGET_DELETED_AFTER`] ago.
pub(super) async fn forget_deleted_keys(view: Arc<ClusterView>, proposer: Proposer, disk: Arc<DiskReads<State>>) {
    loop {
        sleep(POLL_INTERVAL).await;
        let now = view.clock.now();
        let restoration = records::RESTORATION.get_valid(&view.configuration());
        let is_in_grace = restoration.is_some_and(|it| now < Duration::from_millis(it.time_ms) + RESTORE_GRACE);
        if !view.is_active_leader() || is_in_grace {
            continue;
        }
        let cutoff = now.saturating_sub(FORGET_DELETED_AFTER).as_secs();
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
        sleep(SEARCH_INTERVAL - POLL_INTERVAL).await;
    }
}

/// The keys to forget with the revisions of their deletes, and the key at which the search continues.
type SearchStep = (Vec<(Bytes, u64)>, Option<Bytes>);

/// Searches some lists from the key `start` on for keys that were deleted before the second `cutoff`.
fn find_old_deletes(reader: &Reader, start: &Bytes, cutoff: u64) -> Result<SearchStep, ReadError> {
    let (mut deletes, mut next, mut lists) = (Vec::new(), None, 0);
    reader.scan_kept_deletes(&Keys::Range { start: start.clone(), end: None }, |key, delete| {
        lists += 1;
        if lists > LISTS_PER_STEP {
            next = Some(Bytes::copy_from_slice(key));
            return Break(());
        }
        let old = delete.filter(|(_, time)| *time < cutoff);
        deletes.extend(old.map(|(revision, _)| (Bytes::copy_from_slice(key), revision)));
        Continue(())
    })?;
    Ok((deletes, next))
}
