//! The addresses of one endpoint.
//!
//! A lookup outlives the attempt that has started it, so a slow name server delays only the first connection. Later
//! connections start a new lookup, but use the last good addresses unless it succeeds promptly.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::failure::{SendError, Step};

/// How long a connection waits for fresh addresses if it has older ones. A nearby name server needs much less.
const REFRESH_WAIT: Duration = Duration::from_millis(100);
/// The shortest time between two lookups that failed responses cause.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Looks up `host:port`, and blocks meanwhile.
pub(crate) type Lookup = fn(&str) -> io::Result<Vec<SocketAddr>>;

pub(super) fn system_lookup(authority: &str) -> io::Result<Vec<SocketAddr>> {
    Ok(authority.to_socket_addrs()?.collect())
}

/// Looks up the host of an endpoint, and ranks its addresses.
#[derive(Debug)]
pub(super) struct Resolver {
    /// `host:port`, unless the host is an IP address.
    name: Option<String>,
    lookup: Lookup,
    state: watch::Sender<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The last good addresses, in the order in which they are tried.
    addresses: Vec<SocketAddr>,
    /// When the running lookup began.
    running_since: Option<Instant>,
    /// When the latest lookup began.
    last_started: Option<Instant>,
    /// Why the latest lookup failed.
    failure: Option<SendError>,
}

impl Resolver {
    pub(super) fn new(authority: &str, lookup: Lookup) -> Self {
        let literal = authority.parse::<SocketAddr>().ok();
        let state = State { addresses: Vec::from_iter(literal), ..State::default() };
        Self { name: literal.is_none().then(|| authority.to_owned()), lookup, state: watch::Sender::new(state) }
    }

    /// Returns the last good addresses, beginning with the best. There are none before the first lookup.
    pub(super) fn addresses(&self) -> Vec<SocketAddr> {
        self.state.borrow().addresses.clone()
    }

    /// Returns the current addresses if the lookup is quick or the first, and otherwise the last good addresses.
    pub(super) async fn resolve(&self, deadline: Instant) -> Result<Vec<SocketAddr>, SendError> {
        if self.addresses().is_empty() {
            return self.resolve_afresh(deadline).await;
        }
        let started = self.state.borrow().running_since.unwrap_or_else(Instant::now);
        self.resolve_afresh(deadline.min(started + REFRESH_WAIT)).await.or_else(|_| Ok(self.addresses()))
    }

    /// Returns the result of the running lookup, or else of a new lookup.
    pub(super) async fn resolve_afresh(&self, deadline: Instant) -> Result<Vec<SocketAddr>, SendError> {
        let Some(name) = &self.name else { return Ok(self.addresses()) };
        let mut finished = self.state.subscribe();
        self.start_lookup(name.clone());
        let _: Result<_, _> = timeout_at(deadline, finished.changed()).await.map_err(|_| Step::Lookup.timed_out())?;
        let state = self.state.borrow();
        state.failure.clone().map_or_else(|| Ok(state.addresses.clone()), Err)
    }

    /// Makes later requests try this address first.
    pub(super) fn prefer(&self, address: SocketAddr) {
        self.modify_silently(|state| state.addresses.sort_by_key(|other| *other != address));
    }

    /// Makes later requests try this address last. The name may have moved, so this also looks it up again.
    pub(super) fn avoid(&self, address: SocketAddr) {
        self.modify_silently(|state| state.addresses.sort_by_key(|other| *other == address));
        let is_due = self.state.borrow().last_started.is_none_or(|started| started.elapsed() >= REFRESH_INTERVAL);
        if is_due && let Some(name) = &self.name {
            self.start_lookup(name.clone());
        }
    }

    fn start_lookup(&self, name: String) {
        let mut is_running = false;
        self.modify_silently(|state| {
            is_running = state.running_since.is_some();
            state.last_started = Some(*state.running_since.get_or_insert_with(Instant::now));
        });
        if is_running {
            return;
        }
        // A runtime waits for its blocking tasks when it shuts down, which would delay the exit of a program.
        let (state, lookup) = (self.state.clone(), self.lookup);
        let spawned = std::thread::Builder::new().name("muster-lookup".to_owned()).spawn(move || {
            let found = lookup(&name);
            state.send_modify(|state| state.finish_lookup(found));
        });
        if let Err(error) = spawned {
            self.state.send_modify(|state| state.finish_lookup(Err(error)));
        }
    }

    /// Changes the state without waking the tasks that wait for the end of a lookup.
    fn modify_silently(&self, change: impl FnOnce(&mut State)) {
        self.state.send_if_modified(|state| {
            change(state);
            false
        });
    }
}

impl State {
    fn finish_lookup(&mut self, found: io::Result<Vec<SocketAddr>>) {
        self.running_since = None;
        self.failure = found.as_ref().err().map(|error| Step::Lookup.failed(error));
        let Ok(found) = found else { return };
        self.addresses.retain(|known| found.contains(known));
        for address in found {
            if !self.addresses.contains(&address) {
                self.addresses.push(address);
            }
        }
    }
}
