//! Other programs mount over the data directory of a running server, add files to it, or delete its files.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use muster_e2e::cli::{CommandOutput, muster};
use muster_e2e::cluster::SOON;
use muster_e2e::http::Response;
use muster_e2e::process::Process;
use muster_e2e::{Cluster, Load, Plan, eventually};

use crate::disks::healing::files;

/// The keys of each test, and the sizes of their values. The caches do not keep the large values.
const KEYS: [(&str, usize); 4] = [("/kv/small", 10), ("/kv/large", 1 << 20), ("/d/small", 10), ("/d/large", 1 << 20)];

/// Writes the keys, and restarts all nodes so that the keys are in tables.
async fn filled(mut cluster: Cluster) -> Cluster {
    for (key, size) in KEYS {
        cluster.http.put(cluster.nodes[0].url(key), vec![7; size]).query("timeout", "20s").ok().await;
    }
    if cluster.nodes.len() > 1 {
        run(&cluster, 0, "wait safe-to-stop").await.exits(0);
    }
    stop_all(&mut cluster).await;
    cluster.start_all().await;
    cluster.http.put(cluster.nodes[0].url("/d/later?consistency=all"), "").query("timeout", "20s").ok().await;
    cluster
}

async fn stop_all(cluster: &mut Cluster) {
    for node in &mut cluster.nodes {
        node.stop().await;
    }
}

async fn run(cluster: &Cluster, node: usize, command: &str) -> CommandOutput {
    let endpoint = cluster.endpoint(node);
    muster(&Vec::from_iter(["-e", &endpoint, "--timeout", "50s"].into_iter().chain(command.split(' ')))).await
}

async fn assert_has_all_keys(cluster: &Cluster) {
    for node in &cluster.nodes {
        for (key, size) in KEYS {
            let read = async || cluster.http.get(node.url(key)).send().await.ok().filter(Response::is_ok);
            assert!(eventually(key, SOON, read).await.body == vec![7; size], "{key}");
        }
        assert!(!node.process.whole_log().contains("/proc/self"), "{}", node.process.whole_log());
    }
}

async fn wait_for_log(process: &Process, text: &str) {
    eventually(text, 3 * SOON, async || process.has_logged(text).then_some(())).await;
}

fn delete(path: &Path) {
    // The server may be creating a file in the directory.
    while path.exists() {
        let _: Result<_, _> = fs::remove_file(path).or_else(|_| fs::remove_dir_all(path));
    }
}

fn read_files(dir: &Path) -> Vec<(Vec<u8>, PathBuf)> {
    files(dir).into_iter().map(|path| (fs::read(&path).unwrap(), path)).collect()
}

/// A server's data, which is missing from its directory until it is mounted.
struct Volume {
    source: PathBuf,
    mount_point: PathBuf,
    content: Vec<(Vec<u8>, PathBuf)>,
}

impl Volume {
    fn detach(dir: &Path) -> Self {
        let source = dir.with_extension("volume");
        fs::rename(dir, &source).and_then(|()| fs::create_dir(dir)).unwrap();
        Self { content: read_files(&source), source, mount_point: dir.to_owned() }
    }

    fn mount(&self) {
        assert!(
            Command::new("mount").arg("--bind").args([&self.source, &self.mount_point]).status().unwrap().success()
        );
    }

    async fn assert_untouched_until_exit(&self, server: &mut Process) {
        assert!(read_files(&self.source) == self.content, "the volume has changed");
        assert_eq!(server.wait(SOON).await.code(), Some(1));
        assert!(
            server.has_logged(&format!("{} no longer leads to", self.mount_point.display())),
            "{}",
            server.run_log()
        );
        assert!(read_files(&self.source) == self.content, "the volume has changed");
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        let _: Result<_, _> = Command::new("umount").arg("--lazy").arg(&self.mount_point).status();
    }
}

