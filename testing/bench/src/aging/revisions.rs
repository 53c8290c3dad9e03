//! Counts and lists keys at an old revision, after all of them have changed.

use muster_e2e::etcd::{prefix, put, range};
use muster_etcd_wire::messages::RangeRequest;

use super::{SMALL_VALUE, delete_prefix, put_keys};
use crate::options::Options;
use crate::report::{Section, count};
use crate::requests::SHUFFLE;
use crate::versus::{Figure, Stopwatch, Store, Unit, compare_new_stores};

const REWRITES: u64 = 10;

pub(crate) async fn measure(options: &Options) -> Section {
    let rounds = options.rounds(3);
    let results = compare_new_stores(options, 1, rounds, async |store| measure_store(store, options).await).await;
    let mut section = Section::new("Reading old revisions");
    section.note(format!(
        "One node gets keys with values of {SMALL_VALUE} bytes, in shuffled order. Each figure is the first request at \
         its revision. Rounds: {rounds}."
    ));
    results.report(&mut section);
    section
}

async fn measure_store(store: &Store, options: &Options) -> Vec<Figure> {
    let client = store.connect().await;
    let fill = async |name: &str, keys: u64| {
        put_keys(&client, (0..keys).map(|number| format!("{name}{:07}", number * SHUFFLE % keys)), 0).await;
        put(&client, "other", "", 0).await
    };
    let time = async |request: RangeRequest, keys: u64| {
        let listed = if request.count_only { 0 } else { keys };
        store.wait_until_idle().await;
        let stopwatch = Stopwatch::start(store);
        let response = range(&client, request).await;
        assert_eq!((response.count as u64, response.kvs.len() as u64), (keys, listed));
        stopwatch.read()
    };
    let mut figures = Vec::new();

    let keys = options.keys(30_000);
    let title = format!("count {} keys as they were before {REWRITES} rewrites", count(keys));
    if options.selects(&title) {
        let request = RangeRequest { revision: fill("a/", keys).await, count_only: true, ..prefix("a/") };
        for _ in 0..REWRITES {
            fill("a/", keys).await;
        }
        figures.push((title, Unit::Milliseconds, time(request, keys).await));
    }

    let keys = options.keys(300_000);
    let title = format!("list {} keys as they were before their delete", count(keys));
    if options.selects(&title) {
        let request = RangeRequest { revision: fill("b/", keys).await, keys_only: true, ..prefix("b/") };
        delete_prefix(&client, "b/", false).await.expect("a delete");
        figures.push((title, Unit::Milliseconds, time(request.clone(), keys).await));
        let request = RangeRequest { keys_only: false, ..request };
        figures.push(("list them again, with their values".to_owned(), Unit::Milliseconds, time(request, keys).await));
    }
    figures
}
