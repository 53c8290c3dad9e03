//! The time without writes after the leader has crashed or frozen.

use std::time::{Duration, Instant};

use futures_util::stream::{FuturesUnordered, StreamExt};
use muster_e2e::Process;
use muster_e2e::etcd::{connect, put};
use muster_etcd_wire::Method;
use muster_etcd_wire::messages::{PutRequest, PutResponse};
use tokio::time::{interval, sleep};

use super::{Results, Row, Sample, Store, Topology, Unit};
use crate::options::{Options, System};
use crate::report::Section;

const WRITE_INTERVAL: Duration = Duration::from_millis(10);

pub(crate) async fn measure(options: &Options) -> Section {
    let rounds = options.rounds(5);
    let systems = options.systems(&[System::Grpc, System::Etcd]);
    let mut results = Results { names: vec![String::new(); systems.len()], rows: Vec::new() };
    for (title, fault) in
        [("the leader is killed", Process::send_kill as fn(&_)), ("the leader freezes", Process::pause)]
    {
        let mut row = Row::new(title, Unit::Milliseconds, systems.len());
        for _ in 0..rounds {
            for (column, system) in systems.iter().enumerate() {
                let store = Store::start(*system, System::Grpc, Topology { nodes: 3, way: None }, options).await;
                sleep(options.duration(2)).await;
                row.samples[column].push(Sample::time(time_until_next_write(&store, fault).await));
                results.names[column].clone_from(&store.name);
            }
        }
        results.rows.push(row);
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
