//! Expires the keys with a TTL on the leader, by the log time.
//!
//! Log time never advances faster than real time, and stands still while the cluster cannot accept renewals. So no key
//! expires early, and an outage needs no work for each key. A new leader continues from the last entry, and loses the
//! time since then. To keep that loss small, an idle leader appends an empty expiry from time to time.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::try_join_all;
use muster_common::warnings;
use muster_store::model::lessor::CONTACT_INTERVAL;
use muster_store::model::{ClusterOperation, LeaseId, Position};
use muster_store::state::{KeyDeadline, start_of_deadline};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::leases::{Leases, MIN_EXPIRY_INTERVAL};
use crate::raft::wire::LeaderRefusal;

/// The most keys that one write expires. It fits into the proposer's narrowest window.
const KEYS_PER_WRITE: usize = 128;
/// The most keys that wait in the proposer's queue. That is two of its widest windows, so the expiry can use its half.
const KEYS_PER_ROUND: usize = 4_096;
/// While there are leases, the log gets an entry at least this often.
const MAX_IDLE_MS: u64 = 10_000;
/// A key with a near deadline shortens that time to this fraction of what the key has left, but not below a second.
const IDLE_DIVISOR: u64 = 10;
const MIN_IDLE_MS: u64 = 1_000;
/// A scan may have to cross the tombstones of millions of keys once. A timeout would only make it start over.
const SCAN_TIMEOUT: Duration = Duration::from_secs(3_600);

/// The renewals of keys that wait for the log, by their leases and the log times of their arrival. A key does not expire
/// while a renewal waits that has arrived in time.
#[derive(Debug, Default)]
pub(in crate::raft) struct KeyRenewals(Mutex<BTreeMap<(LeaseId, u64), usize>>);

/// Counts as one of the [`KeyRenewals`] until it is dropped.
pub(super) struct PendingRenewal<'a> {
    renewals: &'a KeyRenewals,
    id: LeaseId,
    pub(super) arrived_ms: u64,
}

impl KeyRenewals {
    /// Reads the log time under the lock, so that a scan that has read a later time finds this renewal.
    pub(super) fn register(&self, id: LeaseId, log_time_ms: impl FnOnce() -> u64) -> PendingRenewal<'_> {
        let mut pending = self.0.lock();
        let arrived_ms = log_time_ms();
        *pending.entry((id, arrived_ms)).or_default() += 1;
        PendingRenewal { renewals: self, id, arrived_ms }
    }

    fn has_timely_renewal(&self, (deadline_ms, id): KeyDeadline) -> bool {
        self.0.lock().range((id, 0)..=(id, deadline_ms)).next().is_some()
    }
}

impl Drop for PendingRenewal<'_> {
    fn drop(&mut self) {
        let mut pending = self.renewals.0.lock();
        if let Some(count @ 2..) = pending.remove(&(self.id, self.arrived_ms)) {
            pending.insert((self.id, self.arrived_ms), count - 1);
        }
    }
}

impl Leases {
    /// Expires the keys that are due whenever this node is the leader. Runs until the future is dropped.
    pub(super) async fn run_key_expiry(&self, leads_with_leases: &Notify) {
        // No key has a deadline before this one. Starting here spares each scan the tombstones of the expired keys.
        let mut next = start_of_deadline(0);
        loop {
            leads_with_leases.notified().await;
            while self.has_leases()
                && let Ok(pause) = self.expire_due_keys(&mut next).await
            {
                sleep(pause).await;
            }
        }
    }

