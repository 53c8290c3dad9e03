//! Leadership transfer: the leader names a successor and waits until another node leads.
//!
//! # Workaround for openraft 0.10.2
//!
//! A transfer cannot be cancelled. From `Trigger::transfer_leader` on, the leader takes no writes and sends no
//! heartbeats, even if the successor never asks for votes (<https://github.com/databendlabs/openraft/issues/1747>,
//! <https://github.com/databendlabs/openraft/issues/2088>). So this part names one voter after another, and in the end
//! makes the leader step down, which lets the others elect. A transfer with a time-out would replace `pass_on`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use muster_cluster::election::{ROUND_TRIPS_PER_VOTE, SYNCS_PER_VOTE};
use muster_cluster::swim::MemberState;
use openraft::raft::VoteRequest;
use tokio::time::{Instant, timeout, timeout_at};
use uuid::Uuid;

use super::health::{HealthMonitor, NodeReport};
use super::types::{LogId, NodeId, Vote};
use super::view::ClusterView;
use super::wire::AdminRefusal;

/// A transfer takes a few milliseconds. After this time it has failed, unless votes take longer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a named successor may take to become fit to lead: a leader that was just elected has not heard from all
/// voters yet.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY: Duration = Duration::from_millis(50);

/// Hands the leadership of this node over. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Transfer {
    pub(super) view: Arc<ClusterView>,
    pub(super) health: Arc<HealthMonitor>,
}

fn stopped() -> AdminRefusal {
    AdminRefusal::Conflict("the engine has stopped".to_owned())
}

impl Transfer {
    /// Hands over to the best successor, and waits until another node leads.
    pub(super) async fn to_best_successor(&self) -> Result<(), AdminRefusal> {
        self.hand_over(None, Instant::now() + TRANSFER_TIMEOUT.max(self.vote_time())).await
    }

    /// Hands over to `to`, or to the best successor, and waits until another node leads. [`AdminRefusal::Timeout`]: the
    /// transfer has begun, and goes on after the deadline.
    pub(super) async fn hand_over(&self, to: Option<Uuid>, deadline: Instant) -> Result<(), AdminRefusal> {
        let voters = self.view.voters();
        let successor = match to {
            Some(to) if to == self.view.me() => return Ok(()),
            Some(to) => self.named_successor(to, &voters, deadline).await?,
            None => self
                .best_successor(&voters)
                .ok_or_else(|| AdminRefusal::Conflict("no other voter is alive and has room on its disk".to_owned()))?,
        };
        let name = self.view.name(successor);
        // In a task of its own, because a transfer that has begun must be completed even if the caller gives up.
        let passing = tokio::spawn(self.clone().pass_on(successor, voters));
        let deadline = deadline.min(Instant::now() + TRANSFER_TIMEOUT.max(self.vote_time()));
        match timeout_at(deadline, passing).await.map(|ended| ended.unwrap_or_else(|_| Err(stopped()))) {
            Ok(Ok(leader)) if to.is_none_or(|wanted| wanted == leader) => {
                log::info!("handed the leadership over to {}", self.view.name(leader));
                Ok(())
            }
            Ok(Ok(leader)) => Err(AdminRefusal::Conflict(format!(
                "{name} did not take over in time; {} leads now",
                self.view.name(leader)
            ))),
            Ok(Err(refusal)) => Err(refusal),
            Err(_) => Err(AdminRefusal::Timeout(format!(
                "{name} did not take over in time; look at the members to see which node leads now"
            ))),
        }
    }

    /// Checks that a node can take over, and gives it a moment to become fit.
    async fn named_successor(
        &self,
        to: Uuid,
        voters: &BTreeSet<Uuid>,
        deadline: Instant,
    ) -> Result<Uuid, AdminRefusal> {
        let name = self.view.name(to);
        if !voters.contains(&to) {
            return Err(match self.view.member_list().members.contains_key(&to) {
                true => AdminRefusal::Conflict(format!("{name} does not vote, and only a voter can lead")),
                false => AdminRefusal::NotFound(format!("there is no member {to}")),
            });
        }
        let deadline = deadline.min(Instant::now() + SUCCESSOR_TIMEOUT);
        while let Err(why) = self.may_take_over(to) {
            if Instant::now() >= deadline {
                return Err(AdminRefusal::Conflict(format!("{name} {why}; this node goes on leading")));
            }
            tokio::time::sleep(RETRY).await;
        }
        Ok(to)
    }

    /// Names one successor after another until a node leads, and returns that node. Each has the time of one
    /// vote. None is asked twice, because a slow one would begin anew each time.
    async fn pass_on(self, first: Uuid, mut untried: BTreeSet<Uuid>) -> Result<Uuid, AdminRefusal> {
        let another = || self.view.other_leader(self.view.me());
        let Some((mut term, _)) = self.led().await? else {
            return Err(AdminRefusal::NotLeader(self.view.leader()));
        };
        let mut next = Some(first);
        while let Some(to) = next {
            untried.remove(&to);
            self.view.raft.trigger().transfer_leader(NodeId(to)).await.map_err(|_| stopped())?;
            // The engine gives up whichever leadership it holds now, also one that was won after the first try.
            if let Some((led, _)) = self.led().await? {
                term = led;
            }
            if let Ok(leader) = timeout(self.vote_time(), another()).await {
                return leader.ok_or_else(stopped);
            }
            next = self.best_successor(&untried);
            if let Some(next) = next {
                log::info!("the successor did not take over; handing over to {next} instead");
            }
        }
        // A leader that has begun a transfer can do nothing else, and its read indices would keep the others from electing.
        self.step_down(Some(first), term, "no node took the leadership over in time").await?;
        // This node may be elected again.
        match timeout(TRANSFER_TIMEOUT, another()).await {
            Ok(leader) => leader.ok_or_else(stopped),
            Err(_) => Err(AdminRefusal::Timeout("no other node leads yet; look at the members".to_owned())),
        }
    }

