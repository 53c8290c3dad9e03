//! Who gets in with default flags. The machines are network namespaces with private and public addresses.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use muster_e2e::cli::{CommandOutput, muster_on, system};
use muster_e2e::cluster::SOON;
use muster_e2e::netns::Net;
use muster_e2e::{Cluster, Node, Plan, Process, binaries, eventually, http};

const NETWORKS: &str = "MUSTER_ALLOWED_NETWORKS";
const ROOT: [&str; 2] = ["-u", "root:password"];

/// Machines that also have the addresses `203.0.113.N`, `2001:db8::N` and `fd00::N`, beginning with 1.
struct Site {
    cluster: Cluster,
    net: Net,
}

impl Site {
    async fn new(machines: usize) -> Self {
        let net = Net::new(machines).expect("this test needs root and network namespaces");
        for machine in 0..machines {
            net.add_ipv6(machine).unwrap();
            for address in [format!("{}/24", public(machine)), format!("2001:db8::{}/64 nodad", machine + 1)] {
                let line = format!("-n {} addr add {address} dev eth0", net.namespace(machine));
                system("ip", &Vec::from_iter(line.split(' '))).await.exits(0);
            }
        }
        Self { cluster: Plan::new(0).without_registry().lay(), net }
    }

    /// Adds the node of the next machine, without starting it.
    fn add(&mut self, args: &str) -> &mut Node {
        let machine = self.cluster.nodes.len();
        let name = format!("n{}", machine + 1);
        let node = Node::new(&name, &self.cluster.directory(&name), args.split_whitespace().map(str::to_owned));
        self.cluster.nodes.push(node.on(self.net.namespace(machine), self.net.address(machine).into()));
        &mut self.cluster.nodes[machine]
    }

    async fn start_registry(&self, machine: usize, args: &[&str]) -> Process {
        let dir = self.cluster.directory("open-registry").display().to_string();
        let args = [&["--data-dir", &dir], args].concat().into_iter().map(str::to_owned);
        let registry = Process::new("registry", binaries::program("muster-registry"), args);
        let mut registry = registry.in_netns(self.net.namespace(machine));
        registry.spawn();
        registry.ready().await;
        registry
    }

    /// Returns the response's head and body, or curl's error.
    async fn curl(&self, machine: usize, args: &[&str]) -> String {
        let namespace = self.net.namespace(machine);
        let output = system("ip", &[&["netns", "exec", &namespace, "curl", "-gisSm10"], args].concat()).await;
        output.out + &output.err
    }

    async fn status(&self, machine: usize, url: &str) -> String {
        let response = self.curl(machine, &[url]).await;
        let code = response.strip_prefix("HTTP/1.1 ").map(|rest| &rest[..3]);
        code.unwrap_or(if response.starts_with("curl: (7)") { "closed" } else { &response }).to_owned()
    }

    /// Runs `muster` against the node of that machine.
    async fn muster(&self, machine: usize, args: &[&str]) -> CommandOutput {
        muster_on(&self.net.namespace(machine), args).await
    }

    async fn add_root(&self, machine: usize) -> String {
        let body = r#"{"add_user":{"user":"root","password":"password"}}"#;
        self.curl(machine, &["--json", body, "http://127.0.0.1:8050/users"]).await
    }

    async fn restart(&mut self, machine: usize, networks: &str) {
        let node = &mut self.cluster.nodes[machine];
        if node.is_running() {
            node.kill();
        }
        node.process.set_env(NETWORKS, networks);
        node.start().await;
        let is_ready = async || self.status(machine, "http://127.0.0.1:8050/readyz").await == "200";
        eventually("a ready node", SOON, async || is_ready().await.then_some(())).await;
    }

    /// Starts a node without `--allowed-networks`, and returns the log with which it exits.
    async fn refused_start(&mut self, machine: usize) -> String {
        let node = &mut self.cluster.nodes[machine];
        node.process.set_env(NETWORKS, "");
        node.spawn();
        assert_eq!(node.process.wait(SOON).await.code(), Some(1));
        node.process.run_log()
    }

