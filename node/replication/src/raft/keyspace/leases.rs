//! Renews leases and proposes their expiry on the leader. [`muster_store::model::lessor`] keeps the deadlines of granted
//! leases. Keys with a TTL have [their own loop](super::key_expiry), so that millions of them delay no other lease.
//!
//! A lease never ends early:
//!
//! - After a renewal arrives, the leader confirms its leadership with a quorum before it responds. Any later leader
//!   therefore takes over after the renewal, and restarts the lease's timer.
//! - An expiry carries the term in which it was decided, and has no effect in an entry of another term. It is never
//!   forwarded.
//! - Lease timers and the log time are paused while no quorum confirms the leader.
//!   So the log never contains an expiry that was decided while renewals could not succeed.
//!
//! Applying one entry can take seconds, so the renewal of a short lease does not wait for unapplied entries, unless one
//! of them ends that lease. All other requests wait, and the timers are paused meanwhile.

use std::sync::Arc;
use std::time::Duration;

use muster_common::fair::ClientId;
use muster_store::disk::reads::DiskReads;
use muster_store::model::lessor::{CONTACT_INTERVAL, Lessor, LiveLease};
use muster_store::model::{ClusterOperation, LeaseId, Outcome, Position, records};
use muster_store::state::{ApplyProgress, State};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::key_expiry::{KeyRenewals, PendingRenewal};
use super::proposer::Proposer;
use super::read_index::{ReadIndex, send_call_to_leader};
use super::renewal_window::RenewalWindow;
use crate::raft::store::log_store::LogStore;
use crate::raft::view::ClusterView;
use crate::raft::wire::{Call, LeaderRefusal, LeaseCall, LeaseTime, RaftRpcClient, Response};

/// The minimum pause between two expiry entries, so that several leases share one entry. A lease may expire this much
/// late.
pub(super) const MIN_EXPIRY_INTERVAL: Duration = Duration::from_millis(100);
/// The most leases that one entry expires. Other writes wait while the entry is applied: with 500 leases per entry,
/// their 99th percentile latency exceeded 100 ms.
const MAX_EXPIRIES_PER_ENTRY: usize = 200;
/// The timeout for one attempt to renew, query or expire a lease. Callers with a later deadline retry.
pub(super) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends lease requests to the leader, and handles them on the leader. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Leases {
    pub(in crate::raft) view: Arc<ClusterView>,
    pub(in crate::raft) calls: RaftRpcClient,
    pub(in crate::raft) proposer: Proposer,
    pub(in crate::raft) reads: ReadIndex,
    pub(in crate::raft) log: LogStore,
    pub(in crate::raft) state: Arc<State>,
    /// Reads the leases of keys with a TTL.
    pub(in crate::raft) disk: Arc<DiskReads<State>>,
    pub(in crate::raft) key_renewals: Arc<KeyRenewals>,
    pub(in crate::raft) renewal_window: Arc<Mutex<RenewalWindow>>,
}

impl Leases {
    /// Renews a lease on the leader, which may be this node, without retrying. Returns `None` if the lease has ended.
    pub async fn renew(&self, id: LeaseId) -> Result<Option<LeaseTime>, LeaderRefusal> {
        let leader = self.view.leadership.borrow().leader.ok_or(LeaderRefusal::NotLeader(None))?;
        if leader == self.view.me() {
            return self.renew_as_leader(ClientId::current(), id).await;
        }
        let call = Call::Lease(LeaseCall { id, renew: true }, Vec::new());
        match send_call_to_leader(&self.view, &self.calls, leader, call, ATTEMPT_TIMEOUT).await? {
            Response::Lease(result, _) => result,
            _ => Err(LeaderRefusal::NotLeader(None)),
        }
    }

    /// Asks the leader, which may be this node, for the times of leases, in one call and without retrying. The time of a
    /// lease that has ended is `None`. A leader of release 5.0 returns only the first time.
    pub async fn fetch_times(&self, ids: &[LeaseId]) -> Result<Vec<Option<LeaseTime>>, LeaderRefusal> {
        let [id, others @ ..] = ids else { return Ok(Vec::new()) };
        let leader = self.view.leadership.borrow().leader.ok_or(LeaderRefusal::NotLeader(None))?;
        if leader == self.view.me() {
            return self.read_times_as_leader(ids).await;
        }
        let call = Call::Lease(LeaseCall { id: *id, renew: false }, others.to_vec());
        match send_call_to_leader(&self.view, &self.calls, leader, call, ATTEMPT_TIMEOUT).await? {
            Response::Lease(first, others) => Ok([first?].into_iter().chain(others).collect()),
            _ => Err(LeaderRefusal::NotLeader(None)),
        }
    }

