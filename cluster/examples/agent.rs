//! A member that prints all events and sends the lines that you type to all others.
//!
//! Run this in two terminals:
//!
//! ```sh
//! cargo run -p muster-cluster --example agent -- --bind 127.0.0.1:7001 --metadata kitchen
//! cargo run -p muster-cluster --example agent -- --bind 127.0.0.1:7002 --join 127.0.0.1:7001
//! ```
//!
//! `/meta TEXT` changes the metadata of this member, `/members` lists all members, and `/quit` leaves. If you stop a
//! member with Ctrl-C, the others first suspect it, and then see it as failed.

#![expect(clippy::print_stdout, reason = "a program for a terminal")]

use std::error::Error;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use muster_cluster::runtime::{Cluster, Options, TimestampFile};
use muster_cluster::swim::{Config, Event, Member};
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::mpsc;
use uuid::Uuid;

struct Flags {
    bind: SocketAddr,
    join: Vec<String>,
    metadata: String,
    directory: PathBuf,
}

impl Flags {
    fn parse() -> Result<Self, Box<dyn Error>> {
        let mut bind = None;
        let mut join = Vec::new();
        let mut metadata = String::new();
        let mut directory = None;
        let mut args = std::env::args().skip(1);
        while let Some(flag) = args.next() {
            let value = args.next().ok_or_else(|| format!("{flag} needs a value"))?;
            match flag.as_str() {
                "--bind" => bind = Some(value.parse()?),
                "--join" => join.push(value),
                "--metadata" => metadata = value,
                "--data" => directory = Some(PathBuf::from(value)),
                _ => return Err(format!("unknown flag {flag}: there are --bind, --join, --metadata and --data").into()),
            }
        }
        let bind: SocketAddr = bind.ok_or("--bind IP:PORT is required: others reach this member there")?;
        let directory = directory.unwrap_or_else(|| std::env::temp_dir().join(format!("muster-agent-{}", bind.port())));
        Ok(Self { bind, join, metadata, directory })
    }
}

/// Reads the id from the disk, so that a restarted member has the same one.
fn id_in(directory: &Path) -> Result<Uuid, Box<dyn Error>> {
    std::fs::create_dir_all(directory)?;
    let file = directory.join("id");
    if let Ok(text) = std::fs::read_to_string(&file) {
        return Ok(text.trim().parse()?);
    }
    let id = Uuid::new_v4();
    std::fs::write(file, id.to_string())?;
    Ok(id)
}

fn describe(member: &Member) -> String {
    let metadata = String::from_utf8_lossy(&member.metadata);
    let tail = if metadata.is_empty() { String::new() } else { format!(" ({metadata})") };
    format!("{} at {}{tail}", member.id, member.address)
}

fn show(event: Event) {
    match event {
        Event::Joined(member) => println!("joined     {}", describe(&member)),
        Event::Updated(member) => println!("updated    {}", describe(&member)),
        Event::Suspected(member) => println!("suspected  {}", describe(&member)),
        Event::Refuted(member) => println!("refuted    {}", describe(&member)),
        Event::Failed(member) => println!("failed     {}", describe(&member)),
        Event::Left(member) => println!("left       {}", describe(&member)),
        Event::Broadcast { from, payload } => println!("{from} says: {}", String::from_utf8_lossy(&payload)),
        Event::Message { from, payload } => println!("{from} says to us: {}", String::from_utf8_lossy(&payload)),
        Event::RolledBack { .. } => println!("the disk is an old copy: restart with another --data"),
        Event::Duplicate { id, .. } => println!("two copies of {id} are running"),
        Event::Forgotten { .. } | Event::Synced { .. } | Event::LeaveDone { .. } => {}
    }
}

/// Reads lines from the standard input, on a thread because that blocks.
fn lines() -> mpsc::Receiver<String> {
    let (sender, receiver) = mpsc::channel(16);
    std::thread::spawn(move || {
        for line in std::io::stdin().lines().map_while(Result::ok) {
            if sender.blocking_send(line).is_err() {
                return;
            }
        }
    });
    receiver
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let flags = Flags::parse()?;
    // Without its last timestamp, the others could mistake a restarted member for its failed incarnation.
    let timestamps = TimestampFile::new(flags.directory.join("stamp"));
    let mut options = Options::new(Config::lan("agents"), id_in(&flags.directory)?, flags.bind, timestamps);
    options.seeds = flags.join;
    options.metadata = flags.metadata.into();
    // UDP and TCP share one port.
    let udp = UdpSocket::bind(flags.bind).await?;
    let tcp = TcpListener::bind(flags.bind).await?;
    // This program accepts no streams, so it drops their receiver.
    let (cluster, _) = Cluster::start(options, udp, tcp).await?;
    println!("this is    {} at {}", cluster.id(), cluster.local_address());

    let mut events = cluster.subscribe_events();
    let mut lines = lines();
    loop {
        tokio::select! {
            event = events.recv() => match event {
                Ok(event) => show(event),
                // The program was too slow. The view is still complete.
                Err(RecvError::Lagged(missed)) => println!("missed {missed} events"),
                Err(RecvError::Closed) => return Ok(()),
            },
            line = lines.recv() => match line.as_deref().map(str::trim) {
                Some("") => {}
                Some("/members") => {
                    for member in &cluster.view().members {
                        println!("{:<10?} {}", member.state, describe(member));
                    }
                }
                None | Some("/quit") => break,
                Some(text) => {
                    let done = match text.strip_prefix("/meta ") {
                        Some(metadata) => cluster.set_metadata(metadata.to_owned()).await,
                        None => cluster.broadcast(text.to_owned()).await,
                    };
                    if let Err(why) = done {
                        println!("failed: {why}");
                    }
                }
            },
        }
    }
    match cluster.leave(Duration::from_secs(3)).await {
        Ok(heard_by) => println!("left; {heard_by} members confirmed it"),
        Err(why) => println!("left without a confirmation: {why}"),
    }
    Ok(())
}
