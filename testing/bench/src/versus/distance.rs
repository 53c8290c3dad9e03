//! Small writes to three nodes that are 30 ms apart. The clients are next to their node.

use std::time::{Duration, Instant};

use muster_e2e::cluster::own_loopback;
use muster_e2e::tap::Tap;
use muster_load::Load;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::{Comparison, Sample, Store, Topology, Unit};
use crate::options::{Options, System};
use crate::report::{Section, millis};
use crate::requests::{CLIENTS, Operation, measure_load};
use crate::statistics::median;

/// The timers of a relay add about a millisecond to this.
const ONE_WAY_DELAY: Duration = Duration::from_millis(14);

pub(crate) async fn measure(options: &Options) -> Section {
    let keys = options.keys(10_000);
    let value_size = options.value_size(256);
    let rounds = options.rounds(3);
    let duration = options.duration(3);
    let topology = Topology { way: Some(ONE_WAY_DELAY), ..Topology::new(3) };
    let mut comparison = Comparison::start_in(options, &[System::Grpc, System::Etcd], topology).await;
    let round_trip = round_trip_millis().await.expect("the relay works");
    for (node, title) in ["median write at the leader", "median write at a follower"].into_iter().enumerate() {
        let latency = async |store: &Store| {
            let mut target = store.target(keys, value_size).await;
            target.servers = vec![target.servers[node]];
            let load = Load::start(target.workers(Operation::Write, CLIENTS), keys);
            Sample::latency(&measure_load(load, duration, &store.pids()).await.tally, 0.5)
        };
        comparison.measure(title, Unit::Milliseconds, rounds, latency).await;
    }

    let mut section = Section::new("Distant nodes");
    section.note(format!(
        "Relays put a round trip of {} between three nodes. {CLIENTS} clients write {value_size} bytes each, without \
         a delay to their node. Rounds: {rounds} of {duration:?}.",
        millis(round_trip)
    ));
    comparison.results.report(&mut section);
    section
}

/// Measures a relay with an echo.
async fn round_trip_millis() -> std::io::Result<f64> {
    let listener = TcpListener::bind((own_loopback(), 0)).await?;
    let behind = listener.local_addr()?;
    let front = (own_loopback(), behind.port()).into();
    let _tap = Tap::at_a_distance(front, behind, ONE_WAY_DELAY).await;
    let mut near = TcpStream::connect(front).await?;
    let (mut far, _) = listener.accept().await?;
    let mut times = Vec::new();
    for byte in 0..101 {
        let began = Instant::now();
        near.write_u8(byte).await?;
        let echo = far.read_u8().await?;
        far.write_u8(echo).await?;
        near.read_u8().await?;
        times.push(began.elapsed().as_secs_f64() * 1e3);
    }
    Ok(median(&times))
}
