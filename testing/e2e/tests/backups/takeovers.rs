//! Two sites, each with a registry. The tests run the commands of the guide "Losing a site".
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::fs;
use std::ops::Range;
use std::time::Duration;

use muster_api::ring::Ring;
use muster_client::{Client, Error};
use muster_e2e::cli::{CommandOutput, muster, run};
use muster_e2e::cluster::{SOON, own_loopback};
use muster_e2e::registry::RegistryServer;
use muster_e2e::{Cluster, Node, Plan, eventually};
use serde_json::json;
use uuid::Uuid;

use crate::disks::machine_snapshots::{serves, write};

const GUIDE: &str = include_str!("../../../../docs/operations/losing-a-site.md");
const A: Range<usize> = 0..3;
const B: Range<usize> = 3..6;
const LATER: Duration = Duration::from_secs(90);
/// The exit status of a command that the cluster cannot serve now.
const UNAVAILABLE: i32 = 5;

struct Sites {
    /// The nodes of both sites.
    all: Cluster,
    registries: [RegistryServer; 2],
    archive: String,
    first_id: Uuid,
}

impl Sites {
    /// Starts voters in A and replicas in B, and archives `db` and the keys `first/*` in both keyspaces.
    async fn start() -> Self {
        let mut all = Plan::new(0).without_registry().lay();
        let mut registries = ["a", "b"].map(|site| {
            RegistryServer::new(&all.directory(&format!("registry-{site}")), (own_loopback(), 8080).into(), &[])
        });
        let archive = all.directory("archive").display().to_string();
        fs::create_dir(&archive).unwrap();
        for node in 0..B.end {
            let (name, ip) = (format!("n{node}"), own_loopback());
            let role = if A.contains(&node) { "--bootstrap-expect=3" } else { "--replica" };
            let [a, b] = registries.each_ref().map(RegistryServer::url);
            let args = format!("--http {ip}:8050 --peer {ip}:8051 -ra {a} -ra {b} --archive {archive} {role}");
            let args = format!("{args} --heartbeat 200ms --election-timeout 1500ms");
            all.nodes.push(Node::new(&name, &all.directory(&name), args.split(' ').map(str::to_owned)));
        }
        for registry in &mut registries {
            registry.start().await;
        }
        all.spawn_all();
        all.ready_all().await;
        let first_id = eventually("a cluster", LATER, async || all.status(0).await.cluster_id).await;
        let this = Self { all, registries, archive, first_id };
        this.cli(0, "wait safe-to-stop").await.exits(0);
        write(&this.all, 0, "first").await;
        this.cli(0, "ring put db old").await.exits(0);
        this.cli(0, "put db old").await.exits(0);
        for node in B {
            this.cli(node, "wait key=db=old").await.exits(0);
        }
        this.cli(0, "archive snapshot --timeout 60s").await.exits(0);
        this.wait_until_archived(A).await;
        this
    }

    async fn cli(&self, node: usize, command: &str) -> CommandOutput {
        muster(&[&["-e", &self.all.endpoint(node)], &Vec::from_iter(command.split(' '))[..]].concat()).await
    }

    /// Runs a command of the guide, in which `node` stands for `DIR`, `NAME` and the endpoints. It must succeed.
    async fn follow(&self, node: usize, command: &str) -> String {
        assert!(
            GUIDE.lines().any(|line| line.trim().split(" > ").next() == Some(command)),
            "not in the guide: {command}"
        );
        let words = Vec::from_iter(command.split(' ').map(|word| match word {
            "DIR" => self.all.nodes[node].dir().display().to_string(),
            "NODE_IN_B" if A.contains(&node) => self.all.endpoint(B.start),
            "NODE_IN_A" | "NODE_IN_B" | "127.0.0.1:9050" => self.all.endpoint(node),
            "NAME" => self.all.nodes[node].name().to_owned(),
            "CLUSTER_ID" => self.first_id.to_string(),
            "ARCHIVE" => self.archive.clone(),
            "site-a" | "old-ring" => self.all.directory(word).display().to_string(),
            file if file.ends_with(".backup") || file.ends_with(".jsonl") => {
                self.all.directory(file).display().to_string()
            }
            word => word.to_owned(),
        }));
        run(&words[0], &Vec::from_iter(words[1..].iter().map(String::as_str)), b"").await.exits(0).out
    }

