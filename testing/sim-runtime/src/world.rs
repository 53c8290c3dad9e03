//! The state of the simulation that runs in this thread.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::disturbances::Disturbances;
use crate::link::{Link, Packet};
use crate::machine::Machine;
use crate::net::Sent;
use crate::queue::{Arrival, Queue};

/// Virtual milliseconds since the run began.
pub type Millis = u64;

/// The initial time on all clocks: 2026-01-01.
const EPOCH: Duration = Duration::from_secs(1_767_225_600);

#[derive(Debug)]
pub(crate) struct World {
    pub(crate) now: Millis,
    pub(crate) rng: StdRng,
    pub(crate) machines: Vec<Machine>,
    pub(crate) queue: Queue,
    /// The machine that runs at the moment.
    pub(crate) current: Option<usize>,
    /// The bytes that programs sent recently over connections, if the simulation collects them.
    pub(crate) sent: Option<Vec<Sent>>,
    paths: BTreeMap<(usize, usize), Path>,
    trace: DefaultHasher,
}

/// One direction between two machines.
#[derive(Debug, Default)]
struct Path {
    link: Link,
    disturbances: Disturbances,
}

thread_local! {
    static WORLD: RefCell<Option<World>> = const { RefCell::new(None) };
}

/// Virtual time since the run began.
pub fn now() -> Millis {
    with(|world| world.now)
}

/// Whether the programs of the current machine play the next release, so that a test can upgrade them.
pub fn runs_next_release() -> bool {
    try_with(|world| world.current.is_some_and(|machine| world.machines[machine].runs_next_release)) == Some(true)
}

/// The time on the clock of the current machine, since 1970.
pub fn wall_clock() -> Duration {
    with(|world| world.here().clock + Duration::from_millis(world.now))
}

/// Calls a function with the state of the simulation.
///
/// # Panics
/// If no simulation runs in this thread.
#[expect(clippy::expect_used, reason = "a program outside of its simulation is a mistake of the test")]
pub(crate) fn with<T>(run: impl FnOnce(&mut World) -> T) -> T {
    try_with(run).expect("a simulation runs in this thread")
}

/// The same, or `None` if no simulation runs. Sockets may be dropped after the end of their simulation.
pub(crate) fn try_with<T>(run: impl FnOnce(&mut World) -> T) -> Option<T> {
    WORLD.try_with(|world| world.borrow_mut().as_mut().map(run)).ok().flatten()
}

/// Begins a new simulation.
pub(crate) fn begin(seed: u64) {
    WORLD.set(Some(World {
        now: 0,
        rng: StdRng::seed_from_u64(seed),
        machines: Vec::new(),
        queue: Queue::default(),
        current: None,
        sent: None,
        paths: BTreeMap::new(),
        trace: DefaultHasher::new(),
    }));
}

/// Ends the simulation. Takes the state first, because dropping the packets may call [`try_with`].
pub(crate) fn end() {
    drop(WORLD.take());
}

impl World {
    pub(crate) fn add(&mut self, ip: IpAddr) -> usize {
        let rng = StdRng::from_rng(&mut self.rng);
        self.machines.push(Machine::new(ip, EPOCH, rng));
        self.machines.len() - 1
    }

    /// The machine that runs at the moment.
    ///
    /// # Panics
    /// If none does.
    #[expect(clippy::expect_used, reason = "a socket outside of a machine is a mistake of the test")]
    pub(crate) fn here(&mut self) -> &mut Machine {
        let current = self.current.expect("a machine runs");
        &mut self.machines[current]
    }

    pub(crate) fn find(&self, ip: IpAddr) -> Option<usize> {
        self.machines.iter().position(|machine| machine.ip == ip)
    }

    pub(crate) fn link(&mut self, from: usize, to: usize) -> &mut Link {
        &mut self.paths.entry((from, to)).or_default().link
    }

    pub(crate) fn disturbances(&self, from: usize, to: usize) -> Disturbances {
        self.paths.get(&(from, to)).map(|path| path.disturbances).unwrap_or_default()
    }

    /// Draws the delay of a packet.
    pub(crate) fn delay(&mut self, from: usize, to: usize) -> Millis {
        if from == to {
            return 0;
        }
        let Path { link, disturbances } = self.paths.entry((from, to)).or_default();
        link.draw_delay(disturbances, &mut self.rng)
    }

    /// The bytes that a stream carries in a millisecond, if the link limits them.
    pub(crate) fn stream_rate(&self, from: usize, to: usize) -> Option<u64> {
        self.paths.get(&(from, to))?.link.stream_rate
    }

    /// Whether a segment arrives.
    pub(crate) fn segment_passes(&mut self, from: usize, to: usize) -> bool {
        let powered = self.machines[from].powered && self.machines[to].powered;
        if !powered || from == to {
            return powered;
        }
        let Path { link, disturbances } = self.paths.entry((from, to)).or_default();
        link.passes_segment(disturbances, &mut self.rng)
    }

    /// Whether the filter of a link drops a packet.
    pub(crate) fn is_filtered(&mut self, from: usize, to: usize, packet: Packet) -> bool {
        let Some(Path { link, disturbances }) = self.paths.get_mut(&(from, to)) else { return false };
        let is_dropped = link.filter.is_some_and(|filter| filter.drops(packet));
        disturbances.filtered += u64::from(is_dropped);
        is_dropped
    }

    pub(crate) fn put(&mut self, at: Millis, arrival: Arrival) {
        self.queue.put(at, arrival);
    }

    /// Sends a datagram. The network may drop or duplicate it.
    pub(crate) fn send_datagram(&mut self, from: std::net::SocketAddr, to: std::net::SocketAddr, bytes: &[u8]) {
        let (Some(source), Some(target)) = (self.find(from.ip()), self.find(to.ip())) else { return };
        if !self.machines[source].powered || self.is_filtered(source, target, Packet::Datagram { bytes: bytes.len() }) {
            return;
        }
        let mut copies = 1;
        if source != target {
            let Path { link, disturbances } = self.paths.entry((source, target)).or_default();
            if !link.passes_datagram(disturbances, &mut self.rng) {
                return;
            }
            copies += usize::from(link.duplicates(disturbances, &mut self.rng));
        }
        let bytes: std::sync::Arc<[u8]> = bytes.into();
        for _ in 0..copies {
            let at = self.now + self.delay(source, target);
            self.put(at, Arrival::Datagram { from, to, bytes: bytes.clone() });
        }
    }

    /// Adds something to the trace.
    pub(crate) fn note(&mut self, what: impl Hash) {
        (self.now, what).hash(&mut self.trace);
    }

    pub(crate) fn trace(&self) -> u64 {
        self.trace.finish()
    }
}
