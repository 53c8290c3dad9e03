//! A node must refuse invalid data and settings with a single line that says what to do. It must repair what it can,
//! and log the repair.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::fs;
use std::io::{Read, Seek, SeekFrom, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use muster_e2e::cli::{CommandOutput, run};
use muster_e2e::cluster::SOON;
use muster_e2e::directory::edit;
use muster_e2e::figures::rounds;
use muster_e2e::{Cluster, Load, Plan, Process, TestDir, binaries, eventually};

/// A single node that has been started once and has some data.
async fn single_node() -> Cluster {
    let mut cluster = Plan::new(1).without_registry().lay();
    cluster.nodes[0].start().await;
    cluster.usable().await;
    for n in 0..20 {
        cluster.http.put(cluster.nodes[0].url(&format!("/kv/kept/{n:02}")), format!("value {n}")).ok().await;
    }
    cluster
}

/// Starts a node that is expected to refuse.
pub(crate) async fn start(dir: &Path, more: &[&str]) -> CommandOutput {
    let dir = dir.display().to_string();
    let args = ["--data-dir", &dir, "--http", "127.0.0.1:0", "--peer", "127.0.0.1:0"];
    run("muster-node", &[&args[..], more].concat(), b"").await
}

/// The line that explains the refusal. It must be the only error and the last line.
pub(crate) fn error_message(said: &CommandOutput) -> String {
    let everything = format!("{}{}", said.out, said.err);
    assert!(!everything.contains("panicked"), "{everything}");
    let errors: Vec<&str> =
        everything.lines().filter(|line| line.contains("ERROR") || line.starts_with("muster-")).collect();
    assert_eq!(errors.len(), 1, "expected exactly one error line: {everything}");
    errors[0].to_owned()
}

pub(crate) fn names(line: &str, words: &[&str]) {
    for word in words {
        assert!(line.to_lowercase().contains(&word.to_lowercase()), "`{word}` is missing from: {line}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn two_nodes_with_one_data_dir() {
    let mut cluster = single_node().await;
    let said = start(cluster.nodes[0].dir(), &[]).await.exits(1);
    names(&error_message(&said), &[&cluster.nodes[0].dir().display().to_string(), "--data-dir"]);
    assert!(cluster.nodes[0].is_running(), "the first node keeps running");
    cluster.usable().await;
}

fn assert_private(path: &Path) {
    // A running server may have removed the file.
    let Ok(metadata) = path.metadata() else { return };
    assert_eq!(metadata.permissions().mode() & 0o077, 0, "other users have access to {}", path.display());
    fs::read_dir(path).into_iter().flatten().for_each(|entry| assert_private(&entry.unwrap().path()));
}

#[tokio::test(flavor = "multi_thread")]
async fn new_data_is_private_and_wider_modes_get_a_warning() {
    let mut cluster = Cluster::start(1).await;
    let backup = cluster.directory("backup").display().to_string();
    let restored = cluster.directory("restored").display().to_string();
    run("muster", &["-e", &cluster.endpoint(0), "backup", &backup], b"").await.exits(0);
    run("muster", &["restore", &backup, "--replace", "--data-dir", &restored], b"").await.exits(0);
    assert!(cluster.nodes[0].stop().await.success());
    // The harness has created the data dir of the cluster's registry.
    let args = ["--http", "127.0.0.1:0", "--data-dir", &cluster.directory("own-registry").display().to_string()];
    let mut registry = Process::new("registry", binaries::program("muster-registry"), args.map(str::to_owned));
    registry.spawn();
    registry.ready().await;
    for name in ["n1", "own-registry", "backup", "restored"] {
        assert!(cluster.directory(name).exists(), "{name}");
        assert_private(&cluster.directory(name));
    }
    assert!(!cluster.nodes[0].process.has_logged("other users"));

    fs::set_permissions(cluster.nodes[0].dir(), fs::Permissions::from_mode(0o755)).unwrap();
    cluster.nodes[0].start().await;
    names(&cluster.nodes[0].process.run_log(), &["other users have access to --data-dir", "mode 755", "chmod"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn variables_of_etcd_get_a_warning_without_their_values() {
    let dir = TestDir::new("files");
    let args = ["--data-dir", dir.path().to_str().unwrap(), "--http", "127.0.0.1:0", "--peer", "127.0.0.1:0"];
    let node = Process::new("n1", binaries::program("muster-node"), args.map(str::to_owned));
    let mut node = node.with_env("ETCD_ROOT_PASSWORD", "hunter2");
    node.spawn();
    node.ready().await;
    assert!(node.has_logged("ETCD_ROOT_PASSWORD") && !node.has_logged("hunter2"), "{}", node.run_log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_data_dir_of_a_cluster_with_another_name() {
    let mut cluster = single_node().await;
    assert!(cluster.nodes[0].stop().await.success());
    let said = start(cluster.nodes[0].dir(), &["--cluster", "another"]).await.exits(1);
    names(&error_message(&said), &["cluster", "--data-dir"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn clusters_with_the_same_name_never_merge() {
    let mut other = single_node().await;
    assert!(other.nodes[0].stop().await.success());
    let mut cluster = Cluster::start(3).await;
    let foreign = other.nodes[0].dir().to_owned();
    let node = cluster.add(&["--data-dir", &foreign.display().to_string()]);
    let args = cluster.nodes[node].process.args_mut();
    let first = args.iter().position(|arg| arg == "--data-dir").unwrap();
    args.drain(first..first + 2);
    cluster.nodes[node].start().await;
    // Both sides must report this in the log and in /readyz, and must not exchange data.
    let told = |text: &str| text.contains("more than one cluster") || text.contains("another cluster");
    for who in [node, 0, 1, 2] {
        let stray = who == node;
        eventually("both sides report the other cluster", SOON, async || {
            let node = &cluster.nodes[who];
            let http = node.process.ready_now()?.http;
            let ready = cluster.http.get(format!("http://{http}/readyz")).send().await.ok()?;
            // A stray node must not make the members of a working cluster unready.
            let status = node.status(&cluster.http).await?;
            let has_warning = status.conditions.iter().any(|warning| told(&warning.what));
            let said = told(&ready.text()) && told(&node.process.run_log()) && has_warning;
            (said && (stray || ready.is_ok())).then_some(())
        })
        .await;
    }
    let status = cluster.status(0).await;
    assert_eq!((status.voters.len(), status.learners.len()), (3, 0), "{status:?}");
    assert!(cluster.everything(0, "kept/").await.is_empty());
    for (who, many) in [(0, 3), (node, 1)] {
        eventually("each node lists its own members", SOON, async || {
            (cluster.nodes[who].members(&cluster.http).await?.members.len() == many).then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_data_dir_of_a_newer_format() {
    let mut cluster = single_node().await;
    assert!(cluster.nodes[0].stop().await.success());
    let path = cluster.nodes[0].dir().join("format");
    let mut known = 0;
    let raise = |format: &mut serde_json::Map<_, _>| {
        known = format["format"].as_u64().unwrap();
        format.insert("format".to_owned(), 99.into());
    };
    edit(&path, raise).unwrap();
    let said = start(cluster.nodes[0].dir(), &[]).await.exits(1);
    names(&error_message(&said), &["format 99", "newer"]);
    // The refusal must not have changed the data.
    edit(&path, |format| drop(format.insert("format".to_owned(), known.into()))).unwrap();
    cluster.nodes[0].start().await;
    cluster.usable().await;
    assert_eq!(cluster.everything(0, "kept/").await.len(), 20);
}

/// Log segments of a node that contain records, oldest first.
fn segments(dir: &Path) -> Vec<PathBuf> {
    let mut found: Vec<(u64, PathBuf)> = fs::read_dir(dir.join("log"))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "seg"))
        .map(|path| {
            let mut header = [0; 64];
            fs::File::open(&path).unwrap().read_exact(&mut header).unwrap();
            (u64::from_le_bytes(header[16..24].try_into().unwrap()), path)
        })
        .filter(|(_, path)| !records(path).is_empty())
        .collect();
    found.sort();
    found.into_iter().map(|(_, path)| path).collect()
}

/// Start and end of each record in a segment, according to `docs/internals/storage.md`.
fn records(segment: &Path) -> Vec<(u64, u64)> {
    let bytes = fs::read(segment).unwrap();
    let generation = &bytes[16..24];
    let mut found = Vec::new();
    let mut at = 4096;
    while at + 48 <= bytes.len() && &bytes[at + 8..at + 16] == generation && generation != [0; 8] {
        let length = u32::from_le_bytes(bytes[at + 4..at + 8].try_into().unwrap()) as usize;
        let end = (at + 48 + length).next_multiple_of(8);
        found.push((at as u64, end as u64));
        at = end;
    }
    found
}

fn flip(path: &Path, at: u64) {
    let mut file = fs::OpenOptions::new().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.seek(SeekFrom::Start(at)).unwrap();
    file.read_exact(&mut byte).unwrap();
    byte[0] ^= 0x10;
    file.seek(SeekFrom::Start(at)).unwrap();
    file.write_all(&byte).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_corrupt_record_in_the_middle_of_the_log() {
    let mut cluster = single_node().await;
    cluster.nodes[0].kill();
    let segment = segments(cluster.nodes[0].dir()).pop().expect("a segment with records");
    let all = records(&segment);
    assert!(all.len() > 10, "{} records", all.len());
    let (begin, end) = all[all.len() / 2];
    flip(&segment, begin + (end - begin) / 2);
    let said = start(cluster.nodes[0].dir(), &[]).await.exits(1);
    let file = segment.file_name().unwrap().to_string_lossy().into_owned();
    names(&error_message(&said), &[&file, "disk"]);
    // The refusal must be permanent, because the node must not guess how to repair its data.
    start(cluster.nodes[0].dir(), &[]).await.exits(1);
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_small_files() {
    for (file, word) in [("identity.json", "identity"), ("format", "format")] {
        let mut cluster = single_node().await;
        cluster.nodes[0].kill();
        let path = cluster.nodes[0].dir().join(file);
        fs::write(&path, b"\0\xff{").unwrap();
        let said = start(cluster.nodes[0].dir(), &[]).await.exits(1);
        names(&error_message(&said), &[word]);
    }
}

/// An id with a changed digit is still a valid id. It would make the node an outsider, or the only member of an unknown
/// cluster.
#[tokio::test(flavor = "multi_thread")]
async fn small_files_with_a_flipped_bit() {
    let mut cluster = single_node().await;
    cluster.nodes[0].kill();
    for (file, of) in [("identity.json", "\"id\": \""), ("format", "\"cluster_id\": \"")] {
        let path = cluster.nodes[0].dir().join(file);
        let before = fs::read(&path).unwrap();
        let at = before.windows(of.len()).position(|window| window == of.as_bytes()).expect("an id") + of.len();
        let mut turned = before.clone();
        turned[at] ^= 1;
        fs::write(&path, turned).unwrap();
        let said = start(cluster.nodes[0].dir(), &[]).await.exits(1);
        names(&error_message(&said), &[file, "checksum"]);
        fs::write(&path, before).unwrap();
    }
    // A file that was edited by hand has no checksum, and gets it back.
    for file in ["identity.json", "format"] {
        edit(&cluster.nodes[0].dir().join(file), |_| {}).unwrap();
    }
    cluster.nodes[0].start().await;
    cluster.usable().await;
    for file in ["identity.json", "format"] {
        let text = fs::read_to_string(cluster.nodes[0].dir().join(file)).unwrap();
        assert!(text.contains("\"sum\""), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rollback_data_of_a_newer_format() {
    let mut cluster = single_node().await;
    assert!(cluster.nodes[0].stop().await.success());
    let path = cluster.nodes[0].dir().join("witness");
    // The magic number, format 3 and unknown data.
    let newer = b"MUSTRWIT\x03\x00 and something else".to_vec();
    fs::write(&path, &newer).unwrap();
    let said = start(cluster.nodes[0].dir(), &[]).await.exits(1);
    names(&error_message(&said), &["witness", "format 3", "newer release"]);
    assert_eq!(fs::read(&path).unwrap(), newer);
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_peer_addresses_are_skipped_and_logged() {
    let mut cluster = single_node().await;
    assert!(cluster.nodes[0].stop().await.success());
    let path = cluster.nodes[0].dir().join("identity.json");
    let peers = serde_json::json!(["garbage", "10.0.0.1"]);
    edit(&path, |identity| drop(identity.insert("peers".to_owned(), peers))).unwrap();
    cluster.nodes[0].start().await;
    cluster.usable().await;
    assert!(cluster.nodes[0].process.has_logged("invalid peer address `garbage`"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_incomplete_last_record_is_removed_and_logged() {
    let mut cluster = single_node().await;
    cluster.nodes[0].kill();
    let segment = segments(cluster.nodes[0].dir()).pop().expect("a segment with records");
    let (begin, end) = *records(&segment).last().expect("a record");
    // An incomplete record: a copy of the last header without any data.
    let mut file = fs::OpenOptions::new().read(true).write(true).open(&segment).unwrap();
    let mut header = [0; 48];
    file.seek(SeekFrom::Start(begin)).unwrap();
    file.read_exact(&mut header).unwrap();
    let index = u64::from_le_bytes(header[16..24].try_into().unwrap());
    header[16..24].copy_from_slice(&(index + 1).to_le_bytes());
    file.seek(SeekFrom::Start(end)).unwrap();
    file.write_all(&header).unwrap();
    drop(file);
    cluster.nodes[0].start().await;
    let log = cluster.nodes[0].process.run_log();
    let said = log.lines().find(|line| line.contains("WARN") && line.contains(".seg"));
    assert!(said.is_some(), "the repair is logged: {log}");
    cluster.usable().await;
    assert_eq!(cluster.everything(0, "kept/").await.len(), 20);
}

#[tokio::test(flavor = "multi_thread")]
async fn ports_that_are_in_use() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let dir = TestDir::new("files");
    let dir = dir.path().display().to_string();
    for (flag, other) in [("--http", "--peer"), ("--peer", "--http")] {
        let said = run("muster-node", &["--data-dir", &dir, flag, &address, other, "127.0.0.1:0"], b"").await.exits(1);
        names(&error_message(&said), &[&address, flag]);
    }
    let said = run("muster-registry", &["--data-dir", &dir, "--http", &address], b"").await.exits(1);
    names(&error_message(&said), &[&address, "--http"]);
    // A peer port also needs UDP.
    let taken = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let said =
        run("muster-node", &["--data-dir", &dir, "--peer", &address, "--http", "127.0.0.1:0"], b"").await.exits(1);
    names(&error_message(&said), &[&address, "--peer"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_could_never_find_the_others() {
    let dir = TestDir::new("files");
    let dir = dir.path().display().to_string();
    let at = ["--data-dir", &dir, "--http", "127.0.0.1:0", "--peer", "127.0.0.1:8066"];
    let said = run("muster-node", &[&at[..], &["--bootstrap-expect", "3"]].concat(), b"").await.exits(1);
    names(&error_message(&said), &["--bootstrap-expect 3", "--registry-address", "--join"]);
    let said = run("muster-node", &[&at[..], &["--join", "127.0.0.1:8066"]].concat(), b"").await.exits(1);
    names(&error_message(&said), &["--join 127.0.0.1:8066", "--bootstrap-expect"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn flags_that_make_no_sense() {
    let long = "n".repeat(65);
    let node: &[&[&str]] = &[
        &["--colour", "blue"],
        &["--http", "here"],
        &["--http", "127.0.0.1:99999"],
        &["--peer", "8051"],
        &["-ra", "ftp://registry:8080"],
        &["--join", "no-port"],
        &["--join", ""],
        &["-ra", ""],
        &["--name", ""],
        &["--name", &long],
        &["--cluster", ""],
        &["--priority", "high"],
        &["--zone", " a"],
        &["--voters", "0"],
        &["--voters", "-3"],
        &["--replace-after", "5"],
        &["--replace-after", "0s"],
        &["--bootstrap-expect", "0"],
        &["--heartbeat", "0s"],
        &["--heartbeat", "200ms", "--election-timeout", "300ms"],
        &["--max-value-size", "17MiB"],
        &["--cache-size", "1.5GB"],
        &["--snapshot-every", "10"],
        &["--config", "/nonexistent/muster.toml"],
        &["surplus"],
    ];
    for args in node {
        let said = run("muster-node", args, b"").await.exits(2);
        assert!(said.err.contains("error:"), "{args:?}: {}", said.err);
    }
    let registry: &[&[&str]] =
        &[&["--http", "8080"], &["--lease", "1ms"], &["--lease", "5"], &["--data-dir"], &["surplus"]];
    for args in registry {
        run("muster-registry", args, b"").await.exits(2);
    }
    for program in ["muster", "muster-node", "muster-registry"] {
        let version = run(program, &["--version"], b"").await.exits(0);
        assert!(version.out.starts_with(program), "{}", version.out);
        let help = run(program, &["--help"], b"").await.exits(0);
        assert!(help.out.len() > 500, "a complete help text: {}", help.out);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_killed_single_node_keeps_acknowledged_writes() {
    let mut cluster = single_node().await;
    let mut histories = Vec::new();
    for round in 0..rounds(4) {
        let load = Load::plain(&cluster.http, &[cluster.endpoint(0)], &format!("round{round}"), 6);
        load.more_acks(200, SOON).await;
        cluster.nodes[0].kill();
        histories.push(load.stop().await);
        cluster.nodes[0].start().await;
        cluster.usable().await;
    }
    let there = cluster.everything(0, "").await;
    for history in &histories {
        history.check(&there);
    }
    assert_eq!(there.iter().filter(|(key, _)| key.starts_with("kept/")).count(), 20);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs release binaries"]
async fn an_orderly_stop_is_quick_and_answers_waiting_reads() {
    let mut cluster = Cluster::start(3).await;
    // A read that waits for a revision that will never exist.
    let waiting =
        cluster.http.get(cluster.nodes[0].url("/kv/never")).query("min_revision", 1_000_000).query("timeout", "30s");
    let waiting = tokio::spawn(waiting.send());
    let waits = async || cluster.nodes[0].metric::<u64>(&cluster.http, "muster_http_waiting").await.filter(|n| *n == 1);
    eventually("the read waits at the node", SOON, waits).await;
    let since = std::time::Instant::now();
    assert_eq!(cluster.nodes[0].stop().await.code(), Some(0));
    let took = since.elapsed();
    muster_e2e::figures::figure("time from SIGTERM to the end of a node", &format!("{} ms", took.as_millis()));
    assert!(took < Duration::from_secs(5), "{took:?}");
    let response = waiting.await.unwrap().expect("the waiting read is answered");
    assert_eq!(response.status, 503, "{}", response.text());
    // The registry stops within a second, although the other nodes have idle connections to it.
    assert_eq!(cluster.registry.process.terminate(Duration::from_secs(1)).await.code(), Some(0));
}

/// Each limit ends the start at another file.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Linux"]
async fn too_many_open_files_are_not_reported_as_corruption() {
    let mut cluster = single_node().await;
    assert!(cluster.nodes[0].stop().await.success());
    let mut refused = 0;
    for files in 8..=32 {
        let script = format!("ulimit -n {files}; exec timeout 5 \"$@\"");
        let node = binaries::program("muster-node");
        let mut command = tokio::process::Command::new("bash");
        command.args(["-c", &script, "bash"]).arg(node).arg("--data-dir").arg(cluster.nodes[0].dir());
        let output = command.args(["--http", "127.0.0.1:0", "--peer", "127.0.0.1:0"]).output().await.unwrap();
        let said = String::from_utf8_lossy(&output.stderr).to_lowercase();
        for wrong in ["damaged", "corrupt at", "is corrupt", "aside", "panicked"] {
            assert!(!said.contains(wrong), "with {files} files: {said}");
        }
        refused += u32::from(said.contains("too many open files"));
    }
    assert!(refused > 5, "{refused} starts met the limit");
    cluster.nodes[0].start().await;
    cluster.usable().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_misspelled_variable_is_named_and_a_misspelled_secret_starts_nothing() {
    let mut cluster = Plan::new(1).lay();
    for process in [&mut cluster.registry.process, &mut cluster.nodes[0].process] {
        process.set_env("MUSTER_LOG_FORMT", "json");
        process.spawn();
        process.ready().await;
        assert!(process.has_logged("MUSTER_LOG_FORMT; did you mean MUSTER_LOG_FORMAT?"));
        process.kill();
        process.set_env("MUSTER_SECRET_FILE", "/run/secrets/muster");
        process.spawn();
        assert_eq!(process.wait(SOON).await.code(), Some(2));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_misspelled_variable_leaves_no_node_open_alone_or_without_its_archive() {
    for (name, intended) in [
        ("MUSTER_TLS_CLIENT_CA_FILE", "MUSTER_TLS_CLIENT_CA"),
        ("MUSTER_TLS_CERT_FILE", "MUSTER_TLS_CERT"),
        ("MUSTER_REGISTRY_URL", "MUSTER_REGISTRY_ADDRESS"),
        ("MUSTER_JOIN_ADDRESS", "MUSTER_JOIN"),
        ("MUSTER_ARCHIVE_URL", "MUSTER_ARCHIVE"),
    ] {
        let dir = TestDir::new("node");
        let args = ["--data-dir", dir.path().to_str().unwrap(), "--http", "127.0.0.1:0", "--peer", "127.0.0.1:0"];
        let mut node = Process::new("node", binaries::program("muster-node"), args.map(str::to_owned));
        node.set_env(name, "value");
        node.spawn();
        assert_eq!(node.wait(SOON).await.code(), Some(2), "{name}");
        assert!(node.has_logged(&format!("Set {intended}, or unset {name}")), "{}", node.run_log());
    }
    // This node finds its cluster anyway.
    let mut cluster = Plan::new(1).lay();
    cluster.nodes[0].process.set_env("MUSTER_REGISTRY_IMAGE", "muster/registry");
    cluster.registry.start().await;
    cluster.start_all().await;
}
