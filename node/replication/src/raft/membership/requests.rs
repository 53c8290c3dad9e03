//! Handles requests to transfer the leadership or to remove a member. Only the leader executes them, and other nodes
//! forward them to it.
//!
//! [`AdminRefusal::Timeout`] is the only error after which something may have changed. A request that was never sent,
//! or that no leader accepted, fails with [`AdminRefusal::NotLeader`], however short its timeout is.

use std::sync::Arc;
use std::time::Duration;

use muster_store::model::auth::users::Users;
use muster_store::model::{AccessError, Author, Command, Envelope, Outcome, Rejection, Rights, Write, records};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout_at};
use uuid::Uuid;

use crate::peers::rpc::RpcError;
use crate::raft::election::transfer::LeadershipTransfer;
use crate::raft::health::{HealthMonitor, ReplicaHealth};
use crate::raft::keyspace::proposer::Proposer;
use crate::raft::types::NodeId;
use crate::raft::view::ClusterView;
use crate::raft::wire::{AdminCall, AdminRefusal, ControlCall, ControlResponse, LeaderRefusal, RaftRpcClient};
use crate::timeouts::FIRST_ENTRY_TIMEOUT;

const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Explains why the cluster needs a member, or returns `None` if the member may be removed. The server provides this
/// rule, because the ring may need a member too.
pub type RemovalRule = fn(&ClusterView, &ReplicaHealth, Uuid) -> Option<String>;

/// Executes membership requests, or forwards them to the leader.
#[derive(Debug, Clone)]
pub struct MembershipRequests {
    pub(in crate::raft) view: Arc<ClusterView>,
    pub(in crate::raft) calls: RaftRpcClient,
    pub(in crate::raft) proposer: Proposer,
    pub(in crate::raft) transfer: LeadershipTransfer,
    pub(in crate::raft) health: Arc<HealthMonitor>,
    pub(in crate::raft) removal_rule: RemovalRule,
    pub(in crate::raft) users: watch::Receiver<Arc<Users>>,
}

impl MembershipRequests {
    /// Transfers the leadership to `to`, or else to the best successor.
    ///
    /// # Errors
    /// Fails if the request is refused, or does not finish by the deadline.
    pub async fn transfer_leadership(
        &self,
        to: Option<Uuid>,
        author: &Author,
        deadline: Instant,
    ) -> Result<(), AdminRefusal> {
        self.route_to_leader(AdminCall::TransferLeader(to), author, deadline).await
    }

    /// Removes a live member once it has handed off its data. Fails like [`Self::transfer_leadership`].
    pub async fn remove_live_member(&self, id: Uuid, author: &Author, deadline: Instant) -> Result<(), AdminRefusal> {
        let result = self.route_to_leader(AdminCall::Leave(id), author, deadline).await;
        while result.is_err() && self.view.is_removed(id) && Instant::now() < deadline {
            if !self.view.is_raft_member(id) {
                return Ok(());
            }
            sleep_until(deadline.min(Instant::now() + RETRY_DELAY)).await;
        }
        result
    }

    /// Removes a dead member. Fails like [`Self::transfer_leadership`].
    pub async fn remove_dead_member(&self, id: Uuid, author: &Author, deadline: Instant) -> Result<(), AdminRefusal> {
        self.route_to_leader(AdminCall::Remove(id), author, deadline).await
    }

    /// Retries until a leader accepts the request.
    async fn route_to_leader(&self, call: AdminCall, author: &Author, deadline: Instant) -> Result<(), AdminRefusal> {
        let mut waiting_since = Instant::now();
        loop {
            // Try the last known leader even if it has been silent recently, because it may still be reachable.
            let leader = self.view.subscribe_leadership().borrow().leader;
            let result = match leader {
                Some(leader) if leader == self.view.me() => {
                    self.execute_as_leader(call.clone(), author, deadline).await
                }
                Some(leader) => self.forward_to_leader(leader, call.clone(), author, deadline).await,
                None => Err(AdminRefusal::NotLeader(None)),
            };
            // A redirect restarts the wait, because a leader that leaves may have spent all of it on its handover.
            if matches!(result, Err(AdminRefusal::NotLeader(Some(successor))) if Some(successor) != leader) {
                waiting_since = Instant::now();
            }
            let last_try = deadline.min(waiting_since + self.view.timeouts.leader_wait());
            match result {
                Err(AdminRefusal::NotLeader(_)) if Instant::now() < last_try => {
                    sleep_until(last_try.min(Instant::now() + RETRY_DELAY)).await;
                }
                result => return result,
            }
        }
    }

    async fn forward_to_leader(
        &self,
        leader: Uuid,
        call: AdminCall,
        author: &Author,
        deadline: Instant,
    ) -> Result<(), AdminRefusal> {
        let limit = self.view.timeouts.admin_forward().min(deadline.saturating_duration_since(Instant::now()));
        let call = ControlCall::Admin { call, author: author.clone() };
        match self.calls.control(leader, call, limit).await {
            Ok(ControlResponse::Admin { result }) => result,
            Ok(_) | Err(RpcError::Unsent(_) | RpcError::Overloaded) => Err(AdminRefusal::NotLeader(None)),
            Err(RpcError::Lost(why)) => Err(AdminRefusal::Timeout(format!(
                "the leader did not respond ({why}); check the member list to see whether the request took effect"
            ))),
        }
    }

    /// Executes a forwarded request. The forwarding node enforces the client's timeout.
    pub(in crate::raft) async fn execute_forwarded(
        &self,
        call: AdminCall,
        author: &Author,
    ) -> Result<(), AdminRefusal> {
        self.execute_as_leader(call, author, Instant::now() + self.view.timeouts.admin_execution()).await
    }

