//! Watches: a stream of events that survives the loss of its connection and of its node.

use std::future::IntoFuture;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::BytesMut;
use futures_util::stream::{BoxStream, try_unfold};
use futures_util::{Stream, StreamExt};
use rustls::sign::CertifiedKey;
use tokio::sync::SemaphorePermit;
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use super::read::Freshness;
use super::write::CallFuture;
use crate::api::quantity::Span;
use crate::api::watch::{Event, Progress};
use crate::api::{ErrorBody, ErrorCode, Key};
use crate::http::client::Client;
use crate::http::error::Error;
use crate::http::routing::routes::Destination;
use crate::http::transport::target::RequestTarget;
use crate::http::transport::{Request, ResponseBody, ServerKind, descriptors};

/// How often the node is asked to send a progress notification. These notifications let the client notice a node that
/// is down or has no leader.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// If a node sends nothing for this long, the watch considers it down and reconnects.
const IDLE_TIMEOUT: Duration = Duration::from_secs(6);
/// The pause before the client connects again.
const RECONNECT_DELAY: Duration = Duration::from_millis(50);

/// The options of a watch; await it to connect. See [`Client::watch_prefix`].
#[derive(Debug, Clone)]
#[must_use = "nothing is sent until it is awaited"]
pub struct WatchBuilder {
    client: Client,
    keys: Vec<(&'static str, Key)>,
    previous: bool,
    authors: bool,
    from: Option<u64>,
}

/// A [`Stream`] of changes to the watched keys. It yields each event once, in the order of the revisions.
///
/// The watch reconnects by itself, to any node and for as long as it takes. It ends only after yielding an error:
/// [`Error::Compacted`] if it has fallen behind the history, [`Error::ClusterReplaced`], or a permanent refusal such as
/// [`ErrorCode::Forbidden`]. When its token or its profile expires, it resumes with the token from
/// [`Client::set_token`] or with the profile's new files, or else ends with [`ErrorCode::Unauthenticated`].
///
/// ```no_run
/// # async fn example(client: muster_client::Client) -> Result<(), muster_client::Error> {
/// use futures_util::TryStreamExt;
///
/// let written = client.put("config/mode", "green").await?;
/// let mut changes = client.watch_prefix("config/").start_revision(written.revision).await?;
/// while let Some(event) = changes.try_next().await? {
///     println!("{} is now {:?}", event.item.key, event.value());
/// }
/// # Ok(())
/// # }
/// ```
///
/// Options must be set before the watch is awaited. Setting an option afterwards does not compile:
///
/// ```compile_fail
/// # async fn example(client: muster_client::Client) -> Result<(), muster_client::Error> {
/// let changes = client.watch_prefix("config/").await?.start_revision(5);
/// # Ok(())
/// # }
/// ```
#[must_use = "events arrive only while it is polled"]
pub struct Watch {
    messages: BoxStream<'static, Result<WatchMessage, Error>>,
    completed: Option<u64>,
}

/// An item of the internal stream: an optional event, and optionally the revision up to which all events have been
/// delivered.
type WatchMessage = (Option<Event>, Option<u64>);

struct ReconnectingWatch {
    client: Client,
    /// The query parameters that select the watched keys.
    keys: Vec<(&'static str, Key)>,
    previous: bool,
    authors: bool,
    /// The revision to resume from, which is the first revision whose events have not all been delivered. `None` starts
    /// with the next write.
    from: Option<u64>,
    /// How many events from revision `from` on have been delivered. They are skipped after a reconnect.
    yielded: usize,
    has_connected: bool,
    /// The id of the watched cluster, used to detect that the cluster was replaced.
    cluster: Option<Uuid>,
    connection: Option<WatchConnection>,
    _permit: SemaphorePermit<'static>,
}

struct WatchConnection {
    endpoint: String,
    body: Box<ResponseBody>,
    buffer: BytesMut,
    /// How many bytes of the buffer have already been searched for the end of a message.
    searched: usize,
    /// The number of events since `from` that arrived on this connection.
    received: usize,
    /// Whether the previous progress notification reported that the node has no leader.
    reported_no_leader: bool,
    /// The client's certificate when the connection was opened.
    certificate: Option<Arc<CertifiedKey>>,
}

/// Why a watch abandons its connection and reconnects.
#[derive(Debug, thiserror::Error)]
enum DisconnectReason {
    #[error("the connection was closed")]
    Closed,
    #[error("the node sent nothing for {}", Span(IDLE_TIMEOUT))]
    Idle,
    #[error("the node sent an invalid event")]
    InvalidEvent,
    #[error("the node has no leader")]
    NoLeader,
    #[error("the login is no longer valid")]
    LoginEnded,
    /// The node ended the watch with this message.
    #[error("{0}")]
    Node(String),
}

impl Client {
    /// Watches the keys that start with `prefix`, or all keys if it is empty. Awaiting the result connects to a node,
    /// and returns a [`Watch`] that yields every later write.
    ///
    /// # Errors
    /// - [`Error::Compacted`] if the history no longer has the revision of [`WatchBuilder::start_revision`].
    /// - [`ErrorCode::BadRequest`] if that revision is beyond the next one, or the prefix is longer than a key.
    /// - [`Error::Invalid`] if this process has too few file descriptors for another watch.
    /// - The [common errors](Error#common-errors).
    pub fn watch_prefix(&self, prefix: impl Into<Key>) -> WatchBuilder {
        self.new_watch_builder(vec![("prefix", prefix.into())])
    }

