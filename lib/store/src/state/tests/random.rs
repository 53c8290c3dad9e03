//! The state and its watches beside the [model](super::model), on random sequences of writes, transactions, historical
//! reads, compactions, crashes and snapshots. `SEEDS=1000` runs more of them.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::time::Duration;

use muster_api::txn::Relation;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::model::{Model, OF_A_KEY};
use super::*;
use crate::model::retry::idempotency::RETRY_WINDOW_MS;
use crate::model::{Compare, Event, Field, LeaseId, Lifetime, Rejection, Step, StepResult, Txn};
use crate::watch::{Watcher, Watches};

const KEYS: [&[u8]; 9] = [b"a", b"a\0", b"a/1", b"a/2", b"a\xff", b"b", b"b/1", b"b/2", b"\xff"];
const LEASES: u64 = 3;

struct Run {
    dice: StdRng,
    dir: TempDir,
    state: Arc<State>,
    watches: (Arc<Watches>, AbortOnDropHandle<()>),
    watchers: Vec<Watch>,
    model: Model,
    log: Vec<StateEntry>,
    /// How often each situation has occurred.
    seen: BTreeMap<&'static str, usize>,
}

/// A watch, and the events that it has returned since `from`.
struct Watch {
    watcher: Watcher,
    keys: Keys,
    from: u64,
    events: Vec<Event>,
}

fn watches(state: &Arc<State>) -> (Arc<Watches>, AbortOnDropHandle<()>) {
    let watches = Arc::new(Watches::new(state.clone()));
    (watches.clone(), AbortOnDropHandle::new(tokio::spawn(watches.run_dispatcher())))
}

/// Replaces the id of a key's own lease by that of the model.
fn normal(found: &Versioned) -> Versioned {
    Versioned { lease: found.lease.map(|id| if id.0.get() > LEASES { OF_A_KEY } else { id }), ..found.clone() }
}

fn normal_page(page: Page) -> Page {
    Page { items: page.items.iter().map(|(key, found)| (key.clone(), normal(found))).collect(), ..page }
}

impl Run {
    fn one_in(&mut self, count: u32) -> bool {
        self.dice.random_ratio(1, count)
    }

    fn key(&mut self) -> Bytes {
        KEYS[self.dice.random_range(0..KEYS.len())].into()
    }

    fn keys(&mut self) -> Keys {
        match self.dice.random_range(0..4) {
            0 => Keys::Prefix(self.key().slice(..self.dice.random_range(0..2))),
            1 => Keys::Range { start: self.key(), end: Some(self.key()).filter(|_| !self.one_in(3)) },
            _ => Keys::One(self.key()),
        }
    }

    fn lease(&mut self) -> LeaseId {
        LeaseId(NonZeroU64::MIN.saturating_add(self.dice.random_range(0..LEASES)))
    }

    /// Mostly one that can be read.
    fn revision(&mut self) -> u64 {
        self.dice.random_range(self.model.floor.unwrap_or(0).saturating_sub(1)..self.model.revision + 2)
    }

    fn value(&mut self) -> Bytes {
        vec![self.dice.random_range(b'0'..b'3'); [0, 1, 1, 700][self.dice.random_range(0..4)]].into()
    }

    fn put(&mut self) -> Put {
        let lifetime = match self.dice.random_range(0..10) {
            0..4 => Lifetime::Lease(self.lease()),
            4 => Lifetime::Ttl(1_000),
            5 => Lifetime::Unchanged,
            _ => Lifetime::Unlimited,
        };
        let value = Some(self.value()).filter(|_| !self.one_in(12));
        let content_type = self.one_in(3).then(|| "a/b".into());
        Put { key: self.key(), value, content_type, lifetime }
    }

    fn query(&mut self, is_old: bool) -> PageQuery {
        let start_after = self.one_in(4).then(|| self.key());
        let revision = is_old.then(|| self.revision());
        PageQuery {
            keys: self.keys(),
            start_after,
            limit: self.dice.random_range(1..9),
            keys_only: self.one_in(4),
            revision,
        }
    }

