//! Closes connections that make no progress. One task per worker checks all of its connections once a second.
//!
//! This works around a bug in actix-http 3.20, for which there is no upstream issue yet. actix has only two timeouts:
//! `client_request_timeout` for the head of a connection's first request, and `keep_alive` for idle connections. A
//! client can therefore hold a connection forever in three ways, which `tests/slow.rs` reproduces:
//!
//! - After a first response, it sends part of the next request's head and nothing more.
//! - It never reads a large response.
//! - It keeps sending a chunked body whose request was already rejected.
//!
//! Once actix has timeouts for these cases, this module only needs to evict connections from a full worker.
//!
//! ```text
//!        bytes read             a write blocks
//! Idle -------------> Active -------------------> Blocked
//!  ^--------------------+----------------------------+
//!                    bytes written
//! ```
//!
//! A full worker evicts untrusted connections first, and then the connections that have been idle longest.

use std::cell::{Cell, OnceCell, RefCell};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::net::IpAddr;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::sync::watch;

use super::tls::{self, Socket};
use super::untrusted::{Charge, UntrustedBudget};
use crate::Limits;
use crate::Peer;

/// How often connections are checked, which is also the resolution of their timeouts.
const TICK: Duration = Duration::from_secs(1);

/// What a connection is waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Waiting for the first byte of a request.
    Idle,
    /// Waiting for the rest of a request, or for the handler's response.
    Active,
    /// Waiting for a response that may take arbitrarily long, such as a lock. There is no timeout.
    Waiting,
    /// Waiting for the client to read, because the send buffer is full.
    Blocked,
    /// Sending an [endless](crate::endless) body, which has its own timeouts.
    Endless,
}

/// The activity state of one connection, from which the idle monitor decides when to close it. Time is counted in
/// monitor ticks, so that reads and writes need no clock call.
#[derive(Debug)]
pub(crate) struct Progress {
    address: Option<IpAddr>,
    /// The connection's client. It is set after the TLS handshake.
    pub(crate) peer: OnceCell<Rc<Peer>>,
    /// How many bytes may still be read before the task yields to other connections.
    pub(crate) allowance: Cell<u64>,
    /// The estimated memory of the connection while it is untrusted.
    charge: Charge,
    monitor: Weak<IdleMonitor>,
    phase: Cell<Phase>,
    /// Ticks since the phase began or something was written.
    ticks: Cell<u32>,
    /// Bytes read since anything was last written.
    pending_bytes: Cell<u64>,
    max_pending_bytes: u64,
    evicted: Cell<bool>,
    /// Whether TLS has buffered bytes that the socket has not accepted yet.
    is_unflushed: Cell<bool>,
    /// The number of open calls if the connection uses HTTP/2. Such a connection has no idle timeout.
    calls: Cell<Option<usize>>,
    /// True once the client has closed its side.
    pub(crate) disconnected: watch::Sender<bool>,
    waker: RefCell<Option<Waker>>,
    /// The socket, kept here after actix has dropped its stream so that an endless body can still be written to it.
    stream: RefCell<Option<Socket>>,
}

impl Progress {
    /// Notes that the server has read bytes from the connection.
    pub(crate) fn record_read(&self, bytes: usize) {
        self.pending_bytes.set(self.pending_bytes.get() + bytes as u64);
        self.allowance.set(self.allowance.get().saturating_sub(bytes as u64));
        if self.phase.get() == Phase::Idle && bytes > 0 {
            self.enter(Phase::Active);
        }
    }

    /// Charges memory to the budget for untrusted connections, unless this connection is trusted.
    pub(crate) fn charge(&self, bytes: u64) {
        if self.is_trusted() { self.charge.release() } else { self.charge.add(bytes) }
    }

    /// Returns how many bytes to read in this poll: `if_trusted` for a trusted connection, and `otherwise` for an
    /// untrusted one. If untrusted connections exceed their memory budget, this evicts some of them and returns 0
    /// instead.
    pub(crate) fn read_limit(&self, if_trusted: u64, otherwise: u64) -> u64 {
        if self.is_trusted() {
            self.charge.release();
            return if_trusted;
        }
        if self.monitor.upgrade().is_some_and(|monitor| monitor.shed_untrusted()) { 0 } else { otherwise }
    }

