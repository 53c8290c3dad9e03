//! Encoded messages are decoded again, and arbitrary bytes do not panic.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;
use uuid::Uuid;

use super::message::MAX_ACCUSERS;
use super::*;
use crate::swim::membership::hlc::HlcTimestamp;
use crate::swim::membership::lww::{Incarnation, Removal, RemovalReason};
use crate::swim::{MAX_BROADCAST, MAX_MESSAGE};

const CLUSTER: ClusterHash = ClusterHash::from_bits(7);
const ANY: HlcTimestamp = HlcTimestamp::from_bits(u64::MAX);

fn id() -> impl Strategy<Value = Uuid> {
    (1..u128::MAX).prop_map(Uuid::from_u128)
}

fn timestamp() -> impl Strategy<Value = HlcTimestamp> {
    any::<u64>().prop_map(HlcTimestamp::from_bits)
}

fn address() -> impl Strategy<Value = SocketAddr> {
    let ip = prop_oneof![
        (1..=223_u8, any::<[u8; 3]>()).prop_map(|(a, [b, c, d])| [a, b, c, d].into()),
        any::<u64>().prop_map(|low| std::net::Ipv6Addr::from((0xfd00_u128 << 112) | u128::from(low)).into()),
    ];
    (ip, 1..=u16::MAX).prop_map(|(ip, port): (std::net::IpAddr, u16)| SocketAddr::new(ip, port))
}

fn payload(max: usize) -> impl Strategy<Value = Bytes> {
    prop::collection::vec(any::<u8>(), 0..=max).prop_map(Bytes::from)
}

fn statement() -> impl Strategy<Value = Statement> {
    prop_oneof![
        (id(), timestamp(), any::<u64>(), address(), 1..9_u8, payload(MAX_METADATA)).prop_map(
            |(id, timestamp, boot, address, min, metadata)| Statement::Alive {
                id,
                incarnation: Arc::new(Incarnation {
                    timestamp,
                    boot,
                    address,
                    versions: VersionRange { min, max: 9 },
                    metadata: metadata.as_ref().into()
                }),
            }
        ),
        (id(), timestamp(), prop::collection::vec(id(), 1..=MAX_ACCUSERS))
            .prop_map(|(id, timestamp, by)| Statement::Suspect { id, timestamp, by }),
        (id(), timestamp(), any::<bool>(), any::<u32>()).prop_map(|(id, timestamp, left, age_secs)| {
            Statement::Removed {
                id,
                removal: Removal { timestamp, reason: if left { RemovalReason::Left } else { RemovalReason::Failed } },
                age_secs,
            }
        }),
    ]
}

fn message() -> impl Strategy<Value = Message> {
    prop_oneof![
        (any::<u32>(), id()).prop_map(|(seq, target)| Message::Ping { seq, target }),
        (any::<u32>(), id()).prop_map(|(seq, subject)| Message::Ack { seq, subject }),
        (any::<u32>(), id(), address()).prop_map(|(seq, target, address)| Message::PingReq { seq, target, address }),
        statement().prop_map(Message::Statement),
        (id(), any::<u64>(), any::<u64>(), payload(MAX_BROADCAST))
            .prop_map(|(origin, boot, seq, payload)| Message::Broadcast { origin, boot, seq, payload }),
        (id(), payload(MAX_MESSAGE)).prop_map(|(to, payload)| Message::Direct { to, payload }),
        (any::<u32>(), id()).prop_map(|(seq, subject)| Message::Nack { seq, subject }),
        any::<u64>().prop_map(|sum| Message::Digest { sum }),
        prop::collection::vec(any::<u64>(), 0..40).prop_map(|sums| Message::Buckets { sums }),
        (any::<u16>(), any::<u16>(), prop::collection::vec((id(), any::<u64>()), 0..40))
            .prop_map(|(buckets, bucket, rows)| Message::Hashes { buckets, bucket, rows }),
        prop::collection::vec(id(), 0..40).prop_map(|ids| Message::Want { ids }),
        Just(Message::Sync),
        (any::<u128>(), any::<bool>())
            .prop_map(|(after, complete)| Message::Page { after: Uuid::from_u128(after), complete }),
    ]
}

fn packet(messages: &[Message]) -> Vec<u8> {
    let mut out = encode_header(CLUSTER, Uuid::from_u128(1));
    for message in messages {
        out.extend_from_slice(&message.encode());
    }
    out
}

