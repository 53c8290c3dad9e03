//! A command reaches only the cluster that it was given. `client/testdata/addresses.txt` has the precedence.
#![allow(clippy::unwrap_used, reason = "a panic is the verdict of a test")]

use muster_e2e::cli::{CommandOutput, muster, system};
use muster_e2e::{Cluster, Plan, binaries};

async fn muster_with(variable: &str, args: &[&str]) -> CommandOutput {
    system("env", &[&[variable, binaries::program("muster").to_str().unwrap()], args].concat()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_for_staging_leaves_production_alone() {
    let (production, staging) = tokio::join!(Cluster::start(1), Plan::new(1).args(&["--cluster", "stäging"]).start());
    let (at_production, at_staging) = (production.endpoint(0), staging.endpoint(0));
    production.client().put("app/k", "precious").await.unwrap();
    let by_registry = format!("MUSTER_REGISTRY_ADDRESS={}", production.registry.url());
    let by_endpoint = format!("MUSTER_ENDPOINT={at_production}");

    // A flag discards the addresses in the environment.
    muster_with(&by_registry, &["-e", &at_staging, "put", "app/k", "1"]).await.exits(0);
    muster_with(&by_registry, &["del", "--prefix", "app/", "-e", &at_staging]).await.exits(0);
    muster_with(&by_endpoint, &["-r", &staging.registry.url(), "--cluster", "stäging", "put", "app/k", "2"])
        .await
        .exits(0);
    muster_with(&by_endpoint, &["-r", &production.registry.url(), "--cluster", "stäging", "put", "app/k", "3"])
        .await
        .exits(5);
    let refused = muster_with(&by_registry, &["-e", &at_staging, "cluster", "release-name"]).await.exits(2);
    assert!(refused.err.contains("--registry-address"), "{}", refused.err);

    // A name is checked, wherever it and the addresses come from.
    for command in ["put app/k 4", "ring put app/k 4", "get app/k", "user add root --no-password", "lock job -- true"] {
        let args = [vec!["-e", &at_production], command.split(' ').collect()].concat();
        let refused = muster_with("MUSTER_CLUSTER=stäging", &args).await.exits(1);
        assert!(refused.err.contains(r#"cluster "muster", not to "stäging""#), "{command}: {}", refused.err);
    }
    let doctor = muster_with(&by_endpoint, &["--cluster", "stäging", "--timeout", "1s", "doctor"]).await;
    assert_ne!(doctor.status, Some(0), "{}", doctor.out);
    let both = format!("{at_production},{at_staging}");
    muster(&["-e", &both, "--cluster", "stäging", "put", "app/k", "5"]).await.exits(0);

    assert_eq!(production.everything(0, "app/").await["app/k"], b"precious");
    assert_eq!(staging.everything(0, "app/").await["app/k"], b"5");
}

#[tokio::test(flavor = "multi_thread")]
async fn endpoints_of_two_clusters_are_refused() {
    let (one, other) = tokio::join!(Cluster::start(1), Cluster::start(1));
    let both = format!("{},{}", one.endpoint(0), other.endpoint(0));
    let ids = [one.status(0).await, other.status(0).await].map(|status| status.cluster_id.unwrap().to_string());
    let commands = [
        "put k v",
        "put k v --no-discovery",
        "put k v --cluster muster",
        "ring put k v",
        "get k",
        "watch k",
        "lock job -- true",
        "status",
        "wait leader",
        "dashboard",
        "bench",
        &format!("import --from-etcd {}", one.endpoint(0)),
    ];
    for command in commands {
        let args = [vec!["-e", &both], command.split(' ').collect()].concat();
        let refused = muster(&args).await.exits(2).err;
        for part in ids.iter().map(String::as_str).chain(both.split(',')) {
            assert!(refused.contains(part), "{command}: {refused}");
        }
    }
    let doctor = muster(&["-e", &both, "--timeout", "2s", "doctor"]).await.exits(1).out;
    assert!(doctor.contains("several_clusters"), "{doctor}");
    assert!(one.everything(0, "k").await.is_empty() && other.everything(0, "k").await.is_empty());

    // A silent endpoint does not vote.
    other.nodes[0].process.pause();
    muster(&["-e", &both, "put", "k", "v"]).await.exits(0);
    assert_eq!(one.everything(0, "k").await["k"], b"v");
}
