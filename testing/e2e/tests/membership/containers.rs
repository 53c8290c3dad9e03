//! Containers without named volumes come and go, while the Rust client uses both keyspaces.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::collections::{BTreeSet, VecDeque};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use muster_client::{Client, Error, RingContext};
use muster_e2e::cli::{muster, system};
use muster_e2e::figures::figure;
use muster_e2e::{binaries, eventually};
use tokio::task::JoinHandle;
use uuid::Uuid;

/// 90 s: votes move after ten, slots move in several steps, and Docker checks the health every five.
const LATER: Duration = Duration::from_secs(90);
/// The pause between two rounds of the load.
const PACE: Duration = Duration::from_millis(20);
const BUILD: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docker/build");

/// Images, a network, a registry and nodes. Dropping it removes them.
struct Site {
    name: String,
    registry: String,
    /// The ids of the containers, the oldest first.
    nodes: VecDeque<String>,
}

async fn docker(args: &[&str]) -> String {
    system("docker", args).await.exits(0).out.trim().to_owned()
}

/// The images of concurrent tests share their layers, so only one test at a time may build or remove any.
fn with_images_locked(program: &str) -> Command {
    let mut command = Command::new("flock");
    command.args([BUILD, program]);
    command
}

async fn inspect(container: &str, template: &str) -> String {
    docker(&["inspect", "--format", template, container]).await
}

impl Site {
    async fn start() -> Self {
        let name = format!("muster-{}", Uuid::new_v4().simple());
        let mut site = Self { name: name.clone(), registry: String::new(), nodes: VecDeque::new() };
        let mut build = with_images_locked(BUILD);
        build.env("MUSTER_IMAGES", &name).env("MUSTER_BIN_DIR", binaries::program("muster").parent().unwrap());
        assert!(build.arg("latest").status().unwrap().success());
        docker(&["network", "create", &name]).await;
        let registry = site.run("registry", &[]).await;
        let ip = inspect(&registry, "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}").await;
        site.registry = format!("http://{ip}:8080");
        site
    }

    /// Starts a container with these options of Docker, and waits until it is ready.
    async fn run(&self, image: &str, options: &[&str]) -> String {
        let url = if image == "registry" { "http://127.0.0.1:8080" } else { "http://127.0.0.1:8050" };
        let image = format!("{}/{image}", self.name);
        let container =
            docker(&[&["run", "-d", "--label", &self.name, "--network", &self.name], options, &[&image]].concat())
                .await;
        eventually("a ready container", LATER, async || {
            tokio::time::sleep(Duration::from_millis(300)).await;
            let mut check = Command::new("docker");
            check.args(["exec", &container, "/muster", "status", "ready", url]);
            check.output().unwrap().status.success().then_some(())
        })
        .await;
        container
    }

    async fn add(&mut self, options: &[&str]) {
        let registry = format!("MUSTER_REGISTRY_ADDRESS={}", self.registry);
        let node = self.run("node", &[&["-e", &registry], options].concat()).await;
        self.nodes.push_back(node);
    }

    /// Stops the oldest node, and deletes its disk.
    async fn remove(&mut self) {
        let node = self.nodes.pop_front().unwrap();
        docker(&["stop", &node]).await;
        docker(&["rm", "--volumes", &node]).await;
    }

    async fn muster(&self, args: &[&str]) -> String {
        muster(&[&["-r", &self.registry], args].concat()).await.exits(0).out
    }

    fn client(&self) -> Client {
        Client::builder().registries([&self.registry]).build().unwrap()
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        for node in self.nodes.iter().filter(|_| std::thread::panicking()) {
            let _: Result<_, _> = Command::new("docker").args(["logs", "--tail", "40", node]).status();
        }
        let script =
            "docker rm -fv $(docker ps -aq --filter label=$0); docker network rm $0; docker rmi $0/node $0/registry";
        let _: Result<_, _> = with_images_locked("sh").args(["-c", script, &self.name]).output();
    }
}

/// A client that writes new keys to both keyspaces, and reads them.
struct Load {
    stop: Arc<AtomicBool>,
    task: JoinHandle<(BTreeSet<String>, Vec<Error>)>,
}

impl Load {
    fn start(client: Client) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let task = tokio::spawn(async move {
            let mut acked = BTreeSet::new();
            let mut errors = Vec::new();
            while !stopped.load(Ordering::Relaxed) {
                let key = Uuid::new_v4().to_string();
                match write(&client, &key).await {
                    Ok(()) => {
                        errors.extend(read(&client, &key).await.err());
                        acked.insert(key);
                    }
                    Err(error) => errors.push(error),
                }
                tokio::time::sleep(PACE).await;
            }
            (acked, errors)
        });
        Self { stop, task }
    }

    /// Checks that all acknowledged writes are there, and that writes work. Returns the errors of the load.
    async fn finish(self, site: &Site) -> Vec<Error> {
        let client = site.client();
        eventually("a write", LATER, async || write(&client, "last").await.ok()).await;
        self.stop.store(true, Ordering::Relaxed);
        let (acked, errors) = self.task.await.unwrap();
        figure("containers", &format!("{} keys in each keyspace, {} errors", acked.len(), errors.len()));
        assert!(!acked.is_empty());
        for key in &acked {
            read(&client, key).await.unwrap();
        }
        errors
    }
}

