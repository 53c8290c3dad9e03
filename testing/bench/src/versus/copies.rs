//! The operations that copy all data: a backup, its restore, and a new node.

use std::fs::{self, File};
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use muster_e2e::cluster::own_loopback;
use muster_e2e::etcd::{connect, put};
use muster_e2e::{Node, Process, eventually};
use muster_etcd_wire::Method;
use muster_etcd_wire::messages::{RangeRequest, RangeResponse};
use serde_json::Value;
use tokio::time::{sleep, timeout};

use super::store::{ONLY_REQUESTS, Servers};
use super::{Comparison, Row, Sample, Store, Unit};
use crate::machine;
use crate::options::{Options, System};
use crate::report::{Section, count};
use crate::requests::Operation;

/// The key that is written last. A node that serves it has all data.
const LAST_KEY: &str = "last";
const JOIN_TIMEOUT: Duration = Duration::from_secs(600);
/// The titles of the times that [`measure_store`] returns.
const ROWS: [&str; 4] =
    ["backup", "floor: copying the backup with an fsync", "restore", "a new node receives the data"];

pub(crate) async fn measure(options: &Options, kind: &str, keys: u64, value_size: usize) -> Section {
    let keys = options.keys(keys);
    let value_size = options.value_size(value_size);
    let rounds = options.rounds(3);
    let mut comparison = Comparison::start(options, &[System::Grpc, System::Etcd], 1).await;
    for store in &comparison.stores {
        store.target(keys, value_size).await.each_once(Operation::Write).await;
        put(&store.connect().await, LAST_KEY, "", 0).await;
    }
    sleep(options.duration(5)).await;

    let mut rows = ROWS.map(|title| Row::new(title, Unit::Milliseconds, comparison.stores.len()));
    for round in 1..=rounds {
        for (column, store) in comparison.stores.iter().enumerate() {
            for (row, sample) in rows.iter_mut().zip(measure_store(store, round).await) {
                eprintln!("{}, round {round}, {}: {:.1} ms", row.title, store.name, sample.value);
                row.samples[column].push(sample);
            }
        }
    }
    comparison.results.rows.extend(rows);
    comparison.add_memory();

    let mut section = Section::new(&format!("Backups and new nodes with {kind} values"));
    section.note(format!(
        "One node holds {} keys of {} bytes. `muster backup` verifies the file's checksum, whereas `etcdctl snapshot \
         save` leaves that to the restore. The new node is a learner. Muster's is timed until it serves the newest \
         key, and etcd's until it has applied the snapshot. \
         Rounds: {rounds}.",
        count(keys),
        count(value_size as u64)
    ));
    comparison.results.report(&mut section);
    section
}

async fn measure_store(store: &Store, round: u64) -> [Sample; ROWS.len()] {
    let dir = tempfile::tempdir().unwrap();
    let [file, copy, data_dir] = ["backup", "copy", "data"].map(|name| dir.path().join(name));
    let endpoint = store.addresses().await[0];
    let (backup, restore) = match store.servers {
        Servers::Muster(_) => (format!("muster -e {endpoint} backup"), "muster restore --clone"),
        Servers::Etcd(_) => (format!("etcdctl --endpoints {endpoint} snapshot save"), "etcdutl snapshot restore"),
        Servers::Zookeeper(_) => unreachable!("{ONLY_REQUESTS}"),
    };
    let backup = time(|| run(command(store, &backup).arg(&file)));
    let floor = time(|| copy_with_fsync(&file, &copy).unwrap());
    fs::remove_file(copy).unwrap();
    let restore = time(|| run(command(store, restore).arg(&file).arg("--data-dir").arg(&data_dir)));
    fs::remove_dir_all(&data_dir).unwrap();
    fs::remove_file(file).unwrap();

    rustix::fs::sync();
    let name = format!("new{round}");
    let join = match &store.servers {
        Servers::Muster(cluster) => time_muster_join(store, cluster.nodes[0].peer(), &name, &data_dir).await,
        Servers::Etcd(_) => time_etcd_join(store, endpoint, &name, &data_dir).await,
        Servers::Zookeeper(_) => unreachable!("{ONLY_REQUESTS}"),
    };
    [Sample::time(backup), Sample::time(floor), Sample::time(restore), join]
}

