//! The membership controller, which applies the [rules](super::rules) one change at a time while this node is the
//! leader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use muster_cluster::swim::MemberState;
use muster_common::tasks;
use muster_store::model::{records, settings};
use openraft::async_runtime::WatchReceiver;
use openraft::{ChangeMembers, Instant as _};
use tokio::time::{Instant, timeout};
use uuid::Uuid;

use super::probation::Probations;
use super::rules::{self, Applicant, ChosenCluster, LeaderView, Liveness, MembershipChange, Role};
use crate::member_list::MemberList;
use crate::raft::election::transfer::LeadershipTransfer;
use crate::raft::health::{HealthMonitor, NodeReport};
use crate::raft::keyspace::proposer::Proposer;
use crate::raft::keyspace::read_index::ReadIndex;
use crate::raft::types::{Node, NodeId};
use crate::raft::view::ClusterView;
use crate::raft::wire::{ControlCall, RaftRpcClient};

/// How often the leader re-evaluates the membership rules. Polling is needed because no event signals that a replica
/// has caught up or that a timeout has expired.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long to wait for a membership change to be committed. If it commits after this timeout, the controller notices
/// that the next time it evaluates the rules.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Adds, promotes, demotes and removes members while this node is the leader.
pub(in crate::raft) struct MembershipController {
    cluster: Arc<ClusterView>,
    health: Arc<HealthMonitor>,
    calls: RaftRpcClient,
    transfer: LeadershipTransfer,
    reads: ReadIndex,
    proposer: Proposer,
    /// How long each node has been down, as observed by this leader. A new leader starts counting from zero, which only
    /// delays changes.
    absent: ConditionTimers,
    /// How long each replica has kept up with the log.
    caught_up: ConditionTimers,
    /// How long each node has had a fault.
    faulty: ConditionTimers,
    probations: Probations,
    last_voters: BTreeSet<Uuid>,
    last_leader: Option<Uuid>,
    /// The last failure that was logged. A failed change is retried at each evaluation, but only logged once.
    last_logged_failure: String,
}

/// Tracks, for each node, how long a condition has been continuously true.
#[derive(Default)]
struct ConditionTimers(BTreeMap<Uuid, Instant>);

impl ConditionTimers {
    /// Records whether the condition is true for node `id` now. Returns how long it has been true, or `None` if it is
    /// false.
    fn update_and_get_time_true(&mut self, id: Uuid, holds: bool) -> Option<Duration> {
        if !holds {
            self.0.remove(&id);
            return None;
        }
        Some(self.0.entry(id).or_insert_with(Instant::now).elapsed())
    }
}

impl MembershipController {
    pub(in crate::raft) fn new(
        calls: RaftRpcClient,
        transfer: LeadershipTransfer,
        reads: ReadIndex,
        proposer: Proposer,
    ) -> Self {
        Self {
            cluster: transfer.view.clone(),
            health: transfer.health.clone(),
            calls,
            transfer,
            reads,
            proposer,
            absent: ConditionTimers::default(),
            caught_up: ConditionTimers::default(),
            faulty: ConditionTimers::default(),
            probations: Probations::default(),
            last_voters: BTreeSet::new(),
            last_leader: None,
            last_logged_failure: String::new(),
        }
    }

    /// Applies membership changes whenever this node is the leader. Runs until the node stops.
    pub(in crate::raft) async fn run(mut self) {
        let cluster = self.cluster.clone();
        let mut leadership = cluster.subscribe_leadership();
        let mut member_list = cluster.member_list.clone();
        let mut configuration = cluster.subscribe_configuration();
        loop {
            let leads = leadership.borrow().leader == Some(cluster.me());
            let goes_on = tokio::select! {
                changed = leadership.changed() => changed.is_ok(),
                changed = member_list.changed() => changed.is_ok(),
                changed = configuration.changed() => changed.is_ok(),
                () = cluster.wait_for_membership_change() => true,
                () = tokio::time::sleep(POLL_INTERVAL), if leads => true,
            };
            if !goes_on {
                return;
            }
            self.record_lost_roles();
            // A node that may not campaign must not change the membership, even if Raft still considers it the leader.
            if leadership.borrow().leader != Some(cluster.me()) || !cluster.eligibility.borrow().may_campaign {
                self.absent = ConditionTimers::default();
                self.caught_up = ConditionTimers::default();
                self.faulty = ConditionTimers::default();
                continue;
            }
            // A node that joined now would not know that it must refuse writes.
            if cluster.is_about_to_assemble() {
                continue;
            }
            let view = self.build_leader_view();
            if let Some(change) = rules::next_membership_change(&view) {
                let result = self.apply_change(&view, &change).await;
                self.log_change_result(&change, result);
            }
            notify_removed_nodes(&cluster, &self.calls);
        }
    }

