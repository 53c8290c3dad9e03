//! Members with keys: they refuse others without an answer, and can change their keys while they run.

use muster_cluster::keyring::{Change, Entry, EntryName, Key, Keyring};
use muster_cluster::runtime::{Limits, Metrics, OpenError, Peer};
use muster_cluster::swim::MemberState;
use muster_cluster::swim::wire::{ClusterHash, Preface, PrefaceResponse, Refusal, StreamKind};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use uuid::Uuid;

use crate::fixture::{DEADLINE, Node, Plan, within};

fn key(byte: u8) -> Key {
    Key::new([byte; 32])
}

fn name(key: &Key) -> EntryName {
    EntryName::Key(key.name())
}

async fn two_with(keys: &Keyring) -> [Node; 2] {
    let first = Plan { keys: keys.clone(), ..Plan::new(1) }.start().await;
    let seed = first.cluster.local_address();
    let second = Plan { keys: keys.clone(), ..Plan::new(2) }.seeds([seed]).start().await;
    first.sees(2, MemberState::Alive).await;
    second.sees(2, MemberState::Alive).await;
    [first, second]
}

/// Waits until both members have received several datagrams. By then, all earlier datagrams have arrived.
async fn exchange_datagrams(nodes: &[Node; 2]) {
    for node in nodes {
        let before = node.metrics().await.datagrams_received;
        node.counts("more datagrams", |metrics| metrics.datagrams_received > before + 5).await;
    }
}

/// Changes the keys of one member after the other, so that they gossip with different keyrings in between.
async fn change_keys(nodes: &[Node; 2], change: Change) {
    for node in nodes {
        node.cluster.replace_keys(&node.cluster.keys().with_change(&change).expect("a valid change"));
        exchange_datagrams(nodes).await;
    }
}

