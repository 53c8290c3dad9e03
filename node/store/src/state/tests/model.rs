//! The reference model: the log keyspace as one would write it down on paper. It keeps a full copy of the keys for each
//! revision, and shares no logic with the state.

use std::collections::BTreeMap;

use muster_api::txn::Relation;

use super::*;
use crate::model::retry::idempotency::RETRY_WINDOW_MS;
use crate::model::{
    Compare, Cursor, Field, Increment, IncrementError, KeyEvent, LeaseId, Lifetime, Origin, Rejection, RetryId, Step,
    StepResult, Txn,
};

/// The keys at one revision. Its copies share their memory.
pub(super) type Store = imbl::OrdMap<Bytes, Versioned>;

#[derive(Default)]
pub(super) struct Model {
    pub(super) revision: u64,
    pub(super) floor: u64,
    /// The first revision from which all events exist.
    pub(super) complete_from: u64,
    pub(super) stores: BTreeMap<u64, Store>,
    pub(super) events: Vec<KeyEvent>,
    /// The index of the entry that granted or renewed each lease. Leases of keys with a TTL are not in here.
    pub(super) leases: BTreeMap<LeaseId, u64>,
    /// The results of the last transaction.
    pub(super) results: Vec<StepResult>,
    pub(super) rules: BTreeMap<Bytes, u32>,
    /// The kept changes of each key, oldest first.
    pub(super) kept: BTreeMap<Bytes, Vec<Kept>>,
    /// The first revision that each of these lists ever had.
    pub(super) kept_since: BTreeMap<Bytes, u64>,
    /// The time, the author and the message of the write in progress.
    writing: Kept,
    /// The time and the author of each revision.
    written: BTreeMap<u64, Kept>,
    remembered: BTreeMap<String, (u64, Outcome, u64)>,
    /// The keys and the events of the write in progress.
    next: (Store, Vec<KeyEvent>),
}

/// A kept change of a key.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Kept {
    pub(super) revision: u64,
    pub(super) value: Option<Versioned>,
    pub(super) time: Option<u64>,
    pub(super) author: Option<String>,
    pub(super) message: Option<String>,
}

/// The state picks the id of a key's own lease. The model uses this one for all of them.
pub(super) const OF_A_KEY: LeaseId = LeaseId(std::num::NonZeroU64::MAX);

fn is_in(keys: &Keys, key: &Bytes) -> bool {
    match keys {
        Keys::One(one) => key == one,
        Keys::Prefix(prefix) => key.get(..prefix.len()) == Some(&prefix[..]),
        Keys::Range { start, end: Some(end) } => start <= key && key < end,
        Keys::Range { start, end: None } => start <= key,
    }
}

fn holds(store: &Store, compare: &Compare) -> bool {
    let mut found: Vec<_> =
        store.iter().filter(|(key, _)| is_in(&compare.keys, key)).map(|(_, found)| Some(found)).collect();
    found.resize(found.len().max(1), None);
    found.into_iter().all(|found| {
        let order = match (&compare.field, found) {
            (Field::Value(_), None) => return false,
            (Field::Value(value), Some(found)) => found.value.cmp(value),
            (Field::Create(given) | Field::Modify(given) | Field::Version(given) | Field::Lease(given), None) => {
                0.cmp(given)
            }
            (Field::Create(given), Some(found)) => found.create_revision.cmp(given),
            (Field::Modify(given), Some(found)) => found.modify_revision.cmp(given),
            (Field::Version(given), Some(found)) => found.version.cmp(given),
            (Field::Lease(given), Some(found)) => found.lease.map_or(0, |lease| lease.0.get()).cmp(given),
        };
        match compare.relation {
            Relation::Equal => order.is_eq(),
            Relation::NotEqual => order.is_ne(),
            Relation::Less => order.is_lt(),
            Relation::Greater => order.is_gt(),
        }
    })
}

fn flatten<'a>(store: &Store, txn: &'a Txn, path: &mut Vec<bool>, steps: &mut Vec<&'a Step>) {
    let succeeded = txn.compares.iter().all(|compare| holds(store, compare));
    path.push(succeeded);
    for step in if succeeded { &txn.then } else { &txn.otherwise } {
        match step {
            Step::Txn(nested) => flatten(store, nested, path, steps),
            step => steps.push(step),
        }
    }
}

fn page_of(store: &Store, query: &PageQuery, revision: u64) -> Page {
    let all = store.iter().filter(|(key, _)| is_in(&query.keys, key) && Some(*key) > query.start_after.as_ref());
    let shown = |found: &Versioned| match query.keys_only {
        true => Versioned { value: Bytes::new(), content_type: None, ..found.clone() },
        false => found.clone(),
    };
    let items = all.clone().take(query.limit).map(|(key, found)| (key.clone(), shown(found))).collect();
    Page { revision, items, prefixes: Vec::new(), more: all.count() > query.limit }
}

