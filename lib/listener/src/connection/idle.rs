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
//! A full worker evicts untrusted connections first, and then the connections that have been idle longest. If all are
//! busy, the address with the most connections loses its newest one, so that it cannot lock out the others.

use std::cell::{Cell, OnceCell, RefCell};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::net::IpAddr;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use muster_common::rate_limit::LogRateLimit;
use tokio::sync::watch;

use super::buffers::{BufferBudget, BufferCharge};
use super::tls::{self, Socket};
use super::untrusted::{MemoryCharge, UntrustedBudget};
use crate::{Budget, Limits, Peer, PortBudgets};

/// How often connections are checked, which is also the resolution of their timeouts.
const TICK: Duration = Duration::from_secs(1);

static BUFFER_EVICTIONS: LogRateLimit = LogRateLimit::new();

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
pub(crate) struct ConnectionState {
    address: Option<IpAddr>,
    /// The connection's client. It is set after the TLS handshake.
    pub(crate) peer: OnceCell<Rc<Peer>>,
    /// How many bytes may still be read before the task yields to other connections.
    pub(crate) read_allowance: Cell<u64>,
    /// The estimated memory use of the connection. It counts against the budget for untrusted connections until the
    /// client authenticates.
    charge: MemoryCharge,
    pub(crate) buffers: BufferCharge,
    monitor: Weak<IdleMonitor>,
    phase: Cell<Phase>,
    /// The number of monitor ticks since the last phase change or write.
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

impl ConnectionState {
    /// Records that the server has read bytes from the connection.
    pub(crate) fn record_read(&self, bytes: usize) {
        self.pending_bytes.set(self.pending_bytes.get() + bytes as u64);
        self.buffers.record_input(self.pending_bytes.get(), self.calls.get().is_some());
        self.read_allowance.set(self.read_allowance.get().saturating_sub(bytes as u64));
        if self.phase.get() == Phase::Idle && bytes > 0 {
            self.set_phase(Phase::Active);
        }
    }

    /// Charges memory to the budget for untrusted connections, unless this connection is trusted.
    pub(crate) fn charge_if_untrusted(&self, bytes: u64) {
        if self.is_trusted() { self.charge.release() } else { self.charge.add(bytes) }
    }

    /// Returns how many bytes to read in this poll: `if_trusted` for a trusted connection, and `otherwise` for an
    /// untrusted one. If untrusted connections exceed their memory budget, this evicts some of them and returns 0
    /// instead.
    pub(crate) fn read_limit_for_poll(&self, if_trusted: u64, otherwise: u64) -> u64 {
        if self.is_trusted() {
            self.charge.release();
            self.enforce_buffer_budget();
            return if_trusted;
        }
        if self.monitor.upgrade().is_some_and(|monitor| monitor.evict_untrusted_if_over_budget()) {
            0
        } else {
            otherwise
        }
    }

    /// Records that the server has written to the connection.
    pub(crate) fn record_write(&self) {
        if self.calls.get().is_none_or(|calls| calls == 0) {
            self.charge.finish_request();
        }
        self.pending_bytes.set(0);
        self.buffers.record_input(0, self.calls.get().is_some());
        self.set_phase(Phase::Idle);
    }

