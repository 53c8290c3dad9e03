//! Removes many keys at once, while an unrelated session renews its lease.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use muster_e2e::etcd::{prefix, range};
use muster_etcd_wire::messages::*;
use muster_etcd_wire::{Client, Method, Status};
use tokio::time::sleep;

use super::{SMALL_VALUE, delete_prefix, grant, put_keys};
use crate::options::Options;
use crate::report::{Section, count};
use crate::requests::{PREFIX, key_name};
use crate::versus::{Figure, Results, Sample, Stopwatch, Store, Unit, compare_new_stores};

const TTL: Duration = Duration::from_secs(5);
/// Real sessions renew less often, and could miss the start of a stall.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const TIMEOUT: Duration = Duration::from_secs(600);

const CASES: [(&str, Removal, u64); 5] = [
    ("revoke a lease with", Removal::Revoke, 600_000),
    ("expire a lease with", Removal::Expire, 600_000),
    ("delete a range of", Removal::Delete { prev_kv: false }, 600_000),
    ("delete and return (`prev_kv`)", Removal::Delete { prev_kv: true }, 1_000_000),
    ("delete a range of", Removal::Delete { prev_kv: false }, 4_000_000),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Removal {
    Revoke,
    Expire,
    Delete { prev_kv: bool },
}

pub(crate) async fn measure(options: &Options) -> Section {
    let rounds = options.rounds(3);
    let mut results = Results::default();
    for (verb, removal, keys) in CASES {
        let keys = options.keys(keys);
        let title = format!("{verb} {} keys", count(keys));
        if options.selects(&title) {
            let measure = async |store: &Store| measure_store(store, &title, removal, keys).await;
            results.append(compare_new_stores(options, 1, rounds, measure).await);
        }
    }
    let mut section = Section::new("Large leases and deletes");
    section.note(format!(
        "One node gets keys with values of {SMALL_VALUE} bytes, in ascending order. The time runs from the request, or \
         from the lease's deadline, until a read finds the keys gone. Meanwhile, an unrelated session with a TTL of \
         {TTL:?} renews its lease every {POLL_INTERVAL:?}. A lost session counts as a failed request. Rounds: {rounds}."
    ));
    results.report(&mut section);
    section
}

async fn measure_store(store: &Store, title: &str, removal: Removal, keys: u64) -> Vec<Figure> {
    let client = store.connect().await;
    let session_client = store.connect().await;
    let lease = grant(&client, if removal == Removal::Expire { TTL.as_secs() as i64 } else { 3_600 }).await;
    let fill = async {
        let lease = if matches!(removal, Removal::Delete { .. }) { 0 } else { lease };
        put_keys(&client, (0..keys).map(key_name), lease).await;
        store.wait_until_idle().await;
    };
    renew_during(&session_client, lease, fill).await;

    let session = grant(&session_client, TTL.as_secs() as i64).await;
    let (time, wait) = renew_during(&session_client, session, remove(store, &client, removal, lease, keys)).await;
    assert_eq!(range(&client, RangeRequest { count_only: true, ..prefix(PREFIX) }).await.count, 0);
    vec![(title.to_owned(), Unit::Milliseconds, time), (format!("{title}: slowest renewal"), Unit::Milliseconds, wait)]
}

async fn remove(store: &Store, client: &Client, removal: Removal, lease: i64, keys: u64) -> Sample {
    if removal == Removal::Expire {
        assert!(renew(client, lease).await.expect("a renewal"), "the lease expired before the measurement");
        sleep(TTL).await;
    }
    let stopwatch = Stopwatch::start(store);
    let result = match removal {
        Removal::Revoke => client.call_unary::<Done>(Method::LeaseRevoke, &Lease { id: lease }).await.map(drop),
        Removal::Expire => Ok(()),
        Removal::Delete { prev_kv } => delete_prefix(client, PREFIX, prev_kv).await.map(|response| {
            let values = response.prev_kvs.iter().filter(|previous| previous.value.len() == SMALL_VALUE);
            assert_eq!(values.count() as u64, if prev_kv { keys } else { 0 });
        }),
    };
    // A request that has timed out still takes effect.
    let began = Instant::now();
    let last = RangeRequest { key: key_name(keys - 1).into(), ..Default::default() };
    while !client.call_unary::<RangeResponse>(Method::Range, &last).await.is_ok_and(|response| response.count == 0) {
        assert!(began.elapsed() < TIMEOUT, "the keys still exist after {TIMEOUT:?}: {result:?}");
        sleep(POLL_INTERVAL).await;
    }
    Sample { errors: BTreeMap::from_iter(result.err().map(|it| (format!("{:?}", it.code), 1))), ..stopwatch.read() }
}

/// Keeps a lease alive during `work`. Also returns the longest wait for a renewal, including its retries.
async fn renew_during<T>(client: &Client, lease: i64, work: impl Future<Output = T>) -> (T, Sample) {
    let is_done = Cell::new(false);
    let work = async {
        let output = work.await;
        is_done.set(true);
        output
    };
    let renewals = async {
        let mut errors = BTreeMap::new();
        let mut longest = Duration::ZERO;
        while !is_done.get() {
            sleep(POLL_INTERVAL).await;
            let began = Instant::now();
            let exists = loop {
                match renew(client, lease).await {
                    Ok(exists) => break exists,
                    Err(status) => *errors.entry(format!("{:?}", status.code)).or_default() += 1,
                }
                assert!(began.elapsed() < TIMEOUT, "renewals keep failing: {errors:?}");
                sleep(POLL_INTERVAL).await;
            };
            longest = longest.max(began.elapsed());
            // etcd's Go client gives up after one TTL without a response.
            if !exists || longest >= TTL {
                errors.insert("the session was lost".to_owned(), 1);
            }
        }
        Sample { errors, ..Sample::time(longest) }
    };
    tokio::join!(work, renewals)
}

/// Renews a lease, and returns whether it still exists.
async fn renew(client: &Client, id: i64) -> Result<bool, Status> {
    let response: LeaseResponse = client.call_unary(Method::LeaseKeepAlive, &Lease { id }).await?;
    Ok(response.ttl > 0)
}
