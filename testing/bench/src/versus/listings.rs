//! The processor time of the listings that a gateway makes: a few keys, or all its routes without pages.

use futures_util::future::join_all;
use muster_e2e::etcd::{prefix, put_all, range};

use super::{Comparison, Sample, Stopwatch, Store, Unit};
use crate::options::{Options, System};
use crate::report::{Section, count};
use crate::requests::random_value;

const VALUE_SIZE: usize = 700;

pub(crate) async fn measure(options: &Options) -> Section {
    let keys = options.keys(10_000);
    let rounds = options.rounds(5);
    let mut comparison = Comparison::start(options, &[System::Grpc, System::Etcd], 1).await;
    for store in &comparison.stores {
        put_all(&store.connect().await, (0..keys).map(|n| (format!("/routes/{n:08}"), random_value(VALUE_SIZE)))).await;
        store.wait_until_idle().await;
    }

    let ten = "/routes/0000001";
    for (title, start, listed, clients, listings) in [
        ("1,000 listings of ten keys, one client", ten, 10, 1, 1_000),
        ("1,000 listings of ten keys, 20 clients", ten, 10, 20, 50),
        ("10 listings of all keys without pages", "/routes/", keys, 1, 10),
    ] {
        let time = async |store: &Store| {
            let client = store.connect().await;
            let list = async |_| {
                for _ in 0..listings {
                    assert_eq!(range(&client, prefix(start)).await.kvs.len() as u64, listed);
                }
            };
            let stopwatch = Stopwatch::start(store);
            join_all((0..clients).map(list)).await;
            Sample::of(stopwatch.processor_millis())
        };
        comparison.measure(title, Unit::Milliseconds, rounds, time).await;
    }

    let mut section = Section::new("Small and unpaged listings");
    section.note(format!(
        "The processor time of one node with {} keys of {VALUE_SIZE} bytes. Rounds: {rounds}.",
        count(keys)
    ));
    comparison.results.report(&mut section);
    section
}
