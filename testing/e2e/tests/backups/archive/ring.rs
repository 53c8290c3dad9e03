//! The ring's copies in an archive.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use muster_e2e::cli::system;
use muster_e2e::cluster::SOON;
use muster_e2e::figures::figure;
use muster_e2e::s3::S3Server;
use muster_e2e::{Plan, binaries, eventually};

use super::upkeep::Mount;
use super::{Archived, next_second};

pub(super) const SAVE_OFTEN: [&str; 2] = ["--archive-ring-interval", "1s"];
/// For clusters that must keep their leader on a busy machine.
pub(super) const LONG_TIMEOUTS: [&str; 4] = ["--heartbeat", "200ms", "--election-timeout", "1500ms"];

impl Archived {
    /// Writes the key `color` of both keyspaces, and waits until both writes are archived. Returns the revision.
    pub(super) async fn archive_color(&self, color: &str) -> u64 {
        let revision = self.put("color", color).await;
        self.run(&format!("ring put color {color}")).await.exits(0);
        self.wait_until_ring_is_archived().await;
        self.wait_until_archived().await;
        revision
    }

    /// Waits until the leader reports a copy of the ring that is newer than this call.
    async fn wait_until_ring_is_archived(&self) {
        let since = Instant::now();
        eventually("the ring is archived", 15 * SOON, async || {
            for node in &self.cluster.nodes {
                let waited_ms = since.elapsed().as_millis() as u64;
                let age_ms = node.status(&self.cluster.http).await.and_then(|status| status.archive?.ring_age_ms);
                if age_ms.is_some_and(|age_ms| age_ms < waited_ms) {
                    return Some(());
                }
            }
            None
        })
        .await;
    }

    /// Returns the key `color` of `/kv` and of the ring. The ring's value is empty if it is absent.
    pub(super) async fn colors(&self) -> [String; 2] {
        [self.run("get color").await.exits(0).out, self.run("ring get color").await.out]
    }

    /// Restores an isolated copy, and returns its [`Self::colors`].
    pub(super) async fn restored_colors(&self, flags: &str) -> [String; 2] {
        let mut copy = self.lay_copy();
        copy.restore(&format!("--isolated {flags}")).await.exits(0);
        copy.cluster.nodes[0].start().await;
        copy.colors().await
    }

    /// The directories of the snapshots and of the ring's saves, oldest first.
    fn copies(&self) -> Vec<PathBuf> {
        let directories = self.objects("/snapshots/").into_iter().map(|chunk| chunk.parent().unwrap().to_owned());
        BTreeSet::from_iter(directories).into_iter().collect()
    }

    /// Kills `count` followers, but not the first node, which gets the commands. Returns them.
    async fn kill_followers(&mut self, count: usize) -> Vec<usize> {
        let leader = self.cluster.leader().await;
        let followers = Vec::from_iter((1..self.cluster.nodes.len()).filter(|node| *node != leader).take(count));
        followers.iter().for_each(|node| self.cluster.nodes[*node].kill());
        followers
    }

    fn count_snapshots(&self) -> usize {
        self.cluster.nodes.iter().map(|node| node.process.whole_log().matches("archived a snapshot").count()).sum()
    }

