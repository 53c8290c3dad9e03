//! The membership controller: while this node leads, it carries the [rules](super::rules) out, one change at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use muster_cluster::swim::MemberState;
use openraft::async_runtime::WatchReceiver;
use openraft::{ChangeMembers, Instant as _};
use tokio::time::{Instant, timeout};
use uuid::Uuid;

use super::probation::Probations;
use super::rules::{self, Life, MembershipChange, View};
use crate::members::member_list::MemberList;
use crate::model::settings;
use crate::raft::health::{HealthMonitor, NodeReport};
use crate::raft::read_index::ReadIndex;
use crate::raft::transfer::Transfer;
use crate::raft::types::{Node, NodeId};
use crate::raft::view::ClusterView;
use crate::raft::wire::{AdminCall, Call, Calls};

/// How often the leader looks again if nothing has changed, because replicas catch up and time-outs expire in between.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a change may take. The next look shows what became of it.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Watches the members, and changes their roles while this node leads.
pub(in crate::raft) struct Controller {
    cluster: Arc<ClusterView>,
    health: Arc<HealthMonitor>,
    calls: Calls,
    transfer: Transfer,
    reads: ReadIndex,
    /// Since when each node has been absent, as this leader saw it. A new leader starts over, which only delays changes.
    absent: Streaks,
    /// Since when each replica has kept up with the log, in the same way.
    caught_up: Streaks,
    /// Since when each node has had a fault, in the same way.
    faulty: Streaks,
    probations: Probations,
    last_voters: BTreeSet<Uuid>,
    last_leader: Option<Uuid>,
    /// The last refusal that was logged. A refused change is tried again at each look.
    refused: String,
}

/// For each node, since when a condition has held.
#[derive(Default)]
struct Streaks(BTreeMap<Uuid, Instant>);

impl Streaks {
    /// Notes whether the condition holds now, and returns for how long it has held.
    fn note(&mut self, id: Uuid, holds: bool) -> Option<Duration> {
        if !holds {
            self.0.remove(&id);
            return None;
        }
        Some(self.0.entry(id).or_insert_with(Instant::now).elapsed())
    }
}

impl Controller {
    pub(in crate::raft) fn new(calls: Calls, transfer: Transfer, reads: ReadIndex) -> Self {
        Self {
            cluster: transfer.view.clone(),
            health: transfer.health.clone(),
            calls,
            transfer,
            reads,
            absent: Streaks::default(),
            caught_up: Streaks::default(),
            faulty: Streaks::default(),
            probations: Probations::default(),
            last_voters: BTreeSet::new(),
            last_leader: None,
            refused: String::new(),
        }
    }

    /// Runs until the node stops.
    pub(in crate::raft) async fn run(mut self) {
        let cluster = self.cluster.clone();
        let mut leadership = cluster.leadership();
        let mut member_list = cluster.member_list.clone();
        let mut configuration = cluster.configuration();
        loop {
            let leads = leadership.borrow().leader == Some(cluster.me());
            let goes_on = tokio::select! {
                changed = leadership.changed() => changed.is_ok(),
                changed = member_list.changed() => changed.is_ok(),
                changed = configuration.changed() => changed.is_ok(),
                () = cluster.replicas_changed() => true,
                () = tokio::time::sleep(POLL_INTERVAL), if leads => true,
            };
            if !goes_on {
                return;
            }
            self.note_losses();
            // A node that must not campaign changes nothing, even if the engine believes that it still leads.
            if leadership.borrow().leader != Some(cluster.me()) || !cluster.eligibility.borrow().may_campaign {
                self.absent = Streaks::default();
                self.caught_up = Streaks::default();
                self.faulty = Streaks::default();
                continue;
            }
            let view = self.look();
            if let Some(change) = rules::next_change(&view) {
                let result = self.make(&view, &change).await;
                self.log(&change, result);
            }
            remind_removed(&cluster, &self.calls);
        }
    }

