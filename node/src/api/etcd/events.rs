//! Reads and encodes the events of one watch, in batches of whole revisions.
//!
//! A single delete can carry gigabytes of previous values, and gRPC sends the length of a response before its content.
//! A [`LargeRevision`] is therefore read from the history twice: first to measure it, and then to send it piece by
//! piece.

use std::sync::Arc;

use bytes::Bytes;
use muster_etcd_wire::messages::{Event, EventType, Filter, KeyValue, WatchCreateRequest, WatchResponse};
use muster_etcd_wire::{Code, Status};
use muster_listener::{Outgoing, Share};

use super::range::key_value;
use super::{Call, Codec};
use crate::model::{self, ReadError};
use crate::service::watch::Watcher;
use crate::storage::state::Hold;

/// The estimated memory overhead of a buffered event in bytes, on top of its encoded size.
const OVERHEAD: usize = 96;
/// The maximum number of bytes buffered for one revision. A larger revision is streamed as a [`LargeRevision`].
const MAX_BUFFERED: usize = 8 << 20;
/// The maximum number of revisions from before the watch began that are combined into one response, as in etcd.
const PAST_REVISIONS: usize = 1_000;
/// The size at which a response with revisions from before the watch began is split. It is well below the 4 MiB that
/// gRPC clients accept by default.
const PAST_BYTES: usize = 2 << 20;

/// Encoded events, each with its revision.
type Events = Vec<(u64, Bytes)>;

/// The events of one or more complete revisions.
pub(super) struct Batch {
    /// A revision whose events are too large to buffer. It must be sent before `events`.
    pub(super) large: Option<Box<LargeRevision>>,
    pub(super) events: Events,
    /// Whether the batch ended before all events from before the watch began were read. etcd would have sent the
    /// remaining ones in the same response.
    pub(super) is_cut_short: bool,
}

/// Reads the events of one watch and groups them into [`Batch`]es.
pub(super) struct Source {
    call: Call,
    watcher: Watcher,
    options: Options,
    /// The store's revision when the watch began.
    created: u64,
    /// Buffered events that have not been returned in a batch yet.
    buffered: Events,
}

/// The response for a revision that is too large to buffer.
pub(super) struct LargeRevision {
    pub(super) revision: u64,
    watcher: Watcher,
    options: Options,
    /// The total size of the revision's encoded events, in bytes.
    length: usize,
    /// The size of the events sent so far.
    sent: usize,
    _hold: Hold,
}

/// The client's options for a watch.
#[derive(Clone, Copy)]
struct Options {
    puts: bool,
    deletes: bool,
    fragments: bool,
    /// Set if the client asked for previous values. Only events after this revision include them, because the previous
    /// values of earlier events count as compacted.
    previous_after: Option<u64>,
}

impl Source {
    pub(super) fn new(call: Call, watcher: Watcher, request: &WatchCreateRequest, created: u64) -> Self {
        let floor = call.app.keyspace.history().unwrap_or_default().floor;
        let options = Options {
            puts: !request.filters.contains(&Filter::NOPUT),
            deletes: !request.filters.contains(&Filter::NODELETE),
            fragments: request.fragment,
            previous_after: request.prev_kv.then_some(floor.min(request.start_revision as u64)),
        };
        Self { call, watcher, options, created, buffered: Vec::new() }
    }

    /// Returns the next batch, along with its share of the memory budget for watches.
    pub(super) async fn next(&mut self) -> Result<(Batch, Share), ReadError> {
        let app = self.call.app.clone();
        let client = self.call.caller.address;
        let mut share = app.events.budget().share(client);
        let mut overdraft = None;
        let mut bytes = 0;
        let mut counted = 0;
        let large = loop {
            // Read more events. Whether this waits for the memory budget depends on what is already buffered.
            let events = if self.buffered.is_empty() {
                app.events.run_when_capacity_allows(client, async || self.watcher.next().await).await?
            } else if self.has_whole_revision() {
                // A batch is ready to send, so don't wait for another event: the remaining history may have none for
                // this watch.
                self.watcher.step().await?
            } else {
                // Only part of a revision is buffered, and it cannot be sent until it is complete. Such watches could
                // fill the budget and deadlock, so one at a time may exceed the budget.
                if overdraft.is_none() {
                    overdraft = app.events.wait_for_capacity_or_overdraft(client).await;
                }
                self.watcher.next().await?
            };
            // Encode the new events and charge them to the budget.
            self.buffered.extend(self.options.encode(&self.call, &events));
            let new = &self.buffered[counted..];
            share.charge(unshared_memory(new));
            bytes += new.iter().map(|(_, event)| OVERHEAD + event.len()).sum::<usize>();
            counted = self.buffered.len();
            let has_room = bytes < PAST_BYTES && app.events.budget().has_room(client, 0);
            // Decide whether the batch is complete.
            match self.buffered.first() {
                // Like etcd, keep collecting past revisions into one response.
                Some(_) if self.has_whole_revision() && has_room && self.is_cut_short() => {}
                Some(_) if self.has_whole_revision() => break None,
                // The revision is too large to buffer, so drop its events and stream it later.
                Some(&(revision, _)) if bytes > MAX_BUFFERED => {
                    drop(overdraft);
                    share = app.events.budget().share(client);
                    let large = Box::pin(self.measure_large_revision(revision)).await?;
                    share.charge(unshared_memory(&self.buffered));
                    break Some(Box::new(large));
                }
                _ => {}
            }
        };
        // Return the complete revisions, and keep the events of an incomplete one for the next batch.
        let is_cut_short = self.is_cut_short();
        let progress = self.watcher.progress();
        let incomplete = self.buffered.split_off(self.buffered.partition_point(|(revision, _)| *revision <= progress));
        Ok((Batch { large, events: std::mem::replace(&mut self.buffered, incomplete), is_cut_short }, share))
    }

