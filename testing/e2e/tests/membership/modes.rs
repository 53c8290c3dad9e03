//! A node in each mode runs at the addresses of a dead member of a live cluster, and neither harms the other.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::net::{TcpListener, UdpSocket};
use std::time::Duration;

use muster_e2e::cli::{CommandOutput, muster};
use muster_e2e::{Cluster, Node, Plan, eventually};

use crate::operations::lifecycle::run_in;

const LATER: Duration = Duration::from_secs(90);

/// Production has lost its third node. Its key `k` is `new` in both keyspaces, and `old` in its backup.
struct Site {
    production: Cluster,
    /// The flag `--secret` that all programs get, or nothing.
    secret: Vec<String>,
    backup: String,
}

impl Site {
    /// Also returns a node with an empty disk, and with the dead node's addresses and the secret as its only flags.
    async fn start(has_secret: bool) -> (Self, Node) {
        let mut production = Plan::new(3).lay();
        production.add(&[]);
        let [file, backup] = ["secret", "backup"].map(|name| production.directory(name).display().to_string());
        muster(&["secret", "new", &file]).await.exits(0);
        let secret = if has_secret { vec!["--secret".to_owned(), file] } else { Vec::new() };
        let nodes = production.nodes.iter_mut().map(|node| &mut node.process);
        nodes.chain([&mut production.registry.process]).for_each(|process| process.args_mut().extend(secret.clone()));
        production.registry.start().await;
        for node in &mut production.nodes[..3] {
            node.start().await;
        }
        let mut this = Self { production, secret, backup };
        let first = &this.production.nodes[0];
        this.succeed(first, "wait voters=3").await;
        this.write(first, "old").await;
        this.succeed(first, &format!("backup {}", this.backup)).await;
        this.write(first, "new").await;
        this.succeed(first, "wait safe-to-stop").await;

        let dead = &mut this.production.nodes[2];
        dead.kill();
        let args = [format!("--http={}", dead.http()), format!("--peer={}", dead.peer())];
        let guest =
            Node::new("guest", &this.production.directory("guest"), args.into_iter().chain(this.secret.clone()));
        (this, guest)
    }

    async fn run(&self, node: &Node, command: &str) -> CommandOutput {
        let line = format!("-e {} {} {command}", node.http(), self.secret.join(" "));
        muster(&Vec::from_iter(line.split_whitespace())).await
    }

    async fn succeed(&self, node: &Node, command: &str) -> CommandOutput {
        eventually(command, LATER, async || Some(self.run(node, command).await).filter(|it| it.status == Some(0))).await
    }

    async fn write(&self, node: &Node, value: &str) {
        self.succeed(node, &format!("put k {value}")).await;
        self.succeed(node, &format!("ring put k {value}")).await;
    }

    async fn assert_serves(&self, node: &Node, value: &str) {
        for command in ["get k", "ring get k"] {
            assert_eq!(self.succeed(node, command).await.line(), value, "{command} at {}", node.name());
        }
    }

    /// Checks that production survives a restart of a voter, admits a new node, and has its own data.
    async fn assert_production_is_unharmed(&mut self) {
        // The restarted node contacts all addresses that it remembers.
        self.production.nodes[1].kill();
        for node in [1, 3] {
            self.production.nodes[node].start().await;
        }
        wait_for_log(&self.production.nodes[3], "now belongs to cluster").await;
        let cluster = joined_cluster(&self.production.nodes[0]);
        assert!(cluster.is_some() && joined_cluster(&self.production.nodes[3]) == cluster);
        for node in [0, 1, 3].map(|node| &self.production.nodes[node]) {
            self.succeed(node, "put other 1").await;
            self.assert_serves(node, "new").await;
        }
    }

    /// Lets the guest bootstrap a cluster of its own at other addresses, in which `k` is `own`.
    async fn give_own_cluster(&self, guest: &Node) {
        let args = ["http", "peer"].map(|flag| format!("--{flag}={}:0", self.production.ip));
        let mut node = Node::new("guest", guest.dir(), args.into_iter().chain(self.secret.clone()));
        node.start().await;
        self.write(&node, "own").await;
        node.stop().await;
    }
}

