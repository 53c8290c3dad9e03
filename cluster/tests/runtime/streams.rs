//! Streams for the program, and connections that are not from members.

use std::time::Duration;

use muster_cluster::runtime::{Limits, OpenError, Peer, Step};
use muster_cluster::swim::MemberState;
use muster_cluster::swim::wire::{ClusterHash, Preface, PrefaceResponse, Refusal, StreamKind, VERSIONS, VersionRange};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use uuid::Uuid;

use crate::fixture::{Node, Plan, bind, start_all, within};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_carries_bytes_both_ways_and_identifies_the_peer() {
    let mut nodes = start_all(2).await;
    let to = nodes[0].id();
    let from = nodes[1].id();
    let mut stream = nodes[1].cluster.open_stream(to, 200).await.expect("it opens");
    assert_eq!((stream.peer(), stream.version()), (to, VERSIONS.max));
    let incoming = within("the stream", nodes[0].streams.recv()).await.expect("it arrives");
    assert_eq!((incoming.kind, incoming.version, incoming.from), (200, VERSIONS.max, from));
    assert_eq!(incoming.stream.peer(), from);

    let payload: Vec<u8> = (0..200_000_u32).map(|n| n.to_le_bytes()[0]).collect();
    let (mut reader, mut writer) = incoming.stream.into_split();
    let echo = tokio::spawn(async move { tokio::io::copy(&mut reader, &mut writer).await });
    let mut back = Vec::new();
    within("the echo", async {
        let (mut reader, mut writer) = tokio::io::split(&mut stream);
        let send = async {
            writer.write_all(&payload).await?;
            writer.shutdown().await
        };
        let (sent, read) = tokio::join!(send, reader.read_to_end(&mut back));
        sent.and(read).expect("no error");
    })
    .await;
    assert!(back == payload);
    assert_eq!(echo.await.expect("no panic").expect("no error"), 200_000);
    for node in &nodes {
        let metrics = node.metrics().await;
        assert!(metrics.stream_bytes_sent >= 200_000 && metrics.stream_bytes_received >= 200_000, "{metrics:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_failure_to_open_a_stream_has_its_own_error() {
    let nodes = start_all(2).await;
    let cluster = &nodes[0].cluster;
    let other = nodes[1].cluster.local_address();
    let outsider = Uuid::from_u128(99);

    assert!(matches!(cluster.open_stream(other, 15).await, Err(OpenError::ReservedKind(15))));
    assert!(matches!(cluster.open_stream(outsider, 16).await, Err(OpenError::UnknownMember(id)) if id == outsider));

    let wrong = cluster.open_stream(Peer::Member { id: outsider, address: other }, 16).await;
    let Err(OpenError::WrongMember { expected, actual, .. }) = wrong else { panic!("{wrong:?}") };
    assert_eq!((expected, actual), (outsider, nodes[1].id()));

    let unused = TcpListener::bind("127.0.0.1:0").await.expect("a port").local_addr().expect("an address");
    let gone = cluster.open_stream(unused, 16).await;
    assert!(matches!(gone, Err(OpenError::ConnectionRefused { .. })), "{gone:?}");

    // A process that is no member closes the connection, or sends something else.
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    let close = async { drop(listener.accept().await.expect("a connection")) };
    let (closed, ()) = tokio::join!(cluster.open_stream(address, 16), close);
    assert!(matches!(closed, Err(OpenError::Closed { .. })), "{closed:?}");
    let response = async {
        let (mut tcp, _) = listener.accept().await.expect("a connection");
        tcp.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.expect("the peer reads");
        tcp
    };
    let (other, _tcp) = tokio::join!(cluster.open_stream(address, 16), response);
    assert!(matches!(other, Err(OpenError::NotAMember { .. })), "{other:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn opening_a_stream_times_out() {
    let limits = Limits { handshake_timeout: Duration::from_millis(50), ..Limits::default() };
    let node = Plan { limits, ..Plan::new(1) }.start().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    let late = within("the timeout", node.cluster.open_stream(address, 16)).await;
    assert!(matches!(late, Err(OpenError::TimedOut { step: Step::Preface, .. })), "{late:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_are_refused_while_the_queue_is_full() {
    let limits = Limits { incoming_streams: 1, ..Limits::default() };
    let mut node = Plan { limits, ..Plan::new(1) }.start().await;
    let dialler = Plan::new(2).start().await;
    let to = node.cluster.local_address();
    let first = dialler.cluster.open_stream(to, 16).await.expect("the queue is empty");
    let busy = dialler.cluster.open_stream(to, 16).await;
    assert!(matches!(busy, Err(OpenError::Refused { reason: Refusal::Busy, .. })), "{busy:?}");
    let incoming = within("the first", node.streams.recv()).await.expect("it arrives");
    dialler.cluster.open_stream(to, 16).await.expect("the queue is empty again");
    drop((first, incoming));

    node.streams.close();
    while node.streams.recv().await.is_some() {}
    let unserved = dialler.cluster.open_stream(to, 16).await;
    assert!(matches!(unserved, Err(OpenError::Refused { reason: Refusal::UnsupportedKind, .. })), "{unserved:?}");
    let metrics = node.metrics().await;
    assert_eq!((metrics.streams_accepted, metrics.refused_busy, metrics.refused_kind), (2, 1, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs more than one loopback address")]
async fn connections_without_a_preface_are_limited_per_address() {
    let limits =
        Limits { handshakes_per_address: 2, handshake_timeout: Duration::from_millis(300), ..Limits::default() };
    let node = Plan { limits, ..Plan::new(1) }.start().await;
    let to = node.cluster.local_address();

    let mut malformed = TcpStream::connect(to).await.expect("the member listens");
    malformed.write_all(&[b'x'; 48]).await.expect("the member reads");
    node.counts("a malformed preface", |metrics| metrics.prefaces_malformed == 1).await;
    assert_eq!(within("its end", malformed.read(&mut [0; 1])).await.ok(), Some(0), "the connection is still open");

    // These use another loopback address, because the limit is per address.
    let mut silent = Vec::new();
    for _ in 0..5 {
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.bind("127.0.0.2:0".parse().expect("an address")).expect("the loopback has many addresses");
        silent.push(socket.connect(to).await.expect("the member listens"));
    }
    node.counts("replaced connections", |metrics| metrics.connections_crowded_out == 3).await;
    let member = Plan::new(2).seeds([to]).start().await;
    member.sees(2, MemberState::Alive).await;
    member.cluster.open_stream(node.id(), 16).await.expect("members are accepted");
    node.counts("late prefaces", |metrics| metrics.prefaces_late == 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs more than one loopback address")]
async fn silent_connections_do_not_lock_members_out() {
    // The handshakes do not time out during the test.
    let limits = Limits { handshakes: 8, handshake_timeout: Duration::from_secs(60), ..Limits::default() };
    let node = Plan { limits, ..Plan::new(1) }.start().await;
    let to = node.cluster.local_address();
    let mut silent = Vec::new();
    for n in 0..32 {
        let socket = TcpSocket::new_v4().expect("a socket");
        socket
            .bind(format!("127.0.0.{}:0", 2 + n).parse().expect("an address"))
            .expect("the loopback has many addresses");
        silent.push(socket.connect(to).await.expect("the member listens"));
    }
    node.counts("replaced connections", |metrics| metrics.connections_crowded_out == 24).await;
    let member = Plan::new(2).seeds([to]).start().await;
    member.sees(2, MemberState::Alive).await;
    member.cluster.open_stream(node.id(), 16).await.expect("members are accepted");
}

/// With one thread, all connections are accepted before the first preface is read. This needs tokio 1.54, which finds
/// bytes that have already arrived at once.
#[tokio::test]
async fn prefaces_that_have_arrived_are_read_before_eviction() {
    let (udp, tcp) = bind().await;
    let to = tcp.local_addr().expect("an address");
    let preface = Preface::new(StreamKind::Application(16), ClusterHash::from_name("test"), Uuid::from_u128(2), None);
    let mut callers = Vec::new();
    for _ in 0..40 {
        let mut caller = TcpStream::connect(to).await.expect("the socket listens");
        caller.write_all(&preface.encode()).await.expect("the system buffers it");
        callers.push(caller);
    }
    let node = Plan::new(1).start_on(udp, tcp).await;
    for caller in &mut callers {
        let mut response = [0; PrefaceResponse::LEN];
        within("the answer", caller.read_exact(&mut response)).await.expect("the member answers");
    }
    assert_eq!(node.metrics().await.connections_crowded_out, 0);
}

/// Sends a preface and reads the answer.
async fn send_preface(node: &Node, preface: Preface) -> (TcpStream, PrefaceResponse) {
    let mut tcp = TcpStream::connect(node.cluster.local_address()).await.expect("the member listens");
    tcp.write_all(&preface.encode()).await.expect("the member reads");
    let mut response = [0; PrefaceResponse::LEN];
    within("the answer", tcp.read_exact(&mut response)).await.expect("the member answers");
    (tcp, PrefaceResponse::decode(&response).expect("a valid answer"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exchanges_are_limited_in_number_and_length() {
    let limits = Limits { exchanges: 1, ..Limits::default() };
    let node = Plan { limits, ..Plan::new(1) }.start().await;
    let preface =
        Preface::new(StreamKind::Exchange, ClusterHash::from_name("test"), Uuid::from_u128(2), Some(node.id()));
    let (mut first, response) = send_preface(&node, preface).await;
    assert_eq!((response.result, response.sender), (Ok(VERSIONS.max), node.id()));
    let (_, response) = send_preface(&node, preface).await;
    assert_eq!(response.result, Err(Refusal::Busy));

    first.write_all(&u32::MAX.to_le_bytes()).await.expect("the member reads");
    node.counts("the broken exchange", |metrics| metrics.exchanges_broken == 1).await;
    assert_eq!(within("its end", first.read(&mut [0; 1])).await.ok(), Some(0), "the connection is still open");
    // The place becomes free shortly after the stream is closed.
    within("a free place", async { while send_preface(&node, preface).await.1.result.is_err() {} }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_highest_common_version_is_chosen() {
    let node = Plan::new(1).start().await;
    let preface = Preface::new(StreamKind::Application(16), ClusterHash::from_name("test"), Uuid::from_u128(2), None);
    let both = Preface { versions: VersionRange { min: 1, max: 250 }, ..preface };
    assert_eq!(send_preface(&node, both).await.1.result, Ok(VERSIONS.max));
    let newer = Preface { versions: VersionRange { min: 240, max: 250 }, ..preface };
    let (_, response) = send_preface(&node, newer).await;
    assert_eq!((response.result, response.versions), (Err(Refusal::Version), VERSIONS));
    let reserved = Preface { kind: StreamKind::Reserved(3), ..preface };
    assert_eq!(send_preface(&node, reserved).await.1.result, Err(Refusal::UnsupportedKind));
}
