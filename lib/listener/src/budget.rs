//! A limit that all clients share and that no single client can exhaust.
//!
//! ```text
//! 0                            3/4       7/8      limit               5/4
//! ├── open to every client ─────┼─────────┴─────────┴──── reserve ─────┤
//!                                 one connection    one address
//!                                 ends here         ends here
//! ```
//!
//! - The last part of the budget is a *reserve*, which is rationed. An IP address may take from the reserve only if it
//!   leaves at least as much free as it then holds. A single connection must leave three times as much free.
//! - Each user has its own ration, so that users behind one proxy cannot displace each other.
//! - Below 3/4 of the limit, acquiring a share costs one atomic operation. Consumers are tracked only for the reserve,
//!   unless the budget has a [ledger](Budget::with_ledger).
//! - A [`Ceiling`] lowers the limit while other budgets use the memory.

use std::collections::HashMap;
use std::hash::Hash;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use futures_util::{Stream, StreamExt};
use muster_common::fair::ClientId;
use parking_lot::Mutex;

use crate::ceiling::{Ceiling, Usage};

/// The remote address of a connection, by which budgets tell clients apart.
pub type RemoteAddr = Option<SocketAddr>;

/// A pool of bytes or permits. Clones share the same pool.
#[derive(Debug, Clone)]
pub struct Budget(Arc<BudgetState>);

#[derive(Debug)]
struct BudgetState {
    usage: Arc<Usage>,
    ceiling: Ceiling,
    /// How much each consumer holds of the reserve, which is the part of the budget above 3/4 of the limit.
    reserve: Mutex<HashMap<Holder, usize>>,
    ledger: Option<Ledger>,
}

/// How much each client holds of the whole budget.
type Ledger = Mutex<HashMap<ClientId, usize>>;

/// A connection or an IP address whose use of a budget's reserve is tracked and limited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Consumer {
    /// One connection.
    Connection(RemoteAddr),
    /// All connections from one IP address.
    Address(Option<IpAddr>),
}

/// A consumer, with the user on whose behalf it holds a part of the reserve.
type Holder = (Consumer, Option<u64>);

/// A reservation of part of a [`Budget`]. The reserved amount is returned to the budget on drop.
#[derive(Debug)]
pub struct BudgetShare {
    budget: Budget,
    client: RemoteAddr,
    user: Option<u64>,
    amount: usize,
    /// The part of `amount` that was taken while the budget was more than 3/4 full, and so counts against the client's
    /// fairness limits.
    reserved: usize,
}

/// The client has exhausted its part of a budget. It may retry shortly.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BudgetExceeded;

/// A stream that holds a guard, such as a [`BudgetShare`], until the stream is dropped.
#[derive(Debug)]
pub struct GuardedStream<S, G> {
    stream: S,
    _guard: G,
}

impl<S, G> GuardedStream<S, G> {
    /// Wraps `stream`, so that `guard` is dropped together with it.
    pub fn new(stream: S, guard: G) -> Self {
        Self { stream, _guard: guard }
    }
}

impl<S: Stream + Unpin, G: Unpin> Stream for GuardedStream<S, G> {
    type Item = S::Item;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<S::Item>> {
        self.stream.poll_next_unpin(cx)
    }
}

impl Budget {
    /// Creates a budget that allows up to `limit` for one client address, and 1.25 times `limit` for all clients
    /// together.
    pub fn new(limit: usize) -> Self {
        Self::under(&Ceiling::default(), limit, 1)
    }

    /// Like [`Self::new`], for a budget that shares `ceiling`. Each of its units stands for `unit_bytes` of memory.
    pub fn under(ceiling: &Ceiling, limit: usize, unit_bytes: usize) -> Self {
        Self::create(ceiling, limit, unit_bytes, None)
    }

    /// Like [`Self::under`], but tracks what each client holds, which costs a lock for each share.
    pub fn with_ledger(ceiling: &Ceiling, limit: usize, unit_bytes: usize) -> Self {
        Self::create(ceiling, limit, unit_bytes, Some(Mutex::default()))
    }

    fn create(ceiling: &Ceiling, limit: usize, unit_bytes: usize, ledger: Option<Ledger>) -> Self {
        let usage = Arc::new(Usage { used: AtomicUsize::new(0), limit, unit_bytes });
        ceiling.add_member(usage.clone());
        Self(Arc::new(BudgetState { usage, ceiling: ceiling.clone(), reserve: Mutex::default(), ledger }))
    }

