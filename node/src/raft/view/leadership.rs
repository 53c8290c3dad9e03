//! Tracks the leader that Raft knows, and when this node last heard from it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use uuid::Uuid;

use super::commit_timeline::CommitTimeline;
use crate::members::member_list::MemberList;
use crate::raft::store::Raft;
use crate::raft::types::{NodeId, StoredMembership, TypeConfig, Vote};

/// The leader that Raft knows. It may be down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Leadership {
    /// The leader, if one is known.
    pub(crate) leader: Option<Uuid>,
    /// The term of this node's vote.
    pub(crate) term: u64,
    /// When this node learned about this leader.
    pub(crate) since: Instant,
}

/// Publishes every change of leader or term until Raft stops, and logs the changes of leader.
pub(crate) fn watch(raft: &Raft, member_list: watch::Receiver<Arc<MemberList>>) -> watch::Receiver<Leadership> {
    let mut metrics = raft.server_metrics();
    let (leader, term) = leader_and_term(&metrics.borrow_watched());
    let (sender, receiver) = watch::channel(Leadership { leader, term, since: Instant::now() });
    tokio::spawn(async move {
        while metrics.changed().await.is_ok() {
            let (leader, term) = leader_and_term(&metrics.borrow_and_update());
            let before = *sender.borrow();
            if (before.leader, before.term) == (leader, term) {
                continue;
            }
            let since = if before.leader == leader { before.since } else { Instant::now() };
            sender.send_replace(Leadership { leader, term, since });
            let membership = metrics.borrow_watched().membership_config.clone();
            let members = member_list.borrow().clone();
            log_leader_change(before.leader, leader, term, &membership, &members);
        }
    });
    receiver
}

fn log_leader_change(
    old: Option<Uuid>,
    new: Option<Uuid>,
    term: u64,
    membership: &StoredMembership,
    member_list: &MemberList,
) {
    let Some(leader_id) = new.or(old) else { return };
    // Gossip has the current name, but it may not know the leader yet after a restart.
    let leader = match membership.membership().get_node(&NodeId(leader_id)) {
        Some(node) if !member_list.members.contains_key(&leader_id) => node.name.clone(),
        Some(_) | None => member_list.name(leader_id),
    };
    if new.is_some() {
        log::info!(event = "leader_elected", leader, leader_id:%, term; "{leader} is the leader in term {term}");
    } else {
        log::info!(
            event = "leader_lost", leader, leader_id:%, term;
            "{leader} is no longer the leader; no leader is known in term {term}"
        );
    }
}

fn leader_and_term(metrics: &RaftServerMetrics<TypeConfig>) -> (Option<Uuid>, u64) {
    (metrics.current_leader.map(Uuid::from), metrics.vote.leader_id.term)
}

/// After this long without contact to a leader, a node may have missed changes. A normal election takes less.
const GAP: Duration = Duration::from_secs(1);

/// Records when the leader was last heard, and which peers' connections broke.
#[derive(Debug)]
pub(crate) struct Contact {
    started: Instant,
    /// When the leader was last heard, in microseconds since `started`. Stored plus 1, so that 0 means never.
    heard: AtomicU64,
    /// When contact with a leader resumed after the last silence longer than [`GAP`], encoded like `heard`.
    resumed: AtomicU64,
    /// The highest term whose leader lease was ended early, because the leader died or chose a successor.
    given_up: AtomicU64,
    /// The highest vote that a candidate has requested, and when this node last handled that request.
    candidate: Mutex<Option<(Vote, Instant)>>,
    /// Peers whose connections broke, until [`Contact::wait_for_broken_stream`] returns them.
    broken: Mutex<BTreeSet<Uuid>>,
    breaks: Notify,
    commits: Mutex<CommitTimeline>,
}

impl Contact {
    pub(crate) fn new() -> Self {
        Self {
            started: Instant::now(),
            heard: AtomicU64::new(0),
            resumed: AtomicU64::new(0),
            given_up: AtomicU64::new(0),
            candidate: Mutex::default(),
            broken: Mutex::default(),
            breaks: Notify::new(),
            commits: Mutex::default(),
        }
    }

    /// Returns the time since the leader was last heard, or `None` if it never was.
    pub(crate) fn time_since_heard(&self) -> Option<Duration> {
        Some(self.heard_at()?.elapsed())
    }

    /// Returns when the leader was last heard, or `None` if it never was.
    pub(crate) fn heard_at(&self) -> Option<Instant> {
        let heard = self.heard.load(Ordering::Acquire).checked_sub(1)?;
        Some(self.started + Duration::from_micros(heard))
    }

    /// Returns how long this node has been in contact with a leader without a [`GAP`], or `None` during a gap.
    pub(crate) fn continuous_contact_time(&self) -> Option<Duration> {
        if self.time_since_heard()? > GAP {
            return None;
        }
        Some(self.started.elapsed().saturating_sub(Duration::from_micros(self.resumed.load(Ordering::Relaxed))))
    }

    /// Ends the lease of the leader of `term`, which has died or has chosen a successor.
    pub(crate) fn end_leader_lease(&self, term: u64) {
        self.given_up.fetch_max(term, Ordering::Relaxed);
    }

    /// Whether this node has ended the lease of the leader of `term`.
    pub(crate) fn has_ended_leader_lease(&self, term: u64) -> bool {
        self.given_up.load(Ordering::Relaxed) == term
    }

    /// Records that a candidate has requested `vote`. Only the first candidate of each term is recorded.
    pub(crate) fn note_candidate(&self, vote: Vote) {
        let mut candidate = self.candidate.lock();
        if candidate.is_none_or(|(known, _)| vote >= known) {
            *candidate = Some((vote, Instant::now()));
        }
    }

    /// Returns the time since `vote` was requested, or `None` unless it is the highest vote that was requested.
    pub(crate) fn candidate_age(&self, vote: Vote) -> Option<Duration> {
        let (known, at) = (*self.candidate.lock())?;
        (known == vote).then(|| at.elapsed())
    }

    /// Records that a connection from `peer` broke.
    pub(crate) fn record_broken_stream(&self, peer: Uuid) {
        self.broken.lock().insert(peer);
        self.breaks.notify_one();
    }

    /// Waits until a connection from a peer breaks, and returns that peer to one caller. Cancel-safe.
    pub(crate) async fn wait_for_broken_stream(&self) -> Uuid {
        loop {
            let next = self.broken.lock().pop_first();
            match next {
                Some(peer) => return peer,
                None => self.breaks.notified().await,
            }
        }
    }

    /// Records the current commit index of the leader, which may be this node.
    pub(crate) fn note_commit(&self, index: u64) {
        self.commits.lock().record(Instant::now(), index);
    }

    /// Returns the time since a replica at `index` last had all committed writes.
    pub(crate) fn staleness(&self, index: u64) -> Duration {
        self.commits.lock().staleness(Instant::now(), index)
    }

    /// Records that the leader has sent entries or a heartbeat.
    pub(crate) fn record_heard(&self) {
        let now = u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX - 1);
        if self.time_since_heard().is_none_or(|age| age > GAP) {
            self.resumed.store(now + 1, Ordering::Relaxed);
        }
        self.heard.store(now + 1, Ordering::Release);
    }
}
