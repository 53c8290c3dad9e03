//! The ring keyspace: reads and writes of `/d`, and its layout.

use std::future::IntoFuture;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use reqwest::header::{CONTENT_TYPE, HeaderName};
use reqwest::{Method, StatusCode};
use uuid::Uuid;

use super::client::Client;
use super::error::Error;
use super::target::{Target, add_query};
use super::transport::{Answer, Request, Server};
use super::write::{Call, Write};
use crate::api::lease::MIN_TTL;
use crate::api::quantity::Span;
use crate::api::ring::{Forget, KeyOwners, Ring, RingKeys, Siblings};
use crate::api::{Key, header};

const CONTEXT: HeaderName = HeaderName::from_static(header::CONTEXT);
const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static(header::IDEMPOTENCY_KEY);

/// The ring keyspace, `/d`. Each key is on three nodes, which need no leader to read and write it.
///
/// The client sends each request straight to an owner of the key. It learns the owners in the background, after its
/// second request. Until then it asks any node, which forwards the request. It also does so if it reaches no owner, or
/// if [discovery](super::Builder::discovery) is off.
///
/// Clients may write a key at the same time. So each read returns a *context*, which names the values that it shows.
/// A write with this context replaces them, and keeps those that came later:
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
    client: Client,
}

/// How many owners of a key must take part in a read or write.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Consistency {
    /// Any owner suffices, also while the others are away. A read may then miss their writes.
    One,
    /// A majority. A read sees every write that a majority has acknowledged.
    #[default]
    Quorum,
    /// All owners.
    All,
    /// This many, from 1 to 3. If the cluster has fewer nodes, all of them.
    Count(usize),
}

impl Consistency {
    /// The query parameter, unless it is the default.
    fn parameter(self) -> Option<String> {
        match self {
            Self::One => Some("one".to_owned()),
            Self::Quorum => None,
            Self::All => Some("all".to_owned()),
            Self::Count(count) => Some(count.to_string()),
        }
    }
}

/// A key of the ring, as it was read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RingEntry {
    /// The key.
    pub key: String,
    /// The value; `None` if the key is absent.
    pub value: Option<Bytes>,
    /// The content type of the value.
    pub content_type: Option<String>,
    /// The time until the value expires. Only [`RingGet::siblings`] and [`RingGet::resolve`] tell it.
    pub ttl: Option<Duration>,
    /// How many values the key has, usually 1. More: clients have written it at the same time. A delete counts too.
    pub siblings: usize,
    /// Names the values that this read has returned, for [`RingWrite::context`]. An absent key has a context as well.
    pub context: String,
}

/// The answer to a write of the ring.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RingStored {
    /// How many values the key has now. More than 1: there are some that the writer has not seen.
    pub siblings: usize,
    /// Names the written value, for the next write.
    pub context: String,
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
    consistency: Consistency,
    timeout: Option<Duration>,
}

/// A put or delete of the ring; await it. See [`RingClient::put`].
#[derive(Debug, Clone)]
#[must_use = "nothing is sent until it is awaited"]
pub struct RingWrite {
    write: Write,
    key: String,
    consistency: Consistency,
}

impl Client {
    /// Returns the ring keyspace, `/d`. It is for many independent keys; all other methods use the log keyspace, `/kv`.
    pub fn ring(&self) -> RingClient {
        RingClient { client: self.clone() }
    }

    async fn call_owner(&self, key: &str, request: &Request, within: Option<Duration>) -> Result<Answer, Error> {
        let answer = self.call(request, self.shared.owners.aim(key), within).await?;
        self.refresh_owners_when_due(&answer);
        Ok(answer)
    }
}

impl RingClient {
    /// Reads a key. Of concurrent values, the result is the latest, and a write with its context leaves the others
    /// alone. [`RingGet::siblings`] returns all, and [`RingGet::resolve`] merges them.
    pub fn get(&self, key: impl Into<String>) -> RingGet {
        let key = Key::new(key.into()).map_err(|error| Error::Invalid(error.to_string()));
        RingGet { client: self.client.clone(), key, consistency: Consistency::default(), timeout: None }
    }

    /// Writes a key. The value can be any bytes. It replaces all present values, unless there is a
    /// [context](RingWrite::context).
    ///
    /// If a node gives no answer, the client sends the write again. The owners of the key recognise it for a minute.
    pub fn put(&self, key: impl Into<String>, value: impl Into<Vec<u8>>) -> RingWrite {
        self.write(Method::PUT, key.into(), Bytes::from(value.into()))
    }

    /// Deletes a key, like a put without a value. It is not an error if the key is absent.
    pub fn delete(&self, key: impl Into<String>) -> RingWrite {
        self.write(Method::DELETE, key.into(), Bytes::new())
    }

    fn write(&self, method: Method, key: String, body: Bytes) -> RingWrite {
        let write = Write::of_key(&self.client, method, "d", key.clone().into(), body);
        RingWrite { write, key, consistency: Consistency::default() }
    }

