//! The service `Watch`: one stream with any number of [watches](crate::service::watch).
//!
//! - Responses to create requests come in the order of the requests, and before the events of their watch.
//! - All events of a revision are in one response, or in fragments with no other response between them.
//! - Each new revision has a response of its own. Revisions from before the watch began share responses: up to 1,000
//!   as in etcd, under the store's revision. A response that is split earlier has the revision of its last event.
//! - Progress is never ahead of a watch's events, and never behind an event that was sent.
//! - The stream reads neither requests nor events while responses wait. So a slow client takes little memory.
//! - All watches share one copy of a long event. Without room for more, a watch waits and catches up from the history.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, AbortHandle, Abortable, LocalBoxStream, SelectAll};
use muster_etcd_wire::Status;
use muster_etcd_wire::messages::{WatchCreateRequest, WatchRequest, WatchResponse};
use muster_listener::{Parts, Share};
use tokio::time::{Instant, sleep, sleep_until};

use super::events::{Batch, LargeRevision, Source};
use super::range::keys;
use super::{Call, MAX_WAIT, Messages, Reply};
use crate::model::keys::Span;
use crate::model::{Freshness, Keys, ReadError, Rejection};
use crate::service::watch::WatchGroup;

/// Watches that ask for it get their progress every 5 s, as Kubernetes wants. etcd's default is ten minutes.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The node drops a request for progress if the watches do not reach one revision within a second.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// 1.5 MiB, as in etcd.
const FRAGMENT: usize = 3 << 19;
/// 262,144 watches on a node take about 300 MB.
const MAX_WATCHES: usize = 1 << 18;
/// 4,096 of them may be on ranges that are not prefixes. The dispatcher may have to check each of these for every event.
const MAX_ARBITRARY_RANGES: usize = 4_096;
/// The id in responses that belong to no watch.
const NO_WATCH: i64 = -1;

/// A batch with its memory, or the reason why its watch cannot go on.
type Delivery = Result<(Batch, Share), ReadError>;

struct Watches {
    call: Call,
    requests: stream::Fuse<Messages>,
    open: BTreeMap<i64, Open>,
    batches: SelectAll<Abortable<LocalBoxStream<'static, (i64, Delivery)>>>,
    group: WatchGroup,
    next_id: i64,
    /// A response that is being sent in pieces. All others wait for it.
    large: Option<(WatchResponse, Box<LargeRevision>)>,
    /// Responses, each with its encoded events.
    ready: VecDeque<(WatchResponse, Vec<Bytes>)>,
    /// The memory of these events.
    share: Option<Share>,
    /// The highest revision of an event that was sent.
    sent: u64,
    /// A request for progress: the store's revision at that time, and the end of the wait.
    asked: Option<(u64, Instant)>,
    /// The watches are not checked for that request before this time.
    next_check: Instant,
    next_progress: Instant,
}

struct Open {
    keys: Keys,
    /// The revision that the client has asked to start at, or 0.
    start: u64,
    /// The store's revision when the watch began.
    created: u64,
    fragments: bool,
    /// `None`: it has no `progress_notify`. `Some(true)`: it has had no event since the last report.
    is_quiet: Option<bool>,
    progress: Box<dyn Fn() -> u64>,
    cancel: AbortHandle,
}

/// `Watch`. It goes on after the last request.
pub(super) fn serve(call: Call, requests: Messages) -> Reply {
    let watches = Watches {
        call,
        requests: requests.fuse(),
        open: BTreeMap::new(),
        batches: SelectAll::new(),
        group: WatchGroup::default(),
        next_id: 0,
        large: None,
        ready: VecDeque::new(),
        share: None,
        sent: 0,
        asked: None,
        next_check: Instant::now(),
        next_progress: Instant::now() + PROGRESS_INTERVAL,
    };
    let next = async |mut watches: Box<Watches>| Ok(Some((watches.next().await?, watches)));
    Reply::Many(stream::try_unfold(Box::new(watches), next).boxed_local())
}

