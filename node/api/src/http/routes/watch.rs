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
//!
//! With `initial=true`, the stream keeps a client's mirror of the keys correct. It reads the values a page at a time, at
//! one revision, and its ids name the cluster, because the revisions of different clusters are unrelated.
//!
//! ```text
//! reset ──> a `put` for each key ──> synced ──> events and progress
//!   ▲                                              │
//!   └── a compaction, or an id that is unusable ───┘
//! ```

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use actix_web::http::{StatusCode, header};
use actix_web::{HttpRequest, HttpResponse};
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream};
use muster_api::kv::{Consistency, DEFAULT_PAGE};
use muster_api::time::Time;
use muster_api::watch::{
    Events, Progress, {self as json},
};
use muster_api::{ErrorCode, Key};
use muster_listener::{MessageParts, RemoteAddr, ResponseBudget};
use muster_store::model::{Freshness, KeyEvent, Keys, PageQuery, ReadError, Rejection, Versioned};
use muster_store::state::Attribution;
use muster_store::watch::Watcher;
use serde::Serialize;
use tokio::time::{Instant, sleep_until};

use super::kv;
use crate::AppState;
use crate::audit;
use crate::gate::Caller;
use crate::http::error::ApiError;
#[cfg(test)]
use crate::http::openapi::{params, responses::*};
use crate::http::query::{self, Query};
use crate::http::{authorize, begin_long_wait, caller, response};
use crate::limits::WatchPermit;
use crate::{reservation, streams};

/// The default interval between `progress` events. It is short enough to stop proxies from closing the connection as
/// idle, which some do after 30 s.
const DEFAULT_PROGRESS: Duration = Duration::from_secs(10);
const MIN_PROGRESS: Duration = Duration::from_millis(100);
/// The target size of a long poll's response. The response ends at the first revision boundary after this many bytes.
const TARGET_POLL_BYTES: usize = 1 << 20;
/// How much longer than its `wait` a long poll may take to read past events from the history.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// The most keys and values in a long poll's response, or less if the node has little memory. A larger revision can only
/// be watched as a stream.
const MAX_POLL_BYTES: usize = 32 << 20;
/// The memory of a long poll's event, apart from its key and its values.
const POLLED_EVENT_BYTES: usize = 128;
/// The initial buffer size, enough for an event with a 256-byte value.
const TYPICAL_EVENT_BYTES: usize = 512;
const EVENT_STREAM: (header::HeaderName, &str) = (header::CONTENT_TYPE, "text/event-stream");
const LAST_EVENT_ID: &str = "last-event-id";
/// The id of a `reset` event. It replaces the client's last id, so that an incomplete mirror is never resumed.
const RESET_ID: &str = "reset";