    /// Returns a page of the keys that begin with `prefix` and have a value, after `start_after`. For the next page,
    /// pass [`RingKeys::next`].
    pub async fn keys(&self, prefix: impl Into<String>, start_after: Option<&str>) -> Result<RingKeys, Error> {
        let target = Target::new("/d").query("prefix", prefix.into()).query_if("start_after", start_after);
        self.client.look(&target.into_string()).await
    }

    /// Returns the layout: which nodes own how much, and how much is moving.
    pub async fn layout(&self) -> Result<Ring, Error> {
        self.client.look("/cluster/ring").await
    }

    /// Returns the layout with the state of each node's repair. For that, the answering node asks all others.
    pub async fn layout_with_repair(&self) -> Result<Ring, Error> {
        self.client.look("/cluster/ring?show=repair").await
    }

    /// Forgets the data of a member that is gone for good, so that the others can remove old tombstones. If the member
    /// returns, it sets its data of the ring aside.
    ///
    /// Refused while the member is alive. Without [`Forget::force`], also refused while it still owns slots.
    pub async fn forget(&self, member: Uuid, how: Forget) -> Result<(), Error> {
        self.client.change(format!("/cluster/ring/{member}/forget"), &how).await
    }

    /// Names the owners of a key.
    pub async fn owners(&self, key: impl Into<String>) -> Result<KeyOwners, Error> {
        let key = Key::new(key.into()).map_err(|error| Error::Invalid(error.to_string()))?;
        self.client.look(&Target::new("/cluster/ring").query("key", key.to_string()).into_string()).await
    }
}

impl RingGet {
    /// Sets how many owners must answer. Default: a majority.
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.consistency = consistency;
        self
    }

    /// Sets how long the call may take with all its attempts.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Reads all concurrent values, the latest first. There is always a first one; its `value` is `None` if the key is
    /// absent.
    pub async fn siblings(self) -> Result<Vec<RingEntry>, Error> {
        let (latest, answer) = self.send(Some("all")).await?;
        if answer.status == StatusCode::NOT_FOUND {
            return Ok(vec![latest]);
        }
        let all: Siblings = answer.json(false)?;
        let entries = all.siblings.into_iter().map(|sibling| {
            let value = sibling.value.map(|text| STANDARD.decode(text)).transpose()?.map(Bytes::from);
            let ttl = sibling.ttl_ms.map(Duration::from_millis);
            Ok(RingEntry { value, content_type: sibling.content_type, ttl, ..latest.clone() })
        });
        match entries.collect::<Result<Vec<_>, base64::DecodeError>>() {
            Ok(entries) if !entries.is_empty() => Ok(entries),
            _ => Err(answer.garbled(false, "invalid values".to_owned())),
        }
    }

    /// Reads the key. If it has several values, this replaces them with the result of `merge`, and returns that.
    ///
    /// `merge` receives the [siblings](Self::siblings). It returns `None` to delete the key. The new value has the content
    /// type and the expiry of the latest one. The consistency and the time-out apply to the read, and again to the write.
    ///
    /// If another client writes meanwhile, its value stays, and [`RingEntry::siblings`] is above 1.
    ///
    /// ```no_run
    /// # async fn example(client: muster_client::Client) -> Result<(), muster_client::Error> {
    /// let read = client.ring().get("cart/7");
    /// let cart = read.resolve(|carts| Some(carts.into_iter().filter_map(|cart| cart.value).flatten().collect())).await?;
    /// # Ok(())
    /// # }
    /// ```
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
        let content_type = content_type.filter(|_| value.is_some());
        let method = if value.is_some() { Method::PUT } else { Method::DELETE };
        let mut change = ring.write(method, key.clone(), value.clone().unwrap_or_default());
        change.write.timeout = timeout;
        if let Some(content_type) = &content_type {
            change = change.content_type(content_type);
        }
        let ttl = ttl.filter(|_| value.is_some()).map(|ttl| ttl.max(MIN_TTL));
        if let Some(ttl) = ttl {
            change = change.ttl(ttl);
        }
        let stored = change.context(&context).consistency(consistency).await?;
        // The context from a node of release 3.5 would also cover the unseen values.
        let context = if stored.siblings == 1 { stored.context } else { context };
        Ok(RingEntry { key, value, content_type, ttl, siblings: stored.siblings, context })
    }

    /// Returns the answer, also as the latest value.
    async fn send(self, siblings: Option<&str>) -> Result<(RingEntry, Answer), Error> {
        let key = self.key?;
        let target = Target::new(format!("/d/{}", key.to_path()))
            .query_if("siblings", siblings)
            .query_if("consistency", self.consistency.parameter());
        let request = Request { waits: true, ..Request::get(target.into_string()) };
        let answer = self.client.call_owner(key.to_str()?, &request, self.timeout).await?;
        let Some(context) = answer.text(header::CONTEXT).map(str::to_owned) else {
            // A 404 without a context, for example from a proxy, says nothing about the key.
            return Err(answer.into_error(false, Server::Node));
        };
        let is_present = answer.status.is_success();
        let entry = RingEntry {
            key: key.to_string(),
            value: is_present.then(|| answer.body.clone()),
            content_type: answer.text(CONTENT_TYPE.as_str()).filter(|_| is_present).map(str::to_owned),
            ttl: None,
            siblings: siblings_of(&answer),
            context,
        };
        Ok((entry, answer))
    }
}