    async fn wait_for_log(&self, machine: usize, text: &str) {
        eventually(text, SOON, async || self.cluster.nodes[machine].process.has_logged(text).then_some(())).await;
    }
}

fn public(machine: usize) -> String {
    format!("203.0.113.{}", machine + 1)
}

fn read_files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for path in std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            files.extend(read_files(&path));
        } else {
            files.insert(path.clone(), std::fs::read(path).unwrap());
        }
    }
    files
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_lone_node_serves_other_machines_only_once_it_has_users() {
    let mut site = Site::new(2).await;
    let [http, peer] = [8050, 8051].map(|port| format!("http://{}:{port}/kv/k", site.net.address(0)));
    site.add("").start().await;
    site.muster(0, &["put", "k", "v"]).await.exits(0);
    assert_eq!([site.status(1, &http).await, site.status(1, &peer).await], ["closed"; 2]);
    site.wait_for_log(0, "--http 0.0.0.0:8050").await;

    // After a kill, only the log has the user.
    assert!(site.add_root(0).await.contains(r#""enabled":true"#));
    site.restart(0, "").await;
    assert_eq!([site.status(1, &http).await, site.status(1, &peer).await], ["401", "closed"]);

    // A port with a login serves public addresses, but only for as long as it has one.
    let from_outside = format!("http://{}:8050/kv/k", public(0));
    assert!(site.curl(1, &[ROOT[0], ROOT[1], &from_outside]).await.ends_with("\r\n\r\nv"));
    let watch = format!("http://{}:8050/watch?key=k", public(0));
    let disable = async {
        let is_watching = async || site.curl(0, &["http://127.0.0.1:8050/metrics"]).await.contains("muster_watches 1");
        eventually("the watch", SOON, async || is_watching().await.then_some(())).await;
        site.muster(0, &[ROOT[0], ROOT[1], "user", "disable"]).await.exits(0);
    };
    let args = [ROOT[0], ROOT[1], &watch];
    let (watched, ()) = tokio::join!(site.curl(1, &args), disable);
    assert!(watched.starts_with("HTTP/1.1 200") && !watched.contains("timed out"), "{watched}");
    assert_eq!(site.status(1, &from_outside).await, "403");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn open_servers_serve_only_the_allowed_networks() {
    let mut site = Site::new(2).await;
    site.add("--http [::]:8050").start().await;
    site.muster(0, &["put", "k", "v"]).await.exits(0);
    let registry = site.start_registry(0, &["--http", "[::]:8080"]).await;
    let private = [site.net.address(0).to_string(), "[fd00::1]".to_owned()];
    let outside = [public(0), "[2001:db8::1]".to_owned()];
    for (port, path) in [(8050, "/kv/k"), (8080, "/nodes")] {
        for host in &private {
            assert_eq!(site.status(1, &format!("http://{host}:{port}{path}")).await, "200");
        }
        for host in &outside {
            for version in ["--http1.1", "--http2-prior-knowledge"] {
                let response = site.curl(1, &[version, &format!("http://{host}:{port}{path}")]).await;
                assert!(response.contains(" 403") && response.contains("--allowed-networks"), "{response}");
            }
            for exempt in ["/livez", "/readyz", "/metrics"] {
                assert_eq!(site.status(1, &format!("http://{host}:{port}{exempt}")).await, "200");
            }
        }
    }
    let key = format!("http://{}:8050/kv/k", private[0]);
    assert!(site.curl(1, &["--http2-prior-knowledge", "-HHost: db.example", &key]).await.starts_with("HTTP/2 200"));
    assert!(registry.has_logged("--allowed-networks"));
    site.wait_for_log(0, "203.0.113.2 is outside the networks").await;
    let range = format!("http://{}:8050/etcdserverpb.KV/Range", public(0));
    let grpc = site.curl(1, &["--http2-prior-knowledge", "-HContent-Type: application/grpc", "-dx", &range]).await;
    assert!(grpc.contains("grpc-status: 7") && grpc.contains("--allowed-networks"), "{grpc}");

    let datagram = format!("echo gossip > /dev/udp/{}/8051", public(0));
    system("ip", &["netns", "exec", &site.net.namespace(1), "bash", "-c", &datagram]).await.exits(0);
    let dropped = async || site.cluster.nodes[0].dropped(&site.cluster.http, "address").await.filter(|n| *n == 1);
    eventually("the refused datagram", SOON, dropped).await;

    // The visitor is told why, and does not take the refusal for an absent cluster.
    let visitor = format!("--join {}:8051 --bootstrap-expect 1 --allowed-networks 0.0.0.0/0", public(0));
    site.add(&visitor).start().await;
    site.wait_for_log(1, "Give every node --allowed-networks").await;
    site.wait_for_log(0, "does not talk to 203.0.113.2").await;
    assert_eq!(site.cluster.status(1).await.cluster_id, None);

    site.restart(0, "203.0.113.0/24").await;
    site.muster(0, &["wait", "voters=2"]).await.exits(0);
    assert_eq!(site.status(1, &format!("http://{}:8050/kv/k", public(0))).await, "200");
    assert_eq!(site.status(1, &format!("http://{}:8050/kv/k", private[0])).await, "403");

    // This is the first node of a rolling upgrade.
    site.cluster.nodes[0].stop().await;
    let before = read_files(site.cluster.nodes[0].dir());
    let log = site.refused_start(0).await;
    assert!(log.contains("member at 203.0.113.2") && log.contains(NETWORKS), "{log}");
    assert!(read_files(site.cluster.nodes[0].dir()) == before, "the data directory has changed");

    // What counts is the cluster's members, not the last addresses that the node has saved.
    site.restart(0, "203.0.113.0/24").await;
    site.muster(0, &["cluster", "retire", "n2"]).await.exits(0);
    let identity = site.cluster.nodes[0].dir().join("identity.json");
    let is_alone = || std::fs::read_to_string(&identity).unwrap().replace(' ', "").contains(r#""is_only_voter":true"#);
    eventually("the only voter", SOON, async || is_alone().then_some(())).await;
    site.muster(0, &["wait", "members=1"]).await.exits(0);
    site.restart(0, "").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn users_keep_out_the_nodes_of_a_private_network() {
    let mut site = Site::new(3).await;
    let _registry = site.start_registry(0, &[]).await;
    let discovery = format!("-r http://{}:8080", site.net.address(0));
    let both = format!("{},{}", site.net.address(0), site.net.address(1));
    for _ in 0..2 {
        site.add(&discovery).start().await;
    }
    site.muster(0, &["wait", "voters=2"]).await.exits(0);

    // Every node must trust the other, whichever API and whichever node is asked.
    let refused = site.add_root(0).await;
    assert!(refused.contains(" 409") && refused.contains("secret") && refused.contains(NETWORKS), "{refused}");
    let refused = site.curl(0, &["-d{}", "http://127.0.0.1:8050/v3/auth/enable"]).await;
    assert!(refused.contains(r#""code":9"#) && refused.contains(NETWORKS), "{refused}");
    site.restart(0, &both).await;
    site.muster(0, &["put", "k", "v"]).await.exits(0);
    let refused = site.add_root(0).await;
    assert!(refused.contains("n2 would be cut off from n1"), "{refused}");
    site.restart(1, &both).await;
    site.muster(1, &["put", "k", "v"]).await.exits(0);
    assert!(site.add_root(0).await.contains(r#""enabled":true"#));

    // The registry is open, so it tells the leader about the stranger too.
    site.add(&discovery).start().await;
    site.wait_for_log(2, "Give every node --allowed-networks").await;
    site.wait_for_log(0, &format!("does not talk to {}", site.net.address(2))).await;
    assert_eq!(site.cluster.status(2).await.cluster_id, None);

    // Once it is admitted, the users reach a node that has no list. It keeps its members, and says so.
    let all = format!("{both},{}", site.net.address(2));
    for machine in 0..2 {
        site.restart(machine, &all).await;
    }
    site.muster(0, &[ROOT[0], ROOT[1], "wait", "voters=3"]).await.exits(0);
    eventually("a critical finding", SOON, async || {
        let doctor = site.muster(2, &[ROOT[0], ROOT[1], "doctor"]).await.out;
        doctor.lines().any(|line| line.starts_with("critical") && line.contains("n3: cannot rejoin")).then_some(())
    })
    .await;
    site.cluster.nodes[0].kill();
    site.muster(2, &[ROOT[0], ROOT[1], "put", "k", "w"]).await.exits(0);
    let backup = site.cluster.directory("backup").display().to_string();
    site.muster(2, &[ROOT[0], ROOT[1], "backup", &backup]).await.exits(0);
    site.cluster.nodes[2].kill();
    let log = site.refused_start(2).await;
    assert!(log.contains("secret") && log.contains(NETWORKS), "{log}");
    let copy = site.cluster.directory("copy").display().to_string();
    let restored = site.muster(2, &["restore", &backup, "--clone", "--data-dir", &copy]).await.exits(0).out;
    assert!(restored.contains("secret") && restored.contains(NETWORKS), "{restored}");

    // The other way out needs no list, even before the secret is enforced.
    let secret = site.cluster.directory("secret").display().to_string();
    site.muster(2, &["secret", "new", &secret, "--for-open-cluster"]).await.exits(0);
    site.cluster.nodes[2].process.set_env("MUSTER_SECRET", secret);
    site.restart(2, "").await;
    site.muster(1, &[ROOT[0], ROOT[1], "put", "k", "x"]).await.exits(0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn authentication_waits_for_a_member_that_is_down() {
    let mut site = Site::new(2).await;
    site.add("--listen-all --voters 1 --allowed-networks 10.0.0.0/8").start().await;
    let join = format!("--join {}:8051", site.net.address(0));
    site.add(&join).start().await;
    site.muster(1, &["put", "k", "v"]).await.exits(0);
    site.cluster.nodes[1].kill();
    let refused = site.add_root(0).await;
    assert!(refused.contains("failed to ask n2"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_first_node_keeps_its_members_until_they_are_retired() {
    let mut site = Site::new(2).await;
    site.add("--http [::]:8050").start().await;
    site.add("--peer [fd00::2]:8051 --join [fd00::1]:8051").start().await;
    site.muster(0, &["wait", "voters=2"]).await.exits(0);
    site.cluster.nodes[0].stop().await;
    site.restart(0, "").await;

    // The next owner of a retired member's address is a stranger.
    site.muster(0, &["cluster", "retire", "n2"]).await.exits(0);
    site.cluster.nodes[1].kill();
    site.cluster.nodes[1].wipe();
    let has_users = async || site.add_root(0).await.contains(r#""enabled":true"#);
    eventually("authentication", SOON, async || has_users().await.then_some(())).await;
    site.cluster.nodes[1].start().await;
    site.wait_for_log(1, "Give every node --allowed-networks").await;
    assert_eq!(site.cluster.status(1).await.cluster_id, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_open_node_refuses_host_names_that_a_web_page_can_use() {
    let mut cluster = Plan::new(1).without_registry().lay();
    cluster.nodes[0].set_http(([0; 4], 0).into());
    cluster.nodes[0].moved(cluster.ip.into());
    cluster.start_all().await;
    let node = &cluster.nodes[0];
    // A new node accepts writes before it has finished joining.
    let is_ready = async || cluster.http.get(node.url("/readyz")).send().await.ok().filter(|it| it.status == 200);
    eventually("the node is ready", SOON, is_ready).await;
    for (path, host, more, status) in [
        ("/kv", "evil.example:8050", "", 403),
        ("/backup", "db.shop", "", 403),
        ("/kv", "evil.example", "Muster-Client: 1\r\n", 403),
        ("/kv", "evil.example", "Sec-Muster-Client: 1\r\n", 200),
        ("/readyz", "evil.example", "", 200),
        ("/metrics", "evil.example", "", 200),
        ("/kv", "n1:8050", "", 200),
        ("/kv", "db.shop.svc", "", 200),
    ] {
        let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n{more}Connection: close\r\n\r\n");
        let response = http::raw(node.http(), request.as_bytes());
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{request}{response}");
    }
    assert!(node.process.has_logged("--allowed-hosts"));
}