    /// Notes that the server has written to the connection.
    pub(crate) fn record_write(&self) {
        if self.calls.get().is_none_or(|calls| calls == 0) {
            self.charge.end_exchange();
        }
        self.pending_bytes.set(0);
        self.enter(Phase::Idle);
    }

    /// Records that a write would block.
    pub(crate) fn record_blocked_write(&self) {
        if !self.is_trusted() {
            self.charge.charge_blocked_write();
        }
        if self.phase.get() != Phase::Blocked {
            self.enter(Phase::Blocked);
        }
    }

    /// Records that a flush has completed (`is_done`) or would block.
    pub(crate) fn record_flush(&self, is_done: bool) {
        match (self.is_unflushed.replace(!is_done), is_done) {
            (_, false) => self.record_blocked_write(),
            (true, true) => self.record_write(),
            (false, true) => {}
        }
    }

    /// Sets the number of open HTTP/2 calls.
    pub(crate) fn set_calls(&self, calls: usize) {
        self.calls.set(Some(calls));
    }

    fn is_idle(&self) -> bool {
        self.calls.get().map_or(self.phase.get() == Phase::Idle, |calls| calls == 0)
    }

    fn is_trusted(&self) -> bool {
        self.peer.get().is_some_and(|peer| peer.is_trusted())
    }

    /// Waits until the connection must be closed.
    pub(crate) fn wait_until_evicted(&self) -> impl Future<Output = ()> {
        poll_fn(|cx| {
            self.register_waker(cx);
            if self.is_evicted() { Poll::Ready(()) } else { Poll::Pending }
        })
    }

    /// Whether the connection must be closed.
    pub(crate) fn is_evicted(&self) -> bool {
        self.evicted.get() || self.pending_bytes.get() > self.max_pending_bytes
    }

    /// Whether writes are blocked because the client is not reading.
    pub(crate) fn is_blocked(&self) -> bool {
        self.phase.get() == Phase::Blocked
    }

    /// Records that the request is complete and that its response may take arbitrarily long.
    pub(crate) fn begin_waiting(&self) {
        if !self.is_blocked() {
            self.enter(Phase::Waiting);
        }
    }

    /// Records that the head of an endless response was sent.
    pub(crate) fn begin_endless(&self) {
        self.enter(Phase::Endless);
    }

    /// Takes over the socket when actix drops it, and closes it unless an endless body needs it.
    pub(crate) fn take_over_or_close_socket(&self, stream: Socket) {
        if self.phase.get() == Phase::Endless {
            self.stream.replace(Some(stream));
        } else if self.is_evicted() && self.is_blocked() {
            // Close with a TCP reset. After a normal close, the kernel would keep the unread response in memory for
            // many minutes.
            let _ = tls::tcp(&stream).set_zero_linger();
        }
    }

    /// Takes the socket for an endless body.
    pub(crate) fn take_stream(&self) -> Option<Socket> {
        self.stream.take()
    }

    /// Registers the task to wake when the connection must be closed.
    pub(crate) fn register_waker(&self, cx: &Context<'_>) {
        let mut waker = self.waker.borrow_mut();
        if !waker.as_ref().is_some_and(|known| known.will_wake(cx.waker())) {
            *waker = Some(cx.waker().clone());
        }
    }

    fn enter(&self, phase: Phase) {
        self.phase.set(phase);
        self.ticks.set(0);
    }

    fn evict(&self) {
        self.evicted.set(true);
        if let Some(waker) = self.waker.borrow_mut().take() {
            waker.wake();
        }
    }
}

/// Tracks all connections of one worker thread, and closes those that time out or must make room for new ones.
#[derive(Debug)]
pub(crate) struct IdleMonitor {
    connections: RefCell<BTreeMap<u64, Rc<Progress>>>,
    next: Cell<u64>,
    /// The timeout of each phase, in ticks.
    idle_ticks: u32,
    active_ticks: u32,
    blocked_ticks: u32,
    max_pending_bytes: u64,
    /// At this number of connections, the worker starts evicting some.
    room: usize,
    /// At this number of connections, the worker stops accepting.
    capacity: usize,
    untrusted_budget: Rc<UntrustedBudget>,
}

