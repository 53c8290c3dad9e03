//! Delays an update of the commit index by 1 ms, so that it can piggyback on the next entries.
//!
//! When a client writes one value after another, the next entries follow immediately. A separate update would cost an
//! extra request and response per write and follower, on the same threads that the next write needs.
//!
//! The delay only affects the follower's local copy of the data. The leader sends the commit index immediately in its
//! response to a forwarded write (`keyspace/proposer.rs`), and for a linearizable read (`keyspace/read_index.rs`).

use std::pin::Pin;
use std::time::Duration;

use openraft::raft::AppendEntriesRequest;
use tokio::time::{Instant, Sleep, sleep_until};

use crate::raft::types::TypeConfig;

/// How long a commit index update is delayed. This is longer than a client takes between a response and its next
/// request, and too short to matter for staleness.
const DELAY: Duration = Duration::from_millis(1);

type Request = AppendEntriesRequest<TypeConfig>;

/// Holds at most one delayed request.
#[derive(Debug, Default)]
pub(super) struct CommitDelay {
    request: Option<(Request, Instant)>,
    /// Reused between requests: postponing a timer is free, but a new timer of 1 ms costs a system call.
    timer: Option<Pin<Box<Sleep>>>,
}

impl CommitDelay {
    /// Returns `request` if it has entries and must be sent now. Otherwise stores it to be sent later. In both cases a
    /// previously delayed request is discarded, because `request` carries a later commit index.
    pub(super) fn delay_if_no_entries(&mut self, request: Request, now: Instant) -> Option<Request> {
        let earlier = self.request.take();
        if !request.entries.is_empty() {
            return Some(request);
        }
        self.request = Some((request, earlier.map_or(now + DELAY, |(_, due)| due)));
        None
    }

    /// Waits until the delayed request must be sent on its own. Never returns if no request is delayed. Cancel-safe.
    pub(super) async fn wait_until_due(&mut self) {
        let Some(due) = self.deadline() else { return std::future::pending().await };
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep_until(due)));
        timer.as_mut().reset(due);
        timer.await;
    }

    fn deadline(&self) -> Option<Instant> {
        self.request.as_ref().map(|(_, due)| *due)
    }

    /// Takes the delayed request, so that it can be sent now.
    pub(super) fn take_delayed(&mut self) -> Option<Request> {
        self.request.take().map(|(request, _)| request)
    }
}

#[cfg(test)]
mod tests {
    use muster_store::model::Position;

    use super::*;
    use crate::raft::types::{Entry, NodeId, Payload, Vote, to_raft_log_id};

    fn request(entries: usize, committed: u64) -> Request {
        let at = |index| to_raft_log_id(Position { term: 1, index });
        let entries = (0..entries).map(|_| Entry { log_id: at(9), payload: Payload::Blank }).collect();
        AppendEntriesRequest {
            vote: Vote::new(1, NodeId::default()),
            prev_log_id: None,
            leader_commit: Some(at(committed)),
            entries,
        }
    }

    /// The number of entries and the commit index of a request.
    fn seen(request: Option<Request>) -> Option<(usize, Option<u64>)> {
        request.map(|request| (request.entries.len(), request.leader_commit.map(|committed| committed.index)))
    }

    #[test]
    fn a_commit_index_waits_and_travels_with_the_next_entries() {
        let mut held = CommitDelay::default();
        let start = Instant::now();
        assert!(held.deadline().is_none() && held.take_delayed().is_none());
        assert_eq!(seen(held.delay_if_no_entries(request(1, 1), start)), Some((1, Some(1))));
        assert_eq!(held.deadline(), None);

        assert_eq!(seen(held.delay_if_no_entries(request(0, 2), start)), None);
        assert_eq!(seen(held.delay_if_no_entries(request(0, 3), start + DELAY / 2)), None);
        assert_eq!(held.deadline(), Some(start + DELAY), "the deadline of the first one stays");
        assert_eq!(seen(held.take_delayed()), Some((0, Some(3))), "the last commit index is sent");
        assert_eq!(held.deadline(), None);

        assert_eq!(seen(held.delay_if_no_entries(request(0, 4), start)), None);
        assert_eq!(seen(held.delay_if_no_entries(request(2, 4), start)), Some((2, Some(4))));
        assert!(
            held.deadline().is_none() && held.take_delayed().is_none(),
            "the commit index was sent with the entries"
        );
    }
}
