//! The way from release 4.3 is a backup and a restore. Its other files, and its nodes, are refused with that advice.
//!
//! The binaries of 4.3.0 wrote everything in `testdata/4.3`. Never change these files.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use muster_cluster::swim::wire::{PrefaceResponse, Refusal};
use muster_e2e::cli::{CommandOutput, muster, run, system};
use muster_e2e::cluster::{SOON, own_loopback};
use muster_e2e::{Cluster, Node, Plan, TestDir, directory, eventually};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::operations::refusals::{error_message, names, start};

pub(crate) const FILES_OF_4_3: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/4.3");
const ADVICE: &str = "run `muster backup` with the old release";

fn fixture(name: &str) -> String {
    format!("{FILES_OF_4_3}/{name}")
}

/// Returns the content of every file below `dir`, and `None` for every subdirectory.
fn read_tree(dir: &Path) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
    let mut tree = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            tree.extend(read_tree(&path));
            tree.insert(path, None);
        } else {
            let content = fs::read(&path).unwrap();
            tree.insert(path, Some(content));
        }
    }
    tree
}

fn assert_refused(said: CommandOutput) {
    names(&error_message(&said.exits(1)), &["4.3 or earlier", "nothing was changed", ADVICE]);
}

async fn wait_for_log(node: &Node, text: &str) {
    eventually(text, SOON, async || node.process.run_log().contains(text).then_some(())).await;
}

