//! Two sites, each with a registry. The tests run the commands of the guide "Losing a site".
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::fs;
use std::ops::Range;
use std::time::Duration;

use muster_client::{Client, Error};
use muster_e2e::cli::{CommandOutput, muster, run};
use muster_e2e::cluster::{SOON, own_loopback};
use muster_e2e::registry::RegistryServer;
use muster_e2e::{Cluster, Node, Plan, eventually};
use serde_json::json;
use uuid::Uuid;

const GUIDE: &str = include_str!("../../../../docs/operations/losing-a-site.md");
const A: Range<usize> = 0..3;
const B: Range<usize> = 3..6;
const LATER: Duration = Duration::from_secs(90);

struct Sites {
    /// The nodes of both sites.
    all: Cluster,
    registries: [RegistryServer; 2],
    archive: String,
    first_id: Uuid,
}

impl Sites {
    /// Starts voters in A and replicas in B, and writes `db` to both keyspaces.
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
        this.cli(0, "ring put db old").await.exits(0);
        this.cli(0, "put db old").await.exits(0);
        for node in B {
            this.cli(node, "wait key=db=old").await.exits(0);
        }
        this.wait_until_archived(A).await;
        this
    }

    async fn cli(&self, node: usize, command: &str) -> CommandOutput {
        muster(&[&["-e", &self.all.endpoint(node)], &Vec::from_iter(command.split(' '))[..]].concat()).await
    }

    /// Runs a command of the guide, in which `node` stands for `DIR` and for the endpoints. It must succeed.
    async fn follow(&self, node: usize, command: &str) -> String {
        assert!(
            GUIDE.lines().any(|line| line.trim().split(" > ").next() == Some(command)),
            "not in the guide: {command}"
        );
        let words = Vec::from_iter(command.split(' ').map(|word| match word {
            "DIR" => self.all.nodes[node].dir().display().to_string(),
            "NODE_IN_A" | "NODE_IN_B" | "127.0.0.1:9050" => self.all.endpoint(node),
            "CLUSTER_ID" => self.first_id.to_string(),
            "site-a" | "site-a.backup" | "missing.jsonl" => self.all.directory(word).display().to_string(),
            word => word.to_owned(),
        }));
        run(&words[0], &Vec::from_iter(words[1..].iter().map(String::as_str)), b"").await.exits(0).out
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
            self.all.nodes[node].stop().await;
            let preview = self.follow(node, "muster-node recover --data-dir DIR").await;
            assert!(preview.contains("DID NOT VOTE") && preview.contains("NO PART OF THE RING"), "{preview}");
        }
        self.follow(B.start, "muster-node recover --data-dir DIR --confirm CLUSTER_ID").await;
        self.restart_as_voter(B.start).await;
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
    let successor = it.fail_over().await;
    assert!(matches!(client.put("db", "based on the old cluster").await, Err(Error::ClusterReplaced { .. })));

    // A boots before the link is back, and accepts a write. The client does not return to it.
    it.pause_b(true);
    it.boot_a().await;
    it.cli(0, "wait leader").await.exits(0);
    it.cli(0, "put only-in-a 1").await.exits(0);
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
    it.follow(0, "muster backup --stale --endpoint NODE_IN_A site-a.backup").await;
    it.follow(0, "muster restore site-a.backup --isolated --data-dir site-a").await;
    let args = ["--http".to_owned(), format!("{}:9050", own_loopback())];
    it.all.nodes.push(Node::new("copy", &it.all.directory("site-a"), args));
    it.all.nodes[B.end].start().await;
    it.follow(B.end, "muster wait leader --endpoint 127.0.0.1:9050").await;
    let in_a = it.follow(B.end, "muster export --endpoint 127.0.0.1:9050").await;
    it.all.nodes.pop().unwrap().stop().await;
    assert!(!it.follow(B.start, "muster export --endpoint NODE_IN_B").await.contains("only-in-a"));
    fs::write(it.all.directory("missing.jsonl"), in_a.lines().find(|line| line.contains("only-in-a")).unwrap())
        .unwrap();
    it.follow(B.start, "muster import missing.jsonl --endpoint NODE_IN_B").await;
    for node in A {
        it.all.nodes[node].stop().await;
        it.follow(node, "muster-node rejoin --data-dir DIR").await;
        run("muster-node", &["unfence", "--data-dir", it.all.nodes[node].dir().to_str().unwrap()], b"").await.exits(1);
        it.all.nodes[node].start().await;
    }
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
    for (command, value) in [("get db", "new"), ("get only-in-a", "1"), ("ring get db", "old")] {
        assert_eq!(it.cli(0, command).await.exits(0).out, value);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_mistaken_takeover_is_undone_without_loss() {
    let mut it = Sites::start().await;
    it.cut_power_in_a();
    let successor = it.fail_over().await;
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
    it.cli(0, "put db again").await.exits(0);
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
    super::recovery::recover(cluster.nodes[2].dir(), &["--confirm", &old]).await.exits(0);
    cluster.nodes[2].start().await;
    muster(&["-e", &cluster.endpoint(2), "put", "db", "new", "--timeout", "30s"]).await.exits(0);

    cluster.registry.start().await;
    cluster.nodes[0].start().await;
    eventually("the fence", SOON, async || cluster.status(0).await.replaced_by).await;
    for _ in 0..5 {
        assert_eq!(muster(&["-r", &cluster.registry.url(), "get", "db"]).await.exits(0).out, "new");
    }
}