fn open(bytes: Vec<u8>) -> Result<Envelope, WireError> {
    Envelope::decode(&bytes, CLUSTER, ANY, Vec::new())
}

proptest! {
    #[test]
    fn messages_round_trip(messages in prop::collection::vec(message(), 0..6)) {
        let envelope = open(packet(&messages)).expect("valid");
        prop_assert_eq!((envelope.messages, envelope.implausible), (messages, 0));
    }

    #[test]
    fn arbitrary_bytes_do_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..2_000)) {
        let _ = open(bytes.clone());
        let mut behind_a_head = packet(&[]);
        behind_a_head.extend(bytes);
        let _ = open(behind_a_head);
    }

    #[test]
    fn damaged_packets_do_not_panic(
        messages in prop::collection::vec(message(), 1..4),
        at in any::<prop::sample::Index>(),
        byte: u8,
        cut: bool,
    ) {
        let mut bytes = packet(&messages);
        let at = at.index(bytes.len());
        if cut { bytes.truncate(at) } else { bytes[at] = byte };
        let _ = open(bytes);
    }

    #[test]
    fn frames_are_bounded(head: [u8; FRAME_HEAD]) {
        if let Ok(len) = decode_frame_length(head) {
            prop_assert!(len <= MAX_FRAME);
        }
    }
}

#[test]
fn unknown_types_and_later_fields_are_skipped() {
    let ping = Message::Ping { seq: 1, target: Uuid::from_u128(2) };
    let mut longer = ping.encode();
    longer.extend_from_slice(&[9, 9]);
    longer[1] += 2;
    let mut bytes = packet(&[]);
    bytes.extend_from_slice(&[200, 3, 0, 1, 2, 3]);
    bytes.extend_from_slice(&longer);
    bytes.extend_from_slice(&[201, 0, 0]);
    let envelope = open(bytes).expect("readable");
    assert_eq!(envelope.messages, [ping]);
}

#[test]
fn headers_are_checked() {
    let good = packet(&[]);
    assert!(open(good.clone()).is_ok());
    let with = |at: usize, byte: u8| {
        let mut bytes = good.clone();
        bytes[at] = byte;
        open(bytes).map(|envelope| envelope.sender)
    };
    assert_eq!(with(0, b'X'), Err(WireError::Malformed("magic")));
    assert_eq!(with(2, 9), Err(WireError::Version(9)));
    assert_eq!(with(3, 1), Err(WireError::Malformed("flags")));
    assert_eq!(with(4, 8), Err(WireError::OtherCluster));
    assert!(matches!(open(good[..20].to_vec()), Err(WireError::Short)));
}

#[test]
fn a_timestamp_far_ahead_drops_one_statement_only() {
    let suspect = |timestamp| {
        Message::Statement(Statement::Suspect {
            id: Uuid::from_u128(1),
            timestamp: HlcTimestamp::from_bits(timestamp),
            by: vec![Uuid::from_u128(2)],
        })
    };
    let bytes = packet(&[suspect(11), suspect(10)]);
    let envelope = Envelope::decode(&bytes, CLUSTER, HlcTimestamp::from_bits(10), Vec::new()).expect("readable");
    assert_eq!((envelope.messages, envelope.implausible), (vec![suspect(10)], 1));
}

#[test]
fn unreachable_addresses_are_refused() {
    for address in ["0.0.0.0:1", "127.0.0.1:0", "224.0.0.1:1", "[::]:1", "[ff02::1]:1"] {
        let address = address.parse().expect("an address");
        let bytes = packet(&[Message::PingReq { seq: 1, target: Uuid::from_u128(2), address }]);
        assert!(matches!(open(bytes), Err(WireError::Malformed("address"))), "{address}");
    }
}

