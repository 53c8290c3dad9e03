//! How an archive copes with lost objects, a full disk, a wrong clock and a wrong replica.

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use muster_e2e::cli::system;
use muster_e2e::clock::{Clock, Shift};
use muster_e2e::cluster::SOON;
use muster_e2e::{Plan, Process, binaries, eventually};
use rand::RngExt;

use super::{Archived, next_second};
use crate::disks::healing::{alter_without_changing_checksum, has_quarantine};

/// A mount point, which is unmounted when this is dropped.
pub(super) struct Mount(String);

impl Mount {
    async fn tmpfs(dir: &str, size: &str) -> Self {
        system("mount", &["-t", "tmpfs", "-o", &format!("size={size}"), "none", dir]).await.exits(0);
        Self(dir.to_owned())
    }

    pub(super) async fn read_only(dir: &str) -> Self {
        system("mount", &["-o", "bind,ro", dir, dir]).await.exits(0);
        Self(dir.to_owned())
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = std::process::Command::new("umount").args(["--lazy", &self.0]).status();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_on_request_saves_the_ring() {
    let mut it = Archived::start(Plan::new(1).without_registry(), None).await;
    for command in ["verify URL", "archive status", "doctor", "status", "status n1"] {
        let text = it.run(command).await.out;
        assert!(!text.is_empty() && !text.contains(" ring"), "{command}: {text}");
    }
    it.run("ring put cart apples").await.exits(0);
    it.put("later", "write").await;
    it.wait_until_archived().await;
    assert!(it.offline("verify URL").await.exits(0).out.contains("so it LACKS any later writes"));
    it.run("archive snapshot").await.exits(0);
    let summary = muster_e2e::cli::muster(&["-e", &it.cluster.endpoint(0), "archive", "status"]).await;
    assert!(summary.exits(0).out.contains(&it.url));
    let time = next_second().await;
    it.cluster.nodes[0].kill();
    assert!(it.offline("verify URL").await.exits(0).out.contains("of the ring: 1"));
    assert!(it.offline("archive status --max-age 1h").await.exits(0).out.contains("stored size"));

    // Nothing shows that the cluster took no writes after its last upload.
    let error = it.offline(&format!("verify URL --to {time}")).await.exits(1).err;
    assert!(error.contains("the last point before that is revision"), "{error}");
    assert!(it.offline(&format!("archive log --until {time}")).await.exits(1).err.contains("no log after revision"));
    for command in ["verify URL", "archive status"] {
        assert!(it.offline(&format!("{command} --max-age 0s")).await.exits(1).err.contains("no longer being written"));
    }

    it.set("MUSTER_ARCHIVE", "");
    it.cluster.start_all().await;
    assert!(it.run("doctor").await.exits(1).out.contains("archive forget"));
    assert_eq!(
        it.cluster.nodes[0].metric(&it.cluster.http, r#"muster_conditions{code="archive_failing"}"#).await,
        Some(1)
    );
    it.run("archive forget").await.exits(0);
    assert_eq!(it.cluster.status(0).await.archive, None);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for several heartbeats"]
async fn the_leader_makes_up_for_deleted_objects() {
    let lose = async |part: &str| {
        let it = Archived::start(Plan::new(1).without_registry(), None).await;
        let mut last = 0;
        for value in ["1", "2", "3"] {
            last = it.put("key", value).await;
            it.wait_until_archived().await;
        }
        let objects = it.objects(part);
        fs::remove_file(&objects[objects.len().saturating_sub(2)]).unwrap();
        it.offline("verify URL").await.exits(1);
        it.wait_for_log("works again").await;
        assert_eq!(it.verified_revision("").await, last);
        assert_eq!(it.offline("archive status").await.exits(0).out.matches("timeline ").count(), 1);
    };
    tokio::join!(lose("/keys/"), lose("/snapshots/"), lose("/log/"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_directory_whose_mount_has_gone_is_unreachable() {
    for subdirectory in ["", "/muster"] {
        let mut it = Archived::new(Plan::new(1).without_registry(), None);
        let (mount_point, volume) = (it.url.clone(), it.cluster.directory("volume").display().to_string());
        fs::create_dir_all(format!("{volume}{subdirectory}")).unwrap();
        it.url += subdirectory;
        it.set("MUSTER_ARCHIVE", &it.url.clone());
        let mount = async || system("mount", &["--bind", &volume, &mount_point]).await.exits(0);
        let unmount = async || system("umount", &["--lazy", &mount_point]).await.exits(0);
        mount().await;
        it.cluster.start_all().await;
        it.wait_until_archived().await;

        unmount().await;
        let last = it.put("key", "value").await;
        it.wait_for_status("an error", |status| status.error.is_some()).await;
        assert_eq!(fs::read_dir(&mount_point).unwrap().count(), 0);
        mount().await;
        it.wait_until_archived().await;
        assert_eq!(it.verified_revision("").await, last);

        it.lose_all_disks();
        it.cluster.nodes[0].start().await;
        it.wait_for_log("the archive has the data").await;
        unmount().await;
        it.wait_for_log("does not bootstrap while it cannot use the archive").await;
        assert_eq!(it.cluster.status(0).await.cluster_id, None);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_full_archive_frees_itself() {
    let plan = Plan::new(1).without_registry();
    let mut it = Archived::new(plan.args(&["--archive-snapshot-interval", "1s", "--archive-retention", "25s"]), None);
    let _disk = Mount::tmpfs(&it.url, "275m").await;
    it.cluster.start_all().await;
    for number in 0..4 {
        let mut value = vec![0_u8; 1_000_000];
        rand::rng().fill(&mut value[..]);
        it.cluster.http.put(it.cluster.nodes[0].url(&format!("/kv/{number}")), value).ok().await;
    }
    eventually("a full archive", 3 * SOON, async || {
        it.put("key", "value").await;
        it.has_logged("must keep 256 MiB").then_some(())
    })
    .await;
    let last = it.put("key", "last").await;
    it.wait_for_log(&format!("MiB at revision {last}")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_damaged_archive_keeps_its_last_good_snapshot_while_uploads_fail() {
    let it = Archived::start(Plan::new(1).without_registry().args(&["--archive-retention", "20s"]), None).await;
    it.run("archive snapshot").await.exits(0);
    let good_chunk = it.objects("/snapshots/").pop().unwrap();
    it.run("archive snapshot").await.exits(0);
    it.put("key", "value").await;
    it.wait_until_archived().await;

    let outage = Mount::read_only(it.objects("/manifests/")[0].parent().unwrap().to_str().unwrap()).await;
    for part in ["/log/", "/snapshots/"] {
        fs::remove_file(it.objects(part).last().unwrap()).unwrap();
    }
    // The damaged snapshot becomes older than the retention. A run of retention then deletes an unfinished snapshot.
    tokio::time::sleep(Duration::from_secs(21)).await;
    let snapshot = good_chunk.parent().unwrap();
    let id = snapshot.file_name().unwrap().to_str().unwrap().replace(|c: char| c.is_ascii_hexdigit(), "0");
    let unfinished = snapshot.with_file_name(id).join(good_chunk.file_name().unwrap());
    for _ in 0..2 {
        fs::create_dir_all(unfinished.parent().unwrap()).and_then(|()| fs::write(&unfinished, "")).unwrap();
        eventually("retention runs", 2 * SOON, async || (!unfinished.exists()).then_some(())).await;
    }
    assert!(good_chunk.exists());

    drop(outage);
    let last = it.put("key", "last").await;
    it.wait_for_log("works again").await;
    it.wait_until_archived().await;
    assert_eq!(it.verified_revision("").await, last);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs libfaketime"]
async fn a_time_that_the_clock_has_passed_twice_is_refused() {
    const HOUR: Duration = Duration::from_secs(3_600);
    let mut it = Archived::new(Plan::new(1).without_registry(), None);
    let clock = Clock::new(&it.cluster.directory("clock")).unwrap();
    let process = &mut it.cluster.nodes[0].process;
    *process = clock.given_to(std::mem::replace(process, Process::new("", Path::new("").into(), [])));
    it.cluster.start_all().await;
    it.wait_until_archived().await;
    let first = it.put("key", "before").await;
    let before = next_second().await;
    for shift in [Shift::NONE, Shift::Ahead(HOUR), Shift::NONE] {
        clock.set(shift);
        // A node follows a jump of its clock only after its next round of probes.
        eventually("a write at the shifted time", SOON, async || {
            it.put("key", "during").await;
            it.wait_until_archived().await;
            let end = it.offline("archive status -o json").await.json()["end"]["time"].as_u64()?;
            let is_ahead = UNIX_EPOCH + Duration::from_secs(end) > SystemTime::now() + HOUR / 2;
            (is_ahead == (shift != Shift::NONE)).then_some(())
        })
        .await;
    }
    let after = next_second().await;
    it.put("key", "after").await;
    it.cluster.nodes[0].stop().await;

    assert_eq!(it.verified_revision(&format!("--to {before}")).await, first);
    for command in [format!("verify URL --to {after}"), format!("archive log --until {after}")] {
        assert!(it.offline(&command).await.exits(1).err.contains("this time is ambiguous"));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for longer than two clocks may differ"]
async fn an_idle_period_before_a_snapshot_is_not_a_jump_of_the_clock() {
    let mut it = Archived::start(Plan::new(1), None).await;
    let first = it.put("key", "before").await;
    // Let the entries that follow the start of a cluster reach the archive first.
    tokio::time::sleep(Duration::from_secs(5)).await;
    let idle = next_second().await;
    tokio::time::sleep(Duration::from_secs(12)).await;
    it.run("archive snapshot").await.exits(0);
    it.put("key", "after").await;
    it.cluster.nodes[0].stop().await;

    assert_eq!(it.verified_revision(&format!("--to {idle}")).await, first);
    it.offline(&format!("archive log --since {idle}")).await.exits(0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for a rebuild"]
async fn a_restore_avoids_the_snapshots_of_a_wrong_replica() {
    let mut it = Archived::start(Plan::new(3), None).await;
    it.run("cluster transfer-leader n2").await.exits(0);
    it.run("archive snapshot").await.exits(0);
    it.put("key", "original").await;
    // A leader begins a new timeline if the last archived entry differs from its own.
    it.put("later", "value").await;
    it.wait_until_archived().await;
    alter_without_changing_checksum(&mut it.cluster, b"original").await;
    it.run("cluster transfer-leader n1").await.exits(0);
    it.run("archive snapshot").await.exits(0);
    let revision = it.put("other", "value").await;
    it.put("other", "later").await;

    it.run("--timeout 50s cluster check").await.exits(0);
    assert!(has_quarantine(&it.cluster, 0));
    it.wait_for_status("a new snapshot", |status| status.snapshot_index.is_some()).await;
    let status = it.offline("archive status").await.exits(0).out;
    assert!(status.contains("SUSPECT"), "{status}");
    let to = format!("--to {revision}");
    for (flags, is_right) in [("", true), (&to, true), (&format!("{to} --allow-suspect-snapshot"), false)] {
        let mut copy = it.lay_copy();
        assert_eq!(copy.restore(&format!("--isolated {flags}")).await.exits(0).out.contains("MAY BE WRONG"), !is_right);
        copy.cluster.start_all().await;
        assert_eq!(copy.cluster.everything(0, "key").await["key"] == b"original", is_right, "{flags}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the previous release"]
async fn the_previous_release_restores_and_continues_a_held_cluster() {
    let old = binaries::old_program("muster-node").expect("MUSTER_OLD_BIN_DIR must name the previous release");
    let mut it = Archived::new(Plan::new(1).without_registry().args(&["--hold-version"]), None);
    let new = binaries::program("muster-node");
    for program in [&new, &old, &new, &old] {
        it.cluster.nodes[0].process.run_as(program.clone());
        it.cluster.start_all().await;
        let last = it.put("key", "value").await;
        it.wait_for_status("no lag", |status| status.lag_ms == Some(0) && status.error.is_none()).await;
        it.cluster.nodes[0].stop().await;
        assert_eq!(it.verified_revision("").await, last);
        let verified = system(old.to_str().unwrap(), &["verify", &it.url]).await.exits(0).out;
        assert!(verified.contains(&format!("revision {last};")) && verified.contains("timeline 1"), "{verified}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_failed_revocation_is_reported_until_a_retry_succeeds() {
    let it = Archived::secured().await;
    let [secret, old] = ["secret", "old"].map(|name| it.cluster.directory(name).display().to_string());
    fs::copy(&secret, &old).unwrap();
    let rotate = async || it.run(&format!("secret rotate {secret}")).await.exits(0);
    let old_key = it.objects("/keys/").remove(0);
    rotate().await;
    rotate().await;
    // A mount point cannot be deleted.
    let outage = Mount::read_only(old_key.to_str().unwrap()).await;
    rotate().await;
    it.wait_for_log("this node failed to").await;
    it.offline(&format!("--secret {old} verify URL --timeline 1")).await.exits(0);

    // A run of retention follows each snapshot.
    for _ in 0..2 {
        it.run("archive snapshot").await.exits(0);
    }
    let report = it.run("doctor").await.exits(1).out;
    assert!(Vec::from_iter(report.split_whitespace()).join(" ").contains("an old secret may still open"), "{report}");
    drop(outage);
    it.wait_for_log("works again").await;
    it.offline(&format!("--secret {old} verify URL --timeline 1")).await.exits(1);
    it.offline("verify URL").await.exits(0);
}