async fn write(client: &Client, key: &str) -> Result<(), Error> {
    client.put(key, "value").await?;
    client.ring().put(key, "value").await.map(drop)
}

async fn read(client: &Client, key: &str) -> Result<(), Error> {
    assert!(client.get(key).await?.is_some(), "/kv has lost {key}");
    assert!(client.ring().get(key).await?.value.is_some(), "the ring has lost {key}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Docker"]
async fn each_node_is_replaced_three_times() {
    let mut site = Site::start().await;
    for _ in 0..3 {
        site.add(&[]).await;
    }
    let load = Load::start(site.client());
    for _ in 0..4 {
        site.remove().await;
        site.add(&[]).await;
    }
    for _ in 0..5 {
        site.add(&[]).await;
        site.remove().await;
    }
    let errors = load.finish(&site).await;
    assert!(errors.is_empty(), "{errors:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Docker"]
async fn a_node_is_replaced_in_one_order_and_a_minute_later_others_in_the_other() {
    let mut site = Site::start().await;
    for _ in 0..3 {
        site.add(&[]).await;
    }
    let load = Load::start(site.client());
    site.add(&[]).await;
    site.remove().await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    for _ in 0..2 {
        site.remove().await;
        site.add(&[]).await;
    }
    let errors = load.finish(&site).await;
    assert!(errors.is_empty(), "{errors:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Docker"]
async fn killing_a_container_is_safe_whenever_safe_to_stop_says_so() {
    let mut site = Site::start().await;
    for _ in 0..3 {
        site.add(&[]).await;
    }
    let load = Load::start(site.client());
    for starts_first in [true, false, false, true, true] {
        if starts_first {
            site.add(&[]).await;
        }
        site.muster(&["wait", "safe-to-stop"]).await;
        docker(&["rm", "--force", "--volumes", &site.nodes.pop_front().unwrap()]).await;
        if !starts_first {
            site.add(&[]).await;
        }
    }
    load.finish(&site).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Docker"]
async fn three_nodes_scale_to_seven_and_back() {
    let mut site = Site::start().await;
    // Of the four nodes that go, two leave, and two just stop.
    let leaves = ["-e", "MUSTER_LEAVE_ON_STOP=true", "--stop-timeout", "50"];
    for options in [&leaves[..], &[], &leaves] {
        site.add(options).await;
    }
    site.muster(&["cluster", "config", "replace-after", "15s"]).await;
    let load = Load::start(site.client());
    for _ in 0..4 {
        site.add(&[]).await;
    }
    for _ in 0..4 {
        site.remove().await;
        site.muster(&["wait", "safe-to-stop"]).await;
    }
    let errors = load.finish(&site).await;
    assert!(errors.is_empty(), "{errors:?}");
    assert!(site.muster(&["wait", "voters=3"]).await.contains("1 failure is tolerated"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Docker"]
async fn one_zone_of_three_is_killed() {
    let mut site = Site::start().await;
    site.add(&["-e", "MUSTER_ZONE=a"]).await;
    let load = Load::start(site.client());
    for zone in "aabbc".chars() {
        site.add(&["-e", &format!("MUSTER_ZONE={zone}")]).await;
    }
    eventually("each zone may fail", LATER, async || {
        let doctor = muster(&["-r", &site.registry, "doctor"]).await;
        doctor.out.contains("may fail now: a, b, c").then_some(())
    })
    .await;
    docker(&["kill", &site.nodes[0], &site.nodes[1], &site.nodes[2]]).await;
    load.finish(&site).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Docker"]
async fn nodes_fit_into_128_mib() {
    let mut site = Site::start().await;
    for _ in 0..3 {
        site.add(&["--memory", "128m", "--memory-swap", "128m"]).await;
    }
    site.muster(&["bench", "--value-size", "8KiB", "--keys", "30000", "--connections", "16"]).await;
    let ring = site.client().ring();
    for _ in 0..8 {
        ring.put("siblings", vec![7; 1_000_000]).context(&RingContext::empty()).await.unwrap();
    }
    // Some reads may time out.
    assert!(join_all((0..48).map(|_| ring.get("siblings").into_future())).await.iter().any(Result::is_ok));
    site.muster(&["wait", "safe-to-stop"]).await;
}
