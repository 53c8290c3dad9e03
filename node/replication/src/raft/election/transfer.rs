//! Leadership transfer: the leader picks a successor and waits until another node has been elected.
//!
//! # Workaround for openraft 0.10.2
//!
//! A transfer cannot be cancelled. After `Trigger::transfer_leader`, the leader accepts no writes and sends no
//! heartbeats, even if the successor never campaigns (<https://github.com/databendlabs/openraft/issues/1747>,
//! <https://github.com/databendlabs/openraft/issues/2088>). So we try one voter after another, and finally make the
//! leader step down so that the others can hold an election. A transfer with a timeout would replace
//! `try_successors_in_turn`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use muster_cluster::election::{ROUND_TRIPS_PER_VOTE, SYNCS_PER_VOTE};
use muster_cluster::swim::MemberState;
use muster_common::tasks;
use openraft::raft::VoteRequest;
use tokio::time::{Instant, timeout, timeout_at};
use uuid::Uuid;

use crate::raft::health::{HealthMonitor, NodeReport};
use crate::raft::types::{LogId, NodeId, Vote};
use crate::raft::view::ClusterView;
use crate::raft::wire::AdminRefusal;

/// The timeout for a leadership transfer, which normally takes a few milliseconds. If an election is expected to take
/// longer, the expected election time is used instead.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for a requested successor to become eligible. A newly elected leader has not heard from all voters
/// yet.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Transfers this node's leadership. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct LeadershipTransfer {
    pub(in crate::raft) view: Arc<ClusterView>,
    pub(in crate::raft) health: Arc<HealthMonitor>,
}

fn raft_stopped_error() -> AdminRefusal {
    AdminRefusal::Conflict("Raft has stopped".to_owned())
}

impl LeadershipTransfer {
    /// Like [`Self::transfer_leadership`], with the default timeout.
    pub(in crate::raft) async fn transfer_to(&self, to: Option<Uuid>) -> Result<(), AdminRefusal> {
        self.transfer_leadership(to, Instant::now() + TRANSFER_TIMEOUT.max(self.expected_election_time())).await
    }

    /// Transfers the leadership to `to`, or else to the best successor, and waits until another node is the leader.
    /// [`AdminRefusal::Timeout`] means that the transfer has started and continues in the background.
    pub(in crate::raft) async fn transfer_leadership(
        &self,
        to: Option<Uuid>,
        deadline: Instant,
    ) -> Result<(), AdminRefusal> {
        let voters = self.view.voters();
        let successor = match to {
            Some(to) if to == self.view.me() => return Ok(()),
            Some(to) => self.wait_until_successor_eligible(to, &voters, deadline).await?,
            None => self
                .choose_best_successor(&voters)
                .ok_or_else(|| AdminRefusal::Conflict("no other voter is up and has free disk space".to_owned()))?,
        };
        let name = self.view.name(successor);
        // Spawn a task, because a transfer that has started must be completed even if the caller gives up.
        let passing = tasks::spawn(self.clone().try_successors_in_turn(successor, voters));
        let deadline = deadline.min(Instant::now() + TRANSFER_TIMEOUT.max(self.expected_election_time()));
        match timeout_at(deadline, passing).await.map(|ended| ended.unwrap_or_else(|_| Err(raft_stopped_error()))) {
            Ok(Ok(leader)) if to.is_none_or(|wanted| wanted == leader) => {
                log::info!(
                    event = "leadership_transferred", leader = self.view.name(leader), leader_id:% = leader,
                    term = self.view.term();
                    "transferred the leadership to {}",
                    self.view.name(leader)
                );
                Ok(())
            }
            Ok(Ok(leader)) => Err(AdminRefusal::Conflict(format!(
                "{name} did not take over in time; {} is now the leader",
                self.view.name(leader)
            ))),
            Ok(Err(refusal)) => Err(refusal),
            Err(_) => Err(AdminRefusal::Timeout(format!(
                "{name} did not take over in time; check the member list to see which node is the leader"
            ))),
        }
    }

