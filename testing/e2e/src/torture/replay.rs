//! Checks that every node remembers recent idempotency keys. Acknowledged writes are sent again through every node,
//! while each voter leads in turn. Nodes do not show the remembered keys, only their effect on the responses. The
//! retries are recorded, and the checker `once` compares them with the first responses.

use std::collections::BTreeSet;
use std::time::Duration;

use muster_api::cluster::Replica;
use muster_test_support::history::operation::{Call, Micros};
use muster_test_support::history::script::Executor;
use uuid::Uuid;

use super::world::World;
use crate::cluster::SOON;
use crate::until;

/// 8 writes for each pair of nodes, spread over the remembered period.
const WRITES: usize = 8;
/// Two minutes less than the nodes' memory, because the replay itself takes time.
const REMEMBERED: Duration = Duration::from_secs(8 * 60);

/// Sends the writes again. Returns the number of requests.
///
/// # Errors
/// When the leadership cannot be transferred to a voter, or a write is not answered.
pub(super) async fn replay(world: &mut World) -> Result<usize, String> {
    let calls = remembered(world);
    let mut sent = 0;
    for leader in voters(world).await? {
        world.transfer_leadership(leader).await?;
        for node in world.cluster.running() {
            let worker = world.prober(node);
            for call in &calls {
                let answered = until(SOON, async || worker.perform(call, 0).await.is_definite().then_some(()));
                let asked = || format!("the retry of {call:?} through {}", world.names(&[node]));
                answered
                    .await
                    .ok_or_else(|| format!("{} was not answered while {} leads", asked(), world.names(&[leader])))?;
                sent += 1;
            }
        }
    }
    Ok(sent)
}

/// Some of the remembered writes, each with its first acknowledged request. Writes of the client library are excluded:
/// they have another content type, so a plain retry would be a different request.
fn remembered(world: &World) -> Vec<Call> {
    let since = world.recorder.now().saturating_sub(REMEMBERED.as_micros() as Micros);
    let record = world.recorder.so_far();
    let mut keys = BTreeSet::new();
    let candidates = record.operations.iter().filter(|done| done.ended > since && done.node.is_some());
    let acked = candidates.filter(|done| done.seen.is_acked() && done.call.again().is_some_and(|key| keys.insert(key)));
    let calls: Vec<Call> = acked.map(|done| done.call.clone()).collect();
    let every = calls.len().div_ceil(WRITES).max(1);
    calls.into_iter().step_by(every).collect()
}

/// The voters that run.
async fn voters(world: &mut World) -> Result<Vec<usize>, String> {
    let leader = world.leader().await?;
    let status = world.cluster.nodes[leader].status(&world.http).await.ok_or("the leader does not answer")?;
    let voters: Vec<Uuid> = status.voters.into_iter().map(|Replica { id, .. }| id).collect();
    let mut nodes = Vec::new();
    for node in world.cluster.running() {
        if voters.contains(&world.cluster.nodes[node].id(&world.http).await) {
            nodes.push(node);
        }
    }
    Ok(nodes)
}
