//! Builds short histories for the checkers' tests.

use std::collections::BTreeMap;
use std::ops::Range;

use muster_ring_core::{Actor, Dot, Version, VersionVector};

use crate::history::coordination::{ALL, Change, Exchange, Invocation, Message, Reply, Watched};
use crate::history::operation::{Call, Condition, Found, Freshness, Micros, Operation, Seen};
use crate::history::record::Record;
use crate::history::ring::{RingOperation, RingResponse, RingWrite, record};

/// A history under construction. Every operation has its own client, unless [`HistoryBuilder::by`] sets one.
#[derive(Debug, Default)]
pub(super) struct HistoryBuilder {
    pub(super) record: Record,
}

pub(super) fn found(value: &str, revision: u64) -> Found {
    Found { value: value.to_owned(), revision }
}

impl HistoryBuilder {
    pub(super) fn add(mut self, call: Call, seen: Seen, when: Range<Micros>) -> Self {
        let client = self.record.operations.len();
        self.record.operations.push(Operation { client, node: None, began: when.start, ended: when.end, call, seen });
        self
    }

    /// Assigns the last operation to this client.
    pub(super) fn by(mut self, client: usize) -> Self {
        self.record.operations.last_mut().unwrap().client = client;
        self
    }

    /// Sends the last operation to this node.
    pub(super) fn through(mut self, node: usize) -> Self {
        self.record.operations.last_mut().unwrap().node = Some(node);
        self
    }

    /// Gives the last operation this idempotency key.
    pub(super) fn again(mut self, name: &str) -> Self {
        match &mut self.record.operations.last_mut().unwrap().call {
            Call::Put { again, .. } | Call::Delete { again, .. } | Call::DeletePrefix { again, .. } => {
                *again = Some(name.to_owned());
            }
            Call::Get { .. } | Call::List { .. } => unreachable!("a read has no idempotency key"),
        }
        self
    }

    /// Adds a put that was acknowledged with this revision, or whose result is unknown.
    pub(super) fn put(self, key: &str, value: &str, when: Range<Micros>, revision: Option<u64>) -> Self {
        let there = self.record.operations.iter().any(|done| done.call.key() == Some(key) && done.acked().is_some());
        let seen = revision.map(|revision| Seen::Wrote { revision, existed: there });
        self.put_as(key, value, when, seen.unwrap_or(Seen::Unknown(String::new())))
    }

    pub(super) fn put_as(self, key: &str, value: &str, when: Range<Micros>, seen: Seen) -> Self {
        self.put_if(key, value, Condition::Always, when, seen)
    }

    pub(super) fn put_if(self, key: &str, value: &str, condition: Condition, when: Range<Micros>, seen: Seen) -> Self {
        self.add(Call::Put { key: key.to_owned(), value: value.to_owned(), condition, again: None }, seen, when)
    }

    /// Adds the deletion of an existing key that was acknowledged with this revision, or whose result is unknown.
    pub(super) fn delete(self, key: &str, when: Range<Micros>, revision: Option<u64>) -> Self {
        let seen = revision.map(|revision| Seen::Wrote { revision, existed: true });
        let call = Call::Delete { key: key.to_owned(), condition: Condition::Always, again: None };
        self.add(call, seen.unwrap_or(Seen::Unknown(String::new())), when)
    }

    /// Adds the deletion of a prefix that was acknowledged with this revision and number of keys, or whose result is
    /// unknown.
    pub(super) fn clear(self, prefix: &str, when: Range<Micros>, done: Option<(u64, u64)>) -> Self {
        let seen = done.map(|(revision, deleted)| Seen::Cleared { revision, deleted });
        let call = Call::DeletePrefix { prefix: prefix.to_owned(), again: None };
        self.add(call, seen.unwrap_or(Seen::Unknown(String::new())), when)
    }

    /// Adds a read. The node had applied the revision that the read found.
    pub(super) fn get(self, key: &str, what: Option<(&str, u64)>, when: Range<Micros>, freshness: Freshness) -> Self {
        let applied = what.map_or(0, |(_, revision)| revision);
        self.get_at(key, what, applied, None, when, freshness)
    }

    pub(super) fn get_at(
        self,
        key: &str,
        what: Option<(&str, u64)>,
        applied: u64,
        staleness: Option<u64>,
        when: Range<Micros>,
        freshness: Freshness,
    ) -> Self {
        let found = what.map(|(value, revision)| found(value, revision));
        let call = Call::Get { key: key.to_owned(), freshness };
        self.add(call, Seen::Read { found, applied: Some(applied), staleness }, when)
    }
}

/// A history of one key of the ring keyspace. Every operation has its own client.
#[derive(Debug, Default)]
pub(super) struct RingBuilder {
    pub(super) record: Record,
    written: BTreeMap<String, Version>,
    /// The versions that the owners know.
    vector: VersionVector,
    live: Vec<Version>,
}