impl Model {
    pub(super) fn new() -> Self {
        Self { revision: 1, floor: 1, complete_from: 1, ..Self::default() }
    }

    /// The keys at a revision.
    pub(super) fn at(&self, revision: u64) -> Store {
        self.stores.range(..=revision).next_back().map(|(_, store)| store.clone()).unwrap_or_default()
    }

    pub(super) fn page(&self, query: &PageQuery) -> Result<Page, Rejection> {
        let revision = query.revision.unwrap_or(self.revision);
        match self.oldest() {
            oldest if revision < oldest => Err(Rejection::Compacted { oldest }),
            _ => self.check(revision).map(|()| page_of(&self.at(revision), query, revision)),
        }
    }

    pub(super) fn level(&self, query: &PageQuery, delimiter: &[u8]) -> Result<Page, Rejection> {
        let all = self.page(&PageQuery { start_after: None, limit: usize::MAX, ..query.clone() })?;
        let start = query.keys.start().len();
        let mut level = BTreeMap::new();
        for (key, found) in all.items {
            match (start..=key.len()).find(|end| key[start..*end].ends_with(delimiter)) {
                Some(end) => level.insert(key.slice(..end), None),
                None => level.insert(key, Some(found)),
            };
        }
        level.retain(|name, _| Some(name) > query.start_after.as_ref());
        let mut page = Page { revision: all.revision, more: level.len() > query.limit, ..Page::default() };
        for (name, found) in level.into_iter().take(query.limit) {
            match found {
                Some(found) => page.items.push((name, found)),
                None => page.prefixes.push(name),
            }
        }
        Ok(page)
    }

    /// The oldest revision that the node can read.
    pub(super) fn oldest(&self) -> u64 {
        self.floor.max(self.complete_from.saturating_sub(1))
    }

    pub(super) fn events_of(&self, keys: &Keys, from: u64) -> Vec<KeyEvent> {
        self.events.iter().filter(|event| event.at.revision >= from && is_in(keys, &event.key)).cloned().collect()
    }

    fn check(&self, revision: u64) -> Result<(), Rejection> {
        match self.floor {
            _ if revision > self.revision => Err(Rejection::Future { latest: self.revision }),
            oldest if revision < oldest => Err(Rejection::Compacted { oldest }),
            _ => Ok(()),
        }
    }

    pub(super) fn apply(&mut self, write: &Write, position: Position, now: u64) -> Outcome {
        self.results.clear();
        if let Envelope::Authored(Origin { mark: Some(RetryId::Key(idempotency)), .. }) = &write.envelope
            && let Some((digest, outcome, stamp)) = self.remembered.get(&idempotency.key)
            && now < stamp + RETRY_WINDOW_MS
        {
            return if *digest == idempotency.digest { outcome.clone() } else { Outcome::IdempotencyMismatch };
        }
        self.next = (self.at(self.revision), Vec::new());
        self.writing.author = write.author_label().map(String::from);
        self.writing.message = write.envelope.message().map(ToString::to_string);
        let outcome = match &write.command {
            Command::Cluster(ClusterOperation::PurgeVersions(key)) => {
                let list = self.kept.get_mut(key);
                Ok(Outcome::Purged(list.map_or(0, |list| list.drain(..list.len() - 1).count() as u64)))
            }
            Command::Kv(operation) => self.operate(operation, position),
            Command::Cluster(operation) => self.administer(operation, position).map(|()| Outcome::Configured),
        };
        let outcome = outcome.unwrap_or_else(Outcome::Rejected);
        if let Envelope::Authored(Origin { mark: Some(RetryId::Key(idempotency)), .. }) = &write.envelope {
            self.remembered.insert(idempotency.key.clone(), (idempotency.digest, outcome.clone(), now));
        }
        outcome
    }