    fn txn(&mut self, depth: u32) -> Txn {
        let compare = |run: &mut Self| {
            let field = match run.dice.random_range(0..5) {
                0 => Field::Create(run.revision()),
                1 => Field::Modify(run.revision()),
                2 => Field::Version(run.dice.random_range(0..3)),
                3 => Field::Lease(run.dice.random_range(0..=LEASES)),
                _ => Field::Value(run.value()),
            };
            let relations = [Relation::Equal, Relation::NotEqual, Relation::Less, Relation::Greater];
            Compare { keys: run.keys(), relation: relations[run.dice.random_range(0..4)], field }
        };
        let step = |run: &mut Self| match run.dice.random_range(0..10) {
            0..4 => Step::Put(run.put()),
            4 | 5 => Step::Delete(run.keys()),
            6 if depth < 2 => Step::Txn(run.txn(depth + 1)),
            kind => Step::Read(run.query(kind == 7)),
        };
        let compares = (0..self.dice.random_range(0..3)).map(|_| compare(self)).collect();
        let [then, otherwise] = [(); 2].map(|()| (0..self.dice.random_range(0..6)).map(|_| step(self)).collect());
        let txn = Txn { compares, then, otherwise };
        if txn.validate(128).is_ok() { txn } else { self.txn(depth) }
    }

    fn write(&mut self) -> Write {
        let conditions = [Condition::Absent, Condition::Exists, Condition::ModifiedAt(vec![self.model.revision])];
        let condition = conditions.get(self.dice.random_range(0..9)).cloned().unwrap_or_default();
        let index = self.log.len() as u64;
        let write: Write = match self.dice.random_range(0..100) {
            _ if self.model.floor.is_none() && self.one_in(5) => ClusterOperation::BeginHistory.into(),
            0..8 => Operation::Delete(self.key(), condition).into(),
            8..11 => Operation::DeletePrefix(self.key().slice(..1)).into(),
            _ if self.model.floor.is_none() => Operation::Put(Put::new(self.key(), self.value()), condition).into(),
            11..40 => Operation::Txn(self.txn(0).into()).into(),
            40..48 => Operation::Grant { id: Some(self.lease()), ttl_ms: 1_000 }.into(),
            48 | 49 => Operation::Revoke(self.lease()).into(),
            50 | 51 => ClusterOperation::Renew(self.lease()).into(),
            52..56 => {
                let term = self.dice.random_range(1..3);
                let seen = index.saturating_sub(self.dice.random_range(1..4));
                ClusterOperation::Expire { term, seen, leases: vec![self.lease(), self.lease()] }.into()
            }
            56 => Operation::Compact(self.revision()).into(),
            57 if self.one_in(4) => ClusterOperation::SkipRevisions { count: 1_000 }.into(),
            58 | 59 => ClusterOperation::RaiseVersion(ClusterVersion::NEWEST).into(),
            _ => Operation::Put(self.put(), condition).into(),
        };
        let key = self.one_in(8).then(|| format!("retry {}", self.dice.random_range(0..3)));
        let mark = key.map(|key| Idempotency { key, digest: self.dice.random_range(0..2) });
        Write { envelope: mark.map_or(Envelope::Bare, Envelope::keyed), ..write }
    }

    fn note(&mut self, situation: &'static str) {
        *self.seen.entry(situation).or_default() += 1;
    }

    /// Applies an entry, perhaps with a crash in the middle of it.
    async fn apply_entry(&mut self) {
        let position = Position { term: 1, index: self.log.len() as u64 };
        // Two and a half minutes for each entry, so that idempotency keys are forgotten.
        let now = position.index * RETRY_WINDOW_MS / 4;
        let mut writes = Vec::new();
        let mut expected = Vec::new();
        let mut results = Vec::new();
        for _ in 0..self.dice.random_range(1..6) {
            let write = self.write();
            expected.push(self.model.apply(&write, position, now));
            results.push(self.model.results.clone());
            writes.push(write);
        }
        let next = [entry(position.index, now, writes.clone())];
        self.log.extend(next.clone());
        self.state.lock_applier().unwrap().crash_after = self.one_in(6).then(|| self.dice.random_range(1..3));
        let Ok(outcomes) = self.state.apply(&next) else {
            self.check_latest();
            self.state.current_generation().engine().unwrap().flush().unwrap();
            return self.crash().await;
        };
        self.state.lock_applier().unwrap().crash_after = None;
        assert_eq!(outcomes[0], expected, "{writes:#?}");
        for ((write, outcome), expected) in writes.iter().zip(&expected).zip(results) {
            let (Command::Kv(Operation::Txn(txn)), Outcome::Txn { revision, path, existed }) =
                (&write.command, outcome)
            else {
                continue;
            };
            // A retry has no results in the model. Skipped revisions and the size limit end the history.
            let is_lost = |step: &Step| match step {
                Step::Read(query) => query.revision.is_some_and(|old| old + 1 < self.model.complete_from),
                _ => false,
            };
            if !expected.is_empty() && self.model.complete_from <= *revision && !txn.any_step(&is_lost) {
                let outcome =
                    crate::model::TxnOutcome { revision: *revision, path: path.clone(), existed: existed.clone() };
                let results = self.state.reader().unwrap().read_txn_results(txn, outcome).unwrap().results;
                let normal = |result| {
                    if let StepResult::Read(page) = result { StepResult::Read(normal_page(page)) } else { result }
                };
                assert_eq!(results.into_iter().map(normal).collect::<Vec<_>>(), expected, "{txn:#?}");
                self.note("results of a transaction");
            }
        }
    }

