//! The membership controller: while this node leads, it carries the [rules](super::rules) out, one change at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use muster_cluster::swim::MemberState;
use openraft::async_runtime::WatchReceiver;
use openraft::{ChangeMembers, Instant as _};
use tokio::time::{Instant, timeout};
use uuid::Uuid;

use super::rules::{self, CAUGHT_UP, Life, MembershipChange, View};
use crate::members::roster::Roster;
use crate::model::settings;
use crate::raft::types::{Node, NodeId};
use crate::raft::view::ClusterView;
use crate::raft::wire::{AdminCall, Call, Calls};

/// How often the leader looks again if nothing has changed, because replicas catch up and time-outs expire in between.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a change may take. The next look shows what became of it.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Since when each node has been dead, or caught up, as this leader saw it. A new leader starts over, which only delays
/// changes.
#[derive(Default)]
struct Memory {
    dead: BTreeMap<Uuid, Instant>,
    caught_up: BTreeMap<Uuid, Instant>,
    /// The last refusal that was logged. A refused change is tried again at each look.
    refused: String,
}

/// Runs until the node stops.
pub(in crate::raft) async fn run(cluster: Arc<ClusterView>, calls: Calls) {
    let mut leadership = cluster.leadership();
    let mut roster = cluster.roster.clone();
    let mut configuration = cluster.configuration();
    let mut memory = Memory::default();
    loop {
        let leads = leadership.borrow().leader == Some(cluster.me());
        let goes_on = tokio::select! {
            changed = leadership.changed() => changed.is_ok(),
            changed = roster.changed() => changed.is_ok(),
            changed = configuration.changed() => changed.is_ok(),
            () = tokio::time::sleep(POLL_INTERVAL), if leads => true,
        };
        if !goes_on {
            return;
        }
        // A node that must not campaign changes nothing, even if the engine believes that it still leads.
        if leadership.borrow().leader != Some(cluster.me()) || !cluster.eligibility.borrow().may_campaign {
            memory = Memory::default();
            continue;
        }
        if let Some(change) = rules::next_change(&look(&cluster, &mut memory)) {
            make(&cluster, change, &mut memory.refused).await;
        }
        remind_removed(&cluster, &calls);
    }
}

fn look(cluster: &ClusterView, memory: &mut Memory) -> View {
    let now = Instant::now();
    let metrics = cluster.raft.metrics();
    let metrics = metrics.borrow_watched();
    let membership = metrics.membership_config.membership();
    let last = metrics.last_log_index.unwrap_or(0);
    let voters: BTreeSet<Uuid> = membership.voter_ids().map(Uuid::from).collect();
    let matched = |id: &Uuid| {
        let replication = metrics.replication.as_ref()?;
        replication.get(&NodeId(*id)).copied().flatten().map(|log_id| log_id.index)
    };
    let silent_for = |id: &Uuid| {
        let heartbeat = metrics.heartbeat.as_ref().and_then(|heartbeat| heartbeat.get(&NodeId(*id)).copied().flatten());
        heartbeat.map_or(Duration::MAX, |at| at.elapsed())
    };
    // Gossip still sees a node that has just died. If that node got a vote, the cluster could lose its majority for
    // good.
    let lag = |id: &Uuid| matched(id).filter(|_| silent_for(id) < cluster.lately / 2).map(|at| last.saturating_sub(at));
    // A removed learner only hands off its data of the ring, and gets no vote.
    let lag = |id: &Uuid| lag(id).filter(|_| !cluster.is_removed(*id));
    let learners: BTreeMap<Uuid, Option<u64>> =
        membership.learner_ids().map(Uuid::from).map(|id| (id, lag(&id))).collect();
    let caught_up = learners.iter().filter(|(_, lag)| lag.is_some_and(|lag| lag <= CAUGHT_UP));
    memory.caught_up = caught_up.map(|(id, _)| (*id, memory.caught_up.get(id).copied().unwrap_or(now))).collect();

    let roster = cluster.roster();
    let configuration = cluster.configuration.borrow().clone();
    let known = roster.members.keys().chain(&voters).chain(learners.keys()).copied().collect::<BTreeSet<Uuid>>();
    let mut nodes = BTreeMap::new();
    for id in known {
        let entry = roster.members.get(&id);
        // For a voter, only its acknowledgements count. Gossip takes seconds to notice a death, and in the meantime the
        // controller could add one voter too many.
        let gossip_says = !voters.contains(&id) && entry.is_some_and(|entry| entry.state == MemberState::Alive);
        let silent_for = silent_for(&id);
        let alive = id == cluster.me() || silent_for < cluster.lately || gossip_says;
        // Only acknowledgements show a voter's death, too: a node whose disk hangs still answers gossip.
        let gone = voters.contains(&id) || entry.is_none_or(|entry| !entry.state.is_live());
        let life = if alive {
            memory.dead.remove(&id);
            Life::Alive
        } else if gone {
            Life::Dead(now.duration_since(*memory.dead.entry(id).or_insert(now)))
        } else {
            Life::Doubtful
        };
        let elsewhere = entry.is_some_and(|entry| entry.card.is_of_another(cluster.cluster_id()));
        let duplicate = entry.is_some_and(|entry| entry.duplicate);
        // A removed node that is slow, but not dead, stays a member until other nodes have its data of the ring.
        let failed = id != cluster.me() && entry.is_none_or(|entry| !entry.state.is_live());
        let removed = if failed { cluster.is_removed(id) } else { cluster.may_go(id) };
        // If two nodes run under one identity, neither is added as long as both run. A member is not removed for that,
        // and nothing that gossip says costs a voter its vote.
        let may_join = !duplicate && entry.is_none_or(|entry| !entry.card.is_outdated());
        let eligible = !removed && (voters.contains(&id) || !elsewhere && (learners.contains_key(&id) || may_join));
        let caught_up_for = memory.caught_up.get(&id).map_or(Duration::ZERO, |since| now.duration_since(*since));
        nodes.insert(id, rules::Node { life, eligible, caught_up_for, silent_for });
    }
    View {
        leader: cluster.me(),
        joint: membership.get_joint_config().len() > 1,
        voters,
        learners,
        nodes,
        wanted_voters: settings::voters(&configuration),
        replace_after: settings::replace_after(&configuration),
    }
}

