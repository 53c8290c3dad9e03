//! Simulates a power failure at each sync of a node, both just before and just after the data is durable, or kills the
//! process there. This covers the first and later starts, writes, the reuse of log segments, and the shutdown. The node
//! must always start again with all acknowledged data.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use muster_e2e::cli::muster;
use muster_e2e::cluster::SOON;
use muster_e2e::disk::{CrashPoint, Disk};
use muster_e2e::figures::figure;
use muster_e2e::{Cluster, Plan, until};
use muster_test_support::seeds;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// 1 MB, almost the maximum. A log segment has 16 MiB.
const LONG: usize = 1_000_000;
/// A few keys, so that the amount of data does not grow.
const KEYS: usize = 5;

/// The first start has a few hundred syncs. This tests every 11th of them, or all with `MUSTER_E2E_EVERY`.
/// `testing/sim/tests/crash_points.rs` tests all of them in the simulator, and the fault `crash-at-sync` tests random
/// ones.
const STRIDE: usize = 11;

/// Do not count the syncs with which a node checks its disk, because their number depends on timing.
const EXCLUDED_FILE: Option<&str> = Some("canary");

/// A single node on a simulated disk, and the writes that it has acknowledged.
struct SingleNode {
    cluster: Cluster,
    disk: Arc<Disk>,
    /// For each key, the last acknowledged value and the later unacknowledged ones, any of which may exist.
    sent: BTreeMap<String, (Option<String>, Vec<String>)>,
    rng: StdRng,
    /// Kill only the process, so that unsynced data survives.
    kept: bool,
    /// The files at whose syncs the node died.
    met: BTreeSet<String>,
}

/// How a run of the node ended.
#[derive(Debug, PartialEq, Eq)]
enum End {
    /// The node died at the chosen sync.
    Died,
    /// The node completed all steps with fewer syncs and stopped.
    Old,
}

impl SingleNode {
    fn new(seed: u64, kept: bool) -> Self {
        // Take snapshots often, so that log segments are purged and reused.
        let args = ["--snapshot-every", "1MiB", "--log-keep", "1MiB"];
        let cluster = Plan::new(1).without_registry().args(&args).lay();
        let disk = Arc::new(Disk::mount().unwrap());
        std::os::unix::fs::symlink(disk.path(), cluster.nodes[0].dir()).unwrap();
        let sent = BTreeMap::new();
        let rng = StdRng::seed_from_u64(seeds::first(seed));
        let met = BTreeSet::new();
        Self { cluster, disk, sent, rng, kept, met }
    }

    /// Starts the node, writes this many values of this length, and stops the node, unless it dies earlier.
    async fn live(&mut self, crash_point: Option<CrashPoint>, writes: usize, length: usize) -> End {
        self.disk.faults(|faults| faults.dies = crash_point);
        self.cluster.nodes[0].spawn();
        let went = self.go_on(writes, length).await;
        if went.is_some() {
            self.cluster.nodes[0].process.send_terminate();
            let ended = until(SOON, async || self.gone().then_some(())).await;
            assert!(ended.is_some(), "the node does not stop");
        }
        self.finish().await
    }

    /// Runs a command of `muster-node` on the data directory, unless it dies earlier.
    async fn run_command(&mut self, crash_point: Option<CrashPoint>, command: &[&str]) -> End {
        self.disk.faults(|faults| faults.dies = crash_point);
        let node = &mut self.cluster.nodes[0];
        let dir = node.dir().display().to_string();
        let args = command.iter().map(ToString::to_string).chain(["--data-dir".to_owned(), dir]).collect();
        let usual = std::mem::replace(node.process.args_mut(), args);
        node.spawn();
        *node.process.args_mut() = usual;
        until(SOON, async || self.gone().then_some(())).await.expect("the command ends");
        self.finish().await
    }

    /// Checks that the process has ended well, or cuts the power if it waits at the chosen sync.
    async fn finish(&mut self) -> End {
        let Some(died) = self.disk.died() else {
            let status = self.cluster.nodes[0].process.exited().unwrap();
            assert!(status.success(), "{status}:\n{}", self.cluster.nodes[0].process.run_log());
            self.cluster.nodes[0].process.wait(SOON).await;
            return End::Old;
        };
        // Files of the same kind differ only in digits or in the part after `.tmp`.
        let path: String = died.path.display().to_string().chars().filter(|c| !c.is_ascii_digit()).collect();
        self.met.insert(path.split_inclusive(".tmp").next().unwrap_or_default().to_owned());
        self.cluster.nodes[0].process.send_kill();
        self.disk.faults(|faults| faults.dies = None);
        self.cluster.nodes[0].kill();
        if self.kept {
            self.disk.go_on();
        } else {
            let torn = self.rng.random_bool(0.5);
            self.disk.power_off(torn.then_some(&mut self.rng));
        }
        End::Died
    }