    /// Records which nodes have lost a role, so that a flapping node must wait before it gets the role back. This
    /// covers voters that were demoted, and a leader that was replaced by a node of lower priority.
    fn record_lost_roles(&mut self) {
        let member_list = self.cluster.member_list();
        let priority = |id: Option<Uuid>| Some(member_list.members.get(&id?)?.metadata.priority);
        let voters = self.cluster.voters();
        let leader = self.cluster.leadership.borrow().leader.or(self.last_leader);
        let deposed = if priority(self.last_leader) > priority(leader) { self.last_leader } else { None };
        // Only count the demotions of nodes that are down or faulty. A healthy node can be demoted too, for example to
        // balance the zones.
        let is_alive = |id: &Uuid| member_list.members.get(id).is_some_and(|entry| entry.state == MemberState::Alive);
        let is_unwell = |id: &&Uuid| !is_alive(id) || self.absent.0.contains_key(id) || self.faulty.0.contains_key(id);
        let demoted = self.last_voters.difference(&voters).filter(is_unwell);
        // A node that is catching up replays old membership changes, which must not count.
        if self.reads.has_caught_up() {
            for id in demoted.chain(&deposed) {
                self.probations.record_lost_role(*id, Instant::now());
            }
        }
        self.last_voters = voters;
        self.last_leader = leader;
    }

