//! Closes connections that make no progress. One task for each worker looks at all of its connections once a second.
//!
//! It works around a defect of actix-http 3.20, for which there is no upstream issue yet. Only two of its timers bound
//! a client: `client_request_timeout` for the head of the first request on a connection, and `keep_alive` for idle
//! connections. So a client holds a connection for ever in three ways, which `tests/slow.rs` reproduces:
//!
//! - After a first answer, it sends part of the next request's head and nothing more.
//! - It never reads a long answer.
//! - It goes on sending a chunked body whose request was already refused.
//!
//! When actix has limits for these, the watch only has to make room in a full worker.
//!
//! ```text
//!          something read               a write blocks
//! Resting ---------------> Asking     ----------------> Stuck
//!    ^------------------------+------------------------------+
//!                        something written
//! ```
//!
//! A full worker closes connections that have shown no credentials, and then those that have rested longest.

use std::cell::{Cell, OnceCell, RefCell};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::net::IpAddr;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::sync::watch;

use crate::Limits;
use crate::Peer;
use crate::strangers::{Charge, StrangerBudget};
use crate::tls::{self, Socket};

/// How often the connections are checked, and how exact their limits are.
const TICK: Duration = Duration::from_secs(1);

/// The next event that a connection waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The first byte of a request.
    Resting,
    /// The rest of a request, or its answer.
    Asking,
    /// An answer that may take any time.
    Waiting,
    /// The client, which has to read.
    Stuck,
    /// The next piece of an [endless](crate::endless) body, which has limits of its own.
    Endless,
}

/// How one connection gets on. Reads and writes are noted here without reading a clock.
#[derive(Debug)]
pub(crate) struct Progress {
    address: Option<IpAddr>,
    /// Known after the handshake of TLS.
    pub(crate) peer: OnceCell<Rc<Peer>>,
    /// The bytes that may still be read before other connections get a turn.
    pub(crate) allowance: Cell<u64>,
    /// The memory of the connection while it is not trusted.
    charge: Charge,
    monitor: Weak<IdleMonitor>,
    phase: Cell<Phase>,
    /// Ticks since the phase began or something was written.
    ticks: Cell<u32>,
    /// Bytes read since anything was last written.
    unanswered: Cell<u64>,
    max_unanswered: u64,
    given_up: Cell<bool>,
    /// Whether TLS holds bytes that the socket has not taken.
    is_unflushed: Cell<bool>,
    /// The open calls, if the connection uses HTTP/2. Such a connection may be silent for any time.
    calls: Cell<Option<usize>>,
    /// True once the client has closed its side.
    pub(crate) has_left: watch::Sender<bool>,
    waker: RefCell<Option<Waker>>,
    /// The socket of an endless body, after actix has dropped it.
    stream: RefCell<Option<Socket>>,
}

impl Progress {
    /// Notes that the server has read bytes from the connection.
    pub(crate) fn read(&self, bytes: usize) {
        self.unanswered.set(self.unanswered.get() + bytes as u64);
        self.allowance.set(self.allowance.get().saturating_sub(bytes as u64));
        if self.phase.get() == Phase::Resting && bytes > 0 {
            self.enter(Phase::Asking);
        }
    }

    /// Counts memory against the budget for strangers, unless the connection is trusted.
    pub(crate) fn charge(&self, bytes: u64) {
        if self.is_trusted() { self.charge.release() } else { self.charge.add(bytes) }
    }

    /// Returns how many bytes to read in this turn: one of the two given limits, or none while the worker is closing the
    /// connections of strangers to free memory.
    pub(crate) fn read_limit(&self, if_trusted: u64, otherwise: u64) -> u64 {
        if self.is_trusted() {
            self.charge.release();
            return if_trusted;
        }
        if self.monitor.upgrade().is_some_and(|monitor| monitor.shed_strangers()) { 0 } else { otherwise }
    }

    /// Notes that the server has written to the connection.
    pub(crate) fn wrote(&self) {
        if self.calls.get().is_none_or(|calls| calls == 0) {
            self.charge.end_exchange();
        }
        self.unanswered.set(0);
        self.enter(Phase::Resting);
    }

