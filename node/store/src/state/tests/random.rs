//! The state and its watches beside the [model](super::model), on random sequences of writes, transactions, historical
//! reads, compactions, crashes and snapshots. The seed also decides which background jobs run, how they
//! [interleave](crate::threads::tests), and where the process crashes.
//!
//! `MUSTER_SEED=100..200` runs other seeds.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::ops::ControlFlow;
use std::sync::LazyLock;
use std::time::Duration;

use muster_api::txn::Relation;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::model::{Model, OF_A_KEY};
use super::*;
use crate::integrity::scrub::{Scrub, ScrubCursor};
use crate::model::retry::idempotency::RETRY_WINDOW_MS;
use crate::model::{
    Author, Compare, Cursor, Field, Increment, KeyEvent, LeaseId, Lifetime, Origin, Rejection, Step, StepResult, Txn,
    TxnOutcome,
};
use crate::rows::{APPLIED, parse_applied_state};
use crate::threads::sleep;
use crate::threads::tests::crash::{Crash, fast_temp_dir};
use crate::threads::tests::run_seeds;
use crate::threads::tests::scheduler::{Jobs, Scheduler};
use crate::watch::{Watcher, Watches};

const KEYS: [&[u8]; 9] = [b"a", b"a\0", b"a/1", b"a/2", b"a\xff", b"b", b"b/1", b"b/2", b"\xff"];
const LEASES: u64 = 3;

/// Stands in for the state while that is closed. Its threads are not scheduled.
static CLOSED: LazyLock<Arc<State>> =
    LazyLock::new(|| std::thread::spawn(|| Arc::new(open(&fast_temp_dir()))).join().unwrap());

/// What a seed decides for its whole run.
#[derive(Debug, Clone, Copy)]
struct Features {
    /// The number of keys that exist only to fill the levels of the tree. They sort before [`KEYS`].
    fillers: u32,
    /// Whether garbage is freed and snapshots are installed. Both empty the upper levels.
    flattens_tree: bool,
    defragments: bool,
    /// Whether the history, the leases and the counters are in use. Without them, a second has many more merges.
    uses_everything: bool,
    /// Whether the process crashes, which also ends the races that take long.
    crashes: bool,
    /// Whether the node may drop history that was not compacted.
    limits_history: bool,
    /// Whether there are rules for kept versions, and writes with authors and messages.
    keeps_versions: bool,
}

struct Run<'a> {
    dice: StdRng,
    features: Features,
    options: StorageOptions,
    // The fields are dropped in this order.
    jobs: Jobs,
    watchers: Vec<Watch>,
    watches: (Arc<Watches>, AbortOnDropHandle<()>),
    /// A reader and a snapshot that stay open while their files are replaced.
    old_reader: Option<Reader>,
    old_view: Option<SnapshotView>,
    state: Arc<State>,
    dir: TempDir,
    model: Model,
    log: Vec<StateEntry>,
    /// The last position that the state has reported as durable before `crash` was scheduled.
    persisted: Option<Position>,
    crash: Option<Crash>,
    scheduler: Scheduler,
    /// How often each situation has occurred.
    seen: &'a mut BTreeMap<&'static str, usize>,
}

/// A watch, and the events that it has returned since `from`.
struct Watch {
    watcher: Watcher,
    keys: Keys,
    from: u64,
    events: Vec<KeyEvent>,
}

fn watches(state: &Arc<State>) -> (Arc<Watches>, AbortOnDropHandle<()>) {
    let watches = Arc::new(Watches::new(state.clone()));
    (watches.clone(), AbortOnDropHandle::new(tokio::spawn(watches.run_dispatcher())))
}

type Job = Box<dyn FnMut(&State) -> Result<(), StateError> + Send>;

