//! Expires the keys with a TTL on the leader, by the log time.
//!
//! Log time never advances faster than real time, and stands still while the cluster cannot accept renewals. So no key
//! expires early, and an outage needs no work for each key. A new leader continues from the last entry, and loses the
//! time since then. To keep that loss small, an idle leader appends an empty expiry from time to time.

use std::time::Duration;

use futures_util::future::try_join_all;
use muster_common::warnings;
use muster_store::model::lessor::CONTACT_INTERVAL;
use muster_store::model::{ClusterOperation, Position};
use muster_store::state::{KeyDeadline, start_of_deadline};
use tokio::time::{Instant, sleep};

use super::leases::{ATTEMPT_TIMEOUT, Leases, MIN_EXPIRY_INTERVAL};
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

impl Leases {
    /// Expires the keys that are due whenever this node is the leader. Runs until the future is dropped.
    pub(super) async fn run_key_expiry(&self) {
        // No key has a deadline before this one. Starting here spares each scan the tombstones of the expired keys.
        let mut next = start_of_deadline(0);
        loop {
            let mut pause = Ok(CONTACT_INTERVAL);
            if self.has_leases() {
                pause = self.expire_due_keys(&mut next).await;
            }
            if pause.is_err() {
                next = start_of_deadline(0);
            }
            sleep(pause.unwrap_or(CONTACT_INTERVAL)).await;
        }
    }

    /// Proposes the expiry of the keys that are due, and returns how long to wait before the next check.
    async fn expire_due_keys(&self, next: &mut KeyDeadline) -> Result<Duration, LeaderRefusal> {
        let (Position { term, index: seen }, applied_ms) = self.last_applied_as_leader()?;
        let now_ms = self.proposer.log_time_ms(term);
        let idle_ms = now_ms.saturating_sub(applied_ms);
        let deadlines =
            self.read_key_deadlines(*next, now_ms + CONTACT_INTERVAL.as_millis() as u64, KEYS_PER_ROUND).await?;
        let (due, later) = deadlines.split_at(deadlines.partition_point(|(deadline_ms, _)| *deadline_ms < now_ms));
        let expire = |keys: &[KeyDeadline]| {
            let leases = keys.iter().map(|(_, id)| *id).collect();
            self.proposer.propose_key_expiry(ClusterOperation::Expire { term, seen, leases }, keys.len())
        };

        try_join_all(due.chunks(KEYS_PER_WRITE).map(expire)).await?;
        if due.is_empty() && self.needs_log_time(*next, now_ms, idle_ms).await? {
            expire(&[]).await?;
        }

        // An expiry has no effect in another term.
        if self.last_applied_as_leader()?.0.term != term {
            return Err(LeaderRefusal::NotLeader(None));
        }
        // An entry that the scan has not seen can add any deadline from `applied_ms` on.
        let is_behind = due.len() == KEYS_PER_ROUND;
        *next =
            start_of_deadline(applied_ms).min(if is_behind { due[due.len() - 1] } else { start_of_deadline(now_ms) });
        Ok(match later.first() {
            _ if is_behind => Duration::ZERO,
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
        let deadline = Instant::now() + ATTEMPT_TIMEOUT;
        let read = self.disk.run_promptly(deadline, move |state| Ok(state.read_key_deadlines(from, before_ms, limit)?));
        let deadlines = read.await;
        warnings::track_task("read the deadlines of keys with a TTL", &deadlines);
        deadlines.map_err(|_| LeaderRefusal::Unknown)
    }
}
