//! Tracks the leader that Raft knows, and when this node last heard from it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use muster_common::tasks;
use openraft::async_runtime::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use uuid::Uuid;

use super::commit_times::CommitTimes;
use crate::member_list::MemberList;
use crate::raft::store::Raft;
use crate::raft::types::{NodeId, StoredMembership, TypeConfig, Vote};

/// The leader that Raft knows. It may be down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Leadership {
    /// The leader, if one is known.
    pub leader: Option<Uuid>,
    /// The term of this node's vote.
    pub term: u64,
    /// When this node learned about this leader.
    pub(crate) since: Instant,
}

/// Signals each change of the vote, the role, the leader or the membership. The channel closes when Raft stops.
///
/// Wait on this channel instead of openraft's server metrics. Those include the time of the last contact with the
/// leader, so on a follower they change with every entry and heartbeat.
pub(crate) fn spawn_server_watcher(raft: &Raft) -> watch::Receiver<RaftServerMetrics<TypeConfig>> {
    let mut metrics = raft.server_metrics();
    let without_contact =
        |metrics: &RaftServerMetrics<_>| RaftServerMetrics { last_leader_contact: None, ..metrics.clone() };
    let (sender, receiver) = watch::channel(without_contact(&metrics.borrow_and_update()));
    tasks::spawn(async move {
        while metrics.changed().await.is_ok() {
            let current = without_contact(&metrics.borrow_and_update());
            sender.send_if_modified(|published| std::mem::replace(published, current) != *published);
        }
    });
    receiver
}

/// Publishes every change of leader or term until Raft stops, and logs the changes of leader.
pub(crate) fn spawn_leadership_watcher(
    mut metrics: watch::Receiver<RaftServerMetrics<TypeConfig>>,
    member_list: watch::Receiver<Arc<MemberList>>,
    contact: Arc<LeaderContact>,
) -> watch::Receiver<Leadership> {
    let (leader, term) = leader_and_term(&metrics.borrow());
    let (sender, receiver) = watch::channel(Leadership { leader, term, since: Instant::now() });
    tasks::spawn(async move {
        // The last leader that this node has known, and its term.
        let mut predecessor = None;
        while metrics.changed().await.is_ok() {
            let (leader, term) = leader_and_term(&metrics.borrow_and_update());
            let before = *sender.borrow();
            if (before.leader, before.term) == (leader, term) {
                continue;
            }
            let since = if before.leader == leader { before.since } else { Instant::now() };
            sender.send_replace(Leadership { leader, term, since });
            let metrics = metrics.borrow().clone();
            let members = member_list.borrow().clone();
            let name = |id| name_of_leader(id, &metrics.membership_config, &members);
            match (leader, before.leader) {
                (Some(new), _) => {
                    let reason = match predecessor.replace((new, term)) {
                        Some((old, old_term)) => Some(contact.describe_end_of_term(old_term, &name(old))),
                        None => (new == metrics.id.0).then(|| "the cluster had no leader".to_owned()),
                    };
                    // A learner hears of no handover, so it would guess the cause.
                    let is_voter = metrics.membership_config.voter_ids().any(|id| id == metrics.id);
                    log_new_leader(&name(new), new, term, reason.filter(|_| is_voter));
                }
                (None, Some(old)) => {
                    let leader = name(old);
                    log::info!(
                        event = "leader_lost", leader, leader_id:% = old, term;
                        "{leader} is no longer the leader; no leader is known in term {term}"
                    );
                }
                (None, None) => {}
            }
        }
    });
    receiver
}

fn name_of_leader(id: Uuid, membership: &StoredMembership, member_list: &MemberList) -> String {
    // Gossip has the current name, but it may not know the leader yet after a restart.
    match membership.membership().get_node(&NodeId(id)) {
        Some(node) if !member_list.members.contains_key(&id) => node.name.clone(),
        Some(_) | None => member_list.display_name(id),
    }
}

/// Logs a new leader. `reason` is the cause of its election, unless this node has not seen that election.
fn log_new_leader(leader: &str, leader_id: Uuid, term: u64, reason: Option<String>) {
    match reason {
        Some(reason) => log::info!(
            event = "leader_elected", leader, leader_id:%, term, reason;
            "{leader} is the leader in term {term}, because {reason}"
        ),
        None => {
            log::info!(event = "leader_elected", leader, leader_id:%, term; "{leader} is the leader in term {term}")
        }
    }
}

fn leader_and_term(metrics: &RaftServerMetrics<TypeConfig>) -> (Option<Uuid>, u64) {
    (metrics.current_leader.map(Uuid::from), metrics.vote.leader_id.term)
}

/// A leader whose log is known to continue this node's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CheckedLeader {
    pub(crate) term: u64,
    pub(crate) run_id: u64,
}

/// Records when this node last heard from the leader, and which peers' connections broke.
#[derive(Debug)]
pub(crate) struct LeaderContact {
    started: Instant,
    /// After this long without contact to a leader, this node may have missed changes.
    max_gap: Duration,
    /// When this node last heard from the leader, in microseconds since `started`. Stored plus 1, so that 0 means
    /// never.
    last_contact_micros: AtomicU64,
    /// When contact with a leader resumed after the last silence longer than `max_gap`, encoded like
    /// `last_contact_micros`.
    contact_resumed_micros: AtomicU64,
    /// The highest term whose leader lease was ended early, because the leader died or chose a successor.
    lease_ended_term: AtomicU64,
    /// The highest term whose leader has chosen a successor.
    handed_over_term: AtomicU64,
    /// The highest vote that a candidate has requested, and when this node last handled that request.
    candidate: Mutex<Option<(Vote, Instant)>>,
    /// Peers whose connections broke, until [`LeaderContact::wait_for_broken_stream`] returns them.
    broken_peers: Mutex<BTreeSet<Uuid>>,
    stream_broke: Notify,
    commits: Mutex<CommitTimes>,
    is_term_current: AtomicBool,
    checked_leader: Mutex<Option<CheckedLeader>>,
}