    /// Returns the client that holds the most. Without a ledger, only the reserve counts.
    pub fn largest_client(&self) -> Option<ClientId> {
        if let Some(ledger) = &self.0.ledger {
            return ledger.lock().iter().max_by_key(|(_, held)| **held).map(|(client, _)| *client);
        }
        let reserve = self.0.reserve.lock();
        let clients = reserve.iter().filter_map(|((consumer, user), held)| match consumer {
            Consumer::Address(address) => Some((*held, client_id(*address, *user))),
            Consumer::Connection(_) => None,
        });
        clients.max().map(|(_, client)| client)
    }

    /// The maximum amount that one client address may reserve while no other budget needs the memory.
    pub fn limit(&self) -> usize {
        self.0.usage.limit
    }

    /// Like [`Self::limit`], but lowered by what the other budgets under the same [`Ceiling`] use now.
    pub fn current_limit(&self) -> usize {
        self.0.ceiling.current_limit(&self.0.usage)
    }

    /// The most that one connection can ever reserve.
    pub fn largest_share(&self) -> usize {
        self.limit() / 8 * 7
    }

    /// The total amount that is currently reserved by all clients.
    pub fn used(&self) -> usize {
        self.0.usage.used.load(Ordering::Relaxed)
    }

    /// Whether more than three quarters of the current limit are in use, so that per-client fairness limits apply.
    pub fn is_nearly_exhausted(&self) -> bool {
        self.used() > fairness_threshold(self.current_limit())
    }

    /// Whether `client` could reserve `amount` now.
    pub fn has_capacity(&self, client: RemoteAddr, amount: usize) -> bool {
        self.has_capacity_for(|| holders(client, current_user()), amount)
    }

    /// Creates an empty reservation for `client`, which can be enlarged with [`BudgetShare::try_grow`].
    pub fn empty_share(&self, client: RemoteAddr) -> BudgetShare {
        BudgetShare { budget: self.clone(), client, user: current_user(), amount: 0, reserved: 0 }
    }

    /// Reserves `amount` for `client` until the returned [`BudgetShare`] is dropped.
    ///
    /// # Errors
    /// If the client would exceed its fair part of the budget.
    pub fn try_acquire(&self, client: RemoteAddr, amount: usize) -> Result<BudgetShare, BudgetExceeded> {
        let mut share = self.empty_share(client);
        share.try_grow(amount)?;
        Ok(share)
    }

    fn has_capacity_for(&self, client: impl FnOnce() -> [Holder; 2], amount: usize) -> bool {
        self.used().saturating_add(amount) <= fairness_threshold(self.limit_for_claim(amount))
            || self.leaves_enough_for_other_clients(self.current_limit(), &self.0.reserve.lock(), client(), amount)
    }

    /// Returns the limit against which to check a claim of `amount`. Most claims fit the part that the ceiling never
    /// takes away, and need not look at the other budgets.
    fn limit_for_claim(&self, amount: usize) -> usize {
        let least = self.0.usage.reserve();
        if self.used().saturating_add(amount) <= fairness_threshold(least) { least } else { self.current_limit() }
    }

    /// Whether `client` can take `amount` and still leave enough for other clients. `reserve` records how much each
    /// consumer already holds of the part of the budget above 3/4 of `limit`.
    fn leaves_enough_for_other_clients(
        &self,
        limit: usize,
        reserve: &HashMap<Holder, usize>,
        client: [Holder; 2],
        amount: usize,
    ) -> bool {
        let beyond = self.used().saturating_add(amount).saturating_sub(fairness_threshold(limit));
        let Some(free) = (limit / 2).checked_sub(beyond) else { return false };
        let held = |consumer| reserve.get(&consumer).unwrap_or(&0) + amount.min(beyond);
        let [connection, address] = client.map(held);
        connection <= free / 3 && address <= free
    }
}

fn fairness_threshold(limit: usize) -> usize {
    limit - limit / 4
}

impl Consumer {
    /// Returns the two consumers that a client is charged as: its connection and its IP address.
    pub fn for_client(client: RemoteAddr) -> [Self; 2] {
        [Self::Connection(client), Self::Address(client.map(|client| client.ip()))]
    }
}

impl BudgetShare {
    /// Adds `amount` to this reservation.
    ///
    /// # Errors
    /// If the client would exceed its fair part of the budget.
    pub fn try_grow(&mut self, amount: usize) -> Result<(), BudgetExceeded> {
        self.add_to_share(amount, true)
    }

    /// Grows the share even if that exceeds the budget. Use this for memory that is already allocated.
    pub fn force_grow(&mut self, amount: usize) {
        let _: Result<_, _> = self.add_to_share(amount, false);
    }

