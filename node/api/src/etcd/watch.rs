//! etcd's `Watch` service, which multiplexes any number of [watches](muster_store::watch) on one stream.
//!
//! - Responses to create requests come in the order of the requests, and before the events of their watch.
//! - All events of a revision are in one response, or in fragments with no other response between them.
//! - Each new revision gets its own response. As in etcd, up to 1,000 revisions from before the watch began share a
//!   response, whose header has the store's revision. If such a response is split earlier, its header has the revision
//!   of its last event.
//! - Progress is never ahead of a watch's events, and never behind an event that was sent.
//! - The stream reads neither requests nor events while responses are queued, so a slow client uses little memory.
//! - All watches share one copy of a large event. When the budget is exhausted, a watch waits and later catches up from
//!   the history.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, AbortHandle, Abortable, LocalBoxStream, SelectAll};
use muster_etcd_wire::Status;
use muster_etcd_wire::messages::{WatchCreateRequest, WatchRequest, WatchResponse};
use muster_listener::{BudgetShare, MessageParts};
use muster_server::service::etcd::parse_key_range;
use muster_store::model::kv::keys::Span;
use muster_store::model::{Freshness, Keys, ReadError, Rejection};
use muster_store::watch::WatchGroup;
use tokio::time::{Instant, sleep, sleep_until};

use super::error::to_status;
use super::events::{EventBatch, LargeRevision, WatchEventReader};
use super::{Call, MAX_WAIT, Messages, Reply};
use crate::gate::Denial;
use crate::limits::WatchPermit;

/// How often idle watches with `progress_notify` get a notification. This is much shorter than etcd's default of ten
/// minutes, because Kubernetes relies on these notifications.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// How long a client's progress request may wait for all watches on the stream to catch up. After that, the request is
/// dropped without a response.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The maximum size of a fragment, as in etcd.
const MAX_FRAGMENT_BYTES: usize = 3 << 19;
/// The `watch_id` of responses that do not refer to a specific watch.
const NO_WATCH: i64 = -1;

/// A batch of events together with its memory reservation, or the error that ends the watch.
type BatchResult = Result<(EventBatch, BudgetShare), ReadError>;

struct WatchStream {
    call: Call,
    requests: stream::Fuse<Messages>,
    open: BTreeMap<i64, OpenWatch>,
    batches: SelectAll<Abortable<LocalBoxStream<'static, (i64, BatchResult)>>>,
    group: WatchGroup,
    next_id: i64,
    /// The large response that is currently being sent in pieces. No other response is sent until it is complete.
    large: Option<(WatchResponse, Box<LargeRevision>)>,
    /// The responses that are queued for sending, each with its encoded events.
    ready: VecDeque<(WatchResponse, Vec<Bytes>)>,
    /// The memory reservation for the events in `ready`.
    share: Option<BudgetShare>,
    /// The highest revision of an event that was sent.
    last_sent_revision: u64,
    /// A pending progress request: the store's revision when it arrived, and its deadline.
    progress_request: Option<(u64, Instant)>,
    /// The earliest time at which `progress_request` is checked again.
    next_check: Instant,
    /// When the next progress notifications are due. `None` while no watch wants them, so that the stream needs no timer.
    next_progress: Option<Instant>,
}

struct OpenWatch {
    keys: Keys,
    /// The revision that the client has asked to start at, or 0.
    start_revision: u64,
    /// The store's revision when the watch was created.
    created_revision: u64,
    fragments: bool,
    /// Whether the watch has had no event since the last progress notification. `None` if the client did not ask for
    /// `progress_notify`.
    is_idle: Option<bool>,
    progress: Box<dyn Fn() -> u64>,
    cancel: AbortHandle,
    _permit: WatchPermit,
}

impl OpenWatch {
    /// Returns the lowest progress that may be reported. Until the watch has caught up, its reader may hold past
    /// events that are not sent yet.
    fn min_progress(&self) -> u64 {
        self.start_revision.max(self.created_revision)
    }
}

