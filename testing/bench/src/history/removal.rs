//! The cluster removes much at once: keys whose leases end, and old revisions.

use std::fs;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, TryStreamExt};
use muster_api::watch::EventKind;
use muster_e2e::{eventually, until};
use tokio::time::{sleep, sleep_until};

use super::Setup;
use crate::options::Options;
use crate::report::{Section, after, count};
use crate::requests::{Operation, Target};

/// The other clients send up to 1,000 requests a second.
const RATE: f64 = 1_000.0;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) async fn leases(options: &Options) -> Section {
    let setup = Setup::start(options, 10_000).await;
    let leases = options.keys(100_000);
    let end = Instant::now() + options.duration(40);
    // Each key with a TTL has a lease of its own.
    Target { keys: leases, ..setup.target.clone() }.each_once(Operation::LeasedWrite(end)).await;
    let events =
        setup.cluster.client().watch_prefix("leased/").start_revision(setup.revision().await + 1).await.unwrap();
    assert!(Instant::now() < end, "leases ended before all keys were written: raise --duration");
    let watch = async {
        let deletes = events.take(leases as usize).try_for_each(async |event| {
            assert!(event.kind == EventKind::Delete && Instant::now() >= end, "{event:?} came early");
            Ok(())
        });
        deletes.await.unwrap();
        end.elapsed()
    };
    let load = async {
        sleep_until(end.into()).await;
        let gone = eventually("all leases have ended", Duration::from_secs(60), async || {
            sleep(POLL_INTERVAL).await;
            (setup.metric("muster_leases").await == Some(0)).then_some(())
        });
        setup.under_load(RATE, gone).await.1
    };
    let (took, tally) = tokio::join!(watch, load);

    let mut section = Section::new(&format!("{} leases end in the same second", count(leases)));
    section.note(format!("A watch had all deletes {}, and none early.", after(Some(took))));
    section.latencies(&[("writes meanwhile", tally)]);
    section
}

pub(crate) async fn compact(options: &Options) -> Section {
    let setup = Setup::start(options, 10_000).await;
    for _ in 1..100 {
        setup.target.each_once(Operation::Write).await;
    }
    let period = options.duration(10);
    sleep(period).await;
    let size = history_bytes(&setup);
    let revision = setup.revision().await;

    let mut writes = setup.paced(Operation::Write, RATE);
    let mut reads = setup.paced(Operation::LinearizableRead, RATE);
    sleep(period).await;
    let mut phases = vec![("writes before", writes.take_tally()), ("reads before", reads.take_tally())];
    let began = Instant::now();
    setup.cluster.client().admin().compact(revision).await.unwrap();
    let freed = until(6 * period, async || (history_bytes(&setup) < size / 10).then(|| began.elapsed())).await;
    sleep_until((began + period).into()).await;
    phases.extend([("writes meanwhile", writes.stop().await), ("reads meanwhile", reads.stop().await)]);

    let mut section = Section::new(&format!("{} revisions are compacted", count(revision)));
    section.note(format!("Of {} MB on three nodes, 90 % were free {}.", size / 1_000_000, after(freed)));
    section.latencies(&phases);
    section
}

/// The size of the history's files on all nodes.
fn history_bytes(setup: &Setup) -> u64 {
    let generations = setup.cluster.nodes.iter().flat_map(|node| fs::read_dir(node.dir().join("state")).unwrap());
    let files = generations.filter_map(|directory| fs::read_dir(directory.ok()?.path().join("history")).ok()).flatten();
    files.filter_map(|file| Some(file.ok()?.metadata().ok()?.len())).sum()
}
