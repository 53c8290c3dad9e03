//! Single steps of the core, and arbitrary inputs. `tests/swim` and `testdata/` contain whole scenarios.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;
use uuid::Uuid;

use super::membership::lww::{Incarnation, Removal, RemovalReason};
use super::wire::{self, Envelope, Message, Statement};
use super::*;
use crate::time::Wall;

const START: u64 = 1_800_000_000_000;

pub(crate) fn now(ms: u64) -> Now {
    Now { mono: Mono::new(Duration::from_millis(ms)), wall: Wall::from_millis(START + ms) }
}

/// 2026-01-01, in milliseconds since 1970.
const BIRTH: u64 = 1_767_225_600_000;

pub(crate) fn id(number: u128) -> Uuid {
    Uuid::from_u128(number)
}

pub(crate) fn address(number: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, number], 7_000))
}

pub(crate) fn identity(number: u8) -> Identity {
    Identity {
        id: id(number.into()),
        boot: number.into(),
        address: address(number),
        metadata: Bytes::new(),
        last_timestamp: HlcTimestamp::ZERO,
    }
}

pub(crate) fn member() -> Swim {
    Swim::new(Config::lan("test"), identity(1), 1, now(0)).expect("a sound configuration")
}

#[test]
fn a_last_timestamp_far_ahead_is_refused() {
    let year = 365 * 24 * 3_600_000;
    let held = |years: u64| Identity {
        last_timestamp: HlcTimestamp::from_wall(Wall::from_millis(BIRTH + years * year)),
        ..identity(1)
    };
    let start =
        |years| Swim::new(Config::lan("test"), held(years), 1, Now { wall: Wall::from_millis(BIRTH), ..now(0) });
    assert!(start(9).is_ok());
    let refused = start(11).expect_err("it is eleven years ahead");
    assert!(refused.to_string().contains("ten years ahead"), "{refused}");
}

pub(crate) fn outputs(swim: &mut Swim) -> Vec<Output> {
    std::iter::from_fn(|| swim.poll()).collect()
}

pub(crate) fn persist(swim: &mut Swim, at: Now) -> Vec<Output> {
    let mut all = Vec::new();
    loop {
        let some = outputs(swim);
        if some.is_empty() {
            return all;
        }
        for output in &some {
            if let Output::PersistTimestamp { timestamp } = output {
                swim.handle(at, Input::TimestampPersisted { timestamp: *timestamp }).expect("never refused");
            }
        }
        all.extend(some);
    }
}

pub(crate) fn packet(sender: u128, messages: &[Message]) -> Bytes {
    let mut out = wire::encode_header(wire::ClusterHash::from_name("test"), id(sender));
    for message in messages {
        out.extend_from_slice(&message.encode());
    }
    out.into()
}

fn datagram(sender: u8, packet: &[u8]) -> Input {
    let mut bytes = packet.to_vec();
    if bytes.len() >= wire::ENVELOPE_HEAD {
        wire::sum::insert_checksum(&mut bytes);
    }
    Input::Datagram { from: address(sender), bytes: bytes.into() }
}

pub(crate) fn alive(number: u8, timestamp: HlcTimestamp) -> Message {
    Message::Statement(Statement::Alive {
        id: id(number.into()),
        incarnation: Arc::new(Incarnation {
            timestamp,
            boot: number.into(),
            address: address(number),
            versions: wire::VERSIONS,
            metadata: Box::default(),
        }),
    })
}

pub(crate) fn tell(swim: &mut Swim, at: Now, sender: u8, messages: &[Message]) {
    let bytes = packet(sender.into(), messages);
    swim.handle(at, datagram(sender, &bytes)).expect("never refused");
    swim.check_invariants().expect("sound");
}

/// A member that knows member 2.
pub(crate) fn acquainted() -> Swim {
    let mut swim = member();
    persist(&mut swim, now(0));
    tell(&mut swim, now(1), 2, &[alive(2, HlcTimestamp::from_wall(now(0).wall))]);
    persist(&mut swim, now(1));
    swim
}