    /// Like [`Self::renew`], but fails unless this node is the leader.
    pub(in crate::raft) async fn renew_as_leader(
        &self,
        client: ClientId,
        id: LeaseId,
    ) -> Result<Option<LeaseTime>, LeaderRefusal> {
        self.log.record_disk_use();
        // A key has no timer. Register its renewal before any wait, so that the key does not expire meanwhile.
        let mut key_renewal = self.register_key_renewal(id).ok().flatten();
        let window_end = self.renewal_window.lock().add_renewal(Instant::now());
        if let Some(end) = window_end {
            sleep_until(end).await;
        }
        let index = self.reads.get_read_index_as_leader().await?;
        if let Some(ttl) = self.try_renew_before_applied(id, index) {
            return Ok(Some(LeaseTime { ttl, remaining: ttl }));
        }
        self.wait_until_applied(index).await?;
        // Only applying a revocation shows whether it was permitted. Wait just once, because otherwise a stream of
        // forbidden revocations could block the renewals.
        if let Some(end) = self.log.last_entry_ending_lease(id) {
            // If the revocation is denied, the lease must not have expired during the wait.
            self.use_lessor(|lessor, now, _| self.restart_timer(lessor, id, now))?;
            self.wait_until_applied(end).await?;
        }
        let deadline = Instant::now() + ATTEMPT_TIMEOUT;
        let mut lease = self.use_lessor(|lessor, now, _| self.restart_timer(lessor, id, now))?;
        if lease.is_none() && self.count_key_ttls() > 0 {
            // This node may not have applied the key, or an entry of its own term, when the call arrived.
            if key_renewal.is_none() {
                key_renewal = self.register_key_renewal(id)?;
            }
            if let Some(renewal) = &key_renewal {
                lease = self.read_key_leases(vec![id], renewal.arrived_ms, deadline).await?.pop().flatten();
            }
        }
        if lease.is_some_and(|lease| lease.is_logged) {
            let outcomes = self
                .proposer
                .propose_without_retry(client, vec![ClusterOperation::Renew(id).into()], true, deadline)
                .await?;
            if outcomes != [Outcome::Configured] {
                return Ok(None);
            }
        }
        Ok(lease.map(|lease| LeaseTime { ttl: lease.ttl, remaining: lease.ttl }))
    }

    /// Like [`Self::fetch_times`], but fails unless this node is the leader.
    pub(in crate::raft) async fn read_times_as_leader(
        &self,
        ids: &[LeaseId],
    ) -> Result<Vec<Option<LeaseTime>>, LeaderRefusal> {
        self.log.record_disk_use();
        self.wait_until_applied(self.reads.get_read_index_as_leader().await?).await?;
        if let Some(end) = ids.iter().filter_map(|id| self.log.last_entry_ending_lease(*id)).max() {
            self.wait_until_applied(end).await?;
        }
        let mut leases =
            self.use_lessor(|lessor, now, _| Vec::from_iter(ids.iter().map(|id| lessor.find_live_lease(*id, now))))?;
        // The lessor has only the granted leases. Any other may belong to a key with a TTL.
        let others = Vec::from_iter(ids.iter().zip(&leases).filter(|(_, lease)| lease.is_none()).map(|(id, _)| *id));
        if !others.is_empty() && self.count_key_ttls() > 0 {
            let now_ms = self.expiry_time_ms(self.last_applied_as_leader()?.0.term);
            let of_keys = self.read_key_leases(others, now_ms, Instant::now() + ATTEMPT_TIMEOUT).await?;
            for (lease, of_key) in leases.iter_mut().filter(|lease| lease.is_none()).zip(of_keys) {
                *lease = of_key;
            }
        }
        let to_time = |lease: LiveLease| LeaseTime { ttl: lease.ttl, remaining: lease.remaining };
        Ok(leases.into_iter().map(|lease| lease.map(to_time)).collect())
    }

    async fn read_key_leases(
        &self,
        ids: Vec<LeaseId>,
        log_time_ms: u64,
        deadline: Instant,
    ) -> Result<Vec<Option<LiveLease>>, LeaderRefusal> {
        let read = self.disk.run_promptly(deadline, move |state| Ok(state.read_live_key_leases(&ids, log_time_ms)?));
        read.await.map_err(|_| LeaderRefusal::Unknown)
    }

