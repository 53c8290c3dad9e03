//! The latency of writes while the nodes do long work in the background.

use std::time::Duration;

use muster_e2e::until;
use tokio::time::sleep;

use super::Setup;
use crate::options::Options;
use crate::report::{Section, after};

/// The log of this many writes exceeds the 128 MiB that a leader keeps, so a new node needs a snapshot. They also fill
/// more than 16 memtables, after which the LSM tree merges.
const KEYS: u64 = 500_000;

pub(crate) async fn measure(options: &Options) -> Section {
    let mut setup = Setup::start(options, KEYS).await;
    let highest = setup.saturate(options.duration(4)).await.tally;
    let wanted = highest.successes_per_second() / 2.0;
    // A paced load sends less than it is asked to. Short trials correct that.
    let mut rate = wanted;
    for _ in 0..3 {
        let ((), trial) = setup.under_load(rate, sleep(options.duration(2))).await;
        rate *= wanted / trial.successes_per_second();
    }
    let one_pass = Duration::from_secs_f64(setup.target.keys as f64 / wanted);
    let ((), merging) = setup.under_load(rate, sleep(one_pass)).await;

    setup.cluster.add(&[]);
    let mut joiner = setup.cluster.nodes.pop().unwrap();
    let join = async {
        joiner.start().await;
        let url = joiner.url("/readyz");
        let is_ready = async || setup.cluster.http.get(&url).send().await.is_ok_and(|ready| ready.is_ok());
        until(Duration::from_secs(120), async || is_ready().await.then_some(())).await.expect("the node catches up");
    };
    let ((), joining) = setup.under_load(rate, join).await;

    let mut section = Section::new("The slowest writes, at half of the highest rate");
    let source = if joiner.process.has_logged("receiving a snapshot") { "a snapshot" } else { "the log" };
    section.note(format!("The new node caught up from {source} {}.", after(Some(joining.elapsed))));
    section.latencies(&[("highest rate", highest), ("the engine merges", merging), ("a node joins", joining)]);
    section
}
