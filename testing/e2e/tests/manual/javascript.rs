//! The manual's JavaScript examples, in Node.js and in a real browser, behind a proxy.
//!
//! The example for a secured cluster is marked `javascript` instead of `js`, and `pages` runs it.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::fs;

use muster_e2e::browser::Browser;
use muster_e2e::cli::muster;
use muster_e2e::cluster::SOON;
use muster_e2e::{Plan, Process, TestDir, eventually};

const PAGE: &str = include_str!("../../../../docs/guide/javascript.md");

/// Serves the example's web page, and forwards the rest. Like nginx, it responds with 502 while the node is down.
const PROXY: &str = r#"
import fs from "node:fs";
import http from "node:http";
const [, , node, page] = process.argv;
const server = http.createServer((request, response) => {
  if (request.url === "/") return response.setHeader("Content-Type", "text/html").end(fs.readFileSync(page));
  const upstream = http.request(node + request.url, { method: request.method, headers: request.headers, agent: false });
  upstream.on("response", (it) => it.on("error", () => response.destroy()).pipe(response.writeHead(it.statusCode, it.headers)));
  upstream.on("error", () => {
    console.log(`502 for ${request.headers["user-agent"]}`);
    response.headersSent ? response.destroy() : response.writeHead(502).end("<html>");
  });
  request.pipe(upstream);
});
server.listen(0, "127.0.0.1", () => console.log(`listening at http://127.0.0.1:${server.address().port}`));
"#;

fn examples(language: &str, address: &str) -> String {
    let blocks = PAGE.split("```").filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n'));
    blocks.collect::<String>().replace("http://127.0.0.1:8050", address)
}

fn start_node_js(name: &str, args: &[&str]) -> Process {
    let mut process = Process::new(name, "node".into(), args.iter().map(|arg| (*arg).to_owned()));
    process.spawn();
    process
}

async fn wait_for_output(process: &Process, text: &str) {
    eventually(text, SOON, async || process.run_log().contains(text).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium and Node.js"]
async fn the_examples_survive_a_restart_a_proxys_error_and_a_restore() {
    let mut cluster = Plan::new(1).without_registry().start().await;
    let dir = TestDir::new("files");
    let [proxy_file, page, script, backup] =
        ["proxy.mjs", "index.html", "example.mjs", "backup"].map(|name| dir.path().join(name).display().to_string());
    fs::write(&proxy_file, PROXY).unwrap();
    let proxy = start_node_js("proxy", &[&proxy_file, &cluster.nodes[0].url(""), &page]);
    wait_for_output(&proxy, "listening at").await;
    let address = proxy.run_log().split_whitespace().last().unwrap().to_owned();
    fs::write(&page, examples("html", &address)).unwrap();
    fs::write(&script, examples("js", &address)).unwrap();

    cluster.client().put("config/color", "red").await.unwrap();
    let mut browser = Browser::start();
    browser.open(&address);
    browser.shows("output", "red");
    let example = start_node_js("example", &[&script]);
    wait_for_output(&example, r#"'config/limits' => '{"uploads":5}'"#).await;
    muster(&["-e", &cluster.endpoint(0), "backup", &backup]).await.exits(0);

    cluster.nodes[0].stop().await;
    wait_for_output(&example, "may be stale, reconnecting: 502").await;
    wait_for_output(&proxy, "502 for Mozilla").await;
    cluster.start_all().await;
    cluster.client().put("config/color", "green").await.unwrap();
    cluster.client().put("config/lost", "by the restore").await.unwrap();
    browser.shows("output", "green");
    wait_for_output(&example, "by the restore").await;

    cluster.nodes[0].stop().await;
    // A new node would pick another port than the one that the proxy knows.
    let http = cluster.nodes[0].http().to_string();
    let args = cluster.nodes[0].process.args_mut();
    let flag = args.iter().position(|arg| arg == "--http").unwrap();
    args[flag + 1] = http;
    cluster.nodes[0].wipe();
    let data = cluster.nodes[0].dir().display().to_string();
    muster(&["restore", &backup, "--replace", "--data-dir", &data]).await.exits(0);
    cluster.start_all().await;
    browser.shows("output", "red");
    browser.click("Make it blue");
    browser.shows("output", "blue");
    wait_for_output(&example, "'blue'").await;
    assert!(!example.run_log().rsplit("Map(").next().unwrap().contains("config/lost"));

    // A text value is shown, and neither downloaded nor run.
    let html = "<script>document.title = 'ran'</script>";
    for content_type in ["application/x-www-form-urlencoded", "text/html"] {
        cluster.client().put("page", html).content_type(content_type).await.unwrap();
        browser.open(&cluster.nodes[0].url("/kv/page"));
        browser.shows("body", html);
    }
}
