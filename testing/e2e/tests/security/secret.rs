//! Clusters with `--secret`.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::io::{Read, Write};
use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use muster_api::users::Token;
use muster_client::{Client, Credentials, Login, Source};
use muster_e2e::browser::Browser;
use muster_e2e::cli::{CommandOutput, muster, muster_reading, system};
use muster_e2e::cluster::SOON;
use muster_e2e::figures::figure;
use muster_e2e::http::Http;
use muster_e2e::process::status_bytes;
use muster_e2e::{Cluster, Load, Plan, Process, TestDir, binaries, eventually, raw_sockets};
use serde_json::json;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

pub(super) struct Secured {
    pub(super) cluster: Cluster,
    files: TestDir,
}

impl Secured {
    /// Makes a secret, and adds it to the flags of all servers.
    async fn new(cluster: Cluster, flags: &[&str]) -> Self {
        let mut this = Self { cluster, files: TestDir::new("files") };
        let secret = this.file("secret");
        muster(&[&["secret", "new", &secret], flags].concat()).await.exits(0);
        let nodes = this.cluster.nodes.iter_mut().map(|node| &mut node.process);
        for process in nodes.chain([&mut this.cluster.registry.process]) {
            process.args_mut().extend(["--secret".to_owned(), secret.clone()]);
        }
        this
    }

    /// Starts a registry and this many nodes with a secret, and waits until all are voters.
    pub(super) async fn start(nodes: usize) -> Self {
        let mut this = Self::new(Plan::new(nodes).lay(), &[]).await;
        this.cluster.registry.start().await;
        this.cluster.spawn_all();
        this.cluster.ready_all().await;
        this.as_root(&["wait", &format!("voters={nodes}")]).await.exits(0);
        this
    }

    pub(super) fn file(&self, name: &str) -> String {
        self.files.path().join(name).display().to_string()
    }

    pub(super) fn url(&self, path: &str) -> String {
        self.cluster.nodes[0].url(path).replace("http:", "https:")
    }

    pub(super) async fn as_root(&self, args: &[&str]) -> CommandOutput {
        muster_reading(&[&["-e", &self.url(""), "--secret", &self.file("secret")], args].concat(), b"password\n").await
    }

