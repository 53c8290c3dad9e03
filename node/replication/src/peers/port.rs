//! The peer port: UDP for gossip, and TCP for streams.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use muster_cluster::world::net::{TcpListener, UdpSocket};

/// The peer address of a node that opens no peer port. Gossip needs a valid address, so this is the discard port.
pub const CLOSED: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 9);
/// How many ephemeral ports to try. A port that is free for TCP may be in use for UDP.
const PORT_TRIES: usize = 16;

/// Binds UDP and TCP to the same port. If the port is 0, picks a port that is free for both protocols.
pub async fn bind(address: SocketAddr) -> io::Result<(UdpSocket, TcpListener)> {
    let mut last = io::Error::from(io::ErrorKind::AddrInUse);
    for _ in 0..PORT_TRIES {
        let tcp = TcpListener::bind(address).await?;
        match UdpSocket::bind(tcp.local_addr()?).await {
            Ok(udp) => return Ok((udp, tcp)),
            Err(error) if address.port() == 0 => last = error,
            Err(error) => return Err(error),
        }
    }
    Err(last)
}
