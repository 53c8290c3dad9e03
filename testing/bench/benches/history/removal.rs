//! The cluster removes much at once: keys whose leases end, and old revisions.

use std::fs;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, TryStreamExt};
use muster_api::watch::EventKind;
use muster_e2e::drive::Operation;
use muster_e2e::drive::requests::{Request, of_log};
use muster_e2e::eventually;
use tokio::time::{sleep, sleep_until};

use crate::load::{KEYS, Store, millis};
use crate::report::Section;

/// The other clients send 1,000 requests a second.
const RATE: f64 = 1_000.0;

pub(crate) async fn leases(store: &Store) -> Section {
    const LEASES: usize = 100_000;
    static END: OnceLock<Instant> = OnceLock::new();
    let mut section = Section::new("100,000 leases end in the same second");
    let end = *END.get_or_init(|| Instant::now() + Duration::from_secs(40));
    // Each key with a TTL has a lease of its own.
    store.write_each(LEASES as u64, |_, key, value, _| {
        let ttl = END.get().unwrap().saturating_duration_since(Instant::now()).as_millis() + 1;
        Request::Http { method: "PUT", path: format!("/kv/leased/{key}?ttl={ttl}ms"), body: value.to_vec() }
    });
    let events = store.cluster.client().watch("leased/").from(store.cluster.status(store.leader).await.revision + 1);
    let expire = async {
        let deletes = events.take(LEASES).try_for_each(async |event| {
            assert!(event.kind == EventKind::Delete && Instant::now() >= end, "{event:?} came early");
            Ok(())
        });
        deletes.await.unwrap();
        end.elapsed().as_secs_f64()
    };
    let load = async {
        sleep_until(end.into()).await;
        let gone = eventually("all leases have ended", Duration::from_secs(60), async || {
            sleep(Duration::from_millis(100)).await;
            let left = store.cluster.nodes[store.leader].metric(&store.cluster.http, "muster_leases").await;
            (left == Some(0_u64)).then_some(())
        });
        store.under_load(Operation::Write, RATE, gone).await.1
    };
    let (took, tally) = tokio::join!(expire, load);
    section.goal(took <= 5.0, format!("a watch has all deletes within 5 s, and none early: after {took:.1} s"));
    let p99 = millis(&tally, 0.99);
    let writes = tally.answers();
    section
        .goal(p99 < 100.0, format!("the 99th percentile of writes stays below 100 ms: {p99:.1} ms of {writes} writes"));
    section
}

/// The megabytes of the history's files on all nodes.
fn history_size(store: &Store) -> u64 {
    let files = store.cluster.nodes.iter().flat_map(|node| fs::read_dir(node.dir().join("state")).unwrap());
    let files = files.filter_map(|generation| fs::read_dir(generation.ok()?.path().join("history")).ok()).flatten();
    files.filter_map(|file| Some(file.ok()?.metadata().ok()?.len())).sum::<u64>() / 1_000_000
}

pub(crate) async fn compact(store: &Store) -> Section {
    let mut section = Section::new("A million revisions are compacted");
    (0..1_000_000 / KEYS).for_each(|_| store.write_each(KEYS, of_log));
    let ten = Duration::from_secs(10);
    sleep(ten).await;
    let size = history_size(store);
    let revision = store.cluster.status(store.leader).await.revision;
    let ((), before) = with_requests(store, "10 s before", sleep(ten)).await;
    let compact = async {
        let begin = Instant::now();
        store.cluster.client().compact(revision).await.unwrap();
        let is_free = async || (history_size(store) < size / 10).then(|| begin.elapsed());
        let took = eventually("the files are deleted", 6 * ten, is_free).await;
        sleep(ten.saturating_sub(took)).await;
        took.as_secs_f64()
    };
    let (took, during) = with_requests(store, "10 s from the compaction on", compact).await;
    let head = ["1,000 of each a second", "writes: p99, slowest (ms)", "linearizable reads: p99, slowest (ms)"];
    section.table(&head, &[before, during]);
    section.goal(
        took <= 10.0,
        format!("the space is free within 10 s: 90 % of {size} MB on three nodes after {took:.1} s"),
    );
    section
}

/// Writes and reads during some work. Returns its result, and a row with the latencies.
async fn with_requests<T>(store: &Store, name: &str, work: impl Future<Output = T>) -> (T, Vec<String>) {
    let writing = store.under_load(Operation::Write, RATE, work);
    let ((result, writes), reads) = store.under_load(Operation::Linearizable, RATE, writing).await;
    let times = [writes, reads].map(|tally| format!("{:.1}, {:.1}", millis(&tally, 0.99), millis(&tally, 1.0)));
    (result, [name.to_owned()].into_iter().chain(times).collect())
}