    /// Returns the report of a `doctor` that finds a problem, without its line breaks.
    pub(super) async fn warnings(&self) -> String {
        Vec::from_iter(self.run("doctor").await.exits(1).out.split_whitespace()).join(" ")
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_ring_is_saved_without_a_snapshot() {
    let mut it = Archived::start(Plan::new(1).without_registry().args(&SAVE_OFTEN), None).await;
    for color in ["red", "green", "blue"] {
        it.archive_color(color).await;
    }
    eventually("a snapshot and two saves are left", SOON, async || (it.copies().len() == 3).then_some(())).await;
    assert_eq!(it.count_snapshots(), 1);
    assert!(it.run("doctor").await.out.contains("the archive's copy of the ring is"));
    let summary = muster_e2e::cli::muster(&["-e", &it.cluster.endpoint(0), "archive", "status"]).await;
    assert!(summary.exits(0).out.contains("ring age"));
    it.lose_all_disks();
    assert!(it.offline("archive status").await.exits(0).out.contains("ring        as of"));
    assert!(it.restore("--isolated").await.exits(0).out.contains("The ring is as of"));
    it.cluster.nodes[0].start().await;
    assert_eq!(it.colors().await, ["blue", "blue"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_restore_says_when_it_falls_back_to_an_earlier_save() {
    let mut it = Archived::start(Plan::new(1).without_registry().args(&SAVE_OFTEN), None).await;
    for color in ["green", "blue"] {
        it.archive_color(color).await;
    }
    it.lose_all_disks();
    it.offline("verify URL --max-age 1h").await.exits(0);

    // Nodes that were restored with different rings must not take their data for the same.
    let staged_checksum = async || {
        it.restore("--allow-older-copy").await.exits(0);
        let marker = fs::read(it.cluster.nodes[0].dir().join("restoring")).unwrap();
        serde_json::from_slice::<serde_json::Value>(&marker).unwrap()["id"]["checksum"].as_u64().unwrap()
    };
    let with_newest_save = staged_checksum().await;
    fs::remove_dir_all(it.copies().pop().unwrap()).unwrap();
    assert_ne!(staged_checksum().await, with_newest_save);
    it.offline("archive status").await.exits(1);
    assert!(it.offline("verify URL").await.exits(1).err.contains("earlier copy of the ring"));
    assert!(it.restore("--isolated").await.exits(1).err.contains("--allow-older-copy"));
    assert!(it.restore("--isolated --allow-older-copy").await.exits(0).err.contains("EARLIER COPY OF THE RING"));
    it.cluster.nodes[0].start().await;
    assert_eq!(it.colors().await, ["blue", "green"]);
}

async fn restores_no_later_ring_than_its_point(server: Option<&S3Server>) {
    let mut it = Archived::start(Plan::new(1).without_registry().args(&SAVE_OFTEN), server).await;
    it.archive_color("red").await;
    it.run("archive snapshot").await.exits(0);
    let green = it.archive_color("green").await;
    let time = next_second().await;
    let blue = it.archive_color("blue").await;
    it.lose_all_disks();
    for (flags, expected) in [
        (String::new(), ["blue", "blue"]),
        (format!("--to {blue}"), ["blue", "green"]),
        (format!("--to {time}"), ["green", "green"]),
        (format!("--to {green}"), ["green", "red"]),
    ] {
        assert_eq!(it.restored_colors(&flags).await, expected, "{flags}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MinIO and Garage"]
async fn a_point_gets_the_last_ring_before_it() {
    for server in [None, Some(S3Server::minio().await), Some(S3Server::garage().await)] {
        restores_no_later_ring_than_its_point(server.as_ref()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for several heartbeats"]
async fn by_default_a_ring_is_saved_within_a_minute_and_only_if_it_has_changed() {
    let mut it = Archived::start(Plan::new(3).args(&LONG_TIMEOUTS), None).await;
    let began = Instant::now();
    it.archive_color("red").await;
    figure("time until a write to the ring is archived", &format!("{:.0?}", began.elapsed()));
    assert!(began.elapsed() < Duration::from_secs(80));
    assert_eq!(it.restored_colors("").await, ["red", "red"]);

    // The loss of an owner costs one more save. Two owners still prove that the ring is unchanged.
    it.kill_followers(1).await;
    it.wait_until_ring_is_archived().await;
    let copies = it.copies();
    it.wait_until_ring_is_archived().await;
    it.put("color", "green").await;
    it.wait_until_archived().await;
    it.offline("verify URL --max-age 20s").await.exits(0);
    assert_eq!((it.copies(), it.count_snapshots()), (copies.clone(), 1));

    // The leader replaces a lost save, although nothing has changed.
    fs::remove_dir_all(copies.last().unwrap()).unwrap();
    it.wait_for_log("a save of the ring is missing").await;
    it.wait_until_ring_is_archived().await;
    it.offline("verify URL").await.exits(0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn saves_pause_while_an_old_one_cannot_be_deleted() {
    let it = Archived::start(Plan::new(1).without_registry().args(&SAVE_OFTEN), None).await;
    it.archive_color("red").await;
    let outage = Mount::read_only(it.copies().last().unwrap().to_str().unwrap()).await;
    it.archive_color("green").await;
    it.archive_color("blue").await;
    it.wait_for_log("until an old save can be deleted").await;
    let copies = it.copies();
    it.run("ring put color black").await.exits(0);
    eventually("the ring is overdue", 3 * SOON, async || {
        it.put("color", "black").await;
        it.offline("verify URL --max-age 8s").await.err.contains("the ring is overdue").then_some(())
    })
    .await;
    assert!(it.warnings().await.contains("--archive-ring-interval"));
    assert_eq!(it.copies(), copies);
    assert_eq!(it.restored_colors("").await, ["black", "blue"]);

    drop(outage);
    it.wait_for_log("works again").await;
    assert_eq!(it.restored_colors("").await, ["black", "black"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn the_last_complete_ring_outlasts_the_retention_while_slots_are_unavailable() {
    let plan = Plan::new(5).args(&SAVE_OFTEN).args(&["--archive-retention", "6s", "--replace-after", "1h"]);
    let mut it = Archived::start(plan.args(&LONG_TIMEOUTS), None).await;
    for number in 0..50 {
        it.cluster.http.put(it.cluster.nodes[0].url(&format!("/d/{number}")), "value").ok().await;
    }
    crate::clients::ring::settled(&it.cluster, 5).await;
    it.archive_color("red").await;
    let earlier = it.copies();
    let killed = it.kill_followers(2).await;
    it.wait_for_log("cannot read the ring").await;

    // `/kv` still gets snapshots, and retention deletes all copies from before the outage.
    it.put("color", "green").await;
    assert!(it.run("archive snapshot").await.err.contains("may lack writes to the ring"));
    eventually("retention", 18 * SOON, async || earlier.iter().all(|copy| !copy.exists()).then_some(())).await;
    let refusal = eventually("a verdict on the ring", 3 * SOON, async || {
        it.put("color", "green").await;
        Some(it.offline("verify URL --max-age 5s").await).filter(|it| it.err.contains("the ring is overdue"))
    });
    refusal.await.exits(1);
    let report = it.warnings().await;
    assert!(report.contains("failed to save the ring") && report.contains("lack the ring's later writes"), "{report}");
    assert!(it.offline("verify URL").await.exits(0).out.contains("of the ring: 51;"));
    assert_eq!(it.restored_colors("").await, ["green", "red"]);

    for node in killed {
        it.cluster.nodes[node].start().await;
    }
    it.cluster.settled().await;
    it.archive_color("blue").await;
    assert_eq!(it.restored_colors("").await, ["blue", "blue"]);
    it.wait_for_status("a complete snapshot", |it| it.snapshot_age_ms.is_some() && !it.is_ring_incomplete).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the previous release"]
async fn the_previous_release_restores_and_cleans_an_archive_with_saves() {
    let old = binaries::old_program("muster-node").expect("MUSTER_OLD_BIN_DIR must name the previous release");
    let mut it = Archived::new(Plan::new(1).without_registry().args(&["--hold-version"]), None);
    it.set("MUSTER_ARCHIVE_RING_INTERVAL", "1s");
    it.cluster.start_all().await;
    it.archive_color("red").await;
    it.run("archive snapshot").await.exits(0);
    it.archive_color("green").await;
    it.cluster.nodes[0].stop().await;
    let save = it.copies().pop().unwrap();

    // It restores all of `/kv`, and the ring of the last snapshot.
    let mut copy = it.lay_copy();
    let dir = copy.cluster.nodes[0].dir().to_str().unwrap();
    let restore = ["restore", &it.url, "--isolated", "--data-dir", dir];
    for command in [&["archive", "status", &it.url][..], &["verify", &it.url], &restore] {
        system(old.to_str().unwrap(), command).await.exits(0);
    }
    copy.cluster.nodes[0].process.run_as(old.clone());
    copy.cluster.nodes[0].start().await;
    assert_eq!(copy.colors().await, ["green", "red"]);

    // It continues the timeline, and its retention deletes the saves.
    it.cluster.nodes[0].process.run_as(old);
    it.cluster.start_all().await;
    it.run("archive snapshot").await.exits(0);
    eventually("the save is deleted", SOON, async || (!it.copies().contains(&save)).then_some(())).await;
    assert_eq!(it.restored_colors("").await, ["green", "green"]);

    it.cluster.nodes[0].stop().await;
    it.cluster.nodes[0].process.run_as(binaries::program("muster-node"));
    it.cluster.start_all().await;
    it.archive_color("blue").await;
    assert_eq!(it.restored_colors("").await, ["blue", "blue"]);
    assert_eq!(it.offline("archive status").await.exits(0).out.matches("timeline ").count(), 1);
}
