//! Counts and a range delete, with a million small keys.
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

use super::{Sample, Store, Unit, compare_new_stores};
use crate::options::Options;
use crate::report::{Section, count};
use crate::requests::{CLIENTS, PREFIX, SHUFFLE, key_name, random_value};

const LATER_WRITES: u64 = 10_000;

/// The title and the unit of each sample that [`measure_store`] returns.
const ROWS: [(&str, Unit); 7] = [
    ("count of all keys", Unit::Milliseconds),
    ("first page of 500", Unit::Milliseconds),
    ("count, 10,000 writes ago", Unit::Milliseconds),
    ("first page, 10,000 writes ago", Unit::Milliseconds),
    ("longest stall while all keys are deleted", Unit::Milliseconds),
    ("count after the delete", Unit::Milliseconds),
    ("peak resident memory", Unit::Mebibytes),
];

pub(crate) async fn measure(options: &Options) -> Section {
    let keys = options.keys(1_000_000);
    let value_size = options.value_size(100);
    let rounds = options.rounds(3);
    let measure = async |store: &Store| {
        let pairs = (0..keys).map(|number| (key_name(number * SHUFFLE % keys), random_value(value_size)));
        put_all(&store.connect().await, pairs).await;
        sleep(options.duration(3)).await;
        let samples = measure_store(store, keys, value_size).await;
        ROWS.into_iter().zip(samples).map(|((title, unit), sample)| (title.to_owned(), unit, sample)).collect()
    };
    let results = compare_new_stores(options, 1, rounds, measure).await;

    let mut section = Section::new("Counting and deleting many keys");
    section.note(format!(
        "One node gets {} keys with values of {value_size} bytes, in shuffled order, and then rests for 3 s. A page \
         includes the count of the whole range. A third of the 10,000 later writes create a key, a third overwrite \
         one, and a third delete one. Finally, one call deletes all keys while other writes continue. \
         Rounds: {rounds}, each with a new store.",
        count(keys)
    ));
    results.report(&mut section);
    section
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
