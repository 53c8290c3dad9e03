//! A TCP connection. Each of its two directions is a queue of segments that arrive in order.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Waker;

use super::LOST;
use crate::link::Packet;
use crate::queue::Arrival;
use crate::world::{Millis, World, try_with, with};

/// The maximum number of bytes in one direction that are on their way or unread.
pub(super) const WINDOW: usize = 64 << 10;

/// The first pause before a lost segment is sent again. It doubles each time.
const FIRST_RETRY: Millis = 200;
/// The longest such pause.
const LAST_RETRY: Millis = 5_000;
/// The pause before a lost connection request is sent again.
const SYN_RETRY: Millis = 1_000;

/// An end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    Dialler,
    Acceptor,
}

impl Side {
    pub(super) fn other(self) -> Self {
        match self {
            Self::Dialler => Self::Acceptor,
            Self::Acceptor => Self::Dialler,
        }
    }
}

/// The state of a connection request.
#[derive(Debug, Default)]
pub(super) struct Connecting {
    pub(super) response: Option<bool>,
    pub(super) dialler: Option<Waker>,
    /// The dialler no longer waits.
    pub(super) cancelled: bool,
}

#[derive(Debug)]
pub(crate) struct Connection {
    ends: [(usize, SocketAddr); 2],
    pub(super) connecting: Mutex<Connecting>,
    /// The direction from each side.
    directions: [Mutex<Direction>; 2],
}

/// The bytes from one side to the other.
#[derive(Debug, Default)]
pub(super) struct Direction {
    /// Segments on their way, with their time of arrival.
    in_flight: VecDeque<(Millis, Segment)>,
    bytes_in_flight: usize,
    /// A segment was lost, and is sent again at this time. The others wait for it.
    retry_at: Millis,
    /// The last pause before a retry.
    retry_pause: Millis,
    /// When the first of the current losses happened.
    lost_since: Option<Millis>,
    /// Unread bytes.
    pub(super) inbox: VecDeque<u8>,
    /// The end has arrived.
    pub(super) ended: bool,
    /// The writer has sent the end.
    pub(super) closed: bool,
    /// The reader was dropped.
    pub(super) unread: bool,
    /// Whether the reader and the writer know that the connection was reset.
    pub(super) reset: [bool; 2],
    pub(super) reader: Option<Waker>,
    pub(super) writer: Option<Waker>,
}

/// An index into [`Direction::reset`].
pub(super) const READER: usize = 0;
/// An index into [`Direction::reset`].
pub(super) const WRITER: usize = 1;

/// Bytes that a program sent over a connection. The network may still lose them.
#[derive(Debug, Clone)]
pub struct Sent {
    /// The machine and the address that they come from.
    pub from: (usize, SocketAddr),
    /// The machine and the address that they go to.
    pub to: (usize, SocketAddr),
    /// The bytes of one segment.
    pub bytes: Vec<u8>,
}

#[derive(Debug)]
enum Segment {
    Bytes(Vec<u8>),
    End,
}

impl Direction {
    /// The number of bytes that may be sent now.
    pub(super) fn room(&self) -> usize {
        WINDOW.saturating_sub(self.bytes_in_flight + self.inbox.len())
    }
}

fn index(side: Side) -> usize {
    match side {
        Side::Dialler => 0,
        Side::Acceptor => 1,
    }
}

impl Connection {
    /// Sends a connection request. Returns nothing if no machine has the address.
    pub(super) fn request(world: &mut World, from: SocketAddr, to: SocketAddr) -> Option<Arc<Self>> {
        let source = world.find(from.ip())?;
        let target = world.find(to.ip())?;
        let connection = Arc::new(Self {
            ends: [(source, from), (target, to)],
            connecting: Mutex::default(),
            directions: [Mutex::default(), Mutex::default()],
        });
        let at = world.now + world.delay(source, target);
        world.put(at, Arrival::Syn(connection.clone()));
        Some(connection)
    }

