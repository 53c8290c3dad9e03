//! The continuous backup, in a directory and in real S3 servers.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

mod alerts;
mod copies;
mod guide;
mod network;
mod releases;
mod ring;
mod rotation;
mod stops;
mod stores;
mod upkeep;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, UNIX_EPOCH};

use muster_api::archive::ArchiveStatus;
use muster_api::time::Time;
use muster_e2e::cli::{CommandOutput, slow_system};
use muster_e2e::cluster::{SOON, own_loopback};
use muster_e2e::figures::figure;
use muster_e2e::s3::{self, S3Server};
use muster_e2e::tap::Tap;
use muster_e2e::{Cluster, Plan, binaries, eventually};
use tokio::time::sleep;

use crate::backups::from_4_3::FILES_OF_4_3;
use crate::disks::healing::files;

/// A cluster with an archive.
struct Archived {
    cluster: Cluster,
    url: String,
    /// The environment of the nodes and of the command line.
    variables: Vec<(&'static str, String)>,
}

impl Archived {
    /// Lays out a cluster whose archive is in `server`, or else in a directory.
    fn new(plan: Plan, server: Option<&S3Server>) -> Self {
        let cluster = plan.lay();
        let dir = cluster.directory("archive");
        fs::create_dir(&dir).unwrap();
        let url = if server.is_some() { s3::URL.to_owned() } else { dir.display().to_string() };
        let mut this = Self { cluster, url: url.clone(), variables: Vec::new() };
        this.set("MUSTER_ARCHIVE", &url);
        for (name, value) in server.map(S3Server::variables).unwrap_or_default() {
            this.set(name, &value);
        }
        this
    }

    async fn start(plan: Plan, server: Option<&S3Server>) -> Self {
        let mut this = Self::new(plan, server);
        this.cluster.registry.start().await;
        this.cluster.start_all().await;
        this.wait_until_archived().await;
        this
    }

    /// Starts a single node with a secret.
    async fn secured() -> Self {
        let mut this = Self::new(Plan::new(1).without_registry(), None);
        let secret = this.cluster.directory("secret").display().to_string();
        this.offline(&format!("secret new {secret}")).await.exits(0);
        this.set("MUSTER_SECRET", &secret);
        this.cluster.nodes[0].start().await;
        this.wait_for_log("archived a snapshot").await;
        this
    }

    /// Lays out a single node with the same archive and variables, as for a clone or a drill.
    fn lay_copy(&self) -> Self {
        let mut copy = Self::new(Plan::new(1).without_registry(), None);
        copy.url.clone_from(&self.url);
        self.variables.iter().for_each(|(name, value)| copy.set(name, value));
        copy
    }

    fn set(&mut self, name: &'static str, value: &str) {
        self.variables.push((name, value.to_owned()));
        self.cluster.nodes.iter_mut().for_each(|node| node.process.set_env(name, value));
    }

    /// Runs `muster`. The word `URL` stands for the archive.
    async fn offline(&self, command: &str) -> CommandOutput {
        let mut args = Vec::from_iter(self.variables.iter().map(|(name, value)| format!("{name}={value}")));
        args.push(binaries::program("muster").display().to_string());
        args.extend(command.split_whitespace().map(|word| if word == "URL" { &self.url } else { word }.to_owned()));
        slow_system("env", &Vec::from_iter(args.iter().map(String::as_str))).await
    }

    async fn run(&self, command: &str) -> CommandOutput {
        self.offline(&format!("-e {} {command}", self.cluster.nodes[0].http())).await
    }

    async fn put(&self, key: &str, value: &str) -> u64 {
        self.run(&format!("put {key} {value} -o json")).await.exits(0).json()["revision"].as_u64().unwrap()
    }

    async fn wait_for_status(&self, what: &str, holds: impl Fn(&ArchiveStatus) -> bool) {
        // The leader checks the archive once a minute.
        eventually(what, 8 * SOON, async || {
            for node in &self.cluster.nodes {
                if node.status(&self.cluster.http).await.and_then(|status| status.archive).is_some_and(|it| holds(&it))
                {
                    return Some(());
                }
            }
            None
        })
        .await;
    }

