//! Opens thousands of connections that behave as no client library would.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use rustix::process::{Resource, getrlimit, setrlimit};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};

/// Raises the limit of open files of this process.
///
/// # Errors
/// When the system does not allow it.
pub fn open_files(wanted: u64) -> Result<(), String> {
    let mut limit = getrlimit(Resource::Nofile);
    if limit.current.is_none_or(|current| current >= wanted) {
        return Ok(());
    }
    limit.current = Some(wanted);
    // Root may raise the hard limit too.
    limit.maximum = limit.maximum.map(|maximum| maximum.max(wanted));
    setrlimit(Resource::Nofile, limit)
        .map_err(|error| format!("cannot raise the limit of open files to {wanted}: {error}"))
}

/// Opens connections that send `saying` and then stay silent.
///
/// # Panics
/// When a connection is refused.
pub async fn connect(to: SocketAddr, many: usize, saying: &[u8]) -> Vec<TcpStream> {
    let mut sockets = Vec::with_capacity(many);
    for _ in 0..many {
        let mut socket = TcpStream::connect(to).await.expect("connect");
        // The server may have refused and closed the connection already, which is what the test provokes.
        let _ = socket.write_all(saying).await;
        sockets.push(socket);
    }
    sockets
}

/// Opens a connection from this loopback address.
///
/// # Errors
/// When the connection is refused.
pub async fn connect_from(from: Ipv4Addr, to: SocketAddr) -> std::io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((from, 0).into())?;
    socket.connect(to).await
}

/// Number of connections that the other side has closed. Reads and discards everything received.
pub async fn ended(sockets: &mut [TcpStream]) -> usize {
    let mut ended = 0;
    let mut heard = vec![0; 64 * 1024];
    for socket in sockets {
        ended += usize::from(loop {
            match socket.try_read(&mut heard) {
                Ok(1..) => {}
                Ok(0) => break true,
                Err(error) => break error.kind() != std::io::ErrorKind::WouldBlock,
            }
        });
    }
    ended
}

/// Everything that a connection receives until the other side closes it or stays silent for this long.
pub async fn read_until_silent(socket: &mut TcpStream, silence: Duration) -> String {
    let mut heard = Vec::new();
    let mut piece = [0; 4096];
    while let Ok(Ok(length @ 1..)) = tokio::time::timeout(silence, socket.read(&mut piece)).await {
        heard.extend_from_slice(&piece[..length]);
    }
    String::from_utf8_lossy(&heard).into_owned()
}
