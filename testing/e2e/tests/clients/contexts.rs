//! `muster login`, `context` and `whoami`, and names that no shell has expanded.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::os::unix::fs::PermissionsExt;

use muster_e2e::cli::{muster, muster_in};
use muster_e2e::cluster::{Plan, SOON};
use muster_e2e::eventually;
use serde_json::json;

use super::sources::TwoClusters;

#[tokio::test(flavor = "multi_thread")]
async fn a_context_is_checked_saved_shown_renewed_and_deleted() {
    let site = TwoClusters::start().await;
    let (a, b, ca, secret) = (site.endpoint("A"), site.endpoint("B"), site.file("ca-ann@A"), site.file("secret@B"));
    let file = site.file("config/muster/contexts/staging.toml");
    let production = [("MUSTER_SECRET", &*secret), ("MUSTER_CLUSTER", "beta"), ("MUSTER_ARCHIVE", "/archive/of/beta")];
    let login = async |flags: &[&str]| site.run(&[], &[&["login", "staging"], flags].concat(), "").await;
    let staging =
        async |args: &[&str], input| site.run(&production, &[&["--context", "staging"], args].concat(), input).await;

    let ann = "ann:password of ann";
    for wrong in [
        &["-e", &a, "--ca", &ca, "-u", "ann:wrong"][..],
        &["-e", &a, "--ca", &ca],
        &["-e", &b, "--ca", &ca, "-u", ann],
        &["-e", &format!("{a},{b}"), "--ca", &ca, "-u", ann],
        &["-e", &a, "--ca", &ca, "-u", ann, "--cluster", "beta"],
    ] {
        assert_ne!(login(wrong).await.status, Some(0), "{wrong:?}");
        assert!(!std::fs::exists(&file).unwrap(), "{wrong:?}");
    }

    site.run(&production[..1], &["login", "staging", "-e", &a, "--ca", &ca, "-u", ann], "").await.exits(0);
    let saved = std::fs::read_to_string(&file).unwrap();
    assert!(
        saved.contains("cluster = \"alpha\"") && saved.contains("token = ") && !saved.contains("password"),
        "{saved}"
    );
    assert!(!saved.contains("secret"), "{saved}");
    assert_eq!(std::fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);

    let facts = staging(&["whoami", "-o", "json"], "").await.exits(0).json();
    assert_eq!(facts["context"], json!({"value": "staging", "source": "--context"}));
    assert_eq!(facts["cluster"], json!({"value": "alpha", "source": "`cluster` in the context staging"}));
    assert_eq!(facts["user"], json!({"value": "ann", "source": "`token` in the context staging"}));
    assert_eq!(facts["roles"]["value"], json!(["ann"]));
    let listed = site.run(&[], &["context", "-o", "json"], "").await.exits(0).json();
    let expires = facts["expires"]["value"].as_str().unwrap();
    assert_eq!(
        listed,
        json!([{"name": "staging", "cluster": "alpha", "addresses": [a], "identity": "ann", "expires": expires}])
    );

    // No context is a default, and none reaches a program that `env` starts.
    let facts = site.run(&production, &["-e", &b, "whoami", "-o", "json"], "").await.exits(0).json();
    assert_eq!(facts["user"], json!({"value": "root", "source": "MUSTER_SECRET"}));
    let revision = staging(&["put", "k/a", "1", "-o", "json"], "").await.exits(0).json()["revision"].to_string();
    let script = ["env", "k/", "a", "--", "sh", "-c", "echo $a$MUSTER_CONTEXT"];
    assert_eq!(site.run(&[("MUSTER_CONTEXT", "staging")], &script, "").await.exits(0).line(), "1");

    // The ring's writes have a `--context` of their own.
    let written = staging(&["ring", "put", "k/r", "1", "-o", "json"], "").await.exits(0).json();
    staging(&["ring", "put", "k/r", "2", "--context", written["context"].as_str().unwrap()], "").await.exits(0);
    assert_eq!(site.run(&[], &["ring", "get", "k/r", "--context", "staging"], "").await.exits(0).line(), "2");
    let refused = site.run(&production, &["ring", "del", "k/r", "--context", "staging"], "").await.exits(2).err;
    assert!(refused.contains("`muster --context staging ring"), "{refused}");

    // Each prompt says where the change would go.
    staging(&["put", "k/a", "2"], "").await.exits(0);
    let asked = staging(&["revert", "--key", "k/a", "--to", &revision], "no\n").await.exits(1).err;
    assert!(asked.contains("This is the cluster alpha (") && asked.contains("of the context staging."), "{asked}");
    site.as_root("A", &["cluster", "keep-versions", "k/", "5"], "").await.exits(0);
    let asked = site.as_root("A", &["cluster", "keep-versions", "k/", "1"], "no\n").await.exits(1).err;
    assert!(asked.contains("This is the cluster alpha (") && asked.contains(&format!("at https://{a}.")), "{asked}");

    // The exported archive does not belong to the named cluster.
    let refused = staging(&["archive", "drop", "--timeline", "1", "--yes"], "").await.exits(2).err;
    assert!(refused.contains("MUSTER_ARCHIVE") && refused.contains("--context"), "{refused}");

    // A renewal takes nothing but the password from the environment.
    site.run(&[("MUSTER_PASSWORD", "password of ann")], &["login", "staging", "--ttl", "3s"], "").await.exits(0);
    let refused = eventually("the token expires", SOON, async || {
        Some(staging(&["get", "k/a"], "").await).filter(|output| output.status != Some(0))
    });
    assert!(refused.await.err.contains("`muster login staging`"));
    site.run(&[("MUSTER_ENDPOINT", &b), ("MUSTER_SECRET", &secret)], &["login", "staging"], "").await.exits(2);
    let renewal = [&production[..], &[("MUSTER_PASSWORD", "password of ann"), ("MUSTER_CONTEXT", "staging")]].concat();
    site.run(&renewal, &["login", "staging"], "").await.exits(0);
    assert_eq!(staging(&["whoami", "-o", "json"], "").await.exits(0).json()["user"]["value"], "ann");

    // Deleting a context deletes neither its profile nor anything outside the directory.
    let profile = site.file("profile-bob@B");
    site.run(&production, &["login", "prod", "-e", &b, "--profile", &profile], "").await.exits(0);
    let saved = std::fs::read_to_string(site.file("config/muster/contexts/prod.toml")).unwrap();
    assert_eq!(saved, format!("endpoint = {b:?}\nprofile = {profile:?}\ncluster = \"beta\"\n"));
    for (name, status) in [("prod", 0), ("prod", 3), ("../contexts/staging", 2)] {
        site.run(&[], &["context", "del", name], "").await.exits(status);
    }
    site.run(&[], &["-e", &b, "--profile", &profile, "whoami"], "").await.exits(0);
    assert_eq!(site.run(&[], &["context", "-o", "plain"], "").await.exits(0).out.lines().count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_member_or_a_client_may_have_a_name_that_no_shell_has_expanded() {
    const NAME: &str = "shop-${ENV}";
    let mut cluster = Plan::new(1).args(&["--cluster", NAME]).lay();
    cluster.registry.start().await;
    cluster.nodes[0].start().await;

    let new = cluster.add(&[]);
    for node in &mut cluster.nodes {
        node.process.args_mut().retain(|arg| arg != "--cluster" && arg != NAME);
        node.process.set_env("MUSTER_CLUSTER", NAME);
    }
    cluster.nodes[new].spawn();
    assert_eq!(cluster.nodes[new].process.wait(SOON).await.code(), Some(2));
    assert!(cluster.nodes[new].process.has_logged("cannot use MUSTER_CLUSTER"));

    cluster.nodes[0].stop().await;
    cluster.registry.process.kill();
    cluster.registry.start().await;
    cluster.nodes[0].process.set_env("MUSTER_ZONE", "$ZONE");
    cluster.nodes[0].start().await;
    for warning in ["MUSTER_CLUSTER looks wrong", "MUSTER_ZONE looks wrong"] {
        assert!(cluster.nodes[0].process.has_logged(warning), "{warning}");
    }
    assert!(cluster.registry.process.has_logged("looks wrong"));
    let put =
        muster_in(&[("MUSTER_CLUSTER", NAME)], &["-r", &cluster.registry.url(), "put", "k", "v"], b"").await.exits(0);
    assert!(put.err.contains("MUSTER_CLUSTER looks wrong"), "{}", put.err);
    assert_eq!(muster(&["-e", &cluster.endpoint(0), "--cluster", NAME, "get", "k"]).await.exits(0).err, "");

    let dir = cluster.directory("up").display().to_string();
    let refused = muster_in(&[("MUSTER_CLUSTER", NAME)], &["up", "--dir", &dir], b"").await.exits(2);
    assert!(refused.err.contains("cannot use MUSTER_CLUSTER"), "{}", refused.err);
}