impl LeaderContact {
    pub(crate) fn new(max_gap: Duration) -> Self {
        Self {
            started: Instant::now(),
            max_gap,
            last_contact_micros: AtomicU64::new(0),
            contact_resumed_micros: AtomicU64::new(0),
            lease_ended_term: AtomicU64::new(0),
            handed_over_term: AtomicU64::new(0),
            candidate: Mutex::default(),
            broken_peers: Mutex::default(),
            stream_broke: Notify::new(),
            commits: Mutex::default(),
            is_term_current: AtomicBool::new(false),
            checked_leader: Mutex::default(),
        }
    }

    /// Returns the time since this node last heard from a leader, or `None` if it never has.
    pub(crate) fn time_since_last_contact(&self) -> Option<Duration> {
        Some(self.last_contact_at()?.elapsed())
    }

    /// Returns when this node last heard from a leader, or `None` if it never has.
    pub(crate) fn last_contact_at(&self) -> Option<Instant> {
        let heard = self.last_contact_micros.load(Ordering::Acquire).checked_sub(1)?;
        Some(self.started + Duration::from_micros(heard))
    }

    /// Returns how long this node has been in contact with a leader without a gap longer than `max_gap`, or
    /// `None` during such a gap.
    pub(crate) fn continuous_contact_time(&self) -> Option<Duration> {
        if self.time_since_last_contact()? > self.max_gap {
            return None;
        }
        Some(
            self.started
                .elapsed()
                .saturating_sub(Duration::from_micros(self.contact_resumed_micros.load(Ordering::Relaxed))),
        )
    }

    /// Ends the lease of the leader of `term`, which has died or has chosen a successor.
    pub(crate) fn end_leader_lease(&self, term: u64) {
        self.lease_ended_term.fetch_max(term, Ordering::Relaxed);
    }

    /// Records that the leader of `term`, which may be this node, has chosen a successor.
    pub(crate) fn record_handover(&self, term: u64) {
        self.handed_over_term.fetch_max(term, Ordering::Relaxed);
    }

    /// Describes why `leader` has lost the leadership that it had in `term`.
    fn describe_end_of_term(&self, term: u64, leader: &str) -> String {
        if self.handed_over_term.load(Ordering::Relaxed) == term {
            format!("{leader} handed over the leadership")
        } else if self.has_ended_leader_lease(term) {
            format!("the process of {leader} ended")
        } else {
            format!("a quorum stopped hearing from {leader}")
        }
    }

    /// Whether this node has ended the lease of the leader of `term`.
    pub(crate) fn has_ended_leader_lease(&self, term: u64) -> bool {
        self.lease_ended_term.load(Ordering::Relaxed) == term
    }

    /// Records that a candidate has requested `vote`. Only the first candidate of each term is recorded.
    pub(crate) fn record_vote_request(&self, vote: Vote) {
        let mut candidate = self.candidate.lock();
        if candidate.is_none_or(|(known, _)| vote >= known) {
            *candidate = Some((vote, Instant::now()));
        }
    }

    /// Returns the time since a candidate requested `vote`. Returns `None` if `vote` is not the highest vote that was
    /// requested from this node.
    pub(crate) fn time_since_vote_request(&self, vote: Vote) -> Option<Duration> {
        let (known, at) = (*self.candidate.lock())?;
        (known == vote).then(|| at.elapsed())
    }

    /// Records that a connection from `peer` broke.
    pub(crate) fn record_broken_stream(&self, peer: Uuid) {
        self.broken_peers.lock().insert(peer);
        self.stream_broke.notify_one();
    }

    /// Waits until a connection from a peer breaks, and returns that peer. Each broken connection is reported to only
    /// one caller. Cancel-safe.
    pub(crate) async fn wait_for_broken_stream(&self) -> Uuid {
        loop {
            let next = self.broken_peers.lock().pop_first();
            match next {
                Some(peer) => return peer,
                None => self.stream_broke.notified().await,
            }
        }
    }

    /// Whether this node has followed a leader, led or skipped terms since it started. Until then, its term may come
    /// from an old copy of its disk.
    pub(crate) fn is_term_current(&self) -> bool {
        self.is_term_current.load(Ordering::Relaxed)
    }

    pub(crate) fn record_term_is_current(&self) {
        self.is_term_current.store(true, Ordering::Relaxed);
    }

    /// Returns the last leader with which this node has compared its log.
    pub(crate) fn checked_leader(&self) -> Option<CheckedLeader> {
        *self.checked_leader.lock()
    }

    pub(crate) fn record_checked_leader(&self, leader: CheckedLeader) {
        *self.checked_leader.lock() = Some(leader);
    }

    /// Records the current commit index of the leader, which may be this node.
    pub(crate) fn record_commit_index(&self, index: u64) {
        self.record_term_is_current();
        self.commits.lock().record_commit_index(Instant::now(), index);
    }

    /// Returns the time since a replica at `index` last had all committed writes.
    pub(crate) fn staleness_at_index(&self, index: u64) -> Duration {
        self.commits.lock().staleness_at_index(Instant::now(), index)
    }

    /// Records that the leader has sent entries or a heartbeat.
    pub(crate) fn record_contact(&self) {
        let now = u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX - 1);
        if self.time_since_last_contact().is_none_or(|age| age > self.max_gap) {
            self.contact_resumed_micros.store(now + 1, Ordering::Relaxed);
        }
        self.last_contact_micros.store(now + 1, Ordering::Release);
    }
}