    /// Runs the guide's temporary node on `dir`, and returns its exports of `/kv` and of the ring.
    async fn export_from_copy(&mut self, dir: &str) -> [String; 2] {
        let args = ["--http".to_owned(), format!("{}:9050", own_loopback())];
        self.all.nodes.push(Node::new("copy", &self.all.directory(dir), args));
        self.all.nodes[B.end].start().await;
        self.follow(B.end, "muster wait leader --endpoint 127.0.0.1:9050").await;
        let kv = self.follow(B.end, "muster export --endpoint 127.0.0.1:9050").await;
        let ring = self.follow(B.end, "muster export --ring --endpoint 127.0.0.1:9050").await;
        self.all.nodes.pop().unwrap().stop().await;
        [kv, ring]
    }

    /// Follows steps 1 to 4 of "When the first site returns" with a backup of `node`. Keeps the keys that contain `keep`.
    async fn copy_missing_keys(&mut self, node: usize, keep: &str, with_ring: bool) {
        self.follow(node, "muster backup --stale --endpoint NODE_IN_A site-a.backup").await;
        self.follow(node, "muster restore site-a.backup --isolated --data-dir site-a").await;
        let [kv, ring] = self.export_from_copy("site-a").await;
        let select = |export: &str, file: &str| {
            let lines = Vec::from_iter(export.lines().filter(|line| line.contains(keep)));
            fs::write(self.all.directory(file), lines.join("\n")).unwrap();
        };
        assert!(!self.follow(B.start, "muster export --endpoint NODE_IN_B").await.contains(keep));
        select(&kv, "missing.jsonl");
        self.follow(B.start, "muster import missing.jsonl --endpoint NODE_IN_B").await;
        if with_ring {
            assert!(!self.follow(B.start, "muster export --ring --endpoint NODE_IN_B").await.contains(keep));
            select(&ring, "missing-ring.jsonl");
            self.follow(B.start, "muster import --ring missing-ring.jsonl --endpoint NODE_IN_B").await;
        }
    }

    async fn rejoin(&mut self, node: usize) {
        self.all.nodes[node].stop().await;
        self.follow(node, "muster-node rejoin --data-dir DIR").await;
        let dir = self.all.nodes[node].dir().to_str().unwrap();
        run("muster-node", &["unfence", "--data-dir", dir], b"").await.exits(1);
        self.all.nodes[node].start().await;
    }

    /// Restores the archive on `node`, and starts it as a voter that knows only the registry of `site`.
    async fn restore_archive(&mut self, node: usize, site: usize) {
        self.all.nodes[node].wipe();
        self.follow(node, "muster restore ARCHIVE --replace --data-dir DIR").await;
        let other = self.registries[1 - site].url();
        let args = self.all.nodes[node].process.args_mut();
        let at = args.iter().position(|arg| *arg == other).unwrap();
        args.drain(at - 1..=at);
        self.restart_as_voter(node).await;
        self.cli(node, "wait leader --timeout 90s").await.exits(0);
    }

    /// Waits until `node` serves the keys with this prefix in both keyspaces. It must never deny that they exist.
    async fn wait_until_served(&self, node: usize, prefix: &str) {
        eventually(prefix, LATER, async || serves(&self.all, node, prefix).await.then_some(())).await;
    }

    async fn wait_until_doctor_says(&self, node: usize, text: &str) -> String {
        eventually(text, LATER, async || {
            let report = self.cli(node, "doctor").await.out;
            Some(Vec::from_iter(report.split_whitespace()).join(" ")).filter(|report| report.contains(text))
        })
        .await
    }

    async fn assert_ring_is_unavailable(&self, node: usize) {
        let url = |path| self.all.nodes[node].url(path);
        for request in [self.all.http.get(url("/d/db")), self.all.http.put(url("/d/db"), "new")] {
            request.query("timeout", "1s").expect(503).await;
        }
        self.all.http.get(url("/readyz/ring")).expect(503).await;
    }

    async fn wait_until_archived(&self, site: Range<usize>) {
        eventually("the archive has all writes", LATER, async || {
            let leader = self.all.leader_among(&Vec::from_iter(site.clone())).await;
            self.all.status(leader).await.archive.filter(|it| it.lag_ms == Some(0))
        })
        .await;
    }

    fn cut_power_in_a(&mut self) {
        self.all.nodes[A].iter_mut().for_each(Node::kill);
        self.registries[0].process.kill();
    }

