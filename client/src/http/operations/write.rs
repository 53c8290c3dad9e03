//! Writes: put, delete, delete by prefix, transactions and compaction.
//!
//! Each write is a builder that is sent when it is awaited: `client.put("k", "v").if_absent().await`. It carries a
//! sequence number in the client's session (see [`crate::api::session`]), so the cluster applies it at most once
//! however often it is retried.

use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use percent_encoding::utf8_percent_encode;
use reqwest::Method;
use reqwest::header::{CONTENT_TYPE, Entry, HeaderMap, HeaderName, HeaderValue, IF_MATCH, IF_NONE_MATCH};
use tokio::time::Instant;
use uuid::Uuid;

use super::update::Increment;
#[cfg(doc)]
use crate::api::ErrorCode;
use crate::api::key::ESCAPED;
use crate::api::kv::{DeletePrefixResponse, DeleteResponse, PutResponse};
use crate::api::lease::LeaseId;
use crate::api::quantity::Span;
use crate::api::txn::{self, TxnResponse};
use crate::api::{Key, Outcome, header, session, versions};
use crate::http::client::Client;
use crate::http::error::Error;
use crate::http::routing::retry;
use crate::http::routing::routes::Destination;
use crate::http::transport::target::{RequestTarget, append_query_param};
use crate::http::transport::{Request, Response};

const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static(header::IDEMPOTENCY_KEY);

/// The boxed future that awaiting a request builder runs.
pub(crate) type CallFuture<T> = Pin<Box<dyn Future<Output = Result<T, Error>> + Send>>;

/// The common part of all writes.
#[derive(Debug, Clone)]
pub(crate) struct WriteBuilder {
    pub(crate) client: Client,
    method: Method,
    /// The path and query, or the error from an invalid argument. The error is reported when the write is awaited.
    pub(crate) target: Result<String, Error>,
    headers: HeaderMap,
    body: Bytes,
    pub(crate) timeout: Option<Duration>,
}

impl WriteBuilder {
    /// Creates a write to one key. `keyspace` is the first path segment: `kv` or `d`.
    pub(crate) fn for_key(client: &Client, method: Method, keyspace: &str, key: Key, body: Bytes) -> Self {
        let target = Key::new(key).map(|key| format!("/{keyspace}/{}", key.to_path()));
        Self::new(client, method, target.map_err(Error::from), body)
    }

    pub(crate) fn new(client: &Client, method: Method, target: Result<String, Error>, body: Bytes) -> Self {
        Self { client: client.clone(), method, target, headers: HeaderMap::new(), body, timeout: None }
    }

    pub(crate) fn add_query_param(&mut self, name: &str, value: impl std::fmt::Display) {
        if let Ok(target) = &mut self.target {
            append_query_param(target, name, value);
        }
    }

    pub(super) fn set_message(&mut self, message: &str) {
        match versions::check_message(message) {
            Ok(()) if message.is_empty() => {}
            Ok(()) => self.add_query_param("message", utf8_percent_encode(message, ESCAPED)),
            Err(error) => self.mark_invalid(error.to_string()),
        }
    }

    pub(crate) fn set_header(&mut self, name: HeaderName, value: String) {
        match HeaderValue::try_from(value) {
            Ok(value) => {
                self.headers.insert(name, value);
            }
            Err(_) => self
                .mark_invalid(format!("invalid {name}: it contains characters that are not allowed in an HTTP header")),
        }
    }

    pub(super) fn set_body(&mut self, body: Result<Bytes, Error>) {
        match body {
            Ok(body) => self.body = body,
            Err(error) => self.mark_invalid(error.to_string()),
        }
    }

    /// Makes the write fail with [`Error::Invalid`] when it is awaited. The first reason is kept.
    pub(crate) fn mark_invalid(&mut self, why: impl Into<String>) {
        if self.target.is_ok() {
            self.target = Err(Error::Invalid(why.into()));
        }
    }

