//! The promises of `docs/operations/backup.md`, with data in both keyspaces. `manual/pages.rs` runs the page's examples,
//! `ring.rs` its section on the ring, and `files.rs` its backups without a quorum.

use std::fs;

use muster_e2e::cli::{muster, muster_reading};
use muster_e2e::cluster::SOON;
use muster_e2e::{Plan, eventually};

use super::Archived;
use super::ring::{LONG_TIMEOUTS, SAVE_OFTEN};
use super::upkeep::Mount;

fn contains(bytes: &[u8], text: &str) -> bool {
    bytes.windows(text.len()).any(|window| window == text.as_bytes())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn the_steps_to_replace_a_cluster_work() {
    let mut it = Archived::start(Plan::new(3).args(&SAVE_OFTEN).args(&LONG_TIMEOUTS), None).await;
    let set_password = async |it: &Archived, command: &str, login: &str, password: &str| {
        let args = ["-e", &it.cluster.endpoint(0), "-u", login, "user", command, "root"];
        muster_reading(&args, password.as_bytes()).await.exits(0);
    };
    it.archive_color("red").await;
    set_password(&it, "add", "root:old", "old\n").await;
    let token = it.run("-u root:old user login").await.exits(0).line().to_owned();
    let lease = it.run("-u root:old lease grant 1h -o plain").await.exits(0).line().to_owned();
    let point = it.run("-u root:old put marker here -o json").await.exits(0).json()["revision"].as_u64().unwrap();
    set_password(&it, "passwd", "root:old", "new\n").await;
    it.run("-u root:new put marker later").await.exits(0);
    let has_logged_in = async |it: &Archived| {
        let request = it.cluster.http.get(it.cluster.nodes[0].url("/d/color"));
        request.header("authorization", format!("Bearer {token}")).send().await.unwrap().is_ok()
    };
    assert!(!has_logged_in(&it).await);
    eventually("the last write is archived", SOON, async || (it.verified_revision("").await > point).then_some(()))
        .await;
    it.lose_all_disks();

    it.restore(&format!("--to {point}")).await.exits(0);
    it.cluster.http = muster_e2e::http::Http::logged_in(&muster_client::Login::Password("root".into(), "old".into()));
    it.cluster.start_all().await;
    it.variables.push(("MUSTER_USER", "root:old".to_owned()));
    it.run("wait safe-to-stop").await.exits(0);
    assert!(it.warnings().await.contains("muster archive resume"));
    it.run("archive resume").await.exits(0);
    it.run("archive snapshot").await.exits(0);
    assert!(it.offline("verify URL").await.exits(0).out.contains("timeline 2"));

    // The data is replicated, and the old password and the old login are valid again.
    it.cluster.nodes[0].kill();
    it.cluster.nodes.swap(0, 1);
    assert_eq!(it.colors().await, ["red", "red"]);
    assert_eq!(it.run("get marker").await.exits(0).out, "here");
    it.run(&format!("lease show {lease}")).await.exits(0);
    it.cluster.http = Default::default();
    assert!(has_logged_in(&it).await);
    assert_eq!(it.restored_colors("").await, ["red", "red"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn an_archive_that_accepts_no_uploads_stops_no_write_and_serves_drills() {
    let it = Archived::start(Plan::new(1).without_registry().args(&SAVE_OFTEN), None).await;
    it.archive_color("red").await;
    let outage = Mount::read_only(&it.url).await;
    for command in ["put color green", "ring put color green"] {
        it.run(command).await.exits(0);
    }
    it.wait_for_log("failed to save the ring").await;
    assert!(it.warnings().await.contains("the archive"));
    eventually("verify fails", SOON, async || it.offline("verify URL --max-age 2s").await.status.filter(|it| *it == 1))
        .await;

    // A drill and a staging cluster only read the archive, and leave production alone.
    assert_eq!(it.restored_colors("").await, ["red", "red"]);
    let mut staging = it.lay_copy();
    staging.restore("--clone").await.exits(0);
    staging.set("MUSTER_ARCHIVE", "");
    staging.cluster.start_all().await;
    assert_eq!(staging.colors().await, ["red", "red"]);
    for command in ["put color staged", "ring put color staged"] {
        staging.run(command).await.exits(0);
    }
    assert_eq!(it.colors().await, ["green", "green"]);

    drop(outage);
    it.wait_for_log("works again").await;
    assert_eq!(it.restored_colors("").await, ["green", "green"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn only_the_archive_of_a_cluster_with_a_secret_is_encrypted() {
    let mut it = Archived::secured().await;
    for command in ["put color hidden-in-kv", "ring put color hidden-in-the-ring", "archive snapshot"] {
        it.run(command).await.exits(0);
    }
    assert_eq!(it.restored_colors("").await, ["hidden-in-kv", "hidden-in-the-ring"]);
    assert!(it.objects("").iter().all(|object| !contains(&fs::read(object).unwrap(), "hidden-in")));
    let file = it.cluster.directory("today.backup");
    it.run(&format!("backup {}", file.display())).await.exits(0);
    let backup = fs::read(&file).unwrap();
    assert!(contains(&backup, "hidden-in-kv") && contains(&backup, "hidden-in-the-ring"));
    let secret = fs::read_to_string(it.cluster.directory("secret")).unwrap();
    assert!(secret.lines().filter(|line| line.len() > 20).all(|line| !contains(&backup, line)));

    it.variables.retain(|(name, _)| *name != "MUSTER_SECRET");
    assert!(it.offline("verify URL").await.exits(1).err.contains("is encrypted"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_backup_file_protects_itself_and_brings_back_a_prefix() {
    let mut it = Archived::new(Plan::new(1).without_registry(), None);
    it.set("MUSTER_ARCHIVE", "");
    it.cluster.start_all().await;
    let first = it.put("color", "red").await;
    for command in ["put color blue", "ring put color blue", "put other kept", "ring put other kept"] {
        it.run(command).await.exits(0);
    }
    it.url = it.cluster.directory("today.backup").display().to_string();
    fs::write(&it.url, "not a backup").unwrap();
    it.run("backup URL").await.exits(1);
    fs::write(&it.url, "").unwrap();
    for _ in 0..2 {
        assert_eq!(it.run("backup URL -o json").await.exits(0).json()["ring_keys"], 2);
    }
    let backup = fs::read(&it.url).unwrap();
    muster_reading(&["verify", "-"], &backup).await.exits(0);
    muster_reading(&["verify", "-"], &backup[..backup.len() - 1]).await.exits(1);

    // Copy one prefix from a temporary node, which has the moment of the backup and no history.
    for command in ["del color", "ring del color", "put other later", "ring put other later"] {
        it.run(command).await.exits(0);
    }
    let mut copy = it.lay_copy();
    copy.restore("--isolated").await.exits(0);
    copy.cluster.nodes[0].start().await;
    assert!(copy.run(&format!("get color --revision {first}")).await.err.contains("compacted"));
    for export in ["export color", "export --ring color"] {
        let keys = copy.run(export).await.exits(0).out;
        muster_reading(&["-e", &it.cluster.endpoint(0), "import", "-"], keys.as_bytes()).await.exits(0);
    }
    assert_eq!(it.colors().await, ["blue", "blue"]);
    for command in ["get other", "ring get other"] {
        assert_eq!(it.run(command).await.exits(0).out, "later");
    }

    // A node that has lost its disk may not overwrite the file, but the cluster that replaces the old one may.
    it.lose_all_disks();
    it.cluster.start_all().await;
    muster(&["-e", &it.cluster.endpoint(0), "backup", &it.url]).await.exits(1);
    assert!(fs::read(&it.url).unwrap() == backup);
    it.lose_all_disks();
    it.restore("").await.exits(0);
    it.cluster.start_all().await;
    assert_eq!(it.colors().await, ["blue", "blue"]);
    it.run("backup URL").await.exits(0);
}