    /// Watches one key.
    ///
    /// # Errors
    /// As for [`Self::watch_prefix`], and [`ErrorCode::BadRequest`] or [`ErrorCode::TooLarge`] for an invalid key.
    pub fn watch_key(&self, key: impl Into<Key>) -> WatchBuilder {
        self.new_watch_builder(vec![("key", key.into())])
    }

    /// Watches the keys from `start` (inclusive) to `end` (exclusive).
    ///
    /// # Errors
    /// As for [`Self::watch_prefix`], and [`ErrorCode::BadRequest`] unless `end` is after `start`.
    pub fn watch_range(&self, start: impl Into<Key>, end: Option<Key>) -> WatchBuilder {
        self.new_watch_builder([("start", start.into())].into_iter().chain(end.map(|end| ("end", end))).collect())
    }

    fn new_watch_builder(&self, keys: Vec<(&'static str, Key)>) -> WatchBuilder {
        WatchBuilder { client: self.clone(), keys, previous: false, authors: false, from: None }
    }
}

impl WatchBuilder {
    /// Starts the watch at `revision` instead of the next write. To follow a read without a gap, pass the read's
    /// revision plus one.
    pub fn start_revision(self, revision: u64) -> Self {
        Self { from: Some(revision), ..self }
    }

    /// Includes the key as it was before each change.
    pub fn previous(self) -> Self {
        Self { previous: true, ..self }
    }

    /// Includes the author and the time of each change, and its message if a rule keeps that. Nodes of release 5.0
    /// refuse this option.
    pub fn authors(self) -> Self {
        Self { authors: true, ..self }
    }

    async fn start(self) -> Result<Watch, Error> {
        let Self { client, keys, previous, authors, from } = self;
        let mut source = ReconnectingWatch {
            client,
            keys,
            previous,
            authors,
            from,
            yielded: 0,
            has_connected: false,
            cluster: None,
            connection: None,
            _permit: descriptors::reserve_for_watch()?,
        };
        // Wait for the node's first message. It carries no event, only the revision at which the watch begins.
        let (_, completed) = source.next_message().await?;
        let messages = try_unfold(source, async |mut source| Ok(Some((source.next_message().await?, source)))).boxed();
        Ok(Watch { messages, completed })
    }
}

impl IntoFuture for WatchBuilder {
    type Output = Result<Watch, Error>;
    type IntoFuture = CallFuture<Watch>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.start())
    }
}

impl Watch {
    /// The revision up to which the watch has yielded all events. A program that stores it can resume after it.
    pub fn completed(&self) -> Option<u64> {
        self.completed
    }

