//! The client library: a [`Client`] for programs that keep data in Muster.
//!
//! It uses the HTTP API and hides from its caller that there are several nodes. It caches no values.
//!
//! ```no_run
//! # async fn example() -> Result<(), muster_client::Error> {
//! let client = muster_client::Client::builder().endpoint("http://127.0.0.1:8050").build()?;
//! client.put("greeting", "hello").await?;
//! if let Some(entry) = client.get("greeting").await? {
//!     client.put("greeting", "hello again").if_revision(entry.modify_revision).await?;
//! }
//! # Ok(())
//! # }
//! ```
//!
//! **Discovery.** Give endpoints, registries, or both ([`Builder`]). Any node names the others. Writes go to the leader
//! once it is known. The client pauses a node that does not answer, each time for twice as long.
//!
//! **Retries.** The client repeats a call until it succeeds or its deadline passes. Each write has a number in the
//! client's session, the same on every retry, so the cluster applies it once. After eight minutes the client stops
//! repeating a write, because the cluster might no longer recognise it. If no node has ever answered, a call fails at
//! once.
//!
//! **Silent nodes.** If a node does not answer within 300 ms ([`Builder::hedge_after`]), the client also asks another,
//! and takes the first answer.
//!
//! **Outcome of a write.** `Ok` means that a majority has it on disk. Otherwise [`Error::outcome`] says whether it was
//! certainly not applied, or whether the outcome is unknown.
//!
//! **One cluster.** A client never mixes the nodes of two clusters, and uses the cluster that the registry records. If a
//! restore replaces its cluster, one call fails with [`Error::ClusterReplaced`], and later calls use the new cluster.
//!
//! **Freshness of a read.** A read sees at least everything that this client and its clones wrote or read before,
//! whichever node answers. [`Get::linearizable`] sees every write that was acknowledged to any client before.
//! [`Get::max_staleness`] limits the age of what it sees.
//!
//! ```no_run
//! # use std::time::Duration;
//! # use muster_client::{Client, Error, api::Outcome};
//! # async fn example() -> Result<(), Error> {
//! let client = Client::builder().registry("http://10.0.0.1:8080").timeout(Duration::from_secs(3)).build()?;
//! match client.put("lock", "me").if_absent().await {
//!     Ok(done) => println!("mine since revision {}", done.revision),
//!     Err(Error::ConditionFailed { current }) => println!("taken since revision {current:?}"),
//!     Err(error) if error.outcome() == Outcome::Unknown => println!("read the key to find out: {error}"),
//!     Err(error) => return Err(error),
//! }
//! let mut sessions = client.list("session/").keys_only();
//! while let Some(entry) = sessions.next().await? {
//!     println!("{}", entry.key);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! **Beyond single keys.** See [`Client::txn`], [`Client::watch`], [`Client::lease`], [`Client::lock`] and
//! [`Client::election`].
//!
//! **Users and TLS.** [`Builder::credentials`] takes a password or a token, certificates, and the token of registries.
//!
//! **The ring.** All of this is about the log keyspace, `/kv`. [`Client::ring`] returns the other one, `/d`, which is for
//! many independent keys.
//!
//! To read the code, start with the loop in `client.rs`. `routes.rs` chooses the node and `retry.rs` decides about
//! retries, both without a network. No type of `reqwest` is in a public signature.

mod backup;
mod builder;
mod client;
mod cluster;
mod credentials;
mod discovery;
mod error;
mod forward;
mod hedge;
mod lease;
mod list;
mod lock;
mod moment;
mod outgoing;
mod overviews;
mod owners;
mod pin;
mod read;
mod registry;
mod retry;
mod ring;
mod routes;
mod seen;
mod session;
mod target;
mod transport;
mod users;
mod watch;
mod write;

pub use backup::{BackupError, BackupOptions};
pub use builder::Builder;
pub use client::Client;
pub use credentials::{Credentials, Login};
pub use error::{Error, Retry, Tried};
pub use forward::{Forwarded, Headers};
pub use lease::Lease;
pub use list::List;
pub use lock::{Election, Lock, Locking};
pub use read::{Entry, Get, ReadInfo};
pub use registry::{Recorded, Registry};
pub use ring::{Consistency, RingClient, RingEntry, RingGet, RingStored, RingWrite};
pub use watch::Watch;
pub use write::{Delete, DeletePrefix, Put, Txn};