/// Handles `Watch`. The stream stays open after the client's last request.
pub(super) fn serve_watch_stream(call: Call, requests: Messages) -> Reply {
    let watches = WatchStream {
        call,
        requests: requests.fuse(),
        open: BTreeMap::new(),
        batches: SelectAll::new(),
        group: WatchGroup::default(),
        next_id: 0,
        large: None,
        ready: VecDeque::new(),
        share: None,
        last_sent_revision: 0,
        progress_request: None,
        next_check: Instant::now(),
        next_progress: None,
    };
    let next = async |mut watches: Box<WatchStream>| Ok(Some((watches.next_response().await?, watches)));
    Reply::Many(stream::try_unfold(Box::new(watches), next).boxed_local())
}

impl WatchStream {
    async fn next_response(&mut self) -> Result<MessageParts, Status> {
        loop {
            // Send pending output first: the pieces of a large response, and then the queued responses.
            if let Some((head, large)) = &mut self.large {
                match Box::pin(large.next_piece(&self.call, head)).await? {
                    Some(parts) => {
                        return Ok(self.call.app.event_budget.assemble_message(self.call.caller.address, &parts));
                    }
                    None => self.large = None,
                }
            }
            if let Some((head, events)) = self.ready.pop_front() {
                if self.ready.is_empty() {
                    self.share = None;
                }
                let parts = self.call.codec.encode_watch_response(&head, events);
                return Ok(self.call.app.event_budget.assemble_message(self.call.caller.address, &parts));
            }
            // Nothing is left to send, so wait for a request, events or a timer.
            tokio::select! {
                Some(request) = self.requests.next() => self.handle_request(self.call.codec.decode(request?)?).await?,
                Some((id, batch)) = self.batches.next() => self.queue_batch(id, batch)?,
                () = sleep_until(self.next_progress.unwrap_or_else(Instant::now)), if self.next_progress.is_some() => {
                    self.notify_idle_watches_of_progress();
                }
                () = async { sleep(POLL_INTERVAL).await }, if self.progress_request.is_some() => {}
                else => std::future::pending().await,
            }
            self.respond_to_progress_request_if_ready();
        }
    }

    fn empty_response(&self, watch_id: i64, revision: u64) -> WatchResponse {
        WatchResponse { header: self.call.response_header(revision), watch_id, ..WatchResponse::default() }
    }

    fn queue_response(&mut self, response: WatchResponse) {
        self.ready.push_back((response, Vec::new()));
    }

    async fn handle_request(&mut self, request: WatchRequest) -> Result<(), Status> {
        let revision = self.call.app.keyspace.revision();
        if let Some(create) = request.create_request {
            if let Err(cancel_reason) = Box::pin(self.create_watch(create)).await? {
                let refused = WatchResponse {
                    created: true,
                    canceled: true,
                    cancel_reason,
                    ..self.empty_response(NO_WATCH, revision)
                };
                self.queue_response(refused);
            }
        } else if let Some(cancel) = request.cancel_request {
            self.cancel_watch(self.empty_response(cancel.watch_id, revision));
        } else if request.progress_request.is_some() {
            self.progress_request = Some((revision, Instant::now() + PROGRESS_TIMEOUT));
        }
        Ok(())
    }