impl IdleMonitor {
    pub(crate) fn new(limits: &Limits) -> Self {
        let ticks = |limit: Duration| u32::try_from(limit.as_secs().max(1)).unwrap_or(u32::MAX);
        Self {
            connections: RefCell::default(),
            next: Cell::new(0),
            // The idle timeout is slightly longer than actix's own timeouts, so that actix gets the chance to close the
            // connection gracefully first.
            idle_ticks: ticks(limits.keep_alive.max(limits.head) + limits.linger + TICK),
            active_ticks: ticks(limits.response),
            blocked_ticks: ticks(limits.stall),
            max_pending_bytes: limits.max_pending_bytes,
            // actix stops accepting at the maximum, so leave an eighth for clients that connect before the evictions
            // take effect.
            room: limits.connections_per_worker - limits.connections_per_worker / 8,
            capacity: limits.connections_per_worker,
            untrusted_budget: Rc::new(UntrustedBudget::new(limits.workers.unwrap_or(1))),
        }
    }

    /// Monitors a connection until the returned value is dropped.
    pub(crate) fn enter(self: &Rc<Self>, address: Option<IpAddr>) -> Watched {
        if self.connections.borrow().len() >= self.room {
            self.evict_if_full();
        }
        let number = self.next.get();
        self.next.set(number + 1);
        let progress = Rc::new(Progress {
            address,
            peer: OnceCell::new(),
            allowance: Cell::new(u64::MAX),
            charge: Charge::new(Rc::clone(&self.untrusted_budget)),
            monitor: Rc::downgrade(self),
            phase: Cell::new(Phase::Idle),
            ticks: Cell::new(0),
            pending_bytes: Cell::new(0),
            max_pending_bytes: self.max_pending_bytes,
            evicted: Cell::new(false),
            is_unflushed: Cell::new(false),
            calls: Cell::new(None),
            disconnected: watch::Sender::new(false),
            waker: RefCell::new(None),
            stream: RefCell::new(None),
        });
        self.connections.borrow_mut().insert(number, Rc::clone(&progress));
        Watched { monitor: Rc::clone(self), number, progress }
    }

    /// Checks the connections for as long as it is polled.
    pub(crate) async fn run(self: Rc<Self>) {
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            self.check_timeouts();
        }
    }

    fn check_timeouts(&self) {
        for progress in self.connections.borrow().values() {
            let ticks = progress.ticks.get().saturating_add(1);
            progress.ticks.set(ticks);
            let limit = match progress.phase.get() {
                Phase::Idle | Phase::Active if progress.calls.get().is_some() => u32::MAX,
                Phase::Idle => self.idle_ticks,
                Phase::Active => self.active_ticks,
                Phase::Blocked => {
                    self.blocked_ticks.max(progress.peer.get().map_or(0, |peer| peer.max_pause().as_secs() as u32))
                }
                Phase::Waiting | Phase::Endless => u32::MAX,
            };
            // Use `>` rather than `>=`, because the first tick may come right after the phase began.
            if ticks > limit {
                progress.evict();
            }
        }
    }

    /// Closes untrusted connections if their total memory exceeds the budget. Returns whether the budget was exceeded.
    ///
    /// The oldest are closed first, because a new connection may be about to authenticate. Connections that cost less
    /// than the average, such as health checks, are closed last.
    fn shed_untrusted(&self) -> bool {
        if self.untrusted_budget.bytes_to_free() == 0 {
            return false;
        }
        let connections = self.connections.borrow();
        // Stop charging connections that have become trusted since their last read.
        connections.values().filter(|progress| progress.is_trusted()).for_each(|progress| progress.charge.release());
        // Order the rest: those already closing, then the expensive ones, each group oldest first.
        let mut charged: Vec<_> = connections.values().filter(|progress| progress.charge.bytes() > 0).collect();
        let average = charged.iter().map(|progress| progress.charge.bytes()).sum::<u64>() / charged.len().max(1) as u64;
        charged.sort_by_key(|progress| (!progress.evicted.get(), progress.charge.bytes() < average));
        let mut excess = self.untrusted_budget.bytes_to_free();
        let is_exceeded = excess > 0;
        for progress in charged {
            if excess == 0 {
                break;
            }
            excess = excess.saturating_sub(progress.charge.bytes());
            progress.evict();
        }
        is_exceeded
    }

    /// Evicts connections if the worker is nearly full. It evicts a sixteenth of them at once, so that it rarely has to
    /// run.
    ///
    /// Every connection starts out untrusted, so an eighth of the capacity is reserved for the newest untrusted
    /// connections, shared evenly among their addresses. Other untrusted connections are evicted first, whatever they
    /// are doing.
    fn evict_if_full(&self) {
        let connections = self.connections.borrow();
        let open = || connections.values().filter(|progress| !progress.evicted.get());
        let count = open().count();
        if count < self.room {
            return;
        }
        // Rank each untrusted connection by how many newer ones its address has. The lowest ranks are protected.
        let mut counts = BTreeMap::<_, usize>::new();
        let mut untrusted = Vec::new();
        for progress in open().rev().filter(|progress| !progress.is_trusted()) {
            let newer = counts.entry(progress.address).or_default();
            untrusted.push((*newer, progress));
            *newer += 1;
        }
        untrusted.sort_by_key(|(newer, _)| *newer);
        let surplus = untrusted.iter().skip(self.room / 8).rev().map(|(_, progress)| *progress);
        // Next come trusted connections, longest idle first.
        let mut idle: Vec<_> = open().filter(|progress| progress.is_trusted() && progress.is_idle()).collect();
        idle.sort_by_key(|progress| Reverse(progress.ticks.get()));
        // If the worker is about to stop accepting, even a protected connection may be evicted.
        let last_resort =
            if count + 1 >= self.capacity { untrusted.last().map(|(_, progress)| *progress) } else { None };
        for progress in surplus.chain(idle).chain(last_resort).take(self.room / 16 + 1) {
            progress.evict();
        }
    }
}

