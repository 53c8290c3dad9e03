//! Shares a server among its clients by the cost of their work.
//!
//! ```text
//! flood  ■■■■■■■■■■ ─┐
//!                    ├─> FairQueue ─> ■ ■ ■ □ ■ ─> a thread, or the log
//! quiet           □ ─┘
//! ```
//!
//! [`FairQueue`] and [`RecentUsage`] are cores without I/O or a clock. [`FairSemaphore`] puts the queue in front of a
//! resource. The client is task-local, in an [`Account`], so it doesn't have to be passed as an argument.

mod queue;
mod semaphore;
mod usage;

use std::cell::Cell;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

pub use queue::FairQueue;
pub use semaphore::{FairPermit, FairSemaphore};
pub use usage::RecentUsage;

tokio::task_local! {
    static CURRENT: Rc<Account>;
}

/// The party that is charged for a piece of work.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ClientId {
    /// The server itself.
    Internal,
    /// Another node, for all the clients whose work it forwards.
    Node(u128),
    /// A user whose credentials were verified, by the hash of the name.
    User(u64),
    /// Any other client.
    Address(IpAddr),
}

impl ClientId {
    /// Returns the id of a user.
    pub fn of_user(name: &str) -> Self {
        Self::User(BuildHasherDefault::<DefaultHasher>::default().hash_one(name))
    }

    /// Returns the id of a client without a user. The port is ignored.
    pub fn of_address(address: Option<SocketAddr>) -> Self {
        address.map_or(Self::Internal, |address| Self::Address(address.ip()))
    }

    /// Returns the client of the current [`Account`], or [`Self::Internal`] if there is none.
    pub fn current() -> Self {
        CURRENT.try_with(|account| account.client.get()).unwrap_or(Self::Internal)
    }
}

/// The client of a connection or of a request, and the time that its work has spent in queues.
#[derive(Debug)]
pub struct Account {
    client: Cell<ClientId>,
    queued: Cell<Duration>,
    /// For a request, the account of its connection.
    parent: Option<Rc<Account>>,
}

impl Account {
    /// Creates an account within the current account, if there is one.
    pub fn new(client: ClientId) -> Rc<Self> {
        Rc::new(Self { client: client.into(), queued: Cell::default(), parent: CURRENT.try_with(Rc::clone).ok() })
    }

    /// Runs `work` with this account as the current account.
    pub fn scope<F: Future>(self: Rc<Self>, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, work)
    }

    /// Like [`Self::scope`], for one step of a stream.
    pub fn enter<R>(self: Rc<Self>, step: impl FnOnce() -> R) -> R {
        CURRENT.sync_scope(self, step)
    }

    /// Returns the time that this account and its parents have spent in queues, and resets it.
    pub fn take_queued_time(&self) -> Duration {
        self.queued.take() + self.parent.as_ref().map_or(Duration::ZERO, |parent| parent.take_queued_time())
    }
}

/// Charges the rest of the current request to `client`, and also its connection until another request is identified.
pub fn identify_client(client: ClientId) {
    let _: Result<_, _> = CURRENT.try_with(|account| {
        for account in std::iter::successors(Some(account), |account| account.parent.as_ref()) {
            account.client.set(client);
        }
    });
}

/// Adds time in a queue to the current account, if there is one.
pub fn record_queued_time(time: Duration) {
    let _: Result<_, _> = CURRENT.try_with(|account| account.queued.set(account.queued.get() + time));
}