/// Watch a key, a prefix or a range.
///
/// Server-Sent Events: `put` and `delete` carry an Event, and `progress` carries `revision`, `leader` and `cluster_id`.
/// An `id` line carries a revision, and means that all events up to that revision have been sent. The stream ends after
/// `compacted` or `error`, which carry an ErrorBody.
///
/// With `initial=true`, the stream begins with `reset`, a `put` for each current key, and `synced`. It repeats those
/// instead of sending `compacted`, and if it cannot resume after `Last-Event-ID`. Its ids are opaque.
///
/// Initial values and a long poll without events are linearizable, so they fail without a quorum, unless the request
/// has `consistency=local`.
#[cfg_attr(test, utoipa::path(
    get, path = "/watch", tag = "kv", operation_id = "watch",
    params(
        ("key" = Option<String>, Query, description = "One key."),
        ("prefix" = Option<String>, Query, description = "The keys with this prefix."),
        ("start" = Option<String>, Query, description = "The keys from this one on."),
        ("end" = Option<String>, Query, description = "The keys before this one."),
        ("start_revision" = Option<u64>, Query,
            description = "The first revision, at most the latest plus one. Default: the next write."),
        ("initial" = Option<bool>, Query, description = "Begin with the current values. Excludes `start_revision` and `wait`."),
        ("Last-Event-ID" = Option<String>, Header, nullable = false,
            description = "Resume after the event with this `id`. It overrides `start_revision`."),
        ("previous" = Option<bool>, Query, description = "Include the key before each change."),
        ("authors" = Option<bool>, Query, description = "Include the author, the time and the message of each change."),
        ("progress" = Option<String>, Query,
            description = "The time between two `progress` events, 100ms to 1m. Default: 10s."),
        ("wait" = Option<String>, Query,
            description = "A long poll: return JSON after the first events, or after this time (1m at most)."),
        params::Freshness, params::Timeout,
    ),
    responses(
        (status = 200, description = "A stream of events. With `wait`, the first events as JSON.",
            content((Events = "application/json"), (String = "text/event-stream"))),
        BadRequest, Gone, TooLarge, Overloaded, Unavailable,
    ),
))]
pub(super) async fn handle_watch(app: &Arc<AppState>, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    match start_watch(app, request).await {
        // A browser is reconnecting, so send the error as an event with status 200. On any other status, `EventSource`
        // would stop reconnecting and hide the error from the page.
        Err(error) if request.headers().contains_key(LAST_EVENT_ID) && should_send_as_sse_event(&error) => {
            Ok(HttpResponse::Ok().insert_header(EVENT_STREAM).body(encode_error_event(&error)))
        }
        started => started,
    }
}

fn should_send_as_sse_event(error: &ApiError) -> bool {
    matches!(error.status(), StatusCode::GONE | StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE)
}

async fn start_watch(app: &Arc<AppState>, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    let mut query = Query::parse(request.query_string())?;
    let keys = take_watched_keys(&mut query)?;
    let (with_previous, with_authors) = (query.take_bool("previous")?, query.take_bool("authors")?);
    let wait = query.take_wait_duration("wait")?;
    let is_mirror = query.take_bool("initial")?;
    let from = query.take_number("start_revision")?;
    let every = query.take_wait_duration("progress")?.unwrap_or(DEFAULT_PROGRESS);
    let has_consistency = query.contains("consistency");
    // Only initial values claim to be current. Events are true on any node, however late they arrive.
    let freshness = query.take_freshness(if is_mirror { Consistency::Linearizable } else { Consistency::Local })?;
    let timeout = query.take_timeout()?;
    query.reject_unknown_parameters()?;
    if every < MIN_PROGRESS {
        return Err(query::invalid_parameter("progress", &format!("{every:?}"), "the minimum is 100ms"));
    }
    let from = match is_mirror {
        true if from.is_some() || wait.is_some() => {
            return Err(ApiError::bad_request("`initial` cannot be combined with `start_revision` or `wait`"));
        }
        true => None,
        false => revision_after_last_event_id(request)?.or(from),
    };
    let began = Instant::now();
    let permit = kv::acquire_revision_wait_permit(app, request, freshness)?;
    let caller = caller(request);
    authorize(app, request, || app.gate.check_read_access(&caller, &keys)).await?;
    let watch_permit = app.load_limits.admit_watch(caller.address, &keys);
    let watch_permit = watch_permit.map_err(|message| ApiError::new(ErrorCode::Overloaded, message))?;
    let watcher = app.keyspace.watch(keys, from, freshness, timeout).await;
    let mut watcher = watcher.map_err(|error| ApiError::failed_read(app, freshness, error))?;
    drop(permit);
    let previous_after =
        with_previous.then(|| app.keyspace.history_range().floor.min(watcher.delivered_revision() + 1));
    let details = EventDetails { previous_after, with_authors };
    if let Some(from) = from.filter(|from| from.saturating_sub(1) > app.keyspace.revision()) {
        reject_future_revision(app, request, from - 1, began + timeout).await?;
    }
    if let Some(wait) = wait {
        let keys = watcher.keys().clone();
        let allow = || app.gate.check_token_and_read_access(&caller, &keys);
        let confirm_within = (freshness.linearizable || !has_consistency).then_some(timeout);
        let poll = long_poll_events(app, request, watcher, details, began + wait, confirm_within);
        let polled = app.gate.run_while_logged_in(&caller, allow, poll).await?;
        allow()?;
        return polled;
    }
    let mut phase = if is_mirror { Phase::Reset } else { Phase::Events };
    if is_mirror && let Some(seen) = find_resumable_revision(app, request, began + timeout).await? {
        (watcher, phase) = (watcher.new_watcher_from_revision(seen + 1), Phase::Events);
    }
    let ended = streams::wait_until_login_ends(app.clone(), caller.clone());
    let watch = SseStream {
        _permit: watch_permit,
        is_mirror,
        phase,
        freshness,
        timeout,
        leaderless_since: None,
        app: app.clone(),
        caller,
        watcher,
        details,
        progress_interval: every,
        progress_at: began,
        client: request.peer_addr(),
    };
    let pieces = stream::unfold(Some(watch), async |watch| {
        let mut watch = watch?;
        Some(match watch.next_message().await {
            Ok(piece) => (piece, Some(watch)),
            Err(error) => {
                if let Some(reason) = error.reason_if_forbidden() {
                    audit::log_denial(watch.caller.name(), watch.client, "GET /watch", None, reason);
                }
                (vec![encode_error_event(&error)], None)
            }
        })
    });
    let pieces = streams::end_with(pieces.boxed_local(), ended.map(|denial| vec![encode_error_event(&denial.into())]));
    let mut head = HttpResponse::Ok();
    // Send `X-Accel-Buffering: no`, so that an nginx proxy does not buffer the events.
    head.insert_header(EVENT_STREAM).insert_header(("x-accel-buffering", "no"));
    Ok(muster_listener::build_endless_response(request, head, &app.event_budget, pieces)?)
}