    /// A write found no room.
    pub(crate) fn blocked(&self) {
        if !self.is_trusted() {
            self.charge.block();
        }
        if self.phase.get() != Phase::Stuck {
            self.enter(Phase::Stuck);
        }
    }

    /// A flush `is_done`, or found no room.
    pub(crate) fn flushed(&self, is_done: bool) {
        match (self.is_unflushed.replace(!is_done), is_done) {
            (_, false) => self.blocked(),
            (true, true) => self.wrote(),
            (false, true) => {}
        }
    }

    /// Sets the number of open HTTP/2 calls.
    pub(crate) fn set_calls(&self, calls: usize) {
        self.calls.set(Some(calls));
    }

    fn is_idle(&self) -> bool {
        self.calls.get().map_or(self.phase.get() == Phase::Resting, |calls| calls == 0)
    }

    fn is_trusted(&self) -> bool {
        self.peer.get().is_some_and(|peer| peer.is_trusted())
    }

    /// Waits until the connection must be closed.
    pub(crate) fn given_up(&self) -> impl Future<Output = ()> {
        poll_fn(|cx| {
            self.waits(cx);
            if self.is_given_up() { Poll::Ready(()) } else { Poll::Pending }
        })
    }

    /// Whether the connection must be closed.
    pub(crate) fn is_given_up(&self) -> bool {
        self.given_up.get() || self.unanswered.get() > self.max_unanswered
    }

    /// Whether the client does not read.
    pub(crate) fn is_stuck(&self) -> bool {
        self.phase.get() == Phase::Stuck
    }

    /// The request is complete, and its answer may take any time.
    pub(crate) fn begin_waiting(&self) {
        if !self.is_stuck() {
            self.enter(Phase::Waiting);
        }
    }

    /// The head of an endless body was sent.
    pub(crate) fn begin_endless(&self) {
        self.enter(Phase::Endless);
    }

    /// actix has dropped the socket. It is closed, unless an endless body needs it.
    pub(crate) fn release(&self, stream: Socket) {
        if self.phase.get() == Phase::Endless {
            self.stream.replace(Some(stream));
        } else if self.is_given_up() && self.is_stuck() {
            // Otherwise the kernel would keep the unread answer for many minutes.
            let _ = tls::tcp(&stream).set_zero_linger();
        }
    }

    /// The socket of an endless body.
    pub(crate) fn take_stream(&self) -> Option<Socket> {
        self.stream.take()
    }

    /// Remembers the task to wake when the connection is given up.
    pub(crate) fn waits(&self, cx: &Context<'_>) {
        let mut waker = self.waker.borrow_mut();
        if !waker.as_ref().is_some_and(|known| known.will_wake(cx.waker())) {
            *waker = Some(cx.waker().clone());
        }
    }

    fn enter(&self, phase: Phase) {
        self.phase.set(phase);
        self.ticks.set(0);
    }

    fn give_up(&self) {
        self.given_up.set(true);
        if let Some(waker) = self.waker.borrow_mut().take() {
            waker.wake();
        }
    }
}

/// All connections of one worker.
#[derive(Debug)]
pub(crate) struct IdleMonitor {
    connections: RefCell<BTreeMap<u64, Rc<Progress>>>,
    next: Cell<u64>,
    /// Ticks that a phase may last.
    resting: u32,
    asking: u32,
    stuck: u32,
    max_unanswered: u64,
    /// From this number of connections on, the worker closes some to make room.
    room: usize,
    /// With so many connections, the worker accepts no more.
    capacity: usize,
    strangers: Rc<StrangerBudget>,
}

impl IdleMonitor {
    pub(crate) fn new(limits: &Limits) -> Self {
        let ticks = |limit: Duration| u32::try_from(limit.as_secs().max(1)).unwrap_or(u32::MAX);
        Self {
            connections: RefCell::default(),
            next: Cell::new(0),
            // A little later than the timers of actix, which answer or close properly.
            resting: ticks(limits.keep_alive.max(limits.head) + limits.linger + TICK),
            asking: ticks(limits.answer),
            stuck: ticks(limits.stall),
            max_unanswered: limits.unanswered,
            // At the maximum, actix stops accepting. An eighth is left for clients that connect before others are
            // closed.
            room: limits.connections_per_worker - limits.connections_per_worker / 8,
            capacity: limits.connections_per_worker,
            strangers: Rc::new(StrangerBudget::new(limits.workers.unwrap_or(1))),
        }
    }