    /// Collects the input of the rules from Raft, gossip, the health monitor and the configuration.
    fn build_leader_view(&mut self) -> LeaderView {
        let cluster = &self.cluster;
        let now = Instant::now();
        let metrics = cluster.raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        let voters: BTreeSet<Uuid> = membership.voter_ids().map(Uuid::from).collect();
        let learners: BTreeSet<Uuid> = membership.non_write_voter_ids().map(Uuid::from).collect();
        let health = self.health.cached_health();
        let last_response = |id: Uuid| *metrics.heartbeat.as_ref()?.get(&NodeId(id))?;

        let member_list = cluster.member_list();
        let known: BTreeSet<Uuid> = member_list.members.keys().chain(&voters).chain(&learners).copied().collect();
        self.absent.0.retain(|id, _| known.contains(id));
        self.faulty.0.retain(|id, _| known.contains(id));
        let mut nodes = BTreeMap::new();
        for id in known {
            let entry = member_list.members.get(&id);
            let state = entry.map_or(MemberState::Failed, |entry| entry.state);
            let metadata = entry.map(|entry| entry.metadata.clone()).unwrap_or_default();

            // Decide whether the node is alive.
            let silent_for = last_response(id).map_or(Duration::MAX, |at| at.elapsed());
            let has_stopped = state == MemberState::Left;
            let responds = silent_for
                < if has_stopped { cluster.timeouts.liveness_window() / 2 } else { cluster.timeouts.liveness_window() };
            // For a voter, only Raft acknowledgements count, because a node with a stalled disk still responds to
            // gossip.
            let is_alive = id == cluster.me() || responds || !voters.contains(&id) && state == MemberState::Alive;
            let liveness = match self.absent.update_and_get_time_true(id, !is_alive) {
                None => Liveness::Alive,
                Some(time) if has_stopped => Liveness::Stopped(time),
                Some(time) => Liveness::Silent(time),
            };
            if !is_alive {
                self.probations.record_node_down(id, now);
            }

            // Decide whether the node is fit to vote. A node is unfit if it is leaving, or if its release doesn't
            // support the cluster version. In the second case, it would stop as soon as it applied the entry that
            // raised the version.
            let is_outdated = metadata.version < cluster.cluster_version();
            let stays = !cluster.is_departing(id) && !is_outdated;
            let keeps_up = responds && self.health.replica_lag(id).is_some_and(|lag| lag.is_caught_up()) && stays;

            // A removed node that is still alive stays a member until it has handed off its ring data.
            let is_removed = if id == cluster.me() || state.is_live() {
                cluster.is_removed_and_has_no_ring_data(id)
            } else {
                cluster.is_removed(id)
            };
            let own = cluster.cluster_id();
            let applicant = Applicant {
                role: voters.contains(&id).then_some(Role::Voter).or(learners.contains(&id).then_some(Role::Learner)),
                is_removed,
                cluster: if metadata.is_in_other_cluster(own) {
                    ChosenCluster::Other
                } else if metadata.chosen_cluster() == own {
                    ChosenCluster::This
                } else {
                    ChosenCluster::Undecided
                },
                is_duplicate: entry.is_some_and(|entry| entry.duplicate),
                would_lose_restored_data: metadata.restore_id_if_not_joined().is_some()
                    && !own.is_some_and(|own| member_list.may_join_cluster(id, own)),
                is_outdated,
            };
            let is_faulty = !health.node_report(id).is_some_and(NodeReport::is_healthy) || health.is_cut_off(id);
            let node = rules::Node {
                liveness,
                eligible: applicant.is_eligible(),
                is_read_replica: metadata.is_read_replica,
                caught_up_for: self.caught_up.update_and_get_time_true(id, keeps_up),
                probation: self.probations.probation_period(id, now),
                faulty_for: self.faulty.update_and_get_time_true(id, is_faulty),
                zone: metadata.zone,
                priority: metadata.priority,
            };
            nodes.insert(id, node);
        }
        let configuration = cluster.configuration.borrow().clone();
        LeaderView {
            leader: cluster.me(),
            joint: membership.get_joint_config().len() > 1,
            voters,
            learners,
            nodes,
            wanted_voters: settings::VOTERS.get(&configuration) as usize,
            min_voters: settings::min_voters(&configuration) as usize,
            awaited_nodes: cluster.is_assembling().then_some(cluster.expected_nodes),
            has_replacement: health.has_pending_replacement_node(),
            replace_after: settings::REPLACE_AFTER.get(&configuration).0,
            grace_period: cluster.timeouts.voter_grace_period(),
        }
    }