/// Waits until this node has reached `seen`, the last revision that the client claims to have seen, and fails if `seen`
/// is beyond the store's latest revision. Such a revision may come from another cluster, and the watch would silently
/// skip every change up to it.
async fn reject_future_revision(
    app: &AppState,
    request: &HttpRequest,
    seen: u64,
    deadline: Instant,
) -> Result<(), ApiError> {
    let _permit = begin_long_wait(app, request)?;
    app.keyspace.catch_up_to_revision(seen, deadline).await?;
    match app.keyspace.revision() {
        latest if latest >= seen => Ok(()),
        // `Last-Event-ID` means that a browser is reconnecting. Report a `compacted` error, to which a web page reacts
        // by listing the keys again and starting a new watch.
        _ if request.headers().contains_key(LAST_EVENT_ID) => {
            Err(Rejection::Compacted { oldest: app.keyspace.history_range().oldest_watchable_revision() }.into())
        }
        latest => Err(ApiError::bad_request(format!(
            "the watch cannot start after revision {seen}: the store is at revision {latest}. If you have seen that \
             revision, you are connected to a different cluster"
        ))),
    }
}

/// Returns the revision that a reconnecting mirror has reached, if the history of this cluster continues from there.
async fn find_resumable_revision(
    app: &AppState,
    request: &HttpRequest,
    deadline: Instant,
) -> Result<Option<u64>, ApiError> {
    let id = request.headers().get(LAST_EVENT_ID).and_then(|id| id.to_str().ok()?.split_once('@'));
    let own_id = id.filter(|(_, cluster)| cluster.parse().ok() == app.identity.cluster_id());
    let Some(seen) = own_id.and_then(|(revision, _)| revision.parse::<u64>().ok()) else { return Ok(None) };
    if seen > app.keyspace.revision() {
        let _permit = begin_long_wait(app, request)?;
        app.keyspace.catch_up_to_revision(seen, deadline).await?;
    }
    let oldest = app.keyspace.history_range().oldest_watchable_revision();
    Ok((oldest.saturating_sub(1)..=app.keyspace.revision()).contains(&seen).then_some(seen))
}

