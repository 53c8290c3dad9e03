//! The clients that use transactions, leases, locks and watches, and their record. The torture and the simulation run
//! the same ones, each through a [`Transport`] of its own.
//!
//! | keys | use |
//! |---|---|
//! | `_t/0` to `_t/3` | transactions read all of them, and write two if these have not changed. Caches follow them |
//! | `_l/...` | each has a lease or a TTL, which its client renews a few times |
//! | `_locks/...`, `_fenced` | one lock, and a key to which its holders write their tokens |
//! | `_locks/CLIENT-NUMBER/...` | locks for which [`impatient`](super::impatient) clients give up their calls |

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use muster_api::lease::LeaseId;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::operation::{Found, Micros};

/// All keys of these clients begin with it. The other checkers do not see them.
pub const ALL: &str = "_";
/// The keys of the transactions.
pub const ACCOUNTS: &str = "_t/";
/// The keys with a lease or a TTL.
pub const LEASED: &str = "_l/";
/// The name of the lock.
pub const LOCK: &str = "torture";
/// The keys of the lock.
pub const QUEUE: &str = "_locks/torture/";
/// The name of the lock that has a limit.
pub const SEMAPHORE: &str = "semaphore";
/// The keys of that lock. The value of each key is its limit.
pub const SEMAPHORE_QUEUE: &str = "_locks/semaphore/";
/// The key that the lock protects.
pub const FENCED: &str = "_fenced";
/// The time to live of all leases and locks.
pub const TTL: Duration = Duration::from_secs(2);
/// How long a client waits for the lock.
pub const WAIT: Duration = Duration::from_millis(500);
/// The pause between two transactions of a client.
const PACE: Duration = Duration::from_millis(100);

/// A request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Invocation {
    /// Lists [`ACCOUNTS`]. Then, if the keys are at these revisions (0: absent), puts or deletes some.
    Txn(Vec<(String, u64)>, Vec<(String, Option<String>)>),
    /// Lists [`ACCOUNTS`] at an earlier revision.
    ListAt(u64),
    /// Drops the history before a revision.
    Compact(u64),
    /// Grants a lease.
    Grant,
    /// Puts a key with a lease, or else with a TTL.
    Attach(String, Option<LeaseId>),
    /// Renews a lease.
    Renew(LeaseId),
    /// Waits for the lock.
    Lock,
    /// Releases the lock that has this token.
    Unlock(u64),
    /// Grants a lease that outlasts the run.
    GrantLasting,
    /// Waits for the lock of this name, and hangs up after this time.
    LockWithin(String, LeaseId, Duration),
    /// Releases the lock of this name that has this token.
    Release(String, u64),
}

/// The result of a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// Whether the conditions held, the revision, and the keys that were listed.
    Listed(bool, u64, Vec<(String, Found)>),
    /// A lease was granted.
    Granted(LeaseId),
    /// The client holds the lock with this token and lease.
    Locked(u64, LeaseId),
    /// [`Invocation::LockWithin`] has got the lock, with this token.
    Held(u64),
    /// A library that renews the lease by itself has responded to [`Invocation::Renew`] that it holds the lock for this
    /// long.
    Remaining(Micros),
    /// The client has hung up.
    GaveUp,
    /// Any other request has succeeded.
    Done,
    /// The lease or the holder does not exist.
    Gone,
    /// The request had no effect.
    Failed(String),
    /// The request may have had an effect.
    Unknown(String),
}

/// A request with its result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exchange {
    /// When the request was sent.
    pub began: Micros,
    /// When the client had the result.
    pub ended: Micros,
    /// The request.
    pub invocation: Invocation,
    /// The result.
    pub reply: Reply,
}

/// An event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// Its revision.
    pub revision: u64,
    /// The key.
    pub key: String,
    /// The new value; `None` after a delete.
    pub value: Option<String>,
    /// The key before.
    pub previous: Option<Found>,
}

/// A message of a watch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// An event.
    Event(Change),
    /// The watch has delivered all events up to this revision.
    Completed(u64),
    /// The watch ends, and the history begins at this revision.
    Compacted(u64),
}

