//! The soak test: under a constant load and with a constant amount of live data, no resource may keep growing.
//!
//! ```text
//! clients ──> three secured nodes and an archive ──> resources, sampled 240 times ──> trend of each resource
//! ```
//!
//! Failed requests are counted and do not end the run, so the test can share its machine with other work.

mod clients;
mod resources;
mod trend;

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use clients::Clients;
use muster_client::Credentials;
use muster_e2e::cli::{CommandOutput, muster_reading};
use muster_e2e::{Cluster, Node, Plan, until};
use resources::Resources;
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::options::Options;
use crate::report::{Section, count};

const SAMPLES: u32 = 240;
const MIN_SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
const SAMPLES_PER_RESTART: u32 = 20;
/// The other two nodes are never restarted, because that would hide their leaks.
const RESTARTED_NODE: usize = 2;
/// The limit for a shutdown, and for the final check.
const TIMEOUT: Duration = Duration::from_secs(50);

/// Short periods and small limits, so that each is reached early and often.
const FLAGS: &str =
    "--archive-retention 5m --archive-snapshot-interval 2m --snapshot-every 4MiB --log-keep 4MiB --cache-size 8MiB";
const SETTINGS: [&str; 2] = ["history-keep 1m", "check-interval 2m"];

pub(crate) async fn measure(options: &Options) -> Section {
    let duration = options.duration(if options.quick { 600 } else { 7_200 });
    let period = (duration / SAMPLES).max(MIN_SAMPLE_INTERVAL);
    let mut cluster = start_cluster().await;
    let endpoints = Vec::from_iter(cluster.nodes.iter().map(|node| format!("https://{}", node.http())));
    let clients = Clients::start(&endpoints, &Credentials::from_profile(cluster.directory("profile")));

    let mut resources = Resources::default();
    let mut printed_lines = BTreeMap::new();
    let mut restarts = 0;
    let mut crashes = 0;
    let mut ticks = interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let began = ticks.tick().await;
    for number in 1..=duration.div_duration_f64(period) as u32 {
        ticks.tick().await;
        for node in &mut cluster.nodes {
            print_new_warnings(node, printed_lines.entry(node.name().to_owned()).or_default());
            if let Some(status) = node.process.exited() {
                eprintln!("{} exited unexpectedly ({status}):\n{}", node.name(), node.process.run_log());
                crashes += 1;
                node.spawn();
            }
        }
        let (succeeded, failed) = clients.totals();
        let sample = resources.sample(&cluster, succeeded);
        eprintln!("sample at {} s: requests={succeeded}; failed={failed}; {sample}", began.elapsed().as_secs());
        if number % SAMPLES_PER_RESTART == SAMPLES_PER_RESTART / 2 {
            restart(&mut cluster.nodes[RESTARTED_NODE], restarts % 2 == 0).await;
            restarts += 1;
        }
    }

    let logs = cluster.nodes.iter().map(|node| node.process.whole_log());
    let snapshots: usize = logs.map(|log| log.matches("archived a snapshot").count()).sum();
    let mut section = Section::new("Soak test");
    section.note(format!(
        "Three secured nodes served {} requests in {} minutes, with a constant amount of live data. They archived \
         {snapshots} snapshots. Node n3 was restarted {restarts} times, alternately after SIGTERM and SIGKILL. The \
         nodes ran with `{FLAGS}`, and with the settings `{}`.",
        count(clients.totals().0),
        began.elapsed().as_secs() / 60,
        SETTINGS.join("` and `")
    ));
    resources.report(&mut section);
    clients.stop_and_report(&mut section);
    section.check(crashes == 0, "no node exits unexpectedly");
    let checked = timeout(TIMEOUT, run_as_root(&cluster, &["cluster", "check"])).await;
    eprintln!("muster cluster check: {checked:?}");
    section.check(checked.is_ok_and(|output| output.status == Some(0)), "`muster cluster check` passes at the end");
    section
}

async fn start_cluster() -> Cluster {
    let mut cluster = Plan::new(3).args(&Vec::from_iter(FLAGS.split(' '))).lay();
    let [secret, archive, profile] =
        ["secret", "archive", "profile"].map(|name| cluster.directory(name).display().to_string());
    fs::create_dir(&archive).expect("the data directory is writable");
    muster_reading(&["secret", "new", &secret], b"").await.exits(0);
    cluster.registry.process.args_mut().extend(["--secret", &secret].map(str::to_owned));
    for node in &mut cluster.nodes {
        node.process.args_mut().extend(["--secret", &secret, "--archive", &archive].map(str::to_owned));
    }
    cluster.registry.start().await;
    cluster.spawn_all();
    cluster.ready_all().await;

    let commands = ["wait voters=3", "user add app", "user grant app root"].map(str::to_owned);
    for command in commands.into_iter().chain(SETTINGS.map(|setting| format!("cluster config {setting}"))) {
        run_as_root(&cluster, &Vec::from_iter(command.split(' '))).await.exits(0);
    }
    run_as_root(&cluster, &["user", "profile", "app", &profile]).await.exits(0);
    eprintln!("to inspect the cluster: muster -e {} --secret {secret} status", cluster.nodes[0].http());
    cluster
}

async fn run_as_root(cluster: &Cluster, args: &[&str]) -> CommandOutput {
    let endpoint = cluster.nodes[0].http().to_string();
    let secret = cluster.directory("secret").display().to_string();
    muster_reading(&[&["-e", &endpoint, "--secret", &secret], args].concat(), b"password\n").await
}

/// Restarts a node, and does not wait until it is ready. The node remembers its ports.
async fn restart(node: &mut Node, is_graceful: bool) {
    if is_graceful {
        node.process.send_terminate();
        until(TIMEOUT, async || node.process.exited()).await;
    }
    if node.is_running() {
        node.kill();
    }
    node.spawn();
}

fn print_new_warnings(node: &Node, seen_lines: &mut usize) {
    for line in node.process.whole_log().lines().skip(*seen_lines) {
        *seen_lines += 1;
        if line.contains("WARN") || line.contains("ERROR") {
            eprintln!("{}: {line}", node.name());
        }
    }
}