async fn late_volumes_survive(cluster: Cluster, forms_empty_cluster: bool) {
    let mut cluster = filled(cluster).await;
    stop_all(&mut cluster).await;
    let volumes = Vec::from_iter(cluster.nodes.iter().map(|node| Volume::detach(node.dir())));
    if forms_empty_cluster {
        cluster.start_all().await;
    } else {
        cluster.spawn_all();
        cluster.ready_all().await;
    }

    // The pause lets the write arrive before the nodes notice the mounts.
    cluster.nodes.iter().for_each(|node| node.process.pause());
    volumes.iter().for_each(Volume::mount);
    cluster.nodes.iter().for_each(|node| node.process.resume());
    let _: Result<_, _> = cluster.http.put(cluster.nodes[0].url("/kv/new?timeout=1s"), vec![1; 5_000]).send().await;
    for (node, volume) in cluster.nodes.iter_mut().zip(&volumes) {
        volume.assert_untouched_until_exit(&mut node.process).await;
        node.start().await;
    }
    cluster.settled().await;
    assert_has_all_keys(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, for mounts"]
async fn a_late_volume_survives_a_single_node() {
    late_volumes_survive(Plan::new(1).without_registry().start().await, true).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, for mounts"]
async fn late_volumes_survive_an_empty_cluster() {
    let mut cluster = Plan::new(0).without_registry().lay();
    let peers = [8051, 8052, 8053].map(|port| format!("{}:{port}", cluster.ip));
    for peer in &peers {
        let node = cluster.add(&["--join", &peers.join(","), "--bootstrap-expect", "3"]);
        let args = cluster.nodes[node].process.args_mut();
        let flag = args.iter().position(|arg| arg == "--peer").unwrap();
        args[flag + 1].clone_from(peer);
    }
    cluster.start_all().await;
    late_volumes_survive(cluster, true).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, for mounts"]
async fn late_volumes_survive_nodes_that_wait_for_their_cluster() {
    late_volumes_survive(Cluster::start(3).await, false).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, for mounts"]
async fn a_late_volume_survives_a_registry() {
    let mut cluster = Cluster::start(1).await;
    cluster.nodes[0].kill();
    cluster.registry.process.kill();
    let volume = Volume::detach(&cluster.directory("registry"));
    cluster.registry.start().await;
    volume.mount();
    volume.assert_untouched_until_exit(&mut cluster.registry.process).await;
    cluster.registry.start().await;
    assert!(cluster.registry.process.has_logged("1 bootstrap records"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_registry_restores_its_deleted_directory() {
    let cluster = Cluster::start(1).await;
    let records = cluster.directory("registry/foundings");
    let before = fs::read(&records).unwrap();
    delete(&cluster.directory("registry"));
    assert_eq!(eventually("the records are back", SOON, async || fs::read(&records).ok()).await, before);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "restarts a node several times"]
async fn foreign_files_are_left_alone() {
    let mut cluster = filled(Cluster::start(1).await).await;
    let dir = cluster.nodes[0].dir().to_owned();
    let mut foreign = vec![dir.join("state/2027/notes")];
    for file in files(&dir) {
        let names = ["notes.txt", "volume-info", "0.bak", "007", "1.seg", "2027-01-31", ".nfs01", "@eaDir/index"];
        foreign.extend(names.map(|name| file.with_file_name(name)));
    }
    for path in &foreign {
        fs::create_dir_all(path.parent().unwrap()).and_then(|()| fs::write(path, "foreign")).unwrap();
    }
    stop_all(&mut cluster).await;
    run(&cluster, 0, &format!("cluster check --data-dir {}", dir.display())).await.exits(0);
    cluster.start_all().await;
    assert_has_all_keys(&cluster).await;
    assert_eq!(run(&cluster, 0, "cluster check").await.exits(0).out, "n1 is intact\n");
    for path in &foreign {
        assert_eq!(fs::read_to_string(path).ok().as_deref(), Some("foreign"), "{path:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "restarts a node several times"]
async fn a_single_node_rewrites_its_deleted_small_files() {
    let mut cluster = filled(Cluster::start(1).await).await;
    for name in ["format", "identity.json", "lock", "stamp", "state/current", "ring/member.json"] {
        let path = cluster.nodes[0].dir().join(name);
        delete(&path);
        eventually(name, SOON, async || path.exists().then_some(())).await;
    }
    cluster.nodes[0].kill();
    cluster.start_all().await;
    assert_has_all_keys(&cluster).await;
    run(&cluster, 0, "cluster check").await.exits(0);
}

/// Deletes a part of a node's directory. With `is_busy`, the next write needs a new value file, and so may stop Raft.
async fn delete_under_node(cluster: &Cluster, node: usize, part: &str, is_busy: bool) {
    let node = &cluster.nodes[node];
    delete(&node.dir().join(part));
    if is_busy {
        let _: Result<_, _> = cluster.http.put(node.url("/kv/new?timeout=1s"), vec![1; 5_000]).send().await;
    }
    wait_for_log(&node.process, "muster backup --stale").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "backs up and restores seven clusters"]
async fn a_single_node_with_deleted_files_refuses_writes_and_can_be_backed_up() {
    let parts = ["", "log", "state", "state/1/values", "state/1/history"].map(|part| (part, true));
    for (part, is_busy) in parts.into_iter().chain([("", false), ("ring/state/1/values", false)]) {
        eprintln!("deleting `{part}`, busy: {is_busy}");
        let mut cluster = filled(Cluster::start(1).await).await;
        let load = Load::plain(&cluster.http, &cluster.endpoints(), "load", 1);
        load.more_acks(20, SOON).await;
        delete_under_node(&cluster, 0, part, is_busy).await;
        let history = load.stop().await;
        let is_ring = part.starts_with("ring");
        for (key, is_refused) in [("/kv/refused", !is_ring), ("/d/refused", is_ring || part.is_empty())] {
            // A check in the middle of the deletion may have found only the files of one keyspace.
            eventually(key, SOON, async || {
                let put = cluster.http.put(cluster.nodes[0].url(key), "").send().await.unwrap();
                (if is_refused { put.status == 503 } else { put.is_ok() }).then_some(())
            })
            .await;
        }
        assert_has_all_keys(&cluster).await;
        let doctor = run(&cluster, 0, "doctor").await.out;
        assert!(doctor.contains("Do not stop the node") && doctor.contains("--stale"), "{doctor}");

        let backup = cluster.directory("backup").display().to_string();
        run(&cluster, 0, &format!("backup --stale {backup}")).await.exits(0);
        assert!(cluster.nodes[0].stop().await.success());
        delete(cluster.nodes[0].dir());
        muster(&["restore", &backup, "--replace", "--data-dir", cluster.nodes[0].dir().to_str().unwrap()])
            .await
            .exits(0);
        cluster.start_all().await;
        assert_has_all_keys(&cluster).await;
        history.check(&cluster.same_everywhere("load").await);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a rare fault"]
async fn a_node_that_is_stopped_right_after_a_deletion_says_what_is_lost() {
    let mut cluster = filled(Cluster::start(1).await).await;
    let node = &mut cluster.nodes[0];
    fs::rename(node.dir().join("state/1/values"), node.dir().join("moved")).unwrap();
    assert!(node.stop().await.success());
    for text in ["was deleted or replaced", "move them back", "restore a backup"] {
        wait_for_log(&node.process, text).await;
    }
    fs::rename(node.dir().join("moved"), node.dir().join("state/1/values")).unwrap();
    cluster.start_all().await;
    assert_has_all_keys(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for three rebuilds"]
async fn a_node_with_deleted_files_is_rebuilt_from_its_peers() {
    for (part, is_leader, is_busy) in [("log", true, false), ("state/1/values", false, false), ("", true, true)] {
        eprintln!("deleting `{part}`, leader: {is_leader}, busy: {is_busy}");
        let mut cluster = filled(Cluster::start(3).await).await;
        let victim = (cluster.settled().await + usize::from(!is_leader)) % 3;
        let load = Load::client(&cluster.client(), "load", 1);
        load.more_acks(20, SOON).await;
        delete_under_node(&cluster, victim, part, is_busy).await;
        wait_for_log(&cluster.nodes[victim].process, "quarantined the old data").await;
        let history = load.stop().await;
        run(&cluster, (victim + 1) % 3, "wait safe-to-stop").await.exits(0);
        assert_has_all_keys(&cluster).await;
        history.check(&cluster.same_everywhere("load").await);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for a write to time out"]
async fn a_follower_acknowledges_nothing_until_its_log_is_back() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.settled().await;
    cluster.nodes[(leader + 1) % 3].kill();
    let follower = &cluster.nodes[(leader + 2) % 3];
    fs::rename(follower.dir().join("log"), cluster.directory("moved")).unwrap();
    wait_for_log(&follower.process, "cannot rebuild itself").await;
    let put = async || {
        cluster.http.put(cluster.nodes[leader].url("/kv/k?timeout=2s"), "").send().await.ok().filter(Response::is_ok)
    };
    assert!(put().await.is_none());
    fs::rename(cluster.directory("moved"), follower.dir().join("log")).unwrap();
    eventually("writes resume", SOON, put).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "depends on short timeouts"]
async fn no_write_is_lost_to_an_emptied_log() {
    let mut cluster = filled(Cluster::start_without_registry().await).await;
    let dir = cluster.nodes[0].dir().to_owned();
    fs::write(dir.join("log/0000000001.seg"), "").unwrap();
    wait_for_log(&cluster.nodes[0].process, "repaired log").await;
    cluster.nodes[0].kill();
    cluster.start_all().await;
    assert_has_all_keys(&cluster).await;
}
