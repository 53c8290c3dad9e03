//! The tour of the README, without Docker and curl. Its other claims have core tests elsewhere:
//!
//! | claim | tests |
//! |---|---|
//! | `muster up` | `cli` |
//! | nodes find each other, or run alone | `assembly` |
//! | they elect a leader and lose no write | `failover` |
//! | they repair corrupt data | `healing` |
//! | backups | `backups` |
//! | the HTTP calls and the dashboard's page | `writes`, and `node/tests/http` |
//! | watches and locks in the Rust client and in `muster` | `coordination` |
//! | a secret, etcd's API and the ring | `secret`, `etcd`, `ring` |
#![allow(clippy::unwrap_used, reason = "a panic is the verdict of a test")]

use muster_e2e::cli::muster_reading;
use muster_e2e::cluster::SOON;
use muster_e2e::{Cluster, eventually};

use crate::disks::healing::run;

#[tokio::test(flavor = "multi_thread")]
async fn three_nodes_survive_the_loss_of_one_and_doctor_names_it() {
    let mut cluster = Cluster::start(3).await;
    run(&cluster, "wait voters=3").await.exits(0);
    cluster.nodes[0].kill();
    run(&cluster, "wait down=n1").await.exits(0);
    for node in &cluster.nodes[1..] {
        cluster.http.put(node.url("/kv/greeting?timeout=20s"), "hello").within(SOON).ok().await;
    }
    eventually("`doctor` and `status` report n1", SOON, async || {
        let doctor = run(&cluster, "doctor").await;
        let is_named = doctor.out.lines().any(|line| line.contains("n1") && line.contains("down"));
        let status = run(&cluster, "status n1").await;
        (is_named && doctor.status == Some(1) && status.err.contains("is down")).then_some(())
    })
    .await;
    assert!(!cluster.client().admin().safe_to_stop().await.unwrap().ok);

    cluster.nodes[0].start().await;
    run(&cluster, "wait safe-to-stop").await.exits(0);
    assert_eq!(cluster.same_everywhere("greeting").await["greeting"], b"hello");
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_write_several_keys_read_old_values_and_let_keys_expire() {
    let cluster = Cluster::start(1).await;
    let first = run(&cluster, "put a old -o json").await.exits(0).json();
    let txn = br#"{"then": [{"put": {"key": "a", "text": "new"}}, {"put": {"key": "b", "text": "too"}}]}"#;
    muster_reading(&["-e", &cluster.endpoint(0), "txn"], txn).await.exits(0);
    assert_eq!(run(&cluster, "get a").await.out, "new");
    assert_eq!(run(&cluster, "get b").await.out, "too");
    assert_eq!(run(&cluster, &format!("get --revision {} a", first["revision"])).await.out, "old");

    assert_eq!(run(&cluster, "increment a/n -2").await.out.trim(), "-2");
    assert_eq!(run(&cluster, "list a --delimiter / --keys -o plain").await.out.trim(), "a\na/");

    run(&cluster, "put --ttl 1s b brief").await.exits(0);
    eventually("the key expires", SOON, async || (run(&cluster, "get b").await.status == Some(3)).then_some(())).await;
}
