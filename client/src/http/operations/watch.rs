//! Watches: a stream of events that survives the loss of its connection and of its node.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::BytesMut;
use futures_util::stream::{BoxStream, try_unfold};
use futures_util::{Stream, StreamExt};
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use super::read::Freshness;
use crate::api::quantity::Span;
use crate::api::watch::{Event, Progress};
use crate::api::{ErrorBody, Key};
use crate::http::client::Client;
use crate::http::error::Error;
use crate::http::routing::routes::Destination;
use crate::http::transport::target::Target;
use crate::http::transport::{Request, Server};

/// How often the node is asked to send a progress message. These messages let the client notice a node that is down or
/// has no leader.
const PROGRESS: Duration = Duration::from_secs(1);
/// If a node sends nothing for this long, the watch considers it down and reconnects.
const IDLE_TIMEOUT: Duration = Duration::from_secs(6);
/// The pause before the client connects again.
const PAUSE: Duration = Duration::from_millis(50);

/// A [`Stream`] of the changes of some keys. It yields each event once, in the order of the revisions.
///
/// The watch connects when it is first polled. After that it reconnects by itself, to any node and for as long as it
/// takes. It ends if the first connection fails, if a node refuses it permanently, or with [`Error::Compacted`] or
/// [`Error::ClusterReplaced`].
///
/// ```no_run
/// # async fn example(client: muster_client::Client) -> Result<(), muster_client::Error> {
/// use futures_util::TryStreamExt;
///
/// let written = client.put("config/mode", "green").await?;
/// let mut changes = client.watch("config/").from(written.revision);
/// while let Some(event) = changes.try_next().await? {
///     println!("{} is now {:?}", event.item.key, event.value());
/// }
/// # Ok(())
/// # }
/// ```
#[must_use = "nothing is sent until it is polled"]
pub struct Watch {
    /// The watch's options. The first poll takes them to create the `messages` stream.
    source: Option<Source>,
    messages: BoxStream<'static, Result<Message, Error>>,
    completed: Option<u64>,
}

/// An item of the internal stream: an optional event, and optionally the revision up to which all events have been
/// delivered.
type Message = (Option<Event>, Option<u64>);

struct Source {
    client: Client,
    /// The query parameters that name the keys.
    keys: Vec<(&'static str, Key)>,
    previous: bool,
    /// The revision to resume from, which is the first one whose events have not all been delivered. `None` starts with
    /// the next write.
    from: Option<u64>,
    /// How many events from revision `from` on have been delivered. They are skipped after a reconnect.
    yielded: usize,
    has_connected: bool,
    /// The id of the watched cluster, used to detect that the cluster was replaced.
    cluster: Option<Uuid>,
    connection: Option<Connection>,
}

struct Connection {
    endpoint: String,
    body: Box<reqwest::Response>,
    buffer: BytesMut,
    /// How many bytes of the buffer have already been searched for the end of a message.
    searched: usize,
    /// The number of events since `from` that arrived on this connection.
    received: usize,
    /// Whether the previous progress message reported that the node has no leader.
    was_cut_off: bool,
}

/// Why a watch abandons its connection and reconnects.
#[derive(Debug, thiserror::Error)]
enum Disconnect {
    #[error("the connection was closed")]
    Closed,
    #[error("the node sent nothing for {}", Span(IDLE_TIMEOUT))]
    Idle,
    #[error("the node sent an invalid event")]
    InvalidEvent,
    #[error("the node has no leader")]
    NoLeader,
    /// The node ended the watch with this message.
    #[error("{0}")]
    Node(String),
}

impl Client {
    /// Watches the keys that start with `prefix`, or all keys if it is empty.
    pub fn watch(&self, prefix: impl Into<Key>) -> Watch {
        self.watch_keys(vec![("prefix", prefix.into())])
    }

    /// Watches one key.
    pub fn watch_key(&self, key: impl Into<Key>) -> Watch {
        self.watch_keys(vec![("key", key.into())])
    }

    /// Watches the keys from `start` (inclusive) to `end` (exclusive).
    pub fn watch_range(&self, start: impl Into<Key>, end: Option<Key>) -> Watch {
        self.watch_keys([("start", start.into())].into_iter().chain(end.map(|end| ("end", end))).collect())
    }

    fn watch_keys(&self, keys: Vec<(&'static str, Key)>) -> Watch {
        let client = self.clone();
        let source = Source {
            client,
            keys,
            previous: false,
            from: None,
            yielded: 0,
            has_connected: false,
            cluster: None,
            connection: None,
        };
        Watch { source: Some(source), messages: futures_util::stream::empty().boxed(), completed: None }
    }
}

impl Watch {
    /// Starts the watch at `revision`. To follow a read without a gap, pass the read's revision plus one. The watch
    /// fails if the store has not reached `revision - 1`.
    pub fn from(mut self, revision: u64) -> Self {
        if let Some(source) = &mut self.source {
            source.from = Some(revision);
        }
        self
    }

    /// Includes the key as it was before each change.
    pub fn previous(mut self) -> Self {
        if let Some(source) = &mut self.source {
            source.previous = true;
        }
        self
    }