fn take_watched_keys(query: &mut Query<'_>) -> Result<Keys, ApiError> {
    match (query.take_key("key")?, query.take_key("prefix")?, query.take_key("start")?, query.take_key("end")?) {
        (Some(key), None, None, None) => Ok(Keys::One(Key::stored(key)?.into())),
        (None, prefix, None, None) => Ok(Keys::Prefix(prefix.unwrap_or_default().into())),
        (None, None, start, end) => match (start.unwrap_or_default(), end) {
            (start, Some(end)) if end <= start => {
                Err(ApiError::bad_request("the range is empty: `end` must be after `start`"))
            }
            (start, end) => Ok(Keys::Range { start: start.into(), end: end.map(Into::into) }),
        },
        _ => Err(ApiError::bad_request("a watch takes only one of `key`, `prefix`, or a range of `start` and `end`")),
    }
}

/// Returns the revision at which a reconnecting client resumes: its `Last-Event-ID` plus one.
fn revision_after_last_event_id(request: &HttpRequest) -> Result<Option<u64>, ApiError> {
    let Some(id) = request.headers().get(LAST_EVENT_ID) else { return Ok(None) };
    match id.to_str().unwrap_or_default().parse::<u64>() {
        Ok(revision) if revision < u64::MAX => Ok(Some(revision + 1)),
        _ => Err(ApiError::bad_request("Last-Event-ID must be the `id` of an event, which is a revision")),
    }
}

/// Serves a long poll: waits for events and responds with whole revisions. With `confirm_within`, a quorum has that long
/// to confirm an empty response, because a node that is cut off sees no events either.
async fn long_poll_events(
    app: &AppState,
    request: &HttpRequest,
    mut watcher: Watcher,
    details: EventDetails,
    mut until: Instant,
    mut confirm_within: Option<Duration>,
) -> Result<HttpResponse, ApiError> {
    let _permit = begin_long_wait(app, request)?;
    let mut events = Vec::<json::Event>::new();
    let client = request.peer_addr();
    let mut share = app.event_budget.budget().empty_share(client);
    let mut overdraft = None;
    let max_bytes = MAX_POLL_BYTES.min(app.response_budget.budget().largest_share() / 4 * 3);
    let mut latest = app.keyspace.revision();
    loop {
        let progress = watcher.delivered_revision();
        // Choose the deadline for the next read. If a revision is only partly read, there is no deadline. If the
        // watcher is still catching up on past events, allow some extra time, even if `wait` is zero. Otherwise stop
        // when `wait` ends.
        let deadline = match events.last().map(json::Event::revision) {
            Some(last) if last > progress => None,
            None if progress < latest && Instant::now() < until + CATCH_UP_TIMEOUT => Some(until + CATCH_UP_TIMEOUT),
            None if Instant::now() < until => Some(until),
            _ => {
                let Some(timeout) = confirm_within.take().filter(|_| events.is_empty()) else {
                    return long_poll_response(app, request, &Events { next: progress + 1, events });
                };
                let confirmed = app.keyspace.ensure_linearizable(Instant::now() + timeout).await;
                confirmed.map_err(|error| ApiError::failed_read(app, Freshness::LINEARIZABLE, error))?;
                // Read the events that this node has just caught up with. That takes a new watcher, because an idle one
                // is not woken if they are all of other keys.
                latest = app.keyspace.revision();
                watcher = watcher.new_watcher_from_revision(watcher.delivered_revision() + 1);
                until = Instant::now();
                continue;
            }
        };
        let read = async {
            if events.is_empty() {
                reservation::read_events(app, client, &mut watcher).await
            } else {
                reservation::read_rest_of_revision(app, client, &mut watcher, &mut overdraft).await
            }
        };
        let next = tokio::select! {
            next = read => next?,
            () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => Vec::new(),
            stopping = app.keyspace.wait_until_closed() => return Err(stopping.into()),
        };
        // Collect the events, stopping at a revision boundary once the response is large enough.
        let attributions = details.attribute(app, next.iter().map(|event| (&event.key, event.at.revision))).await?;
        for (event, attribution) in next.iter().zip(attributions) {
            if share.amount() > TARGET_POLL_BYTES
                && events.last().is_some_and(|last| last.item.modify_revision < event.at.revision)
            {
                return long_poll_response(app, request, &Events { next: event.at.revision, events });
            }
            let values = event.current.iter().chain(details.previous_of(event));
            let message_bytes = attribution.message.as_ref().map_or(0, String::len);
            share.force_grow(
                POLLED_EVENT_BYTES
                    + event.key.len()
                    + message_bytes
                    + values.map(|found| found.value.len()).sum::<usize>(),
            );
            events.push(details.to_api_event(event, attribution));
        }
        // If the last revision is too large, return the earlier ones, or fail if there are none.
        if share.amount() > max_bytes
            && let Some(next) = events.last().map(json::Event::revision)
        {
            events.retain(|event| event.revision() < next);
            if !events.is_empty() {
                return long_poll_response(app, request, &Events { next, events });
            }
            let message = "the next revision is too large for a long poll; watch without `wait`";
            return Err(ReadError::TooLarge(message.to_owned()).into());
        }
    }
}