    async fn boot_a(&mut self) {
        self.registries[0].start().await;
        for node in &mut self.all.nodes[A] {
            node.start().await;
        }
    }

    async fn restart_as_voter(&mut self, node: usize) {
        self.all.nodes[node].process.args_mut().retain(|arg| arg != "--replica");
        self.all.nodes[node].start().await;
    }

    /// Follows "Failing over", writes `db`, and returns the id of the new cluster.
    async fn fail_over(&mut self) -> Uuid {
        for node in B {
            if self.all.nodes[node].is_running() {
                self.all.nodes[node].stop().await;
            }
            let preview = self.follow(node, "muster-node recover --data-dir DIR").await;
            assert!(preview.contains("DID NOT VOTE") && preview.contains("NO PART OF THE RING"), "{preview}");
        }
        self.follow(B.start, "muster-node recover --data-dir DIR --replace --confirm CLUSTER_ID").await;
        self.restart_as_voter(B.start).await;
        self.cli(B.start, "put first-write 1 --timeout 30s").await.exits(0);
        for node in B.skip(1) {
            self.follow(node, "muster-node rejoin --data-dir DIR --even-if-no-quorum").await;
            self.restart_as_voter(node).await;
        }
        self.follow(B.start, "muster archive resume --endpoint NODE_IN_B").await;
        self.follow(B.start, "muster wait members=3 --endpoint NODE_IN_B").await;
        self.cli(B.start, "put db new").await.exits(0);
        self.wait_until_archived(B).await;
        self.all.status(B.start).await.cluster_id.unwrap()
    }

    async fn wait_until_fenced(&self, successor: Uuid) {
        for node in A {
            let is_fenced = async || (self.all.status(node).await.replaced_by == Some(successor)).then_some(());
            eventually("the fence", LATER, is_fenced).await;
        }
    }