async fn make(cluster: &ClusterView, change: MembershipChange, refused: &mut String) {
    let roster = cluster.roster();
    let node = |id: &Uuid| (NodeId(*id), Node { name: roster.name(*id) });
    let ids = |set: &BTreeSet<Uuid>| set.iter().map(|id| NodeId(*id)).collect::<BTreeSet<NodeId>>();
    let members = match &change {
        MembershipChange::Finish => ChangeMembers::AddVoterIds(BTreeSet::new()),
        MembershipChange::AddLearners(new) => ChangeMembers::AddNodes(new.iter().map(node).collect()),
        MembershipChange::Forget(lost) => ChangeMembers::RemoveNodes(ids(lost)),
        MembershipChange::SetVoters(voters) => ChangeMembers::ReplaceAllVoters(ids(voters)),
    };
    let told = describe(&change, &roster);
    match timeout(CHANGE_TIMEOUT, cluster.raft.change_membership(members, true)).await {
        Ok(Ok(_)) => log::info!("{told}"),
        Ok(Err(error)) => {
            let why = format!("not yet done: {told}: {error}");
            if *refused != why {
                log::info!("{why}");
                *refused = why;
            }
        }
        Err(_) => log::warn!("not committed within {CHANGE_TIMEOUT:?}: {told}"),
    }
}

fn describe(change: &MembershipChange, roster: &Roster) -> String {
    let names = |ids: &BTreeSet<Uuid>| ids.iter().map(|id| roster.name(*id)).collect::<Vec<_>>().join(", ");
    match change {
        MembershipChange::Finish => "finished an interrupted change of the voters".to_owned(),
        MembershipChange::AddLearners(new) => format!("added as learners: {}", names(new)),
        MembershipChange::Forget(lost) => format!("removed learners: {}", names(lost)),
        MembershipChange::SetVoters(voters) => format!("the voters are now {}", names(voters)),
    }
}

/// Tells removed nodes that they have left. Not while they still vote, because the change that removes them may need
/// their votes.
fn remind_removed(cluster: &ClusterView, calls: &Calls) {
    let metrics = cluster.raft.server_metrics();
    let replicates =
        |id: Uuid| metrics.borrow_watched().committed_membership_config.membership().get_node(&NodeId(id)).is_some();
    for (&id, entry) in &cluster.roster().members {
        if entry.state == MemberState::Alive && id != cluster.me() && !replicates(id) && cluster.may_go(id) {
            let calls = calls.clone();
            tokio::spawn(async move { calls.call(id, Call::Admin(AdminCall::YouHaveLeft), CHANGE_TIMEOUT).await });
        }
    }
}