impl RingBuilder {
    fn add(mut self, write: Option<RingWrite>, response: RingResponse, when: Range<Micros>) -> Self {
        let client = self.record.ring.len();
        let key = "k".to_owned();
        let began = when.start;
        let ended = when.end;
        self.record.ring.push(RingOperation { client, asked: Some(0), began, ended, key, write, response });
        self
    }

    /// Each write has its own actor.
    fn version(&mut self, value: Option<&str>) -> Version {
        let number = self.record.ring.len() as u64 + 1;
        let dot = Dot { timestamp: number, actor: Actor(number) };
        let version = Version {
            dot,
            write: number,
            value: value.map(|value| value.to_owned().into()),
            metadata: Default::default(),
        };
        self.written.extend(value.map(|value| (value.to_owned(), version.clone())));
        version
    }

    fn found(&mut self) -> RingResponse {
        self.vector.merge(&self.live.iter().map(|version| (version.dot.actor, version.dot.timestamp)).collect());
        RingResponse::Found(record(&self.vector, &self.live))
    }

    fn write(mut self, value: Option<&str>, context: Option<VersionVector>, when: Range<Micros>) -> Self {
        let version = self.version(value);
        self.live.retain(|live| context.as_ref().is_some_and(|context| !context.covers(live.dot)));
        self.live.insert(0, version);
        let response = self.found();
        self.add(Some(RingWrite { value: value.map(str::to_owned), context }), response, when)
    }

    pub(super) fn put(self, value: &str, when: Range<Micros>) -> Self {
        self.write(Some(value), None, when)
    }

    /// A put whose response does not show the key.
    pub(super) fn stored(mut self, value: &str, when: Range<Micros>) -> Self {
        let dot = self.version(Some(value)).dot;
        let write = RingWrite { value: Some(value.to_owned()), context: None };
        self.add(Some(write), RingResponse::Stored(dot), when)
    }

    /// Adds a value without replacing any.
    pub(super) fn put_beside(self, value: &str, when: Range<Micros>) -> Self {
        self.write(Some(value), Some(VersionVector::default()), when)
    }

    pub(super) fn delete(self, when: Range<Micros>) -> Self {
        self.write(None, None, when)
    }

    /// A put or delete whose context covers one value.
    pub(super) fn replace(self, old: &str, value: Option<&str>, when: Range<Micros>) -> Self {
        let dot = self.written[old].dot;
        self.write(value, Some(VersionVector::from_iter([(dot.actor, dot.timestamp)])), when)
    }

    /// Later reads find this value with a new dot.
    pub(super) fn repeated(mut self, value: &str) -> Self {
        self.version(Some(value));
        self
    }

    /// A put without a response.
    pub(super) fn lost(mut self, value: &str, when: Range<Micros>) -> Self {
        self.version(Some(value));
        let write = RingWrite { value: Some(value.to_owned()), context: None };
        self.add(Some(write), RingResponse::Unknown(String::new()), when)
    }

    /// A put that certainly had no effect.
    pub(super) fn refused(mut self, value: &str, when: Range<Micros>) -> Self {
        self.version(Some(value));
        let write = RingWrite { value: Some(value.to_owned()), context: None };
        self.add(Some(write), RingResponse::Failed(String::new()), when)
    }

    /// A read that finds these values, the latest first.
    pub(super) fn read(mut self, values: &[&str], when: Range<Micros>) -> Self {
        self.live = values.iter().map(|value| self.written[*value].clone()).collect();
        let response = self.found();
        self.add(None, response, when)
    }
}

/// Builds the record of transactions, leases, locks and watches. It has one watch of all keys, and times in seconds.
#[derive(Clone)]
pub(super) struct CoordinationBuilder {
    pub(super) record: Record,
}

impl Default for CoordinationBuilder {
    fn default() -> Self {
        let mut record = Record::default();
        record.coordination.watches.push(Watched { prefix: ALL.to_owned(), from: 1, messages: Vec::new() });
        Self { record }
    }
}

impl CoordinationBuilder {
    pub(super) fn asked(mut self, began: u64, invocation: Invocation, reply: Reply) -> Self {
        let began = began * 1_000_000;
        self.record.coordination.exchanges.push(Exchange { began, ended: began + 1, invocation, reply });
        self
    }

    /// The watch receives a whole revision.
    pub(super) fn changed(mut self, at: u64, revision: u64, changes: &[(&str, Option<&str>)]) -> Self {
        let before = self.record.coordination.history().states(ALL).pop_last().unwrap_or_default().1;
        let events = changes.iter().map(|(key, value)| {
            let value = value.map(str::to_owned);
            let previous = before.get(*key).cloned();
            Message::Event(Change { revision, key: (*key).to_owned(), value, previous })
        });
        let messages = events.chain([Message::Completed(revision)]).map(|message| (at * 1_000_000, message));
        self.record.coordination.watches[0].messages.extend(messages);
        self
    }
}