    /// Watches a connection until the returned value is dropped.
    pub(crate) fn enter(self: &Rc<Self>, address: Option<IpAddr>) -> Watched {
        if self.connections.borrow().len() >= self.room {
            self.make_room();
        }
        let number = self.next.get();
        self.next.set(number + 1);
        let progress = Rc::new(Progress {
            address,
            peer: OnceCell::new(),
            allowance: Cell::new(u64::MAX),
            charge: Charge::new(Rc::clone(&self.strangers)),
            monitor: Rc::downgrade(self),
            phase: Cell::new(Phase::Resting),
            ticks: Cell::new(0),
            unanswered: Cell::new(0),
            max_unanswered: self.max_unanswered,
            given_up: Cell::new(false),
            is_unflushed: Cell::new(false),
            calls: Cell::new(None),
            has_left: watch::Sender::new(false),
            waker: RefCell::new(None),
            stream: RefCell::new(None),
        });
        self.connections.borrow_mut().insert(number, Rc::clone(&progress));
        Watched { watch: Rc::clone(self), number, progress }
    }

    /// Checks the connections for as long as it is polled.
    pub(crate) async fn run(self: Rc<Self>) {
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            self.look();
        }
    }

    fn look(&self) {
        for progress in self.connections.borrow().values() {
            let ticks = progress.ticks.get().saturating_add(1);
            progress.ticks.set(ticks);
            let limit = match progress.phase.get() {
                Phase::Resting | Phase::Asking if progress.calls.get().is_some() => u32::MAX,
                Phase::Resting => self.resting,
                Phase::Asking => self.asking,
                Phase::Stuck => self.stuck.max(progress.peer.get().map_or(0, |peer| peer.max_pause().as_secs() as u32)),
                Phase::Waiting | Phase::Endless => u32::MAX,
            };
            // The first tick may come at once.
            if ticks > limit {
                progress.give_up();
            }
        }
    }

    /// Closes connections of strangers if their memory exceeds its budget. Returns whether it does.
    ///
    /// The oldest go first, because a new connection may be about to show its credentials. Those that cost less than
    /// the average, such as health checks, are spared.
    fn shed_strangers(&self) -> bool {
        if self.strangers.excess() == 0 {
            return false;
        }
        let connections = self.connections.borrow();
        connections.values().filter(|progress| progress.is_trusted()).for_each(|progress| progress.charge.release());
        let mut strangers: Vec<_> = connections.values().filter(|progress| progress.charge.bytes() > 0).collect();
        let average =
            strangers.iter().map(|progress| progress.charge.bytes()).sum::<u64>() / strangers.len().max(1) as u64;
        strangers.sort_by_key(|progress| (!progress.given_up.get(), progress.charge.bytes() < average));
        let mut excess = self.strangers.excess();
        let is_exceeded = excess > 0;
        for progress in strangers {
            if excess == 0 {
                break;
            }
            excess = excess.saturating_sub(progress.charge.bytes());
            progress.give_up();
        }
        is_exceeded
    }

    /// Closes connections, a sixteenth of all at once so that this is seldom needed.
    ///
    /// Every connection is untrusted at first. So an eighth of the room is for the newest untrusted ones, shared evenly
    /// among their addresses. The others go first, whatever they are doing.
    fn make_room(&self) {
        let connections = self.connections.borrow();
        let open = || connections.values().filter(|progress| !progress.given_up.get());
        let count = open().count();
        if count < self.room {
            return;
        }
        let mut counts = BTreeMap::<_, usize>::new();
        let mut untrusted = Vec::new();
        for progress in open().rev().filter(|progress| !progress.is_trusted()) {
            let newer = counts.entry(progress.address).or_default();
            untrusted.push((*newer, progress));
            *newer += 1;
        }
        untrusted.sort_by_key(|(newer, _)| *newer);
        let surplus = untrusted.iter().skip(self.room / 8).rev().map(|(_, progress)| *progress);
        let mut resting: Vec<_> = open().filter(|progress| progress.is_trusted() && progress.is_idle()).collect();
        resting.sort_by_key(|progress| Reverse(progress.ticks.get()));
        let last_resort = untrusted.last().filter(|_| count + 1 >= self.capacity).map(|(_, progress)| *progress);
        for progress in surplus.chain(resting).chain(last_resort).take(self.room / 16 + 1) {
            progress.give_up();
        }
    }
}

