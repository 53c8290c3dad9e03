//! `/watch`: Server-Sent Events, or a long poll with `wait`.
//!
//! ```text
//! event: progress                          always the first, so that a client knows where the watch begins
//! data: {"revision":6,"leader":"...","cluster_id":"..."}
//! id: 6
//!
//! event: delete                            no id: another event of revision 7 follows
//! data: {"type":"delete","key":"a",...}
//!
//! event: put
//! data: {"type":"put","key":"b",...}
//! id: 7
//! ```

use std::sync::Arc;
use std::time::Duration;

use actix_web::http::{StatusCode, header};
use actix_web::{HttpRequest, HttpResponse};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use muster_api::watch::{
    Events, Progress, {self as json},
};
use muster_api::{ErrorCode, Key};
use muster_listener::{Parts, Remote};
use serde::Serialize;
use tokio::time::{Instant, sleep_until};

use super::error::ApiError;
#[cfg(test)]
use super::openapi::{params, responses::*};
use super::query::{self, Query};
use super::{answer, caller, kv};
use crate::api::AppState;
use crate::api::gate::Caller;
use crate::model::{Event, Keys, ReadError, Rejection};
use crate::service::watch::Watcher;

/// 10 s: proxies close a connection that is silent for a minute, and some for half of that.
const DEFAULT_PROGRESS: Duration = Duration::from_secs(10);
const MIN_PROGRESS: Duration = Duration::from_millis(100);
/// A long poll ends with the revision that brings it to 1 MiB.
const POLL_BYTES: usize = 1 << 20;
/// A long poll may take one second longer than its `wait` to read old events.
const CATCH_UP: Duration = Duration::from_secs(1);
/// 32 MiB: a larger revision needs a stream.
const MAX_POLL: usize = 32 << 20;
/// 512 bytes hold an event with a value of 256.
const USUAL_EVENT: usize = 512;
const EVENT_STREAM: (header::HeaderName, &str) = (header::CONTENT_TYPE, "text/event-stream");
const LAST_EVENT_ID: &str = "last-event-id";

/// Watch a key, a prefix or a range.
///
/// Server-Sent Events: `put` and `delete` carry an Event, and `progress` carries `revision`, `leader` and
/// `cluster_id`. `id` is a revision whose events are complete. The stream ends after `compacted` or `error`, which carry an ErrorBody.
#[cfg_attr(test, utoipa::path(
    get, path = "/watch", tag = "kv", operation_id = "watch",
    params(
        ("key" = Option<String>, Query, description = "One key."),
        ("prefix" = Option<String>, Query, description = "The keys with this prefix."),
        ("start" = Option<String>, Query, description = "The keys from this one on."),
        ("end" = Option<String>, Query, description = "The keys before this one."),
        ("from" = Option<u64>, Query,
            description = "The first revision, at most the latest plus one. Default: the next write."),
        ("Last-Event-ID" = Option<u64>, Header, nullable = false,
            description = "Resume after this revision. It overrides `from`."),
        ("previous" = Option<bool>, Query, description = "Include the key before each change."),
        ("progress" = Option<String>, Query,
            description = "The time between two `progress` events, 100ms to 1m. Default: 10s."),
        ("wait" = Option<String>, Query,
            description = "A long poll: answer with JSON after the first events, or after this time (1m at most)."),
        params::Freshness, params::Timeout,
    ),
    responses(
        (status = 200, description = "A stream of events. With `wait`, the first events as JSON.",
            content((Events = "application/json"), (String = "text/event-stream"))),
        BadRequest, Gone, TooLarge, Overloaded, Unavailable,
    ),
))]
pub(super) async fn get(app: &Arc<AppState>, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    match start(app, request).await {
        // After any status but 200, a browser gives up and tells the page nothing.
        Err(error) if request.headers().contains_key(LAST_EVENT_ID) && is_for_the_page(&error) => {
            Ok(HttpResponse::Ok().insert_header(EVENT_STREAM).body(final_event(&error)))
        }
        started => started,
    }
}

fn is_for_the_page(error: &ApiError) -> bool {
    matches!(error.status(), StatusCode::GONE | StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE)
}