    /// Records that a write would block.
    pub(crate) fn record_blocked_write(&self) {
        if !self.is_trusted() {
            self.charge.charge_blocked_write();
        }
        if self.phase.get() != Phase::Blocked {
            self.set_phase(Phase::Blocked);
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

    /// Sets the number of open HTTP/2 calls. `refused` counts the streams that h2 has held beside them.
    pub(crate) fn set_open_calls(&self, calls: usize, refused: usize) {
        self.calls.set(Some(calls));
        self.buffers.record_streams(calls, refused);
        self.enforce_buffer_budget();
    }

    fn enforce_buffer_budget(&self) {
        if self.buffers.bytes() > 0
            && let Some(monitor) = self.monitor.upgrade()
        {
            monitor.evict_if_buffers_are_too_large();
        }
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
    pub(crate) fn disable_response_timeout(&self) {
        if !self.is_blocked() {
            self.set_phase(Phase::Waiting);
        }
    }

    /// Records that the head of an endless response was sent.
    pub(crate) fn begin_endless_response(&self) {
        self.set_phase(Phase::Endless);
        self.buffers.release();
    }

    /// Takes over the socket when actix drops it, and closes it unless an endless body needs it.
    pub(crate) fn take_over_or_close_socket(&self, stream: Socket) {
        if self.phase.get() == Phase::Endless {
            self.stream.replace(Some(stream));
        } else if self.is_evicted() && self.is_blocked() {
            // Close with a TCP reset. After a normal close, the kernel would keep the unread response in memory for
            // many minutes.
            let _ = tls::underlying_tcp_stream(&stream).set_zero_linger();
        }
    }

    /// Takes the socket that was kept after actix dropped its stream, so that the caller can write a streaming response
    /// body to it.
    pub(crate) fn take_socket(&self) -> Option<Socket> {
        self.stream.take()
    }

    /// Registers the task to wake when the connection must be closed.
    pub(crate) fn register_waker(&self, cx: &Context<'_>) {
        let mut waker = self.waker.borrow_mut();
        if !waker.as_ref().is_some_and(|known| known.will_wake(cx.waker())) {
            *waker = Some(cx.waker().clone());
        }
    }

    fn set_phase(&self, phase: Phase) {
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
    connections: RefCell<BTreeMap<u64, Rc<ConnectionState>>>,
    next: Cell<u64>,
    /// The timeout of each phase, in ticks.
    idle_ticks: u32,
    active_ticks: u32,
    blocked_ticks: u32,
    max_pending_bytes: u64,
    /// The connections of all workers.
    connection_budget: Budget,
    workers: usize,
    untrusted_budget: Rc<UntrustedBudget>,
    buffer_budget: Rc<BufferBudget>,
}

impl IdleMonitor {
    pub(crate) fn new(limits: &Limits, budgets: &PortBudgets) -> Self {
        let workers = limits.workers.unwrap_or(1);
        let ticks = |limit: Duration| u32::try_from(limit.as_secs().max(1)).unwrap_or(u32::MAX);
        Self {
            connections: RefCell::default(),
            next: Cell::new(0),
            // The idle timeout is slightly longer than actix's own timeouts, so that actix gets the chance to close the
            // connection gracefully first.
            idle_ticks: ticks(limits.keep_alive.max(limits.header_timeout) + limits.linger + TICK),
            active_ticks: ticks(limits.response_timeout),
            blocked_ticks: ticks(limits.stall_timeout),
            max_pending_bytes: limits.max_pending_bytes,
            connection_budget: budgets.connections.clone(),
            workers,
            untrusted_budget: Rc::new(UntrustedBudget::new(workers)),
            buffer_budget: Rc::new(BufferBudget::new(&budgets.buffers, workers)),
        }
    }

    /// Registers a new connection, which is monitored until the returned value is dropped.
    pub(crate) fn register_connection(self: &Rc<Self>, address: Option<IpAddr>) -> MonitoredConnection {
        self.evict_if_full();
        self.evict_if_buffers_are_too_large();
        let number = self.next.get();
        self.next.set(number + 1);
        let state = Rc::new(ConnectionState {
            address,
            peer: OnceCell::new(),
            read_allowance: Cell::new(u64::MAX),
            charge: MemoryCharge::new(Rc::clone(&self.untrusted_budget)),
            buffers: BufferCharge::new(Rc::clone(&self.buffer_budget)),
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
        self.connections.borrow_mut().insert(number, Rc::clone(&state));
        MonitoredConnection { monitor: Rc::clone(self), number, state }
    }

    /// Checks the connections' timeouts once per tick. Never returns.
    pub(crate) async fn run(self: Rc<Self>) {
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            self.evict_timed_out_connections();
        }
    }

    fn evict_timed_out_connections(&self) {
        for state in self.connections.borrow().values() {
            let ticks = state.ticks.get().saturating_add(1);
            state.ticks.set(ticks);
            let limit = match state.phase.get() {
                Phase::Idle | Phase::Active if state.calls.get().is_some() => u32::MAX,
                Phase::Idle => self.idle_ticks,
                Phase::Active => self.active_ticks,
                Phase::Blocked => {
                    self.blocked_ticks.max(state.peer.get().map_or(0, |peer| peer.max_read_pause().as_secs() as u32))
                }
                Phase::Waiting | Phase::Endless => u32::MAX,
            };
            // Use `>` rather than `>=`, because the first tick may come right after the phase began.
            if ticks > limit {
                state.evict();
            }
        }
    }

    /// Closes untrusted connections if their total memory exceeds the budget. Returns whether the budget was exceeded.
    ///
    /// The oldest are closed first, because a new connection may be about to authenticate. Connections that cost less
    /// than the average, such as health checks, are closed last.
    fn evict_untrusted_if_over_budget(&self) -> bool {
        if self.untrusted_budget.bytes_to_free() == 0 {
            return false;
        }
        let connections = self.connections.borrow();
        // Stop charging connections that have become trusted since their last read.
        connections.values().filter(|state| state.is_trusted()).for_each(|state| state.charge.release());
        // Choose the eviction order: connections that are already closing, then those with above-average memory use,
        // then the others. Within each group, the oldest connection comes first.
        let mut charged: Vec<_> = connections.values().filter(|state| state.charge.bytes() > 0).collect();
        let average = charged.iter().map(|state| state.charge.bytes()).sum::<u64>() / charged.len().max(1) as u64;
        charged.sort_by_key(|state| (!state.evicted.get(), state.charge.bytes() < average));
        let mut excess = self.untrusted_budget.bytes_to_free();
        let is_exceeded = excess > 0;
        for state in charged {
            if excess == 0 {
                break;
            }
            excess = excess.saturating_sub(state.charge.bytes());
            state.evict();
        }
        is_exceeded
    }

    /// Evicts connections with large buffers if these take twice their budget: idle connections first, then the
    /// connections of the address that has the most, starting with the longest without progress.
    fn evict_if_buffers_are_too_large(&self) {
        if !self.buffer_budget.is_far_exceeded() {
            return;
        }
        if let Some(suppressed) = BUFFER_EVICTIONS.try_acquire() {
            log::warn!(
                suppressed;
                "closing connections whose buffers exceed their memory budget; give this server more memory, or \
                 use fewer connections for large values and bursts of calls{suppressed}"
            );
        }
        let connections = self.connections.borrow();
        let mut large = Vec::from_iter(connections.values().filter(|state| state.buffers.bytes() > 0));
        let mut by_address = BTreeMap::<_, u64>::new();
        large.iter().for_each(|state| *by_address.entry(state.address).or_default() += state.buffers.bytes());
        large.sort_by_key(|state| Reverse((state.is_idle(), by_address[&state.address], state.ticks.get())));
        for state in large.iter().take_while(|_| self.buffer_budget.is_exceeded()) {
            state.evict();
            state.buffers.release();
        }
    }

    /// Evicts connections if the worker is nearly full. A sixteenth of the connections are evicted at once, so that
    /// this scan is rarely needed.
    ///
    /// Untrusted connections are evicted first, even if they are busy. But every client starts out untrusted and needs
    /// time to authenticate, so the newest untrusted connections are protected. They may take an eighth of the
    /// capacity, which is shared evenly among their IP addresses.
    fn evict_if_full(&self) {
        // actix stops accepting at the connection limit. Start evicting at 7/8 of the limit, so that new clients can
        // still connect while the evicted connections close.
        let capacity = self.connection_budget.current_limit() / self.workers;
        let eviction_threshold = capacity - capacity / 8;
        let connections = self.connections.borrow();
        if connections.len() < eviction_threshold {
            return;
        }
        let open = || connections.values().filter(|state| !state.evicted.get());
        let count = open().count();
        if count < eviction_threshold {
            return;
        }
        // Rank each untrusted connection by the number of newer connections from the same IP address. The connections
        // with the lowest ranks are protected from eviction.
        let mut counts = BTreeMap::<_, usize>::new();
        let mut untrusted = Vec::new();
        for state in open().rev().filter(|state| !state.is_trusted()) {
            let newer = counts.entry(state.address).or_default();
            untrusted.push((*newer, state));
            *newer += 1;
        }
        untrusted.sort_by_key(|(newer, _)| *newer);
        let surplus = untrusted.iter().skip(eviction_threshold / 8).rev().map(|(_, state)| *state);
        // After the unprotected untrusted connections, evict idle trusted connections, longest idle first.
        let mut idle: Vec<_> = open().filter(|state| state.is_trusted() && state.is_idle()).collect();
        idle.sort_by_key(|state| Reverse(state.ticks.get()));
        // If the worker is about to reach its connection limit, evict one connection as a last resort: of an address
        // that has an eighth of all, or else an untrusted one, even if it is among the newest.
        let mut last_resort = None;
        if count + 1 >= capacity {
            let mut by_address = BTreeMap::new();
            for state in open() {
                let (connections, newest) = by_address.entry(state.address).or_insert((0, state));
                (*connections, *newest) = (*connections + 1, state);
            }
            let largest = by_address.into_values().max_by_key(|(connections, _)| *connections);
            let greedy = largest.filter(|(connections, _)| *connections > count / 8).map(|(_, newest)| newest);
            last_resort = greedy.or(untrusted.last().map(|(_, state)| *state));
        }
        for state in surplus.chain(idle).chain(last_resort).take(eviction_threshold / 16 + 1) {
            state.evict();
        }
    }
}

/// A connection's registration with its [`IdleMonitor`], which ends on drop.
#[derive(Debug)]
pub(crate) struct MonitoredConnection {
    monitor: Rc<IdleMonitor>,
    number: u64,
    pub(crate) state: Rc<ConnectionState>,
}

impl Drop for MonitoredConnection {
    fn drop(&mut self) {
        self.monitor.connections.borrow_mut().remove(&self.number);
        // Release the memory charge now instead of when `state` is dropped, because actix pools finished requests,
        // and they keep `state` alive.
        self.state.charge.release();
        self.state.buffers.release();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn watch(connections: usize) -> Rc<IdleMonitor> {
        let limits = Limits {
            workers: None,
            connections_per_worker: connections,
            calls: 10,
            buffer_bytes: 1 << 20,
            reserved_files: 10,
            header_timeout: Duration::from_secs(1),
            keep_alive: Duration::from_secs(3),
            response_timeout: Duration::from_secs(2),
            max_pending_bytes: 100,
            stall_timeout: Duration::from_secs(1),
            linger: Duration::from_secs(1),
            shutdown_seconds: 1,
        };
        Rc::new(IdleMonitor::new(&limits, &PortBudgets::new(&limits, &crate::Ceiling::default())))
    }

    fn trusted(watch: &Rc<IdleMonitor>) -> MonitoredConnection {
        let watched = watch.register_connection(None);
        watched.state.peer.get_or_init(Rc::default).mark_trusted();
        watched
    }

    fn looks_until_given_up(watch: &IdleMonitor, watched: &MonitoredConnection) -> u32 {
        (1..100)
            .find(|_| {
                watch.evict_timed_out_connections();
                watched.state.is_evicted()
            })
            .unwrap()
    }

    #[test]
    fn each_phase_has_its_limit_and_a_write_restarts_it() {
        let watch = watch(100);
        assert_eq!(looks_until_given_up(&watch, &trusted(&watch)), 6, "resting");
        let asking = trusted(&watch);
        asking.state.record_read(1);
        watch.evict_timed_out_connections();
        asking.state.record_read(1);
        assert_eq!(looks_until_given_up(&watch, &asking), 2, "a drip more is no answer");
        let stuck = trusted(&watch);
        stuck.state.record_blocked_write();
        watch.evict_timed_out_connections();
        stuck.state.record_write();
        stuck.state.record_blocked_write();
        assert_eq!(looks_until_given_up(&watch, &stuck), 2);
        drop((asking, stuck));
        assert!(watch.connections.borrow().is_empty());
    }

    #[test]
    fn only_so_many_bytes_may_come_before_an_answer() {
        let watch = watch(100);
        let watched = trusted(&watch);
        watched.state.record_read(100);
        watched.state.record_write();
        watched.state.record_read(100);
        assert!(!watched.state.is_evicted());
        watched.state.record_read(1);
        assert!(watched.state.is_evicted());
    }

    #[test]
    fn a_full_worker_closes_what_rested_longest() {
        let watch = watch(8);
        let working = trusted(&watch);
        working.state.record_read(1);
        let old: Vec<MonitoredConnection> = (0..3).map(|_| trusted(&watch)).collect();
        watch.evict_timed_out_connections();
        let fresh: Vec<MonitoredConnection> = (0..3).map(|_| trusted(&watch)).collect();
        let _ = trusted(&watch);
        assert_eq!(old.iter().filter(|watched| watched.state.is_evicted()).count(), 1);
        assert!(fresh.iter().chain([&working]).all(|watched| !watched.state.is_evicted()));
    }

    #[test]
    fn a_crowd_without_credentials_displaces_only_itself() {
        let watch = watch(64);
        let user = trusted(&watch);
        let newcomer = watch.register_connection(Some([10, 0, 0, 1].into()));
        let mut crowd = Vec::new();
        for _ in 0..200 {
            crowd.push_mut(watch.register_connection(Some([10, 0, 0, 2].into()))).state.record_read(1);
        }
        crowd.retain(|watched| !watched.state.is_evicted());
        assert!((48..56).contains(&crowd.len()), "{}", crowd.len());
        assert!(!user.state.is_evicted() && !newcomer.state.is_evicted());
    }
}
