//! A rotation of the secret gives the archive a new data key.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use muster_api::time::Time;
use muster_e2e::cluster::SOON;
use muster_e2e::{Plan, eventually};

use super::ring::{LONG_TIMEOUTS, SAVE_OFTEN};
use super::{Archived, next_second};

/// What a thief or a versioned bucket keeps from before a rotation.
struct Leak {
    secret: String,
    keys: Vec<(PathBuf, Vec<u8>)>,
}

impl Archived {
    fn secret(&self) -> String {
        self.cluster.directory("secret").display().to_string()
    }

    async fn wait_until_restorable(&self, revision: u64) {
        let is_restorable = async || self.offline("verify URL").await.out.contains(&format!("revision {revision};"));
        eventually("the write can be restored", 3 * SOON, async || is_restorable().await.then_some(())).await;
    }

    /// Runs the first two steps of a rotation.
    async fn begin_rotation(&self) -> Leak {
        let secret = self.cluster.directory("old").display().to_string();
        fs::copy(self.secret(), &secret).unwrap();
        for _ in 0..2 {
            self.run(&format!("secret rotate {}", self.secret())).await.exits(0);
        }
        Leak {
            secret,
            keys: self.objects("/keys/").into_iter().map(|it| (it.clone(), fs::read(it).unwrap())).collect(),
        }
    }

    /// Waits until `doctor` has no more reason to warn, and checks that the old secret opens no later write.
    async fn check_locks_out(&mut self, leak: &Leak) {
        eventually("the warning ends", 3 * SOON, async || {
            (!self.run("doctor").await.out.contains("data key")).then_some(())
        })
        .await;
        eventually("one key for each timeline", SOON, async || (self.objects("/keys/").len() == 2).then_some(())).await;
        let old_objects = self.objects("/0001-");
        let revision = self.put("later", "value").await;
        self.wait_until_restorable(revision).await;
        let nodes = self.cluster.running();
        assert_eq!(self.stop_together(&nodes).await, vec![0; nodes.len()]);
        assert_eq!(self.objects("/0001-"), old_objects);

        let as_thief = format!("--secret {}", leak.secret);
        assert!(
            self.offline(&format!("verify URL {as_thief} --timeline 1")).await.exits(1).err.contains("is encrypted")
        );
        leak.keys.iter().for_each(|(path, content)| fs::write(path, content).unwrap());
        assert!(self.offline(&format!("verify URL {as_thief}")).await.exits(1).err.contains("timeline 2 is encrypted"));
        assert!(self.verified_revision(&format!("{as_thief} --timeline 1")).await < revision);
        let status = self.offline("archive status").await.exits(0).out;
        assert!(!status.contains("GAP") && !status.contains("FORKED"), "{status}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn the_old_secret_opens_nothing_that_is_written_after_a_rotation() {
    let mut it = Archived::secured().await;
    let revision = it.put("key", "value").await;
    let leak = it.begin_rotation().await;
    let before = next_second().await;
    it.run(&format!("secret rotate {}", it.secret())).await.exits(0);
    it.wait_for_log("only the current secret opens").await;
    let after = next_second().await;
    next_second().await;
    it.check_locks_out(&leak).await;

    // The cluster was idle, so only manifests say that the timelines cover these seconds.
    let (Time::At(first), Time::At(last)) = (before, after) else { unreachable!() };
    for second in first..=last {
        assert_eq!(it.verified_revision(&format!("--to {}", Time::At(second))).await, revision);
    }
    assert_eq!(it.verified_revision(&format!("--to {revision}")).await, revision);
}

/// Waits until the second timeline appears, and keeps it from storing a snapshot. Returns the file that is in the way.
async fn block_snapshots(archive: &Path) -> PathBuf {
    let find = async {
        loop {
            let mut timelines = fs::read_dir(archive).unwrap().map(|entry| entry.unwrap().path());
            if let Some(dir) = timelines.find(|dir| dir.to_str().unwrap().contains("/0002-")) {
                return dir.join("snapshots");
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let obstacle = tokio::time::timeout(3 * SOON, find).await.unwrap();
    // The snapshot takes much longer than this, even if it has already begun.
    while fs::write(&obstacle, "").is_err() {
        let _: Result<_, _> = fs::remove_dir_all(&obstacle);
    }
    obstacle
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn the_archive_has_no_gap_while_the_new_timeline_lacks_its_snapshot() {
    let mut it = Archived::new(Plan::new(1).without_registry().args(&LONG_TIMEOUTS).args(&SAVE_OFTEN), None);
    let secret = it.secret();
    it.offline(&format!("secret new {secret}")).await.exits(0);
    it.set("MUSTER_SECRET", &secret);
    it.cluster.nodes[0].start().await;
    let seed = it.cluster.nodes[0].peer().to_string();
    for _ in 0..2 {
        let node = it.cluster.add(&["--join", &seed]);
        it.variables.iter().for_each(|(name, value)| it.cluster.nodes[node].process.set_env(name, value));
        it.cluster.nodes[node].start().await;
    }
    it.run("wait safe-to-stop").await.exits(0);
    it.run("ring put color red").await.exits(0);
    let mut revisions = vec![it.put("color", "red").await];
    let leak = it.begin_rotation().await;
    let rotate = format!("secret rotate {secret}");
    let (rotated, obstacle) = tokio::join!(it.run(&rotate), block_snapshots(Path::new(&it.url)));
    rotated.exits(0);

    // The old timeline gets both keyspaces, also from the next leader.
    for color in ["green", "blue"] {
        revisions.push(it.put("color", color).await);
        it.run(&format!("ring put color {color}")).await.exits(0);
        it.wait_until_restorable(*revisions.last().unwrap()).await;
        let has_ring = async || (it.restored_colors("").await == [color, color]).then_some(());
        eventually("the ring is saved", 3 * SOON, has_ring).await;
        let report = it.warnings().await;
        assert!(report.contains("the old secret may open new writes"), "{report}");
        assert!(!it.offline("archive status").await.exits(0).out.contains("GAP"));
        it.run("cluster transfer-leader").await.exits(0);
    }
    // So does a clean stop.
    revisions.push(it.put("color", "black").await);
    it.run("ring put color black").await.exits(0);
    assert_eq!(it.stop_together(&[0, 1, 2]).await, [0; 3]);
    assert_eq!(it.restored_colors("").await, ["black", "black"]);

    fs::remove_file(obstacle).unwrap();
    it.cluster.spawn_all();
    it.cluster.ready_all().await;
    // These writes overlap the snapshot.
    while !it.has_logged("only the current secret opens") {
        revisions.push(it.put("color", "white").await);
    }
    it.check_locks_out(&leak).await;
    for revision in &revisions {
        assert_eq!(it.verified_revision(&format!("--to {revision}")).await, *revision);
    }
    let log = it.offline("archive log --prefix color").await.exits(0).out;
    assert_eq!(log.lines().count(), revisions.len(), "{log}");
    assert_eq!(it.restored_colors("").await[1], "black");
}
