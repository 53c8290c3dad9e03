//! A node explains itself in every phase, and no command gives up the only copy of its data.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use muster_e2e::cli::{CommandOutput, muster, run, system};
use muster_e2e::cluster::SOON;
use muster_e2e::{Cluster, Plan, directory, eventually};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

pub(crate) async fn run_in(dir: &Path, args: &[&str]) -> CommandOutput {
    run("muster-node", &[args, &["--data-dir", dir.to_str().unwrap()]].concat(), b"").await
}

/// Waits until the metrics of the first node show `reason`, and returns the body of its `/readyz`.
async fn waits_for(cluster: &Cluster, reason: &str) -> String {
    let node = &cluster.nodes[0];
    let series = format!("muster_waiting{{reason=\"{reason}\"}}");
    eventually(&series, SOON, async || node.metric(&cluster.http, &series).await.filter(|it: &u8| *it == 1)).await;
    cluster.http.get(node.url("/livez")).ok().await;
    cluster.http.get(node.url("/readyz")).expect(503).await.text()
}

fn corrupt_first_node(cluster: &Cluster) {
    fs::write(cluster.nodes[0].dir().join("log/control"), "").unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_waits_for_a_rebuild_says_so_and_stops_on_request() {
    // The other node cannot lead alone, so no leader permits the rebuild.
    let mut cluster = Cluster::start(2).await;
    cluster.nodes[0].stop().await;
    corrupt_first_node(&cluster);
    cluster.nodes[0].spawn();
    let readiness = waits_for(&cluster, "rebuild").await;
    assert!(readiness.contains("no leader") && !readiness.contains("log/control"), "{readiness}");
    assert!(cluster.http.put(cluster.nodes[0].url("/kv/k"), "").expect(503).await.text().contains("not_applied"));
    let report = muster(&["-e", &cluster.endpoints().join(","), "doctor"]).await.exits(1).out;
    assert!(report.contains("is running, but cannot serve") && report.contains("rebuild"), "{report}");

    // A gRPC client must not get a connection, or it would send writes here.
    let mut grpc = TcpStream::connect(cluster.nodes[0].http()).await.unwrap();
    grpc.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
    assert_eq!(grpc.read(&mut [0]).await.unwrap_or(0), 0);
    assert!(cluster.nodes[0].stop().await.success());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_disk_hangs_at_the_start_is_alive_and_stops_on_request() {
    let mut cluster = Cluster::start_without_registry().await;
    let node = &mut cluster.nodes[0];
    node.stop().await;
    // Reading a pipe without a writer blocks forever.
    let format = node.dir().join("format");
    fs::remove_file(&format).unwrap();
    system("mkfifo", &[format.to_str().unwrap()]).await.exits(0);
    node.spawn();
    assert!(waits_for(&cluster, "starting").await.contains("opening the data directory"));
    assert!(cluster.nodes[0].stop().await.success());

    // With a secret, strangers get the probes and nothing else.
    let secret = cluster.directory("secret").display().to_string();
    muster(&["secret", "new", &secret]).await.exits(0);
    let node = &mut cluster.nodes[0];
    node.process.set_env("MUSTER_SECRET", &secret);
    node.spawn();
    eventually("the port is open", SOON, async || cluster.http.get(node.url("/livez")).send().await.ok()).await;
    for (path, status) in [("/livez", 200), ("/readyz", 503), ("/metrics", 401), ("/cluster/status", 401)] {
        cluster.http.get(node.url(path)).expect(status).await;
    }
    let report = muster(&["-e", &node.http().to_string(), "--secret", &secret, "doctor"]).await.out;
    assert!(report.contains("opening the data directory"), "{report}");
}

#[tokio::test(flavor = "multi_thread")]
async fn rejoin_gives_up_the_only_copy_only_after_a_confirmation() {
    let mut cluster = Cluster::start_without_registry().await;
    cluster.client().put("k", "saved").await.unwrap();
    cluster.client().ring().put("k", "saved").await.unwrap();
    let backup = cluster.directory("backup").display().to_string();
    muster(&["-e", &cluster.endpoint(0), "backup", &backup]).await.exits(0);
    cluster.nodes[0].stop().await;
    let dir = &cluster.nodes[0].dir().to_owned();
    assert!(run_in(dir, &["rejoin"]).await.exits(1).err.contains("--even-if-only-copy"));
    assert!(dir.join("log/control").exists());
    run_in(dir, &["rejoin", "--even-if-only-copy"]).await.exits(0);
    cluster.nodes[0].start().await;
    assert!(waits_for(&cluster, "admission").await.contains("knows no other node"));

    // A restore is one way out, and keeps the ring's old files.
    cluster.nodes[0].stop().await;
    assert!(run_in(dir, &["restore", &backup, "--replace"]).await.exits(1).err.contains("--abandon-data"));
    run_in(dir, &["restore", &backup, "--replace", "--abandon-data"]).await.exits(0);
    let inside = dir.join("restored/backup").display().to_string();
    fs::copy(&backup, &inside).unwrap();
    assert!(run_in(dir, &["restore", &inside, "--replace"]).await.exits(1).err.contains("the restore would delete it"));
    let kept =
        crate::disks::healing::files(dir).into_iter().filter(|file| file.to_str().unwrap().contains("set-aside"));
    assert_eq!(kept.filter(|file| file.ends_with("ring/member.json")).count(), 1);
    cluster.start_all().await;
    assert_eq!(cluster.http.get(cluster.nodes[0].url("/kv/k?consistency=linearizable")).ok().await.text(), "saved");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn the_last_node_of_a_shrunken_cluster_reports_corruption_and_exits() {
    let mut cluster = Cluster::start(3).await;
    for name in ["n3", "n2"] {
        muster(&["-e", &cluster.endpoint(0), "cluster", "retire", name]).await.exits(0);
    }
    eventually("one voter", SOON, async || (cluster.status(0).await.voters.len() == 1).then_some(())).await;
    cluster.nodes[0].stop().await;
    corrupt_first_node(&cluster);
    let node = &mut cluster.nodes[0];
    node.spawn();
    assert_eq!(node.process.wait(SOON).await.code(), Some(1));
    assert!(node.process.has_logged("log/control") && !node.process.has_logged("asks to be rebuilt"));
    assert!(run_in(node.dir(), &["rejoin"]).await.exits(1).err.contains("--even-if-only-copy"));
}

#[tokio::test(flavor = "multi_thread")]
async fn require_data_refuses_an_empty_directory_and_creates_nothing() {
    let mut cluster = Plan::new(1).without_registry().lay();
    let dir = &cluster.nodes[0].dir().to_owned();
    let args = ["--require-data", "--http", "127.0.0.1:0"];
    assert!(run_in(dir, &args).await.exits(1).err.contains("Check that its volume is mounted"));
    assert!(!dir.exists());
    cluster.start_all().await;
    cluster.nodes[0].stop().await;
    cluster.nodes[0].process.set_env("MUSTER_REQUIRE_DATA", "true");
    cluster.start_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_node_that_has_lost_both_logs_needs_only_one_rebuild() {
    let mut cluster = Cluster::start(3).await;
    cluster.client().ring().put("k", "").await.unwrap();
    let wait = ["-r", &cluster.registry.url(), "--timeout", "50s", "wait", "safe-to-stop"];
    muster(&wait).await.exits(0);
    cluster.nodes[0].kill();
    corrupt_first_node(&cluster);
    fs::write(cluster.nodes[0].dir().join("ring/log/control"), "").unwrap();
    cluster.nodes[0].start().await;
    assert!(cluster.nodes[0].process.has_logged("-corrupt-with-ring"));
    muster(&wait).await.exits(0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_retired_node_rejoins_only_in_a_new_process() {
    let mut cluster = Plan::new(2).args(&["--leave-on-stop"]).start().await;
    muster(&["-e", &cluster.endpoint(1), "cluster", "retire", "n1"]).await.exits(0);
    waits_for(&cluster, "left").await;
    cluster.nodes[0].kill();
    cluster.http.put(cluster.nodes[1].url("/kv/k"), "").ok().await;
    cluster.start_all().await;
    assert!(cluster.nodes[0].process.has_logged("rejoining as a new node"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_rolled_back_node_that_is_retired_while_it_waits_stays_out() {
    let mut cluster = Cluster::start(3).await;
    let (endpoint, old) = (cluster.endpoint(1), cluster.directory("old"));
    muster(&["-e", &endpoint, "cluster", "config", "auto-rebuild", "off"]).await.exits(0);
    cluster.nodes[0].stop().await;
    directory::copy(cluster.nodes[0].dir(), &old).unwrap();
    cluster.start_all().await;
    cluster.http.put(cluster.nodes[0].url("/kv/k"), "").ok().await;
    let node = &mut cluster.nodes[0];
    node.stop().await;
    directory::replace(&old, node.dir()).unwrap();
    node.start().await;
    let has_logged = |text| node.process.has_logged(text).then_some(());
    eventually("the node waits", SOON, async || has_logged("automatic rebuilds are off")).await;
    muster(&["-e", &endpoint, "cluster", "retire", "n1"]).await.exits(0);
    eventually("it notices", SOON, async || has_logged("cannot identify the node").or(has_logged("permanently left")))
        .await;
    assert_eq!(has_logged("quarantined the old data"), None);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn previews_and_refused_commands_change_no_file() {
    let mut cluster = Cluster::start(2).await;
    cluster.client().ring().put("k", "").await.unwrap();
    let id = cluster.status(0).await.cluster_id.unwrap().to_string();
    cluster.nodes[0].kill();
    let dir = cluster.nodes[0].dir();
    let list_files = || {
        let files = crate::disks::healing::files(dir).into_iter();
        BTreeSet::from_iter(files.map(|file| (file.metadata().unwrap().modified().unwrap(), file)))
    };
    let before = list_files();
    for (args, status, text) in [
        (&["check"][..], 0, "intact"),
        (&["recover"], 0, "--confirm"),
        (&["recover", "--replace", "--confirm", &id], 1, "--even-if-reached"),
        (&["rejoin"], 1, "--even-if-no-quorum"),
    ] {
        let output = run_in(dir, args).await.exits(status);
        assert!((output.out + &output.err).contains(text), "{args:?}");
        assert_eq!(list_files(), before, "{args:?}");
    }
    run_in(dir, &["rejoin", "--even-if-no-quorum"]).await.exits(0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_deletes_only_the_directories_that_a_restore_has_created() {
    for is_own in [false, true] {
        let mut cluster = Plan::new(1).without_registry().lay();
        let (archive, node) = (cluster.directory("archive"), &mut cluster.nodes[0]);
        let dirs = ["restored/a", "restored.new/a", "replay/a"].map(|name| node.dir().join(name));
        dirs.iter().chain([&archive]).for_each(|dir| fs::create_dir_all(dir).unwrap());
        if is_own {
            fs::write(node.dir().join("restore-work"), "").unwrap();
        }
        node.process.set_env("MUSTER_ARCHIVE", archive.display().to_string());
        cluster.start_all().await;
        assert_eq!(dirs.map(|dir| dir.exists()), [!is_own; 3]);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn rejoin_needs_no_flag_only_while_a_quorum_is_running() {
    let mut cluster = Cluster::start(3).await;
    // A read replica is no substitute for a voter.
    let replica = cluster.add(&["--replica"]);
    cluster.nodes[replica].start().await;
    eventually("the replica joins", SOON, async || cluster.status(replica).await.leader).await;
    cluster.nodes[..2].iter_mut().for_each(|node| node.kill());
    assert!(run_in(cluster.nodes[0].dir(), &["rejoin"]).await.exits(1).err.contains("--even-if-no-quorum"));
    cluster.nodes[1].start().await;
    // A frozen voter still accepts connections.
    cluster.nodes[2].process.pause();
    run_in(cluster.nodes[0].dir(), &["rejoin"]).await.exits(1);
    cluster.nodes[2].process.resume();
    eventually("a leader", SOON, async || cluster.status(1).await.leader).await;
    run_in(cluster.nodes[0].dir(), &["rejoin"]).await.exits(0);
    cluster.nodes[0].start().await;
    eventually("it rejoins", SOON, async || cluster.status(0).await.leader).await;
}
