//! The processor time of watches that resume far behind the latest revision.

use std::time::Duration;

use futures_util::future::join_all;
use muster_e2e::etcd::{prefix, put, put_all};
use muster_etcd_wire::messages::{RangeRequest, WatchCreateRequest, WatchRequest, WatchResponse};
use muster_etcd_wire::{Client, Method};
use tokio::time::sleep;

use super::{Figure, Results, Sample, Stopwatch, Store, Unit, compare_new_stores};
use crate::options::Options;
use crate::report::{Section, count};
use crate::requests::random_value;

const WATCHES: u32 = 400;

/// What the watch with this number covers. Each has the key [`own_key`].
type Shape = fn(u32) -> RangeRequest;

pub(crate) async fn measure(options: &Options) -> Section {
    let changes = options.keys(20_000);
    let rounds = options.rounds(3);
    let key: Shape = |n| RangeRequest { key: own_key(n).into(), ..Default::default() };
    let directory: Shape = |n| prefix(&format!("/apps/{n}/config/"));
    let range: Shape = |n| RangeRequest { range_end: format!("/apps/{n}/d").into(), ..prefix(&format!("/apps/{n}/a")) };
    let loads = [
        ("keys", key, Duration::ZERO),
        ("prefixes", directory, Duration::ZERO),
        ("ranges", range, Duration::ZERO),
        ("prefixes, one by one from different revisions", directory, options.duration(4) / WATCHES),
    ];

    let mut results = Results::default();
    for (title, shape, interval) in loads.into_iter().filter(|(title, ..)| options.selects(title)) {
        let round = async |store: &Store| -> Vec<Figure> {
            let client = store.connect().await;
            let first = put(&client, "start", "", 0).await;
            let unrelated = |n| (format!("/apps/{}/status/{n}", n % u64::from(WATCHES)), random_value(256));
            put_all(&client, (0..changes).map(unrelated)).await;
            let last = put(&client, "end", "", 0).await;
            put_all(&client, (0..WATCHES).map(|n| (own_key(n), "new".into()))).await;
            store.wait_until_idle().await;

            let stopwatch = Stopwatch::start(store);
            let resume = async |n| {
                sleep(interval * n).await;
                let skipped = if interval.is_zero() { 0 } else { i64::from(n * 7) % ((last - first) / 4 + 1) };
                wait_for_event(&client, shape(n), first + skipped).await;
            };
            join_all((0..WATCHES).map(resume)).await;
            vec![(title.to_owned(), Unit::Milliseconds, Sample::of(stopwatch.processor_millis()))]
        };
        results.append(compare_new_stores(options, 1, rounds, round).await);
    }

    let mut section = Section::new("Watches resume");
    section.note(format!(
        "The processor time of one node until each of {WATCHES} watches has its one event. Before that event, the history \
         has {} changes of 256 bytes, to keys that lie between the watched ones. Rounds: {rounds}.",
        count(changes)
    ));
    results.report(&mut section);
    section
}

fn own_key(watch: u32) -> String {
    format!("/apps/{watch}/config/a")
}

async fn wait_for_event(client: &Client, RangeRequest { key, range_end, .. }: RangeRequest, start_revision: i64) {
    let create_request = Some(WatchCreateRequest { key, range_end, start_revision, ..Default::default() });
    let mut stream = client.start_bidi_stream(Method::Watch).await.unwrap();
    stream.send(&WatchRequest { create_request, ..Default::default() });
    for events in [0, 1] {
        let response: WatchResponse = stream.next().await.unwrap().expect("the stream goes on");
        assert_eq!((response.canceled, response.events.len()), (false, events), "{response:?}");
    }
}