/// Builds the response of a long poll, which has already waited for the budget.
fn long_poll_response(app: &AppState, request: &HttpRequest, events: &Events) -> Result<HttpResponse, ApiError> {
    let json = serde_json::to_vec(events).map_err(|error| ApiError::internal(error.to_string()))?;
    let body = ResponseBudget::body_from_charged_bytes(app.event_budget.force_charge(request.peer_addr(), json.into()));
    Ok(HttpResponse::Ok().insert_header((header::CONTENT_TYPE, response::JSON)).body(body))
}

/// An open stream of events.
struct SseStream {
    app: Arc<AppState>,
    caller: Caller,
    watcher: Watcher,
    _permit: WatchPermit,
    details: EventDetails,
    /// The time between two `progress` events.
    progress_interval: Duration,
    progress_at: Instant,
    client: RemoteAddr,
    /// Whether the client has asked for `initial` values.
    is_mirror: bool,
    phase: Phase,
    /// How fresh a mirror's initial values must be.
    freshness: Freshness,
    /// How long a mirror waits for a page of initial values, or for a leader.
    timeout: Duration,
    /// When the first of the latest `progress` events without a leader was sent.
    leaderless_since: Option<Instant>,
}

/// What a client wants to know about each event, besides the new value.
#[derive(Clone, Copy)]
struct EventDetails {
    /// Set if the client wants the previous values. Up to this revision, a compaction has hidden them.
    previous_after: Option<u64>,
    with_authors: bool,
}

/// What a stream sends next.
enum Phase {
    Reset,
    /// The page of initial values at `revision` that follows the key `after`.
    Values {
        revision: u64,
        after: Option<Bytes>,
    },
    Events,
}

impl SseStream {
    async fn next_message(&mut self) -> Result<MessageParts, ApiError> {
        let message = match &self.phase {
            Phase::Reset => return Ok(self.reset()),
            Phase::Values { revision, after } => self.next_values(*revision, after.clone()).await,
            Phase::Events => self.next_events_or_progress().await,
        };
        match message {
            Err(error) if self.is_mirror && error.status() == StatusCode::GONE => self.start_over().await,
            message => message,
        }
    }

    /// Starts a mirror over at the latest revision.
    async fn start_over(&mut self) -> Result<MessageParts, ApiError> {
        let keys = self.watcher.keys().clone();
        self.watcher = self.app.keyspace.watch(keys, None, self.freshness, self.timeout).await?;
        Ok(self.reset())
    }

    /// Tells the client to empty its mirror. The values that follow are those at the start of the watcher.
    fn reset(&mut self) -> MessageParts {
        let revision = self.watcher.delivered_revision();
        self.phase = Phase::Values { revision, after: None };
        let parts = [self.encode_progress("reset", revision), format!("id: {RESET_ID}\n\n").into()];
        self.app.event_budget.assemble_message(self.client, &parts)
    }

