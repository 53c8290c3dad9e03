//! `Defragment`, and the two sizes in `Status`.

use muster_e2e::cluster::SOON;
use muster_e2e::{Cluster, eventually};
use rand::RngExt;
use serde_json::{Value, json};

use crate::disks::healing::run;

/// Returns `dbSize` and `dbSizeInUse`.
async fn sizes(cluster: &Cluster) -> [u64; 2] {
    let status: Value = cluster.http.post(cluster.nodes[0].url("/v3/maintenance/status"), &json!({})).ok().await.json();
    ["dbSize", "dbSizeInUse"].map(|name| status[name].as_str().unwrap().parse().unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_defragmentation_frees_garbage_that_is_too_small_for_the_node_to_care() {
    let cluster = Cluster::start(1).await;
    let defragment =
        async || cluster.http.post(cluster.nodes[0].url("/v3/maintenance/defragment"), &json!({})).ok().await;
    let mut dice: rand::rngs::StdRng = rand::SeedableRng::seed_from_u64(0);
    for key in 0..200 {
        let value = Vec::from_iter((0..1_900).map(|_| dice.random::<u8>()));
        cluster.http.put(cluster.nodes[0].url(&format!("/kv/jobs/{key}")), value).ok().await;
    }
    defragment().await;
    let [size, in_use] = sizes(&cluster).await;
    assert!(size > 380_000 && in_use > size - 20_000, "{in_use} of {size}");

    run(&cluster, "delete --prefix jobs/").await.exits(0);
    let [before, in_use] = sizes(&cluster).await;
    assert!(in_use < before - 350_000, "{in_use} of {before}");
    defragment().await;
    let is_freed = |[size, in_use]: [u64; 2]| size < before - 350_000 && in_use > size - 20_000;
    eventually("less garbage", SOON, async || is_freed(sizes(&cluster).await).then_some(())).await;
}
