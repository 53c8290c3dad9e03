//! The ring's store beside a map, while a seed decides how its background jobs [interleave](crate::threads::tests) and where
//! the process crashes. `MUSTER_SEED=100..200` runs other seeds.

use tempfile::TempDir;

use super::*;
use crate::threads::sleep;
use crate::threads::tests::crash::{Crash, copy, fast_temp_dir};
use crate::threads::tests::run_seeds;
use crate::threads::tests::scheduler::{Jobs, Scheduler};

struct Run {
    dice: StdRng,
    keys: u64,
    model: BTreeMap<RingKey, Record>,
    /// The time of the last write.
    now: u64,
}

/// An open store, and the jobs that a node runs beside it.
struct Process {
    jobs: Jobs,
    store: RingStore,
}

impl Process {
    fn start(dir: &TempDir, options: &StorageOptions, frees_garbage: bool) -> Self {
        let store = open_with(dir.path(), options);
        let space = Arc::new(RingSpace::default());
        space.track_store(&store);
        let mut jobs = Jobs::default();
        if frees_garbage {
            let space = space.clone();
            jobs.repeat("garbage", move || space.reclaim_space(roomy_disk()).unwrap());
        }
        jobs.repeat("values", move || space.collect_value_garbage(roomy_disk()).unwrap());
        Self { jobs, store }
    }

    async fn stop(self) {
        drop(self.jobs);
        self.store.close().await;
    }
}

impl Run {
    fn key(&mut self) -> RingKey {
        let number = self.dice.random_range(0..self.keys);
        RingKey::new(number * (u64::MAX / self.keys), &number.to_be_bytes())
    }

    /// Writes and deletes some keys in one batch.
    async fn write(&mut self, store: &RingStore) {
        let mut merges = Vec::new();
        for _ in 0..self.dice.random_range(1..self.keys / 30 + 3) {
            self.now += 1;
            let key = self.key();
            let length = [20, 100, 100, 600][self.dice.random_range(0..4)];
            let value = Bytes::from_iter((0..length).map(|_| self.dice.random::<u8>()));
            let value = self.dice.random_ratio(2, 3).then_some(value);
            let record = self.model.entry(key.clone()).or_default();
            record.apply_write(Write { actor: Actor(1), value, ..write(self.now, self.now, None) }).unwrap();
            merges.push(store.merge(key, record).unwrap());
        }
        join_all(merges).await.into_iter().for_each(Result::unwrap);
    }

    /// Removes the records of all deleted keys, which leaves tombstones in the tree.
    async fn purge_tombstones(&mut self, store: &RingStore) {
        self.now += 1;
        store.purge_tombstones(self.now).await.unwrap();
        self.model.retain(|_, record| record.has_live_value());
    }

    fn check_reads(&mut self, store: &RingStore) {
        for _ in 0..8 {
            let key = self.key();
            assert_eq!(store.get(&key).unwrap(), self.model.get(&key).cloned().unwrap_or_default(), "{key:?}");
        }
    }

    async fn check_scans(&self, store: &RingStore) {
        let (records, _) = store.read_page((0, None), None, usize::MAX).await.unwrap();
        assert_eq!(Vec::from_iter(records.iter().map(|(key, _)| key)), Vec::from_iter(self.model.keys()));
        records.iter().for_each(|(key, record)| assert_eq!(*record, self.model[key], "{key:?}"));
        let (listed, _) = store.list_keys(b"", None, usize::MAX, 0, |_| true).await.unwrap();
        let live = self.model.iter().filter(|(_, record)| record.has_live_value());
        assert_eq!(listed, Vec::from_iter(live.map(|(key, _)| key.key_bytes())));
    }
}

#[tokio::test(start_paused = true)]
async fn the_store_agrees_with_a_map() {
    let (mut crashes, mut has_used_all_levels) = (0, false);
    run_seeds(async |seed| {
        let scheduler = Scheduler::start(seed);
        let keys = [60, 300, 1_500][seed as usize % 3];
        let frees_garbage = seed % 4 != 2;
        eprintln!("seed {seed}: {keys} keys, frees garbage: {frees_garbage}");
        let mut run = Run { dice: StdRng::seed_from_u64(seed), keys, model: BTreeMap::new(), now: 0 };
        let options = StorageOptions::tiny(seed);
        let dir = fast_temp_dir();
        let tree_dir = dir.path().join("state");
        let mut process = Process::start(&dir, &options, frees_garbage);
        let mut crash = None;
        for _ in 0..80 {
            run.write(&process.store).await;
            match run.dice.random_range(0..20) {
                0 | 1 if crash.is_none() => crash = Some(Crash::schedule(&scheduler, tree_dir.clone())),
                2 if crash.is_none() => process.store.shared.purge_log().unwrap(),
                3..6 => run.purge_tombstones(&process.store).await,
                6..8 => run.check_scans(&process.store).await,
                // A pause in the writes.
                8..12 => (0..4).for_each(|_| sleep(Duration::ZERO)),
                _ => {}
            }
            if let Some(files) = crash.as_ref().and_then(Crash::take_files) {
                // Only the tree goes back to the crash. The log may always be ahead of it, and was not purged since.
                process.stop().await;
                std::fs::remove_dir_all(&tree_dir).unwrap();
                copy(files.path(), &tree_dir);
                process = Process::start(&dir, &options, frees_garbage);
                run.check_scans(&process.store).await;
                crash = None;
                crashes += 1;
            }
            run.check_reads(&process.store);
            let engine = process.store.shared.generation.engine().unwrap();
            assert_eq!(engine.corruption_marks().corrupt_files(), []);
            has_used_all_levels |= engine.estimate_levels().iter().any(|level| level.number == 1);
        }
        run.check_scans(&process.store).await;
        scheduler.cancel_interrupt();
        process.stop().await;
        crashes > 0 && has_used_all_levels
    })
    .await;
}