impl Watches {
    async fn next(&mut self) -> Result<Parts, Status> {
        loop {
            if let Some((head, large)) = &mut self.large {
                match Box::pin(large.next(&self.call, head)).await? {
                    Some(parts) => return Ok(self.call.app.events.message(self.call.caller.address, &parts)),
                    None => self.large = None,
                }
            }
            if let Some((head, events)) = self.ready.pop_front() {
                if self.ready.is_empty() {
                    self.share = None;
                }
                let parts = self.call.codec.encode_events(&head, events);
                return Ok(self.call.app.events.message(self.call.caller.address, &parts));
            }
            tokio::select! {
                Some(request) = self.requests.next() => self.handle(self.call.codec.decode(request?)?).await?,
                Some((id, batch)) = self.batches.next() => self.deliver(id, batch)?,
                () = sleep_until(self.next_progress), if !self.open.is_empty() => self.report_quiet_watches(),
                () = async { sleep(POLL_INTERVAL).await }, if self.asked.is_some() => {}
                else => std::future::pending().await,
            }
            self.answer_progress_request();
        }
    }

    fn response(&self, watch_id: i64, revision: u64) -> WatchResponse {
        WatchResponse { header: self.call.header(revision), watch_id, ..WatchResponse::default() }
    }

    fn send(&mut self, response: WatchResponse) {
        self.ready.push_back((response, Vec::new()));
    }

    async fn handle(&mut self, request: WatchRequest) -> Result<(), Status> {
        let revision = self.call.app.keyspace.revision();
        if let Some(create) = request.create_request {
            if let Err(cancel_reason) = Box::pin(self.create(create)).await? {
                let refused =
                    WatchResponse { created: true, canceled: true, cancel_reason, ..self.response(NO_WATCH, revision) };
                self.send(refused);
            }
        } else if let Some(cancel) = request.cancel_request {
            self.cancel(self.response(cancel.watch_id, revision));
        } else if request.progress_request.is_some() {
            self.asked = Some((revision, Instant::now() + PROGRESS_TIMEOUT));
        }
        Ok(())
    }

    /// The inner error refuses the watch, and the outer one ends the stream.
    async fn create(&mut self, request: WatchCreateRequest) -> Result<Result<(), String>, Status> {
        let (keys, id, start) = match self.checked(&request) {
            Ok(checked) => checked,
            Err(reason) => return Ok(Err(reason)),
        };
        let keyspace = self.call.app.keyspace.clone();
        let watcher = match keyspace
            .watch(keys.clone(), (start > 0).then_some(start), Freshness::default(), MAX_WAIT)
            .await
        {
            Ok(watcher) => watcher.in_group(&self.group),
            Err(ReadError::Rejected(Rejection::Compacted { oldest })) => {
                self.send(WatchResponse { created: true, ..self.response(id, keyspace.revision()) });
                self.send(WatchResponse { canceled: true, compact_revision: oldest as i64, ..self.response(id, 0) });
                return Ok(Ok(()));
            }
            Err(error) => return Err(error.into()),
        };
        // A client that gave no start resumes from this revision.
        let revision = if start == 0 { watcher.progress() } else { keyspace.revision() };
        self.send(WatchResponse { created: true, ..self.response(id, revision) });
        let (cancel, registration) = AbortHandle::new_pair();
        let progress = Box::new(watcher.gauge());
        let is_quiet = request.progress_notify.then_some(true);
        self.open.insert(
            id,
            Open { keys, start, created: revision, fragments: request.fragment, is_quiet, progress, cancel },
        );
        let source = Source::new(self.call.clone(), watcher, &request, revision);
        let batches =
            stream::unfold(source, move |mut source| async move { Some(((id, source.next().await), source)) });
        self.batches.push(Abortable::new(batches.boxed_local(), registration));
        Ok(Ok(()))
    }

    /// The keys, the id and the start of a new watch. The error is the reason for the client.
    fn checked(&mut self, request: &WatchCreateRequest) -> Result<(Keys, i64, u64), String> {
        let start = u64::try_from(request.start_revision).map_err(|_| Status::COMPACTED.message)?;
        let key = if request.key.is_empty() { &Bytes::from_static(&[0]) } else { &request.key };
        let keys = keys(key, &request.range_end).map_err(|status| status.to_string())?;
        let Call { app, caller, .. } = &self.call;
        let allowed = app.gate.require_unexpired(caller).and_then(|()| app.gate.allow_read(caller, &keys));
        allowed.map_err(|denial| Status::from(denial).to_string())?;
        if Span::of(&keys).is_empty() {
            return Err("mvcc: watcher range is empty".to_owned());
        }
        // Long keys take more memory, so fewer watches may have them.
        if self.call.app.keyspace.watches() >= MAX_WATCHES / (1 + keys.size() / 1024) {
            return Err(Status::OVERLOADED.to_string());
        }
        if keys.is_arbitrary_range() && self.call.app.keyspace.arbitrary_range_watches() >= MAX_ARBITRARY_RANGES {
            return Err(format!("a node has at most {MAX_ARBITRARY_RANGES} watches on ranges that are not prefixes"));
        }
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
        Ok((keys, id, start))
    }