#[test]
fn nothing_is_sent_before_the_timestamp_is_persisted() {
    let mut swim = member();
    let first = outputs(&mut swim);
    let [Output::PersistTimestamp { timestamp }] = first.as_slice() else { panic!("{first:?}") };
    tell(&mut swim, now(1), 2, &[alive(2, *timestamp), Message::Ping { seq: 7, target: id(1) }]);
    for ms in (0..20_000).step_by(100) {
        swim.handle(now(ms), Input::Tick).expect("never refused");
    }
    let said = outputs(&mut swim);
    assert!(!said.iter().any(|output| matches!(output, Output::Datagram { .. })), "{said:?}");
    assert_eq!(swim.member(id(1)), None);
    let wrong = HlcTimestamp::from_bits(timestamp.to_bits() + 1);
    swim.handle(now(20_000), Input::TimestampPersisted { timestamp: wrong }).expect("never refused");
    assert_eq!(swim.member(id(1)), None, "this is not the requested stamp");
    swim.handle(now(20_000), Input::TimestampPersisted { timestamp: *timestamp }).expect("never refused");
    assert_eq!(swim.member(id(1)).map(|own| own.incarnation), Some(*timestamp));
}

#[test]
fn a_member_that_left_ignores_packets() {
    let mut swim = acquainted();
    swim.handle(now(10), Input::Leave).expect("never refused");
    let goodbye = outputs(&mut swim).into_iter().find_map(|output| match output {
        Output::Datagram { bytes, .. } => Some(bytes),
        _ => None,
    });
    let max_plausible = HlcTimestamp::from_bits(u64::MAX);
    let goodbye = Envelope::decode(&goodbye.expect("said"), swim.cluster, max_plausible, Vec::new()).expect("sound");
    let Some(Message::Ping { seq, .. }) = goodbye.messages.first() else { panic!("it begins with a ping") };
    // The confirmation, and other messages behind it in the same packet.
    let late = Message::Direct { to: id(1), payload: "late".into() };
    let lost = Message::Statement(Statement::new_suspicion(id(1), HlcTimestamp::from_wall(now(20).wall), id(2)));
    let word = [Message::Ack { seq: *seq, subject: id(2) }, alive(3, HlcTimestamp::from_wall(now(5).wall)), late, lost];
    tell(&mut swim, now(20), 2, &word);
    assert_eq!(outputs(&mut swim), [Output::Event(Event::LeaveDone { heard_by: 1 })]);
    assert_eq!(swim.next_deadline(), None);
}

#[test]
fn only_the_first_request_of_a_packet_is_answered() {
    let ping = Message::Ping { seq: 7, target: id(1) };
    let relay = Message::PingReq { seq: 7, target: id(3), address: address(3) };
    let full = wire::MAX_MESSAGE_BYTES_PER_PACKET / ping.encode().len();
    let longest = 65_000 / ping.encode().len();
    for (question, times, answers) in [(&ping, 1, 1), (&ping, full, 1), (&relay, 40, 1), (&ping, longest, 0)] {
        let mut swim = acquainted();
        tell(&mut swim, now(2), 2, &vec![question.clone(); times]);
        let sent = outputs(&mut swim).into_iter().filter(|output| matches!(output, Output::Datagram { .. })).count();
        assert_eq!(sent, answers, "to {times} times {question:?}");
        let stats = swim.stats();
        let dropped = if answers == 0 { (1, 0) } else { (0, times as u64 - 1) };
        assert_eq!((stats.malformed, stats.overloaded), dropped);
    }
}

