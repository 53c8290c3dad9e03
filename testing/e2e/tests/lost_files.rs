//! A node that has lost a part of its data dir has all its data or fails. It never answers as if it were empty.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use muster_e2e::cluster::SOON;
use muster_e2e::{Cluster, directory, eventually};

/// All files and folders below `dir`.
fn parts(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap().path());
    entries.flat_map(|path| [parts(&path), vec![path]].concat()).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs before a release"]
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
#[ignore = "runs before a release"]
async fn a_lone_node_with_a_corrupt_value_says_so_and_stays_ready() {
    for (key, directory) in [("/kv/large", "state"), ("/d/large", "ring/state")] {
        let cluster = Cluster::start(1).await;
        let node = &cluster.nodes[0];
        let file = node.dir().join(directory).join(format!("1/values/{:020}", 0));
        // The cache does not keep a value of this size.
        cluster.http.put(node.url(key), vec![7; 1 << 20]).ok().await;
        eventually("a read meets the damage", SOON, async || {
            std::fs::File::options().write(true).open(&file).ok()?.write_all_at(b"rot", 1_000).unwrap();
            cluster.http.get(node.url(key)).send().await.ok().filter(|answer| !answer.is_ok())
        })
        .await;
        let checks = cluster.http.get(node.url("/readyz")).ok().await.text();
        assert!(checks.contains("has corrupt data") && checks.contains("no healthier node is ready"), "{checks}");
    }
}

/// What happens to a file.
#[derive(Debug, Clone, Copy)]
enum Fault {
    Deleted,
    Truncated,
    FlippedBit,
}

/// Writes enough to fill files of values and history, and waits until all nodes have the data.
async fn write_small_and_large_values(cluster: &mut Cluster) {
    for number in 0..400 {
        let size = if number % 40 == 0 { 1 << 20 } else { 1_500 };
        cluster.http.put(cluster.nodes[0].url(&format!("/kv/k/{number:03}")), vec![number as u8; size]).ok().await;
    }
    cluster.same_everywhere("k/399").await;
}

/// Reads all keys and the oldest events through one node, and ignores the errors.
async fn read_keys_and_history(cluster: &Cluster, node: usize) {
    let node = &cluster.nodes[node];
    for number in 0..400 {
        drop(cluster.http.get(node.url(&format!("/kv/k/{number:03}"))).send().await);
    }
    let watch = cluster.http.get(node.url("/watch")).query("prefix", "k/").query("from", "2");
    drop(watch.within(std::time::Duration::from_secs(1)).send().await);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs before a release"]
async fn a_read_marks_a_corrupt_file_and_the_mark_survives_a_restart() {
    let mut cluster = Cluster::start(3).await;
    write_small_and_large_values(&mut cluster).await;
    let victim = (cluster.leader().await + 1) % 3;
    for (kind, fault) in [
        ("values", Fault::Deleted),
        ("values", Fault::Truncated),
        ("tables", Fault::FlippedBit),
        ("history", Fault::FlippedBit),
    ] {
        // A restart flushes the state and empties the caches.
        cluster.nodes[victim].stop().await;
        // A start counts the keys, which brings the blocks of a small table into the cache. So bits flip before it.
        if !matches!(fault, Fault::FlippedBit) {
            cluster.nodes[victim].start().await;
        }
        let state = cluster.nodes[victim].dir().join("state");
        let engine = std::fs::read_to_string(state.join("current")).unwrap();
        let files = parts(&state.join(engine.trim()).join(kind));
        let file = files.into_iter().max_by_key(|file| file.metadata().unwrap().len()).unwrap();
        let intact = std::fs::read(&file).unwrap();
        let mut flipped = intact.clone();
        flipped[intact.len() / 4] ^= 1;
        match fault {
            Fault::Deleted => std::fs::remove_file(&file).unwrap(),
            Fault::Truncated => std::fs::write(&file, &intact[..intact.len() / 2]).unwrap(),
            Fault::FlippedBit => {
                std::fs::write(&file, flipped).unwrap();
                cluster.nodes[victim].start().await;
            }
        }
        let name = file.display();
        eventually(&format!("{name} is marked ({fault:?})"), 2 * SOON, async || {
            read_keys_and_history(&cluster, victim).await;
            cluster.nodes[victim].process.has_logged(&format!("{name} is corrupt")).then_some(())
        })
        .await;

        let node = &mut cluster.nodes[victim];
        node.kill();
        node.spawn();
        match fault {
            Fault::FlippedBit => node.ready().await,
            Fault::Deleted | Fault::Truncated => {
                assert_eq!(node.process.wait(SOON).await.code(), Some(1));
                assert!(node.process.has_logged("move it, never delete it"));
            }
        }
        assert!(node.process.has_logged(&format!("{name} was found corrupt before this start")));
        std::fs::write(&file, intact).unwrap();
        if !node.is_running() {
            node.start().await;
        }
        eventually(&format!("the mark of {name} is cleared"), 2 * SOON, async || {
            node.process.has_logged(&format!("{name} is no longer marked as corrupt")).then_some(())
        })
        .await;
    }
}
