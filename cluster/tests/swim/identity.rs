//! Members that return with another address, id, disk or clock.

use std::time::Duration;

use bytes::Bytes;
use muster_cluster::sim::{Recorder, Sim};
use muster_cluster::swim::{Event, HlcTimestamp, Input, MemberState, Parameters};
use muster_test_support::seeds;
use uuid::Uuid;

/// All members agree within this time after the member has returned or its clock has jumped.
const AGREES_WITHIN: Duration = Duration::from_secs(20);

const HOUR_MS: i64 = 3_600_000;
const DAY_MS: i64 = 24 * HOUR_MS;

fn cluster(seed: u64) -> Sim<Recorder> {
    let mut sim = Sim::new(Parameters::LOCAL, seed, Recorder::default());
    for _ in 0..4 {
        let host = sim.add_next_host();
        sim.start(host, seeds());
    }
    sim.run(Duration::from_secs(5));
    assert_eq!(sim.check_views_agree(), Ok(()), "seed {seed}");
    sim
}

fn seeds() -> Vec<std::net::SocketAddr> {
    vec![Sim::<()>::address_for_number(1), Sim::<()>::address_for_number(2)]
}

fn timestamp_at(sim: &Sim<Recorder>, at: usize, of: usize) -> HlcTimestamp {
    let swim = sim.host(at).swim.as_ref().expect("it runs");
    swim.member(sim.host(of).id).expect("it is known").incarnation
}

fn is_rolled_back(sim: &Sim<Recorder>, host: usize) -> bool {
    sim.host(host).swim.as_ref().expect("it runs").is_rolled_back()
}

fn agrees(sim: &mut Sim<Recorder>, seed: u64) {
    sim.run(AGREES_WITHIN);
    assert_eq!(sim.check_views_agree(), Ok(()), "seed {seed}");
}

/// Host 3 crashes and restarts after `change`. For even seeds, this is before it is declared failed. Returns its
/// timestamp before the crash.
fn restart(seed: u64, change: impl Fn(&mut Sim<Recorder>)) -> (Sim<Recorder>, HlcTimestamp) {
    let mut sim = cluster(seed);
    let before = timestamp_at(&sim, 0, 3);
    sim.crash(3);
    sim.run(if seed.is_multiple_of(2) { Duration::from_millis(300) } else { Duration::from_secs(10) });
    change(&mut sim);
    sim.start(3, seeds());
    agrees(&mut sim, seed);
    (sim, before)
}

#[test]
fn a_member_can_change_its_address() {
    for seed in seeds::all(0..20) {
        let moved = Sim::<()>::address_for_number(99);
        let (sim, before) = restart(seed, |sim| sim.host_mut(3).address = moved);
        assert!(timestamp_at(&sim, 0, 3) > before);
        let member = sim.host(1).swim.as_ref().and_then(|swim| swim.member(sim.host(3).id));
        assert_eq!(member.map(|member| member.address), Some(moved));
        assert!(!is_rolled_back(&sim, 3));
    }
}

#[test]
fn a_new_id_at_an_old_address_is_another_member() {
    for seed in seeds::all(0..20) {
        let old = Uuid::from_u128(4);
        let fresh = |sim: &mut Sim<Recorder>| {
            sim.host_mut(3).id = Uuid::from_u128(44);
            sim.lose_disk(3);
        };
        let (sim, _) = restart(seed, fresh);
        for host in sim.running_hosts().into_iter().filter(|host| *host != 3) {
            let state = sim.host(host).swim.as_ref().and_then(|swim| swim.member(old)).map(|member| member.state);
            assert_eq!(state, Some(MemberState::Failed), "seed {seed}");
        }
        assert!(!is_rolled_back(&sim, 3), "seed {seed}: it is a new member");
    }
}

#[test]
fn a_member_without_its_disk_reports_a_rollback() {
    for seed in seeds::all(0..20) {
        // Its clock is behind as well, so only the cluster can tell it a sufficient timestamp.
        let (sim, before) = restart(seed, |sim| {
            sim.lose_disk(3);
            sim.host_mut(3).clock.ahead_ms = -HOUR_MS;
        });
        assert!(timestamp_at(&sim, 0, 3) > before, "seed {seed}");
        assert!(is_rolled_back(&sim, 3), "seed {seed}");
        let expected = Event::RolledBack { seen_by_cluster: before, on_disk: HlcTimestamp::ZERO };
        let reported = sim.observer.events.iter().any(|(_, host, event)| *host == 3 && *event == expected);
        assert!(reported, "seed {seed}");
    }
}

#[test]
fn a_slow_clock_counts_up_from_the_disk() {
    for seed in seeds::all(0..20) {
        let (sim, before) = restart(seed, |sim| sim.host_mut(3).clock.ahead_ms = -DAY_MS);
        let after = timestamp_at(&sim, 0, 3);
        assert!(after > before && after.wall() == before.wall(), "seed {seed}: {after} after {before}");
        assert!(!is_rolled_back(&sim, 3), "seed {seed}");
    }
}

#[test]
fn a_member_refutes_after_its_clock_jumped() {
    for (seed, jump) in seeds::all(0..20).into_iter().map(|seed| (seed, if seed % 2 == 0 { -DAY_MS } else { DAY_MS })) {
        let mut sim = cluster(seed);
        let before = timestamp_at(&sim, 0, 3);
        let told = sim.observer.events.len();
        sim.host_mut(3).clock.ahead_ms = jump;
        sim.run(Duration::from_secs(30));
        let missed = sim.observer.events[told..].iter().any(|(_, _, event)| matches!(event, Event::Suspected(_)));
        assert!(!missed, "seed {seed}: a wrong clock causes no suspicion");
        // It is cut off until it is declared failed, so it has to refute.
        sim.network.put_in_group(3, 1);
        sim.run(Duration::from_secs(20));
        sim.network.restore_links();
        agrees(&mut sim, seed);
        let after = timestamp_at(&sim, 0, 3);
        assert!(after > before, "seed {seed}");
        // The clocks of the others did not follow.
        sim.submit_request(0, Input::Metadata(Bytes::from_static(b"x"))).expect("it fits");
        sim.run(Duration::from_secs(5));
        assert!(timestamp_at(&sim, 1, 0).wall() <= sim.now(0).wall, "seed {seed}");
        assert!(!is_rolled_back(&sim, 3), "seed {seed}");
    }
}

#[test]
fn a_clock_far_ahead_is_not_followed() {
    for seed in seeds::all(0..10) {
        let ahead = 20 * 365 * DAY_MS;
        // It starts with this clock, and later has to refute with it.
        let (mut sim, before) = restart(seed, |sim| sim.host_mut(3).clock.ahead_ms = ahead);
        assert!(timestamp_at(&sim, 0, 3) > before, "seed {seed}");
        sim.network.put_in_group(3, 1);
        sim.run(Duration::from_secs(20));
        sim.network.restore_links();
        agrees(&mut sim, seed);
        // Its disk has a timestamp that the others accept after the clock is corrected.
        sim.crash(3);
        sim.run(Duration::from_secs(1));
        sim.host_mut(3).clock.ahead_ms = 0;
        sim.start(3, seeds());
        agrees(&mut sim, seed);
        assert!(!is_rolled_back(&sim, 3), "seed {seed}");
    }
}
