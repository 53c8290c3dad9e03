//! The real etcd, and a gRPC connection to it or to Muster.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use muster_etcd_wire::messages::{
    Header, PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse,
    range_end_for_prefix,
};
use muster_etcd_wire::{Client, Code, Method, Status};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::cli::{self, CommandOutput};
use crate::cluster::own_loopback;
use crate::tap::Tap;
use crate::{Http, Process, TestDir, eventually, until};

/// 20 s to elect a leader, which takes a second on an idle machine.
const SOON: Duration = Duration::from_secs(20);

/// A running cluster of etcd.
#[derive(Debug)]
pub struct Etcd {
    /// Its processes.
    pub members: Vec<Process>,
    clients: Vec<SocketAddr>,
    _taps: Vec<Tap>,
    // Dropped last, so that the processes end before their directories are removed.
    dir: TestDir,
}

/// The path of `etcd` or `etcdctl`. The first call on a machine installs them.
pub fn program(name: &str) -> PathBuf {
    let root = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../..");
    let installed = Command::new(root.join("testing/e2e/programs/install")).arg("etcd").status();
    assert!(installed.is_ok_and(|status| status.success()), "`testing/e2e/programs/install etcd` has failed");
    root.join(std::env::var_os("CARGO_TARGET_DIR").unwrap_or("target".into())).join("programs/bin").join(name)
}

/// Runs `etcdctl` against a server.
pub async fn etcdctl(endpoint: &str, args: &[&str]) -> CommandOutput {
    let args = [&["--endpoints", endpoint], args].concat();
    cli::finish(tokio::process::Command::new(program("etcdctl")), "etcdctl", &args, b"").await
}

/// Like [`connect_once`], but first waits while the server refuses HTTP/2, as a node does until it has caught up.
pub async fn connect(address: impl ToString) -> Result<Client, Status> {
    let address = address.to_string().replace("http://", "");
    let is_refused = async || {
        let Ok(mut socket) = TcpStream::connect(&address).await else { return false };
        let _: Result<_, _> = socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await;
        socket.read_u8().await.is_err()
    };
    until(SOON, async || (!is_refused().await).then_some(())).await;
    connect_once(address).await
}

/// Opens a gRPC connection to `host:port`, which may follow `http://`.
pub async fn connect_once(address: impl ToString) -> Result<Client, Status> {
    let address = address.to_string().replace("http://", "");
    let socket = TcpStream::connect(&address).await.and_then(|socket| socket.set_nodelay(true).map(|()| socket));
    let socket = socket.map_err(|error| Status::new(Code::Unavailable, error.to_string()))?;
    Client::new(socket, &format!("http://{address}")).await
}

/// Puts a key, and returns the revision.
pub async fn put(client: &Client, key: impl Into<Bytes>, value: impl Into<Bytes>, lease: i64) -> i64 {
    let request = PutRequest { key: key.into(), value: value.into(), lease, ..PutRequest::default() };
    revision(&client.call_unary::<PutResponse>(Method::Put, &request).await.expect("a put").header)
}

/// Puts many keys, in transactions of the largest size that etcd allows by default.
pub async fn put_all(client: &Client, pairs: impl Iterator<Item = (String, Bytes)>) {
    let puts = pairs.map(|(key, value)| PutRequest { key: key.into(), value, ..PutRequest::default() }.into());
    write_all(client, puts).await;
}

