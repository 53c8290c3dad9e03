//! A proxy that records the traffic of a node. It listens on the address that the node advertises and forwards
//! everything to the address on which the node listens.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

/// Largest piece forwarded at once: larger than any datagram.
const PIECE: usize = 65_536;
/// Pieces of a connection in flight. When the queue is full, the proxy stops reading, and TCP slows the sender down.
const IN_FLIGHT: usize = 1_024;

/// Records TCP and UDP traffic until it is dropped.
#[derive(Debug)]
pub struct Tap {
    heard: Arc<Mutex<Vec<u8>>>,
    _tasks: JoinSet<()>,
}

impl Tap {
    /// Listens at `at` and forwards to `to`.
    ///
    /// # Panics
    /// When the address is in use.
    pub async fn new(at: SocketAddr, to: SocketAddr) -> Self {
        Self::at_a_distance(at, to, Duration::ZERO).await
    }

    /// Like [`Self::new`], with this one-way delay for TCP. Datagrams are not delayed.
    ///
    /// # Panics
    /// When the address is in use.
    pub async fn at_a_distance(at: SocketAddr, to: SocketAddr, way: Duration) -> Self {
        let heard = Arc::default();
        let tcp = TcpListener::bind(at).await.expect("an address of the test's own");
        let udp = UdpSocket::bind(at).await.expect("an address of the test's own");
        let mut tasks = JoinSet::new();
        tasks.spawn(streams(tcp, to, way, Arc::clone(&heard)));
        tasks.spawn(datagrams(udp, to, Arc::clone(&heard)));
        Self { heard, _tasks: tasks }
    }

    /// The traffic since the last call.
    pub fn take(&self) -> Vec<u8> {
        std::mem::take(&mut *self.heard.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

fn note(heard: &Mutex<Vec<u8>>, bytes: &[u8]) {
    heard.lock().unwrap_or_else(PoisonError::into_inner).extend_from_slice(bytes);
}

async fn streams(listener: TcpListener, to: SocketAddr, way: Duration, heard: Arc<Mutex<Vec<u8>>>) {
    let mut pipes = JoinSet::new();
    while let Ok((near, _)) = listener.accept().await {
        while pipes.try_join_next().is_some() {}
        let heard = Arc::clone(&heard);
        pipes.spawn(async move {
            // If the node refuses the connection, the tap can only close its own.
            let Ok(far) = TcpStream::connect(to).await else { return };
            let _ = (near.set_nodelay(true), far.set_nodelay(true));
            let (near_read, near_write) = near.into_split();
            let (far_read, far_write) = far.into_split();
            tokio::join!(forward(near_read, far_write, way, &heard), forward(far_read, near_write, way, &heard));
        });
    }
}

async fn forward(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    way: Duration,
    heard: &Mutex<Vec<u8>>,
) {
    let (enter, mut in_flight) = mpsc::channel::<(Instant, Vec<u8>)>(IN_FLIGHT);
    let reading = async move {
        let mut piece = vec![0; PIECE];
        while let Ok(n @ 1..) = from.read(&mut piece).await {
            note(heard, &piece[..n]);
            if enter.send((Instant::now() + way, piece[..n].to_vec())).await.is_err() {
                break;
            }
        }
    };
    let writing = async move {
        while let Some((due, piece)) = in_flight.recv().await {
            sleep_until(due).await;
            if to.write_all(&piece).await.is_err() {
                break;
            }
        }
        let _ = to.shutdown().await;
    };
    tokio::join!(reading, writing);
}

/// Each sender gets its own socket, so that responses find their way back.
async fn datagrams(udp: UdpSocket, to: SocketAddr, heard: Arc<Mutex<Vec<u8>>>) {
    let udp = Arc::new(udp);
    let mut onward: BTreeMap<SocketAddr, Arc<UdpSocket>> = BTreeMap::new();
    let mut backward = JoinSet::new();
    let mut piece = vec![0; PIECE];
    loop {
        // A receive error is an ICMP response to an earlier datagram.
        let Ok((n, from)) = udp.recv_from(&mut piece).await else { continue };
        note(&heard, &piece[..n]);
        let socket = match onward.get(&from) {
            Some(socket) => Arc::clone(socket),
            None => {
                let here = udp.local_addr().expect("it is bound").ip();
                let socket = Arc::new(UdpSocket::bind((here, 0)).await.expect("a free port"));
                onward.insert(from, Arc::clone(&socket));
                let udp = Arc::clone(&udp);
                let socket_back = Arc::clone(&socket);
                let heard = Arc::clone(&heard);
                backward.spawn(async move {
                    let mut piece = vec![0; PIECE];
                    loop {
                        let Ok((n, _)) = socket_back.recv_from(&mut piece).await else { continue };
                        note(&heard, &piece[..n]);
                        let _ = udp.send_to(&piece[..n], from).await;
                    }
                });
                socket
            }
        };
        let _ = socket.send_to(&piece[..n], to).await;
    }
}
