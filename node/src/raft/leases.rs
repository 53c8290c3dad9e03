//! The leader's part in leases: it renews them, and proposes their expiry. [`crate::model::lessor`] keeps the deadlines.
//!
//! A lease never ends early:
//!
//! - A majority confirms the leader after a renewal has arrived. So any later leader takes over after that, and starts
//!   the lease's time again.
//! - An expiry names its term, and has no effect in an entry of another one. It is never forwarded.
//! - A majority confirms the leader before each expiry too, and the time without such confirmations does not count. So
//!   the log never has an expiry that was decided while renewals could not succeed.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use super::proposer::Proposer;
use super::read_index::{ReadIndex, call_leader};
use super::view::ClusterView;
use super::wire::{Answer, Call, Calls, Refusal};
use crate::model::lessor::{CONTACT_INTERVAL, Lessor};
use crate::model::{ClusterOperation, LeaseId, Outcome};
use crate::storage::Position;
use crate::storage::state::State;

/// The shortest pause between two expiries, so that leases share an entry. A lease ends up to this much late.
const MIN_PAUSE: Duration = Duration::from_millis(100);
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

    /// Like [`Self::ask`], but only if this node leads.
    pub(super) async fn answer(&self, LeaseCall { id, renew }: LeaseCall) -> Result<Option<LeaseTime>, Refusal> {
        let decide = |lessor: &mut Lessor, now, _| {
            let timer = if renew { lessor.renew(id, now) } else { lessor.running(id, now) };
            (timer, now)
        };
        let (timer, now) = self.decide_as_leader(decide).await?;
        if renew && timer.is_some_and(|timer| timer.is_logged) {
            let outcomes = self.proposer.propose_here(vec![ClusterOperation::Renew(id).into()], now + ATTEMPT).await?;
            if outcomes != [Outcome::Configured] {
                return Ok(None);
            }
        }
        Ok(timer.map(|timer| LeaseTime { ttl: timer.ttl, remaining: timer.deadline - now }))
    }

    /// Has a majority confirm this leader, and then calls `decide` with the time and the last applied entry. That entry
    /// is of this leader's term, so the lessor knows all that earlier leaders did.
    async fn decide_as_leader<T>(
        &self,
        decide: impl FnOnce(&mut Lessor, Instant, Position) -> T,
    ) -> Result<T, Refusal> {
        let index = self.reads.confirm_here().await?;
        let mut progress = self.state.progress();
        let caught_up = progress.wait_for(|now| now.applied.is_some_and(|applied| applied.index >= index));
        let progress = match timeout(ATTEMPT, caught_up).await {
            Ok(Ok(progress)) => *progress,
            Ok(Err(_)) | Err(_) => return Err(Refusal::NotLeader(None)),
        };
        let leadership = *self.view.leadership.borrow();
        let is_own = |entry: &Position| leadership.leader == Some(self.view.me()) && entry.term == leadership.term;
        let applied = progress.applied.filter(is_own).ok_or(Refusal::NotLeader(None))?;
        let mut lessor = self.state.lessor();
        let now = Instant::now();
        lessor.handle_contact(now);
        lessor.lead(applied.term, progress.log_time_ms, now);
        Ok(decide(&mut lessor, now, applied))
    }

    /// Keeps the time of the leases, and ends those that are due while this node leads. Runs until it is dropped.
    pub(super) async fn run(self) {
        let mut stamped = Instant::now();
        loop {
            let has_leases = self.state.lessor().count() > 0;
            let pause = match self.view.leader() {
                Some(leader) if leader == self.view.me() && has_leases => {
                    self.expire(&mut stamped).await.unwrap_or(MIN_PAUSE)
                }
                Some(_) => {
                    self.state.lessor().handle_contact(Instant::now());
                    CONTACT_INTERVAL
                }
                None => CONTACT_INTERVAL,
            };
            sleep(pause).await;
        }
    }

    /// Proposes one expiry if one is due, and returns the pause before the next. `stamped` is the time of the last one.
    async fn expire(&self, stamped: &mut Instant) -> Result<Duration, Refusal> {
        let due = |lessor: &mut Lessor, now, applied| (Vec::from_iter(lessor.due(now).take(AT_ONCE)), applied);
        let (leases, applied) = self.decide_as_leader(due).await?;
        let has_more = leases.len() == AT_ONCE;
        if !leases.is_empty() || stamped.elapsed() >= STAMP {
            *stamped = Instant::now();
            let expire = ClusterOperation::Expire { term: applied.term, seen: applied.index, leases };
            self.proposer.propose_here(vec![expire.into()], Instant::now() + ATTEMPT).await?;
        }
        Ok(match self.state.lessor().first_deadline() {
            _ if has_more => Duration::ZERO,
            Some(first) => (first - Instant::now()).clamp(MIN_PAUSE, CONTACT_INTERVAL),
            None => CONTACT_INTERVAL,
        })
    }
}