    /// Sets the write's condition. A second condition is an error, because it would replace the first.
    fn set_condition(&mut self, name: HeaderName, value: String) {
        if self.headers.contains_key(IF_MATCH) || self.headers.contains_key(IF_NONE_MATCH) {
            self.mark_invalid(
                "a write takes only one of `if_revision`, `if_absent` and `if_exists`; use a transaction",
            );
        }
        self.set_header(name, value);
    }

    pub(crate) fn is_delete(&self) -> bool {
        self.method == Method::DELETE
    }

    /// Builds the request without adding a session number or an idempotency key.
    pub(crate) fn into_request(self) -> Result<Request, Error> {
        let request = build_write_request(&self.method, &self.target?, &self.body);
        Ok(Request { headers: self.headers, ..request })
    }

    /// Sends the write with the next sequence number of the client's session. It uses an idempotency key instead if the
    /// caller has set one, or if a node rejects the session without applying the write.
    pub(crate) async fn send(mut self) -> Result<Response, Error> {
        let mut target = self.target?;
        let started = Instant::now();
        let ticket =
            if self.headers.contains_key(IDEMPOTENCY_KEY) { None } else { self.client.shared.session.begin_write() };
        if let Some(ticket) = ticket {
            let length = target.len();
            append_query_param(&mut target, session::PARAMETER, ticket.id());
            let request = Request {
                headers: self.headers.clone(),
                has_session: true,
                ..build_write_request(&self.method, &target, &self.body)
            };
            match self.client.send_with_retries(&request, Destination::Leader, self.timeout).await {
                Err(error) if error.outcome() == Outcome::NotApplied && retry::is_session_rejection(&error) => {
                    self.client.shared.session.record_rejection();
                    target.truncate(length);
                }
                result => return result,
            }
        }
        if let Entry::Vacant(key) = self.headers.entry(IDEMPOTENCY_KEY) {
            let text = Uuid::new_v4().to_string();
            key.insert(HeaderValue::try_from(text).map_err(|error| Error::Invalid(error.to_string()))?);
        }
        let left = self.timeout.unwrap_or(self.client.shared.settings.timeout).saturating_sub(started.elapsed());
        let request = Request { headers: self.headers, ..build_write_request(&self.method, &target, &self.body) };
        self.client.send_with_retries(&request, Destination::Leader, Some(left)).await
    }
}

fn build_write_request(method: &Method, target: &str, body: &Bytes) -> Request {
    let method = method.clone();
    let body = body.clone();
    Request { method, body, is_write: true, may_wait_on_node: true, ..Request::get(target.to_owned()) }
}

/// Options that every write has.
macro_rules! write_options {
    ($type:ident) => {
        impl $type {
            /// Sets the timeout of the call, including retries.
            pub fn timeout(mut self, timeout: Duration) -> Self {
                self.write.timeout = Some(timeout);
                self
            }

            /// Says why the change is made, in one line of up to 200 bytes. The history shows the message for keys that
            /// have [kept versions](crate::api::versions). An empty message is none. Before cluster version 9, a write
            /// with a message is refused.
            pub fn message(mut self, message: &str) -> Self {
                self.write.set_message(message);
                self
            }

            /// Sets the write's idempotency key: 1 to 128 bytes of printable ASCII. For ten minutes, any other write
            /// with the same key, even from another process, returns the outcome of the first write and changes
            /// nothing.
            pub fn idempotency_key(mut self, key: impl Into<String>) -> Self {
                let key = key.into();
                if key.is_empty() || key.len() > header::MAX_IDEMPOTENCY_KEY {
                    let max = header::MAX_IDEMPOTENCY_KEY;
                    self.write.mark_invalid(format!("invalid idempotency key: must be 1 to {max} bytes long"));
                } else {
                    self.write.set_header(IDEMPOTENCY_KEY, key);
                }
                self
            }
        }
    };
}

/// A write of a key; await it. See [`Client::put`].
#[derive(Debug, Clone)]
#[must_use = "nothing is sent until it is awaited"]
pub struct Put {
    pub(super) write: WriteBuilder,
}

/// A delete of a key; await it. See [`Client::delete`].
#[derive(Debug, Clone)]
#[must_use = "nothing is sent until it is awaited"]
pub struct Delete {
    write: WriteBuilder,
}

