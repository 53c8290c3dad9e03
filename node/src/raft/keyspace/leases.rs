//! Renews leases and proposes their expiry on the leader. [`crate::model::lessor`] keeps the deadlines.
//!
//! A lease never ends early:
//!
//! - After a renewal arrives, the leader confirms its leadership with a quorum before it responds. Any later leader
//!   therefore takes over after the renewal, and restarts the lease's timer.
//! - An expiry carries the term in which it was decided, and has no effect in an entry of another term. It is never
//!   forwarded.
//! - A quorum also confirms the leader before each expiry, and lease timers are paused while no such confirmation
//!   succeeds. So the log never contains an expiry that was decided while renewals could not succeed.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::proposer::Proposer;
use super::read_index::{ReadIndex, send_call_to_leader};
use crate::model::lessor::{CONTACT_INTERVAL, Lessor};
use crate::model::{ClusterOperation, Outcome};
use crate::raft::view::ClusterView;
use crate::raft::wire::{Call, LeaseCall, LeaseTime, RaftRpcClient, Refusal, Response};
use crate::storage::Position;
use crate::storage::state::State;

/// The minimum pause between two expiry entries, so that several leases share one entry. A lease may expire this much
/// late.
const MIN_EXPIRY_INTERVAL: Duration = Duration::from_millis(100);
/// The most leases that one entry expires. Other writes wait while the entry is applied: with 500 leases per entry,
/// their 99th percentile latency exceeded 100 ms.
const MAX_EXPIRIES_PER_ENTRY: usize = 200;
/// While there are leases, the leader proposes an `Expire` entry at least this often, even if no lease is due. From the
/// timestamps of these entries, a restarted node can tell how much of each lease's TTL has passed.
const LOG_TIME_INTERVAL: Duration = Duration::from_secs(10);
/// The timeout for one attempt to renew, query or expire a lease. Callers with a later deadline retry.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends lease requests to the leader, and handles them on the leader. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Leases {
    pub(in crate::raft) view: Arc<ClusterView>,
    pub(in crate::raft) calls: RaftRpcClient,
    pub(in crate::raft) proposer: Proposer,
    pub(in crate::raft) reads: ReadIndex,
    pub(in crate::raft) state: Arc<State>,
}

impl Leases {
    /// Sends a request to the leader, which may be this node, without retrying. Returns `None` if the lease has ended.
    pub(crate) async fn send_to_leader(&self, call: LeaseCall) -> Result<Option<LeaseTime>, Refusal> {
        let leader = self.view.leadership.borrow().leader.ok_or(Refusal::NotLeader(None))?;
        if leader == self.view.me() {
            return self.handle_lease_call(call).await;
        }
        match send_call_to_leader(&self.view, &self.calls, leader, Call::Lease(call), ATTEMPT_TIMEOUT).await? {
            Response::Lease(result) => result,
            _ => Err(Refusal::NotLeader(None)),
        }
    }

    /// Like [`Self::send_to_leader`], but fails unless this node is the leader.
    pub(in crate::raft) async fn handle_lease_call(
        &self,
        LeaseCall { id, renew }: LeaseCall,
    ) -> Result<Option<LeaseTime>, Refusal> {
        let decide = |lessor: &mut Lessor, now, _| {
            let timer = if renew { lessor.renew(id, now) } else { lessor.unexpired_timer(id, now) };
            (timer, now)
        };
        let (timer, now) = self.confirm_leadership_and_use_lessor(decide).await?;
        if renew && timer.is_some_and(|timer| timer.is_logged) {
            let outcomes = self
                .proposer
                .propose_as_leader(vec![ClusterOperation::Renew(id).into()], now + ATTEMPT_TIMEOUT)
                .await?;
            if outcomes != [Outcome::Configured] {
                return Ok(None);
            }
        }
        Ok(timer.map(|timer| LeaseTime { ttl: timer.ttl, remaining: timer.deadline - now }))
    }

    /// Confirms the leadership with a quorum, and then calls `decide` with the current time and the last applied entry.
    /// That entry is from this leader's term, so the lessor reflects everything that earlier leaders did.
    async fn confirm_leadership_and_use_lessor<T>(
        &self,
        decide: impl FnOnce(&mut Lessor, Instant, Position) -> T,
    ) -> Result<T, Refusal> {
        let index = self.reads.get_read_index_as_leader().await?;
        let mut progress = self.state.subscribe_progress();
        let caught_up = progress.wait_for(|now| now.applied.is_some_and(|applied| applied.index >= index));
        let progress = match timeout(ATTEMPT_TIMEOUT, caught_up).await {
            Ok(Ok(progress)) => *progress,
            Ok(Err(_)) | Err(_) => return Err(Refusal::NotLeader(None)),
        };
        let leadership = *self.view.leadership.borrow();
        let applied = match progress.applied {
            Some(applied) if leadership.leader == Some(self.view.me()) && applied.term == leadership.term => applied,
            _ => return Err(Refusal::NotLeader(None)),
        };
        let mut lessor = self.state.lock_lessor();
        let now = Instant::now();
        lessor.record_quorum_contact(now);
        lessor.handle_became_leader(applied.term, progress.log_time_ms, now);
        Ok(decide(&mut lessor, now, applied))
    }

    /// Keeps the lease timers running by regularly telling the lessor that the cluster has a leader. The lessor pauses
    /// the timers otherwise. On the leader, also expires the leases that are due. Runs until the future is dropped.
    pub(in crate::raft) async fn run(self) {
        let mut last_expiry = Instant::now();
        loop {
            let has_leases = self.state.lock_lessor().count() > 0;
            let pause = match self.view.leader() {
                Some(leader) if leader == self.view.me() && has_leases => {
                    self.expire_due_leases(&mut last_expiry).await.unwrap_or(MIN_EXPIRY_INTERVAL)
                }
                Some(_) => {
                    self.state.lock_lessor().record_quorum_contact(Instant::now());
                    CONTACT_INTERVAL
                }
                None => CONTACT_INTERVAL,
            };
            sleep(pause).await;
        }
    }

    /// Proposes an expiry if one is due, and returns how long to wait before the next check. `last_expiry` is when the
    /// previous expiry was proposed.
    async fn expire_due_leases(&self, last_expiry: &mut Instant) -> Result<Duration, Refusal> {
        let due = |lessor: &mut Lessor, now, applied| {
            (Vec::from_iter(lessor.expired_leases(now).take(MAX_EXPIRIES_PER_ENTRY)), applied)
        };
        let (leases, applied) = self.confirm_leadership_and_use_lessor(due).await?;
        let has_more = leases.len() == MAX_EXPIRIES_PER_ENTRY;
        if !leases.is_empty() || last_expiry.elapsed() >= LOG_TIME_INTERVAL {
            *last_expiry = Instant::now();
            let expire = ClusterOperation::Expire { term: applied.term, seen: applied.index, leases };
            self.proposer.propose_as_leader(vec![expire.into()], Instant::now() + ATTEMPT_TIMEOUT).await?;
        }
        Ok(match self.state.lock_lessor().first_deadline() {
            _ if has_more => Duration::ZERO,
            Some(first) => (first - Instant::now()).clamp(MIN_EXPIRY_INTERVAL, CONTACT_INTERVAL),
            None => CONTACT_INTERVAL,
        })
    }
}
