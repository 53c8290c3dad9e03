//! Members find each other, notice failures, and exchange messages.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use muster_cluster::runtime::{
    Cluster, LeaveError, OpenError, Options, RequestError, StartError, Stopped, TimestampFile, TimestampStore,
};
use muster_cluster::swim::{Event, HlcTimestamp, MAX_MESSAGE, MemberState, Refused};
use tokio::net::{TcpListener, UdpSocket};
use uuid::Uuid;

use crate::fixture::{DEADLINE, Node, Plan, bind, config, event, start_all, within};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_find_each_other_and_notice_a_failure() {
    let mut nodes = start_all(5).await;
    let victim = nodes.remove(4);
    let mut events = nodes[3].cluster.subscribe_events();
    victim.cluster.stop().await;
    for node in &nodes {
        node.sees_one(victim.id(), MemberState::Failed).await;
        node.sees(4, MemberState::Alive).await;
    }
    let failed = event(&mut events, |event| match event {
        Event::Failed(member) => Some(member.id),
        _ => None,
    });
    assert_eq!(failed.await, victim.id());
    let state = nodes[0].cluster.state().await.expect("the member runs");
    assert_eq!(state.add_set.len(), 5);
    assert!(state.remove_set.contains_key(&victim.id()));
    let metrics = nodes[0].metrics().await;
    assert!(
        metrics.datagrams_sent > 0 && metrics.datagrams_received > 0 && metrics.exchanges_accepted > 0,
        "{metrics:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_leaves_is_left_and_has_stopped() {
    let nodes = start_all(3).await;
    let leaver = &nodes[2];
    let heard_by = leaver.cluster.leave(DEADLINE).await.expect("the others confirm it");
    assert!(heard_by > 0);
    for node in &nodes[..2] {
        node.sees_one(leaver.id(), MemberState::Left).await;
    }
    assert_eq!(leaver.cluster.state().await, Err(Stopped));
    assert_eq!(leaver.cluster.leave(DEADLINE).await, Err(LeaveError::Stopped(Stopped)));
    let refused = leaver.cluster.open_stream(nodes[0].id(), 16).await;
    assert!(matches!(refused, Err(OpenError::Stopped)), "{refused:?}");
    let gone = nodes[0].cluster.open_stream(leaver.cluster.local_address(), 16).await;
    assert!(matches!(gone, Err(OpenError::ConnectionRefused { .. })), "its port is still open: {gone:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_member_has_a_newer_timestamp() {
    let nodes = start_all(2).await;
    let [stays, goes] = <[_; 2]>::try_from(nodes).unwrap_or_else(|_| unreachable!("two were started"));
    let incarnation = |id| stays.cluster.view().member(id).map(|member| member.incarnation);
    let id = goes.id();
    let first = incarnation(goes.id());
    goes.cluster.stop().await;
    let stored = TimestampFile::new(goes.directory.path().join("stamp")).load().expect("a stamp");
    assert_eq!(Some(stored), first, "the stamp was used before it was saved");
    let seeds = [stays.cluster.local_address()];
    let back = Plan { directory: goes.directory, ..Plan::new(2) }.seeds(seeds).start().await;
    let has_newer_timestamp = |view: &muster_cluster::runtime::View| {
        view.member(id).is_some_and(|member| Some(member.incarnation) > first && member.state == MemberState::Alive)
    };
    stays.view_is("a newer stamp", has_newer_timestamp).await;
    assert_eq!(stays.cluster.view().member(id).map(|member| member.address), Some(back.cluster.local_address()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metadata_broadcasts_and_messages_arrive() {
    let nodes = start_all(3).await;
    let mut first = nodes[0].cluster.subscribe_events();
    let mut second = nodes[1].cluster.subscribe_events();

    nodes[2].cluster.set_metadata("role=learner").await.expect("a valid length");
    let id = nodes[2].id();
    for node in &nodes {
        let has_metadata = |view: &muster_cluster::runtime::View| {
            view.member(id).is_some_and(|member| member.metadata == "role=learner")
        };
        node.view_is("the new metadata", has_metadata).await;
    }

    nodes[2].cluster.broadcast("to all").await.expect("a valid length");
    for events in [&mut first, &mut second] {
        let heard = event(events, |event| match event {
            Event::Broadcast { from, payload } => Some((from, payload)),
            _ => None,
        });
        assert_eq!(heard.await, (id, Bytes::from("to all")));
    }

    nodes[2].cluster.send_to(nodes[0].id(), "to one").await.expect("a live member");
    let heard = event(&mut first, |event| match event {
        Event::Message { from, payload } => Some((from, payload)),
        _ => None,
    });
    assert_eq!(heard.await, (id, Bytes::from("to one")));

    let outsider = Uuid::from_u128(77);
    let refused = nodes[2].cluster.send_to(outsider, "x").await;
    assert_eq!(refused, Err(RequestError::Refused(Refused::UnknownMember(outsider))));
    let refused = nodes[2].cluster.broadcast(vec![0; MAX_MESSAGE + 1]).await;
    assert!(matches!(refused, Err(RequestError::Refused(Refused::TooLarge { .. }))), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn seeds_may_be_host_names_and_may_be_added_later() {
    let first = Plan::new(1).start().await;
    let port = first.cluster.local_address().port();
    let by_name = Plan { seeds: vec![format!("localhost:{port}")], ..Plan::new(2) }.start().await;
    let later = Plan::new(3).start().await;
    later.sees(1, MemberState::Alive).await;
    assert!(later.cluster.add_seeds(vec!["nowhere".to_owned()]).is_err());
    later.cluster.add_seeds(vec![format!("127.0.0.1:{port}")]).expect("a valid seed");
    for node in [&first, &by_name, &later] {
        node.sees(3, MemberState::Alive).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_of_another_cluster_are_refused() {
    let first = Plan::new(1).start().await;
    let seeds = [first.cluster.local_address()];
    let other = Plan { name: "other", ..Plan::new(2) }.seeds(seeds).start().await;
    first.counts("a refusal", |metrics| metrics.refused_other_cluster > 0).await;
    other.counts("a failed exchange", |metrics| metrics.exchanges_failed > 0).await;
    // Each member sees only itself.
    for node in [&first, &other] {
        node.sees(1, MemberState::Alive).await;
        assert_eq!(node.cluster.view().members.len(), 1);
    }
    let refused = other.cluster.open_stream(first.cluster.local_address(), 16).await;
    assert!(matches!(&refused, Err(OpenError::Refused { by, .. }) if *by == first.id()), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_datagrams_are_counted() {
    let nodes = start_all(2).await;
    let socket = UdpSocket::bind("127.0.0.1:0").await.expect("a socket");
    let to = nodes[0].cluster.local_address();
    let garbage: [&[u8]; 4] = [b"", b"x", &[0; 1_400], &[0xff; 60_000]];
    let before = nodes[0].metrics().await.swim.malformed;
    for bytes in garbage {
        socket.send_to(bytes, to).await.expect("the datagram is sent");
    }
    nodes[0].counts("four malformed packets", |metrics| metrics.swim.malformed >= before + 4).await;
    nodes[0].sees(2, MemberState::Alive).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_stops_with_its_last_handle() {
    let nodes = start_all(2).await;
    let [stays, goes] = <[_; 2]>::try_from(nodes).unwrap_or_else(|_| unreachable!("two were started"));
    let id = goes.id();
    let mut events = goes.cluster.subscribe_events();
    drop(goes);
    within("the end of its events", async { while events.recv().await.is_ok() {} }).await;
    stays.sees_one(id, MemberState::Failed).await;
}

/// A store that cannot read its timestamp, or that fails to save the first ones.
struct Broken {
    loads: bool,
    failures: u32,
}

impl TimestampStore for Broken {
    fn load(&mut self) -> std::io::Result<HlcTimestamp> {
        if self.loads { Ok(HlcTimestamp::ZERO) } else { Err(std::io::Error::other("no disk")) }
    }

    fn store(&mut self, _: HlcTimestamp) -> std::io::Result<()> {
        let Some(left) = self.failures.checked_sub(1) else { return Ok(()) };
        self.failures = left;
        Err(std::io::Error::other("no disk"))
    }
}

async fn start(options: Options, udp: UdpSocket, tcp: TcpListener) -> Result<Cluster, StartError> {
    Cluster::start(options, udp, tcp).await.map(|(cluster, _)| cluster)
}

#[tokio::test]
async fn invalid_options_are_refused() {
    let options = |address: SocketAddr, loads| {
        Options::new(config("test"), Uuid::from_u128(1), address, Broken { loads, failures: 0 })
    };
    let (udp, tcp) = bind().await;
    let here = tcp.local_addr().expect("an address");
    assert!(matches!(start(options(here, false), udp, tcp).await, Err(StartError::Timestamp(_))));

    let ((udp, _), (_, tcp)) = (bind().await, bind().await);
    assert!(matches!(start(options(here, true), udp, tcp).await, Err(StartError::Ports { .. })));

    let (udp, tcp) = bind().await;
    let mut bad_seed = options(here, true);
    bad_seed.seeds.push("http://registry".to_owned());
    assert!(matches!(start(bad_seed, udp, tcp).await, Err(StartError::Seed(_))));

    let (udp, tcp) = bind().await;
    let nowhere = SocketAddr::from(([0, 0, 0, 0], 0));
    assert!(matches!(start(options(nowhere, true), udp, tcp).await, Err(StartError::Config(_))));
}

/// Starts a member whose disk fails to save the first timestamps.
async fn with_broken_disk(first: &Node, failures: u32) -> Cluster {
    let (udp, tcp) = bind().await;
    let here = tcp.local_addr().expect("an address");
    let store = Broken { loads: true, failures };
    let mut options = Options::new(config("test"), Uuid::from_u128(2), here, store);
    options.seeds.push(first.cluster.local_address().to_string());
    start(options, udp, tcp).await.expect("the member starts")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_cannot_save_its_timestamp_stays_unknown() {
    let first = Plan::new(1).start().await;
    let silent = with_broken_disk(&first, u32::MAX).await;
    within("a failed attempt to save the stamp", async {
        while silent.metrics().await.expect("the member runs").timestamp_errors == 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
    first.counts("an exchange with it", |metrics| metrics.exchanges_accepted > 0).await;
    assert!(first.cluster.view().member(Uuid::from_u128(2)).is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn saving_a_timestamp_is_tried_again() {
    let first = Plan::new(1).start().await;
    let late = with_broken_disk(&first, 2).await;
    first.sees(2, MemberState::Alive).await;
    assert_eq!(late.metrics().await.expect("the member runs").timestamp_errors, 2);
}
