//! Clusters with `--secret`.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use muster_client::Client;
use muster_client::http::{Credentials, Login};
use muster_e2e::cli::{CommandOutput, muster, muster_reading};
use muster_e2e::cluster::SOON;
use muster_e2e::http::Http;
use muster_e2e::{Cluster, Load, Plan, eventually};
use tempfile::TempDir;

struct Secured {
    cluster: Cluster,
    files: TempDir,
}

impl Secured {
    /// Makes a secret, and adds it to the flags of all servers.
    async fn new(cluster: Cluster, flags: &[&str]) -> Self {
        let mut this = Self { cluster, files: TempDir::new().unwrap() };
        let secret = this.file("secret");
        muster(&[&["secret", "new", &secret], flags].concat()).await.exits(0);
        let nodes = this.cluster.nodes.iter_mut().map(|node| &mut node.process);
        for process in nodes.chain([&mut this.cluster.registry.process]) {
            process.args_mut().extend(["--secret".to_owned(), secret.clone()]);
        }
        this
    }

    fn file(&self, name: &str) -> String {
        self.files.path().join(name).display().to_string()
    }

    fn url(&self, path: &str) -> String {
        self.cluster.nodes[0].url(path).replace("http:", "https:")
    }

    async fn as_root(&self, args: &[&str]) -> CommandOutput {
        muster_reading(&[&["-e", &self.url(""), "--secret", &self.file("secret")], args].concat(), b"password\n").await
    }

    /// Adds the user `app` with the role `root`, and returns its profile.
    async fn add_app(&self) -> Credentials {
        self.as_root(&["user", "add", "app"]).await.exits(0);
        self.as_root(&["user", "grant", "app", "root"]).await.exits(0);
        self.as_root(&["user", "profile", "app", &self.file("app")]).await.exits(0);
        Credentials::of_profile(self.file("app"))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_secret_closes_nodes_and_the_registry_from_the_start() {
    let mut site = Secured::new(Plan::new(2).lay(), &[]).await;
    std::fs::write(site.file("ca"), muster(&["secret", "ca", &site.file("secret")]).await.exits(0).out).unwrap();
    let trusting = Credentials { ca: Some(site.file("ca").into()), ..Credentials::default() };
    let anonymous = Http::with(&trusting);
    site.cluster.registry.start().await;
    site.cluster.nodes[0].start().await;
    anonymous.get(site.url("/cluster/members")).expect(503).await;
    site.cluster.nodes[1].start().await;
    site.as_root(&["put", "k", "v"]).await.exits(0);
    let profile = Http::with(&site.add_app().await);
    anonymous.get(site.url("/kv/k")).expect(401).await;
    anonymous.get(site.cluster.nodes[0].url("/kv/k")).expect(401).await;
    assert!(site.as_root(&["user", "disable"]).await.exits(1).err.contains("always needs a user"));

    let registry = site.cluster.registry.url().replace("http:", "https:");
    anonymous.get(format!("{registry}/nodes")).expect(401).await;
    profile.get(format!("{registry}/nodes")).ok().await;
    profile.delete(format!("{registry}/clusters/muster")).expect(401).await;
    let forget = async |id: &[&str]| site.as_root(&[&["registry", "-r", &registry, "--forget"], id].concat()).await;
    assert!(forget(&[&uuid::Uuid::max().to_string()]).await.exits(0).out.contains("no such record"));
    assert!(forget(&[]).await.exits(0).out.contains("has deleted"));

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
#[ignore = "runs before a release"]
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
            .filter(|answer| answer.text().contains("needs TLS"))
    })
    .await;

    site.as_root(&["user", "profile", "app", &site.file("old")]).await.exits(0);
    let old = Http::with(&Credentials::of_profile(site.file("old")));
    old.get(site.url("/kv")).ok().await;
    rotate().await;
    site.as_root(&["user", "profile", "app", &site.file("app")]).await.exits(0);
    rotate().await;
    rotate().await;
    eventually("the old connection ends", SOON, async || old.get(site.url("/kv")).send().await.err()).await;
    load.more_acks(500, SOON).await;
    assert_eq!(load.stop().await.not_acked().count(), 0);
    assert!(!site.as_root(&["doctor", "-r", &site.cluster.registry.url()]).await.out.contains("secret"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rotation_checks_all_nodes_through_one_port() {
    let mut site = Secured::new(Plan::new(2).lay(), &[]).await;
    site.cluster.registry.start().await;
    site.cluster.spawn_all();
    site.cluster.ready_all().await;
    site.as_root(&["wait", "voters=2"]).await.exits(0);
    let rotate = ["--no-discovery", "secret", "rotate", &site.file("secret")];
    site.as_root(&rotate).await.exits(0);

    site.cluster.nodes[1].kill();
    let refused = site.as_root(&[&["--timeout", "3s"], &rotate[..]].concat()).await;
    assert!(refused.err.contains("n2") && refused.err.contains("Nothing was changed"), "{}", refused.err);
}