#[test]
fn long_payloads_and_bad_addresses_are_refused() {
    let mut swim = acquainted();
    let long = Bytes::from(vec![0; MAX_BROADCAST + 1]);
    let too_large = |refused| matches!(refused, Err(Refused::TooLarge { .. }));
    assert!(too_large(swim.handle(now(2), Input::Broadcast(long.clone()))));
    assert!(too_large(swim.handle(now(2), Input::Message { to: id(2), payload: long.clone() })));
    assert!(too_large(swim.handle(now(2), Input::Metadata(long.clone()))));
    let non_member = swim.handle(now(2), Input::Message { to: id(9), payload: Bytes::new() });
    assert_eq!(non_member, Err(Refused::UnknownMember(id(9))));
    let nowhere = SocketAddr::from(([0, 0, 0, 0], 1));
    assert_eq!(swim.handle(now(2), Input::Address(nowhere)), Err(Refused::Unreachable(nowhere)));
    let fits = long.slice(1..);
    assert_eq!(swim.handle(now(2), Input::Broadcast(fits.clone())), Ok(()));
    assert_eq!(swim.handle(now(2), Input::Message { to: id(2), payload: fits }), Ok(()));
    assert_eq!(swim.handle(now(2), Input::Leave), Ok(()));
    assert_eq!(swim.handle(now(2), Input::Broadcast(Bytes::new())), Err(Refused::Leaving));
}

#[test]
fn a_refutation_has_a_higher_timestamp() {
    let mut swim = acquainted();
    let ours = swim.member(id(1)).expect("we are there").incarnation;
    let far = HlcTimestamp::from_wall(Wall::from_millis(START + 1_000_000_000));
    for timestamp in [ours, far] {
        let removal = Removal { timestamp, reason: RemovalReason::Failed };
        let removed = Statement::Removed { id: id(1), removal, age_secs: 0 };
        tell(&mut swim, now(3), 2, &[Message::Statement(removed)]);
        let said = persist(&mut swim, now(3));
        let own = swim.member(id(1)).expect("we are there");
        assert!(own.incarnation > timestamp);
        assert_eq!(own.state, MemberState::Alive);
        assert!(said.iter().any(|output| matches!(output, Output::Datagram { to, .. } if *to == address(2))));
    }
    assert_eq!(swim.stats().drifted_timestamps, 1);
    assert!(swim.is_rolled_back(), "only this member issues its stamps");
}

#[test]
fn one_timestamp_is_written_at_a_time() {
    let mut swim = acquainted();
    for text in ["a", "b", "c"] {
        swim.handle(now(2), Input::Metadata(Bytes::from(text))).expect("it fits");
    }
    let timestamps =
        outputs(&mut swim).into_iter().filter(|output| matches!(output, Output::PersistTimestamp { .. })).count();
    assert_eq!(timestamps, 1);
}

#[test]
fn the_table_is_bounded() {
    let mut swim = member();
    swim.max_members = 3;
    persist(&mut swim, now(0));
    for number in 2..10 {
        tell(&mut swim, now(1), 2, &[alive(number, HlcTimestamp::from_wall(now(0).wall))]);
    }
    assert_eq!(swim.members().len(), 3);
    assert_eq!(swim.stats().members_refused, 6);
}

#[test]
fn a_suspended_process_suspects_no_one_afterwards() {
    let mut swim = acquainted();
    let mut at = 2;
    // Until there is a running probe.
    while !swim.stats().packets_sent.eq(&2) {
        at += 10;
        swim.handle(now(at), Input::Tick).expect("never refused");
        assert!(at < 5_000, "no probe was sent");
    }
    swim.handle(now(at + 60_000), Input::Tick).expect("never refused");
    assert_eq!(swim.member(id(2)).map(|member| member.state), Some(MemberState::Alive));
}

