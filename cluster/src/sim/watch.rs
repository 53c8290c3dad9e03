//! Observation of a run: an observer receives all events, and counts, records or checks them.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;

use crate::swim::{Event, HlcTimestamp, Input, Swim};

/// An event of a run. Hosts are numbered from 0 in the order in which they were added.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Observation<'a> {
    /// A member started.
    Started {
        /// The host.
        host: usize,
        /// The member.
        id: Uuid,
        /// The random number of this start.
        boot: u64,
    },
    /// A process ended, by a crash or after the member left.
    Ended {
        /// The host.
        host: usize,
    },
    /// A process was suspended, or its packets are delayed, or this has ended.
    Held {
        /// The host.
        host: usize,
        /// Whether the process is held now.
        held: bool,
    },
    /// A timestamp is on a disk.
    Persisted {
        /// The host.
        host: usize,
        /// The member or sender.
        id: Uuid,
        /// The timestamp.
        timestamp: HlcTimestamp,
    },
    /// An application passed a request to its member.
    Asked {
        /// The host.
        host: usize,
        /// The request.
        input: &'a Input,
    },
    /// A datagram was sent.
    Sent {
        /// The sender.
        host: usize,
        /// The receiver's address.
        to: SocketAddr,
        /// The datagram.
        bytes: &'a Bytes,
    },
    /// A datagram was lost.
    Lost {
        /// The member or sender.
        host: usize,
    },
    /// A datagram arrived at a member.
    Arrived {
        /// The receiver.
        host: usize,
    },
    /// A frame was sent on a stream.
    Framed {
        /// The sender.
        host: usize,
        /// Its body.
        bytes: &'a Bytes,
    },
    /// A member reported an event to its application.
    Heard {
        /// The host.
        host: usize,
        /// The event.
        event: &'a Event,
    },
}

/// An observer.
pub trait Watch {
    /// An event happened at this time since the start of the run.
    fn note(&mut self, at: Duration, observation: &Observation<'_>) {
        let _ = (at, observation);
    }

    /// A member handled an input and has outputs, which are performed next. `disk` is the timestamp on its disk.
    fn stepped(&mut self, at: Duration, host: usize, swim: &Swim, disk: HlcTimestamp) {
        let _ = (at, host, swim, disk);
    }
}

/// Ignores all events.
impl Watch for () {}

/// Both observers receive all events.
impl<A: Watch, B: Watch> Watch for (A, B) {
    fn note(&mut self, at: Duration, observation: &Observation<'_>) {
        self.0.note(at, observation);
        self.1.note(at, observation);
    }

    fn stepped(&mut self, at: Duration, host: usize, swim: &Swim, disk: HlcTimestamp) {
        self.0.stepped(at, host, swim, disk);
        self.1.stepped(at, host, swim, disk);
    }
}

/// Records the events of members, and a fingerprint of the whole run.
#[derive(Debug, Default)]
pub struct Record {
    /// The time, the host and the event.
    pub events: Vec<(Duration, usize, Event)>,
    /// Datagrams sent.
    pub sent: u64,
    /// Datagrams lost.
    pub lost: u64,
    trace: DefaultHasher,
}

impl Record {
    /// Two runs with equal fingerprints had the same events.
    #[must_use]
    pub fn fingerprint(&self) -> u64 {
        self.trace.finish()
    }
}

impl Watch for Record {
    fn note(&mut self, at: Duration, observation: &Observation<'_>) {
        match observation {
            Observation::Sent { host, to, bytes } => {
                self.sent += 1;
                (at, host, to, bytes).hash(&mut self.trace);
            }
            Observation::Framed { host, bytes } => (at, host, bytes).hash(&mut self.trace),
            Observation::Lost { .. } => self.lost += 1,
            Observation::Heard { host, event } => {
                (at, host, format!("{event:?}")).hash(&mut self.trace);
                self.events.push((at, *host, (*event).clone()));
            }
            Observation::Started { .. }
            | Observation::Ended { .. }
            | Observation::Held { .. }
            | Observation::Persisted { .. }
            | Observation::Asked { .. }
            | Observation::Arrived { .. } => (at, format!("{observation:?}")).hash(&mut self.trace),
        }
    }
}