    /// Connects now. Once this has returned, a watch without [`Self::from`] yields every later write.
    pub async fn started(mut self) -> Result<Self, Error> {
        if self.source.is_some() {
            // Wait for the node's first message. It carries no event, so discarding it loses nothing.
            std::future::poll_fn(|cx| self.poll_message(cx)).await.transpose()?;
        }
        Ok(self)
    }

    /// The revision up to which the watch has yielded all events. A program that stores it can resume after it.
    pub fn completed(&self) -> Option<u64> {
        self.completed
    }

    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Option<Event>, Error>>> {
        if let Some(source) = self.source.take() {
            self.messages = try_unfold(source, async |mut source| Ok(Some((source.next().await?, source)))).boxed();
        }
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

impl Source {
    async fn next(&mut self) -> Result<Message, Error> {
        loop {
            self.client.shared.pin.check_not_replaced(&mut self.cluster)?;
            let mut connection = match self.connection.take() {
                Some(connection) => connection,
                None => self.connect().await?,
            };
            match self.receive_message(&mut connection).await? {
                Ok(message) => {
                    self.connection = Some(connection);
                    return Ok(message);
                }
                Err(why) => {
                    log::info!("watch disconnected from {}: {why}", connection.endpoint);
                    self.client.routes().record_failure(&connection.endpoint, Instant::now(), rand::random());
                    self.client.rediscover_in_background();
                    sleep(PAUSE).await;
                }
            }
        }
    }

    async fn connect(&mut self) -> Result<Connection, Error> {
        loop {
            self.client.shared.pin.check_not_replaced(&mut self.cluster)?;
            let target =
                self.keys.iter().fold(Target::new("/watch"), |target, (name, key)| target.query_bytes(name, Some(key)));
            let target = target.query_if("previous", self.previous.then_some(true)).query("progress", Span(PROGRESS));
            let target = match self.from {
                Some(from) => target.query("from", from),
                None => Freshness::default().add_to_query(target, &self.client),
            };
            let request = Request { waits: true, streams: true, ..Request::get(target.into_string()) };
            let error = match self.client.call(&request, Destination::Any, None).await {
                Ok(mut response) => match response.rest.take() {
                    Some(body) if response.is_from_node() => {
                        self.has_connected = true;
                        self.client.shared.pin.check_not_replaced(&mut self.cluster)?;
                        let endpoint = response.endpoint;
                        let buffer = BytesMut::new();
                        return Ok(Connection { endpoint, body, buffer, searched: 0, received: 0, was_cut_off: false });
                    }
                    _ => response.into_error(false, Server::Node),
                },
                Err(error) => error,
            };
            if !self.has_connected || !error.is_temporary() {
                return Err(error);
            }
            log::warn!("watch cannot connect, retrying: {error}");
            sleep(PAUSE).await;
        }
    }

    /// Receives the next message. An inner error means that this connection is unusable and the watch should reconnect.
    async fn receive_message(&mut self, connection: &mut Connection) -> Result<Result<Message, Disconnect>, Error> {
        let text = match connection.read_sse_message().await {
            Ok(text) => text,
            Err(why) => return Ok(Err(why)),
        };
        let data = sse_field(&text, b"data: ").unwrap_or_default();
        let id: Option<u64> = sse_field(&text, b"id: ").and_then(|id| std::str::from_utf8(id).ok()?.parse().ok());
        let kind = sse_field(&text, b"event: ").unwrap_or_default();
        let event = match kind {
            b"put" | b"delete" => {
                let Ok(event) = serde_json::from_slice::<Event>(data) else {
                    return Ok(Err(Disconnect::InvalidEvent));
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
                if std::mem::replace(&mut connection.was_cut_off, is_cut_off) && is_cut_off {
                    return Ok(Err(Disconnect::NoLeader));
                }
                None
            }
            b"compacted" | b"error" => {
                let error = serde_json::from_slice(data).ok().map(|body: ErrorBody| body.error);
                return match error.as_ref().and_then(|error| error.oldest_revision) {
                    Some(oldest) => Err(Error::Compacted { oldest }),
                    None => Ok(Err(Disconnect::Node(error.map(|error| error.message).unwrap_or_default()))),
                };
            }
            _ => None,
        };
        // Advance the resume point. Only an event resets the counts of delivered events, because a progress message
        // does not complete a partly delivered revision.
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
fn sse_field<'a>(message: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    message.split(|byte| *byte == b'\n').find_map(|line| line.strip_prefix(name))
}

impl Connection {
    /// Reads the lines of the next Server-Sent Event.
    async fn read_sse_message(&mut self) -> Result<BytesMut, Disconnect> {
        loop {
            if let Some(at) = self.buffer[self.searched..].windows(2).position(|two| two == b"\n\n") {
                return Ok(self.buffer.split_to(std::mem::take(&mut self.searched) + at + 2));
            }
            self.searched = self.buffer.len().saturating_sub(1);
            match timeout(IDLE_TIMEOUT, self.body.chunk()).await {
                Ok(Ok(Some(chunk))) => self.buffer.extend_from_slice(&chunk),
                Ok(Ok(None) | Err(_)) => return Err(Disconnect::Closed),
                Err(_) => return Err(Disconnect::Idle),
            }
        }
    }
}
