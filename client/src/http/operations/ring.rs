//! The ring keyspace: reads and writes of `/d`, and its layout.

use std::fmt;
use std::future::IntoFuture;
use std::str::FromStr;
use std::time::Duration;

use bytes::Bytes;
use reqwest::header::{CONTENT_TYPE, HeaderName};
use reqwest::{Method, StatusCode};
use uuid::Uuid;

use super::write::{CallFuture, WriteBuilder};
#[cfg(doc)]
use crate::api::ErrorCode;
use crate::api::lease::MIN_TTL;
use crate::api::quantity::Span;
use crate::api::ring::{ForgetRequest, KeyOwners, Ring, Sibling, Siblings};
use crate::api::{Key, header};
use crate::http::client::Client;
use crate::http::error::Error;
use crate::http::transport::target::{RequestTarget, append_query_param};
use crate::http::transport::{Request, Response, ServerKind};

const CONTEXT: HeaderName = HeaderName::from_static(header::CONTEXT);
const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static(header::IDEMPOTENCY_KEY);

/// The ring keyspace, `/d`. Each key is on three nodes, which need no leader to read and write it.
///
/// The client sends each request straight to an owner of the key. It fetches the slot table in the background after its
/// second request. Until then it sends requests to any node, which forwards them. The client also falls back to any
/// node if no owner is reachable, or if [discovery](crate::http::Builder::discovery) is off.
///
/// Clients may write a key at the same time. So each read returns a *context*, which identifies the values that were
/// read. A write with this context replaces those values, and keeps any that were written later:
///
/// ```no_run
/// # async fn example(client: muster_client::Client) -> Result<(), muster_client::Error> {
/// let ring = client.ring();
/// let carts = ring.get("cart/7").siblings().await?;
/// let mut items: Vec<u8> = carts.iter().flat_map(|cart| cart.value.clone().unwrap_or_default()).collect();
/// items.extend(b"apple\n");
/// ring.put("cart/7", items).context(&carts[0].context).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct RingClient {
    pub(super) client: Client,
}

/// How many owners of a key must take part in a read or write.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum RingConsistency {
    /// Any one owner is enough, even while the others are down. A read may then miss their writes.
    One,
    /// A majority of the owners. A quorum read sees every acknowledged quorum write.
    #[default]
    Quorum,
    /// All owners.
    All,
    /// The given number of owners, from 1 to 3, or all nodes if the cluster has fewer.
    Count(usize),
}

impl RingConsistency {
    /// Returns the value of the `consistency` query parameter, or `None` for the default.
    fn to_query_value(self) -> Option<String> {
        match self {
            Self::One => Some("one".to_owned()),
            Self::Quorum => None,
            Self::All => Some("all".to_owned()),
            Self::Count(count) => Some(count.to_string()),
        }
    }
}

/// Identifies the values of one key that a client has seen. A [write](RingWrite::context) with this context replaces
/// those values and no others.
///
/// A context is opaque. To pass it to another process, convert it to text with `to_string` and back with `parse`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct RingContext(String);

impl RingContext {
    /// Returns the context that identifies no values. A write with it adds a sibling, and replaces nothing.
    pub fn empty() -> Self {
        Self(header::EMPTY_CONTEXT.to_owned())
    }

    /// Returns the context as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    fn from_response(response: &Response) -> Option<Self> {
        response.header_text(header::CONTEXT)?.parse().ok()
    }
}

impl fmt::Display for RingContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Checks only the form of the text. The node checks that the context belongs to the key.
impl FromStr for RingContext {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(Error::Invalid(format!("invalid context `{text:.40}`; use a context returned by a read")));
        }
        Ok(Self(text.to_owned()))
    }
}

/// A key of the ring, as it was read.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RingEntry {
    /// The key.
    pub key: String,
    /// The value; `None` if the key is absent.
    pub value: Option<Bytes>,
    /// The content type of the value.
    pub content_type: Option<String>,
    /// The time until the value expires. A plain [`RingClient::get`] fills it in only with [`RingGet::with_ttl`].
    pub ttl: Option<Duration>,
    /// The number of values of the key, including deletes. It is above 1 only after concurrent writes.
    pub siblings: usize,
    /// Identifies the values that this read returned, for [`RingWrite::context`]. An absent key has a context too.
    pub context: RingContext,
}

