//! Every release reads the archive, the backup and the data directories of each release from 5.0 on.
//!
//! `testdata/releases` has a set of these files for each minor release. Never change one; `UPDATE=1` adds the set of a
//! new release.

use std::fs;
use std::path::Path;

use muster_e2e::cli::system;
use muster_e2e::cluster::SOON;
use muster_e2e::{Plan, TestDir, directory, eventually};

use super::Archived;

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/releases");

#[tokio::test(flavor = "multi_thread")]
async fn the_files_of_all_releases_are_read() {
    let release = concat!(env!("CARGO_PKG_VERSION_MAJOR"), ".", env!("CARGO_PKG_VERSION_MINOR"));
    let scratch = TestDir::new("release");
    let current = scratch.path().join(release);
    write_fixture(&current).await;
    let published = Path::new(FIXTURES).join(release);
    if std::env::var_os("UPDATE").is_some() && !published.exists() {
        directory::copy(&current, &published).unwrap();
    }
    let kept = fs::read_dir(FIXTURES).unwrap().map(|entry| entry.unwrap().path());
    for fixture in kept.chain([current]) {
        let fixture = fixture.to_str().unwrap();
        tokio::join!(check_archive(fixture), check_backup(fixture), check_data_directories(fixture));
    }
}

/// Writes the files of a cluster with both keyspaces, a large value, and leases in the snapshot and in the log.
async fn write_fixture(dir: &Path) {
    fs::create_dir_all(dir).unwrap();
    let dir = dir.to_str().unwrap();
    let mut it = Archived::new(Plan::new(1), None);
    it.offline(&format!("secret new {dir}/secret")).await.exits(0);
    it.set("MUSTER_SECRET", &format!("{dir}/secret"));
    it.cluster.registry.process.set_env("MUSTER_SECRET", format!("{dir}/secret"));
    it.cluster.registry.start().await;
    it.cluster.nodes[0].start().await;
    it.wait_for_log("archived a snapshot").await;
    it.put("large", &"x".repeat(5_000)).await;
    for command in ["ring put cart apples", "put leased kept --ttl 1h", "put old/1 a", "put old/2 b", "put color red"] {
        it.run(command).await.exits(0);
    }

    // Begin a new timeline, whose snapshot has these writes.
    it.cluster.nodes[0].stop().await;
    fs::remove_dir_all(&it.url).and_then(|()| fs::create_dir(&it.url)).unwrap();
    it.cluster.nodes[0].start().await;
    it.wait_for_log("archived a snapshot").await;
    for command in ["put color blue", "del --prefix old/", "put brief gone --ttl 2s"] {
        it.run(command).await.exits(0);
    }
    eventually("the expiry", SOON, async || it.run("get brief").await.status.filter(|status| *status == 3)).await;

    it.run(&format!("backup {dir}/backup")).await.exits(0);
    it.cluster.nodes[0].stop().await;
    it.cluster.registry.process.kill();
    directory::copy(Path::new(&it.url), Path::new(&format!("{dir}/archive"))).unwrap();
    directory::copy(&it.cluster.directory("registry"), Path::new(&format!("{dir}/registry"))).unwrap();
    let node = it.cluster.nodes[0].dir().to_str().unwrap();
    system("tar", &["--numeric-owner", "-czf", &format!("{dir}/node.tar.gz"), "-C", node, "."]).await.exits(0);
}

async fn check_archive(fixture: &str) {
    let mut it = Archived::new(Plan::new(1).without_registry(), None);
    it.url = format!("{fixture}/archive");
    assert!(it.restore("").await.exits(1).err.contains("is encrypted; pass --secret"));
    it.set("MUSTER_SECRET", &format!("{fixture}/secret"));
    let log = it.offline("archive log URL").await.exits(0).out;
    let changes = Vec::from_iter(log.lines().map(|line| line.split_once('\t').unwrap().1.replace('\t', " ")));
    let expected = "7 root put color, 8 root delete old/1, 8 root delete old/2, 9 root put brief, \
                    10 (lease expired) delete brief";
    assert_eq!(changes.join(", "), expected);
    assert_eq!(it.offline("archive log URL --prefix old/").await.out.lines().count(), 2);
    restore_and_check(it).await;
}

async fn check_backup(fixture: &str) {
    let mut it = Archived::new(Plan::new(1).without_registry(), None);
    it.url = format!("{fixture}/backup");
    it.set("MUSTER_SECRET", &format!("{fixture}/secret"));
    restore_and_check(it).await;
}

async fn check_data_directories(fixture: &str) {
    let mut it = Archived::new(Plan::new(1), None);
    let (node, registry) = (it.cluster.nodes[0].dir().to_owned(), it.cluster.directory("registry"));
    fs::create_dir_all(&node).unwrap();
    let packed = format!("{fixture}/node.tar.gz");
    system("tar", &["--no-same-owner", "-xzf", &packed, "-C", node.to_str().unwrap()]).await.exits(0);
    directory::replace(Path::new(&format!("{fixture}/registry")), &registry).unwrap();
    it.set("MUSTER_SECRET", &format!("{fixture}/secret"));
    it.cluster.registry.process.set_env("MUSTER_SECRET", format!("{fixture}/secret"));

    // The registry knows the cluster before the node can tell it.
    it.cluster.registry.start().await;
    let records = it.offline(&format!("-r {} status registry -o json", it.cluster.registry.url())).await.exits(0).out;
    start_and_check(&mut it).await;
    let status = it.run("status -o json").await.exits(0).json();
    assert!(records.contains(status[0]["cluster_id"].as_str().unwrap()), "{records}");
    assert_eq!(it.run("get color --revision 6").await.exits(0).out, "red");
}

async fn restore_and_check(mut it: Archived) {
    assert!(it.restore("--isolated").await.exits(0).out.contains("keys of /kv: 3, of the ring: 1; leases: 1"));
    start_and_check(&mut it).await;
}

async fn start_and_check(it: &mut Archived) {
    it.cluster.nodes[0].start().await;
    for (command, value) in
        [("get color", "blue"), ("get leased", "kept"), ("get large", &"x".repeat(5_000)), ("ring get cart", "apples")]
    {
        assert_eq!(it.run(command).await.exits(0).out, value);
    }
    it.run("get old/1").await.exits(3);
    it.put("color", "green").await;
}
