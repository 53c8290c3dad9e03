//! A corrupt log entry locks no data away: the node purges it if the state contains it, and `recover` salvages the rest.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::fs;

use muster_e2e::cli::{self, CommandOutput};
use muster_e2e::cluster::SOON;
use muster_e2e::{Cluster, Plan, TestDir, eventually};

use crate::disks::healing::{file, files, has_quarantine, run, wait_for_log, xor};

const KEYS: usize = 40;
const LOGS: [&str; 2] = ["log/0", "ring/log/0"];

fn value(number: usize) -> String {
    format!("value-{number:02}")
}

async fn fill(cluster: &mut Cluster) {
    for keyspace in ["d", "kv"] {
        for number in 0..KEYS {
            let url = cluster.nodes[0].url(&format!("/{keyspace}/k{number}"));
            cluster.http.put(url, value(number)).query("timeout", "20s").ok().await;
        }
    }
    cluster.same_everywhere("k").await;
}

fn corrupt_entry(cluster: &Cluster, node: usize, log: &str, number: usize) {
    let (path, value) = (file(cluster, node, log), value(number));
    let offset = fs::read(&path).unwrap().windows(value.len()).position(|bytes| bytes == value.as_bytes());
    xor(&path, offset.unwrap(), &[1]);
}

async fn assert_has_keys(cluster: &Cluster, keyspace: &str, is_kept: impl Fn(usize) -> bool) {
    for node in &cluster.nodes {
        for number in 0..KEYS {
            let get = cluster.http.get(node.url(&format!("/{keyspace}/k{number}"))).query("timeout", "20s");
            if is_kept(number) {
                assert_eq!(get.ok().await.text(), value(number));
            } else {
                get.expect(404).await;
            }
        }
    }
}

async fn assert_lost_nothing(cluster: &mut Cluster) {
    cluster.usable().await;
    assert_eq!(cluster.same_everywhere("k").await.len(), KEYS);
    assert_has_keys(cluster, "d", |_| true).await;
    assert!((0..cluster.nodes.len()).all(|node| !has_quarantine(cluster, node)));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn one_or_two_nodes_start_with_a_corrupt_entry_that_is_applied() {
    for nodes in [1, 2] {
        let mut cluster = Cluster::start(nodes).await;
        fill(&mut cluster).await;
        for number in [3, KEYS - 1] {
            cluster.nodes[0].stop().await;
            LOGS.iter().for_each(|log| corrupt_entry(&cluster, 0, log, number));
            cluster.start_all().await;
            assert_lost_nothing(&mut cluster).await;
        }
        // The registry lists the old cluster until the lease of its node expires.
        cli::muster(&["-e", &cluster.endpoint(0), "--timeout", "50s", "cluster", "check"]).await.exits(0);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn running_nodes_that_are_all_corrupt_need_no_peer() {
    for nodes in [1, 3] {
        let mut cluster = Cluster::start(nodes).await;
        fill(&mut cluster).await;
        for node in 0..nodes {
            LOGS.iter().for_each(|log| corrupt_entry(&cluster, node, log, KEYS - 1 - 5 * node));
        }
        let report = run(&cluster, "cluster check").await.exits(0).out;
        assert_eq!(report.matches("by purging the entries").count(), 2 * nodes, "{report}");
        run(&cluster, "put later value").await.exits(0);
        cluster.nodes.iter_mut().for_each(|node| node.kill());
        cluster.start_all().await;
        assert_lost_nothing(&mut cluster).await;
        run(&cluster, "get later").await.exits(0);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_follower_that_needs_the_corrupt_entry_gets_a_snapshot() {
    let mut cluster = Cluster::start(1).await;
    fill(&mut cluster).await;
    corrupt_entry(&cluster, 0, "log/0", 3);
    let new = cluster.add(&[]);
    cluster.nodes[new].start().await;
    run(&cluster, "wait voters=2").await.exits(0);
    wait_for_log(&cluster, 0, "by purging the entries").await;
    assert_lost_nothing(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn an_archive_that_needs_the_corrupt_entry_continues_from_a_snapshot() {
    let dir = TestDir::new("files");
    let (archive, away) = (dir.path().join("archive"), dir.path().join("away"));
    fs::create_dir(&archive).unwrap();
    let location = archive.to_str().unwrap();
    let mut cluster = Plan::new(1).args(&["--archive", location]).start().await;
    eventually("a snapshot", SOON, async || cli::muster(&["verify", location]).await.status.filter(|it| *it == 0))
        .await;
    fs::rename(&archive, &away).unwrap();
    fs::write(&archive, "not a directory").unwrap();
    fill(&mut cluster).await;
    corrupt_entry(&cluster, 0, "log/0", KEYS - 2);
    fs::remove_file(&archive).unwrap();
    fs::rename(&away, &archive).unwrap();
    wait_for_log(&cluster, 0, "by purging the entries").await;
    let keys = cluster.everything(0, "").await.len();
    eventually("an archive with all keys", 3 * SOON, async || {
        cli::muster(&["verify", location]).await.out.contains(&format!("keys of /kv: {keys},")).then_some(())
    })
    .await;
}

async fn recover(cluster: &Cluster, flags: &[&str]) -> CommandOutput {
    let dir = cluster.nodes[0].dir().to_str().unwrap();
    cli::run("muster-node", &[&["recover", "--data-dir", dir], flags].concat(), b"").await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn recover_salvages_an_only_voter_that_needs_a_corrupt_entry() {
    for flags in [&[][..], &["--keep-later-entries"]] {
        let mut cluster = Cluster::start(1).await;
        fill(&mut cluster).await;
        let old = cluster.status(0).await.cluster_id.unwrap();
        cluster.nodes[0].kill();
        LOGS.iter().for_each(|log| corrupt_entry(&cluster, 0, log, 30));
        cluster.nodes[0].spawn();
        assert_eq!(cluster.nodes[0].process.wait(SOON).await.code(), Some(1));
        assert!(cluster.nodes[0].process.has_logged("muster-node recover"));

        let dir = cluster.nodes[0].dir().to_owned();
        let read_files = || Vec::from_iter(files(&dir).into_iter().map(|path| (fs::read(&path).unwrap(), path)));
        let before = read_files();
        let preview = recover(&cluster, flags).await.exits(0).out;
        assert_eq!(preview.matches("LOST  entry").count(), 2, "{preview}");
        assert!(read_files() == before);

        let done =
            recover(&cluster, &[flags, &["--replace", "--confirm", &old.to_string()]].concat()).await.exits(0).out;
        let originals = done.split_once("The original files are in ").unwrap().1.trim().trim_end_matches('.');
        for (content, path) in before.iter().filter(|(_, path)| path.parent() != Some(&dir)) {
            let kept = std::path::Path::new(originals).join(path.strip_prefix(&dir).unwrap());
            assert!(fs::read(&kept).unwrap() == *content, "{}", kept.display());
        }
        cluster.start_all().await;
        cluster.usable().await;
        assert_ne!(cluster.status(0).await.cluster_id, Some(old));
        assert_has_keys(&cluster, "kv", |number| number < 30 || (number > 30 && !flags.is_empty())).await;
        assert_has_keys(&cluster, "d", |number| number != 30).await;
        // The registry names the old cluster until the lease of the killed process has expired.
        cli::muster(&["-e", &cluster.endpoint(0), "--timeout", "50s", "cluster", "check"]).await.exits(0);
    }
}