    /// Ends the process without a flush, starts it again, and replays the log.
    async fn crash(&mut self) {
        self.state.applier.lock().poisoned = true;
        let resumed: Vec<_> = self.watchers.drain(..).map(|watch| (watch.keys, watch.from)).collect();
        let spare = tempfile::tempdir().unwrap();
        self.state = Arc::new(open(&spare));
        let (_, dispatcher) = std::mem::replace(&mut self.watches, watches(&self.state));
        dispatcher.abort();
        dispatcher.await.unwrap_err();
        self.state = Arc::new(open(&self.dir));
        self.watches = watches(&self.state);
        let applied = self.state.lock_applier().unwrap().applied.clone();
        if applied.is_write_partially_applied() {
            self.note("crash in the middle of a write");
            self.state.update_key_counters().unwrap();
        }
        self.check_latest();
        resumed.into_iter().for_each(|(keys, from)| self.watch(keys, from));
        self.state.apply(&self.log[applied.position.map_or(0, |applied| applied.index as usize + 1)..]).unwrap();
    }

    /// Sends a snapshot to another state, and installs that one's snapshot here.
    fn snapshot(&mut self) {
        let dir = tempfile::tempdir().unwrap();
        let other = open(&dir);
        for (from, to) in [(&*self.state, &other), (&other, &*self.state)] {
            let mut reader = from.snapshot_view().unwrap().start_reading().unwrap();
            let mut writer = to.receive_snapshot().unwrap();
            while let Some(frame) = reader.next_frame().unwrap() {
                writer.write_frame(&frame).unwrap();
            }
            to.install_snapshot(writer.finish().unwrap()).unwrap();
        }
    }

    /// Checks that the state has exactly the keys of the revision that it reports.
    fn check_latest(&self) {
        let latest = normal_page(page(&self.state, &everything()));
        let expected = self.model.at(latest.revision);
        assert_eq!(latest.items, Vec::from_iter(expected.clone()));
        let count = self.state.reader().unwrap().view_at_revision(None).unwrap().count_keys(&Keys::ALL, None);
        assert_eq!(count, Ok(expected.len() as u64));
        for key in KEYS {
            assert_eq!(self.state.get(key).unwrap().0.as_ref().map(normal).as_ref(), expected.get(key));
        }
    }

    fn check_reads(&mut self) {
        self.check_latest();
        let reader = self.state.reader().unwrap();
        assert_eq!(reader.revision(), self.model.revision);
        let Some(floor) = self.model.floor.map(|_| self.model.oldest()) else { return };
        for _ in 0..4 {
            let query = self.query(true);
            assert_eq!(
                reader.read_page(&query).map(normal_page),
                self.model.page(&query).map_err(Into::into),
                "{query:?}"
            );
        }
        self.check_counts(&reader);
        let key = self.key();
        let changes = self.model.events_of(&Keys::One(key.clone()), floor + 1).into_iter().rev();
        let versions = reader
            .read_key_versions(&key, None, 1_000)
            .unwrap()
            .0
            .into_iter()
            .filter(|(revision, _)| *revision > floor);
        assert!(
            versions
                .map(|(at, found)| (at, found.as_ref().map(normal)))
                .eq(changes.map(|event| (event.at.revision, event.current)))
        );
        let id = self.lease();
        let latest = self.model.at(self.model.revision);
        let with = |id| latest.iter().filter(move |(_, found)| found.lease == Some(id)).map(|(key, _)| key.clone());
        assert_eq!(
            reader.list_lease_keys(id, None, 100).unwrap(),
            self.model.leases.contains_key(&id).then(|| with(id).collect())
        );
        assert_eq!(self.state.lock_lessor().count(), self.model.leases.len() + with(OF_A_KEY).count());
    }

    /// Compares counts with plain scans.
    fn check_counts(&mut self, reader: &Reader) {
        for _ in 0..8 {
            let is_old = !self.one_in(4);
            let query = PageQuery { limit: KEYS.len(), ..self.query(is_old) };
            let view = reader.view_at_revision(query.revision);
            let count = view.and_then(|view| view.count_keys(&query.keys, query.start_after.as_deref()));
            assert_eq!(count, reader.read_page(&query).map(|page| page.items.len() as u64), "{query:?}");
        }
        if let Some(count) = self.state.key_count() {
            assert_eq!(count, self.model.at(self.model.revision).len() as u64);
            self.note("all keys counted");
        }
    }

