//! A cluster member without a store, for measurements of gossip with real processes. It prints each event as a line:
//! microseconds since 1970, the event, the number of the member concerned, and its incarnation.
#![expect(clippy::print_stdout, reason = "the program reports events on standard output")]

use std::error::Error;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Parser;
use muster_cluster::keyring::Keyring;
use muster_cluster::runtime::{Cluster, Options, RequestError, TimestampFile};
use muster_cluster::swim::{Config, Event, MAX_BROADCAST, Member, wire};
use tokio::net::{TcpListener, UdpSocket};
use uuid::Uuid;

use super::Settings;

/// A cluster member that prints its events.
#[derive(Debug, Parser)]
pub struct Flags {
    /// Address on which the member listens and is reached.
    #[arg(long)]
    bind: SocketAddr,
    /// Number of the member, from 0.
    #[arg(long)]
    number: u128,
    /// Address of a member to join.
    #[arg(long)]
    join: Vec<SocketAddr>,
    /// File for the incarnation.
    #[arg(long)]
    stamp: PathBuf,
    /// Disable Lifeguard.
    #[arg(long)]
    plain: bool,
    /// File with encryption keys.
    #[arg(long)]
    keys_file: Option<PathBuf>,
    /// Send fifty broadcasts per second, of every length, and use metadata of the maximum length.
    #[arg(long)]
    shouts: bool,
}

/// Sends broadcasts of every length up to the maximum. Long and short ones alternate, so that they share datagrams.
async fn shout(cluster: Cluster) -> Result<(), RequestError> {
    let mut pace = tokio::time::interval(Duration::from_millis(20));
    for n in 0.. {
        pace.tick().await;
        cluster.broadcast(vec![b'x'; n * 97 % MAX_BROADCAST + 1]).await?;
    }
    Ok(())
}

fn tell(what: &str, member: Option<&Member>) {
    let micros = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros();
    let (subject, life) = member.map_or((0, 0), |member| (member.id.as_u128() - 1, member.incarnation.to_bits()));
    println!("{micros} {what} {subject} {life}");
}

/// Runs the member until the process is killed.
// One thread, because a real program would not dedicate more to its membership.
#[tokio::main(flavor = "current_thread")]
pub async fn run(flags: Flags) -> Result<(), Box<dyn Error>> {
    let settings = if flags.plain { Settings::Plain } else { Settings::Lifeguard };
    let id = Uuid::from_u128(flags.number + 1);
    let mut options = Options::new(
        Config::lan("gossip").with_parameters(settings.parameters()),
        id,
        flags.bind,
        TimestampFile::new(flags.stamp),
    );
    options.seeds = flags.join.iter().map(ToString::to_string).collect();
    if let Some(path) = flags.keys_file {
        options.keys = Keyring::parse(&std::fs::read_to_string(path)?)?;
    }
    if flags.shouts {
        options.metadata = vec![b'm'; wire::MAX_METADATA].into();
    }
    let udp = UdpSocket::bind(flags.bind).await?;
    let tcp = TcpListener::bind(flags.bind).await?;
    let (cluster, _) = Cluster::start(options, udp, tcp).await?;
    tell("ready", None);
    let mut events = cluster.subscribe_events();
    if flags.shouts {
        tokio::spawn(shout(cluster.clone()));
    }
    loop {
        match events.recv().await? {
            Event::Joined(member) => tell("joined", Some(&member)),
            Event::Suspected(member) => tell("suspected", Some(&member)),
            Event::Refuted(member) => tell("refuted", Some(&member)),
            Event::Failed(member) => tell("failed", Some(&member)),
            Event::Broadcast { .. } => tell("heard", None),
            _ => {}
        }
    }
}