    async fn execute_as_leader(&self, call: AdminCall, author: &Author, deadline: Instant) -> Result<(), AdminRefusal> {
        if !self.view.is_active_leader() || Instant::now() >= deadline {
            return Err(AdminRefusal::NotLeader(self.view.leader()));
        }
        if author.rights(&self.users.borrow()).map_err(AdminRefusal::Denied)? != Rights::All {
            return Err(AdminRefusal::Denied(AccessError::NotRoot));
        }
        match call {
            AdminCall::TransferLeader(to) => self.transfer.transfer_leadership(to, deadline).await,
            AdminCall::Leave(id) => self.propose_removal(id, true, author, deadline).await,
            AdminCall::Remove(id) => self.propose_removal(id, false, author, deadline).await,
        }
    }

    /// Records the removal in the replicated configuration. The [controller](super::controller) then changes the
    /// membership.
    async fn propose_removal(
        &self,
        id: Uuid,
        wants_live: bool,
        author: &Author,
        deadline: Instant,
    ) -> Result<(), AdminRefusal> {
        // A new leader first applies an entry of its own. The probes wait for that entry, and so give the followers time
        // to hear from their leader. If the entry does not commit, the probes show why.
        let limit = FIRST_ENTRY_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()) / 2);
        let waiting = self.view.raft.wait(Some(limit));
        let has_applied = waiting.metrics(
            |metrics| metrics.last_applied.is_some_and(|applied| applied.leader_id.term == metrics.current_term),
            "an entry of this term",
        );
        let _: Result<_, _> = has_applied.await.map(drop);
        let late = |_| AdminRefusal::Conflict("not all members responded in time; nothing was changed".to_owned());
        timeout_at(deadline, self.check_removal_is_safe(id, wants_live)).await.map_err(late)??;
        let name = self.view.name(id);
        // A leader cannot remove itself. It transfers the leadership, and the caller retries with the new leader.
        if id == self.view.me() {
            self.transfer.transfer_leadership(None, deadline).await?;
            return Err(AdminRefusal::NotLeader(self.view.leader()));
        }
        let operation = records::REMOVED.of(id).set(name.clone());
        let envelope = Envelope::Authored(author.into());
        let write = Write { command: Command::Cluster(operation), envelope };
        match self.proposer.propose_as_leader(vec![write], deadline).await.as_deref() {
            Ok([Outcome::Rejected(Rejection::Denied(error))]) => Err(AdminRefusal::Denied(*error)),
            Ok(_) => self.wait_until_removed(id, &name, deadline).await,
            // The entry may be in the log, so a later leader may still commit it.
            Err(LeaderRefusal::Unknown) => Err(AdminRefusal::Timeout(format!(
                "no quorum confirmed the removal of {name} in time; check the member list to see if it was removed"
            ))),
            Err(
                LeaderRefusal::NotLeader(_)
                | LeaderRefusal::NoMajority
                | LeaderRefusal::Overloaded
                | LeaderRefusal::DiskFull,
            ) => Err(AdminRefusal::NotLeader(self.view.leader())),
        }
    }

    /// Probes all members, and checks that the cluster can tolerate the removal of member `id`.
    pub async fn check_removal_is_safe(&self, id: Uuid, wants_live: bool) -> Result<(), AdminRefusal> {
        if !self.view.is_raft_member(id) && !self.view.member_list().members.contains_key(&id) {
            return Err(AdminRefusal::NotFound(format!("member {id} not found")));
        }
        let name = self.view.name(id);
        let objection = |health: &ReplicaHealth| (self.removal_rule)(&self.view, health, id);
        let mut health = self.health.probe_members_and_links(|health| objection(health).is_none()).await;
        if objection(&health).is_none() {
            // The check of a slow link takes seconds, in which a node may have fallen behind.
            health = self.health.refresh_reports(health).await;
        }
        let why = match (health.is_up(id), wants_live, objection(&health)) {
            (true, false, _) => format!("{name} is up; `muster cluster retire` lets it hand over its data"),
            (false, true, _) => format!("{name} is down; `muster cluster retire` removes it without a handover"),
            (_, _, Some(objection)) => format!("the cluster needs {name}: {objection}"),
            (_, _, None) => return Ok(()),
        };
        Err(AdminRefusal::Conflict(format!("{why}. Nothing was changed")))
    }

    async fn wait_until_removed(&self, id: Uuid, name: &str, deadline: Instant) -> Result<(), AdminRefusal> {
        let waiting = self.view.raft.wait(Some(deadline.saturating_duration_since(Instant::now())));
        let gone = waiting.metrics(
            |metrics| metrics.committed_membership_config.membership().get_node(&NodeId(id)).is_none(),
            "a member to be gone",
        );
        gone.await.map(|_| ()).map_err(|_| {
            AdminRefusal::Timeout(format!(
                "the removal of {name} is recorded, but the membership has not changed yet; the node leaves once a \
                 quorum commits the change and its ring data has moved to other nodes (see `muster status ring`)"
            ))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::testing::{DEADLINE, follow, id};

    #[tokio::test(flavor = "multi_thread")]
    async fn without_a_leader_nothing_was_done_whatever_the_time_out() {
        let node = follow(id(2), [id(2), id(3)]).await;
        for time_out in [Duration::ZERO, Duration::from_millis(100), DEADLINE * 100] {
            let removal = node.requests.remove_dead_member(id(3), &Author::Node, Instant::now() + time_out);
            let refused = tokio::time::timeout(DEADLINE, removal).await.expect("the node gives up without a leader");
            assert!(matches!(refused, Err(AdminRefusal::NotLeader(_))), "{time_out:?}: {refused:?}");
        }
        node.shutdown().await;
    }
}