    /// Checks that the requested node can take over, waiting briefly for it to become eligible.
    async fn wait_until_successor_eligible(
        &self,
        to: Uuid,
        voters: &BTreeSet<Uuid>,
        deadline: Instant,
    ) -> Result<Uuid, AdminRefusal> {
        let name = self.view.name(to);
        if !voters.contains(&to) {
            return Err(if self.view.member_list().members.contains_key(&to) {
                AdminRefusal::Conflict(format!("{name} is not a voter, so it cannot become the leader"))
            } else {
                AdminRefusal::NotFound(format!("member {to} not found"))
            });
        }
        let deadline = deadline.min(Instant::now() + SUCCESSOR_TIMEOUT);
        while let Err(why) = self.check_can_take_over(to) {
            if Instant::now() >= deadline {
                return Err(AdminRefusal::Conflict(format!("{name} {why}; this node remains the leader")));
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        Ok(to)
    }

    /// Tries one successor after another until another node is the leader, and returns that node. Each successor gets
    /// enough time for one election. No successor is asked twice, because that would restart a slow node's campaign.
    async fn try_successors_in_turn(self, first: Uuid, mut untried: BTreeSet<Uuid>) -> Result<Uuid, AdminRefusal> {
        let another = || self.view.wait_for_other_leader(self.view.me());
        let Some((mut term, _)) = self.term_if_leader().await? else {
            return Err(AdminRefusal::NotLeader(self.view.leader()));
        };
        let mut next = Some(first);
        while let Some(to) = next {
            untried.remove(&to);
            self.view.contact.record_handover(term);
            self.view.raft.trigger().transfer_leader(NodeId(to)).await.map_err(|_| raft_stopped_error())?;
            // Update `term`, because this node may have been re-elected since the first attempt, and openraft transfers
            // the leadership of the current term.
            if let Some((led_term, _)) = self.term_if_leader().await? {
                term = led_term;
            }
            if let Ok(leader) = timeout(self.expected_election_time(), another()).await {
                return leader.ok_or_else(raft_stopped_error);
            }
            next = self.choose_best_successor(&untried);
            if let Some(next) = next {
                log::info!(
                    peer = self.view.name(next), peer_id:% = next, term;
                    "the chosen voter did not take over the leadership; trying {} instead",
                    self.view.name(next)
                );
            }
        }
        // No successor took over, so step down. A leader that has started a transfer accepts no writes, but the
        // heartbeats that it sends for reads would keep the followers from electing a new leader.
        self.step_down(Some(first), term, "it has not heard from a successor in time").await?;
        // Wait for another leader, but with a timeout, because this node may be elected again.
        match timeout(TRANSFER_TIMEOUT, another()).await {
            Ok(leader) => leader.ok_or_else(raft_stopped_error),
            Err(_) => {
                Err(AdminRefusal::Timeout("no other node has been elected yet; check the member list".to_owned()))
            }
        }
    }

    /// Returns how long a successor may need to win the election and notify this node.
    fn expected_election_time(&self) -> Duration {
        let needed =
            self.view.fsync_latency() * SYNCS_PER_VOTE + self.view.round_trips.longest() * ROUND_TRIPS_PER_VOTE;
        needed.max(self.view.timeouts.election / 2)
    }

    /// Returns the term and the last log entry if this node is the leader.
    async fn term_if_leader(&self) -> Result<Option<(u64, Option<LogId>)>, AdminRefusal> {
        let me = NodeId(self.view.me());
        let led_term = self.view.raft.with_raft_state(move |state| {
            let vote = *state.vote_ref();
            let is_leader = vote.committed && vote.leader_id.voted_for == me;
            if is_leader { Some((vote.leader_id.term, state.log_ids.last().copied())) } else { None }
        });
        led_term.await.map_err(|_| raft_stopped_error())
    }

    /// Gives up the leadership of `term`, and logs the reason.
    ///
    /// openraft has no API for stepping down. A leader only steps down when it grants a vote for a later term, and its
    /// lease prevents that unless the request belongs to a leadership transfer. So this function makes up such a vote
    /// request, from `successor` if given and otherwise from the nil id.
    pub(in crate::raft) async fn step_down(
        &self,
        successor: Option<Uuid>,
        term: u64,
        why: &str,
    ) -> Result<(), AdminRefusal> {
        // Do nothing if this node has been re-elected in a later term.
        if let Some((led_term, last)) = self.term_if_leader().await?
            && led_term == term
        {
            log::warn!(event = "stepped_down", term, reason = why; "stepping down as the leader of term {term}: {why}");
            let candidate = NodeId(successor.unwrap_or_default());
            let mut request = VoteRequest::new(Vote::new(term + 1, candidate), last);
            request.leadership_transfer_from = Some(Vote::new_committed(term, NodeId(self.view.me())));
            self.view.raft.vote(request).await.map_err(|_| raft_stopped_error())?;
        }
        Ok(())
    }

    /// Checks that a voter could accept writes soon. The error completes a sentence that starts with the voter's name.
    fn check_can_take_over(&self, to: Uuid) -> Result<(), String> {
        if !self.view.has_acked_recently(to) {
            return Err("is not responding".to_owned());
        }
        if self.view.full_disks.is_full(to) {
            return Err("has a full disk".to_owned());
        }
        match self.health.replica_lag(to) {
            Some(lag) if lag.is_caught_up() => Ok(()),
            Some(lag) => Err(format!("is {} s and {} MiB behind", lag.time.as_secs(), lag.bytes >> 20)),
            None => Err("has not replicated any log entries yet".to_owned()),
        }
    }

    /// Picks the best live voter, by its links, health, log length and priority. Voters with a full disk are skipped,
    /// because they could not append writes.
    fn choose_best_successor(&self, voters: &BTreeSet<Uuid>) -> Option<Uuid> {
        let member_list = self.view.member_list();
        let matched = self.view.match_indexes();
        let health = self.health.cached_health();
        let live = |id: &&Uuid| {
            member_list.members.get(*id).is_some_and(|entry| entry.state == MemberState::Alive)
                || self.view.has_acked_recently(**id)
        };
        let rank = |id: &Uuid| {
            let index = matched.get(id).copied().flatten();
            let is_healthy = health.node_report(*id).is_some_and(NodeReport::counts_toward_kv_quorum);
            let is_linked = health.can_succeed(*id, self.view.me());
            (is_linked, is_healthy, index, member_list.members.get(id).map(|entry| entry.metadata.priority), *id)
        };
        let others = voters.iter().filter(|id| **id != self.view.me() && !self.view.full_disks.is_full(**id));
        others.filter(live).copied().max_by_key(rank)
    }
}

#[cfg(test)]
mod tests {
    use muster_store::model::ClusterOperation;

    use super::*;
    use crate::raft::testing::{DEADLINE, bootstrap, id};

    #[tokio::test(flavor = "multi_thread")]
    async fn a_leadership_won_during_a_failing_transfer_is_given_up() {
        // Gossip sees them alive, but this node never reaches them.
        let silent: BTreeSet<Uuid> = (2..12).map(id).collect();
        let node = bootstrap(silent.iter().copied(), Duration::from_millis(500)).await;
        let me = node.view.me();
        let mut leadership = node.view.subscribe_leadership();
        let mut leads = async |after: u64| {
            let elected = leadership.wait_for(|now| now.leader == Some(me) && now.term > after);
            timeout(DEADLINE, elected).await.expect("it is elected").unwrap().term
        };
        let write = || {
            let operation = ClusterOperation::Configure { name: "n".to_owned(), value: "v".to_owned() };
            node.proposer.propose(vec![operation.into()], Instant::now() + DEADLINE)
        };
        let first = leads(0).await;
        let passing = tokio::spawn(node.transfer.clone().try_successors_in_turn(id(2), silent));
        while write().await.is_ok() {}
        // Deposed for another reason, it is elected again while the transfer goes on.
        node.transfer.step_down(Some(id(2)), first, "a test").await.unwrap();
        leads(first).await;
        assert!(!passing.is_finished(), "the next successors are asked in a later term");
        assert!(matches!(passing.await.unwrap(), Err(AdminRefusal::Timeout(_))), "no node took over");

        let deadline = Instant::now() + DEADLINE;
        while let Err(refusal) = write().await {
            assert!(Instant::now() < deadline, "writes stay refused: {refusal:?}");
            tokio::time::sleep(RETRY_DELAY).await;
        }
        node.shutdown().await;
    }
}
