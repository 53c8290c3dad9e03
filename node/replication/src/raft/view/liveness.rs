//! Decides from recent heartbeats whether the leader still leads, and which replicas are alive.

use std::time::Duration;

use muster_cluster::election::{ROUND_TRIPS_OF_SILENCE, SYNCS_OF_SILENCE};
use muster_cluster::swim::MemberState;
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;
use tokio::time::Instant;
use uuid::Uuid;

use super::ClusterView;
use crate::member_list::MemberEntry;
use crate::raft::types::NodeId;

impl ClusterView {
    /// Returns the leader, if there is recent evidence that it still leads. A leader that has lost its quorum does not
    /// report itself. A follower only reports a leader that it has heard from recently, because openraft remembers the
    /// last leader until a new leader is elected, even across a restart. To send a request to the leader, use
    /// `subscribe_leadership` instead.
    pub fn leader(&self) -> Option<Uuid> {
        let leader = self.leadership.borrow().leader?;
        let is_current = if leader == self.me {
            self.has_quorum()
        } else {
            self.contact
                .time_since_last_contact()
                .is_some_and(|age| self.is_silence_tolerable(age, self.timeouts.liveness_window()))
        };
        if is_current { Some(leader) } else { None }
    }

    /// Returns a lower bound on the time since this node last had a leader. Only meaningful while it has none.
    pub fn time_without_leader(&self) -> Duration {
        let since = self.leadership.borrow().since;
        let acked = self.data.borrow_watched().last_quorum_acked;
        let silences = [acked.map(|acked| acked.elapsed()), self.contact.time_since_last_contact()];
        silences.into_iter().flatten().fold(since.elapsed(), Duration::min)
    }

    /// Whether this node is the leader and has a quorum.
    pub fn is_active_leader(&self) -> bool {
        self.leader() == Some(self.me)
    }

    /// Whether a quorum has acknowledged this leader recently, or it was only just elected. A partitioned leader cannot
    /// know whether another leader has been elected.
    pub(in crate::raft) fn has_quorum(&self) -> bool {
        // A fenced leader counts toward no quorum, and must commit nothing in the moment before it steps down.
        if self.is_fenced() {
            return false;
        }
        let elected = self.leadership.borrow().since;
        let acked = self.data.borrow_watched().last_quorum_acked;
        let is_recent = |silence| self.is_silence_tolerable(silence, self.timeouts.quorum());
        // openraft only counts the acknowledgements of other nodes, but a single voter is a quorum by itself.
        acked.is_some_and(|acked| is_recent(acked.elapsed()))
            || is_recent(elected.elapsed())
            || self.voters().len() == 1
    }

    /// Whether a node appears to be alive. The leader relies on heartbeats, because gossip does not notice a stalled
    /// disk.
    pub(in crate::raft) fn appears_alive(&self, id: Uuid) -> bool {
        if id != self.me && self.is_active_leader() {
            return self.has_acked_recently(id);
        }
        self.is_alive_in_gossip(id)
    }

    /// Whether gossip neither suspects a node nor considers it gone.
    pub fn is_alive_in_gossip(&self, id: Uuid) -> bool {
        let alive = |entry: &MemberEntry| entry.state == MemberState::Alive;
        id == self.me || self.member_list.borrow().members.get(&id).is_some_and(alive)
    }

    /// Whether a replica has acknowledged a heartbeat recently. Only meaningful on the leader.
    pub fn has_acked_recently(&self, id: Uuid) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let heartbeat = metrics.heartbeat.as_ref().and_then(|all| all.get(&NodeId(id)).copied().flatten());
        heartbeat.is_some_and(|at| at.elapsed() < self.timeouts.liveness_window())
    }

    /// Whether every other replica has acknowledged a heartbeat after `since`. Only meaningful on the leader.
    pub(in crate::raft) fn have_all_replicas_acked_since(&self, since: Instant) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let mut others = metrics.heartbeat.iter().flatten().filter(|(id, _)| id.0 != self.me);
        others.all(|(_, at)| at.is_some_and(|at| at.elapsed() <= since.elapsed()))
    }

    /// Whether a peer's silence is shorter than `limit`, or can be explained by fsyncs and round trips.
    pub(in crate::raft) fn is_silence_tolerable(&self, silence: Duration, limit: Duration) -> bool {
        silence < limit || silence < self.expected_response_delay()
    }

    /// Returns how long fsyncs and round trips may delay the response of a healthy peer.
    pub(in crate::raft) fn expected_response_delay(&self) -> Duration {
        self.fsync_latency() * SYNCS_OF_SILENCE + self.round_trips.longest() * ROUND_TRIPS_OF_SILENCE
    }

    /// Returns how long an fsync takes on this node. Callers also use this value as an estimate of the peers' fsync
    /// latency.
    pub(in crate::raft) fn fsync_latency(&self) -> Duration {
        self.disk.borrow().sync_time
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use crate::raft::testing::{DEADLINE, follow, id};

    #[tokio::test(flavor = "multi_thread")]
    async fn a_leader_known_only_from_the_disk_is_not_named() {
        let node = follow(id(2), []).await;
        let mut leadership = node.view.subscribe_leadership();
        timeout(DEADLINE, leadership.wait_for(|now| now.leader == Some(id(2)))).await.unwrap().unwrap();
        assert_eq!(node.view.leader(), None, "this node has not heard it");
        node.view.contact.record_contact();
        assert_eq!(node.view.leader(), Some(id(2)));
        node.shutdown().await;
    }
}