/// Starts the jobs that a node runs beside the engine's own threads.
fn start_jobs(state: &Arc<State>, features: Features) -> Jobs {
    let mut jobs = Jobs::default();
    let mut repeat = |name, mut job: Job| {
        let state = state.clone();
        jobs.repeat(name, move || match job(&state) {
            // The test has ended the process in the middle of an entry.
            Ok(()) | Err(StateError::Poisoned(_)) => {}
            Err(error) => panic!("{error}"),
        });
    };
    if features.flattens_tree {
        repeat("garbage", Box::new(|state| state.reclaim_space(roomy_disk())));
    }
    if features.defragments {
        repeat("defragment", Box::new(|state| state.defragment(&ApplyProgress::default(), roomy_disk())));
    }
    if features.uses_everything {
        repeat("values", Box::new(|state| state.collect_value_garbage(roomy_disk())));
        repeat("counters", Box::new(State::update_key_counters));
        let mut earlier = ApplyProgress::default();
        let delete_history = move |state: &State| {
            let earlier = std::mem::replace(&mut earlier, *state.subscribe_progress().borrow());
            if state.has_history_to_delete(&earlier) { state.delete_old_history(&earlier) } else { Ok(()) }
        };
        repeat("history", Box::new(delete_history));
        let mut scrub = Scrub::resume(ScrubCursor::default());
        let scrub = move |state: &State| {
            if scrub.step(None, state.current_generation().engine()?)?.is_none() {
                scrub = Scrub::resume(ScrubCursor::default());
            }
            Ok(())
        };
        repeat("scrub", Box::new(scrub));
    }
    if features.limits_history {
        state.set_history_size_limit(20_000);
    }
    let state = state.clone();
    jobs.observe("durability", move || {
        let persisted = state.persisted_position();
        let flushed = state.current_generation().engine().unwrap().flushed_snapshot().get(APPLIED).unwrap();
        let flushed = flushed.and_then(|row| parse_applied_state(&row).unwrap().position);
        assert!(flushed >= persisted, "a crash would lose the entries from {flushed:?} to {persisted:?}");
    });
    jobs
}

fn send_snapshot(view: &SnapshotView, to: &State) {
    let mut reader = view.start_reading().unwrap();
    let mut writer = to.receive_snapshot().unwrap();
    while let Some(frame) = reader.next_frame().unwrap() {
        writer.write_frame(&frame).unwrap();
    }
    to.install_snapshot(writer.finish().unwrap()).unwrap();
}

fn filler(number: u32) -> Bytes {
    format!("0/{number:04}").into()
}

/// Replaces the id of a key's own lease with the id that the model uses for such leases.
pub(super) fn normal(found: &Versioned) -> Versioned {
    Versioned { lease: found.lease.map(|id| if id.0.get() > LEASES { OF_A_KEY } else { id }), ..found.clone() }
}

fn normal_page(page: Page) -> Page {
    Page { items: page.items.iter().map(|(key, found)| (key.clone(), normal(found))).collect(), ..page }
}

impl<'a> Run<'a> {
    fn start(seed: u64, seen: &'a mut BTreeMap<&'static str, usize>) -> Self {
        let scheduler = Scheduler::start(seed);
        let dice = StdRng::seed_from_u64(seed);
        // The first seeds are the ones that always run, so let them differ in each feature.
        let uses_everything = seed.is_multiple_of(2);
        let turn = seed / 2;
        let features = Features {
            fillers: if uses_everything { [0, 150, 700] } else { [700, 150, 300] }[turn as usize % 3],
            flattens_tree: seed % 8 != 1 && seed % 8 != 4,
            defragments: turn % 2 == 1,
            uses_everything,
            crashes: turn % 4 != 1,
            limits_history: uses_everything && matches!(turn % 5, 0 | 3),
            keeps_versions: uses_everything && turn % 3 != 2,
        };
        eprintln!("seed {seed}: {features:?}");
        let options = StorageOptions::tiny(seed);
        let dir = fast_temp_dir();
        let state = Arc::new(State::open(dir.path(), &options).unwrap());
        Self {
            dice,
            features,
            options,
            jobs: start_jobs(&state, features),
            watchers: Vec::new(),
            watches: watches(&state),
            old_reader: None,
            old_view: None,
            state,
            dir,
            model: Model::new(),
            log: Vec::new(),
            persisted: None,
            crash: None,
            scheduler,
            seen,
        }
    }

    fn one_in(&mut self, count: u32) -> bool {
        self.dice.random_ratio(1, count)
    }

    fn key(&mut self) -> Bytes {
        KEYS[self.dice.random_range(0..KEYS.len())].into()
    }

    /// Prefers a few fillers, which change as the log grows, so that recent versions of a key are in several levels.
    fn filler_number(&mut self) -> u32 {
        let fillers = self.features.fillers.max(1);
        let (start, count) = if self.one_in(2) { (self.log.len() as u32 / 16 * 97, 12) } else { (0, fillers) };
        (start + self.dice.random_range(0..count)) % fillers
    }

    fn filler(&mut self) -> Bytes {
        filler(self.filler_number())
    }

