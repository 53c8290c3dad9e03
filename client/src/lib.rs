//! The Muster client library: a [`Client`] for programs that keep data in Muster.
//!
//! It uses the HTTP API, and handles discovery, failover and retries. It caches values only on request. [`api`] has
//! the requests and responses as they go over the wire.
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
//! **Discovery.** Configure endpoints, registries or both ([`Builder`], [`Builder::from_env`]). The client
//! learns the other nodes from any node it reaches, and sends writes to the leader once it knows the leader. It avoids an
//! unresponsive node with exponential backoff.
//!
//! **Retries.** The client retries a call until it succeeds or its deadline passes. Each write carries a sequence
//! number in the client's session, which lets the cluster deduplicate retries. A write is retried for at most eight
//! minutes, because the cluster might not recognize it after that. If no node has ever responded, a call fails
//! immediately, unless you set [`Builder::wait_for_ready`].
//!
//! **Hedging.** If a node does not respond within 300 ms ([`Builder::hedge_after`]), the client also sends the request
//! to another node and takes the first response.
//!
//! **Slow networks.** A name lookup, an upload that makes progress, and a registry may take the whole timeout of a
//! call. The client keeps the last good addresses of each name, and fails over between them.
//!
//! **Outcome of a write.** `Ok` means that a quorum has the write on disk. After an error, [`Error::outcome`] says
//! whether the write was definitely not applied or its outcome is unknown.
//!
//! **One cluster.** A client never mixes the nodes of two clusters. If it has a registry, it uses the cluster whose id
//! is in the registry's bootstrap record. If a restore replaces its cluster, one call fails with
//! [`Error::ClusterReplaced`], and later calls use the new cluster.
//!
//! **Freshness of a read.** A read is linearizable: it sees every write that was acknowledged to any client before, and
//! needs a quorum. With [`Consistency::Local`], a node responds from its own copy, which includes at
//! least what this client has written or read. The client then prefers a node that has a leader, and [`Entry::read`] says how
//! stale the result may be. [`Get::max_staleness`] limits that.
//!
//! ```no_run
//! # use std::time::Duration;
//! # use futures_util::TryStreamExt;
//! # use muster_client::{Client, Error, Outcome};
//! # async fn example() -> Result<(), Error> {
//! let client = Client::builder().registry("http://10.0.0.1:8080").timeout(Duration::from_secs(3)).build()?;
//! match client.put("lock", "me").if_absent().await {
//!     Ok(done) => println!("mine since revision {}", done.revision),
//!     Err(Error::ConditionFailed { current }) => println!("taken since revision {current:?}"),
//!     Err(error) if error.outcome() == Outcome::Unknown => println!("read the key to find out: {error}"),
//!     Err(error) => return Err(error),
//! }
//! let mut sessions = client.list("session/").keys_only().await?;
//! while let Some(entry) = sessions.try_next().await? {
//!     println!("{}", entry.key);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! **Values.** [`Client::update`] and [`Client::increment`] change a value atomically. [`Client::put_json`] and
//! [`Entry::json`] convert values with serde.
//!
//! **Beyond single keys.** See [`Client::txn`], [`Client::watch_prefix`], [`Client::lease`], [`Client::lock`] and
//! [`Client::election`]. [`Client::cache`] keeps a prefix in memory, and [`Client::register`] keeps a service's address
//! in the store.
//!
//! **Administration.** [`Client::admin`] has the calls for operators.
//!
//! **Users and TLS.** [`Builder::credentials`] takes a password or a token, and certificates.
//! Certificates and keys can come from files or from memory ([`Source`]).
//!
//! **The ring.** Everything above applies to the log keyspace, `/kv`. [`Client::ring`] gives access to the ring
//! keyspace, `/d`, which is meant for large numbers of independent keys.
//!
//! To read the code, start with the retry loop in `http/client.rs`. `operations/` builds the requests, `routing/` chooses
//! the node and decides on retries, and `transport/` sends a single request. No `reqwest` type is in a public
//! signature.
#![warn(clippy::missing_errors_doc)]

mod http;

pub use http::*;
pub use muster_api as api;
pub use muster_api::kv::Consistency;
pub use muster_api::lease::LeaseId;
pub use muster_api::txn::{Condition, Operation};
pub use muster_api::watch::Event;
pub use muster_api::{ErrorCode, Key, Outcome};
