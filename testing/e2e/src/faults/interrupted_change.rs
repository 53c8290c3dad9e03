//! The leader is killed or disconnected while the voters are being changed. A new node joins and leaves again. If all
//! votes are taken, a new node instead replaces one with a lost disk. Evidence: just before the fault, the leader
//! reported an unfinished change: the new node was still a learner, or the leaving node was still a replica. Or a later
//! leader found a joint configuration and completed the change.

use std::time::{Duration, Instant};

use muster_api::cluster::Role;
use rand::RngExt;
use uuid::Uuid;

use super::growth::{MAX_VOTERS, WITHIN, replicates};
use super::{Injected, Injecting};
use crate::cluster::SOON;
use crate::torture::World;
use crate::until;

/// 6 attempts, because a change may be complete before the fault begins.
const TRIES: usize = 6;
/// 2.2 s: a single learner waits up to 2 s for another one before its promotion. This range includes the promotion.
const PROMOTED: Duration = Duration::from_millis(2_200);
/// 100 ms: without a fault, the removal of a node is complete by then.
const GONE: Duration = Duration::from_millis(100);
/// 3 s: many times longer than an election and the check by the new leader.
const FINISHES: Duration = Duration::from_secs(3);
/// Logged by a leader that has found a joint configuration.
const FINISHED: &str = "finished an interrupted change of the voters";

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let joint = finished(world);
        let mut met = Vec::new();
        for _ in 0..TRIES {
            let told = if world.all().len() < MAX_VOTERS {
                join_and_leave(world, hold).await?
            } else {
                replace_voter(world, hold).await?
            };
            met.extend(told);
            if !met.is_empty() {
                break;
            }
        }
        let joint = finished(world).saturating_sub(joint);
        let evidence = format!("{}; {joint} joint configurations completed later", met.join(", "));
        (!met.is_empty())
            .then_some(Injected { on: "the leader".to_owned(), evidence })
            .ok_or_else(|| "no change was in progress".to_owned())
    })
}

/// How often a leader has completed a change that another leader had begun.
fn finished(world: &World) -> usize {
    world.cluster.nodes.iter().map(|node| node.process.whole_log().matches(FINISHED).count()).sum()
}

async fn join_and_leave(world: &mut World, hold: Duration) -> Result<Vec<String>, String> {
    let node = world.add().ok_or("no spare machine")?;
    world.start(node).await;
    let id = world.cluster.nodes[node].id(&world.http).await;
    let mut met = Vec::new();
    until(SOON, async || seen(world, id).await?).await.ok_or("the new node is no replica")?;
    met.extend(interrupt(world, hold, PROMOTED, id, MemberRole::Learner).await?);
    replicates(world, 0, id, true).await?;
    let leaving = tokio::spawn(leave(world, id));
    met.extend(interrupt(world, hold, GONE, id, MemberRole::Voter).await?);
    // The request may have been lost with the leader. A change that has begun continues; otherwise the loop below
    // repeats the request.
    let _ = leaving.await;
    let gone = until(WITHIN, async || {
        let role = seen(world, id).await?;
        if role.is_some() {
            leave(world, id).await;
        }
        role.is_none().then_some(())
    });
    gone.await.ok_or("the node could not leave")?;
    replicates(world, 0, id, false).await?;
    world.remove_last();
    Ok(met)
}

async fn replace_voter(world: &mut World, hold: Duration) -> Result<Vec<String>, String> {
    // An earlier attempt has wiped a disk, too. The ring needs its third copies back before the next one.
    world.wait_until_healthy(2 * WITHIN).await?;
    let victim = world.follower().await?;
    world.cluster.nodes[victim].kill();
    world.wipe(victim);
    world.start(victim).await;
    let id = world.cluster.nodes[victim].id(&world.http).await;
    until(SOON, async || seen(world, id).await?).await.ok_or("the new node is no replica")?;
    // The previous node is replaced after it has been dead for three seconds.
    let met = interrupt(world, hold, PROMOTED + Duration::from_secs(1), id, MemberRole::Learner).await?;
    replicates(world, 0, id, true).await?;
    Ok(met.into_iter().collect())
}

/// Asks once to remove a node.
fn leave(world: &World, id: Uuid) -> impl Future<Output = bool> + use<> {
    let call =
        world.http.post(world.cluster.nodes[0].url(&format!("/cluster/members/{id}/leave")), &serde_json::json!({}));
    async move { call.send().await.is_ok_and(|response| response.is_ok()) }
}

/// Role of a node according to the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MemberRole {
    Learner,
    Voter,
}

/// Role of a node according to the current leader. The outer `None` means that no leader answers.
async fn seen(world: &World, id: Uuid) -> Option<Option<MemberRole>> {
    for node in world.all() {
        if let Some(role) = seen_by(world, node, id).await {
            return Some(role);
        }
    }
    None
}

async fn seen_by(world: &World, leader: usize, id: Uuid) -> Option<Option<MemberRole>> {
    let status = world.cluster.nodes[leader].status(&world.http).await?;
    if status.role != Some(Role::Leader) {
        return None;
    }
    let among = |replicas: &[muster_api::cluster::Replica]| replicas.iter().any(|replica| replica.id == id);
    let votes = among(&status.voters).then_some(MemberRole::Voter);
    Some(votes.or_else(|| among(&status.learners).then_some(MemberRole::Learner)))
}

/// Interrupts the leader at a random time within `within`, or as soon as a learner becomes a voter. Describes the
/// interrupted change; `None` if it was already complete.
async fn interrupt(
    world: &mut World,
    hold: Duration,
    within: Duration,
    id: Uuid,
    still: MemberRole,
) -> Result<Option<String>, String> {
    let leader = world.leader().await?;
    let joint = finished(world);
    let when_listed = still == MemberRole::Learner && world.rng.random_bool(0.7);
    let role = if when_listed {
        // In a joint configuration, the leader reports the voters of both halves. So a learner appears as a voter in
        // the middle of the change.
        let deadline = Instant::now() + within + SOON;
        while seen_by(world, leader, id).await == Some(Some(MemberRole::Learner)) && Instant::now() < deadline {}
        None
    } else {
        let wait = within.mul_f64(world.rng.random_range(0.0..1.0));
        tokio::time::sleep(wait).await;
        seen_by(world, leader, id).await
    };
    let how = if world.rng.random_bool(0.5) {
        world.cluster.nodes[leader].kill();
        tokio::time::sleep(hold).await;
        world.start(leader).await;
        "killed"
    } else {
        world.net.cut(leader);
        tokio::time::sleep(hold).await;
        world.net.heal(leader);
        "cut off"
    };
    // The change may have been complete when the node appeared as a voter. Then no later leader has to complete it.
    let met = match when_listed {
        true => until(FINISHES, async || (finished(world) > joint).then_some(())).await.is_some(),
        false => role == Some(Some(still)),
    };
    let doing = match still {
        MemberRole::Learner if when_listed => "a node was being promoted",
        MemberRole::Learner => "a node was waiting for its promotion",
        MemberRole::Voter => "a node was leaving",
    };
    Ok(met.then(|| format!("{} {how} while {doing}", world.names(&[leader]))))
}
