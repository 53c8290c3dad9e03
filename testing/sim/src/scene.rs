//! Helpers for tests that are written as scenes: calls to nodes, and waits in virtual time.

use std::sync::{Arc, Mutex, PoisonError};

use muster_sim_runtime::Millis;
use muster_store::model::Author;
use muster_test_support::history::operation::{Call, Condition, Seen};

use crate::cluster::Cluster;

/// The limit for every wait.
pub const LIMIT: Millis = 20_000;

/// The pending response to a call.
#[derive(Debug, Clone)]
pub struct Response<T = Seen>(Arc<Mutex<Option<T>>>);

impl<T> Default for Response<T> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<T: Clone> Response<T> {
    /// The response, if it has arrived.
    pub fn seen(&self) -> Option<T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Waits for the response.
    pub fn wait(&self, cluster: &mut Cluster) -> T {
        until(cluster, "an answer", |_| self.seen())
    }

    /// Waits without a limit, unless a node stops by itself.
    pub(crate) fn try_wait(&self, cluster: &mut Cluster) -> Result<T, String> {
        loop {
            if let Some(seen) = self.seen() {
                return Ok(seen);
            }
            cluster.step()?;
        }
    }
}

/// Starts a task on the clients' machine.
pub fn spawn<T: Send + 'static>(cluster: &Cluster, task: impl Future<Output = T> + Send + 'static) -> Response<T> {
    spawn_on(cluster, cluster.clients(), task)
}

/// Starts a task on a machine.
pub fn spawn_on<T: Send + 'static>(
    cluster: &Cluster,
    machine: usize,
    task: impl Future<Output = T> + Send + 'static,
) -> Response<T> {
    let response = Response::default();
    let result = response.0.clone();
    cluster.sim.spawn(machine, async move {
        let seen = task.await;
        *result.lock().unwrap_or_else(PoisonError::into_inner) = Some(seen);
    });
    response
}

/// Calls a node without waiting for the response.
pub fn ask(cluster: &Cluster, node: usize, call: Call) -> Response {
    let nodes = cluster.requests.clone();
    spawn(cluster, async move { nodes.ask(node, call).await })
}

/// A put of `key`.
pub fn put(value: &str) -> Call {
    Call::Put { key: "key".to_owned(), value: value.to_owned(), condition: Condition::Always, again: None }
}

/// Lets this number of milliseconds pass.
pub fn run_for(cluster: &mut Cluster, time: Millis) {
    (0..time).for_each(|_| cluster.step().expect("no node stops"));
}

/// Waits until `ready` returns a value.
///
/// # Panics
/// After the limit.
pub fn until<T>(cluster: &mut Cluster, what: &str, ready: impl Fn(&Cluster) -> Option<T>) -> T {
    for _ in 0..LIMIT {
        if let Some(ready) = ready(cluster) {
            return ready;
        }
        cluster.step().expect("no node stops");
    }
    panic!("{what}: not within {LIMIT} ms");
}

/// Starts a cluster and waits until all nodes are voters.
pub fn start_cluster(seed: u64, count: usize) -> Cluster {
    let mut cluster = Cluster::new(seed, count);
    (0..count).for_each(|node| cluster.start(node));
    until(&mut cluster, "a complete cluster", |cluster| cluster.is_complete().ok());
    cluster
}

/// Changes a setting of the cluster.
///
/// # Errors
/// If the first node does not accept the setting.
pub fn set_setting(cluster: &mut Cluster, name: &'static str, value: &'static str) -> Result<(), String> {
    let keyspace = cluster.inspect_parts(0, |parts| parts.keyspace.clone()).ok_or("n0 is not running")?;
    let set = async move {
        let timeout = std::time::Duration::from_secs(10);
        keyspace.set_cluster_setting(name, value, &Author::Node, timeout).await
    };
    spawn_on(cluster, 0, set).try_wait(cluster)?.map_err(|error| error.to_string())
}