#[test]
fn length_constants_are_correct() {
    assert_eq!(packet(&[]).len(), ENVELOPE_HEAD);
    assert_eq!(Message::Ping { seq: 1, target: Uuid::from_u128(2) }.encode().len(), PROBE_LEN);
    let id = Uuid::from_u128(1);
    let suspect = Statement::Suspect { id, timestamp: ANY, by: vec![id; MAX_ACCUSERS] };
    assert_eq!(Message::Statement(suspect).encode().len(), ACCUSATION_LEN);
    let removal = Removal { timestamp: ANY, reason: RemovalReason::Left };
    assert!(Message::Statement(Statement::Removed { id, removal, age_secs: 1 }).encode().len() <= ACCUSATION_LEN);
    let payload = Bytes::from(vec![0; MAX_BROADCAST]);
    assert_eq!(Message::Broadcast { origin: id, boot: 1, seq: 1, payload }.encode().len(), BROADCAST_LEN);
    let incarnation = Arc::new(Incarnation {
        timestamp: ANY,
        boot: 1,
        address: "[fd00::1]:1".parse().expect("an address"),
        versions: VERSIONS,
        metadata: vec![0; MAX_METADATA].into(),
    });
    let longest = Message::Statement(Statement::Alive { id, incarnation }).encode().len();
    assert!(
        2 * longest + PROBE_LEN <= MAX_MESSAGE_BYTES_PER_PACKET,
        "two of the longest statements fit beside a probe"
    );
}

#[test]
fn packets_and_prefaces_keep_their_layout() {
    let (id, other) = (Uuid::from_bytes([0xaa; 16]), Uuid::from_bytes([0xbb; 16]));
    let [v4, v6]: [SocketAddr; 2] = ["192.0.2.1:8051", "[2001:db8::1]:8051"].map(|text| text.parse().unwrap());
    let (timestamp, payload) = (HlcTimestamp::from_bits(3), Bytes::from_static(b"payload"));
    let versions = VersionRange { min: 5, max: 6 };
    let incarnation = Incarnation { timestamp, boot: 4, address: v4, versions, metadata: payload.as_ref().into() };
    let removed = |reason| Statement::Removed { id, removal: Removal { timestamp, reason }, age_secs: 4 };
    let mut section = muster_test_support::formats::Section::new("Gossip");
    for message in [
        Message::Ping { seq: 1, target: id },
        Message::Ack { seq: 1, subject: id },
        Message::PingReq { seq: 1, target: id, address: v6 },
        Message::Statement(Statement::Alive { id, incarnation: Arc::new(incarnation) }),
        Message::Statement(Statement::Suspect { id, timestamp, by: vec![other] }),
        Message::Statement(removed(RemovalReason::Failed)),
        Message::Statement(removed(RemovalReason::Left)),
        Message::Broadcast { origin: id, boot: 1, seq: 2, payload: payload.clone() },
        Message::Direct { to: id, payload },
        Message::Sync,
        Message::Nack { seq: 1, subject: id },
        Message::Digest { sum: 1 },
        Message::Buckets { sums: vec![1, 2] },
        Message::Hashes { buckets: 16, bucket: 2, rows: vec![(id, 3)] },
        Message::Want { ids: vec![id, other] },
        Message::Page { after: id, complete: true },
    ] {
        // A new variant needs a sample above, and does not compile until it has a label here.
        let label = match &message {
            Message::Ping { .. } => "Ping",
            Message::Ack { .. } => "Ack",
            Message::PingReq { .. } => "PingReq",
            Message::Statement(Statement::Alive { .. }) => "Alive",
            Message::Statement(Statement::Suspect { .. }) => "Suspect",
            Message::Statement(Statement::Removed { .. }) => "Removed",
            Message::Broadcast { .. } => "Broadcast",
            Message::Direct { .. } => "Direct",
            Message::Sync => "Sync",
            Message::Nack { .. } => "Nack",
            Message::Digest { .. } => "Digest",
            Message::Buckets { .. } => "Buckets",
            Message::Hashes { .. } => "Hashes",
            Message::Want { .. } => "Want",
            Message::Page { .. } => "Page",
        };
        section.bytes(label, message.encode());
    }
    let cluster = ClusterHash::from_name("muster");
    let mut packet = [&encode_header(cluster, id)[..], &Message::Sync.encode()[..]].concat();
    sum::insert_checksum(&mut packet);
    let preface = Preface::new(StreamKind::Application(17), cluster, id, Some(other));
    section
        .bytes("an unencrypted packet", &packet)
        .bytes("the length of a frame", encode_frame_length(&packet).unwrap())
        .bytes("a preface", preface.encode())
        .bytes("its response", preface.build_response(cluster, other).encode());
    use Refusal::{Busy, OtherCluster, Stopping, UnsupportedKind, Version, WrongMember};
    for refusal in [Version, OtherCluster, WrongMember, UnsupportedKind, Busy, Stopping] {
        section.bytes(&format!("the refusal {refusal:?}"), PrefaceResponse::new_refusal(refusal, other).encode());
    }
    section.assert_reviewed();
}