    /// Checks that the node starts, has all acknowledged data and accepts a write.
    async fn starts(&mut self) {
        self.cluster.nodes[0].spawn();
        self.go_on(1, 10).await.unwrap();
        self.cluster.nodes[0].kill();
    }

    /// Whether the node has ended, or waits for a disk without power.
    fn gone(&mut self) -> bool {
        self.disk.died().is_some() || self.cluster.nodes[0].process.exited().is_some()
    }

    /// Waits until the node is ready, checks its data and writes. Returns `None` if the node dies meanwhile.
    async fn go_on(&mut self, writes: usize, length: usize) -> Option<()> {
        let ready = until(SOON, async || {
            if self.gone() {
                return Some(false);
            }
            self.cluster.nodes[0].process.ready_now().map(|_| true)
        });
        let ready = ready.await;
        assert!(ready.is_some(), "neither ready nor ended:\n{}", self.cluster.nodes[0].process.run_log());
        if ready == Some(false) {
            assert!(self.disk.died().is_some(), "the node ended:\n{}", self.cluster.nodes[0].process.run_log());
            return None;
        }
        self.cluster.nodes[0].ready().await;
        let keys: Vec<String> = self.sent.keys().cloned().collect();
        for key in keys {
            let there = self.read(&key).await?;
            let (acked, maybe) = &self.sent[&key];
            let expected = there == *acked || there.as_ref().is_some_and(|there| maybe.contains(there));
            let start = |value: &Option<String>| value.as_ref().map(|value| value.chars().take(30).collect::<String>());
            assert!(expected, "{key}: {:?}, {:?} was acknowledged", start(&there), start(acked));
            self.sent.insert(key, (there, Vec::new()));
        }
        for n in 0..writes {
            let key = format!("key/{}", n % KEYS);
            let value = format!("{} {}", self.rng.random::<u64>(), "x".repeat(length));
            self.sent.entry(key.clone()).or_default().1.push(value.clone());
            self.write(&key, &value).await?;
            self.sent.insert(key, (Some(value), Vec::new()));
        }
        Some(())
    }

    /// Reads a key linearizably; `None` if the node dies meanwhile.
    async fn read(&mut self, key: &str) -> Option<Option<String>> {
        let url = self.cluster.nodes[0].url(&format!("/kv/{key}?consistency=linearizable"));
        let response = until(SOON, async || {
            let call = self.cluster.http.get(url.clone()).within(Duration::from_millis(300));
            let response = call.send().await.ok().filter(|response| matches!(response.status, 200 | 404));
            response.map(Some).or_else(|| self.gone().then_some(None))
        });
        let response = response.await.expect("the node neither answered nor ended")?;
        Some((response.status == 200).then(|| response.text()))
    }

    /// Writes until the node acknowledges; `None` if it dies meanwhile.
    async fn write(&mut self, key: &str, value: &str) -> Option<()> {
        let url = self.cluster.nodes[0].url(&format!("/kv/{key}"));
        let mut last = String::new();
        let acked = until(SOON, async || {
            let call = self.cluster.http.put(url.clone(), value.to_owned()).within(Duration::from_secs(1));
            match call.send().await {
                Ok(response) if response.is_ok() => return Some(Some(())),
                Ok(response) => last = format!("{} {}", response.status, response.text()),
                Err(lost) => last = lost.reason,
            }
            self.gone().then_some(None)
        });
        let acked = acked.await;
        acked.unwrap_or_else(|| panic!("the node neither accepted the write nor ended; the last attempt: {last}"))
    }
}

impl Drop for SingleNode {
    /// Restores the power, because a process that waits for its disk cannot be ended.
    fn drop(&mut self) {
        self.disk.faults(|faults| faults.dies = None);
        self.disk.go_on();
    }
}

fn stride() -> usize {
    if std::env::var_os("MUSTER_E2E_EVERY").is_some() { 1 } else { STRIDE }
}

