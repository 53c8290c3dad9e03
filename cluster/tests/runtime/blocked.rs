//! A member that is reachable by streams, but not by datagrams.

use muster_cluster::swim::{Event, MemberState};
use tokio::net::{TcpListener, UdpSocket};

use crate::fixture::{Plan, start_all};

/// Binds TCP and UDP to the same port of two different addresses. Datagrams to the TCP address are lost.
async fn bind_without_datagrams() -> (UdpSocket, TcpListener) {
    loop {
        let tcp = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let port = tcp.local_addr().expect("an address").port();
        // The UDP port of the TCP address must be free, or another process would receive the datagrams.
        let free = UdpSocket::bind(("127.0.0.1", port)).await.is_ok();
        if let (true, Ok(udp)) = (free, UdpSocket::bind(("127.0.0.2", port)).await) {
            return (udp, tcp);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs more than one loopback address")]
async fn a_member_without_datagrams_stays_in_the_cluster() {
    let nodes = start_all(2).await;
    let (udp, tcp) = bind_without_datagrams().await;
    let blocked = Plan::new(9).seeds([nodes[0].cluster.local_address()]).start_on(udp, tcp).await;
    for node in &nodes {
        node.sees_one(blocked.id(), MemberState::Alive).await;
    }
    let mut events = nodes[0].cluster.subscribe_events();
    nodes[0].counts("ten probes over streams", |metrics| metrics.swim.probes_stream >= 10).await;
    assert_eq!(nodes[0].metrics().await.swim.last_by_stream, Some(blocked.id()));
    assert!(nodes[0].metrics().await.probe_streams_dialled >= 10);
    assert!(blocked.metrics().await.probe_streams_accepted >= 10);
    let mut failed = Vec::new();
    while let Ok(event) = events.try_recv() {
        if let Event::Failed(member) = event {
            failed.push(member.id);
        }
    }
    assert!(failed.is_empty(), "{failed:?}");
    nodes[0].sees(3, MemberState::Alive).await;
    let report = nodes[0].cluster.metrics_report().await.expect("it runs");
    assert!(report.round_trip_p99.is_some() && report.live == 3, "{report}");
}
