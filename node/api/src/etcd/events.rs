//! Reads and encodes the events of one watch, in batches of whole revisions.
//!
//! A single delete can carry gigabytes of previous values, and gRPC sends the length of a response before its content.
//! A [`LargeRevision`] is therefore read from the history twice: first to measure it, and then to send it piece by
//! piece.

use std::sync::Arc;

use bytes::Bytes;
use muster_etcd_wire::messages::{Event, EventType, Filter, KeyValue, WatchCreateRequest, WatchResponse};
use muster_etcd_wire::{Code, Status};
use muster_listener::{BudgetShare, ResponseBudget};
use muster_store::model;
use muster_store::model::ReadError;
use muster_store::state::HistoryGuard;
use muster_store::watch::Watcher;

use super::error::to_status;
use super::range::to_etcd_key_value;
use super::{Call, Codec};
use crate::reservation;

/// The estimated memory overhead of a buffered event in bytes, on top of its encoded size.
const EVENT_OVERHEAD: usize = 96;
/// The maximum number of bytes buffered for one revision. A larger revision is streamed as a [`LargeRevision`].
const MAX_BUFFERED: usize = 8 << 20;
/// The maximum number of past revisions that are combined into one response while a watch catches up, as in etcd.
const MAX_CATCH_UP_REVISIONS: usize = 1_000;
/// The size in bytes at which a response is split while a watch catches up on past revisions. This is well below the 4
/// MiB that gRPC clients accept by default.
const MAX_CATCH_UP_BYTES: usize = 2 << 20;

/// Encoded events, each with its revision.
type Events = Vec<(u64, Bytes)>;

/// The events of one or more complete revisions.
pub(super) struct EventBatch {
    /// A revision whose events are too large to buffer. It must be sent before `events`.
    pub(super) large: Option<Box<LargeRevision>>,
    pub events: Events,
    /// Whether this batch was cut short while the watch was catching up. If so, more past events follow that etcd would
    /// have sent in the same response.
    pub(super) has_more_catch_up_events: bool,
}

/// Reads the events of one watch and groups them into [`EventBatch`]es.
pub(super) struct WatchEventReader {
    call: Call,
    watcher: Watcher,
    options: WatchOptions,
    /// The store's revision when the watch was created.
    created_revision: u64,
    /// Buffered events that have not been returned in a batch yet.
    buffered: Events,
}

/// The response for a revision that is too large to buffer.
pub(super) struct LargeRevision {
    pub(super) revision: u64,
    watcher: Watcher,
    options: WatchOptions,
    /// The total size of the revision's encoded events, in bytes.
    length: usize,
    /// The size of the events sent so far.
    sent_bytes: usize,
    _hold: HistoryGuard,
}

/// The client's options for a watch.
#[derive(Clone, Copy)]
struct WatchOptions {
    puts: bool,
    deletes: bool,
    fragments: bool,
    /// `Some(revision)` if the client asked for `prev_kv`. Events up to that revision are sent without their previous
    /// value, because that value counts as compacted.
    previous_after: Option<u64>,
}

impl WatchEventReader {
    pub(super) fn new(call: Call, watcher: Watcher, request: &WatchCreateRequest, created: u64) -> Self {
        let floor = call.app.keyspace.history_range().floor;
        let options = WatchOptions {
            puts: !request.filters.contains(&Filter::NOPUT),
            deletes: !request.filters.contains(&Filter::NODELETE),
            fragments: request.fragment,
            previous_after: request.prev_kv.then_some(floor.min(request.start_revision as u64)),
        };
        Self { call, watcher, options, created_revision: created, buffered: Vec::new() }
    }