fn joined_cluster(node: &Node) -> Option<String> {
    let format: serde_json::Value = serde_json::from_slice(&std::fs::read(node.dir().join("format")).unwrap()).unwrap();
    format["cluster_id"].as_str().map(str::to_owned)
}

async fn wait_for_log(node: &Node, text: &str) {
    eventually(text, LATER, async || node.process.has_logged(text).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn an_isolated_copy_opens_no_peer_port() {
    for has_secret in [false, true] {
        let (mut site, mut guest) = Site::start(has_secret).await;
        run_in(guest.dir(), &["restore", &site.backup, "--isolated"]).await.exits(0);
        guest.process.set_env("MUSTER_JOIN", site.production.nodes[0].peer().to_string());
        guest.process.set_env("MUSTER_REGISTRY_ADDRESS", site.production.registry.url());
        guest.start().await;
        let peer = site.production.nodes[2].peer();
        assert!(TcpListener::bind(peer).is_ok() && UdpSocket::bind(peer).is_ok(), "the peer port is open");
        site.assert_serves(&guest, "old").await;
        site.write(&guest, "own").await;
        site.assert_production_is_unharmed().await;
        assert!(guest.stop().await.success());
        guest.start().await;
        site.assert_serves(&guest, "own").await;
        site.succeed(&guest, "status ready").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_member_of_another_cluster_stays_apart() {
    for has_secret in [false, true] {
        let (mut site, mut guest) = Site::start(has_secret).await;
        site.give_own_cluster(&guest).await;
        guest.start().await;
        site.assert_production_is_unharmed().await;
        site.assert_serves(&guest, "own").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_new_node_waits_for_its_own_seeds() {
    for has_secret in [false, true] {
        let (mut site, mut guest) = Site::start(has_secret).await;
        guest.process.set_env("MUSTER_JOIN", format!("{}:1", site.production.ip));
        guest.start().await;
        site.assert_production_is_unharmed().await;
        assert_eq!(joined_cluster(&guest), None);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_rejoining_node_waits_for_its_own_cluster() {
    for has_secret in [false, true] {
        let (mut site, mut guest) = Site::start(has_secret).await;
        site.give_own_cluster(&guest).await;
        run_in(guest.dir(), &["rejoin", "--even-if-only-copy"]).await.exits(0);
        guest.start().await;
        site.assert_production_is_unharmed().await;
        assert!(joined_cluster(&guest).is_none() && guest.dir().join("ring/log").exists());
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_restored_node_keeps_its_data_and_replaces_no_live_cluster() {
    for has_secret in [false, true] {
        let (mut site, mut guest) = Site::start(has_secret).await;
        run_in(guest.dir(), &["restore", &site.backup, "--replace"]).await.exits(0);
        guest.process.set_env("MUSTER_JOIN", site.production.nodes[0].peer().to_string());
        guest.start().await;
        wait_for_log(&guest, "--isolated").await;
        site.assert_production_is_unharmed().await;
        assert!(joined_cluster(&guest).is_none() && guest.dir().join("restored/state").exists());
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_read_replica_stays_one_as_a_new_node_and_after_rejoin() {
    for has_secret in [false, true] {
        let (mut site, mut guest) = Site::start(has_secret).await;
        guest.process.set_env("MUSTER_JOIN", site.production.nodes[0].peer().to_string());
        guest.process.args_mut().push("--replica".to_owned());
        for is_rejoining in [false, true] {
            if is_rejoining {
                guest.stop().await;
                run_in(guest.dir(), &["rejoin"]).await.exits(0);
            }
            guest.start().await;
            wait_for_log(&guest, "has finished joining").await;
            assert_eq!(
                guest.process.run_log().matches("this node started").count(),
                1,
                "the admission needed a restart"
            );
        }
        site.assert_production_is_unharmed().await;
        site.assert_serves(&guest, "new").await;
        let members = site.succeed(&guest, "status members").await.out;
        assert!(
            members.contains("guest") && !members.lines().any(|it| it.starts_with("guest") && it.contains("voter")),
            "{members}"
        );
    }
}