    /// Stops or continues all processes in B, which looks like a broken link to A.
    fn pause_b(&self, is_paused: bool) {
        for process in self.all.nodes[B].iter().map(|node| &node.process).chain([&self.registries[1].process]) {
            if is_paused { process.pause() } else { process.resume() }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_site_fails_over_returns_with_its_own_writes_and_takes_the_votes_back() {
    let mut it = Sites::start().await;
    let client = Client::builder().registries(it.registries.each_ref().map(RegistryServer::url)).build().unwrap();
    client.get("db").await.unwrap();
    it.cut_power_in_a();
    it.all.http.get(it.all.nodes[B.start].url("/d/db")).query("timeout", "1s").expect(503).await;
    let successor = it.fail_over().await;
    assert!(matches!(client.put("db", "based on the old cluster").await, Err(Error::ClusterReplaced { .. })));

    // A boots before the link is back, and accepts a write. The client does not return to it.
    it.pause_b(true);
    it.boot_a().await;
    it.cli(0, "wait leader").await.exits(0);
    assert_eq!(it.cli(0, "get db").await.exits(0).out, "old");
    write(&it.all, 0, "only-in-a").await;
    client.get("db").timeout(Duration::from_secs(3)).await.unwrap_err();
    let report = eventually("a finding about the archive", LATER, async || {
        Some(it.cli(0, "doctor").await.out).filter(|report| report.contains("has taken the archive over"))
    })
    .await;
    assert!(!report.contains("archive drop"), "{report}");
    // Its last upload before a clean stop must not fork the archive either.
    for node in A {
        it.all.nodes[node].stop().await;
        it.all.nodes[node].start().await;
    }
    it.pause_b(false);
    it.wait_until_fenced(successor).await;

    for node in A {
        let node = &it.all.nodes[node];
        for path in ["/kv/db", "/d/db"] {
            for request in [it.all.http.get(node.url(path)), it.all.http.put(node.url(path), "")] {
                assert!(request.expect(421).await.text().contains(&successor.to_string()));
            }
        }
        for path in ["/v3/kv/range", "/v3/kv/put"] {
            let refused = it.all.http.post(node.url(path), &json!({"key": "ZGI="})).expect(503).await.text();
            assert!(refused.contains(&successor.to_string()), "{refused}");
        }
        it.all.http.get(node.url("/livez")).ok().await;
    }
    let report = it.cli(0, "doctor").await.exits(1).out;
    assert!(report.contains("has replaced this cluster") && !report.contains("archive drop"), "{report}");
    assert_eq!(client.get("db").await.unwrap().unwrap().value, "new");
    let both = it.all.endpoints().join(",");
    let [a, b] = it.registries.each_ref().map(RegistryServer::url);
    for flags in [&["-r", &a][..], &["-r", &b], &["-e", &both], &["-e", &it.all.endpoint(0), "-r", &b]] {
        eventually("a new client finds the successor", SOON, async || {
            let read = muster(&[flags, &["get", "db"]].concat()).await;
            assert_ne!(read.out, "old");
            (read.out == "new").then_some(())
        })
        .await;
    }
    let restored = it.all.directory("restored").display().to_string();
    muster(&["restore", &it.archive, "--isolated", "--data-dir", &restored]).await.exits(0);

    // When the first site returns.
    let stale = muster(&[
        "-e",
        &it.all.endpoint(0),
        "-r",
        &b,
        "backup",
        "--stale",
        &format!("{restored}.backup"),
        "-o",
        "json",
    ])
    .await;
    assert!(stale.exits(0).out.contains(&it.first_id.to_string()));
    it.copy_missing_keys(0, "only-in-a", false).await;
    // One owner may have missed a write, so the ring waits for a second one.
    it.rejoin(0).await;
    eventually("the first disk is back", LATER, async || {
        let ring: Ring = it.all.http.get(it.all.nodes[B.start].url("/cluster/ring")).send().await.ok()?.parsed()?;
        (ring.nodes.iter().filter(|node| node.awaited).count() == 2).then_some(())
    })
    .await;
    it.assert_ring_is_unavailable(B.start).await;
    it.rejoin(1).await;
    it.wait_until_served(B.start, "only-in-a").await;
    it.rejoin(2).await;
    it.cli(B.start, "wait members=6").await.exits(0);

    // The way back.
    for node in B {
        it.follow(0, "muster wait safe-to-stop --endpoint NODE_IN_A").await;
        it.all.nodes[node].stop().await;
        it.all.nodes[node].process.args_mut().push("--replica".to_owned());
        it.all.nodes[node].start().await;
    }
    eventually("the ring is back in A", LATER, async || {
        let ring = it.cli(0, "status ring").await.out;
        B.into_iter().all(|node| !ring.contains(&format!("n{node}"))).then_some(())
    })
    .await;
    it.all.nodes[B].iter_mut().for_each(Node::kill);
    for (command, value) in [("get db", "new"), ("ring get db", "old")] {
        assert_eq!(it.cli(0, command).await.exits(0).out, value);
    }
    for prefix in ["first", "only-in-a"] {
        it.wait_until_served(0, prefix).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn the_ring_comes_back_from_the_archive_and_the_last_writes_from_the_fenced_site() {
    let mut it = Sites::start().await;
    // A acknowledges writes that B lacks, and loses its power before its nodes have saved that they are committed. The
    // leader's log ends with a write that no other node has.
    for node in B {
        it.all.nodes[node].stop().await;
    }
    let leader = it.all.leader_among(&Vec::from_iter(A)).await;
    write(&it.all, leader, "last").await;
    it.all.http.put(it.all.nodes[leader].url("/kv/last/acknowledged"), "x").ok().await;
    let followers = Vec::from_iter(A.filter(|node| *node != leader));
    followers.iter().for_each(|node| it.all.nodes[*node].process.pause());
    let in_doubt = it.all.http.put(it.all.nodes[leader].url("/kv/last/in-doubt"), "x").query("timeout", "500ms");
    assert!(!in_doubt.send().await.unwrap().is_ok());
    it.cut_power_in_a();
    let successor = it.fail_over().await;

    // The ring after a failover.
    for node in B {
        eventually("the node is ready", LATER, async || {
            it.all.http.get(it.all.nodes[node].url("/readyz")).send().await.ok().filter(|it| it.is_ok())
        })
        .await;
        it.assert_ring_is_unavailable(node).await;
    }
    it.cli(B.start, "export --ring").await.exits(UNAVAILABLE);
    let report = it.wait_until_doctor_says(B.start, "are missing since a recovery").await;
    assert!(A.into_iter().all(|node| report.contains(&format!("n{node} ("))), "{report}");
    it.cli(B.start, "wait safe-to-stop=n4 --timeout 60s").await.exits(0);
    assert!(it.cli(B.start, "wait safe-to-stop --timeout 5s").await.err.contains("unavailable since a recovery"));
    let backup = format!("backup {} --timeout 3s", it.all.directory("b.backup").display());
    assert!(it.cli(B.start, &backup).await.exits(UNAVAILABLE).err.contains("--without-ring"));
    it.cli(B.start, &format!("{backup} --without-ring")).await.exits(0);

    it.cli(B.start, "put since-the-failover 1").await.exits(0);
    it.wait_until_archived(B).await;
    it.follow(B.start, "muster restore ARCHIVE --isolated --data-dir old-ring").await;
    let [kv, ring] = it.export_from_copy("old-ring").await;
    assert!(kv.contains("since-the-failover"), "{kv}");
    fs::write(it.all.directory("ring.jsonl"), ring).unwrap();
    for node in A {
        it.assert_ring_is_unavailable(B.start).await;
        it.follow(node, "muster cluster retire NAME --abandon-data --endpoint NODE_IN_B").await;
    }
    it.all.http.get(it.all.nodes[B.start].url("/d/db")).expect(404).await;
    it.follow(B.start, "muster import --ring ring.jsonl --endpoint NODE_IN_B").await;
    it.cli(B.start, "wait safe-to-stop --timeout 60s").await.exits(0);

    // Three nodes tolerate a failure.
    it.all.nodes[B.end - 1].kill();
    it.wait_until_served(B.start, "first").await;
    write(&it.all, B.start, "second").await;

    // A returns after all.
    it.boot_a().await;
    it.wait_until_fenced(successor).await;
    let refused = it.all.http.get(it.all.nodes[followers[0]].url("/backup")).query("stale", true).expect(503).await;
    assert!(refused.text().contains(&format!("n{leader} has a longer log")), "{}", refused.text());
    it.copy_missing_keys(followers[0], "last/", true).await;
    it.wait_until_served(B.start, "last").await;
    for key in ["acknowledged", "in-doubt"] {
        assert_eq!(it.cli(B.start, &format!("get last/{key}")).await.exits(0).out, "x");
    }
    // One voter of three cannot tell whether it has every acknowledged write.
    it.all.nodes[1..A.end].iter_mut().for_each(Node::kill);
    let refused = it.all.http.get(it.all.nodes[0].url("/backup")).query("stale", true).expect(503).await.text();
    assert!(["could not ask", "n1", "n2", "recover --isolated"].iter().all(|part| refused.contains(part)), "{refused}");
    it.rejoin(0).await;
    it.wait_until_doctor_says(B.start, "-last-copy").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_site_without_replicas_restores_the_archive_and_resumes_it_after_the_return() {
    let mut it = Sites::start().await;
    it.all.nodes[B].iter_mut().for_each(Node::kill);
    it.cut_power_in_a();
    it.restore_archive(B.start, 1).await;
    it.wait_until_served(B.start, "first").await;
    let successor = it.all.status(B.start).await.cluster_id.unwrap();
    it.wait_until_doctor_says(B.start, "silent for two minutes").await;

    // A runs behind a broken link, and archives its writes while B still waits.
    let site_b = [&it.all.nodes[B.start].process, &it.registries[1].process];
    site_b.iter().for_each(|process| process.pause());
    it.boot_a().await;
    it.cli(0, "wait leader").await.exits(0);
    write(&it.all, 0, "only-in-a").await;
    it.wait_until_archived(A).await;
    it.all.nodes[B.start].process.resume();
    it.registries[1].process.resume();
    it.wait_until_fenced(successor).await;

    it.copy_missing_keys(0, "only-in-a", true).await;
    it.wait_until_served(B.start, "only-in-a").await;
    it.wait_until_doctor_says(B.start, "has written there since").await;
    it.follow(B.start, "muster archive resume --endpoint NODE_IN_B").await;
    it.wait_until_archived(B.start..B.start + 1).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn two_restores_of_one_cluster_are_reported_and_merged() {
    let (kept, other) = (B.start, B.start + 1);
    let mut it = Sites::start().await;
    it.all.nodes.iter_mut().for_each(Node::kill);
    it.restore_archive(kept, 1).await;
    it.restore_archive(other, 0).await;
    write(&it.all, other, "only-there").await;
    let other_id = it.all.status(other).await.cluster_id.unwrap().to_string();

    it.all.nodes[other].stop().await;
    let join = format!("--join={}", it.all.nodes[kept].peer());
    it.all.nodes[other].process.args_mut().push(join);
    it.all.nodes[other].start().await;
    it.wait_until_doctor_says(other, "split brain").await;
    let metrics = it.all.http.get(it.all.nodes[other].url("/metrics")).ok().await.text();
    assert!(metrics.lines().any(|line| line.contains(r#"code="split_brain""#) && line.ends_with(" 1")), "{metrics}");

    it.copy_missing_keys(other, "only-there", true).await;
    it.all.nodes[other].stop().await;
    fs::rename(it.all.nodes[other].dir(), it.all.directory("moved")).unwrap();
    let release = ["cluster", "release-name", "-r", &it.registries[0].url(), &other_id];
    eventually("the record is deleted", LATER, async || (muster(&release).await.status == Some(0)).then_some(())).await;
    let [a, b] = it.registries.each_ref().map(RegistryServer::url);
    let args = it.all.nodes[other].process.args_mut();
    args.iter_mut().filter(|arg| **arg == a).for_each(|arg| arg.clone_from(&b));
    it.all.nodes[other].start().await;
    for prefix in ["first", "only-there"] {
        it.wait_until_served(other, prefix).await;
    }
    assert_eq!(it.all.status(other).await.cluster_id, it.all.status(kept).await.cluster_id);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_mistaken_takeover_is_undone_without_loss() {
    let mut it = Sites::start().await;
    it.cut_power_in_a();
    let successor = it.fail_over().await;
    let follower = Client::builder().registries(it.registries.each_ref().map(RegistryServer::url)).build().unwrap();
    assert_eq!(follower.get("db").await.unwrap().unwrap().value, "new");
    it.boot_a().await;
    it.wait_until_fenced(successor).await;

    // The fence outlasts the successor and a restart.
    it.all.nodes[B].iter_mut().for_each(Node::kill);
    it.cut_power_in_a();
    it.boot_a().await;
    it.wait_until_fenced(successor).await;

    let mut advice = String::new();
    for node in A {
        it.all.nodes[node].stop().await;
        advice = it.follow(node, "muster-node unfence --data-dir DIR").await;
        it.all.nodes[node].start().await;
    }
    let release = advice.lines().find_map(|line| line.trim().strip_prefix("muster ")).unwrap().replace('"', "");
    for registry in &it.registries {
        let command = release.replace("URL", &registry.url());
        let args = Vec::from_iter(command.split(' '));
        eventually("the record is deleted", LATER, async || (muster(&args).await.status == Some(0)).then_some(()))
            .await;
    }
    for registry in &it.registries {
        for command in [&["get", "db"][..], &["ring", "get", "db"]] {
            let read = async || Some(muster(&[&["-r", &registry.url()], command].concat()).await.out);
            eventually("the old data", LATER, async || read().await.filter(|value| value == "old")).await;
        }
    }
    it.wait_until_served(0, "first").await;
    it.cli(0, "put db again").await.exits(0);
    follower.get("db").timeout(Duration::from_secs(3)).await.unwrap_err();

    // The successor has taken the archive over, so the old cluster needs another one.
    it.wait_until_doctor_says(0, "has taken the archive over").await;
    let archive = it.all.directory("second-archive").display().to_string();
    fs::create_dir(&archive).unwrap();
    for node in &mut it.all.nodes[A] {
        node.stop().await;
        node.process.args_mut().iter_mut().filter(|arg| **arg == it.archive).for_each(|arg| arg.clone_from(&archive));
        node.start().await;
    }
    it.wait_until_archived(A).await;
}

/// The registry shares its machine with an old node, and has never heard of the successor.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_registry_that_returns_with_an_old_node_sends_clients_to_the_successor() {
    let mut cluster = Cluster::start(3).await;
    cluster.client().put("db", "old").await.unwrap();
    cluster.same_everywhere("db").await;
    let old = cluster.status(0).await.cluster_id.unwrap().to_string();
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.registry.process.kill();
    super::recovery::recover(cluster.nodes[2].dir(), &["--replace", "--confirm", &old]).await.exits(0);
    cluster.nodes[2].start().await;
    muster(&["-e", &cluster.endpoint(2), "put", "db", "new", "--timeout", "30s"]).await.exits(0);

    cluster.registry.start().await;
    cluster.nodes[0].start().await;
    eventually("the fence", SOON, async || cluster.status(0).await.replaced_by).await;
    for _ in 0..5 {
        assert_eq!(muster(&["-r", &cluster.registry.url(), "get", "db"]).await.exits(0).out, "new");
    }
}