async fn start(app: &Arc<AppState>, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    let mut query = Query::parse(request.query_string())?;
    let keys = keys(&mut query)?;
    let previous = query.flag("previous")?;
    let wait = query.wait("wait")?;
    let from = resumed(request)?.or(query.number("from")?);
    let every = query.wait("progress")?.unwrap_or(DEFAULT_PROGRESS);
    let freshness = query.freshness()?;
    let timeout = query.timeout()?;
    query.finish()?;
    if every < MIN_PROGRESS {
        return Err(query::bad("progress", &format!("{every:?}"), "the minimum is 100ms"));
    }
    let began = Instant::now();
    let permit = kv::wait_permit(app, request, freshness)?;
    let caller = caller(request);
    app.gate.allow_read(&caller, &keys)?;
    let watcher = app.keyspace.watch(keys, from, freshness, timeout).await?;
    drop(permit);
    if let Some(from) = from.filter(|from| from.saturating_sub(1) > app.keyspace.revision()) {
        refuse_future(app, request, from - 1, began + timeout).await?;
    }
    if let Some(wait) = wait {
        let keys = watcher.keys().clone();
        let polled = poll(app, request, watcher, previous, began + wait).await;
        app.gate.allow_read(&caller, &keys)?;
        return polled;
    }
    let watch =
        Stream { app: app.clone(), caller, watcher, previous, every, progress_at: began, client: request.peer_addr() };
    let pieces = stream::unfold(Some(watch), async |watch| {
        let mut watch = watch?;
        Some(match watch.next().await {
            Ok(piece) => (piece, Some(watch)),
            Err(error) => (vec![final_event(&error)], None),
        })
    });
    let mut head = HttpResponse::Ok();
    // nginx would hold the events back.
    head.insert_header(EVENT_STREAM).insert_header(("x-accel-buffering", "no"));
    Ok(muster_listener::endless(request, head, &app.events, pieces.boxed_local())?)
}

/// Waits until this node has the revision that the client has `seen`. The client may have it from a deleted cluster, and
/// its watch would then skip every change up to that revision.
async fn refuse_future(app: &AppState, request: &HttpRequest, seen: u64, deadline: Instant) -> Result<(), ApiError> {
    let _permit = app.load.await_others(request.peer_addr())?;
    app.keyspace.catch_up(seen, deadline).await?;
    match app.keyspace.revision() {
        latest if latest >= seen => Ok(()),
        // This event tells a page to list the keys again.
        _ if request.headers().contains_key(LAST_EVENT_ID) => {
            Err(Rejection::Compacted { oldest: app.keyspace.history().unwrap_or_default().oldest_event() }.into())
        }
        latest => Err(ApiError::bad_request(format!(
            "the watch cannot start after revision {seen}: the store is at revision {latest}. If you have seen that \
             revision, this is another cluster"
        ))),
    }
}

fn keys(query: &mut Query<'_>) -> Result<Keys, ApiError> {
    match (query.key("key")?, query.key("prefix")?, query.key("start")?, query.key("end")?) {
        (Some(key), None, None, None) => Ok(Keys::One(Key::new(key)?.into())),
        (None, prefix, None, None) => Ok(Keys::Prefix(prefix.unwrap_or_default().into())),
        (None, None, start, end) => match (start.unwrap_or_default(), end) {
            (start, Some(end)) if end <= start => {
                Err(ApiError::bad_request("the range is empty: `end` must be after `start`"))
            }
            (start, end) => Ok(Keys::Range { start: start.into(), end: end.map(Into::into) }),
        },
        _ => Err(ApiError::bad_request("a watch has `key`, or `prefix`, or `start` and `end`")),
    }
}

/// The revision after `Last-Event-ID`.
fn resumed(request: &HttpRequest) -> Result<Option<u64>, ApiError> {
    let next = |id: &header::HeaderValue| id.to_str().ok()?.parse::<u64>().ok()?.checked_add(1);
    let invalid = || ApiError::bad_request("Last-Event-ID must be the `id` of an event, which is a revision");
    request.headers().get(LAST_EVENT_ID).map(|id| next(id).ok_or_else(invalid)).transpose()
}

