//! The packets on their way, sorted by their time of arrival.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use crate::net::connection::{Connection, Side};
use crate::world::Millis;

/// An event of the network.
#[derive(Debug, Clone)]
pub(crate) enum Arrival {
    Datagram {
        from: SocketAddr,
        to: SocketAddr,
        bytes: Arc<[u8]>,
    },
    /// The acceptor's machine receives a connection request.
    Syn(Arc<Connection>),
    /// The dialler's machine receives the response: whether the connection was accepted.
    SynResponse(Arc<Connection>, bool),
    /// The first segments from this side are due.
    Segments(Arc<Connection>, Side),
    /// This side learns that the connection was reset.
    Reset(Arc<Connection>, Side),
}

#[derive(Debug, Default)]
pub(crate) struct Queue {
    due: BTreeMap<(Millis, u64), Arrival>,
    next: u64,
}

impl Queue {
    /// Adds an event. Events of the same time happen in the order in which they were added.
    pub(crate) fn put(&mut self, at: Millis, arrival: Arrival) {
        self.next += 1;
        self.due.insert((at, self.next), arrival);
    }

    pub(crate) fn pop(&mut self, now: Millis) -> Option<Arrival> {
        let first = self.due.first_entry()?;
        (first.key().0 <= now).then(|| first.remove())
    }
}