/// Lays out a node with the secret of the old cluster, and restores the backup into it.
async fn restored(more: &[&str]) -> Cluster {
    let cluster = Plan::new(1).without_registry().args(&["--secret", &fixture("secret")]).args(more).lay();
    let dir = cluster.nodes[0].dir().to_str().unwrap();
    let said = muster(&["restore", &fixture("backup"), "--replace", "--data-dir", dir]).await.exits(0);
    assert!(said.out.contains("keys of /kv: 6, of the ring: 2; leases: 2; users: 3"), "{}", said.out);
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn the_backup_the_exports_the_secret_and_the_profile_work() {
    let mut cluster = restored(&[]).await;
    cluster.nodes[0].start().await;
    let endpoint = format!("https://{}", cluster.nodes[0].http());
    let run_as = async |credentials: &str, command: &str| {
        let line = format!("-e {endpoint} {credentials} {command}");
        muster(&Vec::from_iter(line.split(' '))).await
    };
    let secret = format!("--secret {}", fixture("secret"));
    let root = async |command: &str| run_as(&secret, command).await;
    root("wait leader").await.exits(0);

    // Both keyspaces.
    for (command, value) in [
        ("get config/color", "blue"),
        ("get large", &"x".repeat(5_000)),
        ("ring get cart", "apples"),
        ("ring get session", "open"),
    ] {
        assert_eq!(root(command).await.exits(0).out, value);
    }
    for command in ["get deleted", "ring get deleted"] {
        root(command).await.exits(3);
    }

    // Leases and TTLs.
    let lease_of = async |key| root(&format!("get {key} -o json")).await.exits(0).json()["lease"].clone();
    let lease = lease_of("services/a").await;
    assert!(lease_of("expiring").await.is_string() && lease_of("services/b").await == lease);
    root(&format!("lease revoke {}", lease.as_str().unwrap())).await.exits(0);
    root("get services/b").await.exits(3);

    // Settings and users.
    assert!(root("cluster config history-keep").await.exits(0).out.contains("48h"));
    let profile = format!("--profile {}", fixture("profile"));
    assert_eq!(run_as(&profile, "get config/color").await.exits(0).out, "blue");
    assert_ne!(run_as(&profile, "put config/color green").await.status, Some(0));
    let password = format!("--ca {} --user ann:hunter2", fixture("profile/ca.pem"));
    run_as(&password, "put config/color green").await.exits(0);

    // Exports are imported whole, with their content types and times of expiry.
    for delete in ["del --prefix config/", "ring del cart", "ring del session"] {
        root(delete).await.exits(0);
    }
    let kv =
        [r#"{"key":"config/color","text":"blue"}"#, r#"{"key":"config/page","text":"<p>","content_type":"text/html"}"#];
    let ring = [r#"{"key":"cart","text":"apples"}"#, r#"{"key":"session","text":"open","expires_ms":"#];
    for (file, export, lines) in [("export.jsonl", "export config/", kv), ("ring-export.jsonl", "export --ring", ring)]
    {
        root(&format!("import {}", fixture(file))).await.exits(0);
        let exported = root(export).await.exits(0).out;
        assert!(exported.lines().count() == 4 && lines.iter().all(|line| exported.contains(line)), "{exported}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_data_directory_is_left_untouched() {
    let backup = fixture("backup");
    // Either of the two files shows the release. A staged restore has no format file yet.
    for (packed, lost) in [("node", "lock"), ("node", "format"), ("node", "identity.json"), ("staged", "lock")] {
        let dir = TestDir::new("old");
        let path = dir.path().to_str().unwrap();
        system("tar", &["-xzf", &fixture(&format!("{packed}.tar.gz")), "-C", path]).await.exits(0);
        fs::remove_file(dir.path().join(lost)).unwrap();
        let before = read_tree(dir.path());
        assert_refused(start(dir.path(), &["--secret", &fixture("secret")]).await);
        for command in [&["recover"][..], &["rejoin", "--even-if-only-copy"]] {
            assert_refused(run("muster-node", &[command, &["--data-dir", path]].concat(), b"").await);
        }
        for command in [&["restore", &backup, "--replace"][..], &["cluster", "check"]] {
            assert_refused(muster(&[command, &["--data-dir", path]].concat()).await);
        }
        assert!(read_tree(dir.path()) == before, "{packed} without {lost} has changed");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_of_the_registry_is_left_untouched() {
    for lost in ["lock", "foundings", "nodes"] {
        let dir = TestDir::new("old");
        directory::copy(Path::new(&fixture("registry")), dir.path()).unwrap();
        fs::remove_file(dir.path().join(lost)).unwrap();
        let before = read_tree(dir.path());
        let args = ["--http", "127.0.0.1:0", "--data-dir", dir.path().to_str().unwrap(), "--allow-insecure"];
        assert_refused(run("muster-registry", &args, b"").await);
        assert_eq!(read_tree(dir.path()), before);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_archive_is_left_untouched_and_is_not_empty() {
    let (dir, target) = (TestDir::new("old"), TestDir::new("target"));
    directory::copy(Path::new(&fixture("archive")), dir.path()).unwrap();
    let (archive, secret) = (dir.path().to_str().unwrap(), fixture("secret"));
    let before = read_tree(dir.path());
    for command in [
        &["restore", archive, "--replace", "--data-dir", target.path().to_str().unwrap()][..],
        &["verify", archive],
        &["archive", "status", archive],
        &["archive", "log", archive],
        &["archive", "drop", archive, "--timeline", "1", "--yes"],
    ] {
        assert_refused(muster(command).await);
        assert_refused(muster(&[command, &["--secret", &secret]].concat()).await);
    }

    let mut empty = Plan::new(1).without_registry().args(&["--archive", archive, "--restore-if-empty"]).lay();
    empty.nodes[0].start().await;
    wait_for_log(&empty.nodes[0], ADVICE).await;
    assert_eq!(empty.status(0).await.cluster_id, None);

    // A restored cluster would usually take over the archive of its predecessor.
    let mut successor = restored(&["--archive", archive]).await;
    successor.nodes[0].start().await;
    wait_for_log(&successor.nodes[0], "give this release's --archive a new path").await;
    // The archive has none of its writes, and no other voter takes over.
    assert_eq!(successor.nodes[0].stop().await.code(), Some(3));
    assert!(read_tree(dir.path()) == before, "the archive has changed");
}

/// Plays a node of 4.3, which refuses every stream of this release. Returns its peer address.
async fn play_old_node() -> (String, tokio::task::JoinHandle<()>) {
    let listener = TcpListener::bind((own_loopback(), 0)).await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let old_node = tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            if stream.read_exact(&mut [0; 48]).await.is_ok() {
                let _: Result<_, _> = stream.write_all(&fs::read(fixture("peer-refusal")).unwrap()).await;
            }
        }
    });
    (address, old_node)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_node_prevents_a_bootstrap_and_gets_no_stream() {
    let (address, old_node) = play_old_node().await;
    let mut cluster = Plan::new(1).without_registry().args(&["--join", &address, "--bootstrap-expect", "1"]).lay();
    cluster.nodes[0].start().await;
    wait_for_log(&cluster.nodes[0], "not bootstrapping").await;
    assert!(cluster.nodes[0].process.has_logged(ADVICE));
    assert_eq!(cluster.status(0).await.cluster_id, None);

    let mut stream = TcpStream::connect(cluster.nodes[0].peer()).await.unwrap();
    stream.write_all(&fs::read(fixture("peer-preface")).unwrap()).await.unwrap();
    let mut response = [0; PrefaceResponse::LEN];
    stream.read_exact(&mut response).await.unwrap();
    assert_eq!(PrefaceResponse::decode(&response).unwrap().result, Err(Refusal::Version));

    old_node.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_upgrade_ends_in_a_restore_and_never_in_an_empty_cluster() {
    let (address, old_node) = play_old_node().await;
    let mut cluster = Plan::new(2).without_registry().lay();
    let first = std::net::TcpListener::bind((own_loopback(), 0)).unwrap().local_addr().unwrap().to_string();
    for (node, own) in cluster.nodes.iter_mut().zip([&first, &address]) {
        let args = node.process.args_mut();
        let peer = args.iter().position(|arg| arg == "--peer").unwrap();
        args[peer + 1].clone_from(own);
        args.truncate(peer + 2);
        args.extend(["--join", &first, "--join", &address, "--allow-insecure"].map(String::from));
    }
    cluster.nodes[0].start().await;
    wait_for_log(&cluster.nodes[0], "not bootstrapping").await;

    // An empty node replaces the last old node.
    old_node.abort();
    old_node.await.unwrap_err();
    cluster.nodes[1].start().await;
    wait_for_log(&cluster.nodes[1], "2 of 2 expected nodes are up").await;
    let status = cluster.status(0).await;
    assert!(status.no_leader_reason.is_some_and(|reason| reason.contains(ADVICE)));

    cluster.nodes[1].stop().await;
    cluster.nodes[1].wipe();
    muster(&["restore", &fixture("backup"), "--replace", "--data-dir", cluster.nodes[1].dir().to_str().unwrap()])
        .await
        .exits(0);
    cluster.nodes[1].start().await;
    wait_for_log(&cluster.nodes[0], "finished joining").await;
}
