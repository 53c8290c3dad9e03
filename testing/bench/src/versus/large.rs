//! More data than the caches hold, in values of the size of a Kubernetes pod.
//!
//! Each store has one node, because three would mostly measure the disk that they share.

use std::time::{Duration, Instant};

use muster_e2e::etcd::{prefix, put, range, revision};
use muster_etcd_wire::messages::{CompactionRequest, Done, RangeRequest, RangeResponse};
use muster_etcd_wire::{Client, Method, Status};
use muster_load::{Load, Outcome, Tally, Worker};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::{Comparison, Sample, Store, Unit};
use crate::machine;
use crate::options::{Options, System};
use crate::report::{Section, count};
use crate::requests::{CLIENTS, KeyWorker, Operation, PREFIX, measure_load, random_value};

/// The page size of Kubernetes' clients.
const PAGE: i64 = 500;
/// Overwrites for each key. With fewer, a store would hardly need to collect its garbage.
const OVERWRITES: u64 = 3;
/// Kubernetes compacts every five minutes, but writes far less meanwhile.
const COMPACTION_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Pages {
    First,
    All,
}

pub(crate) async fn measure(options: &Options) -> Section {
    let keys = options.keys(100_000);
    let value_size = options.value_size(10_000);
    let rounds = options.rounds(3);
    let duration = options.duration(3);
    let mut comparison = Comparison::start(options, &[System::Grpc, System::Etcd], 1).await;
    fill(&mut comparison, "new keys", keys, 1, value_size, std::convert::identity).await;

    let listings = [
        ("count of all keys", RangeRequest { count_only: true, ..prefix(PREFIX) }, Pages::First),
        ("first page of 500", RangeRequest { limit: PAGE, ..prefix(PREFIX) }, Pages::First),
        ("all keys without values", RangeRequest { keys_only: true, ..prefix(PREFIX) }, Pages::First),
        ("all values in pages of 500", RangeRequest { limit: PAGE, ..prefix(PREFIX) }, Pages::All),
    ];
    for (title, request, pages) in listings {
        let time = async |store: &Store| {
            let client = store.connect().await;
            // At a new revision, no store has a count from the last round.
            put(&client, "other", "", 0).await;
            let began = Instant::now();
            match list(&client, request.clone(), pages, keys).await {
                Ok(()) => Sample::time(began.elapsed()),
                Err(status) => Sample { errors: [(status.to_string(), 1)].into(), ..Sample::of(f64::INFINITY) },
            }
        };
        comparison.measure(title, Unit::Milliseconds, rounds, time).await;
    }
    let rate = async |store: &Store| {
        let workers = store.target(keys, value_size).await.workers(Operation::LinearizableRead, CLIENTS);
        Sample::rate(measure_load(Load::start(workers, keys), duration, &store.pids()).await)
    };
    comparison.measure("linearizable reads", Unit::PerSecond, rounds, rate).await;
    let tail = async |store: &Store| Sample::latency(&beside_listings(store, keys, 2 * duration).await, 0.99);
    comparison.measure("p99 of small requests beside 16 listings", Unit::Milliseconds, rounds, tail).await;
    fill(&mut comparison, "overwrites", keys, OVERWRITES, value_size, AtRandom).await;
    comparison.add_memory();

    let mut section = Section::new("Large values and listings");
    section.note(format!(
        "{CLIENTS} clients load {} keys of {} bytes into one node, once and in shuffled order. Then one client lists \
         them, and {CLIENTS} clients read them. At last, they overwrite random keys, each {OVERWRITES} times on \
         average. During the writes, the history is compacted every {COMPACTION_INTERVAL:?}. Rounds: \
         {rounds} of one listing, or of {duration:?}.",
        count(keys),
        count(value_size as u64)
    ));
    comparison.results.report(&mut section);
    section
}