/// One watch. A client resumes with another one, after the last completed revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watched {
    /// The keys.
    pub prefix: String,
    /// The first revision.
    pub from: u64,
    /// The messages, with the times of their arrival.
    pub messages: Vec<(Micros, Message)>,
}

impl Watched {
    /// The revision up to which it has all events.
    pub fn completed(&self) -> u64 {
        let completed = |(_, message): &(Micros, Message)| {
            if let Message::Completed(revision) = message { Some(*revision) } else { None }
        };
        self.messages.iter().rev().find_map(completed).unwrap_or(self.from - 1)
    }
}

/// The contents of a cache of [`ACCOUNTS`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// The revision that the cache reported.
    pub revision: u64,
    /// The keys.
    pub keys: BTreeMap<String, Found>,
}

/// What one cache has shown during the run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cached {
    /// Name of the client.
    pub client: String,
    /// The snapshots, with the times at which they were first seen.
    pub snapshots: Vec<(Micros, Snapshot)>,
}

/// A client that has held [`SEMAPHORE`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admission {
    /// Its key.
    pub key: String,
    /// Its token.
    pub token: u64,
    /// Its limit.
    pub limit: usize,
    /// The revision of the response that admitted it.
    pub revision: u64,
    /// When it had that response.
    pub from: Micros,
    /// When it began to release the lock, or its lease may have ended.
    pub until: Micros,
}

/// The record of these clients.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Coordination {
    /// The requests, in the order in which they ended.
    pub exchanges: Vec<Exchange>,
    /// The watches.
    pub watches: Vec<Watched>,
    /// The caches.
    #[serde(default)]
    pub caches: Vec<Cached>,
    /// The holders of the semaphore. Only the torture has such clients.
    #[serde(default)]
    pub admissions: Vec<Admission>,
}

/// The events of all keys, joined from the watches. The checkers check it against each watch and each request.
#[derive(Debug, Default)]
pub struct History<'a> {
    /// The events by revision.
    pub changes: BTreeMap<u64, Vec<&'a Change>>,
    /// It has no gap up to this revision. A full disk may drop later ones before a watch has seen them.
    pub until: u64,
}

impl Coordination {
    /// The watches of all keys that continue each other, each with the last revision before it.
    fn joined(&self) -> (Vec<(u64, &Watched)>, u64) {
        let mut all: Vec<&Watched> = self.watches.iter().filter(|watch| watch.prefix == ALL).collect();
        all.sort_by_key(|watch| watch.from);
        let mut joined = Vec::new();
        let mut until = 0;
        for watch in all {
            if watch.from <= until + 1 && watch.completed() > until {
                joined.push((until, watch));
                until = watch.completed();
            }
        }
        (joined, until)
    }

    /// The successful requests and the events, for messages.
    pub fn counts(&self) -> String {
        let count = |of: fn(&Exchange) -> bool| self.exchanges.iter().filter(|done| of(done)).count();
        let txns = count(|done| matches!((&done.invocation, &done.reply), (Invocation::Txn(..), Reply::Listed(..))));
        let leases = count(|done| matches!(done.reply, Reply::Granted(_)));
        let locks = count(|done| matches!(done.reply, Reply::Locked(..)));
        let events = self
            .watches
            .iter()
            .flat_map(|watch| &watch.messages)
            .filter(|(_, message)| matches!(message, Message::Event(_)))
            .count();
        format!(
            "{txns} transactions, {leases} leases, {locks} locks, {events} events in {} watches",
            self.watches.len()
        )
    }

    /// The history.
    pub fn history(&self) -> History<'_> {
        let (joined, until) = self.joined();
        let mut changes = BTreeMap::<u64, Vec<&Change>>::new();
        for (known, watch) in joined {
            let new = known + 1..=watch.completed();
            for (_, message) in &watch.messages {
                if let Message::Event(change) = message
                    && new.contains(&change.revision)
                {
                    changes.entry(change.revision).or_default().push(change);
                }
            }
        }
        History { changes, until }
    }
}