impl RingEntry {
    /// Returns the entry for another value of the same read.
    pub(super) fn with_sibling(&self, sibling: Sibling) -> Self {
        let (value, ttl) = (sibling.value.map(|value| value.0), sibling.ttl_ms.map(Duration::from_millis));
        Self { value, content_type: sibling.content_type, ttl, ..self.clone() }
    }
}

/// The response to a write of the ring.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RingWriteResult {
    /// The number of values of the key after the write. If it is above 1, there are values that the writer has not
    /// seen.
    pub siblings: usize,
    /// Identifies the written value, for the next write.
    pub context: RingContext,
    /// How many owners have the write on disk. The others receive it a little later.
    pub copies: usize,
    /// How many owners the key has.
    pub owners: usize,
}

/// A read of the ring; await it for the latest value. See [`RingClient::get`].
#[derive(Debug, Clone)]
#[must_use = "nothing is sent until it is awaited"]
pub struct RingGet {
    client: Client,
    key: Result<Key, Error>,
    with_ttl: bool,
    consistency: RingConsistency,
    timeout: Option<Duration>,
}

/// A put or delete of the ring; await it. See [`RingClient::put`].
#[derive(Debug, Clone)]
#[must_use = "nothing is sent until it is awaited"]
pub struct RingWrite {
    pub(super) write: WriteBuilder,
    key: String,
    consistency: RingConsistency,
}

impl Client {
    /// Returns a client for the ring keyspace, `/d`, which suits large numbers of independent keys. All other methods
    /// of `Client` use the log keyspace, `/kv`.
    pub fn ring(&self) -> RingClient {
        RingClient { client: self.clone() }
    }

    async fn send_to_ring_owner(
        &self,
        key: &str,
        request: &Request,
        within: Option<Duration>,
    ) -> Result<Response, Error> {
        let response = self.send_with_retries(request, self.shared.owners.destination_for_key(key), within).await?;
        self.refresh_slot_table_when_due(&response);
        Ok(response)
    }
}

impl RingClient {
    /// Reads a key. If there are concurrent values, it returns the latest, and a write with its context keeps the
    /// others. [`RingGet::siblings`] returns all values, and [`RingGet::resolve`] merges them.
    ///
    /// # Errors
    /// A missing key is not an error.
    ///
    /// - [`Error::Invalid`] if the key is empty, too long, `.` or `..`.
    /// - [`ErrorCode::TooFewCopies`] if too few owners are available for the consistency.
    /// - [`ErrorCode::BadRequest`] if [`RingConsistency::Count`] is not 1 to 3.
    /// - The [common errors](Error#common-errors).
    pub fn get(&self, key: impl Into<String>) -> RingGet {
        let key = Key::new(key.into()).map_err(|error| Error::Invalid(error.to_string()));
        RingGet {
            client: self.client.clone(),
            key,
            with_ttl: false,
            consistency: RingConsistency::default(),
            timeout: None,
        }
    }

    /// Writes a key. The value can be any bytes. It replaces all current values, unless there is a
    /// [context](RingWrite::context).
    ///
    /// If a node does not respond, the client retries. The key's owners deduplicate the write for ten minutes.
    ///
    /// # Errors
    /// - [`Error::Invalid`] if the key is empty, too long, `.` or `..`, or the content type is malformed.
    /// - [`ErrorCode::TooFewCopies`] if too few owners are available for the consistency.
    /// - [`ErrorCode::Conflict`] if the key would have too many siblings. Merge them with [`RingGet::resolve`].
    /// - [`ErrorCode::TooLarge`] if the value exceeds the node's `--max-value-size`.
    /// - [`ErrorCode::BadRequest`] for an invalid context, consistency, TTL or content type.
    /// - The [common errors](Error#common-errors).
    pub fn put(&self, key: impl Into<String>, value: impl Into<Vec<u8>>) -> RingWrite {
        self.new_write(Method::PUT, key.into(), Bytes::from(value.into()))
    }

    /// Deletes a key, like a put without a value. It is not an error if the key is absent.
    ///
    /// # Errors
    /// As for [`Self::put`], and [`Error::Invalid`] if a TTL or a content type is set.
    pub fn delete(&self, key: impl Into<String>) -> RingWrite {
        self.new_write(Method::DELETE, key.into(), Bytes::new())
    }