    /// Registers a renewal of `id`, unless that cannot be the lease of a key.
    fn register_key_renewal(&self, id: LeaseId) -> Result<Option<PendingRenewal<'_>>, LeaderRefusal> {
        if self.count_key_ttls() == 0 {
            return Ok(None);
        }
        let term = self.last_applied_as_leader()?.0.term;
        Ok(Some(self.key_renewals.register(id, || self.expiry_time_ms(term))))
    }

    /// Returns the log time before which keys are due. It stands still until the next contact with a quorum.
    pub(super) fn expiry_time_ms(&self, term: u64) -> u64 {
        let log_time_ms = self.proposer.log_time_ms(term);
        log_time_ms.saturating_sub(self.state.lock_lessor().expiry_lag(Instant::now()).as_millis() as u64)
    }

    /// Confirms that the cluster accepts renewals, and then calls `decide` as [`Self::use_lessor`] does.
    pub(super) async fn decide_with_quorum<T>(
        &self,
        decide: impl FnOnce(&mut Lessor, Instant, Position) -> T,
    ) -> Result<T, LeaderRefusal> {
        self.wait_until_applied(self.reads.get_read_index_as_leader().await?).await?;
        self.use_lessor(decide)
    }

    pub(super) fn count_key_ttls(&self) -> u64 {
        self.state.subscribe_progress().borrow().key_ttls
    }

    pub(super) fn has_leases(&self) -> bool {
        self.count_key_ttls() > 0 || self.state.lock_lessor().count() > 0
    }

    /// Renews a short lease while this node has not yet applied `read_index`, and returns its TTL. Returns `None` if
    /// the node has caught up, or if the result may depend on the unapplied entries.
    fn try_renew_before_applied(&self, id: LeaseId, read_index: u64) -> Option<Duration> {
        let (applied, log_time_ms) = self.last_applied_as_leader().ok()?;
        if applied.index >= read_index || self.log.last_entry_ending_lease(id) > Some(applied.index) {
            return None;
        }
        // Don't record a quorum contact. The timers must stay paused for the leases whose renewals have to wait.
        let mut lessor = self.state.lock_lessor();
        let now = Instant::now();
        lessor.handle_became_leader(applied.term, log_time_ms, now);
        if lessor.find_live_lease(id, now)?.is_logged {
            return None;
        }
        self.restart_timer(&mut lessor, id, now).map(|lease| lease.ttl)
    }

    /// Renews a granted lease in `lessor`, unless it has expired or comes from the cluster before a restore or a recovery.
    /// Only the leader decides this, so a leader of release 6.0, which renews such leases, makes no replica diverge.
    fn restart_timer(&self, lessor: &mut Lessor, id: LeaseId, now: Instant) -> Option<LiveLease> {
        let renewable_from = records::LEASES_RENEWABLE_FROM.get_valid(&self.view.configuration());
        lessor.renew(id, renewable_from.unwrap_or(0), now)
    }

    async fn wait_until_applied(&self, index: u64) -> Result<(), LeaderRefusal> {
        let mut progress = self.state.subscribe_progress();
        let caught_up = progress.wait_for(|now| now.applied.is_some_and(|applied| applied.index >= index));
        match timeout(ATTEMPT_TIMEOUT, caught_up).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) | Err(_) => Err(LeaderRefusal::NotLeader(None)),
        }
    }

    /// Returns the last applied entry and its log time. Fails unless this node is the leader and that entry is from its
    /// term, so that the lessor reflects everything that earlier leaders did.
    pub(super) fn last_applied_as_leader(&self) -> Result<(Position, u64), LeaderRefusal> {
        let ApplyProgress { applied, log_time_ms, .. } = *self.state.subscribe_progress().borrow();
        let leadership = *self.view.leadership.borrow();
        match applied {
            Some(applied) if leadership.leader == Some(self.view.me()) && applied.term == leadership.term => {
                Ok((applied, log_time_ms))
            }
            _ => Err(LeaderRefusal::NotLeader(None)),
        }
    }

    /// Calls `decide` with the current time and the last applied entry. The caller must first get a read index and
    /// wait until it is applied.
    fn use_lessor<T>(&self, decide: impl FnOnce(&mut Lessor, Instant, Position) -> T) -> Result<T, LeaderRefusal> {
        let (applied, log_time_ms) = self.last_applied_as_leader()?;
        let mut lessor = self.state.lock_lessor();
        let now = Instant::now();
        lessor.record_quorum_contact(now);
        lessor.handle_became_leader(applied.term, log_time_ms, now);
        Ok(decide(&mut lessor, now, applied))
    }

    /// Keeps the lease timers running by regularly telling the lessor that the cluster has a leader. The lessor pauses
    /// the timers otherwise. On the leader, also expires the leases that are due. Runs until the future is dropped.
    pub(in crate::raft) async fn run(self) {
        let leads_with_leases = Notify::new();
        tokio::join!(self.run_timers(&leads_with_leases), self.run_key_expiry(&leads_with_leases));
    }

    async fn run_timers(&self, leads_with_leases: &Notify) {
        loop {
            let pause = match self.view.leader() {
                Some(leader) if leader == self.view.me() && self.has_leases() => {
                    leads_with_leases.notify_one();
                    self.expire_due_leases().await.unwrap_or(MIN_EXPIRY_INTERVAL)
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

    /// Proposes an expiry if one is due, and returns how long to wait before the next check.
    async fn expire_due_leases(&self) -> Result<Duration, LeaderRefusal> {
        let due = |lessor: &mut Lessor, now, applied| {
            (Vec::from_iter(lessor.expired_leases(now).take(MAX_EXPIRIES_PER_ENTRY)), applied)
        };
        let (leases, applied) = self.decide_with_quorum(due).await?;
        let has_more = leases.len() == MAX_EXPIRIES_PER_ENTRY;
        if !leases.is_empty() {
            let expire = ClusterOperation::Expire { term: applied.term, seen: applied.index, leases };
            self.proposer.propose_as_leader(vec![expire.into()], Instant::now() + ATTEMPT_TIMEOUT).await?;
        }
        Ok(match self.state.lock_lessor().time_to_first_deadline(Instant::now()) {
            _ if has_more => Duration::ZERO,
            Some(first) => first.clamp(MIN_EXPIRY_INTERVAL, CONTACT_INTERVAL),
            None => CONTACT_INTERVAL,
        })
    }
}

#[cfg(test)]
mod tests {
    use muster_store::model::quota::Owner;
    use muster_store::model::{Lifetime, Operation, Put};

    use super::*;
    use crate::raft::testing::{DEADLINE, bootstrap};

    #[tokio::test(flavor = "multi_thread")]
    #[allow(clippy::await_holding_lock, reason = "the lock stands in for a long entry")]
    async fn a_renewal_waits_only_for_entries_that_may_affect_its_lease() {
        let node = bootstrap([], Duration::from_secs(5)).await;
        let leases = &node.leases;
        let [unrelated, revoked, expired, regranted, new] = ["1", "2", "3", "4", "5"].map(|id| id.parse().unwrap());
        let grant =
            |id, seconds: u64| Operation::Grant { id: Some(id), ttl_ms: seconds * 1_000, owner: Owner::Unknown }.into();
        let renew = async |id| {
            let time = leases.renew_as_leader(ClientId::Internal, id).await;
            time.map(|time| time.map(|time| time.ttl.as_secs())).ok()
        };
        let mut writes = Vec::from([unrelated, revoked, expired, regranted].map(|id| grant(id, 100)));
        writes.push(Operation::from(Put { lifetime: Lifetime::Ttl(100_000), ..Put::new("key", "") }).into());
        node.proposer.propose(writes, Instant::now() + DEADLINE).await.unwrap();
        let of_key = leases.state.get(b"key").unwrap().0.unwrap().lease.unwrap();

        let paused = leases.state.pause_applier();
        let Position { term, index: seen } = leases.state.applied().unwrap();
        let writes = vec![
            Operation::Revoke(revoked).into(),
            ClusterOperation::Expire { term, seen, leases: vec![expired] }.into(),
            Operation::Revoke(regranted).into(),
            grant(regranted, 200),
            grant(new, 200),
            Operation::DeletePrefix("key".into()).into(),
        ];
        // The caller gives up as soon as its entry is in the log.
        let appended = async {
            while leases.log.last_entry_ending_lease(revoked).is_none() {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            result = node.proposer.propose(writes, Instant::now() + DEADLINE) => panic!("{result:?}"),
            () = appended => {}
        }
        while leases.reads.get_read_index_as_leader().await.unwrap() <= seen {}

        assert_eq!(renew(unrelated).await, Some(Some(100)));
        let affected = [revoked, expired, of_key, regranted, new];
        assert_eq!(futures_util::future::join_all(affected.map(&renew)).await, [None; 5], "all must time out");
        drop(paused);
        for (id, ttl) in affected.into_iter().zip([None, None, None, Some(200), Some(200)]) {
            assert_eq!(renew(id).await, Some(ttl), "{id}");
        }
        node.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn one_call_returns_the_times_of_both_kinds_of_lease() {
        let node = bootstrap([], Duration::from_secs(5)).await;
        let [granted, unknown] = ["1", "2"].map(|id| id.parse().unwrap());
        let put = |key, ttl_ms| Operation::from(Put { lifetime: Lifetime::Ttl(ttl_ms), ..Put::new(key, "") }).into();
        let grant = Operation::Grant { id: Some(granted), ttl_ms: 200_000, owner: Owner::Unknown }.into();
        let writes = vec![put("a", 100_000), grant, put("b", 300_000)];
        node.proposer.propose(writes, Instant::now() + DEADLINE).await.unwrap();
        let [a, b] = [b"a", b"b"].map(|key| node.leases.state.get(key).unwrap().0.unwrap().lease.unwrap());
        let times = node.leases.fetch_times(&[b, granted, unknown, a]).await.unwrap();
        let hundreds = times.iter().map(|time| time.map(|time| time.remaining.as_secs().div_ceil(100)));
        assert_eq!(Vec::from_iter(hundreds), [Some(3), Some(2), None, Some(1)]);
        node.shutdown().await;
    }
}
