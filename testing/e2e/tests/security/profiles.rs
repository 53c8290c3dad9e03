//! Profiles that expire, and profiles from before a rotation of the secret.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use futures_util::TryStreamExt;
use muster_api::ErrorCode;
use muster_client::{Client, Credentials};
use muster_e2e::cli::muster;
use muster_e2e::cluster::SOON;
use muster_e2e::eventually;
use muster_e2e::http::Http;
use serde_json::json;
use tokio::time::timeout;

use super::secret::Secured;

const EXPIRED: &str = "this profile has expired";

fn client(site: &Secured, profile: &str) -> Client {
    let credentials = Credentials::from_profile(site.file(profile));
    Client::builder().endpoint(site.url("")).credentials(credentials).build().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_profile_ends_on_open_connections_unless_its_files_are_replaced() {
    let site = Secured::start(1).await;
    site.add_app().await;
    let root = client(&site, "app");
    let held = root.lock("job").await.unwrap();
    for name in ["renewed", "brief"] {
        site.as_root(&["user", "profile", "app", &site.file(name), "--ttl", "5s"]).await.exits(0);
    }
    let [brief, renewed] = ["brief", "renewed"].map(|name| client(&site, name));
    let (mut ending, mut lasting) = (brief.watch_prefix("k").await.unwrap(), renewed.watch_prefix("k").await.unwrap());
    let http = Http::with(&Credentials::from_profile(site.file("brief")));
    let registry = site.cluster.registry.url().replace("http:", "https:");
    http.get(format!("{registry}/nodes")).ok().await;
    site.as_root(&["user", "profile", "app", &site.file("renewed"), "--ttl", "1h"]).await.exits(0);

    let poll = http.get(site.url("/watch?prefix=k&wait=1m")).within(SOON).expect(401);
    let lock = http.post(site.url("/locks/job"), &json!({"ttl": "9s", "wait": "1m"})).within(SOON).expect(401);
    let (poll, lock, ended) = tokio::join!(poll, lock, timeout(SOON, ending.try_next()));
    let error = ended.unwrap().unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::Unauthenticated));
    for text in [poll.text(), lock.text(), error.to_string()] {
        assert!(text.contains(EXPIRED), "{text}");
    }
    // These use the connections from before the expiry, unless the servers have closed them.
    for url in [site.url("/kv"), format!("{registry}/nodes")] {
        let refused = eventually("a response", SOON, async || http.get(&url).send().await.ok()).await;
        assert!(refused.status == 401 && refused.text().contains(EXPIRED), "{refused:?}");
    }
    let new = Http::with(&Credentials::from_profile(site.file("brief")));
    assert!(new.post(site.url("/v3/kv/put"), &json!({"key": "aw=="})).expect(401).await.text().contains(EXPIRED));
    let refused = muster(&["-e", &site.url(""), "--profile", &site.file("brief"), "put", "k", "v"]).await.exits(1);
    assert!(refused.err.starts_with(&format!("muster: {EXPIRED}")), "{}", refused.err);

    assert!(site.cluster.nodes[0].process.has_logged(r#""app" at 127.0.0.1 connected with an expired profile"#));

    let written = renewed.put("k", "v").await.unwrap();
    assert_eq!(timeout(SOON, lasting.try_next()).await.unwrap().unwrap().unwrap().revision(), written.revision);
    held.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rotation_names_the_users_of_old_profiles() {
    let mut site = Secured::start(1).await;
    for name in ["proxy", "job", "gone", "revoked"] {
        site.as_root(&["user", "add", name, "--read", "k", "--save-profile", &site.file(name)]).await.exits(0);
    }
    let run_as =
        async |site: &Secured, name| muster(&["-e", &site.url(""), "--profile", &site.file(name), "get", "k"]).await;
    let rotate = async |site: &Secured, flags: &[&str]| {
        site.as_root(&[&["secret", "rotate", &site.file("secret")], flags].concat()).await
    };
    let briefly = ["--timeout", "2s"];
    run_as(&site, "gone").await.exits(3);
    let mut watch = client(&site, "proxy").watch_prefix("k").await.unwrap();
    let watching = tokio::spawn(async move { watch.try_next().await });

    rotate(&site, &[]).await.exits(0);
    for name in ["job", "revoked"] {
        run_as(&site, name).await.exits(3);
    }
    site.as_root(&["user", "logout", "revoked"]).await.exits(0);
    let refused = rotate(&site, &briefly).await.exits(4).err;
    assert!(refused.contains("open connection with an old profile: proxy\n"), "{refused}");
    assert!(refused.contains("latest connection had an old profile: job\n"), "{refused}");
    assert!(site.as_root(&["doctor"]).await.out.contains(r#"old profiles: "job", "proxy""#));

    // The watch moves to its new profile by itself.
    for name in ["proxy", "job"] {
        site.as_root(&["user", "profile", name, &site.file(name)]).await.exits(0);
    }
    run_as(&site, "job").await.exits(3);
    rotate(&site, &[]).await.exits(0);
    site.as_root(&["put", "k", "v"]).await.exits(0);
    assert!(timeout(SOON, watching).await.unwrap().unwrap().unwrap().is_some());
    let stale = run_as(&site, "gone").await.exits(5).err;
    assert!(stale.contains("from before a rotation") && !stale.contains("running node"), "{stale}");

    // A node that starts during the next rotation has missed connections.
    rotate(&site, &[]).await.exits(0);
    rotate(&site, &[]).await.exits(0);
    site.cluster.nodes[0].kill();
    site.cluster.nodes[0].start().await;
    site.as_root(&["wait", "leader"]).await.exits(0);
    assert!(rotate(&site, &briefly).await.exits(4).err.contains("nodes that cannot tell"));
    assert!(rotate(&site, &["--force"]).await.exits(0).err.contains("nodes that cannot tell"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_renewed_profile_keeps_its_ttl() {
    let site = Secured::start(1).await;
    site.add_app().await;
    let issue = async |name: &str, flags: &[&str]| {
        let said = site.as_root(&[&["user", "profile", "app", &site.file(name)], flags].concat()).await.exits(0).out;
        said.split_once("it expires at ").map(|(_, time)| time.to_owned())
    };
    let first = issue("weekly", &["--ttl", "7d"]).await.unwrap();
    let renewed = issue("weekly", &[]).await.unwrap();
    let later = issue("other", &["--ttl", "7d"]).await.unwrap();
    assert!(first <= renewed && renewed <= later, "{first} {renewed} {later}");
    assert_eq!(issue("app", &[]).await, None);
}