    fn new_write(&self, method: Method, key: String, body: Bytes) -> RingWrite {
        let write = WriteBuilder::for_key(&self.client, method, "d", key.clone().into(), body);
        RingWrite { write, key, consistency: RingConsistency::default() }
    }

    /// Returns the ring's layout: how many slots each node owns, and how many slots are moving.
    ///
    /// # Errors
    /// Only the [common errors](Error#common-errors).
    pub async fn layout(&self) -> Result<Ring, Error> {
        self.client.get_json("/cluster/ring").await
    }

    /// Returns the layout with the state of each node's repair. The responding node queries all other nodes for it.
    ///
    /// # Errors
    /// Only the [common errors](Error#common-errors).
    pub async fn layout_with_repair(&self) -> Result<Ring, Error> {
        self.client.get_json("/cluster/ring?show=repair").await
    }

    /// Forgets a member that is permanently gone, so that the other nodes can drop old tombstones. If the member does
    /// return, it quarantines its ring data.
    ///
    /// # Errors
    /// - [`ErrorCode::NotFound`] if the ring has no such member.
    /// - [`ErrorCode::Conflict`] while the member is alive, or still owns slots and [`ForgetRequest::force`] is not
    ///   set.
    /// - [`ErrorCode::Forbidden`] without the role `root`, and the [common errors](Error#common-errors).
    pub async fn forget(&self, member: Uuid, how: ForgetRequest) -> Result<(), Error> {
        self.client.post_admin_request(format!("/cluster/ring/{member}/forget"), &how).await
    }

    /// Returns the owners of a key.
    ///
    /// # Errors
    /// - [`Error::Invalid`] if the key is empty, too long, `.` or `..`.
    /// - [`ErrorCode::NotReady`] before the first request for a key has created the ring.
    /// - The [common errors](Error#common-errors).
    pub async fn owners(&self, key: impl Into<String>) -> Result<KeyOwners, Error> {
        let key = Key::new(key.into()).map_err(|error| Error::Invalid(error.to_string()))?;
        self.client
            .get_json(&RequestTarget::new("/cluster/ring").with_query("key", key.to_string()).into_string())
            .await
    }
}

impl RingGet {
    /// Sets how many owners must respond. Default: a quorum.
    pub fn consistency(mut self, consistency: RingConsistency) -> Self {
        self.consistency = consistency;
        self
    }

    /// Sets the timeout of the call, including retries.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Also returns [the time until the value expires](RingEntry::ttl).
    pub fn with_ttl(mut self) -> Self {
        self.with_ttl = true;
        self
    }

    /// Reads all concurrent values, latest first. The result is never empty: for an absent key, it has one entry whose
    /// `value` is `None`.
    ///
    /// # Errors
    /// As for [`RingClient::get`].
    pub async fn siblings(self) -> Result<Vec<RingEntry>, Error> {
        let (latest, response) = self.send_read(Some("all")).await?;
        if response.status == StatusCode::NOT_FOUND {
            return Ok(vec![latest]);
        }
        let all: Siblings = response.parse_json(false)?;
        if all.siblings.is_empty() {
            return Err(response.invalid_response_error(false, "the siblings are missing".to_owned()));
        }
        Ok(all.siblings.into_iter().map(|sibling| latest.with_sibling(sibling)).collect())
    }

    /// Reads the key. If the key has several concurrent values, replaces them with the result of `merge` and returns
    /// the merged value.
    ///
    /// `merge` receives the [siblings](Self::siblings). It returns `None` to delete the key. The new value has the
    /// content type and the expiry of the latest sibling. The consistency and the timeout apply to the read, and again
    /// to the write.
    ///
    /// If another client writes meanwhile, its value stays, and [`RingEntry::siblings`] is above 1.
    ///
    /// ```no_run
    /// # async fn example(client: muster_client::Client) -> Result<(), muster_client::Error> {
    /// let read = client.ring().get("cart/7");
    /// let cart = read
    ///     .resolve(|carts| Some(carts.into_iter().filter_map(|cart| cart.value).flatten().collect()))
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As for [`RingClient::get`] and [`RingClient::put`].
    pub async fn resolve(self, merge: impl FnOnce(Vec<RingEntry>) -> Option<Vec<u8>>) -> Result<RingEntry, Error> {
        let ring = self.client.ring();
        let consistency = self.consistency;
        let timeout = self.timeout;
        let mut siblings = self.siblings().await?;
        if siblings.len() == 1 {
            return Ok(siblings.remove(0));
        }
        let latest = siblings.iter().find(|sibling| sibling.value.is_some()).unwrap_or(&siblings[0]);
        let RingEntry { key, content_type, ttl, context, .. } = latest.clone();
        let value = merge(siblings).map(Bytes::from);
        let (method, content_type, ttl) = match value {
            Some(_) => (Method::PUT, content_type, ttl.map(|ttl| ttl.max(MIN_TTL))),
            None => (Method::DELETE, None, None),
        };
        let mut change = ring.new_write(method, key.clone(), value.clone().unwrap_or_default());
        change.write.timeout = timeout;
        if let Some(content_type) = &content_type {
            change = change.content_type(content_type);
        }
        if let Some(ttl) = ttl {
            change = change.ttl(ttl);
        }
        let stored = change.context(&context).consistency(consistency).await?;
        Ok(RingEntry { key, value, content_type, ttl, siblings: stored.siblings, context: stored.context })
    }