/// A delete of all keys with a prefix; await it. See [`Client::delete_prefix`].
#[derive(Debug, Clone)]
#[must_use = "nothing is sent until it is awaited"]
pub struct DeletePrefix {
    write: WriteBuilder,
}

/// A transaction; await it. See [`Client::txn`].
#[derive(Debug, Clone)]
#[must_use = "nothing is sent until it is awaited"]
pub struct Txn {
    write: WriteBuilder,
    txn: txn::Txn,
}

write_options!(Txn);
write_options!(Put);
write_options!(Increment);
write_options!(Delete);
write_options!(DeletePrefix);

impl Client {
    /// Writes a key. The value can be any bytes. `Ok` means that a quorum has it on disk.
    ///
    /// # Errors
    /// - [`Error::Invalid`] if the key is empty, too long, `.` or `..`, an option is malformed, or there is more than
    ///   one condition.
    /// - [`Error::ConditionFailed`] if the condition does not hold.
    /// - [`ErrorCode::TooLarge`] if the value exceeds the node's `--max-value-size`.
    /// - [`ErrorCode::NotFound`] if the lease has ended.
    /// - [`ErrorCode::BadRequest`] for an invalid TTL or content type, or for more than one TTL or lease.
    /// - [`ErrorCode::IdempotencyMismatch`] if the idempotency key was used for a different write.
    /// - The [common errors](Error#common-errors).
    pub fn put(&self, key: impl Into<Key>, value: impl Into<Vec<u8>>) -> Put {
        Put { write: WriteBuilder::for_key(self, Method::PUT, "kv", key.into(), Bytes::from(value.into())) }
    }

    /// Deletes a key. It is not an error if the key is absent: see [`DeleteResponse::existed`].
    ///
    /// # Errors
    /// - [`Error::Invalid`] if the key is empty, too long, `.` or `..`, an option is malformed, or there is more than
    ///   one condition.
    /// - [`Error::ConditionFailed`] if the condition does not hold.
    /// - [`ErrorCode::IdempotencyMismatch`] if the idempotency key was used for a different write.
    /// - The [common errors](Error#common-errors).
    pub fn delete(&self, key: impl Into<Key>) -> Delete {
        Delete { write: WriteBuilder::for_key(self, Method::DELETE, "kv", key.into(), Bytes::new()) }
    }

    /// Deletes all keys that start with `prefix`, atomically. To delete every key, use [`Self::delete_all`].
    ///
    /// # Errors
    /// - [`Error::Invalid`] if the prefix is empty, or the idempotency key is malformed.
    /// - [`ErrorCode::BadRequest`] if the prefix is longer than a key.
    /// - [`ErrorCode::IdempotencyMismatch`] if the idempotency key was used for a different write.
    /// - The [common errors](Error#common-errors).
    pub fn delete_prefix(&self, prefix: impl Into<Key>) -> DeletePrefix {
        let target = match prefix.into().as_bytes() {
            b"" => Err(Error::Invalid(
                "an empty prefix matches every key; if that is intended, use `delete_all`".to_owned(),
            )),
            prefix => Ok(RequestTarget::new("/kv").with_query_bytes("prefix", Some(prefix)).into_string()),
        };
        DeletePrefix { write: WriteBuilder::new(self, Method::DELETE, target, Bytes::new()) }
    }

    /// Deletes every key, atomically.
    ///
    /// # Errors
    /// [`Error::Invalid`] or [`ErrorCode::IdempotencyMismatch`] for a malformed or reused idempotency key, and the
    /// [common errors](Error#common-errors).
    pub fn delete_all(&self) -> DeletePrefix {
        let target = RequestTarget::new("/kv").with_query("prefix", "").with_query("all", true).into_string();
        DeletePrefix { write: WriteBuilder::new(self, Method::DELETE, Ok(target), Bytes::new()) }
    }