    fn sample_keys(&mut self) -> Vec<Bytes> {
        KEYS.map(Bytes::from).into_iter().chain([(); 8].map(|()| self.filler())).collect()
    }

    fn keys(&mut self) -> Keys {
        match self.dice.random_range(0..4) {
            // The fillers are rarely deleted all at once, so that they have time to sink.
            0 if self.one_in(2 + self.features.fillers) => Keys::ALL,
            0 if self.features.fillers > 0 && self.one_in(2) => Keys::Prefix(self.filler().slice(..5)),
            0 => Keys::Prefix(self.key().slice(..1)),
            1 => Keys::Range { start: self.key(), end: (!self.one_in(3)).then(|| self.key()) },
            _ => Keys::One(self.key()),
        }
    }

    fn lease(&mut self) -> LeaseId {
        LeaseId(NonZeroU64::MIN.saturating_add(self.dice.random_range(0..LEASES)))
    }

    /// Mostly one that can be read.
    fn revision(&mut self) -> u64 {
        self.dice.random_range(self.model.floor.saturating_sub(1)..self.model.revision + 2)
    }

    fn value(&mut self) -> Bytes {
        vec![self.dice.random_range(b'0'..b'3'); [0, 1, 1, 1, 700, 2_100][self.dice.random_range(0..6)]].into()
    }

    fn put(&mut self) -> Put {
        let lifetime = match self.dice.random_range(0..10) {
            0..4 => Lifetime::Lease(self.lease()),
            4 => Lifetime::Ttl(1_000),
            5 => Lifetime::Unchanged,
            _ => Lifetime::Unlimited,
        };
        let value = (!self.one_in(12)).then(|| self.value());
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
        let step = |run: &mut Self| match run.dice.random_range(0..12) {
            0..4 => Step::Put(run.put()),
            4 | 5 => Step::Delete(run.keys()),
            6 if depth < 2 => Step::Txn(run.txn(depth + 1)),
            10 | 11 => {
                let by = [1, 0, -7, i64::MAX, i64::MIN][run.dice.random_range(0..5)];
                Step::Increment(Increment { key: run.key(), by, ttl_ms: run.one_in(3).then_some(1_000) })
            }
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
            _ if self.features.keeps_versions && self.one_in(10) => self.write_for_kept_versions(),
            0..8 => Operation::Delete(self.key(), condition).into(),
            8..11 => Operation::DeletePrefix(self.key().slice(..1)).into(),
            _ if !self.features.uses_everything => Operation::Put(Put::new(self.key(), self.value()), condition).into(),
            11..40 => Operation::Txn(self.txn(0).into()).into(),
            40..48 => Operation::Grant { id: Some(self.lease()), ttl_ms: 1_000, owner: Owner::Unknown }.into(),
            48 | 49 => Operation::Revoke(self.lease()).into(),
            50 | 51 => ClusterOperation::Renew(self.lease()).into(),
            52..56 => {
                let term = self.dice.random_range(1..3);
                let seen = index.saturating_sub(self.dice.random_range(1..4));
                ClusterOperation::Expire { term, seen, leases: vec![self.lease(), self.lease()] }.into()
            }
            56 => Operation::Compact(self.revision()).into(),
            57 if self.one_in(4) => ClusterOperation::SkipRevisions { count: 1_000 }.into(),
            _ => Operation::Put(self.put(), condition).into(),
        };
        let key = self.one_in(8).then(|| format!("retry {}", self.dice.random_range(0..3)));
        let mark = key.map(|key| Idempotency { key, digest: self.dice.random_range(0..2) });
        if self.features.keeps_versions && self.one_in(2) {
            let author = Author::Certificate(format!("user {}", self.dice.random_range(0..2)));
            let message = self.one_in(2).then(|| format!("entry {index}").into());
            let origin = Origin { author, mark: mark.map(crate::model::RetryId::Key), message };
            return Write { envelope: Envelope::Authored(origin), ..write };
        }
        Write { envelope: mark.map_or(Envelope::Bare, Envelope::keyed), ..write }
    }