    /// Sends the read, and returns the latest value together with the raw response.
    async fn send_read(self, siblings: Option<&str>) -> Result<(RingEntry, Response), Error> {
        let key = self.key?;
        let target = RequestTarget::new(format!("/d/{}", key.to_path()))
            .with_optional_query("siblings", siblings)
            .with_optional_query("with_ttl", (self.with_ttl && siblings.is_none()).then_some(true))
            .with_optional_query("consistency", self.consistency.to_query_value());
        let request = Request { may_wait_on_node: true, ..Request::get(target.into_string()) };
        let response = self.client.send_to_ring_owner(key.to_str()?, &request, self.timeout).await?;
        let Some(context) = RingContext::from_response(&response) else {
            // A node sends a context even for an absent key. So a 404 without a context, for example from a proxy, is
            // an error and does not mean that the key is absent.
            return Err(response.into_error(false, ServerKind::Node));
        };
        let siblings = sibling_count(&response);
        let mut entry =
            RingEntry { key: key.to_string(), value: None, content_type: None, ttl: None, siblings, context };
        if response.status.is_success() {
            entry.value = Some(response.body.clone());
            entry.content_type = response.header_text(CONTENT_TYPE.as_str()).map(str::to_owned);
            entry.ttl = response.header_number(header::TTL_MS).map(Duration::from_millis);
        }
        Ok((entry, response))
    }
}

impl RingWrite {
    /// Replaces only the values that this context identifies. Values that other clients have written since then remain
    /// as siblings. Pass the context of a [read](RingEntry::context) or an earlier [write](RingWriteResult::context),
    /// or [`RingContext::empty`] to replace nothing.
    pub fn context(mut self, context: &RingContext) -> Self {
        self.write.set_header(CONTEXT, context.to_string());
        self
    }

    /// Sets the media type of a put's value, such as `application/json`. Readers receive it as the `Content-Type`.
    pub fn content_type(mut self, content_type: impl Into<String>) -> Self {
        if self.write.is_delete() {
            self.write.mark_invalid("cannot set a content type on a delete");
        }
        self.write.set_header(CONTENT_TYPE, content_type.into());
        self
    }

    /// Sets the TTL of a put's value, which is measured by the nodes' clocks. The minimum is 1 s.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        if self.write.is_delete() {
            self.write.mark_invalid("cannot set a TTL on a delete");
        }
        self.write.add_query_param("ttl", Span(ttl));
        self
    }

    /// Sets how many owners must have the write on disk. Default: a quorum.
    pub fn consistency(mut self, consistency: RingConsistency) -> Self {
        self.consistency = consistency;
        self
    }

    /// Sets the timeout of the call, including retries.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.write.timeout = Some(timeout);
        self
    }

    async fn send(mut self) -> Result<RingWriteResult, Error> {
        if let Ok(target) = &mut self.write.target
            && let Some(consistency) = self.consistency.to_query_value()
        {
            append_query_param(target, "consistency", consistency);
        }
        self.write.set_header(IDEMPOTENCY_KEY, Uuid::new_v4().to_string());
        let client = self.write.client.clone();
        let timeout = self.write.timeout;
        let request = Request { is_idempotent: true, sends_age_on_retry: true, ..self.write.into_request()? };
        let response = client.send_to_ring_owner(&self.key, &request, timeout).await?;
        let copies = response.header_text(header::COPIES).and_then(|copies| copies.split_once('/'));
        let copies = copies.and_then(|(copies, owners)| Some((copies.parse().ok()?, owners.parse().ok()?)));
        let (Some(context), Some((copies, owners))) = (RingContext::from_response(&response), copies) else {
            return Err(
                response.invalid_response_error(true, "missing Muster-Context or Muster-Copies header".to_owned())
            );
        };
        Ok(RingWriteResult { siblings: sibling_count(&response), context, copies, owners })
    }
}