    async fn next_values(&mut self, revision: u64, after: Option<Bytes>) -> Result<MessageParts, ApiError> {
        let app = &self.app;
        let keys = self.watcher.keys();
        let query =
            PageQuery { start_after: after, limit: DEFAULT_PAGE, revision: Some(revision), ..keys.clone().into() };
        let read = async || app.keyspace.list(query.clone(), Freshness::default(), self.timeout).await;
        let page = tokio::select! {
            biased;
            stopping = app.keyspace.wait_until_closed() => return Err(stopping.into()),
            page = Box::pin(reservation::read_for_stream(app, self.client, read)) => page?.data,
        };
        let changes = page.items.iter().map(|(key, found)| (key, found.modify_revision));
        let attributions = self.details.attribute(app, changes).await?;
        app.gate.check_token_and_read_access(&self.caller, keys)?;

        let mut parts = Vec::with_capacity(2 * page.items.len() + 2);
        for ((key, found), attribution) in page.items.iter().zip(attributions) {
            let event =
                with_attribution(response::to_api_event(key, found.modify_revision, Some(found), None), attribution);
            let lines = app.event_budget.charge_shared_buffer_once(self.client, encode_sse_lines("put", &event).into());
            parts.extend([lines, self.end_event(None)]);
        }
        if let Some(after) = page.next_start_after() {
            self.phase = Phase::Values { revision, after: Some(after) };
        } else {
            parts.extend([self.encode_progress("synced", revision), self.end_event(Some(revision))]);
            self.phase = Phase::Events;
            self.progress_at = Instant::now() + self.progress_interval;
        }
        Ok(app.event_budget.assemble_message(self.client, &parts))
    }

    async fn next_events_or_progress(&mut self) -> Result<MessageParts, ApiError> {
        let keyspace = &self.app.keyspace;
        // Check first whether a progress event is due. On a busy watch, the biased `select!` below would always pick
        // the events and never reach the timer.
        let events = if Instant::now() >= self.progress_at {
            None
        } else {
            tokio::select! {
                biased;
                stopping = keyspace.wait_until_closed() => return Err(stopping.into()),
                events = Self::next_events(&self.app, self.client, &mut self.watcher) => Some(events?),
                () = sleep_until(self.progress_at) => None,
            }
        };
        self.app.gate.check_token_and_read_access(&self.caller, self.watcher.keys())?;
        let progress = self.watcher.delivered_revision();
        let Some(events) = events else {
            // A node that is cut off would keep a mirror stale without any sign. An election is over much sooner.
            self.leaderless_since =
                keyspace.leader().is_none().then(|| self.leaderless_since.unwrap_or_else(Instant::now));
            if self.is_mirror && self.leaderless_since.is_some_and(|since| since.elapsed() >= self.timeout) {
                return Err(ReadError::NoLeader("this node has no leader, so it may miss changes".to_owned()).into());
            }
            self.progress_at = Instant::now() + self.progress_interval;
            let parts = [self.encode_progress("progress", progress), self.end_event(Some(progress))];
            return Ok(self.app.event_budget.assemble_message(self.client, &parts));
        };
        // Only the first watch that sends an event has to look up its author.
        let is_encoded = events.iter().all(|event| self.details.cached_text(event).get().is_some());
        let details = EventDetails { with_authors: self.details.with_authors && !is_encoded, ..self.details };
        let attributions =
            details.attribute(&self.app, events.iter().map(|event| (&event.key, event.at.revision))).await?;
        let mut parts = Vec::with_capacity(2 * events.len());
        for ((at, event), attribution) in events.iter().enumerate().zip(attributions) {
            let revision = event.at.revision;
            let is_last = events.get(at + 1).map_or(revision <= progress, |next| next.at.revision > revision);
            parts.push(self.encode_event_cached(event, attribution));
            parts.push(self.end_event(is_last.then_some(revision)));
        }
        Ok(self.app.event_budget.assemble_message(self.client, &parts))
    }