    /// How long a successor may take to win, and to tell this node.
    fn vote_time(&self) -> Duration {
        let needed = self.view.sync_time() * SYNCS_PER_VOTE + self.view.round_trips.longest() * ROUND_TRIPS_PER_VOTE;
        needed.max(self.view.election_timeout / 2)
    }

    /// The term that this node leads, and the last entry of its log.
    async fn led(&self) -> Result<Option<(u64, Option<LogId>)>, AdminRefusal> {
        let me = NodeId(self.view.me());
        let led = self.view.raft.with_raft_state(move |state| {
            let vote = *state.vote_ref();
            (vote.committed && vote.leader_id.voted_for == me)
                .then(|| (vote.leader_id.term, state.log_ids.last().copied()))
        });
        led.await.map_err(|_| stopped())
    }

    /// Gives up the leadership of `term`, and logs the reason.
    ///
    /// The engine steps down only for a candidate of a later term, and ignores its lease for a candidate that the
    /// leader has named. So this node votes for the successor, which may never have asked, or for an id that no node has.
    pub(super) async fn step_down(&self, successor: Option<Uuid>, term: u64, why: &str) -> Result<(), AdminRefusal> {
        // A node that was elected anew meanwhile is a leader like any other.
        if let Some((_, last)) = self.led().await?.filter(|(led, _)| *led == term) {
            log::warn!("{why}: this node steps down");
            let candidate = NodeId(successor.unwrap_or_default());
            let mut request = VoteRequest::new(Vote::new(term + 1, candidate), last);
            request.leadership_transfer_from = Some(Vote::new_committed(term, NodeId(self.view.me())));
            self.view.raft.vote(request).await.map_err(|_| stopped())?;
        }
        Ok(())
    }

    /// Whether a voter could take writes soon. The error says what it lacks.
    fn may_take_over(&self, to: Uuid) -> Result<(), String> {
        if !self.view.reached(to) {
            return Err("does not answer".to_owned());
        }
        if self.view.full_disks.is_full(to) {
            return Err("has a full disk".to_owned());
        }
        match self.health.lag_of(to) {
            Some(lag) if lag.is_caught_up() => Ok(()),
            Some(lag) => Err(format!("is {} s and {} MiB behind", lag.time.as_secs(), lag.bytes >> 20)),
            None => Err("has not been sent the log yet".to_owned()),
        }
    }

    /// Picks a live voter: a healthy one if possible, then by the length of its log, then by its priority. Voters with a
    /// full disk are left out, because they could order no writes.
    fn best_successor(&self, voters: &BTreeSet<Uuid>) -> Option<Uuid> {
        let member_list = self.view.member_list();
        let matched = self.view.matched();
        let health = self.health.current();
        let live = |id: &&Uuid| {
            member_list.members.get(*id).is_some_and(|entry| entry.state == MemberState::Alive)
                || self.view.reached(**id)
        };
        let rank = |id: &Uuid| {
            let index = matched.get(id).copied().flatten();
            let is_healthy = health.report(*id).is_some_and(NodeReport::counts_for_kv);
            (is_healthy, index, member_list.members.get(id).map(|entry| entry.metadata.priority), *id)
        };
        let others = voters.iter().filter(|id| **id != self.view.me() && !self.view.full_disks.is_full(**id));
        others.filter(live).copied().max_by_key(rank)
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{DEADLINE, found, id};
    use super::*;
    use crate::model::ClusterOperation;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_leadership_won_during_a_failing_transfer_is_given_up() {
        // Gossip sees them alive, but this node never reaches them.
        let silent: BTreeSet<Uuid> = (2..12).map(id).collect();
        let node = found(silent.iter().copied(), Duration::from_millis(500)).await;
        let me = node.view.me();
        let mut leadership = node.view.leadership();
        let mut leads = async |after: u64| {
            let elected = leadership.wait_for(|now| now.leader == Some(me) && now.term > after);
            timeout(DEADLINE, elected).await.expect("it is elected").unwrap().term
        };
        let write = || {
            let operation = ClusterOperation::Configure { name: "n".to_owned(), value: "v".to_owned() };
            node.proposer.propose(vec![operation.into()], Instant::now() + DEADLINE)
        };
        let first = leads(0).await;
        let passing = tokio::spawn(node.transfer.clone().pass_on(id(2), silent));
        while write().await.is_ok() {}
        // Deposed for another reason, it is elected again while the transfer goes on.
        node.transfer.step_down(Some(id(2)), first, "a test").await.unwrap();
        leads(first).await;
        assert!(!passing.is_finished(), "the next successors are asked in a later term");
        assert!(matches!(passing.await.unwrap(), Err(AdminRefusal::Timeout(_))), "no node took over");

        let deadline = Instant::now() + DEADLINE;
        while let Err(refusal) = write().await {
            assert!(Instant::now() < deadline, "writes stay refused: {refusal:?}");
            tokio::time::sleep(RETRY).await;
        }
        node.shutdown().await;
    }
}