    /// Returns the next batch, along with its share of the memory budget for watches.
    pub(super) async fn next_batch(&mut self) -> Result<(EventBatch, BudgetShare), ReadError> {
        let app = self.call.app.clone();
        let client = self.call.caller.address;
        let mut share = app.event_budget.budget().empty_share(client);
        let mut overdraft = None;
        share.force_grow(memory_size_excluding_shared_buffers(&self.buffered));
        let mut bytes = encoded_size(&self.buffered);
        let large = loop {
            // Read more events. If nothing is buffered yet, first wait until the memory budget has room.
            let events = if self.buffered.is_empty() {
                reservation::read_events(&app, client, &mut self.watcher).await?
            } else if self.has_complete_revision() {
                // A batch is ready to send, so wait neither for memory nor for another event: the remaining history may
                // have none for this watch.
                self.watcher.wait_until_woken().await;
                reservation::read_events_now(&app, client, &mut self.watcher, false).await?
            } else {
                reservation::read_rest_of_revision(&app, client, &mut self.watcher, &mut overdraft).await?
            };
            // Encode the new events and charge them to the budget.
            let counted = self.buffered.len();
            self.buffered.extend(self.options.filter_and_encode_events(&self.call, &events));
            drop(events);
            share.force_grow(memory_size_excluding_shared_buffers(&self.buffered[counted..]));
            bytes += encoded_size(&self.buffered[counted..]);
            let has_room = bytes < MAX_CATCH_UP_BYTES && app.event_budget.budget().has_capacity(client, 0);
            // If the dispatcher lags, a watch can become idle before `created_revision`. Another read would then hold
            // back the buffered events until one of its keys changes again.
            // Check `is_idle` first: the dispatcher can move the cursor of a watch only while it is idle.
            let can_grow = has_room && !self.watcher.is_idle() && self.has_more_catch_up_events();
            // Decide whether the batch is complete.
            match self.buffered.first() {
                // Like etcd, keep collecting past revisions into one response.
                Some(_) if self.has_complete_revision() && can_grow => {}
                Some(_) if self.has_complete_revision() => break None,
                // The revision is too large to buffer, so drop its events and stream it later.
                Some(&(revision, _)) if bytes > MAX_BUFFERED => {
                    drop(overdraft);
                    let large = Box::pin(self.measure_large_revision(revision, &mut share)).await?;
                    share.force_grow(memory_size_excluding_shared_buffers(&self.buffered));
                    break Some(Box::new(large));
                }
                _ => {}
            }
        };
        // Return the complete revisions, and keep the events of an incomplete one for the next batch.
        let is_cut_short = self.has_more_catch_up_events();
        let progress = self.watcher.delivered_revision();
        let incomplete = self.buffered.split_off(self.buffered.partition_point(|(revision, _)| *revision <= progress));
        Ok((
            EventBatch {
                large,
                events: std::mem::replace(&mut self.buffered, incomplete),
                has_more_catch_up_events: is_cut_short,
            },
            share,
        ))
    }

    fn has_complete_revision(&self) -> bool {
        self.buffered.first().is_some_and(|(revision, _)| *revision <= self.watcher.delivered_revision())
    }

    /// Returns whether past revisions remain to be read, and etcd would still add them to the current response. See
    /// [`EventBatch::has_more_catch_up_events`].
    fn has_more_catch_up_events(&self) -> bool {
        self.watcher.delivered_revision() < self.created_revision
            && self.buffered.chunk_by(|a, b| a.0 == b.0).count() < MAX_CATCH_UP_REVISIONS
    }

    /// Reads to the end of a revision, discarding its events and keeping only their total size. Leaves room for the
    /// largest piece in `share`, because sending the revision cannot wait for memory.
    async fn measure_large_revision(
        &mut self,
        revision: u64,
        share: &mut BudgetShare,
    ) -> Result<LargeRevision, ReadError> {
        let hold = self.call.app.keyspace.pin_history(Some(revision - 1));
        let mut length = 0;
        share.shrink_to(0);
        share.force_grow(self.buffered.iter().map(|(_, event)| event.len()).max().unwrap_or(0));
        loop {
            let measured = self.buffered.extract_if(.., |(of, _)| *of == revision);
            length += measured.map(|(_, event)| event.len()).sum::<usize>();
            if self.watcher.delivered_revision() >= revision {
                let watcher = self.watcher.new_watcher_from_revision(revision);
                return Ok(LargeRevision {
                    revision,
                    watcher,
                    options: self.options,
                    length,
                    sent_bytes: 0,
                    _hold: hold,
                });
            }
            self.watcher.wait_until_woken().await;
            let Call { app, caller, .. } = &self.call;
            let events = reservation::read_events_now(app, caller.address, &mut self.watcher, true).await?;
            self.buffered.extend(self.options.filter_and_encode_events(&self.call, &events));
            share.force_grow(encoded_size(&self.buffered).saturating_sub(share.amount()));
        }
    }
}

