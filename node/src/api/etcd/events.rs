//! The events of one watch, encoded and in whole revisions.
//!
//! One delete may have gigabytes of previous values, and gRPC needs the length of a response before its content. So a
//! [`LargeRevision`] is read from the history twice: first to measure it, and then to send it piece by piece.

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

/// The memory that a waiting event takes in addition to its encoding.
const OVERHEAD: usize = 96;
/// 8 MiB of a revision's events may wait in memory for the rest of it.
const MAX_HELD: usize = 8 << 20;
/// etcd puts up to 1,000 past revisions into a response.
const PAST_REVISIONS: usize = 1_000;
/// This node also ends such a response at 2 MiB, which stays below the 4 MiB that gRPC clients accept by default.
const PAST_BYTES: usize = 2 << 20;

/// Encoded events, each with its revision.
type Events = Vec<(u64, Bytes)>;

/// Whole revisions.
pub(super) struct Batch {
    /// A revision that is too large for memory. It comes before `events`.
    pub(super) large: Option<Box<LargeRevision>>,
    pub(super) events: Events,
    /// Whether events from before the watch began may follow, although etcd would have sent them with these.
    pub(super) is_cut_short: bool,
}

/// Reads the batches of a watch.
pub(super) struct Source {
    call: Call,
    watcher: Watcher,
    options: Options,
    /// The store's revision when the watch began.
    created: u64,
    /// Events of a revision that is not complete yet.
    held: Events,
}

/// The response for a revision that is too large to wait in memory.
pub(super) struct LargeRevision {
    pub(super) revision: u64,
    watcher: Watcher,
    options: Options,
    /// Bytes of all its encoded events.
    length: usize,
    /// Bytes of the events that were sent.
    sent: usize,
    _hold: Hold,
}

/// The client's options for a watch.
#[derive(Clone, Copy)]
struct Options {
    puts: bool,
    deletes: bool,
    fragments: bool,
    /// Events after this revision have their previous values. Earlier values count as compacted.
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
        Self { call, watcher, options, created, held: Vec::new() }
    }

    /// The next batch, and its share of the memory for watches.
    pub(super) async fn next(&mut self) -> Result<(Batch, Share), ReadError> {
        let app = self.call.app.clone();
        let client = self.call.caller.address;
        let mut share = app.events.budget().share(client);
        let mut overdraft = None;
        let mut bytes = 0;
        let mut counted = 0;
        let large = loop {
            let events = if self.held.is_empty() {
                app.events.with_room(client, async || self.watcher.next().await).await?
            } else if self.has_whole_revision() {
                // The rest of the past may have no event for this watch.
                self.watcher.step().await?
            } else {
                if overdraft.is_none() {
                    overdraft = app.events.room_or_overdraft(client).await;
                }
                self.watcher.next().await?
            };
            self.held.extend(self.options.encode(&self.call, &events));
            let new = &self.held[counted..];
            share.charge(unshared_memory(new));
            bytes += new.iter().map(|(_, event)| OVERHEAD + event.len()).sum::<usize>();
            counted = self.held.len();
            let has_room = bytes < PAST_BYTES && app.events.budget().has_room(client, 0);
            match self.held.first() {
                Some(_) if self.has_whole_revision() && has_room && self.is_cut_short() => {}
                Some(_) if self.has_whole_revision() => break None,
                Some(&(revision, _)) if bytes > MAX_HELD => {
                    drop(overdraft);
                    share = app.events.budget().share(client);
                    let large = Box::pin(self.measure(revision)).await?;
                    share.charge(unshared_memory(&self.held));
                    break Some(Box::new(large));
                }
                _ => {}
            }
        };
        let is_cut_short = self.is_cut_short();
        let progress = self.watcher.progress();
        let incomplete = self.held.split_off(self.held.partition_point(|(revision, _)| *revision <= progress));
        Ok((Batch { large, events: std::mem::replace(&mut self.held, incomplete), is_cut_short }, share))
    }

    fn has_whole_revision(&self) -> bool {
        self.held.first().is_some_and(|(revision, _)| *revision <= self.watcher.progress())
    }

    /// See [`Batch::is_cut_short`].
    fn is_cut_short(&self) -> bool {
        self.watcher.progress() < self.created && self.held.chunk_by(|a, b| a.0 == b.0).count() < PAST_REVISIONS
    }

    /// Reads to the end of a revision, and keeps only the length of its events.
    async fn measure(&mut self, revision: u64) -> Result<LargeRevision, ReadError> {
        let hold = self.call.app.keyspace.hold_history(Some(revision - 1));
        let mut length = 0;
        loop {
            let measured = self.held.extract_if(.., |(of, _)| *of == revision);
            length += measured.map(|(_, event)| event.len()).sum::<usize>();
            if self.watcher.progress() >= revision {
                let watcher = self.watcher.again_from(revision);
                return Ok(LargeRevision { revision, watcher, options: self.options, length, sent: 0, _hold: hold });
            }
            let events = self.watcher.step().await?;
            self.held.extend(self.options.encode(&self.call, &events));
        }
    }
}

impl LargeRevision {
    /// The next fragment, or the next piece of the only response. `None` after the last.
    ///
    /// It does not wait for room, which other watches of the stream may hold until this response is complete.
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
        call.app.gate.allow_read(&call.caller, self.watcher.keys())?;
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
            (event.at.revision, encoded(call, event, previous))
        })
    }
}

fn unshared_memory(events: &[(u64, Bytes)]) -> usize {
    events.iter().map(|(_, event)| OVERHEAD + if Outgoing::is_shared(event) { 0 } else { event.len() }).sum()
}

/// An event as a response carries it. All watches with the same codec share it.
fn encoded(call: &Call, event: &model::Event, previous: bool) -> Bytes {
    let forms = match call.codec {
        Codec::Grpc => &event.as_protobuf,
        Codec::Json => &event.as_json,
    };
    let encode = || call.app.events.shared(call.caller.address, call.codec.encode_event(message(event, previous)));
    forms[usize::from(previous)].get_or_init(encode).clone()
}

fn message(event: &model::Event, previous: bool) -> Event {
    let key = event.key.clone();
    let (kind, kv) = match event.current.clone() {
        Some(current) => (EventType::PUT, key_value(key, current)),
        None => (EventType::DELETE, KeyValue { key, mod_revision: event.at.revision as i64, ..KeyValue::default() }),
    };
    let prev_kv = event.previous.clone().filter(|_| previous).map(|found| key_value(event.key.clone(), found));
    Event { kind, kv: Some(kv), prev_kv }
}