    /// Returns whatever exceeds `amount` to the budget.
    pub fn shrink_to(&mut self, amount: usize) {
        let freed = self.amount.saturating_sub(amount);
        self.amount -= freed;
        let state = &self.budget.0;
        state.usage.used.fetch_sub(freed, Ordering::Relaxed);
        if let Some(ledger) = &state.ledger {
            release(&mut ledger.lock(), self.client_id(), freed);
        }
        let freed = freed.min(self.reserved);
        if freed == 0 {
            return;
        }
        self.reserved -= freed;
        let mut reserve = state.reserve.lock();
        for consumer in holders(self.client, self.user) {
            release(&mut reserve, consumer, freed);
        }
    }

    /// The reserved amount.
    pub fn amount(&self) -> usize {
        self.amount
    }

    /// The budget that this is a part of.
    pub fn budget(&self) -> &Budget {
        &self.budget
    }

    /// Whether [`Self::try_grow`] would succeed now.
    pub fn can_grow(&self, amount: usize) -> bool {
        self.budget.has_capacity_for(|| holders(self.client, self.user), amount)
    }

    /// Moves the whole reservation into a new share, and leaves this one empty.
    pub fn take(&mut self) -> Self {
        let empty = Self { budget: self.budget.clone(), amount: 0, reserved: 0, ..*self };
        std::mem::replace(self, empty)
    }

    fn add_to_share(&mut self, amount: usize, enforce_limit: bool) -> Result<(), BudgetExceeded> {
        let state = &self.budget.0;
        let open_part = fairness_threshold(self.budget.limit_for_claim(amount));
        let within_open_part = |used: usize| used.checked_add(amount).filter(|used| *used <= open_part);
        // Try the unreserved part of the budget first, and fall back to the reserve. Relaxed ordering is enough,
        // because the counter guards no other data.
        if state.usage.used.try_update(Ordering::Relaxed, Ordering::Relaxed, within_open_part).is_err() && amount > 0 {
            let mut reserve = state.reserve.lock();
            let (limit, client) = (self.budget.current_limit(), holders(self.client, self.user));
            if enforce_limit && !self.budget.leaves_enough_for_other_clients(limit, &reserve, client, amount) {
                return Err(BudgetExceeded);
            }
            let used = state.usage.used.fetch_add(amount, Ordering::Relaxed) + amount;
            // Keep `reserved` at 1 or more. If it were 0, `drop` would skip its cleanup and leak the map entries that
            // are inserted below.
            let reserved = used.saturating_sub(fairness_threshold(limit)).clamp(1, amount);
            for consumer in client {
                *reserve.entry(consumer).or_default() += reserved;
            }
            self.reserved += reserved;
        }
        if let Some(ledger) = &state.ledger {
            *ledger.lock().entry(self.client_id()).or_default() += amount;
        }
        self.amount += amount;
        Ok(())
    }

    fn client_id(&self) -> ClientId {
        client_id(self.client.map(|client| client.ip()), self.user)
    }
}

impl Drop for BudgetShare {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

fn release<K: Eq + Hash>(holdings: &mut HashMap<K, usize>, holder: K, amount: usize) {
    if let Some(held) = holdings.remove(&holder).filter(|held| *held > amount) {
        holdings.insert(holder, held - amount);
    }
}

fn client_id(address: Option<IpAddr>, user: Option<u64>) -> ClientId {
    user.map(ClientId::User).or(address.map(ClientId::Address)).unwrap_or(ClientId::Internal)
}

fn holders(client: RemoteAddr, user: Option<u64>) -> [Holder; 2] {
    Consumer::for_client(client).map(|consumer| (consumer, user))
}

fn current_user() -> Option<u64> {
    if let ClientId::User(user) = ClientId::current() { Some(user) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn greedy_clients_leave_room_for_others() {
        let budget = Budget::with_ledger(&Ceiling::default(), 800, 1);
        let mut shares = Vec::new();
        let mut take_all = |host: u8, ports: std::ops::Range<u16>| {
            for port in ports {
                let client = Some(SocketAddr::from(([10, 0, 0, host], port)));
                shares.extend(std::iter::from_fn(|| budget.try_acquire(client, 1).ok()));
                assert!(!budget.has_capacity(client, 1));
            }
            budget.used()
        };
        assert_eq!(take_all(1, 0..1), 700, "one connection");
        assert_eq!(take_all(1, 1..100), 800, "one address");
        assert_eq!(take_all(2, 0..100), 900);
        assert!((3..100).all(|host| take_all(host, 0..100) <= 1_000));
        assert_eq!(budget.largest_client(), Some(ClientId::Address([10, 0, 0, 1].into())));
        shares[0].force_grow(5_000);
        assert!(!budget.has_capacity(None, 0));
        shares.truncate(1);
        shares[0].shrink_to(2);
        assert!(budget.used() == 2 && shares[0].can_grow(600));
        drop(shares);
        assert_eq!((budget.used(), budget.largest_client()), (0, None));
        assert!(budget.0.reserve.lock().is_empty());
    }
}