impl RingWrite {
    /// Replaces only the values that this context names. Values that other clients have written since stay beside the
    /// new one. The context is that of a [read](RingEntry::context) or of an earlier [write](RingStored::context), or
    /// `none`, which replaces nothing.
    pub fn context(mut self, context: impl Into<String>) -> Self {
        self.write.header(CONTEXT, context.into());
        self
    }

    /// Sets the value's media type, such as `application/json`. Readers receive it as the `Content-Type`.
    pub fn content_type(mut self, content_type: impl Into<String>) -> Self {
        self.write.header(CONTENT_TYPE, content_type.into());
        self
    }

    /// Lets the value of a put expire this long after the write, by the clocks of the nodes. At least 1 s.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.write.query("ttl", Span(ttl));
        self
    }

    /// Sets how many owners must have the write on disk. Default: a majority.
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.consistency = consistency;
        self
    }

    /// Sets how long the call may take with all its attempts.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.write.timeout = Some(timeout);
        self
    }

    async fn send(mut self) -> Result<RingStored, Error> {
        if let Ok(target) = &mut self.write.target
            && let Some(consistency) = self.consistency.parameter()
        {
            add_query(target, "consistency", consistency);
        }
        self.write.header(IDEMPOTENCY_KEY, Uuid::new_v4().to_string());
        let client = self.write.client.clone();
        let timeout = self.write.timeout;
        let request = Request { repeatable: true, says_age: true, ..self.write.into_request()? };
        let answer = client.call_owner(&self.key, &request, timeout).await?;
        let copies = answer.text(header::COPIES).and_then(|copies| copies.split_once('/'));
        let copies = copies.and_then(|(copies, owners)| Some((copies.parse().ok()?, owners.parse().ok()?)));
        let (Some(context), Some((copies, owners))) = (answer.text(header::CONTEXT), copies) else {
            return Err(answer.garbled(true, "no context and copies after a write".to_owned()));
        };
        Ok(RingStored { siblings: siblings_of(&answer), context: context.to_owned(), copies, owners })
    }
}

fn siblings_of(answer: &Answer) -> usize {
    answer.number(header::SIBLINGS).and_then(|siblings| siblings.try_into().ok()).unwrap_or(1)
}

impl IntoFuture for RingGet {
    type Output = Result<RingEntry, Error>;
    type IntoFuture = Call<RingEntry>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async { Ok(self.send(None).await?.0) })
    }
}

impl IntoFuture for RingWrite {
    type Output = Result<RingStored, Error>;
    type IntoFuture = Call<RingStored>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

#[cfg(test)]
mod tests {
    use muster_test_support::stand_in::{StandIn, error, ring};

    use super::*;

    async fn client(node: &StandIn) -> RingClient {
        Client::builder().discovery(false).endpoint(&node.address).build().unwrap().ring()
    }

    #[tokio::test]
    async fn a_write_names_what_was_read() {
        let node = StandIn::start(|_| ring(200, 2, "red")).await;
        let client = client(&node).await;
        let entry = client.get("a/b").consistency(Consistency::One).await.unwrap();
        assert_eq!((entry.value.as_deref(), entry.siblings), (Some(&b"red"[..]), 2));
        let stored = client.put("a/b", "blue").context(entry.context).consistency(Consistency::Count(3)).await.unwrap();
        assert_eq!((stored.copies, stored.owners, stored.siblings), (2, 3, 2));
        let [read, written] = &node.all()[..] else { panic!("{:?}", node.all()) };
        assert!(read.target.starts_with("/d/a%2Fb?consistency=one&timeout="), "{read:?}");
        assert!(written.target.starts_with("/d/a%2Fb?consistency=3&timeout="), "{written:?}");
        assert_eq!((written.header("muster-context"), &written.body[..]), (Some("seen"), &b"blue"[..]));
    }

    #[tokio::test]
    async fn a_delete_can_be_a_sibling() {
        let versions = r#"{"value":null,"content_type":null},{"value":"cmVk","content_type":"a/b"}"#;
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
            context: "seen".into(),
        };
        assert_eq!(latest, deleted);
        let red = RingEntry { value: Some("red".into()), content_type: Some("a/b".into()), ..deleted.clone() };
        assert_eq!(client.get("k").siblings().await.unwrap(), [deleted, red]);
    }

    #[tokio::test]
    async fn a_node_without_a_ring_has_no_absent_key() {
        let node = StandIn::start(|_| error(404, "not_found", "null")).await;
        let failed = client(&node).await.get("k").await.unwrap_err();
        assert_eq!(failed.code(), Some(crate::api::ErrorCode::NotFound));
    }
}