    /// Ends a watch with this response, if it is open.
    fn cancel(&mut self, last: WatchResponse) {
        if let Some(open) = self.open.remove(&last.watch_id) {
            open.cancel.abort();
            self.send(WatchResponse { canceled: true, ..last });
        }
    }

    fn deliver(&mut self, id: i64, batch: Delivery) -> Result<(), Status> {
        let Some(open) = self.open.get_mut(&id) else { return Ok(()) };
        if let Err(denial) = self.call.app.gate.allow_read(&self.call.caller, &open.keys) {
            self.cancel(WatchResponse { cancel_reason: Status::from(denial).to_string(), ..self.response(id, 0) });
            return Ok(());
        }
        let (Batch { large, events, is_cut_short }, share) = match batch {
            Ok(batch) => batch,
            Err(ReadError::Rejected(Rejection::Compacted { oldest })) => {
                self.cancel(WatchResponse { compact_revision: oldest as i64, ..self.response(id, 0) });
                return Ok(());
            }
            Err(error) => return Err(error.into()),
        };
        if let Some(is_quiet) = &mut open.is_quiet {
            *is_quiet = false;
        }
        let limit = if open.fragments { FRAGMENT } else { usize::MAX };
        self.sent = self.sent.max(events.last().map_or(0, |(revision, _)| *revision));
        let created = open.created;
        self.share = Some(share);
        if let Some(large) = large {
            self.sent = self.sent.max(large.revision);
            self.large = Some((self.response(id, large.revision), large));
        }
        let (past, new) = events.split_at(events.partition_point(|(revision, _)| *revision <= created));
        if let Some((last, _)) = past.last() {
            // Some clients resume after the revision in the header. etcd would not have split the past events here.
            self.send_events(self.response(id, if is_cut_short { *last } else { created }), past, limit);
        }
        for events in new.chunk_by(|(one, _), (other, _)| one == other) {
            self.send_events(self.response(id, events[0].0), events, limit);
        }
        Ok(())
    }

    /// Sends one response, in fragments of up to `limit` bytes.
    fn send_events(&mut self, head: WatchResponse, events: &[(u64, Bytes)], limit: usize) {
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

    fn report_quiet_watches(&mut self) {
        let latest = self.call.app.keyspace.revision();
        let mut due = Vec::new();
        self.next_progress = Instant::now() + PROGRESS_INTERVAL;
        for (id, open) in self.open.iter_mut().filter(|(_, open)| open.is_quiet.is_some()) {
            let progress = (open.progress)().min(latest);
            if open.is_quiet.replace(true) == Some(true) && progress >= open.start {
                due.push((*id, progress));
            }
        }
        for (id, progress) in due {
            self.send(self.response(id, progress));
        }
    }

    fn answer_progress_request(&mut self) {
        let Some((wanted, until)) = self.asked else { return };
        let now = Instant::now();
        if now < self.next_check {
            return;
        }
        // A check visits every watch, so a stream with thousands of watches must not make one for each request or event.
        self.next_check = now + POLL_INTERVAL * (self.open.len() / 1_024) as u32;
        let latest = self.call.app.keyspace.revision();
        let least = self.open.values().map(|open| open.start).fold(wanted.max(self.sent), u64::max);
        let common = self.open.values().map(|open| (open.progress)()).fold(latest, u64::min);
        let is_answered = common >= least && !self.open.is_empty();
        if is_answered {
            self.send(self.response(NO_WATCH, common));
        }
        if is_answered || least > latest || self.open.is_empty() || now >= until {
            self.asked = None;
        }
    }
}