    async fn next_events(
        app: &AppState,
        client: RemoteAddr,
        watcher: &mut Watcher,
    ) -> Result<Vec<Arc<KeyEvent>>, ReadError> {
        loop {
            let events = reservation::read_events(app, client, watcher).await?;
            if !events.is_empty() {
                return Ok(events);
            }
        }
    }

    /// Encodes the `event` and `data` lines of an event. The result is cached and shared by all watches.
    fn encode_event_cached(&self, event: &KeyEvent, attribution: Attribution) -> Bytes {
        let encode = || {
            let name = if event.current.is_some() { "put" } else { "delete" };
            let lines = encode_sse_lines(name, &self.details.to_api_event(event, attribution));
            self.app.event_budget.charge_shared_buffer_once(self.client, lines.into())
        };
        self.details.cached_text(event).get_or_init(encode).clone()
    }

    fn encode_progress(&self, name: &str, revision: u64) -> Bytes {
        let (leader, cluster_id) = (self.app.keyspace.leader(), self.app.identity.cluster_id());
        encode_sse_lines(name, &Progress { revision, leader, cluster_id }).into()
    }

    /// Encodes the end of an event, with an id if the event completes a revision.
    fn end_event(&self, completed: Option<u64>) -> Bytes {
        match completed {
            None => Bytes::from_static(b"\n"),
            Some(revision) if self.is_mirror => {
                format!("id: {revision}@{}\n\n", self.app.identity.cluster_id().unwrap_or_default()).into()
            }
            Some(revision) => format!("id: {revision}\n\n").into(),
        }
    }
}

impl EventDetails {
    fn previous_of(self, event: &KeyEvent) -> Option<&Versioned> {
        if event.at.revision > self.previous_after? { event.previous.as_ref() } else { None }
    }

    fn cached_text(self, event: &KeyEvent) -> &OnceLock<Bytes> {
        &event.as_text[usize::from(self.previous_of(event).is_some()) + 2 * usize::from(self.with_authors)]
    }

    /// Returns an attribution for each of these keys and revisions. They are all empty unless the client wants authors.
    async fn attribute(
        self,
        app: &AppState,
        changes: impl Iterator<Item = (&Bytes, u64)>,
    ) -> Result<impl Iterator<Item = Attribution>, ReadError> {
        let mut found = Vec::new();
        if self.with_authors {
            let changes = Vec::from_iter(changes.map(|(key, revision)| (key.clone(), revision)));
            // Boxed, so that the other streams need no memory for this read.
            found = Box::pin(app.keyspace.read_local_snapshot(move |reader| reader.attribute_changes(&changes)))
                .await?
                .data;
        }
        Ok(found.into_iter().chain(std::iter::repeat_with(Attribution::default)))
    }

    fn to_api_event(self, event: &KeyEvent, attribution: Attribution) -> json::Event {
        let plain =
            response::to_api_event(&event.key, event.at.revision, event.current.as_ref(), self.previous_of(event));
        json::Event { expired: event.expired, ..with_attribution(plain, attribution) }
    }
}

fn with_attribution(event: json::Event, Attribution { time, author, message }: Attribution) -> json::Event {
    json::Event { time: time.map(|second| Time::At(second).to_string()), author, message, ..event }
}

/// Encodes the error event that ends a stream.
fn encode_error_event(error: &ApiError) -> Bytes {
    let body = error.body();
    let name = if body.error.code == ErrorCode::Compacted { "compacted" } else { "error" };
    [&encode_sse_lines(name, &body)[..], b"retry: 1000\n\n"].concat().into()
}

fn encode_sse_lines(name: &str, data: &impl Serialize) -> Vec<u8> {
    let mut lines = Vec::with_capacity(TYPICAL_EVENT_BYTES);
    lines.extend_from_slice(["event: ", name, "\ndata: "].concat().as_bytes());
    // This cannot fail: our types have only string keys, and writing to a vector always succeeds.
    let _: Result<_, _> = serde_json::to_writer(&mut lines, data);
    lines.push(b'\n');
    lines
}