fn hostile() -> impl Strategy<Value = Message> {
    let timestamp =
        prop_oneof![any::<u64>(), (0..5_u64).prop_map(|by| (START << 16) + by)].prop_map(HlcTimestamp::from_bits);
    let number = 1..5_u8;
    prop_oneof![
        (number.clone(), timestamp.clone(), any::<u64>()).prop_map(|(number, timestamp, boot)| {
            Message::Statement(Statement::Alive {
                id: id(number.into()),
                incarnation: Arc::new(Incarnation {
                    timestamp,
                    boot,
                    address: address(number),
                    versions: wire::VERSIONS,
                    metadata: Box::default(),
                }),
            })
        }),
        (number.clone(), timestamp.clone()).prop_map(|(number, timestamp)| {
            Message::Statement(Statement::new_suspicion(id(number.into()), timestamp, id(2)))
        }),
        (number.clone(), timestamp, any::<bool>(), any::<u32>()).prop_map(|(number, timestamp, left, age_secs)| {
            let reason = if left { RemovalReason::Left } else { RemovalReason::Failed };
            Message::Statement(Statement::Removed {
                id: id(number.into()),
                removal: Removal { timestamp, reason },
                age_secs,
            })
        }),
        (any::<u32>(), number.clone()).prop_map(|(seq, number)| Message::Ping { seq, target: id(number.into()) }),
        (any::<u32>(), number.clone()).prop_map(|(seq, number)| Message::Ack { seq, subject: id(number.into()) }),
        (any::<u32>(), number.clone()).prop_map(|(seq, number)| Message::PingReq {
            seq,
            target: id(number.into()),
            address: address(number),
        }),
        (any::<u32>(), number.clone()).prop_map(|(seq, number)| Message::Nack { seq, subject: id(number.into()) }),
        (number, any::<u64>(), any::<u64>()).prop_map(|(number, boot, seq)| Message::Broadcast {
            origin: id(number.into()),
            boot,
            seq,
            payload: Bytes::new(),
        }),
        any::<u64>().prop_map(|sum| Message::Digest { sum }),
        prop::collection::vec(any::<u64>(), 0..40).prop_map(|sums| Message::Buckets { sums }),
        Just(Message::Buckets { sums: vec![7; 16] }),
        (0..40_u16, 0..40_u16, prop::collection::vec((1..5_u8, any::<u64>()), 0..8)).prop_map(
            |(buckets, bucket, rows)| Message::Hashes {
                buckets,
                bucket,
                rows: rows.into_iter().map(|(number, hash)| (id(number.into()), hash)).collect(),
            }
        ),
        prop::collection::vec(1..5_u8, 0..8)
            .prop_map(|ids| Message::Want { ids: ids.into_iter().map(|number| id(number.into())).collect() }),
        Just(Message::Sync),
    ]
}

proptest! {
    /// Valid messages in any order, in packets and frames, break no invariant.
    #[test]
    fn arbitrary_messages_keep_the_invariants(
        words in prop::collection::vec((prop::collection::vec(hostile(), 0..8), 1..5_u8, 0..3_u8, 0..3_000_u64), 0..40),
    ) {
        let mut swim = acquainted();
        let mut at = 2;
        for (number, (messages, sender, channel, later)) in words.into_iter().enumerate() {
            at += later;
            let bytes = packet(sender.into(), &messages);
            let input = match channel {
                0 => datagram(sender, &bytes),
                1 => Input::Frame { stream: StreamId::Dialled(number as u64), bytes },
                _ => {
                    let mut frame = packet(sender.into(), &[Message::Sync]).to_vec();
                    frame.extend_from_slice(&bytes[wire::ENVELOPE_HEAD..]);
                    Input::Frame { stream: StreamId::Accepted(number as u64), bytes: frame.into() }
                }
            };
            prop_assert_eq!(swim.handle(now(at), input), Ok(()));
            for output in persist(&mut swim, now(at)) {
                if let Output::Datagram { bytes, .. } = output {
                    prop_assert!(bytes.len() + wire::SEAL_OVERHEAD <= wire::PACKET_BUDGET);
                }
            }
            prop_assert_eq!(swim.check_invariants(), Ok(()));
            prop_assert_eq!(swim.member(id(1)).map(|own| own.state), Some(MemberState::Alive));
        }
    }

    #[test]
    fn arbitrary_bytes_keep_the_invariants(bytes in prop::collection::vec(any::<u8>(), 0..300), inside: bool) {
        let mut swim = acquainted();
        let mut packet = if inside { packet(2, &[]).to_vec() } else { Vec::new() };
        packet.extend(bytes);
        let packet = Bytes::from(packet);
        for input in [
            datagram(2, &packet),
            Input::Frame { stream: StreamId::Accepted(1), bytes: packet.clone() },
        ] {
            prop_assert_eq!(swim.handle(now(2), input), Ok(()));
            prop_assert_eq!(swim.check_invariants(), Ok(()));
        }
    }
}
