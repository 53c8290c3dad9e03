//! Reads of one key, and how fresh a read must be.

use std::collections::{BTreeMap, BTreeSet};
use std::future::IntoFuture;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use reqwest::StatusCode;
use reqwest::header::CONTENT_TYPE;
use tokio::time::Instant;
use uuid::Uuid;

use super::write::CallFuture;
use crate::api::cluster::Revision;
use crate::api::kv::Consistency;
use crate::api::lease::LeaseId;
use crate::api::quantity::Span;
use crate::api::time::Time;
use crate::api::watch::History;
use crate::api::{ErrorCode, Key, header};
use crate::http::client::Client;
use crate::http::error::Error;
use crate::http::race::first_success;
use crate::http::routing::routes::{Destination, Endpoint};
use crate::http::transport::target::RequestTarget;
use crate::http::transport::{Request, Response};

/// How much longer a local read may take, while the client looks for a node that has a leader.
const SEARCH_TIMEOUT: Duration = Duration::from_millis(500);
/// The number of concurrent requests that fetch what a node of release 5.0 cannot put into a page.
pub(super) const MAX_CONCURRENT_READS: usize = 16;

/// A key's value and its revisions.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Entry {
    /// The key.
    pub key: Key,
    /// The value; empty in a listing without values.
    pub value: Bytes,
    /// The content type of the value. It is `None` for `application/octet-stream`, which is the default.
    pub content_type: Option<String>,
    /// The revision that created the key.
    pub create_revision: u64,
    /// The revision that last modified the key. Pass it to [`Put::if_revision`](crate::http::Put::if_revision) for a
    /// compare-and-swap.
    pub modify_revision: u64,
    /// The number of writes to the key since it was created, starting at 1.
    pub version: u64,
    /// The lease that the key is attached to.
    pub lease: Option<LeaseId>,
    /// The time until the key expires. Only a read with [`Get::with_ttl`] or
    /// [`ListBuilder::with_ttl`](crate::http::ListBuilder::with_ttl) fills in this field.
    pub ttl: Option<Duration>,
    /// Whether this is a common prefix in a listing with a [delimiter](crate::http::ListBuilder::delimiter). Its value
    /// is then empty, and its revisions are 0.
    pub is_prefix: bool,
    /// Which node served the entry, and how fresh the entry is.
    pub read: ReadInfo,
}

/// Which node served a read, and how fresh the result is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReadInfo {
    /// The node that responded.
    pub node: Option<Uuid>,
    /// The leader that it follows. A node without a leader may be cut off from the cluster.
    pub leader: Option<Uuid>,
    /// The revision that the node had applied.
    pub revision: u64,
    /// An upper bound on how stale the result is, or `None` if the node cannot give one.
    pub staleness: Option<Duration>,
}

impl ReadInfo {
    pub(crate) fn from_response(response: &Response) -> Self {
        Self {
            node: response.header_uuid(header::NODE),
            leader: response.header_uuid(header::LEADER),
            revision: response.header_number(header::REVISION).unwrap_or_default(),
            staleness: response.header_number(header::STALENESS_MS).map(Duration::from_millis),
        }
    }
}

/// How fresh a read must be.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Freshness {
    pub(crate) consistency: Option<Consistency>,
    pub(crate) max_staleness: Option<Duration>,
    pub(crate) min_revision: Option<u64>,
    /// The revision to read at, instead of the latest.
    pub(crate) revision: Option<u64>,
}

impl Freshness {
    pub(crate) const LOCAL: Self =
        Self { consistency: Some(Consistency::Local), max_staleness: None, min_revision: None, revision: None };

    fn consistency(self, client: &Client) -> Consistency {
        let is_bounded = self.max_staleness.is_some() || self.min_revision.is_some() || self.revision.is_some();
        self.consistency.unwrap_or(if is_bounded { Consistency::Local } else { client.consistency() })
    }

    /// Returns a read of `target` with these requirements. With read-your-writes, a local read also requires
    /// the highest revision that the client has seen.
    pub(crate) fn to_request(self, target: RequestTarget, client: &Client) -> Request {
        let consistency = self.consistency(client);
        let target = target
            .with_optional_query("revision", self.revision)
            .with_query("consistency", consistency)
            .with_optional_query("max_staleness", self.max_staleness.map(Span));
        Request {
            may_wait_on_node: true,
            min_revision: self.min_revision.unwrap_or(0),
            reads_own_writes: client.shared.settings.read_your_writes && consistency == Consistency::Local,
            ..Request::get(target.into_string())
        }
    }
}