    /// Notes the nodes that have lost their votes, or the leadership that their priority gave them.
    fn note_losses(&mut self) {
        let member_list = self.cluster.member_list();
        let priority = |id: Option<Uuid>| Some(member_list.members.get(&id?)?.metadata.priority);
        let voters = self.cluster.voters();
        let leader = self.cluster.leadership.borrow().leader.or(self.last_leader);
        let deposed = self.last_leader.filter(|_| priority(self.last_leader) > priority(leader));
        // A healthy node can lose its vote, too, for example to balance the zones.
        let is_alive = |id: &Uuid| member_list.members.get(id).is_some_and(|entry| entry.state == MemberState::Alive);
        let is_unwell = |id: &&Uuid| !is_alive(id) || self.absent.0.contains_key(id) || self.faulty.0.contains_key(id);
        let demoted = self.last_voters.difference(&voters).filter(is_unwell);
        // A node that catches up sees the changes of the past.
        if self.reads.has_caught_up() {
            for id in demoted.chain(&deposed) {
                self.probations.note_loss(*id, Instant::now());
            }
        }
        self.last_voters = voters;
        self.last_leader = leader;
    }

    fn look(&mut self) -> View {
        let cluster = &self.cluster;
        let now = Instant::now();
        let metrics = cluster.raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        let voters: BTreeSet<Uuid> = membership.voter_ids().map(Uuid::from).collect();
        let learners: BTreeSet<Uuid> = membership.non_write_voter_ids().map(Uuid::from).collect();
        let health = self.health.current();
        let last_answer = |id: Uuid| *metrics.heartbeat.as_ref()?.get(&NodeId(id))?;

        let member_list = cluster.member_list();
        let known: BTreeSet<Uuid> = member_list.members.keys().chain(&voters).chain(&learners).copied().collect();
        self.absent.0.retain(|id, _| known.contains(id));
        self.faulty.0.retain(|id, _| known.contains(id));
        let mut nodes = BTreeMap::new();
        for id in known {
            let entry = member_list.members.get(&id);
            let state = entry.map_or(MemberState::Failed, |entry| entry.state);
            let metadata = entry.map(|entry| entry.metadata.clone()).unwrap_or_default();
            let silent_for = last_answer(id).map_or(Duration::MAX, |at| at.elapsed());
            let has_stopped = state == MemberState::Left;
            let answers = silent_for < if has_stopped { cluster.lately / 2 } else { cluster.lately };
            // For a voter, only its acknowledgements count: a node whose disk hangs still answers gossip.
            let is_alive = id == cluster.me() || answers || !voters.contains(&id) && state == MemberState::Alive;
            let life = match self.absent.note(id, !is_alive) {
                None => Life::Alive,
                Some(time) if has_stopped => Life::Stopped(time),
                Some(time) => Life::Silent(time),
            };
            if !is_alive {
                self.probations.note_absence(id, now);
            }
            // A departing node only hands off its data. An older release stops once it applies the cluster version.
            let stays = !cluster.is_departing(id) && metadata.version >= cluster.version();
            let keeps_up = answers && self.health.lag_of(id).is_some_and(|lag| lag.is_caught_up()) && stays;
            // A removed node that is slow, but not dead, stays a member until other nodes have its data of the ring.
            let removed =
                if id == cluster.me() || state.is_live() { cluster.may_go(id) } else { cluster.is_removed(id) };
            // If two nodes run under one identity, neither is added as long as both run. A member is not removed for
            // that, and nothing that gossip says costs a voter its vote.
            let may_join = entry.is_none_or(|entry| !entry.duplicate && !metadata.is_outdated())
                && (metadata.pending_restore().is_none()
                    || cluster.cluster_id().is_some_and(|own| cluster.member_list().may_join(id, own)));
            let may_learn = !metadata.is_of_another(cluster.cluster_id()) && (learners.contains(&id) || may_join);
            let node = rules::Node {
                life,
                eligible: !removed && (voters.contains(&id) || may_learn),
                caught_up_for: self.caught_up.note(id, keeps_up),
                probation: self.probations.of(id, now),
                faulty_for: self.faulty.note(id, !health.report(id).is_some_and(NodeReport::is_healthy)),
                zone: metadata.zone,
                priority: metadata.priority,
            };
            nodes.insert(id, node);
        }
        let configuration = cluster.configuration.borrow().clone();
        View {
            leader: cluster.me(),
            joint: membership.get_joint_config().len() > 1,
            voters,
            learners,
            nodes,
            wanted_voters: settings::voters(&configuration),
            min_voters: settings::min_voters(&configuration),
            has_replacement: health.has_replacement(),
            replace_after: settings::replace_after(&configuration),
        }
    }

