//! The leader, as this node's engine knows it, and when it was last heard.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use uuid::Uuid;

use super::health::CommitTimeline;
use super::types::{Raft, TypeConfig, Vote};

/// The leader that the engine knows. It may be gone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Leadership {
    /// The leader, if one is known.
    pub(crate) leader: Option<Uuid>,
    /// The term of this node's vote.
    pub(crate) term: u64,
    /// Since when this leader is known.
    pub(crate) since: Instant,
}

/// Follows the engine's view of the leader until the engine stops.
pub(crate) fn watch(raft: &Raft) -> watch::Receiver<Leadership> {
    let mut metrics = raft.server_metrics();
    let now =
        |metrics: &RaftServerMetrics<TypeConfig>| (metrics.current_leader.map(Uuid::from), metrics.vote.leader_id.term);
    let (leader, term) = now(&metrics.borrow_watched());
    let (sender, receiver) = watch::channel(Leadership { leader, term, since: Instant::now() });
    tokio::spawn(async move {
        while metrics.changed().await.is_ok() {
            let (leader, term) = now(&metrics.borrow_and_update());
            sender.send_if_modified(|known| {
                let changed = (known.leader, known.term) != (leader, term);
                if changed {
                    let since = if known.leader == leader { known.since } else { Instant::now() };
                    *known = Leadership { leader, term, since };
                }
                changed
            });
        }
    });
    receiver
}

/// After a second without a leader, a node may have missed changes. A usual election takes less.
const GAP: Duration = Duration::from_secs(1);

/// When the leader was last heard, and which peers' connections broke.
#[derive(Debug)]
pub(crate) struct Contact {
    started: Instant,
    /// Microseconds since `started`, plus one; 0: never.
    heard: AtomicU64,
    /// The end of the last [`GAP`], in the same form as `heard`.
    resumed: AtomicU64,
    /// The last term whose leader has died or has named a successor.
    given_up: AtomicU64,
    /// The highest vote that a candidate has asked for, and when this node last dealt with that request.
    candidate: Mutex<Option<(Vote, Instant)>>,
    /// Peers whose connections broke, until [`Contact::broken`] returns them.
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

    /// How long ago the leader was last heard; `None`: never.
    pub(crate) fn age(&self) -> Option<Duration> {
        Some(self.heard_at()?.elapsed())
    }

    /// When the leader was last heard; `None`: never.
    pub(crate) fn heard_at(&self) -> Option<Instant> {
        let heard = self.heard.load(Ordering::Acquire).checked_sub(1)?;
        Some(self.started + Duration::from_micros(heard))
    }

    /// For how long this node has heard leaders without a [`GAP`]; `None` during one.
    pub(crate) fn unbroken_for(&self) -> Option<Duration> {
        self.age().filter(|age| *age <= GAP)?;
        Some(self.started.elapsed().saturating_sub(Duration::from_micros(self.resumed.load(Ordering::Relaxed))))
    }

    /// Ends this node's lease on the leader of `term`, which has died or has named a successor.
    pub(crate) fn give_up(&self, term: u64) {
        self.given_up.fetch_max(term, Ordering::Relaxed);
    }

    /// Whether this node has given up the leader of `term`.
    pub(crate) fn has_given_up(&self, term: u64) -> bool {
        self.given_up.load(Ordering::Relaxed) == term
    }

    /// Notes a request for this vote. In each term, the first candidate counts.
    pub(crate) fn note_candidate(&self, vote: Vote) {
        let mut candidate = self.candidate.lock();
        if candidate.is_none_or(|(known, _)| vote >= known) {
            *candidate = Some((vote, Instant::now()));
        }
    }

    /// How long ago a candidate asked for this vote, if it was the last one to ask.
    pub(crate) fn candidate_age(&self, vote: Vote) -> Option<Duration> {
        let (known, at) = (*self.candidate.lock())?;
        (known == vote).then(|| at.elapsed())
    }

    /// Notes that a connection from `peer` broke.
    pub(crate) fn stream_broke(&self, peer: Uuid) {
        self.broken.lock().insert(peer);
        self.breaks.notify_one();
    }

    /// Waits until a connection from a peer breaks, and returns that peer to one caller. Cancel-safe.
    pub(crate) async fn broken(&self) -> Uuid {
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

    /// The time since a replica at `index` last had all committed writes.
    pub(crate) fn staleness(&self, index: u64) -> Duration {
        self.commits.lock().staleness(Instant::now(), index)
    }

    /// The leader has sent entries or a heartbeat.
    pub(crate) fn heard(&self) {
        let now = u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX - 1);
        if self.age().is_none_or(|age| age > GAP) {
            self.resumed.store(now + 1, Ordering::Relaxed);
        }
        self.heard.store(now + 1, Ordering::Release);
    }
}