impl History<'_> {
    /// The keys with a prefix at each revision that changed them.
    pub fn states(&self, prefix: &str) -> BTreeMap<u64, BTreeMap<String, Found>> {
        let mut states = BTreeMap::from([(0, BTreeMap::new())]);
        let mut state = BTreeMap::new();
        for change in self.changes.values().flatten().filter(|change| change.key.starts_with(prefix)) {
            state.remove(&change.key);
            state.extend(
                change.value.clone().map(|value| (change.key.clone(), Found { value, revision: change.revision })),
            );
            states.insert(change.revision, state.clone());
        }
        states
    }
}

/// Sends a client's requests to the nodes, and gives access to the record.
pub trait Transport: Sync {
    /// The time of the run.
    fn now(&self) -> Micros;
    /// Changes the record.
    fn record<T>(&self, change: impl FnOnce(&mut Coordination) -> T) -> T;
    /// Sends a request. `node` may be any number, and is taken modulo the number of nodes.
    fn send(&self, node: usize, invocation: &Invocation) -> impl Future<Output = Reply> + Send;
    /// Passes on the messages of a watch with previous values, until it ends.
    fn watch(
        &self,
        node: usize,
        prefix: &str,
        from: u64,
        emit: impl FnMut(Message) + Send,
    ) -> impl Future<Output = ()> + Send;
}

pub(super) async fn ask(transport: &impl Transport, node: usize, invocation: Invocation) -> Reply {
    let began = transport.now();
    let reply = transport.send(node, &invocation).await;
    let exchange = Exchange { began, ended: transport.now(), invocation, reply: reply.clone() };
    transport.record(|record| record.exchanges.push(exchange));
    reply
}

/// Runs one client of each kind until `stop` is set.
pub async fn work(transport: &impl Transport, seed: u64, client: usize, stop: &AtomicBool) {
    let goes_on = || !stop.load(Ordering::Relaxed);
    let watching = async {
        let mut rng = rng(seed, client, 1);
        let mut from = 1;
        while goes_on() {
            let node = rng.random_range(0..60);
            let time = Duration::from_millis(rng.random_range(200..3_000));
            from = follow(transport, node, [ALL, ACCOUNTS][client % 2], from, time).await;
        }
    };
    tokio::join!(
        transact(transport, client, rng(seed, client, 2), goes_on),
        lease(transport, client, rng(seed, client, 3), goes_on),
        lock(transport, client, rng(seed, client, 4), goes_on),
        super::impatient::work(transport, client, rng(seed, client, 9), goes_on),
        watching
    );
}

/// Runs transactions, competes for the lock and watches until `stop` is set. Unlike [`work`], it leaves leases and the
/// resumption of its watch to the client library behind the transport.
pub async fn work_through_library(transport: &impl Transport, seed: u64, client: usize, stop: &AtomicBool) {
    let goes_on = || !stop.load(Ordering::Relaxed);
    let transactions = transact(transport, client, rng(seed, client, 2), goes_on);
    let locks = lock(transport, client, rng(seed, client, 4), goes_on);
    tokio::select! {
        _ = async { tokio::join!(transactions, locks) } => {}
        () = watch_throughout(transport) => {}
    }
}

/// Returns the random generator for one kind of work of a client.
fn rng(seed: u64, client: usize, kind: u64) -> StdRng {
    StdRng::seed_from_u64(seed ^ ((client as u64 + 1) << 40) ^ (kind << 56))
}

/// Watches all keys until it is dropped, and leaves it to the transport to resume.
pub async fn watch_throughout(transport: &impl Transport) {
    let mut from = 1;
    loop {
        from = follow(transport, 0, ALL, from, Duration::MAX).await;
    }
}

/// Watches for some time, and returns the revision from which to resume.
async fn follow(transport: &impl Transport, node: usize, prefix: &str, from: u64, time: Duration) -> u64 {
    let at = transport.record(|record| {
        record.watches.push(Watched { prefix: prefix.to_owned(), from, messages: Vec::new() });
        record.watches.len() - 1
    });
    let emit = |message| {
        let now = transport.now();
        transport.record(|record| record.watches[at].messages.push((now, message)));
    };
    if timeout(time, transport.watch(node, prefix, from, emit)).await.is_ok() {
        sleep(PACE).await;
    }
    transport.record(|record| match record.watches[at].messages.last() {
        Some((_, Message::Compacted(oldest))) => *oldest,
        _ => record.watches[at].completed() + 1,
    })
}

