//! Clones, drills and forged timelines in the archive of a live cluster.

use std::path::Path;

use muster_e2e::s3::S3Server;
use muster_e2e::{Plan, directory};

use super::Archived;

/// Runs a copy of the node's disk for a moment. `writes_first` decides whether it can continue the node's timeline.
async fn run_clone(it: &Archived, writes_first: bool) -> Archived {
    let mut clone = it.lay_copy();
    it.cluster.nodes[0].process.pause();
    directory::copy(it.cluster.nodes[0].dir(), clone.cluster.nodes[0].dir()).unwrap();
    it.cluster.nodes[0].process.resume();
    if writes_first {
        it.put("between", "1").await;
        it.wait_until_archived().await;
    }
    clone.cluster.start_all().await;
    clone.put("test-data", "1").await;
    clone.wait_until_archived().await;
    clone.cluster.nodes[0].stop().await;
    clone
}

/// Returns the keys that each timeline has written, by its name.
async fn logs_by_timeline(it: &Archived) -> Vec<(String, String)> {
    let mut logs = Vec::new();
    for line in it.offline("archive status -o json").await.out.lines() {
        let name = serde_json::from_str::<serde_json::Value>(line).unwrap()["branch"].as_str().unwrap().to_owned();
        it.verified_revision(&format!("--timeline {name}")).await;
        logs.push((name.clone(), it.offline(&format!("archive log --timeline {name}")).await.exits(0).out));
    }
    logs
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_does_not_guess_between_a_cluster_and_its_clone() {
    for writes_first in [false, true] {
        let mut it = Archived::start(Plan::new(1), None).await;
        let common = it.put("common", "1").await;
        it.wait_until_archived().await;
        run_clone(&it, writes_first).await;
        let last = it.put("later", "1").await;
        it.wait_until_archived().await;
        // The cluster dies before it can notice the clone.
        it.lose_all_disks();

        let error = it.restore("").await.exits(1).err;
        assert!(error.contains("it has forked") && error.matches("written").count() > 2, "{error}");
        let logs = logs_by_timeline(&it).await;
        let [(own, own_log), (other, other_log)] = &logs[..] else { panic!("{logs:?}") };
        assert!(own_log.contains("later") && !own_log.contains("test-data") && !other_log.contains("later"));

        assert!(it.offline(&format!("archive drop --timeline {own} --yes")).await.exits(1).err.contains("still be"));
        let drop = format!("archive drop --timeline {other}");
        assert!(it.offline(&drop).await.exits(1).out.contains("would delete"));
        it.offline("verify URL").await.exits(1);
        it.offline(&format!("{drop} --yes")).await.exits(0);
        assert_eq!(it.verified_revision("").await, last);
        assert_eq!(it.verified_revision(&format!("--to {common}")).await, common);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn an_idle_cluster_notices_its_clone_when_it_stops() {
    for writes_first in [false, true] {
        let mut it = Archived::start(Plan::new(1), None).await;
        run_clone(&it, writes_first).await;
        it.cluster.nodes[0].stop().await;
        assert!(it.offline("verify URL").await.exits(1).err.contains("it has forked"));
    }
}

async fn a_cluster_notices_its_clone(server: Option<&S3Server>, writes_first: bool) {
    let mut it = Archived::start(Plan::new(1), server).await;
    run_clone(&it, writes_first).await;
    it.wait_for_status("a fork", |it| it.error.as_ref().is_some_and(|error| error.contains("archive drop"))).await;
    assert_eq!(
        it.cluster.nodes[0].metric(&it.cluster.http, r#"muster_conditions{code="archive_failing"}"#).await,
        Some(1)
    );
    let report = it.run("doctor").await.exits(1).out;
    assert!(!report.contains("has all writes"), "{report}");

    let advice = report.split('`').find(|part| part.starts_with("muster archive drop")).unwrap();
    it.offline(&format!("{} --yes", advice.trim_start_matches("muster"))).await.exits(0);
    it.wait_for_status("no error", |status| status.error.is_none() && status.lag_ms == Some(0)).await;
    let last = it.put("later", "1").await;
    it.cluster.nodes[0].stop().await;
    assert_eq!(it.verified_revision("").await, last);
    assert!(!it.offline("archive log").await.exits(0).out.contains("test-data"));
    assert_eq!(it.cluster.nodes[0].process.whole_log().matches("archived a snapshot").count(), 2);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MinIO, and waits for four heartbeats"]
async fn a_cluster_notices_its_clone_in_minio() {
    for writes_first in [false, true] {
        a_cluster_notices_its_clone(Some(&S3Server::minio_with_tls().await), writes_first).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Garage, and waits for four heartbeats"]
async fn a_cluster_notices_its_clone_in_garage() {
    for writes_first in [false, true] {
        a_cluster_notices_its_clone(Some(&S3Server::garage().await), writes_first).await;
    }
}

async fn a_drill_is_harmless(server: &S3Server) {
    let mut it = Archived::start(Plan::new(1), Some(server)).await;
    let mut drill = it.lay_copy();
    drill.restore("").await.exits(0);
    drill.cluster.start_all().await;
    drill.wait_for_log("it first waits").await;
    let last = it.put("production", "1").await;
    drill.wait_for_log("has written there since").await;
    drill.put("test-data", "1").await;
    assert!(drill.run("archive snapshot").await.exits(1).err.contains("does not archive"));

    // Production stops permanently, and the drill remembers it through a restart.
    it.cluster.nodes[0].stop().await;
    drill.cluster.nodes[0].stop().await;
    drill.cluster.start_all().await;
    drill.wait_for_log("has written there since").await;
    assert!(drill.run("doctor").await.exits(1).out.contains("archive resume"));
    assert_eq!(it.verified_revision("").await, last);
    assert!(it.offline("archive drop --timeline 1 --yes").await.exits(1).err.contains("no other timeline"));

    drill.run("archive resume").await.exits(0);
    let last = drill.put("promoted", "1").await;
    drill.wait_until_archived().await;
    assert_eq!(it.verified_revision("").await, last);

    // If production comes back after all, it leaves the archive to its successor.
    it.cluster.start_all().await;
    it.put("production", "2").await;
    it.wait_for_log("has taken the archive over").await;
    assert_eq!(it.verified_revision("").await, last);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MinIO and Garage"]
async fn a_drill_never_writes_to_the_archive_of_production() {
    a_drill_is_harmless(&S3Server::minio_with_tls().await).await;
    a_drill_is_harmless(&S3Server::garage().await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_clone_never_writes_to_the_archive_of_its_source() {
    let mut it = Archived::start(Plan::new(1).without_registry(), None).await;
    it.cluster.nodes[0].stop().await;
    let before = it.objects("");
    let mut clone = it.lay_copy();
    let dir = clone.cluster.nodes[0].dir().to_owned();
    let refusal = clone.offline(&format!("restore URL --data-dir {}", dir.display())).await.exits(1).err;
    assert!(["--replace", "--clone", "--isolated"].iter().all(|flag| refusal.contains(flag)) && !dir.exists());
    clone.restore("--clone").await.exits(0);
    clone.cluster.start_all().await;
    clone.put("test-data", "1").await;
    clone.wait_for_status("a refusal", |status| status.error.is_some()).await;
    clone.run("archive resume").await;
    assert!(clone.run("archive snapshot").await.exits(1).err.contains("has not replaced"));
    clone.cluster.nodes[0].stop().await;
    assert_eq!(it.objects(""), before);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_drill_yields_to_production_that_has_returned_even_if_the_archive_is_emptied() {
    let mut it = Archived::start(Plan::new(1).without_registry(), None).await;
    it.cluster.nodes[0].stop().await;
    let mut drill = it.lay_copy();
    drill.restore("").await.exits(0);
    it.cluster.start_all().await;
    it.put("returned", "1").await;
    it.wait_until_archived().await;
    it.cluster.nodes[0].stop().await;
    for is_emptied in [false, true] {
        if is_emptied {
            std::fs::remove_dir_all(&it.url).and_then(|()| std::fs::create_dir(&it.url)).unwrap();
        }
        let before = it.objects("");
        drill.cluster.start_all().await;
        drill.wait_for_log("has written there since").await;
        drill.cluster.nodes[0].stop().await;
        assert_eq!(it.objects(""), before);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for two heartbeats"]
async fn a_restored_cluster_archives_once_the_crashed_one_has_stayed_silent() {
    let mut it = Archived::start(Plan::new(1).without_registry(), None).await;
    it.lose_all_disks();
    it.restore("").await.exits(0);
    it.cluster.start_all().await;
    let last = it.put("key", "value").await;
    it.wait_for_log("it first waits").await;
    it.wait_for_status("no error", |status| status.error.is_none() && status.lag_ms == Some(0)).await;
    assert_eq!(it.verified_revision("").await, last);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_forged_timeline_never_replaces_a_secured_one() {
    let mut it = Archived::secured().await;
    it.cluster.nodes[0].stop().await;
    it.lose_all_disks();
    let mut forger = Archived::start(Plan::new(1).without_registry(), None).await;
    forger.cluster.nodes[0].stop().await;
    forger.lose_all_disks();
    forger.restore("").await.exits(0);
    forger.cluster.start_all().await;
    forger.wait_until_archived().await;
    let forged = std::fs::read_dir(&forger.url).unwrap().map(|entry| entry.unwrap().file_name()).max().unwrap();
    directory::copy(&Path::new(&forger.url).join(&forged), &Path::new(&it.url).join(&forged)).unwrap();

    let dir = it.cluster.nodes[0].dir().display().to_string();
    let restore = format!("restore {} --replace --data-dir {dir}", it.url);
    for error in [it.offline(&restore).await.exits(1).err, forger.offline(&restore).await.exits(1).err] {
        assert!(error.contains("could be forged") && error.contains("--secret FILE --timeline 1"), "{error}");
    }
    assert!(it.offline("archive status").await.exits(1).out.contains("NOT ENCRYPTED"));
    assert!(it.restore("--timeline 2").await.exits(1).err.contains("--allow-unauthenticated"));

    // Without the secret, the restore cannot know that the node has one.
    forger.offline(&format!("{restore} --timeline 2")).await.exits(0);
    it.cluster.nodes[0].spawn();
    assert_eq!(it.cluster.nodes[0].process.wait(super::SOON).await.code(), Some(1));
    assert!(it.has_logged("--allow-unauthenticated"));
    it.restore("--timeline 2 --allow-unauthenticated").await.exits(0);
    it.cluster.nodes[0].start().await;
    it.run("wait leader").await.exits(0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn doctor_warns_about_the_plain_timeline_of_a_cluster_that_was_secured() {
    let mut it = Archived::start(Plan::new(1).without_registry(), None).await;
    it.cluster.nodes[0].stop().await;
    let secret = it.cluster.directory("secret").display().to_string();
    it.offline(&format!("secret new {secret}")).await.exits(0);
    it.set("MUSTER_SECRET", &secret);
    it.cluster.nodes[0].start().await;
    it.wait_for_log("archived a snapshot").await;
    let report = it.run("doctor").await.exits(1).out;
    assert!(report.contains(&format!("archive drop {} --timeline 1", it.url)), "{report}");
    it.offline("archive log").await.exits(0);
    it.offline("archive drop --timeline 1 --yes").await.exits(0);
    it.offline("verify URL").await.exits(0);

    // Strangers do not learn where the archive is.
    it.lose_all_disks();
    it.cluster.nodes[0].start().await;
    it.wait_for_log(&format!("--secret {secret}`")).await;
    for path in ["/readyz", "/readyz?verbose", "/readyz/ring", "/health", "/kv/key", "/cluster/leader", "/metrics"] {
        let response = it.cluster.http.get(it.cluster.nodes[0].url(path)).send().await.unwrap();
        assert!(!response.text().contains(&it.url), "{path}: {}", response.text());
    }
    assert!(it.run("doctor").await.out.contains(&it.url));
}
