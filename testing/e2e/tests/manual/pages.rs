//! Runs the `console` blocks of pages of the manual.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::fs;

use muster_e2e::{Cluster, Plan, TestDir, binaries};
use tokio::process::Command;

/// Runs a page of `docs/operations` in an empty directory, against a cluster.
async fn run(page: &str, endpoint: &str) {
    run_with(&format!("operations/{page}"), endpoint, &[]).await;
}

fn read_page(page: &str, endpoint: &str) -> String {
    let text = fs::read_to_string(format!("{}/../../docs/{page}.md", env!("CARGO_MANIFEST_DIR"))).unwrap();
    text.replace("http://127.0.0.1:8050", endpoint)
}

async fn run_with(page: &str, endpoint: &str, variables: &[(&str, &str)]) {
    run_text(&read_page(page, endpoint), endpoint, variables).await;
}

async fn run_text(text: &str, endpoint: &str, variables: &[(&str, &str)]) {
    run_in(TestDir::new("files"), text, endpoint, variables).await;
}

/// Like [`run_text`], but first saves each block that begins with a file name in a comment, such as `// main.go`.
async fn run_with_files(text: &str, endpoint: &str) {
    let directory = TestDir::new("files");
    for block in text.split("```").skip(1).step_by(2) {
        let (_language, code) = block.split_once('\n').unwrap();
        if let Some(comment) = code.strip_prefix("# ").or_else(|| code.strip_prefix("// ")) {
            let name = comment.split_whitespace().next().unwrap();
            fs::write(directory.path().join(name), code).unwrap();
        }
    }
    run_in(directory, text, endpoint, &[]).await;
}