    async fn wait_until_archived(&self) {
        self.wait_for_status("all writes are archived", |status| status.lag_ms == Some(0)).await;
    }

    async fn wait_for_log(&self, text: &str) {
        eventually(text, 8 * SOON, async || self.has_logged(text).then_some(())).await;
    }

    fn has_logged(&self, text: &str) -> bool {
        self.cluster.nodes.iter().any(|node| node.process.run_log().contains(text))
    }

    fn lose_all_disks(&mut self) {
        for node in self.cluster.running() {
            self.cluster.nodes[node].kill();
        }
        self.cluster.nodes.iter_mut().for_each(|node| node.wipe());
    }

    /// Restores into the first node's directory, with `--replace` unless `flags` names another purpose.
    async fn restore(&self, flags: &str) -> CommandOutput {
        let purpose = if flags.contains("--isolated") || flags.contains("--clone") { "" } else { "--replace" };
        let dir = self.cluster.nodes[0].dir().display();
        self.offline(&format!("restore URL --data-dir {dir} {purpose} {flags}")).await
    }

    /// Returns the revision that a rehearsed restore reaches.
    async fn verified_revision(&self, flags: &str) -> u64 {
        let out = self.offline(&format!("verify URL {flags}")).await.exits(0).out;
        out.split_once("revision ").unwrap().1.split(';').next().unwrap().parse().unwrap()
    }

