//! Commands do not guess in the direction of harm.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::fs;

use muster_e2e::Cluster;
use muster_e2e::cli::{CommandOutput, muster_reading};

/// Runs a command whose words are separated by spaces. `''` is an empty word, and standard input has a password.
async fn run(cluster: &Cluster, command: &str) -> CommandOutput {
    let endpoint = cluster.endpoint(0);
    let words = command.split(' ').map(|word| if word == "''" { "" } else { word });
    muster_reading(&Vec::from_iter(["-e", &endpoint].into_iter().chain(words)), b"password").await
}

async fn run_as(cluster: &Cluster, user: &str, command: &str) -> CommandOutput {
    run(cluster, &format!("-u {user}:password {command}")).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_prefix_means_all_keys_only_with_all() {
    let cluster = Cluster::start_empty().await;
    let target = cluster.client().put("old", "").await.unwrap().revision;
    cluster.client().put("new", "").await.unwrap();
    run(&cluster, "user add root").await.exits(0);
    let root = async |command: &str| run_as(&cluster, "root", command).await;
    root("role add web").await.exits(0);
    let state = async || (root("list").await.exits(0).out, root("role list").await.exits(0).out);
    let before = state().await;
    let commands = [
        "user add writer --write ''".to_owned(),
        "user add reader --write app/ --read ''".to_owned(),
        "role allow web read --prefix ''".to_owned(),
        "role allow web write --ring --start ''".to_owned(),
        format!("revert --to {target} --yes ''"),
        format!("revert --to {target} --yes --prefix ''"),
        "del --prefix ''".to_owned(),
    ];
    for command in &commands {
        assert!(root(command).await.exits(2).err.contains("Add --all"), "{command}");
        root(&command.replace("''", "set/ --all")).await.exits(2);
    }
    root("user add both --read '' --write '' --all").await.exits(2);
    assert_eq!(state().await, before);
    for command in &commands {
        root(&format!("{command} --all")).await.exits(0);
    }
    assert!(state().await.1.contains("read and write all keys"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revert_of_one_key_spares_its_neighbors() {
    let cluster = Cluster::start_empty().await;
    let client = cluster.client();
    let empty = client.put("other", "").await.unwrap().revision;
    let target = client.put("dark", "old").await.unwrap().revision;
    client.put("dark", "new").await.unwrap();
    let revert = async |keys: &str, to: u64| run(&cluster, &format!("revert {keys} --to {to} --yes")).await;
    let keys = async || run(&cluster, "list dark -o plain").await.exits(0).out;
    revert("dark", target).await.exits(0);
    assert_eq!(keys().await, "dark\told\n");

    client.put("dark-mode", "on").await.unwrap();
    let change = client.delete("dark").await.unwrap().revision;
    for to in [empty, target] {
        assert!(revert("dark", to).await.exits(2).err.contains("dark-mode"));
    }
    run(&cluster, &format!("revert dark --change {change} --yes")).await.exits(2);
    run(&cluster, &format!("revert --key dark --change {change} --yes")).await.exits(0);
    assert_eq!(keys().await, "dark\told\ndark-mode\ton\n");
    revert("--key dark", empty).await.exits(0);
    assert_eq!(keys().await, "dark-mode\ton\n");
    revert("--key ''", empty).await.exits(2);
    revert("--prefix dark", target).await.exits(0);
    assert_eq!(keys().await, "dark\told\n");
    revert("dar", empty).await.exits(0);
    assert_eq!(keys().await, "");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_replaces_only_its_own_kind() {
    let (mut cluster, other) = tokio::join!(Cluster::start(1), Cluster::start(1));
    let path = cluster.directory("nightly");
    let backup = format!("backup {}", path.display());
    fs::write(&path, "a secret").unwrap();
    assert!(run(&cluster, &backup).await.exits(1).err.contains("not a backup"));
    assert_eq!(fs::read(&path).unwrap(), b"a secret");
    fs::write(&path, "").unwrap();
    for _ in 0..2 {
        run(&cluster, &backup).await.exits(0);
    }
    let first = fs::read(&path).unwrap();
    assert!(run(&other, &backup).await.exits(1).err.contains("is a backup of cluster"));
    assert!(fs::read(&path).unwrap() == first);

    cluster.nodes[0].kill();
    cluster.nodes[0].wipe();
    let restore = format!("restore {} --replace --data-dir {}", path.display(), cluster.nodes[0].dir().display());
    run(&other, &restore).await.exits(0);
    cluster.start_all().await;
    run(&cluster, &backup).await.exits(0);
    assert!(fs::read(&path).unwrap() != first);
    // Having a predecessor does not let a cluster replace the backups of all others.
    fs::remove_file(&path).unwrap();
    run(&other, &backup).await.exits(0);
    run(&cluster, &backup).await.exits(1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_permission_is_revoked_in_both_keyspaces() {
    let cluster = Cluster::start_empty().await;
    run(&cluster, "user add root").await.exits(0);
    let root = async |command: &str| run_as(&cluster, "root", command).await;
    root("user add shop --write a/ --write b/ --write c/ --write d/").await.exits(0);
    for keys in ["a/", "b/ --kv", "c/ --ring"] {
        root(&format!("role disallow shop --prefix {keys}")).await.exits(0);
    }
    root("role allow shop read --prefix d/").await.exits(0);
    let roles = root("role list -o plain").await.out;
    assert!(roles.contains("shop\tread the prefix \"d/\" of the ring"), "{roles}");
    // Someone who has set the keyspaces apart keeps them apart.
    root("role allow shop readwrite --ring --prefix d/").await.exits(0);
    let narrowed = root("role allow shop read --prefix d/").await.exits(0).out;
    assert!(narrowed.contains(r#"may still read and write the prefix "d/" of the ring"#), "{narrowed}");
    root("role disallow shop --prefix d/").await.exits(0);
    assert_eq!(
        root("role list -o plain").await.out.replace("root\tnothing\n", ""),
        "shop\tread and write the prefix \"b/\" of the ring\nshop\tread and write the prefix \"c/\"\n"
    );
    for (keys, status) in [("a/", 3), ("b/ --kv", 3), ("b/", 0), ("c/", 0)] {
        root(&format!("role disallow shop --prefix {keys}")).await.exits(status);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn after_two_hyphens_one_hyphen_is_a_value() {
    let cluster = Cluster::start_empty().await;
    for keyspace in ["", "ring "] {
        for (arguments, value) in [("k -- -", "-"), ("k -", "password"), ("-- k -", "-"), ("-- k", "password")] {
            run(&cluster, &format!("{keyspace}put {arguments}")).await.exits(0);
            assert_eq!(run(&cluster, &format!("{keyspace}get k")).await.out, value, "{keyspace}put {arguments}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_preview_reports_a_missing_permission() {
    let cluster = Cluster::start_empty().await;
    let change = cluster.client().put("app/a", "1").await.unwrap().revision;
    run(&cluster, "user add root").await.exits(0);
    for user in ["reader --read", "writer --write"] {
        run_as(&cluster, "root", &format!("user add {user} app/")).await.exits(0);
    }
    let repo = cluster.directory("repo");
    fs::create_dir(&repo).unwrap();
    fs::write(repo.join("a"), "2").unwrap();
    for (preview, allowed, refused) in [
        ("del --prefix app/ --dry-run".to_owned(), 0, 1),
        (format!("revert app/ --to {} --dry-run", change - 1), 0, 1),
        (format!("revert --key app/a --to {} --dry-run", change - 1), 0, 1),
        (format!("revert app/ --change {change} --dry-run"), 0, 1),
        (format!("apply {} app/ --check", repo.display()), 4, 4),
    ] {
        assert!(!run_as(&cluster, "writer", &preview).await.exits(allowed).err.contains("may not"), "{preview}");
        let said = run_as(&cluster, "reader", &preview).await.exits(refused);
        assert!(said.out.contains("app/a") && said.err.contains("may not write"), "{said:?}");
    }
    assert_eq!(run_as(&cluster, "root", "get app/a -o json").await.json()["modify_revision"], change);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revert_restores_a_key_whose_ttl_still_runs() {
    let cluster = Cluster::start_empty().await;
    let lease = run(&cluster, "lease grant 1h -o plain").await.exits(0);
    run(&cluster, "put app/ttl 1 --ttl 1h").await.exits(0);
    let target = run(&cluster, &format!("put app/leased 1 --lease {} -o plain", lease.line())).await.exits(0);
    for key in ["app/leased", "app/ttl"] {
        run(&cluster, &format!("increment {key}")).await.exits(0);
    }
    let revert =
        async |flag: &str| run(&cluster, &format!("revert app/ --to {} {flag}", target.line())).await.exits(0).out;
    let keys = async || run(&cluster, "list -o plain").await.out;
    assert!(revert("--dry-run").await.contains("change app/leased\n  change app/ttl"));
    assert_eq!(keys().await, "app/leased\t2\napp/ttl\t2\n");
    revert("--yes").await;
    assert_eq!(keys().await, "app/leased\t1\napp/ttl\t1\n");
}