    fn watch(&mut self, keys: Keys, from: u64) {
        self.watchers.push(Watch {
            watcher: self.watches.0.start_watch(keys.clone(), from),
            keys,
            from,
            events: Vec::new(),
        });
    }

    /// Reads some events of a watch, or all that it has.
    async fn check_watch(&mut self) {
        let mut watch = self.watchers.swap_remove(self.dice.random_range(0..self.watchers.len()));
        let expected = self.model.events_of(&watch.keys, watch.from);
        loop {
            match timeout(Duration::from_secs(1), watch.watcher.next_events()).await {
                Ok(Ok(events)) => watch.events.extend(events.iter().map(|event| Event {
                    current: event.current.as_ref().map(normal),
                    previous: event.previous.as_ref().map(normal),
                    ..Event::clone(event)
                })),
                Ok(Err(error)) => {
                    let oldest = self.model.complete_from.max(self.model.floor.unwrap());
                    assert_eq!(error, Rejection::Compacted { oldest }.into());
                    assert!(watch.watcher.delivered_revision() < oldest - 1, "the history has its next events");
                    return self.note("watch behind the floor");
                }
                Err(_) => {
                    assert_eq!(
                        (&watch.events, watch.watcher.delivered_revision()),
                        (&expected, self.model.revision.max(watch.from - 1))
                    );
                    break;
                }
            }
            let count = watch.events.len();
            let progress = watch.watcher.delivered_revision();
            assert_eq!(Some(&watch.events[..]), expected.get(..count));
            assert!(expected.get(count).is_none_or(|next| next.at.revision > progress), "progress before its events");
            let last = watch.events[count - 1].at.revision;
            if last > progress {
                assert_eq!(expected[count].at.revision, last, "another event of the revision follows");
                self.note("revision in several parts");
            }
            if self.one_in(4) {
                break;
            }
        }
        if !self.one_in(10) {
            self.watchers.push(watch);
        }
    }

    async fn step(&mut self) {
        self.apply_entry().await;
        match self.dice.random_range(0..40) {
            0 => self.crash().await,
            1 => self.snapshot(),
            2 | 3 => drop(self.state.persist().unwrap()),
            4..8 => {
                let before = self.state.history_bytes();
                let now = *self.state.subscribe_progress().borrow();
                let limit = if self.one_in(3) { 10_000 } else { u64::MAX };
                self.state.set_history_size_limit(limit);
                self.state.delete_old_history(&now).unwrap();
                self.state.set_history_size_limit(u64::MAX);
                // The node chooses how much it drops. It must still have the rest.
                let kept_from = self.state.subscribe_progress().borrow().history.unwrap_or_default().complete_from;
                if kept_from > std::mem::replace(&mut self.model.complete_from, kept_from) {
                    assert!(before > limit);
                    self.note("cut by size");
                }
                if self.state.history_bytes() < before {
                    self.note("deleted segment");
                }
            }
            8..16 if self.model.floor.is_some() => {
                let keys = self.keys();
                let from = self.revision().max(self.model.complete_from);
                self.watch(keys, from.max(self.model.floor.unwrap_or(0)));
            }
            16..32 if !self.watchers.is_empty() => self.check_watch().await,
            32..36 => {
                let value_bytes = |state: &State| state.current_generation().engine().unwrap().value_log().bytes();
                let before = value_bytes(&self.state);
                self.state.collect_value_garbage(roomy_disk()).unwrap();
                if value_bytes(&self.state) < before {
                    self.note("collected values");
                }
            }
            36 => drop(self.state.current_generation().recount_span(&self.key()).unwrap()),
            _ => self.state.update_key_counters().unwrap(),
        }
        self.check_reads();
    }
}

#[tokio::test(start_paused = true)]
async fn the_state_agrees_with_the_model() {
    let mut seen = BTreeMap::new();
    for seed in 0..std::env::var("SEEDS").map_or(12, |count| count.parse().unwrap()) {
        eprintln!("seed {seed}");
        let dir = tempfile::tempdir().unwrap();
        let dice = StdRng::seed_from_u64(seed);
        let state = Arc::new(open(&dir));
        let (watchers, model, log) = Default::default();
        let mut run = Run { dice, dir, watches: watches(&state), state, watchers, model, log, seen };
        for _ in 0..150 {
            run.step().await;
        }
        seen = std::mem::take(&mut run.seen);
    }
    eprintln!("{seen:?}");
    assert_eq!(seen.len(), 8, "a situation did not occur: {seen:?}");
}
