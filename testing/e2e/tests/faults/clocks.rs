//! Nodes and clients whose wall clock is wrong. The first test checks the harness: it must change only the wall clock.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::sync::mpsc::channel;
use std::sync::{Condvar, Mutex};
use std::time::{Duration, Instant, SystemTime};

use muster_e2e::cli::muster;
use muster_e2e::clock::{Clock, Shift};
use muster_e2e::cluster::SOON;
use muster_e2e::{Cluster, Plan, Process, TestDir, binaries, eventually, until};
use rustix::time::{ClockId, clock_gettime};
use serde_json::Value;

/// An offset of one year in either direction.
const YEAR: Duration = Duration::from_secs(365 * 86_400);
const TWO_HOURS: Duration = Duration::from_secs(2 * 3_600);
/// 200 ms: the clock changes several dozen times meanwhile.
const WAIT: Duration = Duration::from_millis(200);
/// An additional 5 s for a busy machine.
const LATE: Duration = Duration::from_secs(5);
/// Set in the child process, which runs with the wrong clock.
const CHILD: &str = "MUSTER_CLOCKS_CHILD";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs faketime"]
async fn a_simulated_clock_changes_no_timers() {
    if std::env::var_os(CHILD).is_some() {
        tokio::task::spawn_blocking(by_a_wrong_clock).await.unwrap();
        return;
    }
    let directory = TestDir::new("files");
    let clock = Clock::new(&directory.path().join("clock")).expect("this test needs faketime");
    let args = ["--exact", "faults::clocks::a_simulated_clock_changes_no_timers", "--ignored", "--nocapture"];
    let process = Process::new("child", std::env::current_exe().unwrap(), args.map(str::to_owned));
    let mut process = clock.given_to(process.with_env(CHILD, "1"));
    process.spawn();
    let shifts = [Shift::Ahead(YEAR), Shift::NONE, Shift::Behind(YEAR), Shift::NONE];
    let mut next = shifts.iter().cycle();
    let ended = until(Duration::from_secs(60), async || {
        clock.set(*next.next().unwrap());
        process.exited()
    });
    let ended = ended.await.unwrap_or_else(|| panic!("it hangs:\n{}", process.run_log()));
    assert!(ended.success() && process.run_log().contains("1 passed"), "{}", process.run_log());
}

/// The time according to the kernel, without any preloaded library.
fn kernel(clock: ClockId) -> Duration {
    let now = clock_gettime(clock);
    Duration::new(now.tv_sec.cast_unsigned(), u32::try_from(now.tv_nsec).unwrap())
}