    /// Waits for the next message. Returns `None` if it carries no new event, such as a progress notification that only
    /// advances [`Self::completed`].
    pub(crate) async fn next_event_or_progress(&mut self) -> Result<Option<Event>, Error> {
        std::future::poll_fn(|cx| self.poll_message(cx)).await.unwrap_or(Ok(None))
    }

    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Option<Event>, Error>>> {
        self.messages.poll_next_unpin(cx).map_ok(|(event, completed)| {
            self.completed = completed.or(self.completed);
            event
        })
    }
}

impl Stream for Watch {
    type Item = Result<Event, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            match ready!(self.poll_message(cx)).map(Result::transpose) {
                Some(None) => {}
                next => return Poll::Ready(next.flatten()),
            }
        }
    }
}

impl std::fmt::Debug for Watch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watch").field("completed", &self.completed).finish_non_exhaustive()
    }
}

impl ReconnectingWatch {
    async fn next_message(&mut self) -> Result<WatchMessage, Error> {
        loop {
            self.client.check_cluster_not_replaced(&mut self.cluster)?;
            let mut connection = match self.connection.take() {
                Some(connection) => connection,
                None => self.connect().await?,
            };
            match self.receive_message(&mut connection).await? {
                Ok(message) => {
                    // Move to a new profile, so that a rotation of the secret need not wait for this watch.
                    let is_outdated = self.client.shared.transport.has_new_certificate(connection.certificate.as_ref());
                    self.connection = (!is_outdated).then_some(connection);
                    return Ok(message);
                }
                // The node is healthy, and the client may have a new token or profile.
                Err(DisconnectReason::LoginEnded) => sleep(RECONNECT_DELAY).await,
                Err(why) => {
                    log::info!("watch disconnected from {}: {why}", connection.endpoint);
                    connection.body.avoid_address();
                    self.client.lock_routes().record_failure(&connection.endpoint, Instant::now(), rand::random());
                    self.client.rediscover_in_background();
                    sleep(RECONNECT_DELAY).await;
                }
            }
        }
    }

    async fn connect(&mut self) -> Result<WatchConnection, Error> {
        loop {
            self.client.check_cluster_not_replaced(&mut self.cluster)?;
            let target = self
                .keys
                .iter()
                .fold(RequestTarget::new("/watch"), |target, (name, key)| target.with_query_bytes(name, Some(key)));
            let target = target
                .with_optional_query("previous", self.previous.then_some(true))
                .with_optional_query("authors", self.authors.then_some(true))
                .with_query("progress", Span(PROGRESS_INTERVAL));
            let request = match self.from {
                Some(from) => Request::get(target.with_query("start_revision", from).into_string()),
                None => Freshness::LOCAL.to_request(target, &self.client),
            };
            let request = Request { may_wait_on_node: true, streams_response: true, ..request };
            let certificate = self.client.shared.transport.certificate();
            let error = match self.client.send_with_retries(&request, Destination::Any, None).await {
                Ok(mut response) => match response.body_stream.take() {
                    Some(body) => {
                        self.has_connected = true;
                        self.client.check_cluster_not_replaced(&mut self.cluster)?;
                        let endpoint = response.endpoint;
                        let buffer = BytesMut::new();
                        return Ok(WatchConnection {
                            endpoint,
                            body,
                            buffer,
                            searched: 0,
                            received: 0,
                            reported_no_leader: false,
                            certificate,
                        });
                    }
                    None => response.into_error(false, ServerKind::Node),
                },
                Err(error) => error,
            };
            if !self.has_connected || !error.is_temporary() {
                return Err(error);
            }
            log::warn!("failed to reconnect the watch, retrying: {error}");
            sleep(RECONNECT_DELAY).await;
        }
    }