/// Runs a page against `muster up --secure`, on the ports that begin with these three digits. The first node is
/// killed beforehand, so the page's program has to fail over.
async fn run_on_secured_cluster(page: &str, digits: &str) {
    let start = format!(
        r#"```console
$ muster up --secure --base-port {digits}0 --registry-port 0 > up.log 2>&1 &
$ while kill -0 $! && ! grep -qs 'Ready after' up.log; do sleep 0.1; done
$ muster --secret muster-up/secret wait voters=3 > /dev/null; echo $?
0
$ kill -9 $(awk '$1 == "n1" {{ print $4 }}' up.log); echo $?
0
```
"#
    );
    let text = read_page(page, "http://127.0.0.1:8050").replace("127.0.0.1:805", &format!("127.0.0.1:{digits}"));
    run_with_files(&format!("{start}{text}"), &format!("127.0.0.1:{digits}0")).await;
}

async fn run_in(directory: TestDir, text: &str, endpoint: &str, variables: &[(&str, &str)]) {
    fs::write(directory.path().join("page.md"), text).unwrap();
    let programs = binaries::program("muster").parent().unwrap().canonicalize().unwrap();
    let installed = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/programs");
    let inherited = std::env::var("PATH").unwrap();
    let output = Command::new(env!("CARGO_BIN_EXE_tutorial"))
        .arg("page.md")
        .env("PATH", format!("{}:{installed}/bin:{installed}/python/bin:{inherited}", programs.display()))
        .env("MUSTER_ENDPOINT", endpoint)
        .env_remove("MUSTER_USER")
        .envs(variables.iter().copied())
        .env("MUSTER_NO_DISCOVERY", "true")
        .env("XDG_CONFIG_HOME", directory.path().join("config"))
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
#[ignore = "needs Linux"]
async fn history() {
    run_with("guide/history", &Cluster::start_empty().await.endpoint(0), &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Linux, jq, the ports 8290 to 8292 and `testing/e2e/programs/install consul`"]
async fn from_consul() {
    let start = r#"```console
$ consul agent -dev -bind 127.0.0.1 -client 127.0.0.1 -hcl 'disable_update_check = true' -http-port 8290 \
      -server-port 8291 -serf-lan-port 8292 -serf-wan-port=-1 -dns-port=-1 -grpc-port=-1 > consul.log 2>&1 &
$ while kill -0 $! && ! consul lock locks/job true > /dev/null 2>&1; do sleep 0.1; done
$ consul lock locks/job 'touch locked; exec sleep 600' > /dev/null 2>&1 &
$ while kill -0 $! && test ! -e locked; do sleep 0.1; done
$ (consul kv put shop/ && consul kv put shop/color blue && consul kv put -flags 42 legacy 1) > /dev/null
$ consul kv put shop/size 7 > /dev/null
```
"#;
    let cluster = Cluster::start_empty().await;
    let page = read_page("operations/from-consul", "");
    run_text(&format!("{start}{page}"), &cluster.endpoint(0), &[("CONSUL_HTTP_ADDR", "127.0.0.1:8290")]).await;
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
#[ignore = "needs Linux and the ports 8340 to 8345"]
async fn contexts() {
    let start = r#"```console
$ muster up --secure --base-port 8340 --registry-port 0 > up.log 2>&1 &
$ while kill -0 $! && ! grep -qs 'Ready after' up.log; do sleep 0.1; done
```
"#;
    let page = read_page("guide/contexts", "").replace("127.0.0.1:805", "127.0.0.1:834");
    run_text(&format!("{start}{page}"), "127.0.0.1:8340", &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Linux, curl and the ports 8160 to 8162"]
async fn monitoring() {
    run("monitoring", "").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Linux and the ports 8230 to 8235"]
async fn growing() {
    run("growing", "").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Linux, Git, nginx, curl and the port 8180"]
async fn configuration() {
    let cluster = Cluster::start_empty().await;
    crate::operations::monitoring::add_reader(&cluster).await;
    run_with("guide/configuration", &cluster.endpoint(0), &[("MUSTER_USER", "root:secret")]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Linux, curl and jq"]
async fn guides_with_curl() {
    for page in ["guide/keys", "guide/leases", "guide/locks", "guide/transactions"] {
        run_with(page, &crate::etcd::empty(1).await.endpoint(0), &[]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Linux"]
async fn cron() {
    let cluster = Cluster::start_empty().await;
    let endpoint = cluster.endpoint(0);
    run_with_files(&read_page("guide/cron", &endpoint), &endpoint).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Linux, curl, jq and `testing/e2e/programs/install python`"]
async fn election() {
    let cluster = Cluster::start_empty().await;
    let endpoint = cluster.endpoint(0);
    run_with_files(&read_page("guide/election", &endpoint), &endpoint).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Linux and `testing/e2e/programs/install python`"]
async fn queue() {
    let cluster = Cluster::start_empty().await;
    let endpoint = cluster.endpoint(0);
    run_with_files(&read_page("guide/queue", &endpoint), &endpoint).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Linux, the ports 8190 to 8195 and `testing/e2e/programs/install go`"]
async fn go_with_a_profile() {
    run_on_secured_cluster("guide/go-java", "819").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Linux, curl, Python, the ports 8210 to 8219 and `testing/e2e/programs/install discovery`"]
async fn teams() {
    run_on_secured_cluster("guide/teams", "821").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Linux, Node.js and the ports 8200 to 8205"]
async fn javascript_with_a_profile() {
    run_on_secured_cluster("guide/javascript", "820").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Linux, curl and jq"]
async fn http_reference() {
    let archive = TestDir::new("files");
    let mut cluster = Plan::new(4).args(&["--archive", archive.path().to_str().unwrap()]).start().await;
    let live = cluster.nodes[2].id(&cluster.http).await.to_string();
    let dead = cluster.nodes[3].id(&cluster.http).await.to_string();
    let endpoint = cluster.endpoint(0);
    let prepare = async |commands: &str| {
        run_text(&format!("```console\n$ {commands}; echo $?\n...\n0\n```"), &endpoint, &[]).await;
    };
    // The examples need a working archive, and a member that is down and owns slots of the ring.
    prepare("muster ring put first 1 && muster wait safe-to-stop").await;
    cluster.nodes[3].stop().await;
    prepare("muster wait down=n4 && muster archive snapshot").await;
    run_with("reference/http", &endpoint, &[("LIVE_ID", &live), ("DEAD_ID", &dead)]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Linux, curl and jq"]
async fn registry_reference() {
    let cluster = Cluster::start(1).await;
    let page = read_page("reference/registry", "").replace("http://127.0.0.1:8080", &cluster.registry.url());
    run_text(&page, "", &[]).await;
}