/// Like [`put_all`], for any operations. They are applied in no particular order.
pub async fn write_all(client: &Client, operations: impl Iterator<Item = RequestOp>) {
    let written = stream::iter(operations).chunks(128).for_each_concurrent(8, async |success| {
        let txn = TxnRequest { success, ..TxnRequest::default() };
        while let Err(status) = client.call_unary::<TxnResponse>(Method::Txn, &txn).await {
            // etcd refuses writes while it is far behind in applying them. Muster's overload has another code.
            let is_behind = status.code == Code::Unknown && status.message.ends_with("too many requests");
            assert!(is_behind, "a transaction has failed: {status:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
    written.await;
}

/// The request for all keys with a prefix, which is not empty.
pub fn prefix(prefix: &str) -> RangeRequest {
    RangeRequest {
        key: prefix.to_owned().into(),
        range_end: range_end_for_prefix(prefix.as_bytes()),
        ..RangeRequest::default()
    }
}

/// Reads keys.
pub async fn range(client: &Client, request: RangeRequest) -> RangeResponse {
    client.call_unary(Method::Range, &request).await.expect("a range")
}

/// The revision in a header.
pub fn revision(header: &Option<Header>) -> i64 {
    header.as_ref().expect("a header").revision
}

impl Etcd {
    /// Starts one member that does not sync its disk.
    pub async fn single() -> Self {
        Self::start(program("etcd"), 1, &["--unsafe-no-fsync", "--quota-backend-bytes=-1"]).await.expect("etcd starts")
    }

    /// Starts a cluster with default settings and `more` flags, and waits for a leader.
    pub async fn start(program: PathBuf, count: usize, more: &[&str]) -> io::Result<Self> {
        Self::start_apart(program, count, None, more).await
    }

    /// Like [`Self::start`], with this one-way delay between the members.
    pub async fn start_apart(program: PathBuf, count: usize, way: Option<Duration>, more: &[&str]) -> io::Result<Self> {
        let dir = TestDir::new("etcd");
        // etcd needs its ports in advance. No other program uses this address, so they stay free.
        let ip = own_loopback();
        let held: Vec<_> = (0..3 * count).map(|_| TcpListener::bind((ip, 0))).collect::<io::Result<_>>()?;
        let ports: Vec<_> = held.into_iter().map(|listener| listener.local_addr()).collect::<io::Result<_>>()?;
        let (clients, ports) = ports.split_at(count);
        let (listening, relayed) = ports.split_at(count);
        let peers = if way.is_some() { relayed } else { listening };
        let mut taps = Vec::new();
        if let Some(way) = way {
            for (at, to) in relayed.iter().zip(listening) {
                taps.push(Tap::at_a_distance(*at, *to, way).await);
            }
        }
        let everyone =
            peers.iter().enumerate().map(|(n, at)| format!("e{n}=http://{at}")).collect::<Vec<_>>().join(",");
        let start = |(n, (client, peer)): (usize, (&SocketAddr, &SocketAddr))| {
            let args = [
                format!("--name=e{n}"),
                format!("--data-dir={}/e{n}", dir.path().display()),
                format!("--listen-client-urls=http://{client}"),
                format!("--advertise-client-urls=http://{client}"),
                format!("--listen-peer-urls=http://{}", listening[n]),
                format!("--initial-advertise-peer-urls=http://{peer}"),
                format!("--initial-cluster={everyone}"),
                "--log-level=error".to_owned(),
            ];
            let mut member = Process::new(
                format!("e{n}"),
                program.clone(),
                args.into_iter().chain(more.iter().map(ToString::to_string)),
            );
            member.spawn();
            member
        };
        let members = clients.iter().zip(peers).enumerate().map(start).collect();
        let etcd = Self { members, clients: clients.to_vec(), _taps: taps, dir };
        etcd.targets().await;
        Ok(etcd)
    }

    /// Replaces the data of a single member with a snapshot, and starts it again.
    pub async fn restore(&mut self, snapshot: &Path) {
        self.members[0].kill();
        std::fs::remove_dir_all(self.data_dir()).expect("the data directory exists");
        let is_shared = |arg: &&String| ["--name", "--data-dir", "--initial"].iter().any(|flag| arg.starts_with(flag));
        let mut etcdutl = Command::new(program("etcdutl"));
        etcdutl.args(["snapshot", "restore"]).arg(snapshot).args(self.members[0].args_mut().iter().filter(is_shared));
        let output = etcdutl.output().expect("etcdutl runs");
        assert!(output.status.success(), "{output:?}");
        self.members[0].spawn();
        self.targets().await;
    }

    /// The process ids of the members.
    pub fn pids(&self) -> Vec<u32> {
        self.members.iter().map(Process::pid).collect()
    }

    /// The URL of the first member.
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.clients[0])
    }

    /// The URLs of all members.
    pub fn endpoints(&self) -> Vec<String> {
        self.clients.iter().map(|at| format!("http://{at}")).collect()
    }

    /// The data dir of the first member.
    pub fn data_dir(&self) -> PathBuf {
        self.dir.path().join("e0")
    }

    /// Client addresses, with the leader first.
    pub async fn targets(&self) -> Vec<SocketAddr> {
        let http = Http::default();
        eventually("an etcd leader", SOON, async || {
            for (index, at) in self.clients.iter().enumerate() {
                let call = http.post(format!("http://{at}/v3/maintenance/status"), &json!({}));
                let status: Value = call.send().await.ok()?.parsed()?;
                if status["leader"].is_string() && status["leader"] == status["header"]["member_id"] {
                    let mut targets = self.clients.clone();
                    targets.swap(0, index);
                    return Some(targets);
                }
            }
            None
        })
        .await
    }
}