    /// Adds the user `app` with the role `root`, and returns its profile.
    pub(super) async fn add_app(&self) -> Credentials {
        self.as_root(&["user", "add", "app"]).await.exits(0);
        self.as_root(&["user", "grant", "app", "root"]).await.exits(0);
        self.as_root(&["user", "profile", "app", &self.file("app")]).await.exits(0);
        Credentials::from_profile(self.file("app"))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_secret_closes_nodes_and_the_registry_from_the_start() {
    let mut site = Secured::new(Plan::new(2).lay(), &[]).await;
    std::fs::write(site.file("ca"), muster(&["secret", "ca", &site.file("secret")]).await.exits(0).out).unwrap();
    let trusting = Credentials::default().with_ca(Source::file(site.file("ca")));
    let anonymous = Http::with(&trusting);
    site.cluster.registry.start().await;
    site.cluster.nodes[0].start().await;
    anonymous.get(site.url("/cluster/members")).expect(503).await;
    site.cluster.nodes[1].start().await;
    site.as_root(&["put", "k", "v"]).await.exits(0);
    let profile = Http::with(&site.add_app().await);
    anonymous.get(site.url("/kv/k")).expect(401).await;
    anonymous.get(site.cluster.nodes[0].url("/kv/k")).expect(401).await;
    assert!(site.as_root(&["user", "disable"]).await.exits(1).err.contains("cannot disable authentication"));

    let registry = site.cluster.registry.url().replace("http:", "https:");
    anonymous.get(format!("{registry}/nodes")).expect(401).await;
    profile.get(format!("{registry}/nodes")).ok().await;
    profile.delete(format!("{registry}/clusters/muster")).expect(401).await;
    let forget = async |id: &[&str]| site.as_root(&[&["cluster", "release-name", "-r", &registry], id].concat()).await;
    assert!(forget(&[&uuid::Uuid::max().to_string()]).await.exits(0).out.contains("no such record"));
    assert!(forget(&[]).await.exits(0).out.contains("has deleted"));

    // The same profile works from memory.
    let in_memory = |name: &str| Source::memory(std::fs::read(site.file(&format!("app/{name}.pem"))).unwrap());
    let builder = Client::builder().endpoint(site.url("")).discovery(false);
    let credentials = trusting.clone().with_ca(in_memory("ca")).with_identity(in_memory("cert"), in_memory("key"));
    let client = builder.clone().credentials(credentials).build().unwrap();
    assert_eq!(
        client.get("k").consistency(muster_client::Consistency::Linearizable).await.unwrap().unwrap().value,
        "v"
    );
    let without_key = trusting.with_identity(in_memory("cert"), in_memory("ca"));
    let error = builder.credentials(without_key).build().unwrap_err().to_string();
    assert!(error.contains("in memory") && error.contains("no unencrypted private key"), "{error}");

    profile.get(site.url("/kv/k")).ok().await;
    site.as_root(&["--no-discovery", "user", "logout", "app"]).await.exits(0);
    assert!(profile.get(site.url("/kv/k")).expect(403).await.text().contains("revoked"));

    let guess = |password: &str| {
        let login = Login::Password("app".to_owned(), password.to_owned());
        anonymous.get(site.url("/kv/k")).header("Authorization", login.authorization())
    };
    guess("password").ok().await;
    for number in 0..10 {
        guess(&number.to_string()).expect(401).await;
    }
    guess("password").expect(429).await;
    assert!(site.cluster.nodes[0].process.has_logged("sent a wrong password for \"app\""));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn an_open_cluster_is_secured_and_rotated_under_load() {
    let mut site = Secured::new(Cluster::start(3).await, &["--for-open-cluster"]).await;
    let plain = Load::client(&site.cluster.client(), "plain", 2);
    site.cluster.registry.process.kill();
    site.cluster.registry.start().await;
    for node in 0..3 {
        site.cluster.nodes[node].stop().await;
        site.cluster.nodes[node].start().await;
        site.cluster.settled().await;
    }
    let client = Client::builder().endpoint(site.url("")).credentials(site.add_app().await).build().unwrap();
    let load = Load::client(&client, "secure", 2);
    assert_eq!(plain.stop().await.not_acked().count(), 0);
    let rotate = async || {
        site.as_root(&["secret", "rotate", &site.file("secret")]).await.exits(0);
        load.more_acks(50, SOON).await;
    };
    rotate().await;
    assert!(site.as_root(&["doctor"]).await.exits(1).out.contains("half secured"));
    rotate().await;
    eventually("connections without TLS end", SOON, async || {
        site.cluster
            .http
            .get(site.cluster.nodes[0].url("/kv"))
            .send()
            .await
            .ok()
            .filter(|response| response.text().contains("needs TLS"))
    })
    .await;

    site.as_root(&["user", "profile", "app", &site.file("old")]).await.exits(0);
    let old = Http::with(&Credentials::from_profile(site.file("old")));
    old.get(site.url("/kv")).ok().await;
    rotate().await;
    site.as_root(&["user", "profile", "app", &site.file("app")]).await.exits(0);
    // The old profile still has its connection.
    site.as_root(&["secret", "rotate", &site.file("secret")]).await.exits(4);
    site.as_root(&["secret", "rotate", &site.file("secret"), "--force"]).await.exits(0);
    rotate().await;
    eventually("the old connection ends", SOON, async || old.get(site.url("/kv")).send().await.err()).await;
    load.more_acks(500, SOON).await;
    assert_eq!(load.stop().await.not_acked().count(), 0);
    assert!(!site.as_root(&["doctor", "-r", &site.cluster.registry.url()]).await.out.contains("secret"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rotation_checks_all_nodes_through_one_port() {
    let mut site = Secured::start(2).await;
    let rotate = ["--no-discovery", "secret", "rotate", &site.file("secret")];
    site.as_root(&rotate).await.exits(0);

    site.cluster.nodes[1].kill();
    let refused = site.as_root(&[&["--timeout", "3s"], &rotate[..]].concat()).await;
    assert!(refused.err.contains("n2") && refused.err.contains("Nothing was changed"), "{}", refused.err);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_was_secured_does_not_start_open() {
    let mut site = Secured::start(1).await;
    let Cluster { nodes, registry, .. } = &mut site.cluster;
    for server in [&mut nodes[0].process, &mut registry.process] {
        server.kill();
        let args = server.args_mut();
        args.truncate(args.len() - 2);
        server.spawn();
        assert_eq!(server.wait(SOON).await.code(), Some(1));
        assert!(server.has_logged("belongs to a secured cluster"), "{}", server.run_log());
        server.args_mut().push("--allow-insecure".to_owned());
        server.spawn();
        server.ready().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_refuses_the_removed_flags_in_every_spelling() {
    let files = TestDir::new("files");
    let [data, config] = ["data", "config.toml"].map(|name| files.path().join(name).display().to_string());
    let commands: [(&str, &[&str]); 4] = [
        ("muster-registry", &["--http=127.0.0.1:0"]),
        ("muster-node", &["--http=127.0.0.1:0", "--peer=127.0.0.1:0"]),
        ("muster-node", &["restore", "backup"]),
        ("muster-node", &["rejoin"]),
    ];
    for (program, command) in commands {
        let assert_refused = async |args: &[&str], (variable, value): (&str, &str), setting: &str| {
            let args = [command, &["--data-dir", &data], args].concat().into_iter().map(str::to_owned);
            let mut server = Process::new(program, binaries::program(program), args).with_env(variable, value);
            server.spawn();
            assert_eq!(server.wait(SOON).await.code(), Some(2), "{}", server.run_log());
            let log = server.run_log();
            assert!(log.contains(&format!("{setting} is no longer supported")) && log.contains("--secret"), "{log}");
            assert!(!Path::new(&data).exists());
        };
        let unset = ("MUSTER_CONFIG", "");
        for (name, variable) in [("keys-file", "MUSTER_KEYS_FILE"), ("registry-token", "MUSTER_REGISTRY_TOKEN")] {
            let flag = format!("--{name}");
            assert_refused(&[&flag, "file"], unset, &flag).await;
            assert_refused(&[&format!("{flag}=file")], unset, &flag).await;
            assert_refused(&[], (variable, "file"), variable).await;
            for key in [name, &name.replace('-', "_")] {
                std::fs::write(&config, format!("{key} = 'file'")).unwrap();
                let setting = format!("`{name}` in the configuration file");
                assert_refused(&["--config", &config], unset, &setting).await;
                assert_refused(&[], ("MUSTER_CONFIG", &config), &setting).await;
            }
        }
    }

    // Compose sets empty variables, and a client in the same container may have a login token.
    let mut cluster = Plan::new(1).lay();
    for server in [&mut cluster.registry.process, &mut cluster.nodes[0].process] {
        for (variable, value) in [("MUSTER_KEYS_FILE", ""), ("MUSTER_REGISTRY_TOKEN", ""), ("MUSTER_TOKEN", "login")] {
            server.set_env(variable, value);
        }
        server.spawn();
        server.ready().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_needs_allow_insecure_only_once() {
    let mut site = Secured::start(1).await;
    let node = &mut site.cluster.nodes[0];
    node.kill();
    let args = node.process.args_mut();
    args.truncate(args.len() - 2);
    args.push("--allow-insecure".to_owned());
    node.process.spawn();
    node.process.ready().await;

    node.kill();
    node.process.args_mut().pop();
    node.process.spawn();
    node.process.ready().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_secret_file_that_hangs_blocks_no_request() {
    let site = Secured::start(1).await;
    let profile = site.add_app().await;
    std::fs::remove_file(site.file("secret")).unwrap();
    system("mkfifo", &[&site.file("secret")]).await.exits(0);
    // Each client makes a new TLS handshake.
    let put = async || Http::with(&profile).put(site.url("/kv/k"), "").ok().await;
    eventually("the node has looked at the pipe", SOON, async || {
        put().await;
        site.cluster.nodes[0].process.has_logged("not a regular file").then_some(())
    })
    .await;
    put().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_rotation_needs_no_comments_and_ends_old_tokens() {
    let site = Secured::start(1).await;
    let login = Login::Password("app".to_owned(), "password".to_owned());
    let profile = site.add_app().await;
    let with_password = Http::with(&Credentials::default().with_ca(profile.ca.unwrap()));
    let Token { token, .. } = with_password
        .post(site.url("/login"), &json!({}))
        .header("Authorization", login.authorization())
        .ok()
        .await
        .json();
    let secret = site.file("secret");
    let old = std::fs::read_to_string(&secret).unwrap();
    let is_setting = |line: &&str| !line.starts_with('#');
    for _ in 0..3 {
        site.as_root(&["secret", "rotate", &secret, "-r", &site.cluster.registry.url()]).await.exits(0);
        let text = std::fs::read_to_string(&secret).unwrap();
        std::fs::write(&secret, Vec::from_iter(text.lines().filter(is_setting)).join("\n")).unwrap();
    }
    assert!(!std::fs::read_to_string(&secret).unwrap().contains(old.lines().find(is_setting).unwrap()));

    std::fs::write(site.file("ca"), muster(&["secret", "ca", &secret]).await.exits(0).out).unwrap();
    let anonymous = Http::with(&Credentials::default().with_ca(Source::file(site.file("ca"))));
    let range = json!({"key": "aw=="});
    eventually("both APIs refuse the token", SOON, async || {
        let http = anonymous.get(site.url("/kv")).header("Authorization", format!("Bearer {token}"));
        let etcd = anonymous.post(site.url("/v3/kv/range"), &range).header("Authorization", &token);
        (http.send().await.ok()?.status == 401 && etcd.send().await.ok()?.status == 401).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn the_dashboard_opens_without_a_certificate_but_not_for_other_sites() {
    let site = Secured::start(1).await;
    site.as_root(&["put", "greeting", "hello"]).await.exits(0);
    let args = ["-e", &site.url(""), "--secret", &site.file("secret"), "dashboard"].map(str::to_owned);
    let mut proxy = Process::new("dashboard", binaries::program("muster"), args);
    proxy.spawn();
    let printed = async || proxy.run_log().split_whitespace().find(|word| word.contains("?token=")).map(str::to_owned);
    let url = eventually("the address is printed", SOON, printed).await;
    let (origin, _) = url.split_once("/?").unwrap();
    let direct = format!("http://127.0.0.1:{}", origin.rsplit_once(':').unwrap().1);
    site.cluster.http.get(format!("{direct}/kv/greeting")).expect(403).await;
    site.cluster.http.get(url.replace(origin, &direct)).header("Host", "evil.example").expect(403).await;

    let mut browser = Browser::start();
    browser.open(&url);
    browser.shows(".node.good", "leader");
    browser.open(&format!("{origin}/#/keys"));
    for text in ["greeting", "Edit"] {
        browser.click(text);
    }
    assert_eq!(browser.evaluate("fetch('/kv/own', {method: 'PUT'}).then(response => response.status)"), 201);

    // The browser sends its cookie along with a request from another port of the same host.
    let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let other_url = format!("{}:{}", origin.rsplit_once(':').unwrap().0, other.local_addr().unwrap().port());
    std::thread::spawn(move || {
        for mut stream in other.incoming().flatten() {
            let _: Result<_, _> = stream.read(&mut [0; 4096]);
            let _: Result<_, _> = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nevil");
        }
    });
    browser.open(&other_url);
    browser.shows("body", "evil");
    browser.evaluate(&format!(
        "fetch('{origin}/kv/foreign', {{method: 'POST', mode: 'no-cors', credentials: 'include'}}).catch(() => {{}})"
    ));
    site.as_root(&["get", "foreign"]).await.exits(3);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Linux"]
async fn hostile_strangers_take_little_memory() {
    const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    let frame = |kind: u8, flags: u8, stream: u32, payload: &[u8]| {
        [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
    };
    let no_window = [PREFACE, &frame(4, 0, 0, &[0, 4, 0, 0, 0, 0])].concat();
    let requests = |headers: &[u8], count: u32| {
        let frames = (0..count).flat_map(|number| frame(1, 5, 2 * number + 1, headers));
        Vec::from_iter(no_window.iter().copied().chain(frames))
    };
    let attacks = [
        ("unread HTTP/2 responses", requests(b"\x82\x86\x84\x01\x01x\x0f\x10\x0atext/plain", 4_000)),
        ("compressed headers", requests(&[&b"\x82\x86\x84\x01\x01x"[..], &[0x90; 4_000]].concat(), 20)),
        ("unread HTTP/1 responses", b"GET /openapi.json HTTP/1.1\r\nHost: localhost\r\n\r\n".repeat(2_000)),
        ("requests for metrics", b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n".repeat(2_000)),
        (
            "short pipelined requests",
            [&b"GET /metrics HTTP/1.1\nHost: localhost\n\n"[..], &b"A / HTTP/1.1\n\n".repeat(8_000)].concat(),
        ),
        ("unfinished heads", [&b"GET /version?"[..], &b"a&".repeat(60_000)].concat()),
        ("unfinished TLS handshakes", [&b"\x16\x03\x01\x40\x00\x01\x00\xff\x00"[..], &[0; 16_000]].concat()),
    ];
    raw_sockets::open_files(2_000).unwrap();
    for (attack, bytes) in attacks {
        let site = Secured::start(1).await;
        let client = Client::builder().endpoint(site.url("")).credentials(site.add_app().await).build().unwrap();
        let load = Load::client(&client, "load", 1);
        load.more_acks(200, SOON).await;
        let node = &site.cluster.nodes[0];
        let before = node.process.resident_bytes();
        let strangers = (0..500).map(async |_| {
            let mut socket = TcpStream::connect(node.http()).await.unwrap();
            // The node may stop reading, or close the connection.
            let _: Result<_, _> = tokio::time::timeout(Duration::from_secs(5), socket.write_all(&bytes)).await;
            socket
        });
        let _sockets = join_all(strangers).await;
        load.more_acks(500, 3 * SOON).await;
        site.as_root(&["put", "new connection", ""]).await.exits(0);
        let grown = status_bytes(node.process.pid(), "VmHWM:").unwrap().saturating_sub(before) >> 20;
        figure(&format!("peak memory for 500 connections with {attack}"), &format!("{grown} MiB"));
        assert!(grown <= 64, "{attack}: {grown} MiB");
        let history = load.stop().await;
        assert_eq!(
            Vec::from_iter(history.not_acked().map(|write| format!("{:?}", write.outcome))),
            [""; 0],
            "{attack}"
        );
        figure(&format!("slowest write under {attack}"), &format!("{:.1?}", history.slowest_ack()));
    }
}

/// Under a memory limit, the node executes its program a second time.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_piped_configuration_survives_a_memory_limit() {
    let site = Secured::new(Plan::new(0).lay(), &[]).await;
    let script = r#"mount -t tmpfs none /sys/fs/cgroup && echo 536870912 > /sys/fs/cgroup/memory.max &&
        exec "$0" --http 127.0.0.1:0 --peer 127.0.0.1:0 --data-dir "$1" --config <(echo "secret = '$2'")"#;
    let program = binaries::program("muster-node").display().to_string();
    let args = ["--mount", "bash", "-c", script, &program, &site.file("data"), &site.file("secret")];
    let mut node = Process::new("node", "unshare".into(), args.map(str::to_owned));
    node.spawn();
    let address = node.ready().await.http;
    assert!(node.has_logged("the memory is limited to 512 MiB"));
    site.cluster.http.put(format!("http://{address}/kv/k"), "").expect(401).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_node_stays_secured_through_a_rebuild() {
    let mut site = Secured::start(3).await;
    site.as_root(&["put", "k", "v"]).await.exits(0);
    let assert_needs_secret = async |process: &mut Process| {
        let args = process.args_mut();
        let secret = args.split_off(args.len() - 2);
        process.spawn();
        assert_eq!(process.wait(SOON).await.code(), Some(1));
        assert!(process.has_logged("belongs to a secured cluster"));
        process.args_mut().extend(secret);
    };
    let node = &mut site.cluster.nodes[2];
    node.kill();
    std::fs::remove_file(node.dir().join("log/control")).unwrap();
    assert_needs_secret(&mut node.process).await;

    node.start().await;
    eventually("the rebuild", SOON, async || node.process.has_logged("has finished joining").then_some(())).await;
    site.as_root(&["cluster", "check"]).await.exits(0);
    site.cluster.nodes[2].kill();
    assert_needs_secret(&mut site.cluster.nodes[2].process).await;
}
