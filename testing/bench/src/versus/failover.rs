//! The time without writes after the leader has crashed or frozen.

use std::time::{Duration, Instant};

use futures_util::stream::{FuturesUnordered, StreamExt};
use muster_e2e::Process;
use muster_e2e::etcd::{connect, put};
use muster_etcd_wire::Method;
use muster_etcd_wire::messages::{PutRequest, PutResponse};
use tokio::time::{interval, sleep};

use super::{Results, Sample, Store, Unit, compare_new_stores};
use crate::options::Options;
use crate::report::Section;

const WRITE_INTERVAL: Duration = Duration::from_millis(10);

pub(crate) async fn measure(options: &Options) -> Section {
    let rounds = options.rounds(5);
    let mut results = Results::default();
    for (title, fault) in
        [("the leader is killed", Process::send_kill as fn(&_)), ("the leader freezes", Process::pause)]
    {
        let measure = async |store: &Store| {
            sleep(options.duration(2)).await;
            vec![(title.to_owned(), Unit::Milliseconds, Sample::time(time_until_next_write(store, fault).await))]
        };
        results.append(compare_new_stores(options, 3, rounds, measure).await);
    }
    let mut section = Section::new("Failover");
    section.note(format!(
        "A client starts a write at a follower every {WRITE_INTERVAL:?}, until the first one succeeds. Rounds: {rounds}, \
         each with three new nodes. Writes that fail in the meantime are not counted."
    ));
    results.report(&mut section);
    section
}

async fn time_until_next_write(store: &Store, fault: fn(&Process)) -> Duration {
    let addresses = store.addresses().await;
    let follower = connect(addresses[1]).await.expect("the follower accepts connections");
    put(&follower, "key", "", 0).await;
    let request = PutRequest { key: "key".into(), ..Default::default() };
    fault(store.process_at(addresses[0]));
    let began = Instant::now();
    let mut ticks = interval(WRITE_INTERVAL);
    let mut writes = FuturesUnordered::new();
    loop {
        tokio::select! {
            _ = ticks.tick() => writes.push(follower.call_unary::<PutResponse>(Method::Put, &request)),
            Some(written) = writes.next() => if written.is_ok() {
                return began.elapsed();
            },
        }
        assert!(began.elapsed() < Duration::from_secs(60), "{} has no new leader", store.name);
    }
}