    /// Begins a transaction. It is applied completely or not at all, and all its writes share one revision. A
    /// transaction that only reads is not deduplicated: it returns the current data whatever its idempotency key.
    ///
    /// ```no_run
    /// # use muster_client::api::txn::{Condition, Operation};
    /// # async fn example(client: muster_client::Client) -> Result<(), muster_client::Error> {
    /// let moved = client
    ///     .txn()
    ///     .when(Condition::exists("todo/17"))
    ///     .then(Operation::delete("todo/17"))
    ///     .then(Operation::put("done/17", "by worker 3"))
    ///     .otherwise(Operation::get("done/17"))
    ///     .await?;
    /// println!("{} at revision {}", moved.succeeded, moved.revision);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// A false condition is not an error: see [`TxnResponse::succeeded`].
    ///
    /// - [`ErrorCode::BadRequest`] if a condition or an operation is malformed, there are too many, or a branch writes
    ///   a key twice.
    /// - [`ErrorCode::TooLarge`] if a key, a value, the request or the response exceeds its limit.
    /// - [`ErrorCode::NotFound`] if the lease of a put has ended.
    /// - [`Error::InvalidValue`] if the value or the sum of an increment is not a signed 64-bit integer.
    /// - [`Error::Invalid`] or [`ErrorCode::IdempotencyMismatch`] for a malformed or reused idempotency key.
    /// - The [common errors](Error#common-errors).
    pub fn txn(&self) -> Txn {
        Txn {
            write: WriteBuilder::new(self, Method::POST, Ok("/txn".to_owned()), Bytes::new()),
            txn: txn::Txn::default(),
        }
    }
}

impl Txn {
    /// Adds a condition. All of them must hold.
    pub fn when(mut self, condition: txn::Condition) -> Self {
        self.txn.conditions.push(condition);
        self
    }

    /// Adds an operation for the case that all conditions hold.
    pub fn then(mut self, operation: txn::Operation) -> Self {
        self.txn.then.push(operation);
        self
    }

    /// Adds an operation for the case that a condition does not hold.
    pub fn otherwise(mut self, operation: txn::Operation) -> Self {
        self.txn.otherwise.push(operation);
        self
    }

    /// Adds all conditions and operations of `txn`.
    pub fn extend(mut self, txn: txn::Txn) -> Self {
        self.txn.conditions.extend(txn.conditions);
        self.txn.then.extend(txn.then);
        self.txn.otherwise.extend(txn.otherwise);
        self
    }

    /// Sends a transaction that changes nothing, and so needs no deduplication.
    async fn send_as_read(self) -> Result<TxnResponse, Error> {
        let write = WriteBuilder { body: encode_json_body(&self.txn)?, ..self.write };
        let client = write.client.clone();
        let timeout = write.timeout;
        let request = Request { is_write: false, ..write.into_request()? };
        client.send_with_retries(&request, Destination::Leader, timeout).await?.into_json()
    }
}

impl IntoFuture for Txn {
    type Output = Result<TxnResponse, Error>;
    type IntoFuture = CallFuture<TxnResponse>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let reads = |operation| matches!(operation, &txn::Operation::Get { .. } | &txn::Operation::List(_));
            if self.txn.then.iter().chain(&self.txn.otherwise).all(reads) {
                return self.send_as_read().await;
            }
            let write = WriteBuilder { body: encode_json_body(&self.txn)?, ..self.write };
            write.send().await?.parse_json(true)
        })
    }
}

/// Serializes a request body.
pub(crate) fn encode_json_body(body: &impl serde::Serialize) -> Result<Bytes, Error> {
    serde_json::to_vec(body).map(Bytes::from).map_err(|error| Error::Invalid(error.to_string()))
}

impl Put {
    /// Writes only if the key was last modified at this revision.
    pub fn if_revision(mut self, revision: u64) -> Self {
        self.write.set_condition(IF_MATCH, format!("\"{revision}\""));
        self
    }

    /// Writes only if the key is absent.
    pub fn if_absent(mut self) -> Self {
        self.write.set_condition(IF_NONE_MATCH, "*".to_owned());
        self
    }