    fn administer(&mut self, operation: &ClusterOperation, position: Position) -> Result<(), Rejection> {
        match operation {
            ClusterOperation::SkipRevisions { count } => {
                self.revision += count;
                self.floor = self.revision;
                self.complete_from = self.complete_from.max(self.revision);
            }
            ClusterOperation::Expire { term, seen, leases } if *term == position.term => {
                for id in leases {
                    if self.leases.get(id).is_some_and(|index| index <= seen) {
                        let first = self.events.len();
                        self.revoke(*id)?;
                        self.events[first..].iter_mut().for_each(|event| event.expired = true);
                    }
                }
            }
            ClusterOperation::Renew(id) => *self.leases.get_mut(id).ok_or(Rejection::NoLease(*id))? = position.index,
            ClusterOperation::NoteTime(second) => self.writing.time = Some(*second),
            ClusterOperation::KeepVersions { prefix, versions: 0 } => {
                self.rules.remove(prefix).ok_or(Rejection::NoKeepRule)?;
            }
            ClusterOperation::KeepVersions { prefix, versions } => {
                self.rules.insert(prefix.clone(), *versions);
                for (key, found) in self.at(self.revision) {
                    if key.starts_with(prefix) && found.lease.is_none() && !self.kept.contains_key(&key) {
                        let revision = found.modify_revision;
                        let known = self.written.get(&revision).filter(|_| revision >= self.floor);
                        self.keep(&key, Kept { revision, value: Some(found), ..known.cloned().unwrap_or_default() });
                    }
                }
            }
            ClusterOperation::ForgetDeleted(deletes) => self.kept.retain(|key, list| {
                list.last().is_none_or(|last| last.value.is_some() || !deletes.contains(&(key.clone(), last.revision)))
            }),
            _ => {}
        }
        self.trim_kept();
        Ok(())
    }

    fn keep(&mut self, key: &Bytes, change: Kept) {
        self.kept_since.entry(key.clone()).or_insert(change.revision);
        self.kept.entry(key.clone()).or_default().push(change);
    }

    fn trim_kept(&mut self) {
        self.kept.retain(|key, list| {
            let rule = self.rules.iter().filter(|(prefix, _)| key.starts_with(prefix)).max_by_key(|(it, _)| it.len());
            list.drain(..list.len().saturating_sub(rule.map_or(0, |(_, versions)| *versions as usize)));
            !list.is_empty()
        });
        self.kept_since.retain(|key, _| self.kept.contains_key(key));
    }

    fn operate(&mut self, operation: &Operation, position: Position) -> Result<Outcome, Rejection> {
        let current = |key: &Bytes| self.next.0.get(key).map(|found| found.modify_revision);
        Ok(match operation {
            Operation::Put(Put { key, .. }, condition) | Operation::Delete(key, condition)
                if !condition.is_satisfied_by(current(key)) =>
            {
                Outcome::ConditionFailed { current: current(key) }
            }
            Operation::Put(put, _) => {
                self.check_put(put)?;
                let created = self.put(put) == 0;
                Outcome::Put { created, revision: self.finish() }
            }
            Operation::Delete(key, _) => {
                Outcome::Deleted { existed: self.delete(|other, _| other == key) > 0, revision: self.finish() }
            }
            Operation::FreeLock { key, token } => {
                match self.delete(|other, found| other == key && found.create_revision == *token) {
                    0 => return Err(Rejection::NoKey),
                    _ => Outcome::Deleted { existed: true, revision: self.finish() },
                }
            }
            Operation::DeletePrefix(prefix) => Outcome::PrefixDeleted {
                deleted: self.delete(|key, _| key.starts_with(prefix)),
                revision: self.finish(),
            },
            Operation::Txn(txn) => self.run(txn)?,
            Operation::Grant { id, .. } => {
                let id = id.expect("the tests choose the ids");
                if self.leases.contains_key(&id) {
                    return Err(Rejection::LeaseExists(id));
                }
                self.leases.insert(id, position.index);
                Outcome::Granted(id)
            }
            Operation::Revoke(id) => Outcome::PrefixDeleted { deleted: self.revoke(*id)?, revision: self.revision },
            Operation::Compact(revision) => {
                self.check(*revision)?;
                if std::mem::replace(&mut self.floor, *revision) == *revision {
                    return Err(Rejection::Compacted { oldest: *revision });
                }
                Outcome::Configured
            }
        })
    }

    fn run(&mut self, txn: &Txn) -> Result<Outcome, Rejection> {
        let mut path = Vec::new();
        let mut steps = Vec::new();
        let mut numbers = Vec::new();
        flatten(&self.next.0, txn, &mut path, &mut steps);
        for (at, step) in steps.iter().enumerate() {
            match step {
                Step::Increment(increment) => {
                    self.sum(increment).map_err(|error| Rejection::Increment {
                        succeeded: path[0],
                        step: at,
                        error,
                    })?;
                }
                Step::Put(put) => self.check_put(put)?,
                Step::Read(query) => query.revision.map_or(Ok(()), |revision| self.check(revision))?,
                Step::Delete(_) | Step::Txn(_) => {}
            }
        }
        for step in &steps {
            let result = match step {
                Step::Put(put) => StepResult::Existed(self.put(put)),
                Step::Increment(increment) => StepResult::Sum(self.increment(increment)),
                Step::Delete(keys) => StepResult::Existed(self.delete(|key, _| is_in(keys, key))),
                Step::Read(query @ PageQuery { revision: Some(old), .. }) => {
                    StepResult::Read(page_of(&self.at(*old), query, *old))
                }
                Step::Read(query) => StepResult::Read(page_of(&self.next.0, query, 0)),
                Step::Txn(_) => unreachable!("they are flattened"),
            };
            numbers.push(match result {
                StepResult::Existed(count) => count,
                StepResult::Sum(sum) => sum as u64,
                StepResult::Read(_) => 0,
            });
            self.results.push(result);
        }
        let revision = self.finish();
        for result in &mut self.results {
            if let StepResult::Read(page @ Page { revision: 0, .. }) = result {
                page.revision = revision;
            }
        }
        Ok(Outcome::Txn { revision, path, numbers })
    }

