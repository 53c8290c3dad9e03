//! The leader's part in leases: it renews them, and proposes their expiry. [`crate::kv::lessor`] keeps the deadlines.
//!
//! A lease never ends early:
//!
//! - A majority confirms the leader after a renewal has arrived. So any later leader takes over after that, and starts
//!   the lease's time again.
//! - An expiry names its term, and has no effect in an entry of another one. It is never forwarded.

use std::sync::Arc;
use std::time::Duration;

use muster_client::api::lease::MIN_TTL;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use super::proposer::Proposer;
use super::read_index::{ReadIndex, call_leader};
use super::view::ClusterView;
use super::wire::{Answer, Call, Calls, Refusal};
use crate::kv::{ClusterOperation, LeaseId, Outcome};
use crate::storage::state::{Progress, State};

/// The shortest pause between two expiries, so that leases share an entry. A lease ends up to this much late.
const LOOK: Duration = Duration::from_millis(100);
/// Leases that one entry ends. Other writes wait while it is applied: with 500, their 99th percentile exceeded 100 ms.
const AT_ONCE: usize = 200;
/// While there are leases, the leader proposes an expiry every 10 s, even an empty one. Its stamp tells a node that
/// restarts how much time has passed.
const STAMP: Duration = Duration::from_secs(10);
/// The time for one attempt. Callers that can wait longer ask again.
const ATTEMPT: Duration = Duration::from_secs(2);

/// A question to the leader about a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LeaseCall {
    pub(crate) id: LeaseId,
    /// Whether to start its time again.
    pub(crate) renew: bool,
}

/// The time of a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseTime {
    /// Its time to live.
    pub ttl: Duration,
    /// The time that is left.
    pub remaining: Duration,
}

/// Asks the leader about leases, and answers as the leader. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Leases {
    pub(super) view: Arc<ClusterView>,
    pub(super) calls: Calls,
    pub(super) proposer: Proposer,
    pub(super) reads: ReadIndex,
    pub(super) state: Arc<State>,
}

impl Leases {
    /// Tries once, here or at the leader. `None`: the lease has ended.
    pub(crate) async fn ask(&self, call: LeaseCall) -> Result<Option<LeaseTime>, Refusal> {
        let leader = self.view.leadership.borrow().leader.ok_or(Refusal::NotLeader(None))?;
        if leader == self.view.me() {
            return self.answer(call).await;
        }
        match call_leader(&self.view, &self.calls, leader, Call::Lease(call), ATTEMPT).await? {
            Answer::Lease(result) => result,
            _ => Err(Refusal::NotLeader(None)),
        }
    }

    /// The same, but only if this node leads.
    pub(super) async fn answer(&self, LeaseCall { id, renew }: LeaseCall) -> Result<Option<LeaseTime>, Refusal> {
        let (index, mut progress) = (self.reads.confirm_here().await?, self.state.progress());
        let applied = progress.wait_for(|now| now.applied.is_some_and(|applied| applied.index >= index));
        let applied = timeout(ATTEMPT, applied).await.ok().and_then(|applied| Some(*applied.ok()?));
        applied.and_then(|applied| self.lead(applied)).ok_or(Refusal::NotLeader(None))?;
        let (timer, now) = {
            let (mut lessor, now) = (self.state.lessor(), Instant::now());
            (if renew { lessor.renew(id, now) } else { lessor.running(id, now) }, now)
        };
        if renew && timer.is_some_and(|timer| timer.is_logged) {
            let outcomes = self.proposer.propose_here(vec![ClusterOperation::Renew(id).into()], now + ATTEMPT).await?;
            if outcomes != [Outcome::Configured] {
                return Ok(None);
            }
        }
        Ok(timer.map(|timer| LeaseTime { ttl: timer.ttl, remaining: timer.deadline - now }))
    }

    /// If this node leads and has applied all entries of earlier leaders, it takes over the leases. Then it returns its
    /// term and the last applied index.
    fn lead(&self, progress: Progress) -> Option<(u64, u64)> {
        let (leadership, applied) = (*self.view.leadership.borrow(), progress.applied?);
        (leadership.leader == Some(self.view.me()) && applied.term == leadership.term).then(|| {
            self.state.lessor().lead(applied.term, progress.stamp_ms, Instant::now());
            (applied.term, applied.index)
        })
    }

    /// Ends the leases that are due while this node leads. Runs until it is dropped.
    pub(super) async fn expire(self) {
        let (mut leadership, progress, mut stamped) = (self.view.leadership(), self.state.progress(), Instant::now());
        while leadership.wait_for(|now| now.leader == Some(self.view.me())).await.is_ok() {
            let (applied, now) = (*progress.borrow(), Instant::now());
            let leads = self.lead(applied);
            let due = leads.and_then(|(term, seen)| {
                let lessor = self.state.lessor();
                let leases = Vec::from_iter(lessor.due(now).take(AT_ONCE));
                (!leases.is_empty() || (lessor.count() > 0 && now - stamped >= STAMP)).then_some((term, seen, leases))
            });
            let mut has_more = false;
            if let Some((term, seen, leases)) = due {
                stamped = now;
                let (is_full, expire) = (leases.len() == AT_ONCE, ClusterOperation::Expire { term, seen, leases });
                has_more =
                    self.proposer.propose_here(vec![expire.into()], Instant::now() + ATTEMPT).await.is_ok() && is_full;
            }
            if !has_more {
                // A lease that is granted meanwhile does not end sooner than `MIN_TTL`.
                let first = self.state.lessor().first_deadline().map_or(MIN_TTL, |first| first - Instant::now());
                let pause = if leads.is_some() { first.clamp(LOOK, MIN_TTL) } else { LOOK };
                tokio::select! {
                    () = sleep(pause) => {}
                    Ok(()) = leadership.changed() => {}
                }
            }
        }
    }
}
