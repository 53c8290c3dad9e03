//! Runs the `console` blocks of pages of the manual.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use muster_e2e::{Cluster, binaries};
use tokio::process::Command;

/// Runs a page of `docs/operations` in an empty directory, against a cluster.
async fn run(page: &str, endpoint: &str) {
    run_as_user(&format!("operations/{page}"), endpoint, "").await;
}

async fn run_as_user(page: &str, endpoint: &str, user: &str) {
    let directory = tempfile::tempdir().unwrap();
    let programs = binaries::program("muster").parent().unwrap().canonicalize().unwrap();
    let output = Command::new(env!("CARGO_BIN_EXE_tutorial"))
        .arg(format!("{}/../../docs/{page}.md", env!("CARGO_MANIFEST_DIR")))
        .env("PATH", format!("{}:{}", programs.display(), std::env::var("PATH").unwrap()))
        .env("MUSTER_ENDPOINT", endpoint)
        .env("MUSTER_USER", user)
        .env("MUSTER_NO_DISCOVERY", "true")
        .current_dir(&directory)
        .output()
        .await
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Linux"]
async fn undo() {
    run("undo", &Cluster::start_empty().await.endpoint(0)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Linux and the ports 8170 and 8171"]
async fn backup() {
    run("backup", &Cluster::start_empty().await.endpoint(0)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Linux, curl and the ports 8150 and 8151"]
async fn secret() {
    run("secret", "").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Linux, curl and the ports 8160 to 8162"]
async fn monitoring() {
    run("monitoring", "").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Linux, nginx, curl and the port 8180"]
async fn configuration() {
    let cluster = Cluster::start_empty().await;
    crate::monitoring::add_reader(&cluster).await;
    run_as_user("guide/configuration", &cluster.endpoint(0), "root:secret").await;
}