fn sibling_count(response: &Response) -> usize {
    response.header_number(header::SIBLINGS).and_then(|siblings| siblings.try_into().ok()).unwrap_or(1)
}

impl IntoFuture for RingGet {
    type Output = Result<RingEntry, Error>;
    type IntoFuture = CallFuture<RingEntry>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async { Ok(self.send_read(None).await?.0) })
    }
}

impl IntoFuture for RingWrite {
    type Output = Result<RingWriteResult, Error>;
    type IntoFuture = CallFuture<RingWriteResult>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

#[cfg(test)]
mod tests {
    use muster_test_support::stand_in::{StandIn, error, ring};

    use super::*;
    use crate::api::ErrorCode;

    async fn client(node: &StandIn) -> RingClient {
        Client::builder().discovery(false).endpoint(&node.address).build().unwrap().ring()
    }

    #[tokio::test]
    async fn a_write_names_what_was_read() {
        let node = StandIn::start(|_| ring(200, 2, "red")).await;
        let client = client(&node).await;
        let entry = client.get("a/b").consistency(RingConsistency::One).await.unwrap();
        assert_eq!((entry.value.as_deref(), entry.siblings), (Some(&b"red"[..]), 2));
        let stored =
            client.put("a/b", "blue").context(&entry.context).consistency(RingConsistency::Count(3)).await.unwrap();
        assert_eq!((stored.copies, stored.owners, stored.siblings), (2, 3, 2));
        let [read, written] = &node.all()[..] else { panic!("{:?}", node.all()) };
        assert!(read.target.starts_with("/d/a%2Fb?consistency=one&timeout="), "{read:?}");
        assert!(written.target.starts_with("/d/a%2Fb?consistency=3&timeout="), "{written:?}");
        assert_eq!((written.header("muster-context"), &written.body[..]), (Some("seen"), &b"blue"[..]));
    }

    #[tokio::test]
    async fn a_delete_can_be_a_sibling() {
        let versions = r#"{"deleted":true,"content_type":null},{"text":"red","content_type":"a/b"}"#;
        let node = StandIn::start(move |request| match request.target.contains("siblings=all") {
            true => ring(200, 2, &format!(r#"{{"context":"seen","siblings":[{versions}]}}"#)),
            false => ring(404, 2, "{}"),
        })
        .await;
        let client = client(&node).await;
        let latest = client.get("k").await.unwrap();
        let deleted = RingEntry {
            key: "k".into(),
            value: None,
            content_type: None,
            ttl: None,
            siblings: 2,
            context: "seen".parse().unwrap(),
        };
        assert_eq!(latest, deleted);
        let red = RingEntry { value: Some("red".into()), content_type: Some("a/b".into()), ..deleted.clone() };
        assert_eq!(client.get("k").siblings().await.unwrap(), [deleted, red]);
    }

    #[tokio::test]
    async fn a_delete_rejects_the_options_of_a_value() {
        let node = StandIn::start(|_| ring(200, 1, "{}")).await;
        let client = client(&node).await;
        assert!(matches!(client.delete("k").content_type("a/b").await, Err(Error::Invalid(_))));
        assert!(matches!(client.delete("k").ttl(MIN_TTL).await, Err(Error::Invalid(_))));
        assert!(node.all().is_empty());
    }

    #[test]
    fn a_context_survives_as_text() {
        assert_eq!(RingContext::empty().to_string().parse(), Ok(RingContext::empty()));
        for invalid in ["", "two words", "line\n"] {
            assert!(matches!(invalid.parse::<RingContext>(), Err(Error::Invalid(_))), "{invalid:?}");
        }
    }

    #[tokio::test]
    async fn a_node_without_a_ring_has_no_absent_key() {
        let node = StandIn::start(|_| error(404, "not_found", "null")).await;
        let failed = client(&node).await.get("k").await.unwrap_err();
        assert_eq!(failed.code(), Some(ErrorCode::NotFound));
    }
}