/// Measures 400 small writes and reads a second, while 16 clients list all keys.
async fn beside_listings(store: &Store, keys: u64, duration: Duration) -> Tally {
    let mut listings = JoinSet::new();
    for _ in 0..16 {
        let client = store.connect().await;
        let request = RangeRequest { limit: PAGE, ..prefix(PREFIX) };
        listings.spawn(async move { while list(&client, request.clone(), Pages::All, keys).await.is_ok() {} });
    }
    let small = SmallRequests(store.connect().await);
    let tally =
        measure_load(Load::start_with_rate_limit(vec![small; 16], 100, 400.0), duration, &store.pids()).await.tally;
    assert!(listings.try_join_next().is_none(), "a listing has failed");
    tally
}

#[derive(Clone)]
struct SmallRequests(Client);

impl Worker for SmallRequests {
    async fn send(&mut self, key: u64) -> Outcome {
        let key = format!("small/{key}");
        let began = Instant::now();
        if rand::random() {
            put(&self.0, key, random_value(256), 0).await;
            Outcome::Written(began.elapsed())
        } else {
            range(&self.0, RangeRequest { key: key.into(), ..Default::default() }).await;
            Outcome::Read(began.elapsed())
        }
    }
}

/// Writes random keys. In the order of the first pass, overwrites would leave no garbage between live values.
struct AtRandom(KeyWorker);

impl Worker for AtRandom {
    async fn send(&mut self, _: u64) -> Outcome {
        self.0.send(rand::random::<u32>().into()).await
    }
}

/// Compacts the history again and again, so that overwritten values become garbage.
async fn keep_compacting(client: Client) {
    loop {
        sleep(COMPACTION_INTERVAL).await;
        let latest = range(&client, RangeRequest { key: "other".into(), ..Default::default() }).await;
        let request = CompactionRequest { revision: revision(&latest.header), physical: false };
        let _: Done = client.call_unary(Method::Compact, &request).await.expect("the compaction succeeds");
    }
}

/// Sends `passes` writes for each key to each store, and adds the rows about that.
async fn fill<W: Worker>(
    comparison: &mut Comparison<'_>,
    title: &str,
    keys: u64,
    passes: u64,
    value_size: usize,
    order: fn(KeyWorker) -> W,
) {
    let mut tallies = Vec::new();
    let mut amplifications = Vec::new();
    for store in &comparison.stores {
        eprintln!("{title}: {}", store.name);
        let before = machine::disk_bytes();
        let workers = store.target(keys, value_size).await.workers(Operation::Write, CLIENTS);
        let writes = muster_load::send_each_key_once(workers.into_iter().map(order).collect(), keys * passes, drop);
        tokio::select! {
            tally = writes => tallies.push(tally.expect("the writes succeed")),
            () = keep_compacting(store.connect().await) => {}
        }
        // The merges of this store should not count for the next one.
        sleep(comparison.options.duration(10)).await;
        let written = machine::disk_bytes().zip(before).map(|(after, before)| after - before);
        amplifications
            .push(written.map_or(f64::NAN, |bytes| bytes as f64 / (keys * passes) as f64 / value_size as f64));
    }
    let results = &mut comparison.results;
    let rate = |tally: &Tally| Sample { errors: tally.errors.clone(), ..Sample::of(tally.successes_per_second()) };
    results.add_once(&format!("{title}: writes"), Unit::PerSecond, tallies.iter().map(rate));
    let slowest = tallies.iter().map(|tally| Sample::of(tally.latency_quantile_ms(1.0)));
    results.add_once(&format!("{title}: slowest write"), Unit::Milliseconds, slowest);
    results.add_once(
        &format!("{title}: disk bytes for each byte"),
        Unit::Factor,
        amplifications.into_iter().map(Sample::of),
    );
}

/// Reads pages at one revision, and checks their counts.
async fn list(client: &Client, mut request: RangeRequest, pages: Pages, keys: u64) -> Result<(), Status> {
    let mut remaining = keys as usize;
    loop {
        let page: RangeResponse = client.call_unary(Method::Range, &request).await?;
        assert_eq!(page.count as usize, remaining);
        remaining -= page.kvs.len();
        if pages == Pages::First || remaining == 0 {
            return Ok(());
        }
        let last = page.kvs.last().expect("keys remain");
        request.key = [&last.key, &[0][..]].concat().into();
        if request.revision == 0 {
            request.revision = revision(&page.header);
        }
    }
}