async fn transact(transport: &impl Transport, client: usize, mut rng: StdRng, goes_on: impl Fn() -> bool) {
    let mut known = BTreeMap::<String, Found>::new();
    let mut latest = 1_u64;
    for number in (0..).take_while(|_| goes_on()) {
        let [one, other] = [0, 1].map(|half| format!("{ACCOUNTS}{}", 2 * half + rng.random_range(0..2)));
        let expected = [&one, &other].map(|key| (key.clone(), known.get(key).map_or(0, |found| found.revision)));
        let value = Some(format!("{client}-{number}"));
        let wanted = match rng.random_range(0..40) {
            // Other watches may be behind, and then have to start again.
            0 => Invocation::Compact(
                transport.record(|record| record.joined().1).saturating_sub(rng.random_range(0..200)),
            ),
            1..8 => Invocation::ListAt(latest.saturating_sub(rng.random_range(0..100))),
            8..20 => Invocation::Txn(expected.into(), Vec::new()),
            kind => Invocation::Txn(expected.into(), vec![(one, value.clone()), (other, value.filter(|_| kind > 23))]),
        };
        let is_txn = matches!(wanted, Invocation::Txn(..));
        if let (Reply::Listed(_, revision, found), true) =
            (ask(transport, client + rng.random_range(0..2), wanted).await, is_txn)
        {
            known = found.into_iter().collect();
            latest = revision;
        }
        sleep(PACE).await;
    }
}

async fn lease(transport: &impl Transport, client: usize, mut rng: StdRng, goes_on: impl Fn() -> bool) {
    for number in (0..).take_while(|_| goes_on()) {
        let lease = match rng.random_ratio(1, 3) {
            true => None,
            false => {
                if let Reply::Granted(id) = ask(transport, client, Invocation::Grant).await {
                    Some(id)
                } else {
                    None
                }
            }
        };
        ask(transport, client, Invocation::Attach(format!("{LEASED}{client}-{number}"), lease)).await;
        for _ in (0..rng.random_range(1..5)).take_while(|_| goes_on()) {
            sleep(TTL.mul_f64(rng.random_range(0.05..0.6))).await;
            if let Some(id) = lease {
                ask(transport, rng.random_range(0..60), Invocation::Renew(id)).await;
            }
        }
    }
}

async fn lock(transport: &impl Transport, client: usize, mut rng: StdRng, goes_on: impl Fn() -> bool) {
    while goes_on() {
        if let Reply::Locked(token, lease) = ask(transport, client, Invocation::Lock).await {
            // Now and then the holder is paused until it has lost the lock.
            let is_paused = rng.random_ratio(1, 12);
            sleep(if is_paused { TTL + 3 * PACE } else { PACE }).await;
            ask(transport, client, Invocation::Renew(lease)).await;
            let held = (format!("{QUEUE}{lease}"), token);
            ask(transport, client, Invocation::Txn(vec![held], vec![(FENCED.to_owned(), Some(token.to_string()))]))
                .await;
            ask(transport, client, Invocation::Unlock(token)).await;
        }
        sleep(3 * PACE).await;
    }
}

/// After all faults and clients: watches until every lease has ended, so that the history is complete.
///
/// # Errors
/// When a key with a lease is left after 30 s.
pub async fn finish(transport: &impl Transport) -> Result<(), String> {
    let mut from = transport.record(|record| record.joined().1) + 1;
    let mut left = Vec::new();
    for node in 0..60 {
        let Reply::Listed(_, revision, _) = ask(transport, node, Invocation::Txn(Vec::new(), Vec::new())).await else {
            continue;
        };
        from = follow(transport, node, ALL, from, 5 * PACE).await;
        let is_done = transport.record(|record| {
            let history = record.history();
            let last = |prefix| history.states(prefix).pop_last().unwrap_or_default().1.into_keys();
            left = [LEASED, QUEUE, SEMAPHORE_QUEUE].into_iter().flat_map(last).collect();
            // After a gap, only time can tell.
            if history.until + 1 < from { node >= 16 } else { left.is_empty() && history.until >= revision }
        });
        if is_done {
            return Ok(());
        }
    }
    Err(format!("the watch came to revision {from}, and these keys have not expired: {left:?}"))
}