/// Times `work`, after the disk has finished all earlier work.
fn time<T>(work: impl FnOnce() -> T) -> Duration {
    rustix::fs::sync();
    let began = Instant::now();
    work();
    began.elapsed()
}

fn copy_with_fsync(from: &Path, to: &Path) -> io::Result<()> {
    fs::copy(from, to)?;
    File::open(to)?.sync_all()
}

/// Parses a command line whose program is in the same directory as the store's server.
fn command(store: &Store, line: &str) -> Command {
    let mut words = line.split(' ');
    let mut command = Command::new(store.program.with_file_name(words.next().unwrap()));
    command.args(words);
    command
}

/// Runs a command that must succeed, and returns its standard output.
fn run(command: &mut Command) -> Vec<u8> {
    let output = command.output().unwrap_or_else(|error| panic!("cannot run {command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

async fn time_muster_join(store: &Store, seed: SocketAddr, name: &str, data_dir: &Path) -> Sample {
    let [client, peer] = free_addresses();
    let args = [format!("--http={client}"), format!("--peer={peer}"), format!("--join={seed}")];
    let mut node = Node::new(name, data_dir, args);
    node.process.run_as(store.program.clone());
    node.spawn();
    with_processor_time(time_until_serving(client).await, &node.process)
}

/// Adds all the processor time that a new node has used.
fn with_processor_time(time: Duration, node: &Process) -> Sample {
    Sample { processor_millis: Some(machine::processor_time(&[node.pid()]).as_secs_f64() * 1e3), ..Sample::time(time) }
}

async fn time_etcd_join(store: &Store, leader: SocketAddr, name: &str, data_dir: &Path) -> Sample {
    let [client, peer] = free_addresses();
    let member = format!("etcdctl --endpoints {leader} -w json member");
    let added = run(&mut command(store, &format!("{member} add {name} --learner --peer-urls=http://{peer}")));
    let added: Value = serde_json::from_slice(&added).unwrap();
    let first = added["members"].as_array().unwrap().iter().find(|member| member["name"] == "e0").unwrap();
    let args = [
        format!("--name={name}"),
        format!("--data-dir={}", data_dir.display()),
        format!("--listen-client-urls=http://{client}"),
        format!("--advertise-client-urls=http://{client}"),
        format!("--listen-peer-urls=http://{peer}"),
        format!("--initial-advertise-peer-urls=http://{peer}"),
        format!("--initial-cluster=e0={},{name}=http://{peer}", first["peerURLs"][0].as_str().unwrap()),
        "--initial-cluster-state=existing".to_owned(),
        super::store::ETCD_QUOTA.to_owned(),
    ];
    // The learner ignores a snapshot that predates its membership, and the leader takes one every 100 entries.
    let writer = store.connect().await;
    for _ in 0..200 {
        put(&writer, LAST_KEY, "", 0).await;
    }
    let mut learner = Process::new(name, store.program.clone(), args);
    learner.spawn();
    let began = Instant::now();
    // etcd may open its client port several seconds later, which has nothing to do with the amount of data.
    eventually("the snapshot", JOIN_TIMEOUT, async || learner.has_logged("applied snapshot").then_some(())).await;
    let time = with_processor_time(began.elapsed(), &learner);
    // etcd allows only one learner at a time.
    run(&mut command(store, &format!("{member} remove {:x}", added["member"]["ID"].as_u64().unwrap())));
    time
}

/// Returns a client address and a peer address for a new node.
pub(crate) fn free_addresses() -> [SocketAddr; 2] {
    let ip = own_loopback();
    [(); 2].map(|()| TcpListener::bind((ip, 0)).unwrap()).map(|listener| listener.local_addr().unwrap())
}

async fn time_until_serving(address: SocketAddr) -> Duration {
    let began = Instant::now();
    let request = RangeRequest { key: LAST_KEY.into(), serializable: true, ..Default::default() };
    eventually("the new node has the data", JOIN_TIMEOUT, async || {
        let read = async { connect(address).await?.call_unary::<RangeResponse>(Method::Range, &request).await };
        timeout(Duration::from_secs(1), read).await.ok()?.ok()?.kvs.pop()
    })
    .await;
    began.elapsed()
}
