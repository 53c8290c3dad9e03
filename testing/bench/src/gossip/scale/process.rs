//! The memory and processor time of a process with the production driver, among a thousand members on real sockets.
//!
//! The measured process is a child of this program, with one member. All other members run in the parent.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;
use std::{env, future, io};

use muster_cluster::runtime::{Cluster, Options as MemberOptions, TimestampStore};
use muster_cluster::swim::{Config, HlcTimestamp};
use muster_e2e::{Process, eventually};
use tokio::net::{TcpListener, UdpSocket};
use tokio::time::sleep;
use uuid::Uuid;

use crate::machine;
use crate::options::Options;
use crate::report::{Section, count, one};

/// Members join one after another, so that their seeds are not overloaded.
const JOIN_INTERVAL: Duration = Duration::from_millis(100);
/// Enough for several full exchanges, which repair what gossip has missed.
const JOIN_TIMEOUT: Duration = Duration::from_secs(300);

/// No member restarts here.
struct NoDisk;

impl TimestampStore for NoDisk {
    fn load(&mut self) -> io::Result<HlcTimestamp> {
        Ok(HlcTimestamp::ZERO)
    }

    fn store(&mut self, _: HlcTimestamp) -> io::Result<()> {
        Ok(())
    }
}

pub(crate) async fn measure(options: &Options) -> Section {
    let duration = options.duration(60);
    let mut rows = Vec::new();
    let (first, mut seed) = start_member(Vec::new()).await;
    let mut others = vec![first];
    let program = env::current_exe().expect("this program has a file");
    let mut measured = Process::new("member", program, ["member".to_owned(), seed.to_string()]);
    measured.spawn();
    for members in [3, if options.quick { 100 } else { 1_000 }] {
        while others.len() + 1 < members {
            let (member, address) = start_member(vec![seed.to_string()]).await;
            others.push(member);
            seed = address;
            sleep(JOIN_INTERVAL).await;
        }
        let is_complete = |member: &Cluster| member.view().members.len() == members;
        eventually("all members know each other", JOIN_TIMEOUT, async || others.iter().all(is_complete).then_some(()))
            .await;
        // Gossip continues for a while after the last join.
        sleep(duration / 2).await;
        let before = machine::processor_time(&[measured.pid()]);
        sleep(duration).await;
        let used = machine::processor_time(&[measured.pid()]) - before;
        let share = format!("{:.2} %", 100.0 * used.div_duration_f64(duration));
        rows.push(vec![count(members as u64), one(machine::resident_mib(measured.pid())), share]);
    }
    let mut section = Section::new("An idle process among many members");
    section.table(&["members", "resident, MiB", "share of a core"], &rows);
    section
}

/// Runs the measured process until it is killed.
#[tokio::main(worker_threads = 1)]
pub(crate) async fn run_member(seed: String) {
    let _member = start_member(vec![seed]).await;
    future::pending::<()>().await;
}

async fn start_member(seeds: Vec<String>) -> (Cluster, SocketAddr) {
    loop {
        let tcp = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a port is free");
        let address = tcp.local_addr().expect("the socket is bound");
        let udp = match UdpSocket::bind(address).await {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => continue,
            result => result.expect("a socket can be opened"),
        };
        let mut options = MemberOptions::new(Config::lan("scale"), Uuid::new_v4(), address, NoDisk);
        options.seeds = seeds;
        options.metadata = "thirty-two bytes of description!".into();
        let (member, _) = Cluster::start(options, udp, tcp).await.expect("the member starts");
        return (member, address);
    }
}
