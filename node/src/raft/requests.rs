//! Membership requests: transfer the leadership, and remove a member. Only the leader carries them out; other nodes
//! forward them to it.
//!
//! The answer tells what became of a request. [`AdminRefusal::Timeout`] is the only one after which something may have
//! changed: a request that was never sent, or that no leader took, ends with [`AdminRefusal::NotLeader`], however short
//! its time-out is.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout_at};
use uuid::Uuid;

use super::health::HealthMonitor;
use super::proposer::Proposer;
use super::transfer::Transfer;
use super::types::NodeId;
use super::view::ClusterView;
use super::wire::{AdminCall, AdminRefusal, Answer, Call, Calls, Refusal};
use crate::model::users::Users;
use crate::model::{
    AccessError, Author, ClusterOperation, Command, Envelope, Outcome, Rejection, Rights, Write, settings,
};
use crate::peers::rpc::RpcError;

/// How long the leader works on a forwarded request.
const FORWARDED_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the node that forwarded it waits for the answer.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(13);
/// How long a request waits for a leader: longer than an election takes.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY: Duration = Duration::from_millis(50);

/// Carries membership requests out, or has the leader do it.
pub struct Requests {
    pub(super) view: Arc<ClusterView>,
    pub(super) calls: Calls,
    pub(super) proposer: Proposer,
    pub(super) transfer: Transfer,
    pub(super) health: Arc<HealthMonitor>,
    pub(super) users: watch::Receiver<Arc<Users>>,
}

impl Requests {
    /// Hands the leadership to `to`, or to the best successor.
    ///
    /// # Errors
    /// When it was not done by the deadline, or cannot be done.
    pub async fn transfer(&self, to: Option<Uuid>, author: &Author, deadline: Instant) -> Result<(), AdminRefusal> {
        self.ask_leader(AdminCall::TransferLeader(to), author, deadline).await
    }

    /// Removes a live member, once others have its data. It fails like [`Self::transfer`].
    pub async fn leave(&self, id: Uuid, author: &Author, deadline: Instant) -> Result<(), AdminRefusal> {
        let result = self.ask_leader(AdminCall::Leave(id), author, deadline).await;
        while result.is_err() && self.view.is_removed(id) && Instant::now() < deadline {
            if !self.view.is_replica(id) {
                return Ok(());
            }
            sleep_until(deadline.min(Instant::now() + RETRY)).await;
        }
        result
    }

    /// Removes a dead member. It fails like [`Self::transfer`].
    pub async fn remove(&self, id: Uuid, author: &Author, deadline: Instant) -> Result<(), AdminRefusal> {
        self.ask_leader(AdminCall::Remove(id), author, deadline).await
    }

    /// Tries until a node takes the request as the leader.
    async fn ask_leader(&self, call: AdminCall, author: &Author, deadline: Instant) -> Result<(), AdminRefusal> {
        let last_try = deadline.min(Instant::now() + LEADER_TIMEOUT);
        loop {
            // The last known leader, even if it has been silent lately: it may still be reached.
            let leader = self.view.leadership().borrow().leader;
            let result = match leader {
                Some(leader) if leader == self.view.me() => self.carry_out(call.clone(), author, deadline).await,
                Some(leader) => self.forward(leader, call.clone(), author, deadline).await,
                None => Err(AdminRefusal::NotLeader(None)),
            };
            match result {
                Err(AdminRefusal::NotLeader(_)) if Instant::now() < last_try => {
                    sleep_until(last_try.min(Instant::now() + RETRY)).await;
                }
                result => return result,
            }
        }
    }

