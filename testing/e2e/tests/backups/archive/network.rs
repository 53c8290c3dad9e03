//! Slow links, outages and certificates between Muster and real S3 servers.

use std::time::{Duration, Instant};

use muster_e2e::Plan;
use muster_e2e::figures::figure;
use muster_e2e::s3::S3Server;
use muster_e2e::throttle::Throttle;
use rand::RngExt;
use tokio::time::sleep;

use super::Archived;

/// 2 Mbit/s, in bytes per second.
const SLOW: u64 = 250_000;
/// Together, these values are larger than a chunk, and take over 30 s at [`SLOW`].
const VALUES: u64 = 20;
const VALUE_BYTES: u64 = 500_000;

async fn write_random_values(it: &Archived, prefix: &str) {
    for number in 0..VALUES {
        let mut value = vec![0_u8; VALUE_BYTES as usize];
        rand::rng().fill(&mut value[..]);
        it.cluster.http.put(it.cluster.nodes[0].url(&format!("/kv/{prefix}/{number}")), value).ok().await;
    }
}

async fn survives_a_slow_link_and_an_outage(mut server: S3Server) {
    let link = Throttle::before(&mut server.address).await;
    let mut it = Archived::new(Plan::new(1).without_registry(), Some(&server));
    it.set("MUSTER_ARCHIVE", "");
    it.cluster.start_all().await;
    write_random_values(&it, "snapshot").await;
    it.cluster.nodes[0].stop().await;
    it.set("MUSTER_ARCHIVE", &it.url.clone());

    link.set_rate(Some(SLOW));
    let began = Instant::now();
    it.cluster.start_all().await;
    it.wait_for_log("archived a snapshot").await;
    figure("first snapshot of 10 MB at 2 Mbit/s, with the read-back", &format!("{:.0?}", began.elapsed()));
    assert!(!it.has_logged("failed to"), "{}", it.cluster.nodes[0].process.run_log());

    link.set_rate(None);
    write_random_values(&it, "log").await;
    it.wait_until_archived().await;
    link.swallow_next_request();
    let last = it.put("last", "1").await;
    let began = Instant::now();
    it.wait_until_archived().await;
    figure("lag after an upload that hangs", &format!("{:.1?}", began.elapsed()));
    assert!(began.elapsed() < Duration::from_secs(10));
    it.lose_all_disks();

    link.set_rate(Some(SLOW));
    let (began, before) = (Instant::now(), link.downloaded_bytes());
    let outage = async {
        sleep(Duration::from_secs(25)).await;
        link.set_down(true);
        sleep(Duration::from_secs(60)).await;
        link.set_down(false);
    };
    let restored = tokio::join!(it.restore(""), outage).0.exits(0);
    let downloaded = link.downloaded_bytes() - before;
    figure("restore of 20 MB at 2 Mbit/s, with an outage of 60 s", &format!("{:.0?}, {downloaded} B", began.elapsed()));
    assert!(restored.out.contains(&format!("revision {last};")) && restored.err.contains("retrying"));
    assert!(downloaded < 2 * VALUES * VALUE_BYTES * 11 / 10, "it has started over");

    link.set_down(true);
    for command in ["verify URL", "archive status", "archive log"] {
        assert!(it.offline(&format!("{command} --timeout 2s")).await.exits(1).err.contains("gave up after 2s"));
    }
    link.set_down(false);
    it.set("AWS_SECRET_ACCESS_KEY", "wrong");
    assert!(!it.offline("verify URL").await.exits(1).err.contains("retrying"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MinIO, and takes five minutes"]
async fn minio_works_through_a_slow_link_and_an_outage() {
    survives_a_slow_link_and_an_outage(S3Server::minio_with_tls().await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Garage, and takes five minutes"]
async fn garage_works_through_a_slow_link_and_an_outage() {
    survives_a_slow_link_and_an_outage(S3Server::garage().await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MinIO"]
async fn an_unknown_ca_is_reported_with_its_cure() {
    let server = S3Server::minio_with_tls().await;
    let mut it = Archived::start(Plan::new(1), Some(&server)).await;
    it.set("AWS_CA_BUNDLE", "");
    let error = it.offline("verify URL").await.exits(1).err;
    assert!(error.contains("set AWS_CA_BUNDLE") && error.lines().count() == 1, "{error}");
    it.set("AWS_CA_BUNDLE", "/not/there");
    assert!(it.offline("verify URL").await.exits(1).err.contains("cannot use AWS_CA_BUNDLE /not/there"));
}
