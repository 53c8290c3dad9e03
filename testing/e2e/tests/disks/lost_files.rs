//! A node that has lost a part of its data dir has all its data or fails. It never answers as if it were empty.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use muster_e2e::cluster::SOON;
use muster_e2e::{Cluster, directory, eventually};

/// All files and directories below `dir`.
fn parts(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap().path());
    entries.flat_map(|path| [parts(&path), vec![path]].concat()).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn no_lost_file_makes_a_key_absent() {
    let mut cluster = Cluster::start(1).await;
    let keys = ["/kv/key", "/d/key"];
    for key in keys {
        cluster.http.put(cluster.nodes[0].url(key), "value").ok().await;
    }
    let whole = cluster.directory("whole");
    let Cluster { nodes, http, .. } = &mut cluster;
    let node = &mut nodes[0];
    node.stop().await;
    directory::copy(node.dir(), &whole).unwrap();
    for lost in parts(node.dir()) {
        std::fs::remove_file(&lost).or_else(|_| std::fs::remove_dir_all(&lost)).unwrap();
        node.spawn();
        for key in keys {
            eventually(&format!("{key} or a failure without {lost:?}"), SOON, async || {
                if !node.is_running() {
                    return Some(());
                }
                let read = http.get(node.url(key)).send().await.ok()?;
                assert_ne!(read.status, 404, "{key} without {lost:?}");
                read.is_ok().then_some(())
            })
            .await;
        }
        if node.is_running() {
            node.kill();
        }
        node.wipe();
        directory::copy(&whole, node.dir()).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_lone_node_with_a_corrupt_value_says_so_and_stays_ready() {
    for (key, directory) in [("/kv/large", "state"), ("/d/large", "ring/state")] {
        let cluster = Cluster::start(1).await;
        let node = &cluster.nodes[0];
        let file = node.dir().join(directory).join(format!("1/values/{:020}", 0));
        // The cache does not keep a value of this size.
        cluster.http.put(node.url(key), vec![7; 1 << 20]).ok().await;
        eventually("a read finds the corruption", SOON, async || {
            std::fs::File::options().write(true).open(&file).ok()?.write_all_at(b"rot", 1_000).unwrap();
            cluster.http.get(node.url(key)).send().await.ok().filter(|response| !response.is_ok())
        })
        .await;
        let checks = cluster.http.get(node.url("/readyz")).ok().await.text();
        assert!(checks.contains("has corrupt data") && checks.contains("no healthier node is ready"), "{checks}");
    }
}