    async fn forward(
        &self,
        leader: Uuid,
        call: AdminCall,
        author: &Author,
        deadline: Instant,
    ) -> Result<(), AdminRefusal> {
        let patience = FORWARD_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()));
        let call = Call::AuthoredAdmin(call, author.clone());
        match self.calls.call(leader, call, patience).await {
            Ok(Answer::Admin(result)) => result,
            Ok(_) | Err(RpcError::Unsent(_) | RpcError::Overloaded) => Err(AdminRefusal::NotLeader(None)),
            Err(RpcError::Lost(why)) => Err(AdminRefusal::Timeout(format!(
                "the leader gave no answer ({why}); look at the members to see whether it was done"
            ))),
        }
    }

    /// Carries a forwarded request out. The node that sent it has its own time-out.
    pub(super) async fn carry_out_forwarded(&self, call: AdminCall, author: &Author) -> Result<(), AdminRefusal> {
        self.carry_out(call, author, Instant::now() + FORWARDED_TIMEOUT).await
    }

    async fn carry_out(&self, call: AdminCall, author: &Author, deadline: Instant) -> Result<(), AdminRefusal> {
        if !self.view.leads() || Instant::now() >= deadline {
            return Err(AdminRefusal::NotLeader(self.view.leader()));
        }
        if author.rights(&self.users.borrow()).map_err(AdminRefusal::Denied)? != Rights::All {
            return Err(AdminRefusal::Denied(AccessError::NotRoot));
        }
        match call {
            AdminCall::TransferLeader(to) => self.transfer.hand_over(to, deadline).await,
            AdminCall::Leave(id) => self.remove_member(id, true, author, deadline).await,
            AdminCall::Remove(id) => self.remove_member(id, false, author, deadline).await,
            AdminCall::YouHaveLeft => Ok(()),
        }
    }

    /// Notes the removal in the replicated configuration. The [controller](super::membership::controller) then changes
    /// the membership.
    async fn remove_member(
        &self,
        id: Uuid,
        wants_live: bool,
        author: &Author,
        deadline: Instant,
    ) -> Result<(), AdminRefusal> {
        let late = |_| AdminRefusal::Conflict("not all members have answered in time; nothing was changed".to_owned());
        timeout_at(deadline, self.check_removal(id, wants_live)).await.map_err(late)??;
        let name = self.view.name(id);
        if id == self.view.me() {
            self.transfer.hand_over(None, deadline).await?;
            return Err(AdminRefusal::NotLeader(self.view.leader()));
        }
        let operation = ClusterOperation::Configure { name: settings::removed(id), value: name.clone() };
        let envelope = Envelope::Authored(author.into());
        let write = Write { command: Command::Cluster(operation), envelope };
        match self.proposer.propose_here(vec![write], deadline).await.as_deref() {
            Ok([Outcome::Rejected(Rejection::Denied(error))]) => Err(AdminRefusal::Denied(*error)),
            Ok(_) => self.wait_gone(id, &name, deadline).await,
            // Another leader may find the entry in its log.
            Err(Refusal::Unknown) => Err(AdminRefusal::Timeout(format!(
                "no majority confirmed the removal of {name} in time; look at the members to see whether it is removed"
            ))),
            Err(Refusal::NotLeader(_) | Refusal::NoMajority | Refusal::Overloaded | Refusal::DiskFull) => {
                Err(AdminRefusal::NotLeader(self.view.leader()))
            }
        }
    }

    /// Probes all members, and checks that the cluster can do without this one.
    pub(crate) async fn check_removal(&self, id: Uuid, wants_live: bool) -> Result<(), AdminRefusal> {
        if let Some(why) = self.view.why_writes_are_blocked() {
            return Err(AdminRefusal::Conflict(why));
        }
        if !self.view.is_replica(id) && !self.view.member_list().members.contains_key(&id) {
            return Err(AdminRefusal::NotFound(format!("there is no member {id}")));
        }
        let name = self.view.name(id);
        let health = self.health.probe_all().await;
        let why = match (health.is_up(id), wants_live, health.why_must_not_leave(id)) {
            (true, false, _) => format!("{name} is alive; `muster leave` removes a live node"),
            (false, true, _) => format!("{name} does not answer; `muster remove` removes a dead node"),
            (_, _, Some(blocker)) => {
                format!("the cluster needs {name}: {}", blocker.describe(|id| self.view.label(id)))
            }
            (_, _, None) => return Ok(()),
        };
        Err(AdminRefusal::Conflict(format!("{why}. Nothing was changed")))
    }

    async fn wait_gone(&self, id: Uuid, name: &str, deadline: Instant) -> Result<(), AdminRefusal> {
        let waiting = self.view.raft.wait(Some(deadline.saturating_duration_since(Instant::now())));
        let gone = waiting.metrics(
            |metrics| metrics.committed_membership_config.membership().get_node(&NodeId(id)).is_none(),
            "a member to be gone",
        );
        gone.await.map(|_| ()).map_err(|_| {
            AdminRefusal::Timeout(format!(
                "the removal of {name} is noted, but the membership has not changed yet; it will as soon as a majority \
                 agrees, and other nodes have its data of the ring (`muster ring`)"
            ))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{DEADLINE, follow, id};
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn without_a_leader_nothing_was_done_whatever_the_time_out() {
        let node = follow(id(2), [id(2), id(3)]).await;
        for time_out in [Duration::ZERO, Duration::from_millis(100), DEADLINE * 100] {
            let removal = node.requests.remove(id(3), &Author::Node, Instant::now() + time_out);
            let refused = tokio::time::timeout(DEADLINE, removal).await.expect("the node gives up without a leader");
            assert!(matches!(refused, Err(AdminRefusal::NotLeader(_))), "{time_out:?}: {refused:?}");
        }
        node.shutdown().await;
    }
}