    pub(super) fn address(&self, side: Side) -> SocketAddr {
        self.ends[index(side)].1
    }

    fn machine(&self, side: Side) -> usize {
        self.ends[index(side)].0
    }

    /// The direction from this side.
    pub(super) fn from(&self, side: Side) -> MutexGuard<'_, Direction> {
        self.directions[index(side)].lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn connecting(&self) -> MutexGuard<'_, Connecting> {
        self.connecting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends bytes. The caller has checked that there is room.
    pub(super) fn send(self: &Arc<Self>, side: Side, bytes: &[u8]) {
        self.put(side, Segment::Bytes(bytes.to_vec()));
    }

    /// Ends the direction from this side. A machine without power cannot tell the other side, whose keep-alive probes
    /// end the connection after [`LOST`].
    pub(super) fn close(self: &Arc<Self>, side: Side) {
        let powered = try_with(|world| world.machines[self.machine(side)].powered);
        if std::mem::replace(&mut self.from(side).closed, true) {
            return;
        }
        match powered {
            Some(true) => self.put(side, Segment::End),
            Some(false) => with(|world| world.put(world.now + LOST, Arrival::Reset(self.clone(), side.other()))),
            None => {}
        }
    }

    fn put(self: &Arc<Self>, side: Side, segment: Segment) {
        let from = self.machine(side);
        let to = self.machine(side.other());
        let mut direction = self.from(side);
        with(|world| {
            if !world.machines[from].powered {
                return;
            }
            let earliest = direction.in_flight.back().map_or(0, |(due, _)| *due);
            let mut due = earliest.max(world.now + world.delay(from, to));
            if let Segment::Bytes(bytes) = &segment {
                due += world.stream_rate(from, to).map_or(0, |rate| bytes.len() as u64 / rate);
                direction.bytes_in_flight += bytes.len();
                let from = self.ends[index(side)];
                let to = self.ends[index(side.other())];
                if let Some(sent) = &mut world.sent {
                    sent.push(Sent { from, to, bytes: bytes.clone() });
                }
            }
            direction.in_flight.push_back((due, segment));
            world.put(due, Arrival::Segments(self.clone(), side));
        });
    }

    /// Resets the connection for one side, if the packet arrives.
    fn send_reset(self: &Arc<Self>, to: Side) {
        let source = self.machine(to.other());
        let target = self.machine(to);
        with(|world| {
            if world.segment_passes(source, target) {
                let at = world.now + world.delay(source, target);
                world.put(at, Arrival::Reset(self.clone(), to));
            }
        });
    }
}

/// The acceptor's machine receives a connection request.
pub(super) fn handle_request(connection: &Arc<Connection>) {
    if connection.connecting().cancelled {
        return;
    }
    let from = connection.machine(Side::Dialler);
    let to = connection.machine(Side::Acceptor);
    let listener = with(|world| {
        if world.is_filtered(from, to, Packet::Syn) || !world.segment_passes(from, to) {
            world.put(world.now + SYN_RETRY, Arrival::Syn(connection.clone()));
            return None;
        }
        world.note(("syn", connection.ends));
        let listener = world.machines[to].listeners.get(&connection.address(Side::Acceptor).port()).cloned();
        response(world, connection, listener.is_some());
        listener
    });
    if let Some(listener) = listener {
        listener.push(connection.clone());
    }
}

fn response(world: &mut World, connection: &Arc<Connection>, accepted: bool) {
    let from = connection.machine(Side::Acceptor);
    let to = connection.machine(Side::Dialler);
    let pause = if world.segment_passes(from, to) { 0 } else { SYN_RETRY };
    let at = world.now + pause + world.delay(from, to);
    world.put(at, Arrival::SynResponse(connection.clone(), accepted));
}