    /// The files of the archive whose path contains `part`, oldest first.
    fn objects(&self, part: &str) -> Vec<PathBuf> {
        files(Path::new(&self.url)).into_iter().filter(|path| path.to_str().unwrap().contains(part)).collect()
    }
}

/// Waits for the next second, and returns its start.
async fn next_second() -> Time {
    sleep(Duration::from_secs(1)).await;
    Time::At(UNIX_EPOCH.elapsed().unwrap().as_secs())
}

async fn survives_a_failover_and_the_loss_of_all_disks(server: Option<&S3Server>) {
    let mut it = Archived::start(Plan::new(3), server).await;
    let first = it.put("color", "red").await;
    let time = next_second().await;
    it.run("cluster transfer-leader").await.exits(0);
    it.put("color", "green").await;
    it.put("color", "blue").await;
    it.cluster.nodes.iter().for_each(|node| node.process.send_terminate());
    for node in &mut it.cluster.nodes {
        node.process.wait(SOON).await;
    }
    it.lose_all_disks();

    assert_eq!(it.offline("archive status").await.exits(0).out.matches("restorable").count(), 1);
    assert_eq!(it.verified_revision(&format!("--to {time}")).await, first);
    assert_eq!(it.verified_revision(&format!("--to {}", first + 1)).await, first + 1);
    for to in ["1h", "999"] {
        assert!(it.offline(&format!("verify URL --to {to}")).await.exits(1).err.contains("does not cover"));
    }

    // Follow the advice of the empty nodes.
    it.cluster.nodes[0].start().await;
    it.wait_for_log("stop this node, run `muster restore").await;
    it.cluster.nodes[0].stop().await;
    assert!(!it.restore("").await.exits(0).out.contains("the ring"), "this cluster has never used the ring");
    it.cluster.start_all().await;
    assert_eq!(it.run("get color").await.exits(0).out, "blue");
    let last = it.put("color", "black").await;
    it.wait_until_archived().await;
    assert_eq!(it.verified_revision("").await, last);
    assert_eq!(it.verified_revision(&format!("--to {first}")).await, first);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_restores_any_point() {
    survives_a_failover_and_the_loss_of_all_disks(None).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MinIO"]
async fn minio_restores_any_point() {
    survives_a_failover_and_the_loss_of_all_disks(Some(&S3Server::minio().await)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Garage"]
async fn garage_restores_any_point() {
    survives_a_failover_and_the_loss_of_all_disks(Some(&S3Server::garage().await)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_bad_object_never_causes_a_wrong_restore() {
    let mut it = Archived::start(Plan::new(1), None).await;
    let mut revisions = Vec::new();
    for value in ["1", "2", "3"] {
        revisions.push(it.put("key", value).await);
        it.wait_until_archived().await;
    }
    it.lose_all_disks();
    let segments = it.objects("/log/");
    // The cluster's own writes take revisions and segments too. A segment's name ends with its revision and its time.
    let revision_of = |segment: &Path| segment.to_str().unwrap().rsplit('-').nth(1).unwrap().parse::<u64>().unwrap();
    let second_write = segments.partition_point(|segment| revision_of(segment) < revisions[1]);
    let [previous, middle, .., last] = &segments[second_write - 1..] else { panic!("{segments:?}") };
    let foreign =
        files(Path::new(FILES_OF_4_3)).into_iter().find(|path| path.to_str().unwrap().contains("/log/")).unwrap();
    // Give that object the current format, so that it is only foreign, and not also too old.
    let mut foreign = fs::read(foreign).unwrap();
    foreign[8] = fs::read(last).unwrap()[8];
    let advice = format!("--timeline 1 --to {}", revision_of(previous));
    for (object, message) in [
        (middle, &*advice),
        (&it.objects("/snapshots/")[0], "no earlier snapshot"),
        (&it.objects("/keys/")[0], "/keys"),
    ] {
        let intact = fs::read(object).unwrap();
        for content in [None, Some(intact[..intact.len() - 1].to_vec()), fs::read(last).ok(), Some(foreign.clone())] {
            content.map_or_else(|| fs::remove_file(object), |content| fs::write(object, content)).unwrap();
            let error = it.restore("").await.exits(1).err;
            assert!(error.contains(message), "{error}");
        }
        fs::write(object, intact).unwrap();
    }
    assert!(!it.cluster.nodes[0].dir().join("restoring").exists());
    fs::remove_file(middle).unwrap();
    assert!(it.offline("archive status").await.exits(1).out.contains("GAP"));
    it.restore(&advice).await.exits(0);
    // A failed restore keeps the earlier restore.
    it.restore("").await.exits(1);
    it.cluster.start_all().await;
    assert_eq!(it.run("get key").await.exits(0).out, "1");

    it.run("archive resume").await.exits(0);
    it.wait_until_archived().await;
    it.put("later", "value").await;
    it.cluster.nodes[0].stop().await;
    assert!(it.offline("archive log").await.exits(1).out.contains("later"));
    fs::write(it.objects("/manifests/").pop().unwrap(), "garbage").unwrap();
    assert!(it.offline("verify URL").await.exits(1).err.contains("later writes may be missing"));
    it.lose_all_disks();
    assert!(it.restore("").await.exits(1).err.contains("--allow-older-copy"));

    // Anyone who can write to the bucket could plant an archive without encryption.
    it.set("MUSTER_SECRET", &format!("{FILES_OF_4_3}/secret"));
    assert!(it.offline("verify URL").await.exits(1).err.contains("could be forged"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_is_retried_after_a_snapshot_is_restored_once() {
    let mut it = Archived::start(Plan::new(1).args(&["--archive-snapshot-interval", "3s"]), None).await;
    let put =
        || it.cluster.http.put(it.cluster.nodes[0].url("/kv/key"), "first").header("idempotency-key", "once").ok();
    put().await;
    let revision = it.put("key", "second").await;
    it.wait_for_log(&format!("MiB at revision {revision}")).await;
    put().await;
    it.wait_until_archived().await;
    it.lose_all_disks();
    assert_eq!(it.verified_revision("").await, revision);

    // The earlier snapshot makes up for a corrupt one.
    fs::write(it.objects("/snapshots/").pop().unwrap(), "garbage").unwrap();
    assert!(it.offline("verify URL").await.exits(1).err.contains("earlier snapshot"));
    assert!(it.restore("").await.exits(1).err.contains("--allow-older-copy"));
    assert!(it.restore("--allow-older-copy").await.exits(0).out.contains(&format!("revision {revision};")));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MinIO and Garage"]
async fn retention_deletes_only_what_is_outside_the_window() {
    for server in [None, Some(S3Server::minio().await), Some(S3Server::garage().await)] {
        let plan = Plan::new(1).args(&["--archive-snapshot-interval", "2s", "--archive-retention", "8s"]);
        let mut it = Archived::start(plan, server.as_ref()).await;
        it.cluster.nodes[0].stop().await;
        it.lose_all_disks();
        it.restore("").await.exits(0);
        it.cluster.start_all().await;
        let first = it.put("key", "first").await;
        for second in 0..16 {
            it.put("key", &next_second().await.to_string()).await;
            if second > 6 {
                it.verified_revision("--to 5s").await;
            }
        }
        assert!(!it.offline("archive status").await.exits(0).out.contains("timeline 1"));
        it.offline(&format!("verify URL --to {first}")).await.exits(1);
        assert!(!it.has_logged("failed to delete"));
        assert!(server.is_some() || it.objects("/log/").len() < 15);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MinIO"]
async fn a_wrong_setting_is_reported_and_stops_only_empty_nodes() {
    let server = S3Server::minio().await;
    for (name, value, message) in [
        ("AWS_SECRET_ACCESS_KEY", "wrong", "SignatureDoesNotMatch"),
        ("AWS_ENDPOINT_URL", "http://127.0.0.1:1", "refused"),
        ("MUSTER_ARCHIVE", "s3://mistyped", "NoSuchBucket"),
        ("MUSTER_ARCHIVE", "/not/mounted", "does not exist"),
    ] {
        let mut it = Archived::new(Plan::new(1).without_registry(), Some(&server));
        it.set("MUSTER_ARCHIVE", "");
        it.cluster.start_all().await;
        it.cluster.nodes[0].stop().await;
        it.set("MUSTER_ARCHIVE", s3::URL);
        it.set(name, value);
        it.cluster.start_all().await;
        it.wait_for_log(message).await;
        it.put("key", "value").await;
        it.run("status ready").await.exits(0);
        assert!(it.run("doctor").await.out.contains(message));

        it.lose_all_disks();
        it.cluster.nodes[0].start().await;
        it.wait_for_log(message).await;
        assert_eq!(it.cluster.status(0).await.cluster_id, None);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_notice_that_a_directory_is_not_shared() {
    let mut it = Archived::start(Plan::new(1), None).await;
    let own = it.cluster.directory("own");
    fs::create_dir(&own).unwrap();
    for flags in [&["--archive", own.to_str().unwrap()][..], &[]] {
        let node = it.cluster.add(flags);
        it.cluster.nodes[node].start().await;
    }
    it.wait_for_log("must share the same archive").await;
    let report = it.run("doctor").await.out;
    assert!(report.contains("must share the same archive") && report.contains("runs without --archive"), "{report}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MinIO"]
async fn a_hanging_bucket_neither_stops_writes_nor_fills_the_disk() {
    let server = S3Server::minio().await;
    let it =
        Archived::start(Plan::new(3).args(&["--snapshot-every", "4MiB", "--log-keep", "4MiB"]), Some(&server)).await;
    server.process.pause();
    for round in 0..200 {
        it.cluster.http.put(it.cluster.nodes[0].url("/kv/large"), vec![round; 1 << 20]).ok().await;
    }
    assert!(it.cluster.status(0).await.disk.log_bytes < 150 << 20);
    it.wait_for_status("a lag", |status| status.lag_ms > Some(11_000)).await;
    // The new leader knows how long the outage has lasted.
    it.run("cluster transfer-leader").await.exits(0);
    let report = it.run("doctor").await.out;
    assert!(report.contains("not yet in the archive") && !report.contains("All is well"), "{report}");
    it.run("status ready").await.exits(0);

    server.process.resume();
    let revision = it.put("key", "value").await;
    it.wait_until_archived().await;
    assert_eq!(it.verified_revision("").await, revision);
    assert!(it.offline("archive status").await.exits(0).out.contains("GAP"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MinIO, and asserts durations"]
async fn a_crash_of_all_nodes_loses_only_the_last_moments() {
    for (fails_over, last_ms) in [(false, 300), (false, 600), (false, 900), (true, 0), (true, 300), (true, 6_000)] {
        let server = S3Server::minio().await;
        let mut it = Archived::start(Plan::new(3), Some(&server)).await;
        let (client, leader) = (it.cluster.client(), it.cluster.leader().await);
        let mut acknowledged = Vec::new();
        for (ms, kills_leader) in [(2_900, fails_over), (last_ms, false)] {
            let began = Instant::now();
            while began.elapsed().as_millis() <= ms {
                acknowledged.push((client.put("key", "value").await.unwrap().revision, Instant::now()));
            }
            if kills_leader {
                it.cluster.nodes[leader].kill();
            }
        }
        let crashed = Instant::now();
        it.lose_all_disks();
        let restored = it.verified_revision("").await;
        let lost = acknowledged.iter().find(|(revision, _)| *revision > restored).map(|(_, at)| crashed - *at);
        figure(&format!("lost writes (failover: {fails_over})"), &format!("{:.2?}", lost.unwrap_or_default()));
        assert!(lost < Some(Duration::from_secs(if fails_over { 5 } else { 2 })));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes over two minutes"]
async fn empty_nodes_restore_by_themselves_only_if_nothing_speaks_against_it() {
    let start = async || {
        let it = Archived::start(Plan::new(3).args(&["--restore-if-empty"]), None).await;
        it.put("key", "value").await;
        it.wait_until_archived().await;
        it
    };
    let [mut lost, mut corrupt, mut survived, live] = [start().await, start().await, start().await, start().await];
    // One member has survived, without a quorum.
    survived.cluster.nodes[..2].iter().for_each(|node| node.process.send_kill());
    for node in &mut survived.cluster.nodes[..2] {
        node.kill();
        node.wipe();
        node.start().await;
    }
    // This node cannot reach the live cluster, but sees its heartbeats.
    let mut cut_off = Archived::new(Plan::new(1).without_registry().args(&["--restore-if-empty"]), None);
    cut_off.set("MUSTER_ARCHIVE", &live.url);
    corrupt.lose_all_disks();
    fs::write(corrupt.objects("/log/").pop().unwrap(), "garbage").unwrap();
    lost.lose_all_disks();
    for it in [&mut cut_off, &mut corrupt, &mut lost] {
        it.cluster.spawn_all();
        it.cluster.ready_all().await;
    }

    lost.wait_for_log("with the restored data").await;
    lost.cluster.settled().await;
    assert_eq!(lost.run("get key").await.exits(0).out, "value");
    // It has already seen the old cluster silent, so it does not wait again.
    lost.wait_for_log("archived a snapshot").await;
    assert!(!lost.has_logged("does not archive"));
    corrupt.wait_for_log("the automatic restore failed").await;
    sleep(Duration::from_secs(10)).await;
    assert!(!corrupt.has_logged("bootstrapping cluster"));
    assert!(!survived.has_logged("restoring from") && !cut_off.has_logged("restoring from"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MinIO, and takes seven minutes"]
async fn an_idle_cluster_sends_few_requests() {
    let mut server = S3Server::minio().await;
    let address = (own_loopback(), 9000).into();
    let tap = Tap::new(address, std::mem::replace(&mut server.address, address)).await;
    let it = Archived::start(Plan::new(3), Some(&server)).await;
    // While there is a lease, the leader appends an entry every ten seconds.
    it.run("put leased value --ttl 1h").await.exits(0);
    // The first three heartbeats read more.
    sleep(Duration::from_secs(150)).await;
    tap.take();
    sleep(Duration::from_secs(240)).await;
    let requests = String::from_utf8_lossy(&tap.take()).matches(" HTTP/1.1\r\n").count();
    figure("requests of an idle cluster in four minutes", &requests.to_string());
    assert!((16..=19).contains(&requests), "{requests}");
}