/// Options that every read has.
macro_rules! read_options {
    ($type:ident) => {
        impl $type {
            /// Overrides [the client's consistency](crate::Builder::consistency) for this read.
            pub fn consistency(mut self, consistency: Consistency) -> Self {
                self.freshness.consistency = Some(consistency);
                self
            }

            /// Makes this a local read that is at most this stale. A node that cannot prove that checks with a quorum.
            pub fn max_staleness(mut self, age: Duration) -> Self {
                self.freshness.max_staleness = Some(age);
                self
            }

            /// Reads the state as of this revision, which needs no quorum. Fails with [`Error::Compacted`] if the history
            /// no longer has it.
            pub fn revision(mut self, revision: u64) -> Self {
                self.freshness.revision = Some(revision);
                self
            }

            /// Also returns [the time until each key expires](crate::Entry::ttl). For keys with a TTL or a lease, this
            /// needs the leader, even in a local read.
            ///
            /// The time is what the key's lease has left now. At an old revision, and so in a listing, it is zero if the
            /// lease has ended since. A key's TTL also ends when the key is overwritten.
            pub fn with_ttl(mut self) -> Self {
                self.with_ttl = true;
                self
            }

            /// Sets the timeout of the call, including retries. For a listing, it applies to each page.
            pub fn timeout(mut self, timeout: Duration) -> Self {
                self.timeout = Some(timeout);
                self
            }
        }
    };
}

pub(crate) use read_options;

read_options!(Get);

/// A read of a key; await it. The result is `None` if the key is absent. See [`Client::get`].
#[derive(Debug, Clone)]
#[must_use = "nothing is sent until it is awaited"]
pub struct Get {
    client: Client,
    key: Result<Key, Error>,
    with_ttl: bool,
    freshness: Freshness,
    timeout: Option<Duration>,
}

impl Client {
    /// Reads a key. By default, the read includes every write that was acknowledged to any client before it began.
    ///
    /// # Errors
    /// A missing key is not an error.
    ///
    /// - [`Error::Invalid`] if the key is empty, too long, `.` or `..`.
    /// - [`Error::Compacted`] if the history no longer has [`Get::revision`], and [`ErrorCode::BadRequest`] if that
    ///   revision is in the future.
    /// - The [common errors](Error#common-errors).
    pub fn get(&self, key: impl Into<Key>) -> Get {
        let key = Key::new(key).map_err(Error::from);
        Get { client: self.clone(), key, with_ttl: false, freshness: Freshness::default(), timeout: None }
    }

    /// Returns a page of the changes of a key, newest first, up to `revision` or the latest. For the next page, pass
    /// [`History::next`].
    ///
    /// # Errors
    /// - [`Error::Invalid`] if the key is empty, too long, `.` or `..`.
    /// - [`Error::Compacted`] if the history no longer has `revision`, and [`ErrorCode::BadRequest`] if that revision
    ///   is in the future.
    /// - The [common errors](Error#common-errors).
    pub async fn history(&self, key: impl Into<Key>, revision: Option<u64>) -> Result<History, Error> {
        let target = RequestTarget::new(format!("/history/{}", Key::new(key)?.to_path()));
        self.read_keys(target, Freshness { revision, ..Freshness::default() }, None).await?.into_json()
    }

    /// Returns the last revision before `time`, or the latest revision if `time` is `None`.
    ///
    /// # Errors
    /// [`ErrorCode::BadRequest`] if the time is ambiguous, in the future or older than the history, and the
    /// [common errors](Error#common-errors).
    pub async fn revision_at(&self, time: Option<Time>) -> Result<u64, Error> {
        let response = self
            .send_read(RequestTarget::new("/revision").with_optional_query("time", time), Destination::Leader)
            .await?;
        response.into_json().map(|Revision { revision, .. }| revision)
    }

    /// Sends a read of `/kv` to any node. A node without a leader may be cut off, so a local read then also asks the others.
    pub(crate) async fn read_keys(
        &self,
        target: RequestTarget,
        freshness: Freshness,
        within: Option<Duration>,
    ) -> Result<Response, Error> {
        let request = freshness.to_request(target, self);
        let response = self.send_with_retries(&request, Destination::Any, within).await?;
        if freshness.consistency(self) == Consistency::Linearizable || response.header_text(header::LEADER).is_some() {
            return Ok(response);
        }
        Ok(Box::pin(self.read_from_node_with_leader(request, &response.endpoint)).await.unwrap_or(response))
    }

    /// Like [`Self::read_keys`], and asks for the TTLs if `with_ttl` is set. Also returns whether the caller must
    /// [look them up](Self::look_up_ttls), because the node runs release 5.0, which rejects the parameter.
    pub(super) async fn read_keys_and_ttls(
        &self,
        target: RequestTarget,
        with_ttl: bool,
        freshness: Freshness,
        within: Option<Duration>,
    ) -> Result<(Response, bool), Error> {
        if with_ttl {
            match self.read_keys(target.clone().with_query("with_ttl", true), freshness, within).await {
                Err(error) if error.code() == Some(ErrorCode::BadRequest) => {}
                response => return Ok((response?, false)),
            }
        }
        Ok((self.read_keys(target, freshness, within).await?, with_ttl))
    }

