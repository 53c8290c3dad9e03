//! The latency of writes while the nodes do long work in the background.
//!
//! The clients wait for their answers, so a stall delays only 64 writes. The 99th percentile can miss it, and the report
//! also has the slowest write.

use std::time::{Duration, Instant};

use muster_e2e::drive::requests::of_log;
use muster_e2e::drive::{Operation, Tally};
use muster_e2e::until;
use tokio::time::sleep;

use crate::load::{Store, millis};
use crate::report::Section;

/// The log of this many writes exceeds the 128 MiB that a leader keeps, so a new node needs a snapshot.
const KEYS: u64 = 500_000;
/// These writes fill more than 16 memtables, after which the engine merges.
const WRITES: f64 = 500_000.0;

pub(crate) async fn measure(mut store: Store) -> Section {
    let mut section = Section::new("The slowest writes, at half of the highest rate");
    store.write_each(KEYS, of_log);
    store.keys = KEYS;
    let highest = store.rate(Operation::Write).per_second;
    section.note(format!("The highest rate is {highest:.0} writes a second."));
    // A client pauses after each answer, so it sends less than it is asked to. Short trials correct that.
    let mut rate = highest / 2.0;
    let trial = Duration::from_secs(2);
    for _ in 0..3 {
        let ((), tally) = store.under_load(Operation::Write, rate, sleep(trial)).await;
        rate *= highest / 2.0 * trial.as_secs_f64() / tally.answers() as f64;
    }
    let steady = Duration::from_secs_f64(WRITES / (highest / 2.0));
    let ((), tally) = store.under_load(Operation::Write, rate, sleep(steady)).await;
    check(&mut section, "the engine flushes and merges", &tally, steady);

    store.cluster.add(&[]);
    let mut joiner = store.cluster.nodes.pop().unwrap();
    let join = async {
        let began = Instant::now();
        joiner.start().await;
        let url = format!("http://{}/readyz", joiner.http());
        let is_ready = async || store.cluster.http.get(&url).send().await.is_ok_and(|ready| ready.is_ok());
        until(Duration::from_secs(120), async || is_ready().await.then_some(())).await.expect("the node catches up");
        began.elapsed()
    };
    let (took, tally) = store.under_load(Operation::Write, rate, join).await;
    assert!(joiner.process.has_logged("receiving a snapshot"));
    check(&mut section, &format!("a node joins and receives a snapshot of {KEYS} keys"), &tally, took);
    section
}

fn check(section: &mut Section, work: &str, tally: &Tally, took: Duration) {
    let median = millis(tally, 0.5);
    let tail = millis(tally, 0.99);
    let seconds = took.as_secs_f64();
    let rate = tally.answers() as f64 / seconds;
    let slowest = millis(tally, 1.0);
    section.goal(
        tail < 5.0 * median,
        format!(
            "while {work}, the 99th percentile stays below five times the median: {tail:.1} ms and {median:.1} ms, at \
             {rate:.0} writes a second for {seconds:.1} s. The slowest write took {slowest:.0} ms"
        ),
    );
}