    /// The error says why the change is not done yet.
    async fn make(&mut self, view: &View, change: &MembershipChange) -> Result<(), String> {
        let member_list = self.cluster.member_list();
        let node = |id: &Uuid| (NodeId(*id), Node { name: member_list.name(*id) });
        let ids = |set: &BTreeSet<Uuid>| set.iter().map(|id| NodeId(*id)).collect::<BTreeSet<NodeId>>();
        let members = match change {
            MembershipChange::Finish => ChangeMembers::AddVoterIds(BTreeSet::new()),
            MembershipChange::AddLearners(new) => ChangeMembers::AddNodes(new.iter().map(node).collect()),
            MembershipChange::Forget(lost) => ChangeMembers::RemoveNodes(ids(lost)),
            MembershipChange::SetVoters(voters) => {
                // A node that has just died still seems alive. With its vote, the cluster could lose its majority.
                let expected = view.alive(voters);
                let up = self.health.find_up(&expected, Duration::MAX).await;
                if let Some(silent) = expected.difference(&up).next() {
                    return Err(format!("{} does not answer", member_list.name(*silent)));
                }
                ChangeMembers::ReplaceAllVoters(ids(voters))
            }
            MembershipChange::HandOver(to) => return self.hand_over(*to).await,
        };
        match timeout(CHANGE_TIMEOUT, self.cluster.raft.change_membership(members, true)).await {
            Ok(changed) => changed.map(drop).map_err(|error| error.to_string()),
            Err(_) => Err(format!("it was not committed within {CHANGE_TIMEOUT:?}")),
        }
    }

    async fn hand_over(&mut self, to: Uuid) -> Result<(), String> {
        let result = self.transfer.hand_over(Some(to), Instant::now() + CHANGE_TIMEOUT).await;
        if result.is_err() {
            // Each attempt pauses the writes.
            self.caught_up.note(to, false);
            self.probations.note_loss(to, Instant::now());
        }
        result.map_err(|refusal| refusal.to_string())
    }

    fn log(&mut self, change: &MembershipChange, result: Result<(), String>) {
        let told = describe(change, &self.cluster.member_list());
        let Err(why) = result else { return log::info!("{told}") };
        let refused = format!("not yet done: {told}: {why}");
        if self.refused != refused {
            log::info!("{refused}");
            self.refused = refused;
        }
    }
}

fn describe(change: &MembershipChange, member_list: &MemberList) -> String {
    let names = |ids: &BTreeSet<Uuid>| ids.iter().map(|id| member_list.name(*id)).collect::<Vec<_>>().join(", ");
    match change {
        MembershipChange::Finish => "finished an interrupted change of the voters".to_owned(),
        MembershipChange::AddLearners(new) => format!("added as learners: {}", names(new)),
        MembershipChange::Forget(lost) => format!("removed learners: {}", names(lost)),
        MembershipChange::SetVoters(voters) => format!("the voters are now {}", names(voters)),
        MembershipChange::HandOver(to) => format!("{} leads, as the priorities require", member_list.name(*to)),
    }
}

/// Tells removed nodes that they have left. Not while they still vote, because the change that removes them may need
/// their votes.
fn remind_removed(cluster: &ClusterView, calls: &Calls) {
    let metrics = cluster.raft.server_metrics();
    let replicates =
        |id: Uuid| metrics.borrow_watched().committed_membership_config.membership().get_node(&NodeId(id)).is_some();
    for (&id, entry) in &cluster.member_list().members {
        if entry.state == MemberState::Alive && id != cluster.me() && !replicates(id) && cluster.may_go(id) {
            let calls = calls.clone();
            tokio::spawn(async move { calls.call(id, Call::Admin(AdminCall::YouHaveLeft), CHANGE_TIMEOUT).await });
        }
    }
}
