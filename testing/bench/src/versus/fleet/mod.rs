//! A fleet of clients with leases and quiet watches loses a follower, and then the leader.

pub(crate) mod client;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::process::Stdio;
use std::time::{Duration, Instant};

use futures_util::stream::{self, LocalBoxStream, StreamExt};
use muster_e2e::etcd::{connect, put_all};
use muster_etcd_wire::Method;
use muster_etcd_wire::messages::{PutRequest, TxnRequest, TxnResponse};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use self::client::{LEASE_TTL, marker_keys};
use super::floods::run_quiet_client;
use super::{Figure, Sample, Store, Unit, compare_owned_stores};
use crate::machine;
use crate::options::Options;
use crate::report::{Section, count};
use crate::requests::random_value;

const PROCESSES: u32 = 4;
/// How long the watches may take to become current.
const TIMEOUT: Duration = Duration::from_secs(300);
const MARKER_TIMEOUT: Duration = Duration::from_secs(2);

/// The child processes, which end when this is dropped.
struct Fleet {
    lines: LocalBoxStream<'static, String>,
    faults: BTreeMap<String, u64>,
}

pub(crate) async fn measure(options: &Options) -> Section {
    // With twice as many clients, etcd can lose its leader while the history is written, on two slow cores.
    let clients = options.clients(5_000) / PROCESSES * PROCESSES;
    let changes = options.keys(500_000);
    let rounds = options.rounds(3);
    let results =
        compare_owned_stores(options, 3, rounds, async |store| run(store, clients, changes, options).await).await;

    let mut section = Section::new("A fleet loses a node");
    section.note(format!(
        "{} clients in {PROCESSES} processes use three nodes. Each has its own address and gRPC connection, a lease of \
         {LEASE_TTL:?}, and five quiet watches without progress notifications. Before each kill, the history gets {} \
         changes of 256 bytes to other keys. A watch is current once it has delivered a marker that was written after the \
         kill. The killed node is then restarted. A lease that ends, and an event that is missed or doubled, would be \
         listed as errors. Rounds: {rounds}.",
        count(clients.into()),
        count(changes)
    ));
    results.report(&mut section);
    section
}

async fn run(mut store: Store, clients: u32, changes: u64, options: &Options) -> Vec<Figure> {
    let mut fleet = Fleet::start(clients, &store.addresses().await);
    fleet.wait_for_marker(0).await;
    let mut figures = Vec::new();
    let mut peak_mib = 0.0_f64;
    for (marker, role, victim) in [(1, "a follower", 1), (2, "the leader", 0)] {
        let unrelated = |n| (format!("/hosts/{}/status/{n}", n % u64::from(clients)), random_value(256));
        put_all(&store.connect().await, (0..changes).map(unrelated)).await;
        store.wait_until_idle().await;
        let addresses = store.addresses().await;
        peak_mib = peak_mib.max(machine::peak_mib(store.process_at(addresses[victim]).pid()));

        store.process_at(addresses[victim]).send_kill();
        let killed = Instant::now();
        let current = async {
            tokio::join!(write_markers(addresses[2], clients, marker), fleet.wait_for_marker(marker));
            killed.elapsed()
        };
        let (time, quiet) = tokio::join!(current, run_quiet_client(addresses[2], options.duration(10)));
        store.restart(addresses[victim]).await;
        // A lease that was not renewed in time has ended by now.
        let _: Result<_, _> =
            timeout(options.duration(40).saturating_sub(killed.elapsed()), fleet.wait_for_marker(3)).await;

        let time = Sample { errors: std::mem::take(&mut fleet.faults), ..Sample::time(time) };
        figures.push((format!("{role} is killed: all watches are current"), Unit::Milliseconds, time));
        figures.push((
            format!("{role} is killed: a quiet client's p99"),
            Unit::Milliseconds,
            Sample::latency(&quiet, 0.99),
        ));
    }
    let peak = Sample::of(peak_mib.max(store.peak_mib()));
    figures.push(("peak resident memory of a node".to_owned(), Unit::Mebibytes, peak));
    figures
}

/// Writes a marker for every watch. A write may be applied twice, which the watches can tell from a doubled event.
async fn write_markers(server: SocketAddr, clients: u32, marker: u8) {
    let client = connect(server).await.expect("the node runs");
    let keys = BTreeSet::from_iter((0..clients).flat_map(marker_keys));
    let puts =
        keys.into_iter().map(|key| PutRequest { key: key.into(), value: vec![marker].into(), ..Default::default() });
    let written = stream::iter(puts.map(Into::into)).chunks(128).for_each_concurrent(8, async |success| {
        let txn = TxnRequest { success, ..Default::default() };
        // etcd lets a write wait for its timeout if the leader has died.
        while !matches!(timeout(MARKER_TIMEOUT, client.call_unary::<TxnResponse>(Method::Txn, &txn)).await, Ok(Ok(_))) {
            sleep(Duration::from_millis(20)).await;
        }
    });
    timeout(TIMEOUT, written).await.expect("the markers are written");
}

impl Fleet {
    fn start(clients: u32, servers: &[SocketAddr]) -> Self {
        let start = |process| {
            let mut command = Command::new(std::env::current_exe().unwrap());
            command.arg("fleet").args([clients / PROCESSES * process, clients / PROCESSES].map(|n| n.to_string()));
            command.args(servers.iter().map(SocketAddr::to_string));
            let mut child = command.stdout(Stdio::piped()).kill_on_drop(true).spawn().expect("a child process");
            let lines = BufReader::new(child.stdout.take().unwrap()).lines();
            let lines = stream::unfold((child, lines), async |(child, mut lines)| {
                Some((lines.next_line().await.unwrap().expect("the child process runs"), (child, lines)))
            });
            lines.boxed_local()
        };
        Self { lines: stream::select_all((0..PROCESSES).map(start)).boxed_local(), faults: BTreeMap::new() }
    }

    /// Records faults until all watches have delivered a marker.
    async fn wait_for_marker(&mut self, marker: u8) {
        let mut waiting = PROCESSES;
        let deadline = Instant::now() + TIMEOUT;
        while waiting > 0 {
            let next = timeout(deadline.saturating_duration_since(Instant::now()), self.lines.next()).await;
            let Ok(Some(line)) = next else {
                self.faults.insert(format!("some watches were not current after {TIMEOUT:?}"), 1);
                return;
            };
            match line.parse::<u8>() {
                Ok(delivered) => waiting -= u32::from(delivered == marker),
                Err(_) => *self.faults.entry(line).or_default() += 1,
            }
        }
    }
}