    /// Writes only if the key exists.
    pub fn if_exists(mut self) -> Self {
        self.write.set_condition(IF_MATCH, "*".to_owned());
        self
    }

    /// Makes the key expire this long after the write. The minimum is 1 s. The next write to the key replaces the TTL.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.write.add_query_param("ttl", Span(ttl));
        self
    }

    /// Keeps the key's TTL or lease, instead of [`Self::ttl`] or [`Self::lease`]. The key must exist.
    pub fn keep_ttl(mut self) -> Self {
        self.write.add_query_param("keep_ttl", true);
        self
    }

    /// Attaches the key to a lease, so that it is deleted when the lease ends. See [`Client::lease`].
    pub fn lease(mut self, lease: LeaseId) -> Self {
        self.write.add_query_param("lease", lease);
        self
    }

    /// Sets the value's media type, such as `application/json`. Readers receive it as the `Content-Type`.
    pub fn content_type(mut self, content_type: impl Into<String>) -> Self {
        self.write.set_header(CONTENT_TYPE, content_type.into());
        self
    }
}

impl Delete {
    /// Deletes only if the key was last modified at this revision.
    pub fn if_revision(mut self, revision: u64) -> Self {
        self.write.set_condition(IF_MATCH, format!("\"{revision}\""));
        self
    }

    /// Deletes only if the key exists. If it is absent, the call fails with [`Error::ConditionFailed`].
    pub fn if_exists(mut self) -> Self {
        self.write.set_condition(IF_MATCH, "*".to_owned());
        self
    }
}

/// Implements `IntoFuture` for a write builder. The future sends the write, and remembers its revision for later reads.
macro_rules! impl_into_future {
    ($type:ident => $response:ident) => {
        impl IntoFuture for $type {
            type Output = Result<$response, Error>;
            type IntoFuture = CallFuture<$response>;

            fn into_future(self) -> Self::IntoFuture {
                Box::pin(async {
                    let client = self.write.client.clone();
                    let response: $response = self.write.send().await?.parse_json(true)?;
                    client.observe_revision(Some(response.revision));
                    Ok(response)
                })
            }
        }
    };
}

impl_into_future!(Put => PutResponse);
impl_into_future!(Delete => DeleteResponse);
impl_into_future!(DeletePrefix => DeletePrefixResponse);

#[cfg(test)]
mod tests {
    use super::*;

    fn client() -> Client {
        Client::builder().endpoint("127.0.0.1:1").build().unwrap()
    }

    #[test]
    fn a_second_condition_is_an_error() {
        let is_invalid = |write: WriteBuilder| matches!(write.target, Err(Error::Invalid(_)));
        assert!(!is_invalid(client().put("k", "v").if_revision(5).write));
        assert!(is_invalid(client().put("k", "v").if_revision(5).if_exists().write));
        assert!(is_invalid(client().put("k", "v").if_absent().if_revision(5).write));
        assert!(is_invalid(client().delete("k").if_revision(5).if_revision(6).write));
    }

    #[test]
    fn extending_a_transaction_keeps_its_conditions() {
        let guarded = client().txn().when(txn::Condition::exists("guard"));
        let other = client().txn().then(txn::Operation::delete("k")).txn;
        let both = guarded.extend(other).txn;
        assert_eq!((both.conditions.len(), both.then.len()), (1, 1));
    }

    #[test]
    fn invalid_arguments_fail_before_sending() {
        let wrong = |write: WriteBuilder| matches!(write.target, Err(Error::Invalid(_)));
        assert!(wrong(client().put("", "v").write));
        assert!(wrong(client().put("k", "v").content_type("a\nb").write));
        assert!(wrong(client().put("k", "v").idempotency_key("").write));
        assert!(wrong(client().put("k", "v").idempotency_key("x".repeat(129)).write));
        assert!(wrong(client().put("k", "v").message("a\nb").write));
        assert!(wrong(client().delete("k").message(&"x".repeat(201)).write));
        assert!(wrong(client().delete_prefix("").write));
        assert_eq!(client().delete_all().write.target.unwrap(), "/kv?prefix=&all=true");
    }
}
