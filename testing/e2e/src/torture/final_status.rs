//! The final status of the nodes besides keys and values: creation revisions and types of keys, the configuration and
//! the members. Idempotency keys are not visible; see [`super::replay`].

use muster_api::cluster::{Config, Replica, Status};
use muster_api::kv::Page;
use muster_test_support::history::record::FinalStatus;
use uuid::Uuid;

use super::world::{OWN, World};
use crate::cluster::SOON;
use crate::until;

/// Read the types of 200 keys, which are the same on all nodes. Listings do not contain types.
const TYPES: usize = 200;

/// Status of every running node. Waits until all nodes agree and are ready; after a timeout, returns their last status.
///
/// # Errors
/// When a node does not answer.
pub(super) async fn final_statuses(world: &mut World) -> Result<Vec<FinalStatus>, String> {
    let running = world.cluster.running();
    let mut final_statuses = Vec::new();
    // The last fault may have caused changes that have not reached every node yet.
    let _ = until(SOON, async || {
        final_statuses.clear();
        for &node in &running {
            final_statuses.push(of_cluster(world, node).await?);
        }
        let same =
            final_statuses.windows(2).all(|pair| FinalStatus { node: pair[1].node, ..pair[0].clone() } == pair[1]);
        (same && final_statuses.iter().all(|final_status| final_status.unready.is_none())).then_some(())
    })
    .await;
    if final_statuses.len() < running.len() {
        return Err(format!("{} does not report its status", world.names(&running[final_statuses.len()..])));
    }
    for final_status in &mut final_statuses {
        of_keys(world, final_status).await?;
    }
    Ok(final_statuses)
}

async fn of_cluster(world: &World, node: usize) -> Option<FinalStatus> {
    let status = world.cluster.nodes[node].status(&world.http).await?;
    let failures_tolerated = status.voter_failures_tolerated as usize;
    let Status { cluster_id, term, leader, voters, learners, applied_index, .. } = status;
    let config = world.http.get(world.cluster.nodes[node].url("/cluster/config")).send().await.ok()?;
    let Config { voters: seats, replace_after, .. } = config.parsed()?;
    let ready = world.http.get(world.cluster.nodes[node].url("/readyz")).send().await.ok()?;
    let unready = if !ready.is_ok() {
        Some(ready.text())
    } else if failures_tolerated < voters.len().saturating_sub(1) / 2 {
        Some(format!("only {failures_tolerated} more failures tolerated with {} voters", voters.len()))
    } else {
        None
    };
    let ids = |replicas: Vec<Replica>| {
        let mut ids: Vec<Uuid> = replicas.into_iter().map(|replica| replica.id).collect();
        ids.sort_unstable();
        ids
    };
    let voters = ids(voters);
    let learners = ids(learners);
    let (created, types) = Default::default();
    let config = format!("{seats} voters, replaced after {replace_after}");
    Some(FinalStatus {
        node,
        cluster_id,
        term,
        leader,
        voters,
        learners,
        config,
        applied_index,
        created,
        types,
        unready,
    })
}

async fn of_keys(world: &World, final_status: &mut FinalStatus) -> Result<(), String> {
    let node = &world.cluster.nodes[final_status.node];
    let mut after: Option<String> = None;
    loop {
        let mut call = world.http.get(node.url("/kv")).query("limit", 1000).query("keys_only", true);
        if let Some(after) = &after {
            call = call.query("start_after", after);
        }
        let response = call.send().await.map_err(|lost| lost.reason)?;
        let page: Page = response.parsed().ok_or_else(|| response.text())?;
        let checked = page.items.into_iter().filter(|item| !item.key.to_string().starts_with(OWN));
        final_status.created.extend(checked.map(|item| (item.key.to_string(), item.create_revision)));
        after = page.next.map(|key| key.to_string());
        if after.is_none() {
            break;
        }
    }
    let every = final_status.created.len().div_ceil(TYPES).max(1);
    for (key, _) in final_status.created.iter().step_by(every) {
        let response = world.http.head(node.url(&format!("/kv/{key}"))).send().await.map_err(|lost| lost.reason)?;
        final_status.types.push((key.clone(), response.header("content-type").unwrap_or_default().to_owned()));
    }
    Ok(())
}