    fn write_for_kept_versions(&mut self) -> Write {
        match self.dice.random_range(0..10) {
            0..4 => {
                let prefix = ["", "a", "a/", "b", "0/00"][self.dice.random_range(0..5)].into();
                ClusterOperation::KeepVersions { prefix, versions: [0, 0, 1, 3, 9][self.dice.random_range(0..5)] }
            }
            4 => ClusterOperation::PurgeVersions(self.key()),
            5 => {
                // Some of these keys exist, or have a later delete.
                let (keys, age) = (self.sample_keys(), self.dice.random_range(0..2));
                let revision = |key: &Bytes| Some(self.model.kept.get(key)?.iter().nth_back(age)?.revision);
                ClusterOperation::ForgetDeleted(
                    keys.iter().map(|key| (key.clone(), revision(key).unwrap_or(0))).collect(),
                )
            }
            6 => return Operation::Compact(self.model.revision).into(),
            _ => ClusterOperation::NoteTime(1_000 + self.log.len() as u64 + self.dice.random_range(0..3)),
        }
        .into()
    }

    /// Returns writes of adjacent or scattered fillers. Their values do not compress.
    fn write_fillers(&mut self) -> Vec<Write> {
        let fillers = self.features.fillers;
        let first = self.filler_number();
        let stride = if self.one_in(2) { 1 } else { self.dice.random_range(1..fillers) };
        let mut writes = Vec::new();
        for number in 0..self.dice.random_range(0..fillers / 25 + 2) {
            let key = filler((first + number * stride) % fillers);
            let value = Vec::from_iter((0..self.dice.random_range(0..200)).map(|_| self.dice.random::<u8>()));
            let operation = match self.one_in(5) {
                true => Operation::Delete(key, Condition::Always),
                false => Put::new(key, value).into(),
            };
            writes.push(operation.into());
        }
        writes
    }

    /// Keeps what the node has decided by itself: how much history it drops for its size limit.
    fn adopt_history_start(&mut self) {
        let kept_from = self.state.subscribe_progress().borrow().history.complete_from;
        if kept_from != self.model.complete_from {
            assert!(self.features.limits_history, "the history begins at {kept_from} for no reason");
            self.model.complete_from = kept_from;
            self.note("cut by size");
        }
    }