/// Counters that must stay zero among members.
fn broken(metrics: &Metrics) -> [u64; 3] {
    [metrics.swim.bad_seals, metrics.swim.replayed, metrics.streams_bad_seal]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_accept_only_others_with_the_same_key() {
    let mut nodes = two_with(&Keyring::from_key(key(1))).await;
    let to = nodes[0].cluster.local_address();
    let open = Plan::new(3).seeds([to]).start().await;
    let other = Plan { keys: Keyring::from_key(key(2)), ..Plan::new(4) }.seeds([to]).start().await;
    let refused = |metrics: &Metrics| metrics.streams_unsealed > 2 && metrics.streams_unknown_key > 2;
    nodes[0].counts("repeated refusals", refused).await;
    for outsider in [&open, &other] {
        assert_eq!(outsider.cluster.view().members.len(), 1, "{:?}", outsider.cluster.view());
        let closed = outsider.cluster.open_stream(to, 16).await;
        assert!(matches!(closed, Err(OpenError::Closed { .. })), "{closed:?}");
    }
    for node in &nodes {
        assert_eq!(node.cluster.view().members.len(), 2, "{:?}", node.cluster.view());
        let metrics = node.metrics().await;
        assert_eq!(broken(&metrics), [0; 3], "{metrics:?}");
    }
    let metrics = nodes[1].metrics().await;
    assert_eq!(
        metrics.swim.unsealed + metrics.swim.unknown_keys,
        0,
        "the others have contacted the second member: {metrics:?}"
    );

    let mut stream = nodes[1].cluster.open_stream(nodes[0].id(), 16).await.expect("members are accepted");
    assert!(stream.is_encrypted());
    let mut incoming = within("the stream", nodes[0].streams.recv()).await.expect("it arrives").stream;
    assert!(incoming.is_encrypted());
    stream.write_all(b"secret").await.expect("the peer reads");
    stream.shutdown().await.expect("the peer reads");
    let mut heard = Vec::new();
    within("the written bytes", incoming.read_to_end(&mut heard)).await.expect("no error");
    assert_eq!(heard, b"secret");
}

/// Sends bytes and returns the answer.
async fn answer_to(node: &Node, bytes: &[u8]) -> Vec<u8> {
    let mut tcp = TcpStream::connect(node.cluster.local_address()).await.expect("the member listens");
    tcp.write_all(bytes).await.expect("the member reads");
    // An accepted stream stays open after the answer.
    let mut heard = Vec::new();
    let mut tcp = tcp.take(PrefaceResponse::LEN as u64);
    within("an answer or the end of the stream", tcp.read_to_end(&mut heard)).await.expect("no error");
    heard
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_without_a_key_get_no_answer() {
    let mine = key(1);
    let sealed = Plan { keys: Keyring::from_key(mine.clone()), ..Plan::new(1) }.start().await;
    let open = Plan::new(2).start().await;
    let cluster = ClusterHash::from_name("test");
    for byte in 0..=u8::MAX {
        let kind = StreamKind::from_byte(byte);
        let to = |node: &Node| Preface::new(kind, cluster, Uuid::from_u128(9), Some(node.id())).encode();
        assert_eq!(answer_to(&sealed, &to(&sealed)).await, b"", "{kind:?}");
        assert_eq!(
            answer_to(&open, &to(&open)).await.len(),
            PrefaceResponse::LEN,
            "a member without keys answers, {kind:?}"
        );
    }
    let metrics = sealed.metrics().await;
    assert_eq!((metrics.streams_unsealed, metrics.streams_accepted, metrics.exchanges_accepted), (256, 0, 0));

    // An attacker can read the name of the key on the wire.
    let EntryName::Key(known) = name(&mine) else { panic!("a key has a name") };
    let hex = known.to_string();
    let known = (0..8).map(|at| u8::from_str_radix(&hex[2 * at..2 * at + 2], 16).expect("hex"));
    let head = |name: &[u8]| {
        let hash = cluster.to_bits().to_le_bytes();
        [b"MSTS\x01\0\0\0".as_slice(), &hash, name, &[9; 96]].concat()
    };
    assert_eq!(answer_to(&sealed, &head(&known.collect::<Vec<_>>())).await, b"");
    assert_eq!(answer_to(&sealed, &head(&[0; 8])).await, b"");
    let metrics = sealed.metrics().await;
    assert_eq!((metrics.streams_bad_seal, metrics.streams_unknown_key), (1, 1), "{metrics:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_request_of_release_3_8_is_refused() {
    let node = Plan::new(1).start().await;
    let request = Preface::new(StreamKind::from_byte(2), ClusterHash::from_name("test"), Uuid::from_u128(9), None);
    let response = answer_to(&node, &request.encode()).await;
    let response = PrefaceResponse::decode(response.as_slice().try_into().expect("one response"));
    assert_eq!(response.expect("a valid response").result, Err(Refusal::UnsupportedKind));
}

/// The length of the first message of an encrypted stream: head, ephemeral key, preface and tag.
const FIRST: usize = 24 + 32 + Preface::LEN + 16;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replayed_prefaces_do_not_lock_members_out() {
    // The handshakes do not time out during the test.
    let limits = Limits { incoming_streams: 4, handshake_timeout: 3 * DEADLINE, ..Limits::default() };
    let keys = Keyring::from_key(key(1));
    let mut node = Plan { keys: keys.clone(), limits, ..Plan::new(1) }.start().await;
    let to = node.cluster.local_address();
    let member = Plan { keys, ..Plan::new(2) }.start().await;
    // An attacker between the members records the encrypted preface.
    let attacker = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = attacker.local_addr().expect("an address");
    let mut first = [0; FIRST];
    let record = async {
        let (mut tcp, _) = attacker.accept().await.expect("a connection");
        tcp.read_exact(&mut first).await.expect("the first bytes");
    };
    let meant_for = Peer::Member { id: node.id(), address };
    let (cut, ()) = tokio::join!(member.cluster.open_stream(meant_for, 16), record);
    assert!(cut.is_err(), "the attacker cannot answer");

    let mut replays = Vec::new();
    for _ in 0..12 {
        let mut replay = TcpStream::connect(to).await.expect("the member listens");
        replay.write_all(&first).await.expect("the member reads");
        within("an answer", replay.read_exact(&mut [0; 1])).await.expect("the preface is valid");
        replays.push(replay);
    }
    member.cluster.open_stream(to, 17).await.expect("members are accepted");
    let incoming = within("the stream", node.streams.recv()).await.expect("it arrives");
    assert_eq!((incoming.kind, incoming.from), (17, member.id()));
    assert_eq!(node.metrics().await.streams_accepted, 1, "a replay was accepted");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_change_while_members_run() {
    let old = key(1);
    let new = key(2);
    let mut nodes = two_with(&Keyring::from_key(old.clone())).await;
    let mut on_old = nodes[1].cluster.open_stream(nodes[0].id(), 16).await.expect("it opens");
    let mut far = within("the stream", nodes[0].streams.recv()).await.expect("it arrives").stream;
    change_keys(&nodes, Change::Add(Entry::Key(new.clone()))).await;
    change_keys(&nodes, Change::Use(name(&new))).await;
    on_old.write_all(b"on").await.expect("the old key is still valid");
    let mut two = [0; 2];
    within("the written bytes", far.read_exact(&mut two)).await.expect("the old key is still valid");

    change_keys(&nodes, Change::Remove(name(&old))).await;
    within("its end", far.read(&mut two)).await.expect_err("the key was removed");
    within("its end", on_old.read(&mut two)).await.expect_err("the key was removed");
    on_old.write_all(b"off").await.expect_err("the key was removed");
    nodes[1].cluster.open_stream(nodes[0].id(), 16).await.expect("the new key is valid");

    exchange_datagrams(&nodes).await;
    for node in &nodes {
        node.sees(2, MemberState::Alive).await;
        let metrics = node.metrics().await;
        assert_eq!(broken(&metrics), [0; 3], "{metrics:?}");
        assert_eq!((metrics.swim.unknown_keys, metrics.streams_unknown_key), (0, 0), "{metrics:?}");
    }
}