/// A connection's registration with its [`IdleMonitor`], which ends on drop.
#[derive(Debug)]
pub(crate) struct Watched {
    monitor: Rc<IdleMonitor>,
    number: u64,
    pub(crate) progress: Rc<Progress>,
}

impl Drop for Watched {
    fn drop(&mut self) {
        self.monitor.connections.borrow_mut().remove(&self.number);
        // Release the memory charge now instead of when `progress` is dropped, because actix pools finished requests,
        // and they keep `progress` alive.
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
            response: Duration::from_secs(2),
            max_pending_bytes: 100,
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
                watch.check_timeouts();
                watched.progress.is_evicted()
            })
            .unwrap()
    }

    #[test]
    fn each_phase_has_its_limit_and_a_write_restarts_it() {
        let watch = watch(100);
        assert_eq!(looks_until_given_up(&watch, &trusted(&watch)), 6, "resting");
        let asking = trusted(&watch);
        asking.progress.record_read(1);
        watch.check_timeouts();
        asking.progress.record_read(1);
        assert_eq!(looks_until_given_up(&watch, &asking), 2, "a drip more is no answer");
        let stuck = trusted(&watch);
        stuck.progress.record_blocked_write();
        watch.check_timeouts();
        stuck.progress.record_write();
        stuck.progress.record_blocked_write();
        assert_eq!(looks_until_given_up(&watch, &stuck), 2);
        drop((asking, stuck));
        assert!(watch.connections.borrow().is_empty());
    }

    #[test]
    fn only_so_many_bytes_may_come_before_an_answer() {
        let watch = watch(100);
        let watched = trusted(&watch);
        watched.progress.record_read(100);
        watched.progress.record_write();
        watched.progress.record_read(100);
        assert!(!watched.progress.is_evicted());
        watched.progress.record_read(1);
        assert!(watched.progress.is_evicted());
    }

    #[test]
    fn a_full_worker_closes_what_rested_longest() {
        let watch = watch(8);
        let working = trusted(&watch);
        working.progress.record_read(1);
        let old: Vec<Watched> = (0..3).map(|_| trusted(&watch)).collect();
        watch.check_timeouts();
        let fresh: Vec<Watched> = (0..3).map(|_| trusted(&watch)).collect();
        let _ = trusted(&watch);
        assert_eq!(old.iter().filter(|watched| watched.progress.is_evicted()).count(), 1);
        assert!(fresh.iter().chain([&working]).all(|watched| !watched.progress.is_evicted()));
    }

    #[test]
    fn a_crowd_without_credentials_displaces_only_itself() {
        let watch = watch(64);
        let user = trusted(&watch);
        let newcomer = watch.enter(Some([10, 0, 0, 1].into()));
        let mut crowd = Vec::new();
        for _ in 0..200 {
            crowd.push_mut(watch.enter(Some([10, 0, 0, 2].into()))).progress.record_read(1);
        }
        crowd.retain(|watched| !watched.progress.is_evicted());
        assert!((48..56).contains(&crowd.len()), "{}", crowd.len());
        assert!(!user.progress.is_evicted() && !newcomer.progress.is_evicted());
    }
}
