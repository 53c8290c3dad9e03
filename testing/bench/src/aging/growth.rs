//! Fills a store with values of 1 KiB, and reads them.
//!
//! This size is the hardest case for an LSM tree: merges are expensive, but a value log makes listings slower.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use muster_e2e::etcd::range;
use muster_etcd_wire::Method;
use muster_etcd_wire::messages::{RangeRequest, TxnResponse};
use muster_load::Load;

use crate::machine;
use crate::options::Options;
use crate::report::{Section, count};
use crate::requests::{CLIENTS, Operation, SHUFFLE, key_name, measure_load, put_transaction};
use crate::versus::{Figure, Sample, Stopwatch, Store, Unit, compare_new_stores};

const WRITERS: usize = 16;
const BATCH: usize = 20;
const PAGE: u64 = 500;
const PAGES: usize = 100;

pub(crate) async fn measure(options: &Options) -> Section {
    let keys = options.keys(3_000_000);
    let rounds = options.rounds(3);
    let value_size = options.value_size(1_024);
    let measure = async |store: &Store| {
        let mut run = Run { store, keys, value_size, figures: Vec::new() };
        run.fill().await;
        run.read(options.duration(1)).await;
        run.add("peak resident memory", Unit::Mebibytes, Sample::of(store.peak_mib()));
        run.figures
    };
    let results = compare_new_stores(options, 1, rounds, measure).await;
    let mut section = Section::new("A store grows to millions of keys");
    section.note(format!(
        "{WRITERS} clients write {} keys with random values of {} bytes to one node, in shuffled order and {BATCH} in \
         each transaction. Rates and processor times are per key. When the node is idle, one client reads pages that \
         start at random keys, and {CLIENTS} clients read single keys. Rounds: {rounds}.",
        count(keys),
        count(value_size as u64)
    ));
    results.report(&mut section);
    section
}

/// One store in one round.
struct Run<'a> {
    store: &'a Store,
    keys: u64,
    value_size: usize,
    figures: Vec<Figure>,
}

impl Run<'_> {
    async fn fill(&mut self) {
        let mut rates = Vec::new();
        for (third, name) in (0..).zip(["first third", "second third", "last third"]) {
            let [start, end] = [third, third + 1].map(|thirds| self.keys * thirds / 3);
            let disk_bytes = machine::synced_disk_bytes();
            let stopwatch = Stopwatch::start(self.store);
            self.write((start..end).map(|number| number * SHUFFLE % self.keys)).await;
            let rate = stopwatch.read_rate(end - start);
            rates.push(rate.value);
            let amplification =
                (machine::synced_disk_bytes() - disk_bytes) / (end - start) as f64 / self.value_size as f64;
            self.add(&format!("{name}: writes"), Unit::PerSecond, rate);
            self.add(&format!("{name}: disk bytes for each byte"), Unit::Factor, Sample::of(amplification));
        }
        self.add("rate of the last third, relative to the first", Unit::Share, Sample::of(rates[2] / rates[0]));
        self.store.wait_until_idle().await;
    }

    async fn write(&self, keys: impl Iterator<Item = u64>) {
        let client = self.store.connect().await;
        let written = stream::iter(keys).chunks(BATCH).for_each_concurrent(WRITERS, async |keys| {
            let txn = put_transaction(keys, self.value_size);
            let _: TxnResponse = client.call_unary(Method::Txn, &txn).await.expect("a transaction");
        });
        written.await;
    }

    async fn read(&mut self, duration: Duration) {
        self.add("after the fill: disk use", Unit::Mebibytes, Sample::of(self.store.disk_mib()));

        let client = self.store.connect().await;
        let page = PAGE.min(self.keys);
        let mut pages = Vec::new();
        for _ in 0..PAGES {
            // With an exact range, the time does not include counting all later keys.
            let first = rand::random_range(0..=self.keys - page);
            let [key, range_end] = [first, first + page].map(|number| key_name(number).into());
            let stopwatch = Stopwatch::start(self.store);
            assert_eq!(
                range(&client, RangeRequest { key, range_end, ..Default::default() }).await.kvs.len() as u64,
                page
            );
            pages.push(stopwatch.read());
        }
        self.add(&format!("after the fill: a page of {page} values"), Unit::Milliseconds, Sample::mean(&pages));

        let target = self.store.target(self.keys, self.value_size).await;
        let load = Load::start(target.workers(Operation::LinearizableRead, CLIENTS), self.keys);
        let reads = Sample::rate(measure_load(load, duration, &self.store.pids()).await);
        self.add("after the fill: reads", Unit::PerSecond, reads);
    }

    fn add(&mut self, title: &str, unit: Unit, sample: Sample) {
        self.figures.push((title.to_owned(), unit, sample));
    }
}