    /// Creates a watch. The inner error is the `cancel_reason` that rejects this watch, and the outer error ends the
    /// stream.
    async fn create_watch(&mut self, request: WatchCreateRequest) -> Result<Result<(), String>, Status> {
        let (keys, id, start, permit) = match self.validate_create_request(&request).await? {
            Ok(checked) => checked,
            Err(reason) => return Ok(Err(reason)),
        };
        let keyspace = self.call.app.keyspace.clone();
        let watcher = match keyspace
            .watch(keys.clone(), (start > 0).then_some(start), Freshness::default(), MAX_WAIT)
            .await
        {
            Ok(watcher) => watcher.with_group(&self.group),
            Err(ReadError::Rejected(Rejection::Compacted { oldest })) => {
                self.queue_response(WatchResponse { created: true, ..self.empty_response(id, keyspace.revision()) });
                self.queue_response(WatchResponse {
                    canceled: true,
                    compact_revision: oldest as i64,
                    ..self.empty_response(id, 0)
                });
                return Ok(Ok(()));
            }
            Err(error) => return Err(to_status(error)),
        };
        // Choose the revision for the "created" response. A client that gave no start revision resumes from this
        // revision after a reconnect, so the revision must be the watcher's actual position.
        let revision = if start == 0 { watcher.delivered_revision() } else { keyspace.revision() };
        self.queue_response(WatchResponse { created: true, ..self.empty_response(id, revision) });
        let (cancel, registration) = AbortHandle::new_pair();
        let progress = Box::new(watcher.delivered_revision_reader());
        let is_quiet = request.progress_notify.then_some(true);
        if request.progress_notify {
            self.next_progress.get_or_insert_with(|| Instant::now() + PROGRESS_INTERVAL);
        }
        self.open.insert(
            id,
            OpenWatch {
                keys,
                start_revision: start,
                created_revision: revision,
                fragments: request.fragment,
                is_idle: is_quiet,
                progress,
                cancel,
                _permit: permit,
            },
        );
        let source = WatchEventReader::new(self.call.clone(), watcher, &request, revision);
        let batches =
            stream::unfold(source, move |mut source| async move { Some(((id, source.next_batch().await), source)) });
        self.batches.push(Abortable::new(batches.boxed_local(), registration));
        Ok(Ok(()))
    }

    /// Validates a new watch and returns its keys, ID, start revision and permit. The errors are as for
    /// [`Self::create_watch`].
    async fn validate_create_request(
        &mut self,
        request: &WatchCreateRequest,
    ) -> Result<Result<(Keys, i64, u64, WatchPermit), String>, Status> {
        let Ok(start) = u64::try_from(request.start_revision) else { return Ok(Err(Status::COMPACTED.message.into())) };
        let key = if request.key.is_empty() { &Bytes::from_static(&[0]) } else { &request.key };
        let keys = match parse_key_range(key, &request.range_end) {
            Ok(keys) => keys,
            Err(status) => return Ok(Err(status.to_string())),
        };
        let Call { app, caller, .. } = &self.call;
        let check =
            || app.gate.check_token_not_expired(caller).and_then(|()| app.gate.check_read_access(caller, &keys));
        match self.call.authorize(false, check).await {
            Ok(()) => Ok(self.admit_watch(request, &keys).map(|(id, permit)| (keys, id, start, permit))),
            // Clients take a canceled watch as final, but reopen a stream.
            Err(Denial::Read(unconfirmed)) => Err(to_status(unconfirmed)),
            Err(denial) => {
                caller.audit_stream_denial("Watch", &denial);
                Ok(Err(Status::from(denial).to_string()))
            }
        }
    }

    /// Returns the ID and the permit for a new watch. The error is the `cancel_reason`.
    fn admit_watch(&mut self, request: &WatchCreateRequest, keys: &Keys) -> Result<(i64, WatchPermit), String> {
        if Span::from_keys(keys).is_empty() {
            return Err("mvcc: watcher range is empty".to_owned());
        }
        let permit = self.call.app.load_limits.admit_watch(self.call.caller.address, keys)?;
        let id = match request.watch_id {
            0 => {
                let free = (self.next_id..).find(|id| !self.open.contains_key(id)).unwrap_or_default();
                self.next_id = free + 1;
                free
            }
            id if self.open.contains_key(&id) => {
                return Err("mvcc: duplicate watch ID provided on the WatchStream".to_owned());
            }
            id => id,
        };
        Ok((id, permit))
    }

    /// Cancels the watch `last.watch_id` and queues `last` as its final response. Does nothing if that watch is not
    /// open.
    fn cancel_watch(&mut self, last: WatchResponse) {
        if let Some(open) = self.open.remove(&last.watch_id) {
            open.cancel.abort();
            self.queue_response(WatchResponse { canceled: true, ..last });
        }
    }