impl LargeRevision {
    /// Returns the next bytes to send for this revision: a fragment if the client enabled `fragment`, and otherwise the
    /// next part of one long response. Returns `None` when all events are sent.
    ///
    /// This method does not wait for the memory budget. Waiting could deadlock, because other watches on the same
    /// stream cannot release their memory until this response is complete.
    pub(super) async fn next_piece(&mut self, call: &Call, head: &WatchResponse) -> Result<Option<Vec<Bytes>>, Status> {
        if self.sent_bytes == self.length {
            return Ok(None);
        }
        let mut events = Vec::new();
        while events.is_empty() {
            let mut read = self.watcher.next_events().await.map_err(to_status)?;
            read.retain(|event| event.at.revision == self.revision);
            events.extend(self.options.filter_and_encode_events(call, &read).map(|(_, event)| event));
        }
        call.app.gate.check_read_access(&call.caller, self.watcher.keys())?;
        let is_first = self.sent_bytes == 0;
        self.sent_bytes += events.iter().map(Bytes::len).sum::<usize>();
        let is_last = self.sent_bytes == self.length;
        if self.options.fragments {
            return Ok(Some(
                call.codec.encode_watch_response(&WatchResponse { fragment: !is_last, ..head.clone() }, events),
            ));
        }
        if i32::try_from(self.length).is_err() {
            return Err(Status::new(
                Code::ResourceExhausted,
                "the events of a revision exceed 2 GiB; set `fragment` in the watch request",
            ));
        }
        let beginning = is_first.then(|| call.codec.encode_watch_response_start(head, self.length));
        Ok(Some(call.codec.encode_next_events(beginning, events, is_last)))
    }
}

impl WatchOptions {
    /// Encodes the events that pass the filters.
    fn filter_and_encode_events(
        self,
        call: &Call,
        events: &[Arc<model::KeyEvent>],
    ) -> impl Iterator<Item = (u64, Bytes)> {
        let wanted = events.iter().filter(move |event| if event.current.is_some() { self.puts } else { self.deletes });
        wanted.map(move |event| {
            let previous = self.previous_after.is_some_and(|floor| event.at.revision > floor);
            (event.at.revision, encode_event_cached(call, event, previous))
        })
    }
}

fn encoded_size(events: &[(u64, Bytes)]) -> usize {
    events.iter().map(|(_, event)| EVENT_OVERHEAD + event.len()).sum()
}

fn memory_size_excluding_shared_buffers(events: &[(u64, Bytes)]) -> usize {
    events
        .iter()
        .map(|(_, event)| {
            EVENT_OVERHEAD + if ResponseBudget::is_large_enough_to_share(event) { 0 } else { event.len() }
        })
        .sum()
}

/// Encodes an event for a response. The result is cached and shared by all watches with the same codec.
fn encode_event_cached(call: &Call, event: &model::KeyEvent, previous: bool) -> Bytes {
    let forms = match call.codec {
        Codec::Grpc => &event.as_protobuf,
        Codec::Json => &event.as_json,
    };
    let encode = || {
        call.app
            .event_budget
            .charge_shared_buffer_once(call.caller.address, call.codec.encode_event(event_to_proto(event, previous)))
    };
    forms[usize::from(previous)].get_or_init(encode).clone()
}

fn event_to_proto(event: &model::KeyEvent, previous: bool) -> Event {
    let key = event.key.clone();
    let (kind, kv) = match event.current.clone() {
        Some(current) => (EventType::PUT, to_etcd_key_value(key, current)),
        None => (EventType::DELETE, KeyValue { key, mod_revision: event.at.revision as i64, ..KeyValue::default() }),
    };
    let prev_kv = match &event.previous {
        Some(found) if previous => Some(to_etcd_key_value(event.key.clone(), found.clone())),
        Some(_) | None => None,
    };
    Event { kind, kv: Some(kv), prev_kv }
}