fn by_a_wrong_clock() {
    let before = kernel(ClockId::Monotonic);
    let origin = Instant::now();
    let after = kernel(ClockId::Monotonic);
    let waits: [(&str, fn()); 5] = [
        ("thread", || std::thread::sleep(WAIT)),
        ("condition", || {
            let never = Condvar::new();
            let lock = Mutex::new(());
            drop(never.wait_timeout_while(lock.lock().unwrap(), WAIT, |()| true).unwrap());
        }),
        ("channel", || {
            let (_kept, receiver) = channel::<()>();
            receiver.recv_timeout(WAIT).unwrap_err();
        }),
        ("tokio", || runtime().block_on(async { tokio::time::sleep(WAIT).await })),
        ("a silent socket", || {
            runtime().block_on(async {
                let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
                tokio::time::timeout(WAIT, socket.recv(&mut [0; 1])).await.unwrap_err();
            });
        }),
    ];
    let mut ahead = 0;
    let mut behind = 0;
    let mut right = 0;
    for (what, wait) in waits {
        let since = kernel(ClockId::Monotonic);
        wait();
        let took = kernel(ClockId::Monotonic) - since;
        assert!((WAIT..WAIT + LATE).contains(&took), "{what} waited {took:?}");
    }
    let since = Instant::now();
    while ahead == 0 || behind == 0 || right == 0 {
        assert!(since.elapsed() < Duration::from_secs(30), "{ahead} ahead, {behind} behind, {right} right");
        let least = kernel(ClockId::Monotonic) - after;
        let told = origin.elapsed();
        let most = kernel(ClockId::Monotonic) - before;
        assert!((least..=most).contains(&told), "the monotonic clock shows {told:?}, expected {least:?} to {most:?}");
        let day = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap();
        let truth = kernel(ClockId::Realtime);
        match day {
            _ if day > truth + YEAR / 2 => ahead += 1,
            _ if day + YEAR / 2 < truth => behind += 1,
            _ => right += 1,
        }
    }
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

/// Lays out three nodes. The last node runs with the returned clock.
fn with_one_clock(plan: Plan) -> (Cluster, Clock) {
    let mut cluster = plan.lay();
    let clock = Clock::new(&cluster.directory("clock")).expect("this test needs faketime");
    let mut node = cluster.nodes.pop().unwrap();
    node.process = clock.given_to(node.process);
    cluster.nodes.push(node);
    (cluster, clock)
}

/// Starts three nodes, and writes 20 keys of the ring with a TTL of 30 minutes through a good node.
async fn with_sessions() -> (Cluster, Clock) {
    let (mut cluster, clock) = with_one_clock(Plan::new(3));
    cluster.registry.start().await;
    cluster.start_all().await;
    for key in 0..20 {
        cluster.http.put(cluster.nodes[0].url(&format!("/d/{key}?ttl=30m&consistency=all")), "v").ok().await;
    }
    // A node learns its offset in its first seconds, and only then can it tell a jump from a correction.
    for node in 0..3 {
        wait_for_offset(&cluster, node, 0.0).await;
    }
    (cluster, clock)
}

/// Waits until a node has measured that its clock is this many seconds ahead of the majority's.
async fn wait_for_offset(cluster: &Cluster, node: usize, seconds: f64) {
    eventually("the node has measured its clock", SOON, async || {
        let offset: f64 = cluster.nodes[node].metric(&cluster.http, "muster_clock_offset_seconds").await?;
        ((offset - seconds).abs() < 5.0).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs faketime"]
async fn no_node_takes_a_ttl_while_no_majority_of_the_clocks_agrees() {
    let (mut cluster, clock) = with_sessions().await;
    cluster.nodes[1].kill();
    let other_clock = Clock::new(&cluster.directory("other-clock")).expect("this test needs faketime");
    other_clock.set(Shift::Behind(TWO_HOURS));
    let mut node = cluster.nodes.remove(1);
    node.process = other_clock.given_to(node.process);
    cluster.nodes.insert(1, node);
    cluster.nodes[1].start().await;
    clock.set(Shift::Ahead(TWO_HOURS));
    for node in &cluster.nodes {
        eventually("the node refuses TTLs", SOON, async || {
            cluster.http.put(node.url("/d/new?ttl=30m"), "v").send().await.ok().filter(|put| put.status == 503)
        })
        .await;
    }
    clock.set(Shift::NONE);
    other_clock.set(Shift::NONE);
    for node in 0..3 {
        wait_for_offset(&cluster, node, 0.0).await;
    }
    for key in 0..20 {
        cluster.http.get(cluster.nodes[0].url(&format!("/d/{key}?consistency=all"))).ok().await;
    }
}

/// Checks that the last node refuses TTLs, and that all nodes still have all sessions.
async fn assert_sessions_are_safe(cluster: &Cluster, offset: &str) {
    let refusal = cluster.http.put(cluster.nodes[2].url("/d/0?ttl=30m"), "v").expect(503).await.text();
    assert!(refusal.contains(offset) && refusal.contains("TTL"), "{refusal}");
    cluster.http.put(cluster.nodes[2].url("/d/plain"), "v").ok().await;
    muster(&["ring", "put", "0", "v", "--ttl", "30m", "-e", &cluster.endpoint(2), "-e", &cluster.endpoint(0)])
        .await
        .exits(0);
    for node in &cluster.nodes {
        for key in 0..20 {
            let found: Value = cluster.http.get(node.url(&format!("/d/{key}?siblings=all"))).ok().await.json();
            assert!((1_500_000..=1_805_000).contains(&found["siblings"][0]["ttl_ms"].as_u64().unwrap()), "{found}");
        }
        let export = muster(&["export", "--ring", "-e", &node.endpoint()]).await.exits(0);
        assert!(export.err.contains("exported 21 keys"), "{}", export.err);
        let file = cluster.directory("backup").display().to_string();
        let backup = muster(&["backup", &file, "-o", "json", "-e", &node.endpoint()]).await.exits(0).json();
        assert_eq!(backup["ring_keys"], 21);
        assert!(backup["made"].as_u64().unwrap().abs_diff(kernel(ClockId::Realtime).as_secs()) < 60, "{backup}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs faketime"]
async fn a_wrong_clock_neither_hides_nor_shortens_sessions() {
    let (mut cluster, clock) = with_sessions().await;
    for (shift, offset) in [(Shift::Ahead(TWO_HOURS), "2h ahead"), (Shift::Behind(TWO_HOURS), "2h behind")] {
        clock.set(shift);
        assert_sessions_are_safe(&cluster, offset).await;
        // After a restart, the node has seen no jump, and depends on the probes.
        cluster.nodes[2].kill();
        cluster.nodes[2].start().await;
        assert_sessions_are_safe(&cluster, offset).await;
    }
    clock.set(Shift::NONE);
    eventually("the node takes TTLs again", SOON, async || {
        cluster.http.put(cluster.nodes[2].url("/d/0?ttl=30m"), "v").send().await.ok().filter(|put| put.is_ok())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs faketime"]
async fn a_clock_that_is_a_year_behind_stops_no_cleanup() {
    let (cluster, clock) = with_sessions().await;
    clock.set(Shift::Behind(YEAR));
    cluster.http.put(cluster.nodes[0].url("/d/short?ttl=1s&consistency=all"), "v").ok().await;
    for node in 0..3 {
        eventually("the expired value becomes a tombstone", 3 * SOON, async || {
            let age: f64 = cluster.nodes[node].metric(&cluster.http, "muster_ring_oldest_delete_seconds").await?;
            (age > 0.0).then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs faketime"]
async fn a_leader_with_a_wrong_clock_notes_the_time_of_the_majority() {
    let (cluster, clock) = with_sessions().await;
    let to = cluster.nodes[2].id(&cluster.http).await;
    cluster.http.post(cluster.nodes[0].url("/cluster/leader/transfer"), &serde_json::json!({ "to": to })).ok().await;
    clock.set(Shift::Ahead(YEAR));
    cluster.http.put(cluster.nodes[2].url("/kv/k"), "old").ok().await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(cluster.http.get(cluster.nodes[2].url("/kv/k?time=1s")).ok().await.text(), "old");
    clock.set(Shift::NONE);
    cluster.http.put(cluster.nodes[2].url("/kv/other"), "").ok().await;
    assert_eq!(cluster.http.get(cluster.nodes[0].url("/kv/k?time=1s")).ok().await.text(), "old");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs faketime"]
async fn an_import_does_not_depend_on_the_clock_of_its_machine() {
    let cluster = Cluster::start(1).await;
    let url = cluster.endpoint(0);
    cluster.http.put(cluster.nodes[0].url("/d/k?ttl=30m"), "v").ok().await;
    let export = muster(&["export", "--ring", "-e", &url]).await.exits(0).out;
    let file = cluster.directory("export");
    std::fs::write(&file, export).unwrap();
    let clock = Clock::new(&cluster.directory("clock")).expect("this test needs faketime");
    clock.set(Shift::Ahead(TWO_HOURS));
    cluster.http.delete(cluster.nodes[0].url("/d/k")).ok().await;
    let args = ["import", file.to_str().unwrap(), "-e", &url].map(str::to_owned);
    let mut import = clock.given_to(Process::new("import", binaries::program("muster"), args));
    import.spawn();
    assert!(import.wait(SOON).await.success(), "{}", import.run_log());
    cluster.http.get(cluster.nodes[0].url("/d/k")).ok().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs faketime"]
async fn a_node_whose_clock_is_in_1970_serves_tls() {
    let dir = TestDir::new("files");
    let secret = dir.path().join("secret").display().to_string();
    muster(&["secret", "new", &secret]).await.exits(0);
    let flags = ["--secret", &secret];
    let (mut cluster, clock) = with_one_clock(Plan::new(3).args(&flags).registry_args(&flags));
    cluster.registry.start().await;
    cluster.spawn_all();
    cluster.ready_all().await;
    let put = async |cluster: &Cluster| {
        let url = cluster.nodes[2].url("").replace("http:", "https:");
        let output = muster(&["put", "k", "v", "-e", &url, "--secret", &secret]).await;
        (output.status == Some(0)).then_some(())
    };
    eventually("the cluster works", SOON, async || put(&cluster).await).await;
    cluster.nodes[2].kill();
    clock.set(Shift::Behind(kernel(ClockId::Realtime) - TWO_HOURS));
    cluster.nodes[2].start().await;
    eventually("the node signs its certificate for the time of the majority", SOON, async || put(&cluster).await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs faketime"]
async fn the_history_of_a_period_reaches_past_a_clock_that_stepped_back() {
    let (mut cluster, clock) = with_one_clock(Plan::new(1).without_registry());
    cluster.start_all().await;
    let (client, endpoint) = (cluster.client(), cluster.endpoint(0));
    let run =
        async |command: &str| muster(&Vec::from_iter(["-e", &endpoint].into_iter().chain(command.split(' ')))).await;
    run("cluster keep-versions c/ 9").await.exits(0);
    let write = async |key: &str, value: &str| {
        client.put(key, value).await.unwrap();
        client.history_with_limit(key, None, 1).await.unwrap().events.remove(0).time
    };
    let began = write("c/a", "culprit").await;
    for (shift, value) in [(Shift::Behind(TWO_HOURS), "behind"), (Shift::NONE, "corrected")] {
        clock.set(shift);
        let has_shift = async || ((write("tick", "").await < began) == (shift != Shift::NONE)).then_some(());
        eventually("the node follows its clock", SOON, has_shift).await;
        write("c/a", value).await;
    }
    for _ in ["in the history", "in the kept versions"] {
        for keys in ["c/a", "--prefix c/"] {
            let listed = run(&format!("history {keys} --since 1h")).await.exits(0).out;
            assert!(["culprit", "behind", "corrected"].iter().all(|value| listed.contains(value)), "{listed}");
        }
        run("cluster compact --all").await.exits(0);
    }
}
