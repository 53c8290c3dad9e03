//! What the archive and the scrub cost three nodes under the load of `muster bench`, and the soak test.

pub(crate) mod archive;
pub(crate) mod scrub;
pub(crate) mod soak;

use muster_e2e::Cluster;
use muster_e2e::cli::{CommandOutput, muster};
use serde_json::Value;

use crate::options::Options;

async fn run(cluster: &Cluster, command: &str) -> CommandOutput {
    muster(&Vec::from_iter(["-e", &cluster.endpoint(0)].into_iter().chain(command.split(' ')))).await.exits(0)
}

/// Writes small values as fast as the connections can, and returns the results of the client library's writes.
async fn measure_writes(cluster: &Cluster, connections: usize, options: &Options) -> Value {
    let command = format!("bench -o json --connections {connections} --duration {}ms", options.duration(4).as_millis());
    let mut results = run(cluster, &command).await.json();
    assert_eq!(results["errors"], serde_json::json!({}));
    results["write"].take()
}

/// Stores incompressible values of 100 KB.
async fn fill(cluster: &Cluster, keys: u64) {
    let client = cluster.client();
    // The same value fits all keys, because it is longer than the window of LZ4.
    let value = bytes::Bytes::from_iter(std::iter::repeat_with(rand::random).take(100_000));
    for batch in Vec::from_iter(0..keys).chunks(16) {
        let puts = batch.iter().map(async |key| client.put(format!("data/{key}"), value.clone()).await.unwrap());
        futures_util::future::join_all(puts).await;
    }
}
