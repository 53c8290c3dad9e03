//! A follower with little memory applies far more writes than that memory holds.

use futures_util::{StreamExt, stream};
use muster_e2e::cluster::SOON;
use muster_e2e::eventually;
use serde_json::json;

use super::SmallNode;

/// 280 MB in all.
const TRANSACTIONS: usize = 700;
const PUTS: usize = 100;
const VALUE_BYTES: usize = 4_000;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs release binaries and root"]
async fn a_follower_with_128_mib_catches_up_and_replays_its_log() {
    let mut small = SmallNode::start_with(128, 3).await;
    // A snapshot would spare the follower the entries.
    for node in &mut small.cluster.nodes {
        node.kill();
        node.process.args_mut().push("--log-keep=1GiB".to_owned());
    }
    small.cluster.start_all().await;
    small.cluster.nodes[0].kill();
    let leader = small.cluster.leader_among(&[1, 2]).await;

    let (http, url) = (small.cluster.http.clone(), small.cluster.nodes[leader].url("/txn"));
    let write = async |txn| {
        let put = |put| json!({"put": {"key": format!("k/{put}/{txn}"), "text": "v".repeat(VALUE_BYTES)}});
        http.post(&url, &json!({"then": Vec::from_iter((0..PUTS).map(put))})).ok().await;
    };
    stream::iter(0..TRANSACTIONS).for_each_concurrent(4, write).await;
    let revision: u64 = small.cluster.nodes[leader].metric(&http, "muster_revision").await.unwrap();

    for title in ["catching up", "replaying the log"] {
        let follower = &mut small.cluster.nodes[0];
        if follower.is_running() {
            follower.kill();
        }
        follower.spawn();
        eventually("the follower has all keys", 10 * SOON, async || {
            assert!(follower.is_running(), "the node was killed by {title}");
            (follower.metric(&http, "muster_revision").await == Some(revision)).then_some(())
        })
        .await;
        assert!(!follower.process.has_logged("receiving a snapshot"));
        small.check_alive(title);
    }
}