/// The state just after one sync almost equals the state just before the next: only unsynced writes differ, and they
/// are lost. So this test covers only one side.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn power_fails_during_a_first_start() {
    let lives = async |kept| {
        let mut met = BTreeSet::new();
        for sync in (1..).step_by(stride()) {
            eprintln!("sync {sync}, process only: {kept}");
            let mut node = SingleNode::new(sync, kept);
            let end = node.live(Some(CrashPoint { sync, done: false, but: EXCLUDED_FILE }), 4, 10).await;
            met.append(&mut node.met);
            if end == End::Old {
                return (sync - 1, met);
            }
            node.starts().await;
        }
        unreachable!("every run has a last sync")
    };
    let (lost, kept) = tokio::join!(lives(false), lives(true));
    for (what, (syncs, met)) in [("power lost", lost), ("killed", kept)] {
        figure(
            &format!("{what} at syncs of a first start and four writes"),
            &format!("up to the {syncs}th, of {met:?}"),
        );
    }
}

/// The state left by a process that was killed just after a snapshot had become its state.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn power_fails_after_an_unsynced_change_of_the_state() {
    let mut node = SingleNode::new(1, false);
    assert_eq!(node.live(None, 4, 10).await, End::Old);
    let state = node.disk.path().join("state");
    let sync = |path: &Path| File::open(path).and_then(|file| file.sync_all()).unwrap();
    std::fs::rename(state.join("1"), state.join("2")).unwrap();
    std::fs::write(state.join("current.new"), "2\n").unwrap();
    sync(&state.join("current.new"));
    sync(&state);
    std::fs::rename(state.join("current.new"), state.join("current")).unwrap();
    // The log is purged up to the last entry of that state.
    assert_eq!(node.live(None, 20, LONG).await, End::Old);
    node.disk.power_off(None);
    node.starts().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn power_fails_during_later_starts_and_log_rotation() {
    // Each run starts with the data of the previous one.
    let lives = async |done, writes, length| {
        let mut node = SingleNode::new(u64::from(done), false);
        assert_eq!(node.live(None, 20, LONG).await, End::Old);
        let mut sync = 1;
        while node.live(Some(CrashPoint { sync, done, but: EXCLUDED_FILE }), writes, length).await == End::Died {
            sync += stride() as u64;
        }
        (sync - 1, std::mem::take(&mut node.met))
    };
    let (long, short) = tokio::join!(lives(false, 17, LONG), lives(true, 4, 10));
    for (name, (syncs, met)) in [("before syncs of a run with 17 MB", long), ("after syncs of a short run", short)] {
        figure(&format!("power failure just {name}"), &format!("up to the {syncs}th, of {met:?}"));
    }
}

/// The commands must succeed when they are repeated, and the node must then start with the data of the backup.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn power_fails_during_a_quarantine_a_restore_and_its_bootstrap() {
    let mut node = SingleNode::new(1, false);
    let backup = node.cluster.directory("backup").display().to_string();
    node.cluster.nodes[0].spawn();
    node.go_on(KEYS, 10).await.unwrap();
    muster(&["-e", &node.cluster.endpoint(0), "backup", &backup]).await.exits(0);
    node.cluster.nodes[0].stop().await;
    for sync in (1..).step_by(stride()) {
        let crash_point = Some(CrashPoint { sync, done: false, but: EXCLUDED_FILE });
        let mut ends = Vec::new();
        for command in [
            &["rejoin", "--even-if-only-copy"][..],
            &["restore", &backup, "--replace", "--abandon-data"],
            &["restore", &backup, "--replace"],
        ] {
            ends.push(node.run_command(crash_point, command).await);
            if ends.last() == Some(&End::Died) {
                node.run_command(None, command).await;
            }
        }
        ends.push(node.live(crash_point, 0, 0).await);
        assert_eq!(node.live(None, 0, 0).await, End::Old);
        for entry in std::fs::read_dir(node.disk.path()).unwrap().map(|entry| entry.unwrap().path()) {
            if entry.to_str().unwrap().contains("set-aside") {
                std::fs::remove_dir_all(entry).unwrap();
            }
        }
        if !ends.contains(&End::Died) {
            return figure("power failure in transitions", &format!("up to the {sync}th sync, of {:?}", node.met));
        }
    }
}