    /// Proposes the expiry of the keys that are due, and returns how long to wait before the next check.
    async fn expire_due_keys(&self, next: &mut KeyDeadline) -> Result<Duration, LeaderRefusal> {
        let (Position { term, index: seen }, applied_ms) = self.last_applied_as_leader()?;
        let mut now_ms = self.proposer.log_time_ms(term);
        let idle_ms = now_ms.saturating_sub(applied_ms);
        let deadlines =
            self.read_key_deadlines(*next, now_ms + CONTACT_INTERVAL.as_millis() as u64, KEYS_PER_ROUND).await?;
        // A key is due only if its holder could have renewed it. The log time does not tell that at the start of an outage.
        if deadlines.first().is_some_and(|(deadline_ms, _)| *deadline_ms < now_ms) {
            self.decide_with_quorum(|_, _, _| ()).await?;
            now_ms = now_ms.min(self.expiry_time_ms(term));
        }
        let (due, later) = deadlines.split_at(deadlines.partition_point(|(deadline_ms, _)| *deadline_ms < now_ms));
        let is_behind = due.len() == KEYS_PER_ROUND;
        let scanned = if is_behind { due[due.len() - 1] } else { start_of_deadline(now_ms) };
        let (spared, expiring): (Vec<_>, Vec<_>) =
            due.iter().partition(|key| self.key_renewals.has_timely_renewal(**key));
        let expire = |keys: &[KeyDeadline]| {
            let leases = keys.iter().map(|(_, id)| *id).collect();
            self.proposer.propose_key_expiry(ClusterOperation::Expire { term, seen, leases }, keys.len())
        };

        try_join_all(expiring.chunks(KEYS_PER_WRITE).map(expire)).await?;
        if expiring.is_empty() && self.needs_log_time(*next, now_ms, idle_ms).await? {
            expire(&[]).await?;
        }

        // An expiry has no effect in another term.
        if self.last_applied_as_leader()?.0.term != term {
            return Err(LeaderRefusal::NotLeader(None));
        }
        // An entry that the scan has not seen can add any deadline from `applied_ms` on.
        *next = start_of_deadline(applied_ms).min(spared.first().copied().unwrap_or(scanned));
        Ok(match later.first() {
            _ if is_behind && !expiring.is_empty() => Duration::ZERO,
            Some((deadline_ms, _)) => Duration::from_millis(deadline_ms + 1 - now_ms).max(MIN_EXPIRY_INTERVAL),
            None => CONTACT_INTERVAL,
        })
    }

    /// Returns whether a new leader would lose too much time, because the log has had no entry for `idle_ms`.
    async fn needs_log_time(&self, from: KeyDeadline, now_ms: u64, idle_ms: u64) -> Result<bool, LeaderRefusal> {
        Ok(match idle_ms {
            ..MIN_IDLE_MS => false,
            MIN_IDLE_MS..MAX_IDLE_MS => {
                !self.read_key_deadlines(from, now_ms + idle_ms * IDLE_DIVISOR, 1).await?.is_empty()
            }
            MAX_IDLE_MS.. => true,
        })
    }

    async fn read_key_deadlines(
        &self,
        from: KeyDeadline,
        before_ms: u64,
        limit: usize,
    ) -> Result<Vec<KeyDeadline>, LeaderRefusal> {
        if self.count_key_ttls() == 0 {
            return Ok(Vec::new());
        }
        let deadline = Instant::now() + SCAN_TIMEOUT;
        let read = self.disk.run_promptly(deadline, move |state| Ok(state.read_key_deadlines(from, before_ms, limit)?));
        let deadlines = read.await;
        warnings::track_task("read the deadlines of keys with a TTL", &deadlines);
        deadlines.map_err(|_| LeaderRefusal::Unknown)
    }
}

#[cfg(test)]
mod tests {
    use muster_store::model::{Lifetime, Operation, Put};

    use super::*;
    use crate::raft::testing::{DEADLINE, bootstrap};

    #[tokio::test(flavor = "multi_thread")]
    async fn a_key_outlives_its_deadline_while_a_timely_renewal_waits() {
        let node = bootstrap([], Duration::from_secs(5)).await;
        let leases = &node.leases;
        let put = |key| Operation::from(Put { lifetime: Lifetime::Ttl(2_000), ..Put::new(key, "") }).into();
        node.proposer.propose(vec![put("timely"), put("late")], Instant::now() + DEADLINE).await.unwrap();
        let lease = |key: &[u8]| leases.state.get(key).unwrap().0.and_then(|found| found.lease);
        let timely = leases.key_renewals.register(lease(b"timely").unwrap(), || 0);
        let _late = leases.key_renewals.register(lease(b"late").unwrap(), || u64::MAX);
        let check = async {
            let mut progress = leases.state.subscribe_progress();
            assert_eq!(progress.wait_for(|now| now.key_ttls < 2).await.unwrap().key_ttls, 1);
            assert!(lease(b"timely").is_some());
            drop(timely);
            progress.wait_for(|now| now.key_ttls == 0).await.unwrap();
        };
        tokio::select! {
            () = leases.clone().run() => unreachable!(),
            checked = tokio::time::timeout(DEADLINE, check) => checked.unwrap(),
        }
        node.shutdown().await;
    }
}
