//! An active/standby worker: the live member with the highest id works, and the others wait.
//!
//! Run this in two or three terminals:
//!
//! ```sh
//! cargo run -p muster-cluster --example elected_worker -- 127.0.0.1:7101
//! cargo run -p muster-cluster --example elected_worker -- 127.0.0.1:7102 127.0.0.1:7101
//! cargo run -p muster-cluster --example elected_worker -- 127.0.0.1:7103 127.0.0.1:7101
//! ```
//!
//! Stop the active worker with Ctrl-C. The next one takes over once the others notice the failure.
//!
//! **This does not provide mutual exclusion.** During a partition each side has an active worker, and a stalled worker
//! may go on after it was replaced. Use this only for work that may be done twice. Other work needs a quorum vote,
//! which `muster_cluster::election` helps to run.

#![expect(clippy::print_stdout, reason = "a program for a terminal")]

use std::error::Error;
use std::net::SocketAddr;
use std::time::Duration;

use muster_cluster::runtime::{Cluster, Options, TimestampFile};
use muster_cluster::swim::Config;
use tokio::net::{TcpListener, UdpSocket};
use tokio::time::sleep;
use uuid::Uuid;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut args = std::env::args().skip(1);
    let address: SocketAddr = args.next().ok_or("usage: elected_worker IP:PORT [SEED ...]")?.parse()?;

    // The id is new at every start, so the last timestamp of the previous start is not needed.
    let id = Uuid::new_v4();
    let timestamps = TimestampFile::new(std::env::temp_dir().join(format!("muster-worker-{id}")));
    let mut options = Options::new(Config::lan("workers"), id, address, timestamps);
    options.seeds = args.collect();
    let udp = UdpSocket::bind(address).await?;
    let tcp = TcpListener::bind(address).await?;
    let (cluster, _) = Cluster::start(options, udp, tcp).await?;
    println!("{id} at {address}");

    loop {
        sleep(Duration::from_secs(1)).await;
        match cluster.view().live_members().map(|member| member.id).max() {
            Some(active) if active == id => println!("working"),
            Some(active) => println!("{active} works"),
            None => println!("not a member yet"),
        }
    }
}
