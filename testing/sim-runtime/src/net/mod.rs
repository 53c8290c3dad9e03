//! Sockets with the interface of tokio's.
//!
//! Lost segments of a stream are sent again, after longer and longer pauses. A stream ends if nothing arrives for
//! [`LOST`]. A machine refuses connections to a dead process. For a paused process it accepts connections and data
//! until the buffers are full.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

pub(crate) mod connection;
pub(crate) mod listener;
mod stream;
pub(crate) mod udp;

pub use connection::Sent;
pub use listener::TcpListener;
pub use stream::{OwnedReadHalf, OwnedWriteHalf, TcpStream};
pub use udp::UdpSocket;

use crate::machine::Machine;
use crate::queue::Arrival;
use crate::world::{Millis, with};

/// A stream ends after this time without an acknowledgement, like TCP with a user timeout.
pub const LOST: Millis = 30_000;

/// Binds a socket on the current machine. `kind` selects the table of sockets. Returns the address, the machine and the
/// socket's queue.
fn bind<B: Default>(
    address: SocketAddr,
    kind: impl FnOnce(&mut Machine) -> &mut BTreeMap<u16, Arc<B>>,
) -> io::Result<(SocketAddr, usize, Arc<B>)> {
    with(|world| {
        let number = world.current.unwrap_or_default();
        let here = world.here();
        if !address.ip().is_unspecified() && !address.ip().is_loopback() && address.ip() != here.ip {
            return Err(io::ErrorKind::AddrNotAvailable.into());
        }
        let port = if address.port() == 0 { here.free_port() } else { address.port() };
        let address = SocketAddr::new(here.ip, port);
        match kind(here).entry(port) {
            Entry::Occupied(_) => Err(io::ErrorKind::AddrInUse.into()),
            Entry::Vacant(entry) => Ok((address, number, entry.insert(Arc::default()).clone())),
        }
    })
}

/// Delivers all packets that are due.
pub(crate) fn deliver() {
    loop {
        let Some(arrival) = with(|world| world.queue.pop(world.now)) else { return };
        match arrival {
            Arrival::Datagram { from, to, bytes } => deliver_datagram(from, to, &bytes),
            Arrival::Syn(connection) => connection::handle_request(&connection),
            Arrival::SynResponse(connection, accepted) => connection::handle_response(&connection, accepted),
            Arrival::Segments(connection, side) => connection::handle_segments(&connection, side),
            Arrival::Reset(connection, side) => connection::handle_reset(&connection, side),
        }
    }
}

fn deliver_datagram(from: SocketAddr, to: SocketAddr, bytes: &Arc<[u8]>) {
    let bound = with(|world| {
        let target = world.find(to.ip())?;
        world.note((from, to, bytes));
        let machine = &world.machines[target];
        machine.powered.then(|| machine.datagrams.get(&to.port()).cloned())?
    });
    if let Some(bound) = bound {
        bound.push(from, bytes.clone());
    }
}