    fn sum(&self, increment: &Increment) -> Result<i64, IncrementError> {
        let number: i64 = match self.next.0.get(&increment.key) {
            None => 0,
            Some(old) if old.value.len() > 128 => return Err(IncrementError::TooLong),
            Some(old) => String::from_utf8_lossy(&old.value).parse().map_err(|_| IncrementError::NotANumber)?,
        };
        i64::try_from(i128::from(number) + i128::from(increment.by)).map_err(|_| IncrementError::Overflow(number))
    }

    fn increment(&mut self, increment: &Increment) -> i64 {
        let sum = self.sum(increment).expect("that was checked");
        let mut put = Put::new(increment.key.clone(), sum.to_string());
        let old = self.next.0.get(&increment.key);
        put.content_type = old.and_then(|old| old.content_type.clone());
        if old.is_some_and(|old| old.lease.is_some()) {
            put.lifetime = Lifetime::Unchanged;
        } else if let Some(ttl_ms) = increment.ttl_ms {
            put.lifetime = Lifetime::Ttl(ttl_ms);
        }
        self.put(&put);
        sum
    }

    fn check_put(&self, put: &Put) -> Result<(), Rejection> {
        match put.lifetime {
            _ if (put.value.is_none() || put.lifetime == Lifetime::Unchanged)
                && !self.next.0.contains_key(&put.key) =>
            {
                Err(Rejection::NoKey)
            }
            Lifetime::Lease(id) if !self.leases.contains_key(&id) => Err(Rejection::NoLease(id)),
            _ => Ok(()),
        }
    }

    fn put(&mut self, put: &Put) -> u64 {
        let old = self.next.0.get(&put.key).cloned();
        let revision = self.revision + 1;
        let kept = || old.clone().expect("that was checked");
        let (value, content_type) = match &put.value {
            Some(value) => (value.clone(), put.content_type.clone()),
            None => (kept().value, kept().content_type),
        };
        let lease = match put.lifetime {
            Lifetime::Unlimited => None,
            Lifetime::Lease(id) => Some(id),
            Lifetime::Ttl(_) => Some(OF_A_KEY),
            Lifetime::Unchanged => kept().lease,
        };
        let create_revision = old.as_ref().map_or(revision, |old| old.create_revision);
        let version = old.as_ref().map_or(0, |old| old.version) + 1;
        self.change(
            &put.key,
            Some(Versioned { value, content_type, create_revision, modify_revision: revision, version, lease }),
        );
        old.is_some().into()
    }

    fn delete(&mut self, which: impl Fn(&Bytes, &Versioned) -> bool) -> u64 {
        let matching: Vec<Bytes> =
            self.next.0.iter().filter(|(key, found)| which(key, found)).map(|(key, _)| key.clone()).collect();
        matching.iter().for_each(|key| self.change(key, None));
        matching.len() as u64
    }

    fn revoke(&mut self, id: LeaseId) -> Result<u64, Rejection> {
        self.leases.remove(&id).ok_or(Rejection::NoLease(id))?;
        let deleted = self.delete(|_, found| found.lease == Some(id));
        self.finish();
        Ok(deleted)
    }

    fn change(&mut self, key: &Bytes, current: Option<Versioned>) {
        if self.kept.contains_key(key) || current.as_ref().is_some_and(|current| current.lease.is_none()) {
            self.keep(key, Kept { revision: self.revision + 1, value: current.clone(), ..self.writing.clone() });
        }
        let (store, events) = &mut self.next;
        let previous = store.remove(key);
        store.extend(current.clone().map(|current| (key.clone(), current)));
        let at = Cursor { revision: self.revision + 1, index: events.len() as u64 };
        events.push(KeyEvent {
            at,
            key: key.clone(),
            current,
            previous,
            expired: false,
            as_text: Default::default(),
            as_protobuf: Default::default(),
            as_json: Default::default(),
        });
    }

    fn finish(&mut self) -> u64 {
        if !self.next.1.is_empty() {
            self.revision += 1;
            self.stores.insert(self.revision, self.next.0.clone());
            self.events.append(&mut self.next.1);
            self.written.insert(self.revision, Kept { message: None, ..self.writing.clone() });
            self.trim_kept();
        }
        self.revision
    }
}
