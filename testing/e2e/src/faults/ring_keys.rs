//! Keys of the ring that a fault writes and checks by itself. The checkers do not see them, because they expect
//! majorities.

use std::collections::BTreeSet;
use std::time::Duration;

use muster_api::header;
use muster_api::ring::{KeyOwners, RingNode, Siblings};
use uuid::Uuid;

use crate::http::{Call, Response};
use crate::torture::World;
use crate::torture::ring_client::value;
use crate::until;

/// 120 s: on a busy machine, a thousand slots move, and then the owners compare their records.
pub(super) const SETTLES: Duration = Duration::from_secs(120);
/// The value that all owners have before the fault.
pub(super) const OLD: &str = "old";
/// The pause between two attempts. A node computes the whole placement for each overview of the ring.
const PAUSE: Duration = Duration::from_millis(100);

/// A key of a fault.
#[derive(Debug)]
pub(super) struct Key(String);

impl Key {
    /// Finds new keys whose owners fit, and stores [`OLD`] at all their owners.
    pub(super) async fn some(world: &World, count: usize, fit: impl Fn(&[usize]) -> bool) -> Result<Vec<Self>, String> {
        let mut keys = Vec::new();
        let now = world.recorder.now();
        for number in 0..100 * count {
            let key = Self(format!("fault/{now}/{number}"));
            let names = with_retries(async || key.owners(world, 0).await).await?.owners;
            let mut owners = world.all();
            owners.retain(|node| names.contains(&world.names(&[*node])));
            if fit(&owners) {
                key.write(world, 0, "all", Some(OLD), None).await?;
                keys.push(key);
            }
            if keys.len() == count {
                return Ok(keys);
            }
        }
        Err(format!("only {} of {count} keys have the wanted owners", keys.len()))
    }

    /// Writes or deletes the key through a node, until `w` owners acknowledge it.
    pub(super) async fn write(
        &self,
        world: &World,
        node: usize,
        w: &str,
        value: Option<&str>,
        context: Option<&str>,
    ) -> Result<(), String> {
        let url = self.url(world, node);
        with_retries(async || {
            let call = value.map_or_else(|| world.http.delete(&url), |value| world.http.put(&url, value));
            let call = if let Some(context) = context { call.header(header::CONTEXT, context) } else { call };
            self.send(call.query("consistency", w), &[200, 201]).await.map(drop)
        })
        .await
    }

    /// Checks that the first response of `r` owners has exactly these values. Returns its context.
    pub(super) async fn has(&self, world: &World, node: usize, r: &str, values: &[&str]) -> Result<String, String> {
        let read = || world.http.get(self.url(world, node)).query("siblings", "all").query("consistency", r);
        let response = with_retries(async || self.send(read(), &[200, 404]).await).await?;
        let siblings = if response.is_ok() { response.json::<Siblings>().siblings } else { Vec::new() };
        // A write that was sent again after a time-out may be there twice.
        let found: BTreeSet<String> = siblings.into_iter().filter_map(value).collect();
        if found != values.iter().map(ToString::to_string).collect() {
            return Err(format!("{} has {found:?} instead of {values:?} at {} (r={r})", self.0, world.names(&[node])));
        }
        Ok(response.needs(header::CONTEXT).to_owned())
    }

    /// Waits until all owners have exactly these values, and returns their context. The key is read only once the
    /// owners agree, because a read would repair them.
    pub(super) async fn settles(&self, world: &World, node: usize, values: &[&str]) -> Result<String, String> {
        with_retries(async || {
            let owners = self.owners(world, node).await?;
            if !(owners.behind.is_empty() && owners.silent.is_empty()) {
                return Err(format!("the owners do not agree: {owners:?}"));
            }
            self.has(world, node, "all", values).await
        })
        .await
    }

    /// The owners according to a node.
    pub(super) async fn owners(&self, world: &World, node: usize) -> Result<KeyOwners, String> {
        let call = world.http.get(world.cluster.nodes[node].url("/cluster/ring")).query("key", &self.0);
        Ok(self.send(call, &[200]).await?.json())
    }

    fn url(&self, world: &World, node: usize) -> String {
        world.cluster.nodes[node].url(&format!("/d/{}", self.0))
    }

    async fn send(&self, call: Call, expected: &[u16]) -> Result<Response, String> {
        match call.send().await {
            Ok(response) if expected.contains(&response.status) => Ok(response),
            Ok(response) => Err(format!("{}: {} {}", self.0, response.status, response.text())),
            Err(lost) => Err(format!("{}: {}", self.0, lost.reason)),
        }
    }
}

/// Waits until node `says` reports an expected state of a member of the ring.
pub(super) async fn member(
    world: &World,
    says: usize,
    id: Uuid,
    expected: &str,
    is: impl Fn(&RingNode) -> bool,
) -> Result<RingNode, String> {
    with_retries(async || {
        let nodes = world.ring(says).await.map(|ring| ring.nodes).unwrap_or_default();
        let found = nodes.iter().find(|node| node.id == id && is(node)).cloned();
        found.ok_or_else(|| format!("expected that {id} {expected}: {nodes:?}"))
    })
    .await
}

/// Repeats an attempt until it succeeds. Returns the last error after [`SETTLES`].
pub(super) async fn with_retries<T>(mut attempt: impl AsyncFnMut() -> Result<T, String>) -> Result<T, String> {
    let mut why = String::new();
    let done = until(SETTLES, async || {
        let done = attempt().await.map_err(|error| why = error).ok();
        if done.is_none() {
            tokio::time::sleep(PAUSE).await;
        }
        done
    });
    let done = done.await;
    done.ok_or(why)
}
