//! Members that only streams can reach are not suspected.

use std::time::Duration;

use muster_cluster::sim::{Recorder, Sim};
use muster_cluster::swim::{Event, Parameters, Stats};
use uuid::Uuid;

/// Blocks all datagrams of the first host for a minute.
fn run(stream_probes: bool, size: usize) -> (Sim<Recorder>, Vec<Stats>) {
    let parameters = Parameters { stream_probes, ..Parameters::LOCAL };
    let mut sim = Sim::new(parameters, 3, Recorder::default());
    for _ in 0..size {
        let host = sim.add_next_host();
        sim.start(host, vec![Sim::<()>::address_for_number(1)]);
    }
    sim.run(Duration::from_secs(5));
    assert_eq!(sim.check_views_agree(), Ok(()));
    (1..size).for_each(|host| sim.network.block_datagrams(0, host));
    sim.run(Duration::from_secs(60));
    let stats = sim.hosts().filter_map(|host| host.swim.as_ref()).map(|swim| swim.stats()).collect();
    (sim, stats)
}

fn suspicions(sim: &Sim<Recorder>) -> usize {
    sim.observer.events.iter().filter(|(_, _, event)| matches!(event, Event::Suspected(_))).count()
}

#[test]
fn stream_probes_prevent_suspicions() {
    for size in [2, 5] {
        let (sim, stats) = run(true, size);
        assert_eq!(suspicions(&sim), 0, "among {size}");
        assert_eq!(sim.check_views_agree(), Ok(()), "among {size}");
        assert!(sim.observer.lost > 100, "the datagrams were not blocked");
        assert!(stats[0].probes_stream > 20, "{:?}", stats[0]);
        assert!(stats[1].last_by_stream == Some(Uuid::from_u128(1)), "{:?}", stats[1]);
    }
}

#[test]
fn without_stream_probes_it_is_suspected() {
    let (sim, _) = run(false, 5);
    assert!(suspicions(&sim) > 0);
}
