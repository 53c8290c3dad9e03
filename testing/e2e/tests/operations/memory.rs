//! Measures the memory of an idle node.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::time::Duration;

use muster_e2e::figures::figure;
use muster_e2e::{Cluster, binaries, until};

/// Limit for a node with 10,000 keys of 256 bytes that is idle after a load. It leaves out the pages of the program,
/// whose size depends on how it was compiled. A node has up to 24 MiB right after the load, and 20 to 23 MiB at rest.
const IDLE_LIMIT: u64 = 23 << 20;
const KEYS: usize = 10_000;
const WRITERS: usize = 32;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs release binaries"]
async fn ten_thousand_keys_at_rest() {
    assert!(binaries::are_release(), "this test needs release binaries in MUSTER_BIN_DIR");
    let mut cluster = Cluster::start(3).await;
    let endpoints = cluster.endpoints();
    let writer = |writer: usize| {
        let http = cluster.http.clone();
        let endpoints = endpoints.clone();
        async move {
            for n in (writer..KEYS).step_by(WRITERS) {
                let url = format!("{}/kv/key/{n:06}", endpoints[n % endpoints.len()]);
                http.put(url, vec![b'v'; 256]).ok().await;
            }
        }
    };
    let writers: Vec<_> = (0..WRITERS).map(|n| tokio::spawn(writer(n))).collect();
    for writer in writers {
        writer.await.unwrap();
    }
    cluster.settled().await;
    let measure_memory =
        |cluster: &Cluster| cluster.nodes.iter().map(|node| node.process.anonymous_bytes().unwrap()).max().unwrap();
    let loaded = measure_memory(&cluster);
    // The allocator returns freed memory to the system gradually, over a minute or more.
    let rested = until(Duration::from_secs(120), async || (measure_memory(&cluster) < IDLE_LIMIT).then_some(())).await;
    let rest = measure_memory(&cluster);
    let mib = |bytes: u64| format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20));
    figure(
        "anonymous memory of a node, 10,000 keys of 256 bytes",
        &format!("{} after the load, {} at rest", mib(loaded), mib(rest)),
    );
    assert!(rested.is_some(), "{} at rest", mib(rest));
}