    fn has_whole_revision(&self) -> bool {
        self.buffered.first().is_some_and(|(revision, _)| *revision <= self.watcher.progress())
    }

    /// Whether unread events from before the watch began may still belong in the current response. See
    /// [`Batch::is_cut_short`].
    fn is_cut_short(&self) -> bool {
        self.watcher.progress() < self.created && self.buffered.chunk_by(|a, b| a.0 == b.0).count() < PAST_REVISIONS
    }

    /// Reads to the end of a revision, discarding its events and keeping only their total size.
    async fn measure_large_revision(&mut self, revision: u64) -> Result<LargeRevision, ReadError> {
        let hold = self.call.app.keyspace.hold_history(Some(revision - 1));
        let mut length = 0;
        loop {
            let measured = self.buffered.extract_if(.., |(of, _)| *of == revision);
            length += measured.map(|(_, event)| event.len()).sum::<usize>();
            if self.watcher.progress() >= revision {
                let watcher = self.watcher.again_from(revision);
                return Ok(LargeRevision { revision, watcher, options: self.options, length, sent: 0, _hold: hold });
            }
            let events = self.watcher.step().await?;
            self.buffered.extend(self.options.encode(&self.call, &events));
        }
    }
}

impl LargeRevision {
    /// Returns the next fragment, or the next piece of an unfragmented response. Returns `None` when all events are
    /// sent.
    ///
    /// This does not wait for the memory budget. That could deadlock, because other watches on the same stream cannot
    /// release their memory until this response is complete.
    pub(super) async fn next(&mut self, call: &Call, head: &WatchResponse) -> Result<Option<Vec<Bytes>>, Status> {
        if self.sent == self.length {
            return Ok(None);
        }
        let mut events = Vec::new();
        while events.is_empty() {
            let mut read = self.watcher.next().await?;
            read.retain(|event| event.at.revision == self.revision);
            events.extend(self.options.encode(call, &read).map(|(_, event)| event));
        }
        call.app.gate.check_read_access(&call.caller, self.watcher.keys())?;
        let is_first = self.sent == 0;
        self.sent += events.iter().map(Bytes::len).sum::<usize>();
        let is_last = self.sent == self.length;
        if self.options.fragments {
            return Ok(Some(call.codec.encode_events(&WatchResponse { fragment: !is_last, ..head.clone() }, events)));
        }
        if i32::try_from(self.length).is_err() {
            return Err(Status::new(
                Code::ResourceExhausted,
                "the events of a revision exceed 2 GiB; ask for fragments",
            ));
        }
        let beginning = is_first.then(|| call.codec.begin_events(head, self.length));
        Ok(Some(call.codec.continue_events(beginning, events, is_last)))
    }
}

impl Options {
    /// Encodes the events that pass the filters.
    fn encode(self, call: &Call, events: &[Arc<model::Event>]) -> impl Iterator<Item = (u64, Bytes)> {
        let wanted = events.iter().filter(move |event| if event.current.is_some() { self.puts } else { self.deletes });
        wanted.map(move |event| {
            let previous = self.previous_after.is_some_and(|floor| event.at.revision > floor);
            (event.at.revision, encode_event_cached(call, event, previous))
        })
    }
}

fn unshared_memory(events: &[(u64, Bytes)]) -> usize {
    events.iter().map(|(_, event)| OVERHEAD + if Outgoing::is_shared(event) { 0 } else { event.len() }).sum()
}

/// Encodes an event for a response. The result is cached and shared by all watches with the same codec.
fn encode_event_cached(call: &Call, event: &model::Event, previous: bool) -> Bytes {
    let forms = match call.codec {
        Codec::Grpc => &event.as_protobuf,
        Codec::Json => &event.as_json,
    };
    let encode =
        || call.app.events.charge_shared(call.caller.address, call.codec.encode_event(event_to_proto(event, previous)));
    forms[usize::from(previous)].get_or_init(encode).clone()
}

fn event_to_proto(event: &model::Event, previous: bool) -> Event {
    let key = event.key.clone();
    let (kind, kv) = match event.current.clone() {
        Some(current) => (EventType::PUT, key_value(key, current)),
        None => (EventType::DELETE, KeyValue { key, mod_revision: event.at.revision as i64, ..KeyValue::default() }),
    };
    let prev_kv = match &event.previous {
        Some(found) if previous => Some(key_value(event.key.clone(), found.clone())),
        Some(_) | None => None,
    };
    Event { kind, kv: Some(kv), prev_kv }
}
