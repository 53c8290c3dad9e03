//! Commands replace only their own files and keys, keep a last copy, and do not continue over lost changes.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::fs;
use std::path::{Path, PathBuf};

use muster_e2e::cli::muster;
use muster_e2e::cluster::SOON;
use muster_e2e::{Cluster, Process, binaries, eventually};

use crate::disks::healing::run;

fn spawn(cluster: &Cluster, command: &str) -> Process {
    let args = format!("-r {} {command}", cluster.registry.url());
    let mut process = Process::new("muster", binaries::program("muster"), args.split(' ').map(str::to_owned));
    process.spawn();
    process
}

/// Returns the versions of a rendered directory that have the file `name`.
fn versions_with(dir: &Path, name: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.filter(|path| !path.is_symlink() && path.join(name).exists()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_ends_a_watch_and_updates_rendered_files() {
    let mut cluster = Cluster::start_empty().await;
    let (backup, dir) = (cluster.directory("backup").display().to_string(), cluster.directory("conf"));
    let render = format!("render allow/ {}", dir.display());
    cluster.client().put("allow/ann", "").await.unwrap();
    run(&cluster, &format!("backup {backup}")).await.exits(0);
    cluster.client().put("allow/eve", "").await.unwrap();
    run(&cluster, &render).await.exits(0);
    let mut watch = spawn(&cluster, "watch --prefix allow/ --initial");
    eventually("the watch has begun", SOON, async || watch.has_logged("allow/eve").then_some(())).await;

    let node = &mut cluster.nodes[0];
    node.set_http(node.http());
    node.kill();
    node.wipe();
    muster(&["restore", &backup, "--replace", "--data-dir", node.dir().to_str().unwrap()]).await.exits(0);
    cluster.start_all().await;
    assert_eq!(watch.wait(SOON).await.code(), Some(1), "{}", watch.run_log());
    assert!(watch.has_logged("without an event"), "{}", watch.run_log());

    // An operator has said that this cluster replaces the old one, so the old files are no last copy.
    run(&cluster, &render).await.exits(0);
    assert_eq!([versions_with(&dir, "ann").len(), versions_with(&dir, "eve").len()], [1, 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn render_keeps_the_last_files_of_an_unrelated_cluster() {
    let mut cluster = Cluster::start_empty().await;
    let dirs = ["watched", "once", "of-6.0"].map(|name| cluster.directory(name));
    let render = |dir: &Path| format!("render app/ {}", dir.display());
    for _ in 0..3 {
        cluster.client().put("app/old", "last copy").await.unwrap();
    }
    let watching = spawn(&cluster, &format!("{} --watch --interval 1ms", render(&dirs[0])));
    eventually("the files appear", SOON, async || watching.has_logged("published").then_some(())).await;
    for dir in &dirs[1..] {
        run(&cluster, &render(dir)).await.exits(0);
    }
    fs::remove_file(dirs[2].join("..muster/origin")).unwrap();

    cluster.replace_with_empty_cluster().await;
    for value in ["1", "2"] {
        cluster.client().put("app/new", value).await.unwrap();
        for dir in &dirs[1..] {
            assert_eq!(run(&cluster, &render(dir)).await.exits(0).err.contains("until you delete"), value == "1");
        }
        let is_current = || fs::read(dirs[0].join("new")).ok().filter(|it| it == value.as_bytes());
        eventually("the new key arrives", 2 * SOON, async || is_current()).await;
    }
    for dir in &dirs {
        assert_eq!(versions_with(dir, "old").len(), 1, "{}", dir.display());
    }
    run(&cluster, &format!("apply {} app/", versions_with(&dirs[1], "old")[0].display())).await.exits(0);
    assert_eq!(cluster.client().get("app/old").await.unwrap().unwrap().value, "last copy");
}

#[tokio::test(flavor = "multi_thread")]
async fn status_du_is_right_for_each_of_many_prefixes() {
    let cluster = Cluster::start_empty().await;
    let client = cluster.client();
    let puts = (0..3_000).map(|number| muster_api::txn::Operation::put(format!("t/{number:04}/k"), "v"));
    let revision = puts.fold(client.txn(), |txn, put| txn.then(put)).await.unwrap().revision;
    client.admin().compact(revision).await.unwrap();
    for _ in 0..3 {
        client.put("t/1234/k", "v").await.unwrap();
    }
    let usage = run(&cluster, "status du t/ -o json").await.exits(0).json();
    let rows = usage["groups"].as_array().unwrap();
    assert!(rows[0]["prefix"] == "t/1234/" && usage["total"]["keys"] == 3_000, "{usage}");
    assert!(rows.iter().all(|row| row["keys"] == 1), "{usage}");
}