    /// Queues the responses for a batch, or cancels the watch if it was compacted or has lost its permission.
    fn queue_batch(&mut self, id: i64, batch: BatchResult) -> Result<(), Status> {
        let Some(open) = self.open.get_mut(&id) else { return Ok(()) };
        if let Err(denial) = self.call.app.gate.check_token_and_read_access(&self.call.caller, &open.keys) {
            // Without a valid login, the whole stream ends, so that the client logs in and resumes.
            if !matches!(denial, Denial::Forbidden(_)) {
                return Err(denial.into());
            }
            self.call.caller.audit_stream_denial("Watch", &denial);
            self.cancel_watch(WatchResponse {
                cancel_reason: Status::from(denial).to_string(),
                ..self.empty_response(id, 0)
            });
            return Ok(());
        }
        let (EventBatch { large, events, has_more_catch_up_events: is_cut_short }, share) = match batch {
            Ok(batch) => batch,
            Err(ReadError::Rejected(Rejection::Compacted { oldest })) => {
                self.cancel_watch(WatchResponse { compact_revision: oldest as i64, ..self.empty_response(id, 0) });
                return Ok(());
            }
            Err(error) => return Err(to_status(error)),
        };
        if let Some(is_quiet) = &mut open.is_idle {
            *is_quiet = false;
        }
        let limit = if open.fragments { MAX_FRAGMENT_BYTES } else { usize::MAX };
        self.last_sent_revision = self.last_sent_revision.max(events.last().map_or(0, |(revision, _)| *revision));
        let created = open.created_revision;
        self.share = Some(share);
        if let Some(large) = large {
            self.last_sent_revision = self.last_sent_revision.max(large.revision);
            self.large = Some((self.empty_response(id, large.revision), large));
        }
        let (past, new) = events.split_at(events.partition_point(|(revision, _)| *revision <= created));
        if let Some((last, _)) = past.last() {
            // Some clients resume after the revision in the header. So if more past events will follow, the header must
            // name the last event sent, not the store's revision.
            self.queue_events(self.empty_response(id, if is_cut_short { *last } else { created }), past, limit);
        }
        for events in new.chunk_by(|(one, _), (other, _)| one == other) {
            self.queue_events(self.empty_response(id, events[0].0), events, limit);
        }
        Ok(())
    }

    /// Queues one response with `events`, split into fragments of up to `limit` bytes.
    fn queue_events(&mut self, head: WatchResponse, events: &[(u64, Bytes)], limit: usize) {
        let mut fragment = Vec::with_capacity(events.len());
        let mut bytes = 0;
        for (_, event) in events {
            if bytes > 0 && bytes + event.len() > limit {
                self.ready.push_back((WatchResponse { fragment: true, ..head.clone() }, std::mem::take(&mut fragment)));
                bytes = 0;
            }
            bytes += event.len();
            fragment.push(event.clone());
        }
        self.ready.push_back((head, fragment));
    }

    fn notify_idle_watches_of_progress(&mut self) {
        let latest = self.call.app.keyspace.revision();
        let mut due = Vec::new();
        let is_wanted = self.open.values().any(|open| open.is_idle.is_some());
        self.next_progress = is_wanted.then(|| Instant::now() + PROGRESS_INTERVAL);
        for (id, open) in self.open.iter_mut().filter(|(_, open)| open.is_idle.is_some()) {
            let progress = (open.progress)().min(latest);
            if open.is_idle.replace(true) == Some(true) && progress >= open.min_progress() {
                due.push((*id, progress));
            }
        }
        for (id, progress) in due {
            self.queue_response(self.empty_response(id, progress));
        }
    }

    fn respond_to_progress_request_if_ready(&mut self) {
        let Some((wanted, until)) = self.progress_request else { return };
        let now = Instant::now();
        if now < self.next_check {
            return;
        }
        // Checking the progress request iterates over all watches, so check less often on streams with thousands of
        // watches.
        self.next_check = now + POLL_INTERVAL * (self.open.len() / 1_024) as u32;
        let latest = self.call.app.keyspace.revision();
        let least = self.open.values().map(OpenWatch::min_progress).fold(wanted.max(self.last_sent_revision), u64::max);
        let common = self.open.values().map(|open| (open.progress)()).fold(latest, u64::min);
        let is_answered = common >= least && !self.open.is_empty();
        if is_answered {
            self.queue_response(self.empty_response(NO_WATCH, common));
        }
        if is_answered || least > latest || self.open.is_empty() || now >= until {
            self.progress_request = None;
        }
    }
}
