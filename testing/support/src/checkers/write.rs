//! Combines all requests of one write, and everything that is known about its result.

use std::collections::{BTreeMap, HashMap};

use crate::history::operation::{Call, Condition, Found, Micros, Operation, Seen};
use crate::history::record::Record;

/// A write with all its retries.
#[derive(Debug, Clone)]
pub struct Write<'a> {
    /// The key, or the prefix whose keys were to be deleted.
    pub key: &'a str,
    /// Whether it is a prefix.
    pub wide: bool,
    /// The new value; `None` for a deletion.
    pub value: Option<&'a str>,
    /// Condition for the write.
    pub condition: Condition,
    /// When the first request was sent.
    pub began: Micros,
    /// When the result was certain: at the first definite response, or when its value was first read.
    pub ended: Option<Micros>,
    /// The result.
    pub outcome: WriteOutcome,
    /// The client that sent it.
    pub client: usize,
}

/// The result of a write, according to all its responses and the reads of other clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteOutcome {
    /// The write was applied.
    Applied {
        /// The revision.
        revision: u64,
        /// Whether the key existed before, if a response said so.
        existed: Option<bool>,
        /// Whether the client received an acknowledgement.
        acked: bool,
    },
    /// The condition was not met. Contains the revision of the key, or `None` if it did not exist.
    Refused(Option<u64>),
    /// The write was certainly not applied.
    Failed,
    /// The result is unknown.
    Unknown,
}

impl Write<'_> {
    /// Whether it is a delete that found nothing. It reports the store's revision.
    pub fn changed_nothing(&self) -> bool {
        self.value.is_none() && matches!(self.outcome, WriteOutcome::Applied { existed: Some(false), .. })
    }

    /// Revision of the write, if it is known to have been applied.
    pub fn revision(&self) -> Option<u64> {
        match self.outcome {
            WriteOutcome::Applied { revision, .. } => Some(revision),
            WriteOutcome::Refused(_) | WriteOutcome::Failed | WriteOutcome::Unknown => None,
        }
    }
}

/// All writes in the order of their first requests.
pub fn writes(record: &Record) -> Vec<Write<'_>> {
    let mut all: Vec<Write<'_>> = Vec::new();
    let mut sent: HashMap<&str, usize> = HashMap::new();
    let mut operations: Vec<&Operation> = record.operations.iter().filter(|done| done.call.writes()).collect();
    operations.sort_by_key(|done| done.began);
    for done in operations {
        let write = of(done);
        match done.call.again().and_then(|again| sent.get(again)) {
            Some(&at) => join(&mut all[at], &write),
            None => {
                sent.extend(done.call.again().map(|again| (again, all.len())));
                all.push(write);
            }
        }
    }
    let first_reads = first_reads(record);
    for write in &mut all {
        let first_read = write.value.and_then(|value| first_reads.get(&(write.key, value)));
        if let (WriteOutcome::Unknown, Some(&(revision, at))) = (write.outcome, first_read) {
            write.outcome = WriteOutcome::Applied { revision, existed: None, acked: false };
            write.ended = Some(at);
        }
    }
    all
}

/// All writes by key. The deletion of a prefix appears as a deletion of each known key under it.
pub fn by_key(record: &Record) -> BTreeMap<&str, Vec<Write<'_>>> {
    let mut keys: BTreeMap<&str, Vec<Write<'_>>> = BTreeMap::new();
    let (wide, single): (Vec<_>, Vec<_>) = writes(record).into_iter().partition(|write| write.wide);
    for write in single {
        keys.entry(write.key).or_default().push(write);
    }
    for write in wide {
        let under = keys.range_mut(write.key..).take_while(|(key, _)| key.starts_with(write.key));
        under.for_each(|(key, of)| of.push(Write { key, wide: false, ..write.clone() }));
    }
    keys
}

fn of(done: &Operation) -> Write<'_> {
    let (key, value, condition) = match &done.call {
        Call::Put { key, value, condition, .. } => (key.as_str(), Some(value.as_str()), *condition),
        Call::Delete { key, condition, .. } => (key.as_str(), None, *condition),
        Call::DeletePrefix { prefix, .. } => (prefix.as_str(), None, Condition::Always),
        Call::Get { .. } | Call::List { .. } => unreachable!("the caller passes only writes"),
    };
    let outcome = match done.seen {
        Seen::Wrote { revision, existed } => WriteOutcome::Applied { revision, existed: Some(existed), acked: true },
        // The number of deleted keys says nothing about a single key, unless it is 0.
        Seen::Cleared { revision, deleted } => {
            WriteOutcome::Applied { revision, existed: (deleted == 0).then_some(false), acked: true }
        }
        Seen::Refused { current } => WriteOutcome::Refused(current),
        Seen::Failed(_) => WriteOutcome::Failed,
        Seen::Unknown(_) | Seen::Read { .. } | Seen::Listed { .. } => WriteOutcome::Unknown,
    };
    let ended = (outcome != WriteOutcome::Unknown).then_some(done.ended);
    let wide = matches!(done.call, Call::DeletePrefix { .. });
    Write { key, wide, value, condition, began: done.began, ended, outcome, client: done.client }
}

/// Adds a retry. A definite response to any request holds for the whole write. A failure only concerns a single
/// request.
fn join(first: &mut Write<'_>, again: &Write<'_>) {
    match (first.outcome, again.outcome) {
        (
            WriteOutcome::Applied { .. } | WriteOutcome::Refused(_),
            WriteOutcome::Applied { .. } | WriteOutcome::Refused(_),
        ) => {
            // The checker `once` checks that the responses agree.
            first.ended = first.ended.min(again.ended);
        }
        (_, WriteOutcome::Applied { .. } | WriteOutcome::Refused(_)) => {
            (first.outcome, first.ended) = (again.outcome, again.ended)
        }
        (WriteOutcome::Failed, WriteOutcome::Unknown) => (first.outcome, first.ended) = (WriteOutcome::Unknown, None),
        (WriteOutcome::Failed, WriteOutcome::Failed) => first.ended = first.ended.max(again.ended),
        (
            WriteOutcome::Applied { .. } | WriteOutcome::Refused(_) | WriteOutcome::Unknown,
            WriteOutcome::Failed | WriteOutcome::Unknown,
        ) => {}
    }
}

/// The revision at which each value of each key was read, and the time of the first such read.
fn first_reads(record: &Record) -> HashMap<(&str, &str), (u64, Micros)> {
    let mut first_reads: HashMap<(&str, &str), (u64, Micros)> = HashMap::new();
    for done in &record.operations {
        for (key, found) in found_by(done) {
            let first_read = first_reads.entry((key, &found.value)).or_insert((found.revision, done.ended));
            first_read.1 = first_read.1.min(done.ended);
        }
    }
    for copy in &record.copies {
        for (key, found) in &copy.found {
            first_reads.entry((key, &found.value)).or_insert((found.revision, Micros::MAX));
        }
    }
    first_reads
}

/// The existing keys that an operation returned.
pub fn found_by(done: &Operation) -> Vec<(&str, &Found)> {
    match (&done.call, &done.seen) {
        (Call::Get { key, .. }, Seen::Read { found: Some(found), .. }) => vec![(key, found)],
        (_, Seen::Listed { found, .. }) => found.iter().map(|(key, found)| (key.as_str(), found)).collect(),
        _ => Vec::new(),
    }
}
