//! A new node joins on a spare machine, receives all data and becomes a voter if the cluster needs one. After a while
//! it is removed. Evidence: it becomes a voter, or a learner if there are five voters, and later it is neither. In
//! between, slots of the ring have moved to it.

use std::time::Duration;

use uuid::Uuid;

use super::ring_keys::{SETTLES, member};
use super::{Injected, Injecting};
use crate::torture::World;
use crate::until;

/// 60 s to receive all data and become a voter on a busy machine.
pub(super) const WITHIN: Duration = Duration::from_secs(60);

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let node = world.add().ok_or("no spare machine")?;
        world.start(node).await;
        let id = world.cluster.nodes[node].id(&world.http).await;
        replicates(world, 0, id, true).await?;
        if world.ring(0).await.is_some() {
            member(world, 0, id, "owns slots", |node| node.slots > 0).await?;
        }
        tokio::time::sleep(hold).await;
        leaves(world, 0, id).await?;
        replicates(world, 0, id, false).await?;
        let on = world.names(&[node]);
        world.remove_last();
        Ok(Injected { on, evidence: format!("{id} joined and left") })
    })
}

/// The default maximum number of voters.
pub(super) const MAX_VOTERS: usize = 5;

/// Asks this node to remove another one until it succeeds.
pub(super) async fn leaves(world: &World, through: usize, id: Uuid) -> Result<(), String> {
    retire(world, through, id, "leave").await
}

/// Like [`leaves`]. The command is `leave` for a live node, and `remove` for a dead one.
pub(super) async fn retire(world: &World, through: usize, id: Uuid, command: &str) -> Result<(), String> {
    let leave = async || {
        let url = world.cluster.nodes[through].url(&format!("/cluster/members/{id}/{command}"));
        let response = world.http.post(url, &serde_json::json!({})).send().await.ok()?;
        (response.is_ok() || response.status == 404).then_some(())
    };
    until(SETTLES, leave).await.ok_or_else(|| format!("`{command}` did not succeed for {id}"))
}

/// Waits until node `says` reports that another node is a replica, or that it is not.
pub(super) async fn replicates(world: &World, says: usize, id: Uuid, wanted: bool) -> Result<(), String> {
    if wanted && world.all().len() <= MAX_VOTERS {
        return votes(world, says, id).await;
    }
    let missing_requirement = if wanted { "is no replica" } else { "is still a replica" };
    wait_for_role(world, says, id, |votes, learns| (votes || learns) == wanted)
        .await
        .ok_or_else(|| format!("{id} {missing_requirement}"))
}

/// Waits until node `says` reports that another node votes.
pub(super) async fn votes(world: &World, says: usize, id: Uuid) -> Result<(), String> {
    wait_for_role(world, says, id, |votes, _| votes).await.ok_or_else(|| format!("{id} does not vote"))
}

/// Waits until node `says` reports an expected role of another node.
async fn wait_for_role(world: &World, says: usize, id: Uuid, should: impl Fn(bool, bool) -> bool) -> Option<()> {
    let found = until(WITHIN, async || {
        let status = world.cluster.nodes[says].status(&world.http).await?;
        let votes = status.voters.iter().any(|voter| voter.id == id);
        let learns = status.learners.iter().any(|learner| learner.id == id);
        should(votes, learns).then_some(())
    });
    found.await
}