    /// Applies one change. The error is a message for the log that says why the change has not succeeded yet.
    async fn apply_change(&mut self, view: &LeaderView, change: &MembershipChange) -> Result<(), String> {
        let member_list = self.cluster.member_list();
        let node = |id: &Uuid| (NodeId(*id), Node { name: member_list.display_name(*id) });
        let ids = |set: &BTreeSet<Uuid>| set.iter().map(|id| NodeId(*id)).collect::<BTreeSet<NodeId>>();
        let members = match change {
            MembershipChange::FinishJointConfig => ChangeMembers::AddVoterIds(BTreeSet::new()),
            MembershipChange::AddLearners(new) => ChangeMembers::AddNodes(new.iter().map(node).collect()),
            MembershipChange::RemoveLearners(lost) => ChangeMembers::RemoveNodes(ids(lost)),
            MembershipChange::SetVoters(voters) => {
                // A node that has just died still appears alive, and making it a voter could cost the quorum. Probe the
                // new voters first.
                let expected = view.live_nodes_among(voters);
                let up = self.health.find_responsive_nodes(&expected, Duration::MAX).await;
                if let Some(silent) = expected.difference(&up).next() {
                    return Err(format!("{} is not responding", member_list.display_name(*silent)));
                }
                ChangeMembers::ReplaceAllVoters(ids(voters))
            }
            MembershipChange::TransferLeadership(to) => return self.transfer_leadership_to(*to).await,
            MembershipChange::FinishAssembly => return self.finish_assembly().await,
        };
        match timeout(CHANGE_TIMEOUT, self.cluster.raft.change_membership(members, true)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) if error.forward_to_leader().is_some() => {
                Err("this node is no longer the leader".to_owned())
            }
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err(format!("the change was not committed within {CHANGE_TIMEOUT:?}")),
        }
    }

    async fn finish_assembly(&self) -> Result<(), String> {
        let finish = records::ASSEMBLING.set(false);
        let proposed = self.proposer.propose_as_leader(vec![finish.into()], Instant::now() + CHANGE_TIMEOUT).await;
        proposed.map(drop).map_err(|refusal| format!("{refusal:?}"))
    }

    async fn transfer_leadership_to(&mut self, to: Uuid) -> Result<(), String> {
        let result = self.transfer.transfer_leadership(Some(to), Instant::now() + CHANGE_TIMEOUT).await;
        if result.is_err() {
            // Each attempt pauses writes, so back off before trying this node again.
            self.caught_up.update_and_get_time_true(to, false);
            self.probations.record_lost_role(to, Instant::now());
        }
        result.map_err(|refusal| refusal.to_string())
    }

    fn log_change_result(&mut self, change: &MembershipChange, result: Result<(), String>) {
        let description = describe_change(change, &self.cluster.member_list());
        let term = self.cluster.term();
        let Err(why) = result else {
            let event = match change {
                MembershipChange::FinishJointConfig | MembershipChange::SetVoters(_) => "voters_changed",
                MembershipChange::AddLearners(_) | MembershipChange::RemoveLearners(_) => "learners_changed",
                MembershipChange::FinishAssembly => "cluster_assembled",
                MembershipChange::TransferLeadership(_) => "stepping_down",
            };
            log::info!(
                event, term, index = self.cluster.membership_index(),
                voters = self.cluster.format_names(self.cluster.voters()),
                learners = self.cluster.format_names(self.cluster.learners());
                "{description}"
            );
            return;
        };
        let refused = format!("membership change still pending ({description}): {why}");
        if self.last_logged_failure != refused {
            log::info!(term, error:% = why; "{refused}");
            self.last_logged_failure = refused;
        }
    }
}

fn describe_change(change: &MembershipChange, member_list: &MemberList) -> String {
    let names =
        |ids: &BTreeSet<Uuid>| ids.iter().map(|id| member_list.display_name(*id)).collect::<Vec<_>>().join(", ");
    let names_by_role = |ids: &BTreeSet<Uuid>| {
        let (replicas, learners): (BTreeSet<Uuid>, _) =
            ids.iter().copied().partition(|id| member_list.is_read_replica(*id));
        let groups = [("learners", learners), ("read replicas", replicas)];
        let groups = groups.iter().filter(|(_, ids)| !ids.is_empty());
        Vec::from_iter(groups.map(|(role, ids)| format!("{role}: {}", names(ids)))).join("; ")
    };
    match change {
        MembershipChange::FinishJointConfig => "finished an interrupted change of the voters".to_owned(),
        MembershipChange::AddLearners(new) => format!("added as {}", names_by_role(new)),
        MembershipChange::RemoveLearners(lost) => format!("removed {}", names_by_role(lost)),
        MembershipChange::SetVoters(voters) => format!("the voters are now {}", names(voters)),
        MembershipChange::FinishAssembly => "the expected nodes have joined, so the cluster accepts writes".to_owned(),
        MembershipChange::TransferLeadership(to) => {
            format!("{} takes over as the leader because of its higher priority", member_list.display_name(*to))
        }
    }
}

/// Tells removed nodes that they have left. A node is only told once it is out of the committed membership, because
/// committing its removal may need its acknowledgement.
fn notify_removed_nodes(cluster: &ClusterView, calls: &RaftRpcClient) {
    let metrics = cluster.raft.server_metrics();
    let replicates =
        |id: Uuid| metrics.borrow_watched().committed_membership_config.membership().get_node(&NodeId(id)).is_some();
    for (&id, entry) in &cluster.member_list().members {
        if entry.state == MemberState::Alive
            && id != cluster.me()
            && !replicates(id)
            && cluster.is_removed_and_has_no_ring_data(id)
        {
            let calls = calls.clone();
            tasks::spawn(async move { calls.control(id, ControlCall::RemovalNotice {}, CHANGE_TIMEOUT).await });
        }
    }
}