    /// Fills in the TTLs with one request for each lease.
    pub(super) async fn look_up_ttls(&self, entries: &mut [Entry]) -> Result<(), Error> {
        let leases = BTreeSet::from_iter(entries.iter().filter_map(|entry| entry.lease));
        let lookups = stream::iter(leases).map(|id| async move {
            let remaining_ms = self.lease_info(id, None).await?.map_or(0, |info| info.remaining_ms);
            Ok::<_, Error>((id, Duration::from_millis(remaining_ms)))
        });
        let ttls: BTreeMap<LeaseId, Duration> = lookups.buffer_unordered(MAX_CONCURRENT_READS).try_collect().await?;
        for entry in entries {
            entry.ttl = entry.lease.map(|id| ttls[&id]);
        }
        Ok(())
    }

    /// Repeats a read on the nodes other than `leaderless`, and moves the client to the first one that has a leader.
    async fn read_from_node_with_leader(&self, request: Request, leaderless: &str) -> Option<Response> {
        let others = self.lock_routes().begin_search_for_leader(leaderless, Instant::now());
        let request = Request { cluster: self.cluster_id(), min_revision: self.min_revision_for(&request), ..request };
        let deadline = Instant::now() + SEARCH_TIMEOUT;
        let ask = async |node: &Endpoint| {
            let request = Request { activity: Arc::default(), ..request.clone() };
            let response = self.send_attempt(node, &request, Destination::Leader, deadline).await.ok();
            response.filter(|response| response.header_text(header::LEADER).is_some()).ok_or(())
        };
        let found = first_success(others.iter().map(ask).collect(), SEARCH_TIMEOUT / 10).await.ok()?;
        self.lock_routes().record_response(&found.endpoint, Destination::Any, None, None);
        Some(found)
    }

    /// Sends a read that may wait for a leader or a revision.
    pub(crate) async fn send_read(&self, target: RequestTarget, destination: Destination) -> Result<Response, Error> {
        self.send_with_retries(
            &Request { may_wait_on_node: true, ..Request::get(target.into_string()) },
            destination,
            None,
        )
        .await
    }
}

impl Get {
    /// Makes this a local read that waits until the responding node has applied this revision.
    pub fn min_revision(mut self, revision: u64) -> Self {
        self.freshness.min_revision = Some(revision);
        self
    }

    async fn send(self) -> Result<Option<Entry>, Error> {
        let key = self.key?;
        let target = RequestTarget::new(format!("/kv/{}", key.to_path()));
        let (response, lacks_ttl) =
            self.client.read_keys_and_ttls(target, self.with_ttl, self.freshness, self.timeout).await?;
        if response.status == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        let (Some(modified), Some(created)) =
            (response.etag_revision(), response.header_number(header::CREATE_REVISION))
        else {
            return Err(response.invalid_response_error(false, "missing revision headers".to_owned()));
        };
        let mut entry = Entry {
            is_prefix: false,
            key,
            content_type: unless_default(response.header_text(CONTENT_TYPE.as_str()).map(str::to_owned)),
            create_revision: created,
            modify_revision: modified,
            version: response.header_number(header::KEY_VERSION).unwrap_or_default(),
            lease: response.header_text(header::LEASE).and_then(|id| id.parse().ok()),
            ttl: response.header_number(header::TTL_MS).map(Duration::from_millis),
            read: ReadInfo::from_response(&response),
            value: response.body,
        };
        if lacks_ttl {
            Box::pin(self.client.look_up_ttls(std::slice::from_mut(&mut entry))).await?;
        }
        Ok(Some(entry))
    }
}

/// A read of one key cannot tell the default content type from none, so no entry does.
pub(super) fn unless_default(content_type: Option<String>) -> Option<String> {
    content_type.filter(|it| it != "application/octet-stream")
}

impl IntoFuture for Get {
    type Output = Result<Option<Entry>, Error>;
    type IntoFuture = CallFuture<Option<Entry>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(session: bool) -> Client {
        let client = Client::builder().endpoint("127.0.0.1:1").read_your_writes(session).build().unwrap();
        client.observe_revision(Some(7));
        client.observe_revision(Some(5));
        client
    }

    #[test]
    fn every_read_names_its_consistency_and_a_local_one_asks_for_what_was_seen_before() {
        let unset = Freshness::default();
        for (session, freshness, query, revision) in [
            (true, unset, "/?consistency=linearizable", 0),
            (true, Freshness::LOCAL, "/?consistency=local", 7),
            (true, Freshness { min_revision: Some(9), ..unset }, "/?consistency=local", 9),
            (false, Freshness::LOCAL, "/?consistency=local", 0),
        ] {
            let client = client(session);
            let request = freshness.to_request(RequestTarget::new("/"), &client);
            assert_eq!((request.target.as_str(), client.min_revision_for(&request)), (query, revision));
        }
    }
}
