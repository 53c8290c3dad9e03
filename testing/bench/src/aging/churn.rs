//! Lists and locks an empty prefix that has seen many short-lived keys, like a job queue or a busy lock.

use std::time::Duration;

use muster_e2e::etcd::{prefix, put, range, write_all};
use muster_etcd_wire::messages::*;
use muster_etcd_wire::{Client, Method};
use tokio::time::sleep;

use crate::options::Options;
use crate::report::{Section, count};
use crate::requests::random_value;
use crate::versus::{Figure, Sample, Stopwatch, Store, Unit, compare_new_stores};

/// The most keys that exist at the same time.
const BATCH: u64 = 500;
const VALUE_SIZE: usize = 100;
const REPETITIONS: u64 = 40;
const REQUESTS: [(&str, Request); 3] =
    [("list", Request::List), ("lock as a mutex", Request::Mutex), ("lock through the service", Request::Lock)];

#[derive(Debug, Clone, Copy)]
enum Request {
    List,
    /// The transaction of the mutex in etcd's Go client.
    Mutex,
    Lock,
}

pub(crate) async fn measure(options: &Options) -> Section {
    let keys = options.keys(100_000);
    let rounds = options.rounds(3);
    let pause = options.duration(30);
    let results =
        compare_new_stores(options, 1, rounds, async |it| measure_store(it, options, keys, pause).await).await;
    let mut section = Section::new("An empty prefix that has seen many keys");
    section.note(format!(
        "One node gets {} keys under a prefix, {BATCH} at a time, and each batch is deleted again. A client then lists \
         the prefix, or locks and unlocks it, either like the mutex of etcd's Go client or through the lock service. \
         Each figure is the mean of the first {REPETITIONS} attempts, which alternate with attempts on a fresh prefix. \
         While the churn continues, another batch comes and goes between attempts. Rounds: {rounds}.",
        count(keys)
    ));
    results.report(&mut section);
    section
}

async fn measure_store(store: &Store, options: &Options, keys: u64, pause: Duration) -> Vec<Figure> {
    let mut figures = Vec::new();
    // Each case has its own prefix, because reading a prefix may make the store clean it up.
    let title = format!("{} s after a compaction", pause.as_secs());
    if options.selects(&title) {
        let mut used = UsedPrefix::create(store, "compacted", keys).await;
        let request = CompactionRequest { revision: put(&used.client, "other", "", 0).await, physical: false };
        let _: Done = used.client.call_unary(Method::Compact, &request).await.expect("the compaction succeeds");
        sleep(pause).await;
        figures.extend(used.compare_with_fresh_prefix(&title, false).await);
    }
    for (title, name, keeps_churning) in
        [("without a compaction", "idle", false), ("while the churn continues", "busy", true)]
    {
        if options.selects(title) {
            let mut used = UsedPrefix::create(store, name, keys).await;
            figures.extend(used.compare_with_fresh_prefix(title, keeps_churning).await);
        }
    }
    figures
}

struct UsedPrefix<'a> {
    store: &'a Store,
    client: Client,
    /// The prefix without its final slash.
    name: &'a str,
    batches: u64,
}

impl<'a> UsedPrefix<'a> {
    async fn create(store: &'a Store, name: &'a str, keys: u64) -> Self {
        let mut this = Self { store, client: store.connect().await, name, batches: 0 };
        for _ in 0..keys.div_ceil(BATCH) {
            this.put_and_delete_batch().await;
        }
        this
    }

    /// Alternates between a range delete and single deletes, which a store may record differently.
    async fn put_and_delete_batch(&mut self) {
        let first = self.batches * BATCH;
        let keys = (first..first + BATCH).map(|number| format!("{}/{number:08}", self.name));
        let put = |key: String| PutRequest { key: key.into(), value: random_value(VALUE_SIZE), ..Default::default() };
        write_all(&self.client, keys.clone().map(|key| put(key).into())).await;
        if self.batches.is_multiple_of(2) {
            let RangeRequest { key, range_end, .. } = prefix(&format!("{}/", self.name));
            let delete = DeleteRangeRequest { key, range_end, prev_kv: false };
            let _: DeleteRangeResponse = self.client.call_unary(Method::DeleteRange, &delete).await.expect("a delete");
        } else {
            let deletes = keys.map(|key| DeleteRangeRequest { key: key.into(), ..Default::default() }.into());
            write_all(&self.client, deletes).await;
        }
        self.batches += 1;
    }

    async fn compare_with_fresh_prefix(&mut self, case: &str, keeps_churning: bool) -> Vec<Figure> {
        let mut samples = REQUESTS.map(|_| [Vec::new(), Vec::new()]);
        for repetition in 0..REPETITIONS {
            if keeps_churning {
                self.put_and_delete_batch().await;
            }
            let grant = LeaseGrantRequest { ttl: 3_600, id: 0 };
            let lease = self.client.call_unary::<LeaseResponse>(Method::LeaseGrant, &grant).await.expect("a lease").id;
            let fresh_name = format!("fresh/{}/{repetition}", self.name);
            for ((_, request), [used, fresh]) in REQUESTS.into_iter().zip(&mut samples) {
                used.push(self.time(request, self.name, lease).await);
                fresh.push(self.time(request, &fresh_name, lease).await);
            }
        }
        let mut figures = Vec::new();
        for ((title, _), samples) in REQUESTS.into_iter().zip(samples) {
            let [used, fresh] = samples.map(|samples| Sample::mean(&samples));
            let factor = Sample::of(used.value / fresh.value);
            figures.push((format!("{title}, {case}"), Unit::Milliseconds, used));
            figures.push((format!("{title}, {case}: times a fresh prefix"), Unit::Factor, factor));
        }
        figures
    }

    async fn time(&self, request: Request, name: &str, lease: i64) -> Sample {
        let client = &self.client;
        let first = RangeRequest { limit: 1, ..prefix(&format!("{name}/")) };
        let stopwatch = Stopwatch::start(self.store);
        match request {
            Request::List => assert_eq!(range(client, first).await.count, 0),
            Request::Mutex => {
                let put = PutRequest { key: format!("{name}/{lease:x}").into(), lease, ..Default::default() };
                let delete = DeleteRangeRequest { key: put.key.clone(), ..Default::default() };
                let is_new = Compare { key: put.key.clone(), target: CompareTarget::CREATE, ..Default::default() };
                let holder = RangeRequest { sort_target: SortTarget::CREATE, sort_order: SortOrder::ASCEND, ..first };
                let txn =
                    TxnRequest { compare: vec![is_new], success: vec![put.into(), holder.into()], failure: vec![] };
                assert!(client.call_unary::<TxnResponse>(Method::Txn, &txn).await.expect("a transaction").succeeded);
                let _: DeleteRangeResponse = client.call_unary(Method::DeleteRange, &delete).await.expect("a delete");
            }
            Request::Lock => {
                let request = CampaignRequest { name: name.to_owned().into(), lease, ..Default::default() };
                let LockResponse { key, .. } = client.call_unary(Method::Lock, &request).await.expect("a lock");
                let _: Done = client.call_unary(Method::Unlock, &UnlockRequest { key }).await.expect("an unlock");
            }
        }
        stopwatch.read()
    }
}