    /// Receives the next message. An inner error means that this connection is unusable and the watch should reconnect.
    async fn receive_message(
        &mut self,
        connection: &mut WatchConnection,
    ) -> Result<Result<WatchMessage, DisconnectReason>, Error> {
        let text = match connection.read_sse_message().await {
            Ok(text) => text,
            Err(why) => return Ok(Err(why)),
        };
        let data = find_sse_field(&text, b"data: ").unwrap_or_default();
        let id: Option<u64> = find_sse_field(&text, b"id: ").and_then(|id| std::str::from_utf8(id).ok()?.parse().ok());
        let kind = find_sse_field(&text, b"event: ").unwrap_or_default();
        let event = match kind {
            b"put" | b"delete" => {
                let Ok(event) = serde_json::from_slice::<Event>(data) else {
                    return Ok(Err(DisconnectReason::InvalidEvent));
                };
                // Skip events that were already delivered, because an earlier connection may have ended in the middle
                // of this revision.
                connection.received += 1;
                let is_new = connection.received > self.yielded;
                self.yielded = self.yielded.max(connection.received);
                // Remember the event's revision, so that later reads do not show an older state.
                self.client.observe_revision(Some(event.revision()));
                is_new.then_some(event)
            }
            b"progress" => {
                // A node that reports no leader twice in a row may be partitioned, and would miss new events.
                let is_cut_off = serde_json::from_slice(data).is_ok_and(|progress: Progress| progress.leader.is_none());
                if std::mem::replace(&mut connection.reported_no_leader, is_cut_off) && is_cut_off {
                    return Ok(Err(DisconnectReason::NoLeader));
                }
                None
            }
            b"compacted" | b"error" => {
                let error = serde_json::from_slice(data).ok().map(|body: ErrorBody| body.error);
                return match error.as_ref().and_then(|error| error.oldest_revision) {
                    Some(oldest) => Err(Error::Compacted { oldest }),
                    None if error.as_ref().is_some_and(|error| error.code == ErrorCode::Unauthenticated) => {
                        Ok(Err(DisconnectReason::LoginEnded))
                    }
                    None => Ok(Err(DisconnectReason::Node(error.map(|error| error.message).unwrap_or_default()))),
                };
            }
            _ => None,
        };
        // The message's id is the last complete revision, so resume after it on a reconnect. Keep the event counters if
        // the message is a progress notification, because some events of the following revision may already have been
        // delivered, and must still be skipped.
        if let Some(id) = id
            && connection.received == self.yielded
        {
            self.from = Some(id.saturating_add(1));
            if kind != b"progress" {
                self.yielded = 0;
                connection.received = 0;
            }
        }
        Ok(Ok((event, id)))
    }
}

/// Returns the value of a field of a Server-Sent Event. `name` includes the colon and the space.
fn find_sse_field<'a>(message: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    message.split(|byte| *byte == b'\n').find_map(|line| line.strip_prefix(name))
}

impl WatchConnection {
    /// Reads the lines of the next Server-Sent Event.
    async fn read_sse_message(&mut self) -> Result<BytesMut, DisconnectReason> {
        loop {
            if let Some(at) = self.buffer[self.searched..].windows(2).position(|two| two == b"\n\n") {
                return Ok(self.buffer.split_to(std::mem::take(&mut self.searched) + at + 2));
            }
            self.searched = self.buffer.len().saturating_sub(1);
            match timeout(IDLE_TIMEOUT, self.body.chunk()).await {
                Ok(Ok(Some(chunk))) => self.buffer.extend_from_slice(&chunk),
                Ok(Ok(None) | Err(_)) => return Err(DisconnectReason::Closed),
                Err(_) => return Err(DisconnectReason::Idle),
            }
        }
    }
}
