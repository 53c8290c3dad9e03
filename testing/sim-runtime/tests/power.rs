//! Tests of power failures during a sync, and of the counts of disturbances.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use muster_sim_runtime::disk::{self, Journal, Moment, Sectors};
use muster_sim_runtime::net::UdpSocket;
use muster_sim_runtime::{Disturbances, Simulation};

fn address(machine: u8) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 0, 0, machine + 1)), 7)
}

/// Writes and syncs two sectors of a file in memory. Returns whether each sync succeeded, the sectors, and their fate.
fn two_syncs(fails: Option<(u64, Moment)>) -> (Vec<bool>, Vec<u8>, Sectors) {
    let mut sim = Simulation::new(1);
    sim.add(address(0).ip());
    if let Some((number, moment)) = fails {
        sim.fail_power_at_sync(0, number, moment);
    }
    let results = Arc::new(Mutex::new(Vec::new()));
    let file = Arc::new(Mutex::new(vec![0_u8; 1024]));
    let synced = results.clone();
    let writes = file.clone();
    sim.start(0, || async move {
        let mut journal = Journal::default();
        for sector in 0..2 {
            let at = sector * 512;
            journal
                .writes(at as u64, 512, |at, length| Ok(writes.lock().unwrap()[at as usize..][..length].to_vec()))
                .unwrap();
            writes.lock().unwrap()[at..at + 512].fill(1);
            synced.lock().unwrap().push(journal.synced().is_ok());
        }
        if disk::is_lost() {
            journal.fails(|at, bytes| writes.lock().unwrap()[at as usize..][..bytes.len()].copy_from_slice(bytes));
        }
    });
    sim.step();
    assert_eq!(sim.is_powered(0), fails.is_none());
    let results = results.lock().unwrap().clone();
    let file = file.lock().unwrap().clone();
    let sectors = sim.sectors(0);
    (results, vec![file[0], file[512]], sectors)
}

#[test]
fn a_power_failure_loses_only_unsynced_sectors() {
    assert_eq!(two_syncs(None), (vec![true, true], vec![1, 1], Sectors::default()));
    let (results, file, sectors) = two_syncs(Some((2, Moment::Before)));
    assert_eq!((results, file[0], sectors.lost + sectors.kept), (vec![true, false], 1, 1));
    assert_eq!(u64::from(file[1] == 0), sectors.lost, "a lost sector has its previous content");
    let after = two_syncs(Some((2, Moment::After)));
    assert_eq!(
        after,
        (vec![true, false], vec![1, 1], Sectors::default()),
        "the data is on the disk, but the sync fails"
    );
    let (results, ..) = two_syncs(Some((1, Moment::After)));
    assert_eq!(results, [false, false], "a sync succeeded without power");
}

#[test]
fn disturbances_are_counted_for_each_direction() {
    let mut sim = Simulation::new(1);
    for machine in 0..2 {
        sim.add(address(machine).ip());
        sim.start(machine.into(), || async move {
            let socket = UdpSocket::bind(address(machine)).await.unwrap();
            loop {
                socket.send_to(b"hello", address(1 - machine)).await.unwrap();
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        });
    }
    let mut measure = |change: &dyn Fn(&mut muster_sim_runtime::Link)| {
        let before = [sim.disturbances(0, 1), sim.disturbances(1, 0)];
        sim.link(0, 1, change);
        (0..20).for_each(|_| sim.step());
        sim.link(0, 1, |link| *link = muster_sim_runtime::Link::default());
        assert_eq!(sim.disturbances(1, 0), before[1], "the other direction is not affected");
        sim.disturbances(0, 1) - before[0]
    };
    assert_eq!(measure(&|_| {}), Disturbances::default());
    assert_eq!(measure(&|link| link.cut = true), Disturbances { cut: 20, ..Disturbances::default() });
    assert_eq!(
        measure(&|link| link.datagrams_cut = true),
        Disturbances { datagrams_cut: 20, ..Disturbances::default() }
    );
    assert_eq!(measure(&|link| link.streams_cut = true), Disturbances::default(), "there are no streams");
    assert_eq!(measure(&|link| link.loss = 1.0), Disturbances { lost: 20, ..Disturbances::default() });
    assert_eq!(measure(&|link| link.delay = 3..=9), Disturbances { delayed: 20, ..Disturbances::default() });
    assert_eq!(measure(&|link| link.duplication = 1.0), Disturbances { duplicated: 20, ..Disturbances::default() });
}
