//! Counts and a range delete, with up to millions of small keys.
//!
//! The delete uses up the data, so each measurement fills a new store. Only one store runs at a time.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use muster_e2e::etcd::{prefix, put, put_all, range};
use muster_etcd_wire::messages::*;
use muster_etcd_wire::{Client, Method};
use tokio::time::sleep;

use super::{Results, Sample, Store, Unit, compare_new_stores};
use crate::chart::{Chart, Line};
use crate::options::Options;
use crate::report::{Section, count};
use crate::requests::{CLIENTS, PREFIX, SHUFFLE, key_name, random_value};
use crate::statistics::median;

const SIZES: [u64; 3] = [100_000, 1_000_000, 4_000_000];
const LATER_WRITES: u64 = 10_000;

/// The title and the unit of each sample that [`measure_store`] returns, and the file of its chart.
const ROWS: [(&str, Unit, Option<&str>); 7] = [
    ("count of all keys", Unit::Milliseconds, Some("keys-count.svg")),
    ("first page of 500", Unit::Milliseconds, None),
    ("count, 10,000 writes ago", Unit::Milliseconds, None),
    ("first page, 10,000 writes ago", Unit::Milliseconds, Some("keys-page.svg")),
    ("longest stall while all keys are deleted", Unit::Milliseconds, Some("keys-delete.svg")),
    ("count after the delete", Unit::Milliseconds, None),
    ("peak resident memory", Unit::Mebibytes, None),
];

pub(crate) async fn measure(options: &Options) -> Section {
    let rounds = options.rounds(3);
    let value_size = options.value_size(100);
    let mut sizes = SIZES.map(|keys| options.keys(keys)).to_vec();
    sizes.dedup();
    let mut section = Section::new("Counting and deleting many keys");
    section.note(format!(
        "One node gets keys with values of {value_size} bytes, in shuffled order, and then rests for 3 s. A page \
         includes the count of the whole range. A third of the 10,000 later writes create a key, a third overwrite \
         one, and a third delete one. Finally, one call deletes all keys while other writes continue. \
         Rounds: {rounds}, each with a new store."
    ));
    let mut by_size = Vec::new();
    for keys in sizes {
        let results = compare(options, rounds, keys, value_size).await;
        section.note(format!("With {} keys:", count(keys)));
        results.report(&mut section);
        by_size.push((keys, results));
    }
    for (row, (title, _, file)) in ROWS.into_iter().enumerate() {
        if let Some(file) = file {
            let lines = lines_by_size(&by_size, row);
            section.chart(Chart { file, title: title.to_owned(), axes: ["keys", "ms"], logarithmic: true, lines });
        }
    }
    section
}

async fn compare(options: &Options, rounds: u64, keys: u64, value_size: usize) -> Results {
    let measure = async |store: &Store| {
        let pairs = (0..keys).map(|number| (key_name(number * SHUFFLE % keys), random_value(value_size)));
        put_all(&store.connect().await, pairs).await;
        sleep(options.duration(3)).await;
        let samples = measure_store(store, keys, value_size).await;
        ROWS.into_iter().zip(samples).map(|((title, unit, _), sample)| (title.to_owned(), unit, sample)).collect()
    };
    compare_new_stores(options, 1, rounds, measure).await
}

fn lines_by_size(by_size: &[(u64, Results)], row: usize) -> Vec<Line> {
    let mut lines = Vec::new();
    for (column, name) in by_size[0].1.names.iter().enumerate() {
        let mut points = Vec::new();
        for (keys, results) in by_size {
            let values = Vec::from_iter(results.rows[row].samples[column].iter().map(|sample| sample.value));
            points.push((*keys as f64, median(&values)));
        }
        lines.push(Line::new(name, points, column > 0));
    }
    lines
}

async fn measure_store(store: &Store, keys: u64, value_size: usize) -> [Sample; ROWS.len()] {
    let client = store.connect().await;
    let count = RangeRequest { count_only: true, ..prefix(PREFIX) };
    let page = RangeRequest { limit: 500, ..prefix(PREFIX) };
    let latest_count = time_range(&client, count.clone(), keys).await;
    let latest_page = time_range(&client, page.clone(), keys).await;
    // No store can have cached a count for this new revision.
    let revision = put(&client, "other", "", 0).await;
    change_keys(&client, keys, value_size).await;
    [
        latest_count,
        latest_page,
        time_range(&client, RangeRequest { revision, ..count.clone() }, keys).await,
        time_range(&client, RangeRequest { revision, ..page }, keys).await,
        measure_stall_during_delete(&client).await,
        time_range(&client, count, 0).await,
        Sample::of(store.peak_mib()),
    ]
}

async fn time_range(client: &Client, request: RangeRequest, expected_count: u64) -> Sample {
    let began = Instant::now();
    assert_eq!(range(client, request).await.count as u64, expected_count);
    Sample::time(began.elapsed())
}

async fn change_keys(client: &Client, keys: u64, value_size: usize) {
    let changed = stream::iter(0..LATER_WRITES).for_each_concurrent(CLIENTS, async |number| {
        let key = key_name(number * SHUFFLE % keys);
        if number % 3 == 0 {
            let delete = DeleteRangeRequest { key: key.into(), ..Default::default() };
            let _: DeleteRangeResponse = client.call_unary(Method::DeleteRange, &delete).await.expect("a delete");
        } else {
            put(client, if number % 3 == 1 { key } else { key + "/new" }, random_value(value_size), 0).await;
        }
    });
    changed.await;
}

/// Returns the longest time between two acknowledged writes, from before the delete until a second after it.
async fn measure_stall_during_delete(client: &Client) -> Sample {
    let is_done = Cell::new(false);
    let delete = async {
        let RangeRequest { key, range_end, .. } = prefix(PREFIX);
        let request = DeleteRangeRequest { key, range_end, ..Default::default() };
        let deleted = client.call_unary::<DeleteRangeResponse>(Method::DeleteRange, &request).await;
        sleep(Duration::from_secs(1)).await;
        is_done.set(true);
        deleted
    };
    let mut errors = BTreeMap::new();
    let write = async {
        let request = PutRequest { key: "other".into(), ..Default::default() };
        let mut acknowledged = Instant::now();
        let mut longest = Duration::ZERO;
        while !is_done.get() {
            while let Err(status) = client.call_unary::<PutResponse>(Method::Put, &request).await {
                *errors.entry(format!("another write: {:?}", status.code)).or_default() += 1;
                assert!(acknowledged.elapsed() < Duration::from_secs(600), "writes keep failing: {status}");
            }
            longest = longest.max(acknowledged.elapsed());
            acknowledged = Instant::now();
        }
        longest
    };
    let (longest, deleted) = tokio::join!(write, delete);
    if let Err(status) = deleted {
        errors.insert(format!("the delete: {:?}", status.code), 1);
    }
    Sample { errors, ..Sample::time(longest) }
}
