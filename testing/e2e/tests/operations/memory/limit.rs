//! Where a node's memory limit comes from.

use std::fs;
use std::path::Path;

use muster_e2e::process::Process;
use muster_e2e::{Plan, binaries};

#[tokio::test(flavor = "multi_thread")]
async fn the_flag_sizes_the_budgets() {
    let mut cluster = Plan::new(1).without_registry().lay();
    for (limit, status) in [("128MiB", 413), ("256MiB", 200)] {
        cluster.nodes[0].process.set_env("MUSTER_MEMORY_LIMIT", limit);
        cluster.start_all().await;
        let node = &mut cluster.nodes[0];
        assert!(node.process.run_log().contains(&format!("the memory is limited to {} MiB, so", &limit[..3])));
        // With 128 MiB, a response is limited to 28 MiB.
        cluster.http.put(node.url("/kv/k"), vec![b'v'; 1_000_000]).ok().await;
        let reads = serde_json::json!({"then": vec![serde_json::json!({"get": {"key": "k"}}); 30]});
        cluster.http.post(node.url("/txn"), &reads).expect(status).await;
        node.kill();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn the_limit_of_a_hidden_parent_counts() {
    let cluster = Plan::new(0).lay();
    let root = Path::new("/sys/fs/cgroup/memory");
    if !root.exists() {
        return eprintln!("skipped: only version 1 of cgroups shows the limit of a hidden parent");
    }
    let parent = root.join(format!("muster-{}", cluster.ip));
    let group = parent.join("container");
    fs::create_dir_all(&group).expect("this test needs root");
    fs::write(parent.join("memory.limit_in_bytes"), (192 << 20).to_string()).unwrap();
    // Like a container, the node sees its own group as the root.
    let script = r#"echo $$ >"$1/cgroup.procs" && mount --bind "$1" /sys/fs/cgroup/memory &&
        exec "$0" --http 127.0.0.1:0 --peer 127.0.0.1:0 --data-dir "$2" "${@:3}""#;
    let paths = [binaries::program("muster-node"), group.clone(), cluster.directory("data")];
    let mut logs = Vec::new();
    for flags in [&[][..], &["--memory-limit", "256MiB"]] {
        let args = ["--mount", "bash", "-c", script].into_iter().chain(paths.iter().map(|it| it.to_str().unwrap()));
        let mut node = Process::new("node", "unshare".into(), args.chain(flags.iter().copied()).map(str::to_owned));
        node.spawn();
        node.ready().await;
        logs.push(node.run_log());
        node.kill();
    }
    fs::remove_dir(group).unwrap();
    fs::remove_dir(parent).unwrap();
    assert!(logs[0].contains("the memory is limited to 192 MiB, so"), "{}", logs[0]);
    assert!(logs[1].contains("--memory-limit exceeds the 192 MiB"), "{}", logs[1]);
}