/// The dialler's machine receives the response to its request.
pub(super) fn handle_response(connection: &Arc<Connection>, accepted: bool) {
    let from = connection.machine(Side::Acceptor);
    let to = connection.machine(Side::Dialler);
    if !with(|world| world.segment_passes(from, to)) {
        return with(|world| world.put(world.now + SYN_RETRY, Arrival::SynResponse(connection.clone(), accepted)));
    }
    let mut connecting = connection.connecting();
    if connecting.cancelled {
        drop(connecting);
        if accepted {
            connection.send_reset(Side::Acceptor);
        }
        return;
    }
    connecting.response = Some(accepted);
    if let Some(waker) = connecting.dialler.take() {
        drop(connecting);
        waker.wake();
    }
}

/// Delivers segments from this side, unless the network drops them.
pub(super) fn handle_segments(connection: &Arc<Connection>, side: Side) {
    let from = connection.machine(side);
    let to = connection.machine(side.other());
    let mut direction = connection.from(side);
    let now = with(|world| world.now);
    if direction.retry_at > now || direction.in_flight.front().is_none_or(|(due, _)| *due > now) {
        return;
    }
    // TCP sends the segments that are due together, so small ones can add up to a large packet.
    let due = direction.in_flight.iter().take_while(|(due, _)| *due <= now);
    let bytes = due.map(|(_, segment)| if let Segment::Bytes(bytes) = segment { bytes.len() } else { 0 }).sum();
    let packet = Packet::Segment { bytes, is_from_dialler: side == Side::Dialler };
    if with(|world| world.is_filtered(from, to, packet) || !world.segment_passes(from, to)) {
        let lost_since = *direction.lost_since.get_or_insert(now);
        if now - lost_since > LOST {
            drop(direction);
            return handle_reset(connection, side);
        }
        direction.retry_pause = (direction.retry_pause * 2).clamp(FIRST_RETRY, LAST_RETRY);
        direction.retry_at = now + direction.retry_pause;
        return with(|world| world.put(direction.retry_at, Arrival::Segments(connection.clone(), side)));
    }
    direction.retry_pause = 0;
    direction.lost_since = None;
    while let Some((due, _)) = direction.in_flight.front()
        && *due <= now
    {
        match direction.in_flight.pop_front() {
            Some((_, Segment::Bytes(bytes))) => {
                // The bytes of an encrypted stream differ between runs, because its keys come from the system.
                with(|world| world.note((connection.ends, bytes.len())));
                direction.bytes_in_flight -= bytes.len();
                if direction.unread {
                    drop(direction);
                    return connection.send_reset(side);
                }
                direction.inbox.extend(bytes);
            }
            Some((_, Segment::End)) => {
                with(|world| world.note((connection.ends, "end")));
                direction.ended = true;
            }
            None => {}
        }
    }
    let reader = direction.reader.take();
    drop(direction);
    wake([reader]);
}

/// This side learns that the connection was reset.
pub(super) fn handle_reset(connection: &Arc<Connection>, side: Side) {
    let mut outgoing = connection.from(side);
    outgoing.reset[WRITER] = true;
    outgoing.in_flight.clear();
    outgoing.bytes_in_flight = 0;
    let writer = outgoing.writer.take();
    drop(outgoing);
    let mut incoming = connection.from(side.other());
    incoming.reset[READER] = true;
    incoming.inbox.clear();
    let reader = incoming.reader.take();
    drop(incoming);
    wake([writer, reader]);
}

/// Resets a connection whose listener was dropped before it accepted.
pub(super) fn abandon(connection: &Arc<Connection>) {
    connection.from(Side::Dialler).unread = true;
    connection.from(Side::Acceptor).closed = true;
    let powered = try_with(|world| world.machines[connection.machine(Side::Acceptor)].powered);
    if powered == Some(true) {
        connection.send_reset(Side::Dialler);
    }
}

fn wake(wakers: impl IntoIterator<Item = Option<Waker>>) {
    wakers.into_iter().flatten().for_each(Waker::wake);
}
