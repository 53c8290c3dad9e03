//! The floor for writes: three processes that do only what any replicated store must do.
//!
//! ```text
//! clients --records--> leader --bytes--> two followers
//!                      write, sync       write, sync, report their length
//!         <--answers-- once one follower has the group
//! ```
//!
//! Each process has one thread. There is no HTTP, no election and no state. All requests have the same length, so the
//! leader need not parse them, and its answer is a constant.
//!
//! All clients use the leader, which has one group in flight. With a slow disk and many clients, a store that pipelines
//! its groups could be faster.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::fs::FileExt;
use std::{env, fs};

use muster_api::session::WriteId;
use muster_e2e::Process;
use muster_e2e::drive::Operation;
use muster_e2e::drive::requests::Request;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot, watch};

use crate::system::MEMBERS;

const ANSWER: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";
/// The log is overwritten again and again, as Muster's segments are. So a sync need not write the file's metadata.
const LOG_BYTES: u64 = 16 << 20;

/// The running processes.
#[derive(Debug)]
pub(crate) struct Floor {
    processes: Vec<Process>,
    /// The address for clients.
    pub(crate) leader: SocketAddr,
}

impl Floor {
    /// Starts the processes, for values of this size.
    pub(crate) async fn start(value: usize) -> io::Result<Self> {
        let mut processes = Vec::new();
        let mut addresses = Vec::new();
        for number in 1..=MEMBERS {
            let mut args = vec![format!("--value-size={value}"), "--serve-floor".to_owned()];
            if number == MEMBERS {
                args.extend(addresses.iter().map(SocketAddr::to_string));
            }
            let mut process = Process::new(format!("floor{number}"), env::current_exe()?, args);
            process.spawn();
            addresses.push(process.ready().await.http);
            processes.push(process);
        }
        Ok(Self { processes, leader: addresses[MEMBERS - 1] })
    }

    /// Process ids.
    pub(crate) fn pids(&self) -> Vec<u32> {
        self.processes.iter().map(Process::pid).collect()
    }
}

/// A write. Its length depends only on the value.
pub(crate) fn request(_: Operation, _: &str, value: &[u8], _: Option<WriteId>) -> Request {
    Request::Http { method: "PUT", path: "/".to_owned(), body: value.to_vec() }
}

/// Runs the leader of these followers in this process, or a follower if there are none.
pub(crate) fn serve(followers: &[SocketAddr], value: usize) -> io::Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let log = Log::create()?;
    println!("ready http={}", listener.local_addr()?);
    if followers.is_empty() {
        return follow(&listener, log);
    }
    let mut record = Vec::new();
    request(Operation::Write, "", &vec![0; value], None).encode(0, &mut record);
    listener.set_nonblocking(true)?;
    tokio::runtime::Builder::new_current_thread().enable_io().build()?.block_on(async {
        let (queue, records) = mpsc::unbounded_channel();
        tokio::try_join!(accept(listener.try_into()?, record.len(), queue), lead(followers, log, records)).map(drop)
    })
}

/// A client's record, and where to report that two processes have it.
type Waiting = (Vec<u8>, oneshot::Sender<()>);

async fn accept(
    listener: tokio::net::TcpListener,
    length: usize,
    queue: mpsc::UnboundedSender<Waiting>,
) -> io::Result<()> {
    loop {
        let client = listener.accept().await?.0;
        let queue = queue.clone();
        client.set_nodelay(true)?;
        tokio::spawn(async move {
            // With a larger buffer, tokio sees that the socket is empty, and saves a system call.
            let mut client = tokio::io::BufReader::new(client);
            let mut record = vec![0; length];
            loop {
                client.read_exact(&mut record).await.ok()?;
                let (done, is_done) = oneshot::channel();
                queue.send((record.clone(), done)).ok()?;
                is_done.await.ok()?;
                if client.write_all(ANSWER).await.is_err() {
                    return Some(());
                }
            }
        });
    }
}

async fn lead(followers: &[SocketAddr], mut log: Log, mut records: mpsc::UnboundedReceiver<Waiting>) -> io::Result<()> {
    let (report, mut reported) = watch::channel(0);
    let mut streams = Vec::new();
    for follower in followers {
        let stream = TcpStream::connect(follower).await?;
        stream.set_nodelay(true)?;
        let ((reader, writer), report) = (stream.into_split(), report.clone());
        streams.push(writer);
        tokio::spawn(async move {
            let mut reader = tokio::io::BufReader::new(reader);
            while let Ok(length) = reader.read_u64().await {
                report.send_modify(|longest| *longest = length.max(*longest));
            }
        });
    }
    let mut group = Vec::new();
    let mut bytes = Vec::new();
    while records.recv_many(&mut group, usize::MAX).await > 0 {
        bytes.clear();
        group.iter().for_each(|(record, _)| bytes.extend_from_slice(record));
        for stream in &mut streams {
            stream.write_all(&bytes).await?;
        }
        log.append(&bytes)?;
        reported.wait_for(|longest| *longest >= log.length).await.map_err(io::Error::other)?;
        group.drain(..).for_each(|(_, done)| _ = done.send(()));
    }
    Ok(())
}

fn follow(listener: &TcpListener, mut log: Log) -> io::Result<()> {
    let mut leader = listener.accept()?.0;
    let mut bytes = vec![0; 1 << 20];
    leader.set_nodelay(true)?;
    while let count @ 1.. = leader.read(&mut bytes)? {
        log.append(&bytes[..count])?;
        leader.write_all(&log.length.to_be_bytes())?;
    }
    Ok(())
}

struct Log {
    file: fs::File,
    /// All bytes so far.
    length: u64,
}

impl Log {
    fn create() -> io::Result<Self> {
        let mut file = tempfile::tempfile()?;
        // In pages: the kernel would cache a long write in large folios, and handle a whole one for each sync.
        (0..LOG_BYTES / 4096).try_for_each(|_| file.write_all(&[0; 4096]))?;
        file.sync_all()?;
        Ok(Self { file, length: 0 })
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, self.length % LOG_BYTES)?;
        self.length += bytes.len() as u64;
        self.file.sync_data()
    }
}