    /// Returns whether a read of `revision` has failed only because the size limit has just taken that revision.
    fn was_cut<T>(&mut self, result: &Result<T, ReadError>, revision: Option<u64>) -> bool {
        self.adopt_history_start();
        let is_compacted = matches!(result, Err(ReadError::Rejected(Rejection::Compacted { .. })));
        is_compacted && revision.is_some_and(|revision| revision + 1 < self.model.complete_from)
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
        let mut fillers = if self.features.fillers > 0 { self.write_fillers() } else { Vec::new() };
        for _ in 0..fillers.len() + self.dice.random_range(1..6) {
            let write = fillers.pop().unwrap_or_else(|| self.write());
            expected.push(self.model.apply(&write, position, now));
            results.push(self.model.results.clone());
            writes.push(write);
        }
        let next = [entry(position.index, now, writes.clone())];
        self.log.extend(next.clone());
        let _hold = self.state.hold_history(0);
        let crashes = self.features.crashes && self.one_in(12);
        self.state.lock_applier().unwrap().crash_after = crashes.then(|| self.dice.random_range(1..5));
        let outcomes = match self.state.apply(&next) {
            Err(StateError::TaskFailed(_)) => {
                self.check_latest(&self.state);
                self.state.current_generation().engine().unwrap().flush().unwrap();
                return self.restart(None).await;
            }
            outcomes => outcomes.unwrap(),
        };
        self.state.lock_applier().unwrap().crash_after = None;
        self.adopt_history_start();
        assert_eq!(outcomes[0], expected, "{writes:#?}");
        for ((write, outcome), expected) in writes.iter().zip(&expected).zip(results) {
            let (Command::Kv(Operation::Txn(txn)), Outcome::Txn { revision, path, numbers }) =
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
                let outcome = TxnOutcome { revision: *revision, path: path.clone(), numbers: numbers.clone() };
                self.check_counts_in_txn(txn, &outcome);
                let results = self.state.reader().unwrap().read_txn_results(txn, outcome);
                if self.was_cut(&results, Some(0)) && self.features.limits_history {
                    continue;
                }
                let results = results.unwrap().results;
                let normal = |result| {
                    if let StepResult::Read(page) = result { StepResult::Read(normal_page(page)) } else { result }
                };
                assert_eq!(results.into_iter().map(normal).collect::<Vec<_>>(), expected, "{txn:#?}");
                self.note("results of a transaction");
            }
        }
    }

    /// Ends the process without a flush, starts it again, and replays the log. The new process gets `files` if it has
    /// crashed earlier.
    async fn restart(&mut self, files: Option<TempDir>) {
        self.scheduler.cancel_interrupt();
        let files = files.or(self.crash.take().and_then(|crash| crash.take_files()));
        let resumed = Vec::from_iter(self.watchers.iter().map(|watch| (watch.keys.clone(), watch.from)));
        self.close().await;
        if let Some(files) = files {
            self.dir = files;
        }

        self.state = Arc::new(State::open(self.dir.path(), &self.options).unwrap());
        self.watches = watches(&self.state);
        self.jobs = start_jobs(&self.state, self.features);
        let applied = self.state.lock_applier().unwrap().applied.clone();
        assert!(applied.position >= self.persisted, "the log may have been purged up to {:?}", self.persisted);
        if applied.is_write_partially_applied() {
            self.note("crash in the middle of a write");
        }
        self.check_latest(&self.state);
        resumed.into_iter().for_each(|(keys, from)| self.watch(keys, from));
        self.replay(&self.state);
    }

    /// Closes the state without a flush, and waits until all its threads have ended.
    async fn close(&mut self) {
        self.state.applier.lock().poisoned = true;
        self.state.stop_table_merges();
        (self.jobs, self.watchers, self.old_reader, self.old_view) = Default::default();
        let old = std::mem::replace(&mut self.state, CLOSED.clone());
        let (_, dispatcher) = std::mem::replace(&mut self.watches, watches(&self.state));
        dispatcher.abort();
        dispatcher.await.unwrap_err();
        // The task of a read for a watch may not have run yet.
        while Arc::strong_count(&old) > 1 {
            tokio::task::yield_now().await;
        }
        drop(old);
        self.scheduler.wait_for_other_threads();
    }

    fn replay(&self, state: &State) {
        state.apply(&self.log[state.applied().map_or(0, |applied| applied.index as usize + 1)..]).unwrap();
    }

    /// Sends an old snapshot to another state, lets that one catch up, and installs its snapshot here.
    fn exchange_snapshots(&mut self, view: &SnapshotView) {
        let dir = fast_temp_dir();
        let other = State::open(dir.path(), &self.options).unwrap();
        send_snapshot(view, &other);
        self.check_latest(&other);
        self.replay(&other);
        send_snapshot(&other.snapshot_view().unwrap(), &self.state);
    }

    /// Checks that a state has exactly the keys of the revision that it reports.
    fn check_latest(&self, state: &State) {
        match state.reader() {
            // There is no history of the revision before a partially applied write.
            Err(ReadError::NotReady(_)) if self.features.limits_history => {}
            reader => self.check_reader(&reader.unwrap()),
        }
    }

    fn check_reader(&self, reader: &Reader) {
        let expected = self.model.at(reader.revision());
        let latest = match reader.read_page(&everything()) {
            Err(ReadError::Rejected(Rejection::Compacted { .. })) if self.features.limits_history => return,
            latest => normal_page(latest.unwrap()),
        };
        let names = |items: &mut dyn Iterator<Item = &Bytes>| Vec::from_iter(items.cloned());
        assert_eq!(names(&mut latest.items.iter().map(|(key, _)| key)), names(&mut expected.keys()));
        latest.items.iter().for_each(|(key, found)| assert_eq!(*found, expected[key], "{key:?}"));
        let count = reader.view_at_revision(None).unwrap().count_keys(&Keys::ALL, None);
        assert_eq!(count, Ok(expected.len() as u64));
    }

    fn check_reads(&mut self) {
        if self.one_in(1 + self.features.fillers / 30) {
            self.check_latest(&self.state);
        }
        let latest = self.model.at(self.model.revision);
        for key in self.sample_keys() {
            if let Some((found, _)) = self.state.get_if_in_memory(&key).unwrap() {
                assert_eq!(found.as_ref().map(normal).as_ref(), latest.get(&key), "{key:?}");
            }
            assert_eq!(self.state.get(&key).unwrap().0.as_ref().map(normal).as_ref(), latest.get(&key), "{key:?}");
        }
        self.adopt_history_start();
        let reader = self.state.reader().unwrap();
        assert_eq!(reader.revision(), self.model.revision);
        for _ in 0..4 {
            let query = self.query(true);
            let page = reader.read_page(&query).map(normal_page);
            if !self.was_cut(&page, query.revision) {
                // The reader may still have a revision that the state has just given up.
                let expected = self.model.page(&query).map_err(Into::into);
                if !self.was_cut(&expected, query.revision) {
                    assert_eq!(page, expected, "{query:?}");
                }
            }
        }
        self.check_level(&reader);
        self.check_counts(&reader);
        self.check_versions(&reader);
        self.check_changes(&reader);
        self.check_small_reads();
        if self.features.keeps_versions {
            self.check_kept_versions(&reader);
        }
        let id = self.lease();
        let with = |id| latest.iter().filter(move |(_, found)| found.lease == Some(id)).map(|(key, _)| key.clone());
        assert_eq!(
            reader.list_lease_keys(id, None, 100).unwrap(),
            self.model.leases.contains_key(&id).then(|| with(id).collect())
        );
        let lessor = self.state.lock_lessor();
        assert_eq!([lessor.count(), lessor.quota.total()], [self.model.leases.len(); 2]);
        drop(lessor);
        let deadlines = self.state.read_key_deadlines(start_of_deadline(0), u64::MAX, usize::MAX).unwrap();
        assert_eq!([deadlines.len(), self.state.progress.borrow().key_ttls as usize], [with(OF_A_KEY).count(); 2]);
    }

    fn check_level(&mut self, reader: &Reader) {
        const DELIMITERS: [&[u8]; 6] = [b"/", b"/", b"1", b"/1", b"\0", b"\xff"];
        let delimiter = DELIMITERS[self.dice.random_range(0..DELIMITERS.len())];
        let prefix = ["", "", "a", "a/", "0/01"][self.dice.random_range(0..5)];
        let is_old = self.one_in(2);
        let query = PageQuery { keys: Keys::Prefix(prefix.into()), ..self.query(is_old) };
        let page = reader.read_level(&query, delimiter).map(normal_page);
        let expected = self.model.level(&query, delimiter).map_err(ReadError::from);
        if !self.was_cut(&page, query.revision) && !self.was_cut(&expected, query.revision) {
            assert_eq!(page, expected, "{query:?} with the delimiter {delimiter:?}");
        }
    }

    /// Checks the state that a crash would leave now. Other reads prefer the cache and the memtable to the tables.
    fn check_flushed_state(&mut self) {
        let _hold = self.state.hold_history(0);
        let Some(reader) = self.state.reader().unwrap().into_flushed() else { return };
        if self.one_in(2 + self.features.fillers / 15) {
            self.check_reader(&reader);
        }
        let expected = self.model.at(reader.revision());
        for key in self.sample_keys() {
            match reader.get(&key, None) {
                Err(ReadError::Rejected(Rejection::Compacted { .. })) if self.features.limits_history => {}
                found => assert_eq!(found.unwrap().as_ref().map(normal).as_ref(), expected.get(&key), "{key:?}"),
            }
        }
    }

    fn check_versions(&mut self, reader: &Reader) {
        let key = if self.one_in(3) { self.filler() } else { self.key() };
        let floor = self.model.oldest();
        let newest = if self.one_in(3) { self.model.revision } else { self.revision() };
        let newest = newest.clamp(floor, self.model.revision);
        let versions = reader.read_key_versions(&key, Some(newest), 1_000);
        if self.was_cut(&versions, Some(0)) && self.features.limits_history {
            return;
        }
        let changes = self.model.events_of(&Keys::One(key), floor + 1).into_iter().rev();
        let changes = changes.filter(|event| event.at.revision <= newest);
        let versions = versions.unwrap().0.into_iter().filter(|change| change.revision > floor);
        assert_eq!(
            Vec::from_iter(versions.map(|change| (change.revision, change.current.as_ref().map(normal)))),
            Vec::from_iter(changes.map(|event| (event.at.revision, event.current)))
        );
    }

    fn check_kept_versions(&mut self, reader: &Reader) {
        kept::check_rows(&self.state, &self.model);
        let keys = if self.one_in(2) { Keys::ALL } else { self.keys() };
        if self.one_in(4) {
            kept::check_changes_before_history(reader, &self.model, keys);
        }
        for key in self.sample_keys() {
            kept::check_list(&self.state, reader, &self.model, &key);
            // Most revisions are far from a kept version, so look around those.
            let list = self.model.kept.get(&key).map_or(&[][..], |list| list);
            let near = list.get(self.dice.random_range(0..=list.len())).map_or(self.model.revision, |it| it.revision);
            let revision = near.saturating_sub(self.dice.random_range(0..3));
            if kept::check_state_at(&self.state, reader, &self.model, &key, revision) && revision < self.model.oldest()
            {
                self.note("read of a kept version");
            }
            let keys = Keys::Prefix(key.slice(..self.dice.random_range(0..=key.len())));
            if self.one_in(3) && kept::check_undo(&self.state, reader, &self.model, keys, near) {
                self.note("undo from kept versions");
            }
        }
        if self.one_in(30) {
            kept::check_restore(&self.state, &self.model);
        }
    }

    /// Reads the changes of some keys backwards, for a few pages.
    fn check_changes(&mut self, reader: &Reader) {
        let keys = if self.one_in(3) { Keys::ALL } else { self.keys() };
        let start = self.one_in(2).then(|| Cursor::start_of_revision(self.revision().min(self.model.revision)));
        let limit = self.dice.random_range(1..9);
        let mut query = ChangeQuery {
            before: start.map(ChangeCursor::History),
            with_previous: true,
            ..ChangeQuery::new(keys, limit)
        };
        let mut end = None;
        let mut found = Vec::new();
        for _ in 0..3 {
            let page = reader.read_changes(&query);
            if let Err(ReadError::Rejected(Rejection::Compacted { oldest })) = page {
                self.adopt_history_start();
                assert!(oldest <= self.model.floor.max(self.model.complete_from));
                let is_lost = matches!(query.before, Some(ChangeCursor::History(at)) if at.revision < oldest);
                return assert!(is_lost, "{query:?}");
            }
            let ChangeList { changes, next, .. } = page.unwrap();
            assert!(changes.len() <= limit);
            found.extend(changes);
            end = if let Some(ChangeCursor::History(at)) = next { Some(at) } else { None };
            query.before = next;
            if end.is_none() {
                break;
            }
        }
        // The size limit may have taken older events meanwhile.
        self.adopt_history_start();
        let oldest = self.model.floor.max(self.model.complete_from);
        found.retain(|change| {
            change.revision >= oldest || !(self.features.limits_history || self.features.keeps_versions)
        });
        let is_read = |at| start.is_none_or(|start| at < start) && end.is_none_or(|end| at >= end);
        let expected = self.model.events_of(&query.keys, oldest).into_iter().rev().filter(|event| is_read(event.at));
        let rows = |change: &Change| [&change.current, &change.previous].map(|row| row.as_ref().map(normal));
        // A compaction hides what its own revision has replaced, unless that is kept.
        let expected = expected.map(|event| {
            let is_kept = self.model.kept.get(&event.key).is_some_and(|list| list[0].revision < event.at.revision);
            KeyEvent { previous: event.previous.filter(|_| is_kept || event.at.revision > self.model.floor), ..event }
        });
        assert_eq!(
            Vec::from_iter(found.iter().map(|change| (change.revision, change.key.clone(), rows(change)))),
            Vec::from_iter(expected.map(|event| (event.at.revision, event.key, [event.current, event.previous]))),
            "{query:?} from {start:?}"
        );
    }

    /// Makes a few reads again and again, as a node does: from memory if possible, and otherwise through the cache.
    fn check_small_reads(&mut self) {
        let is_old = self.one_in(4);
        let query = PageQuery { keys: Keys::Prefix(self.key().slice(..1)), start_after: None, ..self.query(is_old) };
        let read = |reader: &Reader| reader.read_page(&query).map(normal_page);
        let mut page = self.state.read_if_in_memory(read).map(Ok);
        match page {
            Some(_) => self.note("listed from memory"),
            None => page = Some(read(&self.state.reader_with(TableAccess::Caching).unwrap())),
        }
        for page in page.into_iter().chain(self.state.read_if_in_memory(read).map(Ok)) {
            let expected = self.model.page(&query).map_err(ReadError::from);
            if !self.was_cut(&page, query.revision) && !self.was_cut(&expected, query.revision) {
                assert_eq!(page, expected, "{query:?}");
            }
        }
    }

    fn check_counts(&mut self, reader: &Reader) {
        for _ in 0..4 {
            let is_old = !self.one_in(4);
            let query = PageQuery { limit: usize::MAX, ..self.query(is_old) };
            let view = reader.view_at_revision(query.revision);
            let count = view.and_then(|view| view.count_keys(&query.keys, query.start_after.as_deref()));
            if !self.was_cut(&count, query.revision) {
                let expected = self.model.page(&query).map(|page| page.items.len() as u64).map_err(Into::into);
                if !self.was_cut(&expected, query.revision) {
                    assert_eq!(count, expected, "{query:?}");
                }
            }
        }
        if let Some(count) = self.state.key_count() {
            assert_eq!(count, self.model.at(self.model.revision).len() as u64);
            self.note("all keys counted");
        }
    }

    /// Compares counts with scans, whose pages are compared with the model.
    fn check_counts_in_txn(&mut self, txn: &Txn, outcome: &TxnOutcome) {
        let reader = self.state.reader().unwrap();
        let steps = txn.executed_steps(&outcome.path);
        for at in 0..steps.len() {
            let keys = self.keys();
            let counts = reader.view_before_txn_step(outcome, &steps, at).and_then(|view| {
                let mut scanned = 0;
                view.scan(&keys, None, |_| {
                    scanned += 1;
                    Ok(ControlFlow::Continue(()))
                })?;
                Ok((view.count_keys(&keys, None)?, scanned))
            });
            if !(self.was_cut(&counts, Some(0)) && self.features.limits_history) {
                let (counted, scanned) = counts.unwrap();
                assert_eq!(counted, scanned, "{keys:?} before step {at} of {txn:#?}");
            }
        }
    }

    /// Checks that no job has missed a file, and notes how far the data has sunk.
    fn check_files(&mut self) {
        let generation = self.state.current_generation();
        let engine = generation.engine().unwrap();
        assert_eq!(engine.corruption_marks().corrupt_files(), []);
        assert!(engine.are_tables_in_order(), "the versions of a row must get older from level to level");
        // The levels fill from the bottom up.
        if engine.estimate_levels().iter().any(|level| level.number == 1) {
            self.note("all levels used");
        }
        if engine.value_log().bytes() < engine.value_log().end_address() {
            self.note("collected values");
        }
        if engine.event_log().view().start_address() > 0 {
            self.note("deleted segment");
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
                Ok(Ok(events)) => watch.events.extend(events.iter().map(|event| KeyEvent {
                    current: event.current.as_ref().map(normal),
                    previous: event.previous.as_ref().map(normal),
                    ..KeyEvent::clone(event)
                })),
                Ok(Err(error)) => {
                    self.adopt_history_start();
                    let ReadError::Rejected(Rejection::Compacted { oldest }) = error else { panic!("{error}") };
                    let expected = self.model.complete_from.max(self.model.floor);
                    assert!(oldest == expected || self.features.limits_history && oldest < expected, "{oldest}");
                    assert!(watch.watcher.delivered_revision() < expected - 1, "the history has its next events");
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
            0..3 if self.features.crashes && self.crash.is_none() => {
                self.persisted = self.state.persisted_position();
                self.crash = Some(Crash::schedule(&self.scheduler, self.dir.path().to_owned()));
            }
            3 if self.features.flattens_tree && self.features.uses_everything => match self.old_view.take() {
                Some(view) => self.exchange_snapshots(&view),
                None => self.old_view = Some(self.state.snapshot_view().unwrap()),
            },
            4 | 5 => drop(self.state.persist().unwrap()),
            6 | 7 => match self.old_reader.take() {
                Some(reader) => self.check_reader(&reader),
                None => self.old_reader = Some(self.state.reader().unwrap()),
            },
            8..16 if self.features.uses_everything => {
                let keys = if self.one_in(3) { Keys::ALL } else { self.keys() };
                let from = self.revision().max(self.model.complete_from);
                self.watch(keys, from.max(self.model.floor));
            }
            16..30 if !self.watchers.is_empty() => self.check_watch().await,
            30 => drop(self.state.current_generation().recount_span(&self.key()).unwrap()),
            // A pause in the writes.
            31..36 => (0..4).for_each(|_| sleep(Duration::ZERO)),
            _ => {}
        }
        if let Some(files) = self.crash.as_ref().and_then(Crash::take_files) {
            self.note("crash at a random point");
            self.restart(Some(files)).await;
        }
        self.check_reads();
        self.check_flushed_state();
        self.check_files();
    }
}

#[tokio::test(start_paused = true)]
async fn the_state_agrees_with_the_model() {
    let mut seen = BTreeMap::new();
    run_seeds(async |seed| {
        let mut run = Run::start(seed, &mut seen);
        for _ in 0..if run.features.uses_everything { 120 } else { 300 } {
            run.step().await;
        }
        // The sizes of the tables vary a little from run to run, and with them the moment at which the top level fills.
        while seed == 1 && !run.seen.contains_key("all levels used") && run.log.len() < 1_500 {
            run.step().await;
        }
        run.close().await;
        eprintln!("{:?}", run.seen);
        run.seen.len() == 13
    })
    .await;
}
