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
        /// The boot number of the new process.
        boot: u64,
    },
    /// A process ended, by a crash or after the member left.
    Ended {
        /// The host.
        host: usize,
    },
    /// A process became stalled, by being suspended or having its packets delayed, or it resumed.
    StallChanged {
        /// The host.
        host: usize,
        /// True if the process is now stalled, and false if it has resumed.
        held: bool,
    },
    /// A member's timestamp was persisted to its disk.
    Persisted {
        /// The host.
        host: usize,
        /// The member's id.
        id: Uuid,
        /// The timestamp.
        timestamp: HlcTimestamp,
    },
    /// An application passed a request to its member.
    RequestSubmitted {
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
        /// The sending host.
        host: usize,
    },
    /// A datagram arrived at a member.
    Arrived {
        /// The receiver.
        host: usize,
    },
    /// A frame was sent on a stream.
    FrameSent {
        /// The sender.
        host: usize,
        /// Its body.
        bytes: &'a Bytes,
    },
    /// A member reported an event to its application.
    EventEmitted {
        /// The host.
        host: usize,
        /// The event.
        event: &'a Event,
    },
}

/// An observer of a simulation, which can count, record or check its events.
pub trait SimObserver {
    /// Called for each event. `at` is the time since the start of the run.
    fn observe(&mut self, at: Duration, observation: &Observation<'_>) {
        let _ = (at, observation);
    }

    /// Called after a member has handled an input that produced outputs, before those outputs are executed. `disk` is
    /// the timestamp on the member's disk.
    fn after_step(&mut self, at: Duration, host: usize, swim: &Swim, disk: HlcTimestamp) {
        let _ = (at, host, swim, disk);
    }
}

/// Ignores all events.
impl SimObserver for () {}

/// Both observers receive all events.
impl<A: SimObserver, B: SimObserver> SimObserver for (A, B) {
    fn observe(&mut self, at: Duration, observation: &Observation<'_>) {
        self.0.observe(at, observation);
        self.1.observe(at, observation);
    }

    fn after_step(&mut self, at: Duration, host: usize, swim: &Swim, disk: HlcTimestamp) {
        self.0.after_step(at, host, swim, disk);
        self.1.after_step(at, host, swim, disk);
    }
}

/// Records the events of members, and a fingerprint of the whole run.
#[derive(Debug, Default)]
pub struct Recorder {
    /// The time, the host and the event.
    pub events: Vec<(Duration, usize, Event)>,
    /// Datagrams sent.
    pub sent: u64,
    /// Datagrams lost.
    pub lost: u64,
    trace: DefaultHasher,
}

impl Recorder {
    /// Returns a hash of all events so far, used to check that a seed reproduces the run.
    #[must_use]
    pub fn fingerprint(&self) -> u64 {
        self.trace.finish()
    }
}

impl SimObserver for Recorder {
    fn observe(&mut self, at: Duration, observation: &Observation<'_>) {
        match observation {
            Observation::Sent { host, to, bytes } => {
                self.sent += 1;
                (at, host, to, bytes).hash(&mut self.trace);
            }
            Observation::FrameSent { host, bytes } => (at, host, bytes).hash(&mut self.trace),
            Observation::Lost { .. } => self.lost += 1,
            Observation::EventEmitted { host, event } => {
                (at, host, format!("{event:?}")).hash(&mut self.trace);
                self.events.push((at, *host, (*event).clone()));
            }
            Observation::Started { .. }
            | Observation::Ended { .. }
            | Observation::StallChanged { .. }
            | Observation::Persisted { .. }
            | Observation::RequestSubmitted { .. }
            | Observation::Arrived { .. } => (at, format!("{observation:?}")).hash(&mut self.trace),
        }
    }
}
