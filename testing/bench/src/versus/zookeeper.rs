//! A running ensemble of ZooKeeper. Its default settings fsync each write on a quorum.

use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use muster_e2e::{Process, eventually};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::free_addresses;

const START_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Ensemble {
    pub(super) members: Vec<(SocketAddr, Process)>,
    // Dropped last, so that the processes end before their directories are removed.
    _dir: TempDir,
}

impl Ensemble {
    pub(super) fn spawn(class_path: &str, nodes: usize) -> Self {
        let dir = TempDir::new().expect("a temporary directory");
        let mut shared =
            "tickTime=2000\ninitLimit=10\nsyncLimit=5\nmaxClientCnxns=0\nadmin.enableServer=false\n".to_owned();
        for id in 1..=nodes {
            let [quorum, election] = free_addresses();
            shared += &format!("server.{id}={quorum}:{}\n", election.port());
        }
        let start = |id: usize| {
            let ([client, _], data) = (free_addresses(), dir.path().join(id.to_string()));
            let config = data.join("zoo.cfg").display().to_string();
            let own = format!(
                "dataDir={}\nclientPortAddress={}\nclientPort={}\n",
                data.display(),
                client.ip(),
                client.port()
            );
            fs::create_dir(&data).unwrap();
            fs::write(data.join("myid"), id.to_string()).unwrap();
            fs::write(&config, own + &shared).unwrap();
            let args = ["-cp", class_path, "org.apache.zookeeper.server.quorum.QuorumPeerMain", &config];
            let mut process = Process::new(format!("zookeeper{id}"), "java".into(), args.map(str::to_owned));
            process.spawn();
            (client, process)
        };
        Self { members: (1..=nodes).map(start).collect(), _dir: dir }
    }

    /// Waits until all members serve. Returns their client addresses, with the leader first.
    pub(super) async fn addresses(&self) -> Vec<SocketAddr> {
        let mut addresses = Vec::new();
        for (address, _) in &self.members {
            let is_leader = read_status(*address, "Mode: ").await == "leader";
            addresses.insert(if is_leader { 0 } else { addresses.len() }, *address);
        }
        addresses
    }

    pub(super) async fn version(&self) -> String {
        let build = read_status(self.members[0].0, "Zookeeper version: ").await;
        build.chars().take_while(|char| char.is_ascii_digit() || *char == '.').collect()
    }
}

/// Waits until the member's status has a line that begins with `label`, and returns the rest of that line.
async fn read_status(address: SocketAddr, label: &str) -> String {
    eventually("ZooKeeper serves", START_TIMEOUT, async || {
        let mut socket = TcpStream::connect(address).await.ok()?;
        socket.write_all(b"srvr").await.ok()?;
        let mut status = String::new();
        socket.read_to_string(&mut status).await.ok()?;
        status.lines().find_map(|line| Some(line.strip_prefix(label)?.to_owned()))
    })
    .await
}