/// A connection in the list of its watch.
#[derive(Debug)]
pub(crate) struct Watched {
    watch: Rc<IdleMonitor>,
    number: u64,
    pub(crate) progress: Rc<Progress>,
}

impl Drop for Watched {
    fn drop(&mut self) {
        self.watch.connections.borrow_mut().remove(&self.number);
        // actix keeps finished requests in a pool, and these refer to the connection.
        self.progress.charge.release();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn watch(connections: usize) -> Rc<IdleMonitor> {
        Rc::new(IdleMonitor::new(&Limits {
            workers: None,
            connections_per_worker: connections,
            own_files: 10,
            head: Duration::from_secs(1),
            keep_alive: Duration::from_secs(3),
            answer: Duration::from_secs(2),
            unanswered: 100,
            stall: Duration::from_secs(1),
            linger: Duration::from_secs(1),
            shutdown_seconds: 1,
        }))
    }

    fn trusted(watch: &Rc<IdleMonitor>) -> Watched {
        let watched = watch.enter(None);
        watched.progress.peer.get_or_init(Rc::default).trust();
        watched
    }

    fn looks_until_given_up(watch: &IdleMonitor, watched: &Watched) -> u32 {
        (1..100)
            .find(|_| {
                watch.look();
                watched.progress.is_given_up()
            })
            .unwrap()
    }

    #[test]
    fn each_phase_has_its_limit_and_a_write_restarts_it() {
        let watch = watch(100);
        assert_eq!(looks_until_given_up(&watch, &trusted(&watch)), 6, "resting");
        let asking = trusted(&watch);
        asking.progress.read(1);
        watch.look();
        asking.progress.read(1);
        assert_eq!(looks_until_given_up(&watch, &asking), 2, "a drip more is no answer");
        let stuck = trusted(&watch);
        stuck.progress.blocked();
        watch.look();
        stuck.progress.wrote();
        stuck.progress.blocked();
        assert_eq!(looks_until_given_up(&watch, &stuck), 2);
        drop((asking, stuck));
        assert!(watch.connections.borrow().is_empty());
    }

    #[test]
    fn only_so_many_bytes_may_come_before_an_answer() {
        let watch = watch(100);
        let watched = trusted(&watch);
        watched.progress.read(100);
        watched.progress.wrote();
        watched.progress.read(100);
        assert!(!watched.progress.is_given_up());
        watched.progress.read(1);
        assert!(watched.progress.is_given_up());
    }

    #[test]
    fn a_full_worker_closes_what_rested_longest() {
        let watch = watch(8);
        let working = trusted(&watch);
        working.progress.read(1);
        let old: Vec<Watched> = (0..3).map(|_| trusted(&watch)).collect();
        watch.look();
        let fresh: Vec<Watched> = (0..3).map(|_| trusted(&watch)).collect();
        let _ = trusted(&watch);
        assert_eq!(old.iter().filter(|watched| watched.progress.is_given_up()).count(), 1);
        assert!(fresh.iter().chain([&working]).all(|watched| !watched.progress.is_given_up()));
    }

    #[test]
    fn a_crowd_without_credentials_displaces_only_itself() {
        let watch = watch(64);
        let user = trusted(&watch);
        let newcomer = watch.enter(Some([10, 0, 0, 1].into()));
        let mut crowd = Vec::new();
        for _ in 0..200 {
            crowd.push_mut(watch.enter(Some([10, 0, 0, 2].into()))).progress.read(1);
        }
        crowd.retain(|watched| !watched.progress.is_given_up());
        assert!((48..56).contains(&crowd.len()), "{}", crowd.len());
        assert!(!user.progress.is_given_up() && !newcomer.progress.is_given_up());
    }
}