/// Waits for events, and answers with whole revisions.
async fn poll(
    app: &AppState,
    request: &HttpRequest,
    mut watcher: Watcher,
    previous: bool,
    until: Instant,
) -> Result<HttpResponse, ApiError> {
    let _permit = app.load.await_others(request.peer_addr())?;
    let mut events = Vec::<json::Event>::new();
    let mut bytes = 0;
    let latest = app.keyspace.revision();
    loop {
        let progress = watcher.progress();
        // Even a poll that does not wait looks at the history that this node has.
        let until = match events.last().map(json::Event::revision) {
            Some(last) if last > progress => None,
            None if progress < latest && Instant::now() < until + CATCH_UP => Some(until + CATCH_UP),
            None if Instant::now() < until => Some(until),
            _ => return polled(app, request, Events { next: progress + 1, events }),
        };
        let next = tokio::select! {
            next = watcher.step() => next?,
            () = sleep_until(until.unwrap_or_else(Instant::now)), if until.is_some() => Vec::new(),
            stopping = app.keyspace.stopped() => return Err(stopping.into()),
        };
        for event in next {
            if bytes > POLL_BYTES && events.last().is_some_and(|last| last.item.modify_revision < event.at.revision) {
                return polled(app, request, Events { next: event.at.revision, events });
            }
            bytes += encoded(app, request.peer_addr(), &event, previous).len();
            events.push(to_json(&event, previous));
        }
        if let Some(next) = events.last().map(json::Event::revision).filter(|_| bytes > MAX_POLL) {
            events.retain(|event| event.revision() < next);
            if !events.is_empty() {
                return polled(app, request, Events { next, events });
            }
            let message = "the next revision is too large for a long poll; watch without `wait`";
            return Err(ReadError::TooLarge(message.to_owned()).into());
        }
    }
}

fn polled(app: &AppState, request: &HttpRequest, events: Events) -> Result<HttpResponse, ApiError> {
    Ok(answer::counted(answer::ok(&events), request, &app.outgoing)?)
}

/// An open stream of events.
struct Stream {
    app: Arc<AppState>,
    caller: Caller,
    watcher: Watcher,
    previous: bool,
    /// The time between two `progress` events.
    every: Duration,
    progress_at: Instant,
    client: Remote,
}

impl Stream {
    /// The next piece of the body.
    async fn next(&mut self) -> Result<Parts, ApiError> {
        let keyspace = &self.app.keyspace;
        // The timer alone would not fire while the watch always has events.
        let events = match Instant::now() >= self.progress_at {
            true => None,
            false => tokio::select! {
                biased;
                stopping = keyspace.stopped() => return Err(stopping.into()),
                events = self.app.events.with_room(self.client, async || self.watcher.next().await) => Some(events?),
                () = sleep_until(self.progress_at) => None,
            },
        };
        self.app.gate.allow_read(&self.caller, self.watcher.keys())?;
        let progress = self.watcher.progress();
        let end = |id: Option<u64>| id.map_or(Bytes::from_static(b"\n"), |id| format!("id: {id}\n\n").into());
        let Some(events) = events else {
            self.progress_at = Instant::now() + self.every;
            let cluster_id = self.app.admin.view.cluster_id();
            let lines = message("progress", &Progress { revision: progress, leader: keyspace.leader(), cluster_id });
            return Ok(self.app.events.message(self.client, &[lines.into(), end(Some(progress))]));
        };
        let mut parts = Vec::with_capacity(2 * events.len());
        for (at, event) in events.iter().enumerate() {
            let revision = event.at.revision;
            let is_last = events.get(at + 1).map_or(revision <= progress, |next| next.at.revision > revision);
            parts.push(encoded(&self.app, self.client, event, self.previous).clone());
            parts.push(end(is_last.then_some(revision)));
        }
        Ok(self.app.events.message(self.client, &parts))
    }
}

fn to_json(event: &Event, previous: bool) -> json::Event {
    answer::event(&event.key, event.at.revision, event.current.as_ref(), event.previous.as_ref().filter(|_| previous))
}

/// The lines `event` and `data` of an event. All watches share them.
fn encoded<'a>(app: &AppState, client: Remote, event: &'a Event, previous: bool) -> &'a Bytes {
    event.as_text[usize::from(previous)].get_or_init(|| {
        let name = if event.current.is_some() { "put" } else { "delete" };
        app.events.shared(client, message(name, &to_json(event, previous)).into())
    })
}

/// The event with which a stream ends.
fn final_event(error: &ApiError) -> Bytes {
    let body = error.body();
    let name = if body.error.code == ErrorCode::Compacted { "compacted" } else { "error" };
    [&message(name, &body)[..], b"retry: 1000\n\n"].concat().into()
}

fn message(name: &str, data: &impl Serialize) -> Vec<u8> {
    let mut lines = Vec::with_capacity(USUAL_EVENT);
    lines.extend_from_slice(["event: ", name, "\ndata: "].concat().as_bytes());
    // Our own types have text keys, and a vector takes all bytes.
    let _: Result<_, _> = serde_json::to_writer(&mut lines, data);
    lines.push(b'\n');
    lines
}
