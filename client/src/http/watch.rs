//! Watches: a stream of events that survives the loss of its connection and of its node.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::BytesMut;
use futures_util::stream::{BoxStream, try_unfold};
use futures_util::{Stream, StreamExt};
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use super::client::Client;
use super::error::Error;
use super::read::Freshness;
use super::routes::Aim;
use super::target::Target;
use super::transport::{Request, Server};
use crate::api::quantity::Span;
use crate::api::watch::{Event, Progress};
use crate::api::{ErrorBody, Key};

/// The node reports its progress every second, so that the client notices when the node is gone or has no leader.
const PROGRESS: Duration = Duration::from_secs(1);
/// A node that was silent for this long counts as gone.
const SILENCE: Duration = Duration::from_secs(6);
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
    /// Until the first poll.
    source: Option<Source>,
    messages: BoxStream<'static, Result<Message, Error>>,
    completed: Option<u64>,
}

/// An event, the revision up to which all events were yielded, or both.
type Message = (Option<Event>, Option<u64>);

struct Source {
    client: Client,
    /// The query parameters that name the keys.
    keys: Vec<(&'static str, Key)>,
    previous: bool,
    /// The first revision that is not complete; `None`: the watch starts now.
    from: Option<u64>,
    /// Events since then that were yielded.
    yielded: usize,
    has_connected: bool,
    /// The cluster that the revisions belong to.
    cluster: Option<Uuid>,
    connection: Option<Connection>,
}

struct Connection {
    endpoint: String,
    response: Box<reqwest::Response>,
    buffer: BytesMut,
    /// Bytes of the buffer that have no end of a message.
    searched: usize,
    /// Events since `from` that this connection has brought.
    received: usize,
    /// Whether the last progress named no leader.
    was_cut_off: bool,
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

    /// Watches the keys from `start` on, up to but without `end`.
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
    /// Starts with the events of this revision. To follow a read without a gap, pass the revision after the read's.
    /// The watch fails if the store has not reached the revision before it.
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
            // The first message has no event.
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
            self.client.shared.pin.check(&mut self.cluster)?;
            let mut connection = match self.connection.take() {
                Some(connection) => connection,
                None => self.connect().await?,
            };
            match self.receive(&mut connection).await? {
                Ok(message) => {
                    self.connection = Some(connection);
                    return Ok(message);
                }
                Err(why) => {
                    log::info!("the watch leaves {}: {why}", connection.endpoint);
                    self.client.routes().failed(&connection.endpoint, Instant::now(), rand::random());
                    self.client.rediscover_soon();
                    sleep(PAUSE).await;
                }
            }
        }
    }

    async fn connect(&mut self) -> Result<Connection, Error> {
        loop {
            self.client.shared.pin.check(&mut self.cluster)?;
            let target =
                self.keys.iter().fold(Target::new("/watch"), |target, (name, key)| target.query_bytes(name, Some(key)));
            let target = target.query_if("previous", self.previous.then_some(true)).query("progress", Span(PROGRESS));
            let target = match self.from {
                Some(from) => target.query("from", from),
                None => Freshness::default().query(target, &self.client),
            };
            let request = Request { waits: true, streams: true, ..Request::get(target.into_string()) };
            let error = match self.client.call(&request, Aim::Any, None).await {
                Ok(mut answer) => match answer.rest.take().filter(|_| answer.is_from_node()) {
                    Some(response) => {
                        self.has_connected = true;
                        self.client.shared.pin.check(&mut self.cluster)?;
                        let endpoint = answer.endpoint;
                        let buffer = BytesMut::new();
                        return Ok(Connection {
                            endpoint,
                            response,
                            buffer,
                            searched: 0,
                            received: 0,
                            was_cut_off: false,
                        });
                    }
                    None => answer.into_error(false, Server::Node),
                },
                Err(error) => error,
            };
            if !self.has_connected || !error.is_temporary() {
                return Err(error);
            }
            log::warn!("the watch has no connection, and keeps trying: {error}");
            sleep(PAUSE).await;
        }
    }

    /// The next message. The inner error says why this connection is of no more use.
    async fn receive(&mut self, connection: &mut Connection) -> Result<Result<Message, String>, Error> {
        let text = match connection.message().await {
            Ok(text) => text,
            Err(why) => return Ok(Err(why)),
        };
        let field = |name: &[u8]| text[..].split(|byte| *byte == b'\n').find_map(|line| line.strip_prefix(name));
        let data = field(b"data: ").unwrap_or_default();
        let id: Option<u64> = field(b"id: ").and_then(|id| std::str::from_utf8(id).ok()?.parse().ok());
        let event = match field(b"event: ").unwrap_or_default() {
            b"put" | b"delete" => {
                let Ok(event) = serde_json::from_slice::<Event>(data) else {
                    return Ok(Err("an event is invalid".to_owned()));
                };
                // An earlier connection may have ended in the middle of this revision.
                connection.received += 1;
                let is_new = connection.received > self.yielded;
                self.yielded = self.yielded.max(connection.received);
                // A read that follows must not show an older state.
                self.client.saw(Some(event.revision()));
                is_new.then_some(event)
            }
            b"progress" => {
                let is_cut_off = serde_json::from_slice(data).is_ok_and(|progress: Progress| progress.leader.is_none());
                if std::mem::replace(&mut connection.was_cut_off, is_cut_off) && is_cut_off {
                    return Ok(Err("it has no leader".to_owned()));
                }
                None
            }
            b"compacted" | b"error" => {
                let error = serde_json::from_slice(data).ok().map(|body: ErrorBody| body.error);
                return match error.as_ref().and_then(|error| error.oldest_revision) {
                    Some(oldest) => Err(Error::Compacted { oldest }),
                    None => Ok(Err(error.map(|error| error.message).unwrap_or_default())),
                };
            }
            _ => None,
        };
        // Progress alone does not end a revision of which some events were yielded.
        if let Some(id) = id
            && connection.received == self.yielded
        {
            self.from = Some(id.saturating_add(1));
            if field(b"event: ") != Some(b"progress") {
                self.yielded = 0;
                connection.received = 0;
            }
        }
        Ok(Ok((event, id)))
    }
}

impl Connection {
    /// The lines of the next Server-Sent Event.
    async fn message(&mut self) -> Result<BytesMut, String> {
        loop {
            if let Some(at) = self.buffer[self.searched..].windows(2).position(|two| two == b"\n\n") {
                return Ok(self.buffer.split_to(std::mem::take(&mut self.searched) + at + 2));
            }
            self.searched = self.buffer.len().saturating_sub(1);
            match timeout(SILENCE, self.response.chunk()).await {
                Ok(Ok(Some(chunk))) => self.buffer.extend_from_slice(&chunk),
                Ok(Ok(None) | Err(_)) => return Err("the connection has ended".to_owned()),
                Err(_) => return Err(format!("it was silent for {}", Span(SILENCE))),
            }
        }
    }
}
