//! Output and exit statuses of the `muster` command line.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::time::Duration;

use muster_api::ErrorCode;
use muster_e2e::cli::{CommandOutput, muster, muster_reading};
use muster_e2e::cluster::SOON;
use muster_e2e::process::Process;
use muster_e2e::{Cluster, Http, TestDir, binaries, eventually};

/// Runs `muster` with a node of the cluster.
async fn at(cluster: &Cluster, node: usize, args: &[&str]) -> CommandOutput {
    let endpoint = cluster.endpoint(node);
    muster(&[&["--endpoint", &endpoint], args].concat()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn data() {
    let cluster = Cluster::start(3).await;
    let put = at(&cluster, 0, &["put", "greeting", "hello world"]).await.exits(0);
    assert!(put.line().starts_with("created greeting at revision "), "{}", put.out);
    let got = at(&cluster, 1, &["get", "greeting"]).await.exits(0);
    assert_eq!(got.out, "hello world");
    let put = at(&cluster, 2, &["put", "greeting", "again", "-o", "json"]).await.exits(0).json();
    let revision = put["revision"].as_u64().unwrap().to_string();
    assert_eq!(put["created"], false);
    at(&cluster, 0, &["put", "greeting", "x", "--if-revision", "1"]).await.exits(4);
    at(&cluster, 0, &["put", "greeting", "x", "--if-absent"]).await.exits(4);
    at(&cluster, 0, &["put", "greeting", "conditional", "--if-revision", &revision]).await.exits(0);
    let json = at(&cluster, 1, &["get", "greeting", "-o", "json"]).await.exits(0).json();
    assert_eq!(json["text"], "conditional");
    assert_eq!(json["create_revision"].as_u64().unwrap() + 2, json["modify_revision"].as_u64().unwrap());

    let endpoint = cluster.endpoint(0);
    let bytes: Vec<u8> = (0..=255).collect();
    muster_reading(&["--endpoint", &endpoint, "put", "bytes"], &bytes).await.exits(0);
    let read = cluster.http.get(cluster.nodes[1].url("/kv/bytes?consistency=linearizable")).ok().await;
    assert_eq!(read.body, bytes, "standard input is stored unchanged");

    for n in 0..5 {
        at(&cluster, 0, &["put", &format!("dir/{n}"), &format!("v{n}")]).await.exits(0);
    }
    let keys = at(&cluster, 1, &["list", "dir/", "--keys", "-o", "plain"]).await.exits(0);
    assert_eq!(keys.out, "dir/0\ndir/1\ndir/2\ndir/3\ndir/4\n");
    let some = at(&cluster, 1, &["list", "dir/", "--limit", "2", "-o", "plain"]).await.exits(0);
    assert_eq!(some.out, "dir/0\tv0\ndir/1\tv1\n");
    let table = at(&cluster, 1, &["list", "dir/"]).await.exits(0);
    assert!(table.out.starts_with("KEY"), "{}", table.out);
    assert_eq!(table.out.lines().count(), 6);
    assert!(at(&cluster, 1, &["get", "dir/"]).await.exits(3).err.contains("muster list"));
    assert!(at(&cluster, 1, &["list", "dir/*"]).await.exits(0).err.contains("not a wildcard"));
    let txn = muster_reading(&["--endpoint", &endpoint, "txn"], br#"{"if":[{"key":"k","value":"true"}]}"#).await;
    assert!(txn.exits(2).err.contains("`base64`, `text`"));
    at(&cluster, 2, &["del", "dir/0"]).await.exits(0);
    at(&cluster, 2, &["del", "dir/0"]).await.exits(3);
    let absent = at(&cluster, 2, &["get", "dir/0"]).await.exits(3);
    assert!(absent.err.contains("dir/0"), "{}", absent.err);
    assert!(absent.out.is_empty());
    at(&cluster, 0, &["get", "greeting", "--max-staleness", "5s"]).await.exits(0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn the_cluster() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let leader_name = cluster.nodes[leader].name().to_owned();
    let members = at(&cluster, 0, &["status", "members"]).await.exits(0);
    for name in ["n1", "n2", "n3"] {
        let line = members.out.lines().find(|line| line.starts_with(name)).unwrap_or_else(|| panic!("{}", members.out));
        assert!(line.contains("  up  "), "{line}");
        assert_eq!(line.contains("leader"), name == leader_name, "{line}");
    }
    let said = at(&cluster, 1, &["status", "leader"]).await.exits(0);
    assert!(said.out.contains(&leader_name), "{}", said.out);
    let said = at(&cluster, 1, &["wait", &format!("leader={leader_name}")]).await.exits(0);
    assert_eq!(said.line(), format!("{leader_name} leads"));
    let other = cluster.nodes[(leader + 1) % 3].name().to_owned();
    let moved = at(&cluster, 2, &["cluster", "transfer-leader", &other]).await.exits(0);
    assert!(moved.out.contains(&other), "{}", moved.out);
    assert_eq!(cluster.leader().await, (leader + 1) % 3);
    at(&cluster, 2, &["cluster", "transfer-leader"]).await.exits(0);
    let said = at(&cluster, 0, &["wait", "voters=3"]).await.exits(0);
    assert!(said.line().ends_with("; 1 failure is tolerated"), "{}", said.out);
    // `status` shows the latest probes, which may be from the middle of the transfer.
    eventually("a status that tolerates a failure", SOON, async || {
        at(&cluster, 0, &["status"]).await.exits(0).out.contains("3 voters, 1 failure tolerated now").then_some(())
    })
    .await;
    let one = at(&cluster, 0, &["status", "n2"]).await.exits(0);
    assert!(one.out.contains("n2"), "{}", one.out);
    let all = at(&cluster, 0, &["status", "-o", "json"]).await.exits(0).json();
    assert_eq!(all.as_array().unwrap().len(), 3);

    let config = at(&cluster, 0, &["cluster", "config", "-o", "json"]).await.exits(0).json();
    assert_eq!(
        config,
        serde_json::json!({
            "voters": 5, "min_voters": 3, "replace_after": "5m", "history_keep": "auto", "history_size": "8GiB",
            "check_interval": "24h", "scrub_rate": "8MiB", "auto_rebuild": true
        })
    );
    at(&cluster, 1, &["cluster", "config", "replace-after", "7m"]).await.exits(0);
    eventually("all nodes have the new configuration", SOON, async || {
        let config = at(&cluster, 2, &["cluster", "config", "-o", "json"]).await.exits(0).json();
        (config["replace_after"] == "7m").then_some(())
    })
    .await;
    at(&cluster, 1, &["cluster", "config", "voters", "none"]).await.exits(1);

    let registry = cluster.registry.url();
    let known = muster(&["status", "registry", "--registry-address", &registry]).await.exits(0);
    assert!(["n1", "n2", "n3"].iter().all(|name| known.out.contains(name)), "{}", known.out);
    let wrong = muster(&["--endpoint", &registry, "get", "via/registry"]).await.exits(5);
    assert!(wrong.err.contains("this is a registry, not a node"), "{}", wrong.err);
    let through = muster(&["--registry-address", &registry, "put", "via/registry", "x"]).await.exits(0);
    assert!(through.out.starts_with("created"), "{}", through.out);
    let endpoint = cluster.endpoint(0);
    let well = muster(&["doctor", "--endpoint", &endpoint, "--registry-address", &registry]).await;
    // The disk of a busy machine may be slow. No other warning is allowed.
    let reported_problems = well.out.lines().filter(|line| line.starts_with("warning") || line.starts_with("critical"));
    let other: Vec<&str> = reported_problems.filter(|line| !line.contains("is slow")).collect();
    assert!(other.is_empty(), "{}{}", well.out, well.err);
    assert_eq!(well.status == Some(0), !well.out.contains("warning"), "{}{}", well.out, well.err);

    // One node dies.
    let leader = cluster.leader().await;
    let dead = (leader + 1) % 3;
    let asked = (leader + 2) % 3;
    let dead_name = cluster.nodes[dead].name().to_owned();
    let down = format!("down={dead_name}");
    at(&cluster, asked, &["wait", &down, "--timeout", "1s"]).await.exits(4);
    cluster.nodes[dead].kill();
    at(&cluster, asked, &["wait", &down]).await.exits(0);
    let ill = eventually("the doctor notices", SOON, async || {
        let said = at(&cluster, asked, &["doctor"]).await;
        (said.status == Some(1) && said.out.contains(&dead_name)).then_some(said)
    })
    .await;
    assert!(!ill.out.is_empty());
    eventually("the dead node is removed", SOON, async || {
        (at(&cluster, asked, &["cluster", "retire", &dead_name]).await.status == Some(0)).then_some(())
    })
    .await;
    let status = at(&cluster, asked, &["status"]).await.exits(0);
    assert!(status.out.contains("2 voters, 0 failures tolerated now"), "{}", status.out);
    eventually("the removed node is no concern", SOON, async || {
        let status = at(&cluster, asked, &["status"]).await;
        let doctor = at(&cluster, asked, &["doctor"]).await;
        (!status.out.contains("down") && !doctor.out.contains("[node_down]")).then_some(())
    })
    .await;
    let late = cluster.add(&[]);
    cluster.nodes[late].start().await;
    cluster.settled().await;
    at(&cluster, asked, &["cluster", "retire", "n4"]).await.exits(0);
    let gone = at(&cluster, asked, &["cluster", "retire", "nobody"]).await;
    assert!(matches!(gone.status, Some(2 | 3)), "{gone:?}");

    // Another node dies, so there is no leader.
    cluster.nodes[asked].kill();
    let endpoint = cluster.endpoint(leader);
    let lost = eventually("the cluster has no leader", SOON, async || {
        let said = muster(&["--endpoint", &endpoint, "--timeout", "1s", "put", "k", "v"]).await;
        assert_ne!(said.status, Some(0));
        (said.status == Some(5)).then_some(said)
    })
    .await;
    assert!(!lost.err.is_empty());
    eventually("`muster status leader` reports that there is no leader", SOON, async || {
        let said = muster(&["--endpoint", &endpoint, "--timeout", "1s", "status", "leader"]).await;
        (said.status == Some(5)).then_some(())
    })
    .await;
    muster(&["--endpoint", &endpoint, "--timeout", "1s", "get", "k"]).await.exits(5);
    let why = muster(&["--endpoint", &endpoint, "--timeout", "1s", "doctor"]).await.exits(1);
    assert!(why.out.contains("lead") || why.out.contains("majority"), "{}", why.out);
}

/// Runs `muster` with n1, and allows for a busy machine.
async fn run(cluster: &Cluster, command: &str) -> CommandOutput {
    at(cluster, 0, &Vec::from_iter(["--timeout", "50s"].into_iter().chain(command.split(' ')))).await
}

async fn start_with_ring_data(nodes: usize) -> Cluster {
    let cluster = Cluster::start(nodes).await;
    run(&cluster, "ring put first value").await.exits(0);
    run(&cluster, "wait safe-to-stop").await.exits(0);
    wait_for_ring_moves(&cluster).await;
    for key in 0..30 {
        cluster.http.put(cluster.nodes[0].url(&format!("/d/{key}?consistency=all&timeout=20s")), "value").ok().await;
    }
    cluster
}

async fn wait_for_ring_moves(cluster: &Cluster) {
    eventually("all slots have moved", 3 * SOON, async || {
        let ring = cluster.http.get(cluster.nodes[0].url("/cluster/ring")).ok().await.json::<serde_json::Value>();
        (ring["moving"] == 0 && ring["waiting"] == 0).then_some(())
    })
    .await;
}

async fn assert_has_ring_data(cluster: &Cluster) {
    for key in 0..30 {
        let read = cluster.http.get(cluster.nodes[0].url(&format!("/d/{key}?timeout=20s"))).ok().await;
        assert_eq!(read.text(), "value");
    }
}

/// Returns the row of the node `name` in the output of `command`, or an empty string.
async fn row(cluster: &Cluster, command: &str, name: &str) -> String {
    let out = run(cluster, command).await.exits(0).out;
    out.lines().rfind(|line| line.starts_with(name)).unwrap_or_default().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn one_command_retires_a_node_that_is_up_or_down() {
    let mut cluster = start_with_ring_data(4).await;
    let refused = run(&cluster, "cluster retire n4 --abandon-data").await.exits(1);
    assert!(refused.err.contains("n4 is still up"), "{refused:?}");
    let id = cluster.nodes[3].id(&cluster.http).await;
    assert_eq!(cluster.client().admin().remove(id).await.unwrap_err().code(), Some(ErrorCode::Conflict));
    run(&cluster, &format!("cluster retire {}", &id.to_string()[..3])).await.exits(2);
    run(&cluster, "cluster transfer-leader n4").await.exits(0);
    assert!(run(&cluster, "cluster retire n4").await.exits(0).out.contains("has left the cluster"));
    cluster.nodes[3].kill();
    run(&cluster, "wait safe-to-stop").await.exits(0);
    run(&cluster, "cluster transfer-leader n1").await.exits(0);

    // The command does not have to wait until gossip notices the failure.
    cluster.nodes[2].kill();
    assert!(run(&cluster, "cluster retire n3").await.exits(0).out.contains("was removed"));
    run(&cluster, "wait voters=2").await.exits(0);
    assert_has_ring_data(&cluster).await;
    assert_ne!(row(&cluster, "status ring", "n3").await, "", "only the flag abandons the data");

    // Repeating the command does not retire a replacement with the same name.
    run(&cluster, "wait down=n3").await.exits(0);
    cluster.nodes[2].wipe();
    cluster.nodes[2].start().await;
    run(&cluster, "wait safe-to-stop").await.exits(0);
    assert!(run(&cluster, "cluster retire n3").await.exits(2).err.contains("ambiguous"));
    run(&cluster, "cluster retire n3 --abandon-data").await.exits(0);
    run(&cluster, "wait voters=3").await.exits(0);
    assert_eq!(run(&cluster, "status ring -o plain").await.out.matches("n3\t").count(), 1);
    assert_has_ring_data(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retiring_two_owners_of_a_slot_needs_the_flag() {
    let mut cluster = start_with_ring_data(5).await;
    run(&cluster, "cluster transfer-leader n1").await.exits(0);
    cluster.nodes[3].kill();
    cluster.nodes[4].kill();
    let refused = run(&cluster, "cluster retire n4").await.exits(1);
    assert!(refused.err.contains("no quorum without the disks of"), "{refused:?}");

    assert_eq!(run(&cluster, "wait down=n4").await.exits(0).line(), "n4 is down");
    for view in ["status", "status members", "status ring"] {
        assert!(row(&cluster, view, "n4").await.contains("  down  "), "{view}");
    }
    assert!(run(&cluster, "doctor").await.exits(1).out.contains("are down"));
    assert!(row(&cluster, "status members -o plain", "n4").await.contains("\tdown\t"));
    assert!(row(&cluster, "status ring -o plain", "n4").await.contains("\tdown\t"));

    for name in ["n4", "n5"] {
        run(&cluster, &format!("wait down={name}")).await.exits(0);
        run(&cluster, &format!("cluster retire {name} --abandon-data")).await.exits(0);
    }
    run(&cluster, "wait voters=3").await.exits(0);
    run(&cluster, "wait safe-to-stop").await.exits(0);
    assert_eq!(run(&cluster, "status ring -o plain").await.out.lines().count(), 3);
    assert_has_ring_data(&cluster).await;
}

/// Gossip forgets dead members, at the latest when all others have restarted. Their votes remain.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_dead_voter_forgotten_by_gossip_can_be_removed() {
    let mut cluster = Cluster::start(3).await;
    cluster.nodes[2].kill();
    for node in [0, 1] {
        assert!(cluster.nodes[node].stop().await.success());
    }
    for node in [0, 1] {
        cluster.nodes[node].start().await;
    }
    eventually("the dead voter is still a member", SOON, async || {
        let members = at(&cluster, 0, &["status", "members"]).await;
        let line = members.out.lines().find(|line| line.starts_with("n3"))?;
        (line.contains("  down  ") && line.contains("voter")).then_some(())
    })
    .await;
    eventually("the doctor reports the dead voter", SOON, async || {
        let ill = at(&cluster, 0, &["doctor"]).await;
        ill.out.lines().any(|line| line.starts_with("warning   n3 (") && line.ends_with("[node_down]")).then_some(())
    })
    .await;
    at(&cluster, 0, &["cluster", "retire", "n3"]).await.exits(0);
    let status = at(&cluster, 0, &["status"]).await.exits(0);
    assert!(status.out.contains("2 voters"), "{}", status.out);
}

#[tokio::test(flavor = "multi_thread")]
async fn usage_errors_and_unreachable_nodes() {
    for args in [
        &["frobnicate"][..],
        &["put"],
        &["put", "", "x"],
        &["get", "k", "--max-staleness", "5"],
        &["-o", "xml", "list"],
    ] {
        let said = muster(args).await.exits(2);
        assert!(!said.err.is_empty(), "{args:?}");
    }
    // An unused port on an address that no other program uses.
    for args in [&["put", "k", "v"][..], &["get", "k"], &["status", "members"], &["status"], &["status", "leader"]] {
        let said = muster(&[&["--endpoint", "http://127.99.99.99:1", "--timeout", "2s"], args].concat()).await.exits(5);
        assert!(said.err.contains("127.99.99.99:1"), "{}", said.err);
    }
    muster(&["status", "registry", "--registry-address", "http://127.99.99.99:1"]).await.exits(5);
    for shell in ["bash", "zsh", "fish"] {
        let script = muster(&["completions", shell]).await.exits(0);
        assert!(script.out.contains("transfer"), "{shell}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_outcome_is_reported() {
    let mut cluster = Cluster::start(1).await;
    let endpoint = cluster.endpoint(0);
    cluster.leader().await;
    // The kernel accepts the request, but the paused node does not answer.
    cluster.nodes[0].process.pause();
    let said = muster(&["--endpoint", &endpoint, "--timeout", "1s", "put", "k", "v"]).await.exits(6);
    assert!(said.err.contains("may have taken effect"), "{}", said.err);
    cluster.nodes[0].process.resume();
    cluster.usable().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn bench() {
    let cluster = Cluster::start(3).await;
    for mix in ["write", "read", "mixed"] {
        let args = ["bench", "--connections", "4", "--keys", "100", "--duration", "1s", "--mix", mix];
        let said = at(&cluster, 0, &args).await.exits(0);
        assert!(said.out.contains("p99") || said.out.contains("99"), "{}", said.out);
        let debug_build = cluster.status(0).await.debug_build;
        assert_eq!(said.err.contains("the nodes run an unoptimized build"), debug_build, "{}", said.err);
        let json = at(&cluster, 1, &[&args[..], &["-o", "json"]].concat()).await.exits(0).json();
        assert!(json.is_object(), "{json}");
    }
    assert!(
        cluster.everything(0, "").await.keys().all(|key| key.starts_with("harness/")),
        "the benchmark removes its keys"
    );
}

/// Starts `muster up` with free ports. Returns the processes that it lists.
async fn start_up(dir: &TestDir) -> (Process, Vec<serde_json::Value>) {
    let data = dir.path().join("up").display().to_string();
    let args = ["up", "--nodes", "3", "--dir", &data, "--base-port", "0", "--registry-port", "0", "-o", "json"];
    let mut up = Process::new("up", binaries::program("muster"), args.map(str::to_owned)).with_children();
    up.spawn();
    let introduced = eventually("`muster up` lists all processes", Duration::from_secs(30), async || {
        assert!(up.is_running(), "{}", up.run_log());
        let log = up.run_log();
        let line = log.lines().find_map(|line| line.find('{').map(|at| line[at..].to_owned()))?;
        serde_json::from_str::<serde_json::Value>(&line).ok()
    })
    .await;
    let processes = introduced["processes"].as_array().unwrap().clone();
    (up, processes)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Linux"]
async fn up_continues_without_a_node_that_left() {
    let dir = TestDir::new("files");
    let (mut up, processes) = start_up(&dir).await;
    let endpoint = processes[1]["http"].as_str().unwrap();
    muster(&["--endpoint", endpoint, "wait", "voters=3"]).await.exits(0);
    muster(&["--endpoint", endpoint, "cluster", "retire", "n3"]).await.exits(0);
    assert!(up.terminate(Duration::from_secs(20)).await.success());
    let (mut up, processes) = start_up(&dir).await;
    let names: Vec<&str> = processes.iter().map(|process| process["name"].as_str().unwrap()).collect();
    assert_eq!(names, ["registry", "n1", "n2"], "{}", up.run_log());
    // Standard error may be read later than standard output.
    eventually("`muster up` says why", SOON, async || up.has_logged("n3 has left the cluster").then_some(())).await;
    // The kernel tells the children.
    up.kill();
    eventually("the processes of a killed `muster up` end", SOON, async || {
        // A process that has ended, but was not waited for, has no command line.
        let command = |pid: &serde_json::Value| std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        processes.iter().all(|process| command(&process["pid"]).is_empty()).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn up() {
    let dir = TestDir::new("files");
    let http = Http::default();
    for round in 0..2 {
        let (mut up, processes) = start_up(&dir).await;
        assert_eq!(processes.len(), 4);
        let urls: Vec<&str> = processes[1..].iter().map(|process| process["http"].as_str().unwrap()).collect();
        if round == 0 {
            http.put(format!("{}/kv/greeting", urls[0]), "hello").ok().await;
        }
        for url in &urls {
            let read = http.get(format!("{url}/kv/greeting?consistency=linearizable")).ok().await;
            assert_eq!(read.text(), "hello", "the data is kept in the directory");
        }
        let status = up.terminate(Duration::from_secs(20)).await;
        assert_eq!(status.code(), Some(0), "{}", up.run_log());
        for process in processes {
            let pid = process["pid"].as_u64().unwrap();
            assert!(!std::path::Path::new("/proc").join(pid.to_string()).exists(), "{process} outlived `muster up`");
        }
    }
}
