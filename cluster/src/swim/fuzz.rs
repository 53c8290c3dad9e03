//! The fuzz target for the whole SWIM state machine. The fuzzer's bytes determine the inputs, their timing, and when a
//! timestamp is reported as persisted.
//!
//! Random bytes rarely form a valid packet, so the target also builds well-formed packets from a small set of members,
//! timestamps and probe sequence numbers.

use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;
use uuid::Uuid;

use super::gossip::seal::PacketCrypto;
use super::membership::lww::{Incarnation, Removal, RemovalReason};
use super::wire::fuzz::prepend_valid_header;
use super::wire::{MAX_FRAME, Message, PACKET_BUDGET, PACKET_HEAD, Statement, VERSIONS, sum};
use super::{Config, Event, HlcTimestamp, Identity, Input, MemberState, Output, Parameters, StreamId, Swim};
use crate::keyring::{KEY_LEN, Key, Keyring};
use crate::time::{Mono, Now, Wall};

/// The maximum number of steps in one run. Any remaining fuzzer bytes are ignored.
const MAX_STEPS: usize = 200;

/// The number of distinct member ids in generated messages. It exceeds the table's capacity, to test a full table.
const IDS: u8 = 24;

/// The maximum number of outputs of one step.
const MAX_OUTPUTS_PER_STEP: usize = 4_096;

/// The wall clock at the start, in milliseconds since 1970.
const START_WALL_MS: u64 = 1_750_000_000_000;

/// A reader that turns the fuzzer's bytes into inputs. It yields zeros once the bytes run out.
struct FuzzInput<'a>(&'a [u8]);

impl<'a> FuzzInput<'a> {
    fn next_u8(&mut self) -> u8 {
        let Some((first, rest)) = self.0.split_first() else { return 0 };
        self.0 = rest;
        *first
    }

    fn next_u16(&mut self) -> u16 {
        u16::from_le_bytes([self.next_u8(), self.next_u8()])
    }

    fn next_bytes(&mut self) -> &'a [u8] {
        let len = usize::from(self.next_u16()) % 2_048;
        let (head, rest) = self.0.split_at(len.min(self.0.len()));
        self.0 = rest;
        head
    }

    fn next_id(&mut self) -> Uuid {
        Uuid::from_u128(u128::from(self.next_u8() % IDS) + 1)
    }

    fn next_address(&mut self) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, self.next_u8() % IDS + 1], 7_000))
    }

    /// Returns a timestamp that is usually close to the start of the run, and occasionally arbitrary.
    fn next_timestamp(&mut self) -> HlcTimestamp {
        match self.next_u8() {
            255 => HlcTimestamp::from_bits(u64::from_le_bytes([0; 8].map(|_| self.next_u8()))),
            near => HlcTimestamp::from_bits((START_WALL_MS << 16) + u64::from(near)),
        }
    }

    fn next_message(&mut self, numbers: &[u32]) -> Message {
        // Usually reuse the sequence number of a probe that the member really sent, so that acks can match.
        let seq = match self.next_u8() {
            255 => u32::from(self.next_u16()),
            place => numbers.get(usize::from(place) % numbers.len().max(1)).copied().unwrap_or_default(),
        };
        match self.next_u8() % 10 {
            0 => Message::Ping { seq, target: self.next_id() },
            1 => Message::Ack { seq, subject: self.next_id() },
            2 => Message::PingReq { seq, target: self.next_id(), address: self.next_address() },
            3 => {
                let id = self.next_id();
                let timestamp = self.next_timestamp();
                let boot = self.next_u8().into();
                let address = self.next_address();
                let metadata = self.next_bytes();
                let metadata = metadata.get(..metadata.len().min(512)).unwrap_or_default().into();
                let incarnation = Incarnation { timestamp, boot, address, versions: VERSIONS, metadata };
                Message::Statement(Statement::Alive { id, incarnation: Arc::new(incarnation) })
            }
            4 => {
                let id = self.next_id();
                let timestamp = self.next_timestamp();
                let by = (0..=self.next_u8() % 8).map(|_| self.next_id()).collect();
                Message::Statement(Statement::Suspect { id, timestamp, by })
            }
            5 => {
                let reason = if self.next_u8() < 128 { RemovalReason::Failed } else { RemovalReason::Left };
                let id = self.next_id();
                let timestamp = self.next_timestamp();
                let removal = Removal { timestamp, reason };
                Message::Statement(Statement::Removed { id, removal, age_secs: self.next_u16().into() })
            }
            6 => Message::Nack { seq, subject: self.next_id() },
            7 => Message::Sync,
            8 => Message::Direct { to: self.next_id(), payload: Bytes::new() },
            _ => {
                let origin = self.next_id();
                let boot = self.next_u8().into();
                let seq = self.next_u8().into();
                Message::Broadcast { origin, boot, seq, payload: Bytes::new() }
            }
        }
    }

    fn next_packet(&mut self, numbers: &[u32]) -> Bytes {
        let sender = self.next_id();
        let body: Vec<u8> = (0..self.next_u8() % 8).flat_map(|_| self.next_message(numbers).encode()).collect();
        prepend_valid_header(sender, &body)
    }

    fn next_stream_id(&mut self) -> StreamId {
        match self.next_u8() {
            low @ 0..128 => StreamId::Dialled(u64::from(low) % 16),
            high => StreamId::Accepted(u64::from(high) % 16),
        }
    }
}

fn copy_with_checksum(packet: &[u8]) -> Bytes {
    let mut packet = packet.to_vec();
    sum::insert_checksum(&mut packet);
    packet.into()
}

/// Encrypts and decrypts a packet. A changed, repeated or forged packet must be rejected.
pub(crate) fn fuzz_packet_encryption(data: &[u8]) {
    // Cache the key, because deriving it takes longer than the rest of this function.
    static KEY: LazyLock<Key> = LazyLock::new(|| Key::new([7; KEY_LEN]));
    let ring = || Keyring::from_key(KEY.clone());
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
    let mut sealing = PacketCrypto::default();
    let mut opening = PacketCrypto::default();
    sealing.set_keyring(ring(), 1, &mut rng);
    opening.set_keyring(ring(), 2, &mut rng);
    let [place, change, body @ ..] = data else { return };
    let packet = prepend_valid_header(Uuid::from_u128(2), body);
    let receiver = (change % 2 == 0).then_some(2);
    let mut sealed = packet.to_vec();
    sealing.seal_packet(&mut sealed, receiver);
    let mut open = |packet: &[u8]| {
        let mut opened = Vec::new();
        opening.open_packet(packet, 2, &mut opened).map(|_| opened)
    };
    let mut changed = sealed.clone();
    let at = usize::from(*place) * 7 % changed.len();
    changed[at] ^= change | 1;
    assert!(open(&changed).is_err(), "accepted a packet in which byte {at} was changed");
    assert_eq!(open(&sealed), Ok(packet.to_vec()));
    assert!(open(&sealed).is_err(), "accepted a replayed packet");
    let mut forged = sealed;
    forged.truncate(PACKET_HEAD + crate::keyring::KeyName::LEN);
    forged.extend_from_slice(body);
    assert!(open(&forged).is_err(), "accepted a forged packet");
}

/// The state machine under test, with its simulated clock and disk.
struct FuzzHarness {
    swim: Swim,
    now: Now,
    /// The timestamp that is being written to disk.
    pending: Option<HlcTimestamp>,
    /// The highest timestamp that the state machine has requested.
    highest: HlcTimestamp,
    /// The sequence numbers of recent probes, taken from the packets that the member sent.
    probe_seqs: Vec<u32>,
    leave_requested: bool,
    /// Whether [`Event::LeaveDone`] was emitted.
    leave_done: bool,
}

/// Feeds the state machine the inputs encoded in `data`, and checks its invariants after each input.
pub(crate) fn fuzz_state_machine(data: &[u8]) {
    let mut script = FuzzInput(data);
    let parameters = Parameters { tombstone_ttl: Duration::from_secs(60), ..Parameters::LOCAL };
    let config = Config::lan("fuzz").with_parameters(parameters);
    let id = Uuid::from_u128(1);
    let address = SocketAddr::from(([10, 0, 0, 1], 7_000));
    let last_timestamp =
        if script.next_u8() < 128 { HlcTimestamp::ZERO } else { HlcTimestamp::from_bits((START_WALL_MS << 16) - 1) };
    let identity = Identity { id, boot: 1, address, metadata: Bytes::new(), last_timestamp };
    let now = Now { mono: Mono::ZERO, wall: Wall::from_millis(START_WALL_MS) };
    let Ok(mut swim) = Swim::new(config, identity, script.next_u8().into(), now) else { return };
    swim.max_members = 16;
    let mut world = FuzzHarness {
        swim,
        now,
        pending: None,
        highest: last_timestamp,
        probe_seqs: Vec::new(),
        leave_requested: false,
        leave_done: false,
    };
    world.check_outputs();
    for _ in 0..MAX_STEPS {
        if script.0.is_empty() {
            break;
        }
        world.feed_next_input(&mut script);
    }
}

impl FuzzHarness {
    fn feed_next_input(&mut self, script: &mut FuzzInput<'_>) {
        let input = match script.next_u8() % 16 {
            0..=2 => {
                self.now.mono = self.now.mono + Duration::from_millis(script.next_u16().into());
                Input::Tick
            }
            3 => {
                // The wall clock jumps.
                let by = u64::from(script.next_u16()) * 1_000;
                let wall = self.now.wall.as_millis();
                self.now.wall = Wall::from_millis(if by % 2_000 == 0 { wall + by } else { wall.saturating_sub(by) });
                Input::Tick
            }
            4 => Input::Datagram { from: script.next_address(), bytes: Bytes::copy_from_slice(script.next_bytes()) },
            5 => {
                let sender = script.next_id();
                Input::Datagram {
                    from: script.next_address(),
                    bytes: copy_with_checksum(&prepend_valid_header(sender, script.next_bytes())),
                }
            }
            6..=8 => Input::Datagram {
                from: script.next_address(),
                bytes: copy_with_checksum(&script.next_packet(&self.probe_seqs)),
            },
            9 => {
                let sender = script.next_id();
                Input::Frame {
                    stream: script.next_stream_id(),
                    bytes: prepend_valid_header(sender, script.next_bytes()),
                }
            }
            10 | 11 => Input::Frame { stream: script.next_stream_id(), bytes: script.next_packet(&self.probe_seqs) },
            12 => Input::StreamClosed { stream: script.next_stream_id() },
            13 => match self.pending.take() {
                Some(timestamp) => Input::TimestampPersisted { timestamp },
                None => Input::TimestampPersisted { timestamp: script.next_timestamp() },
            },
            14 => Input::Seeds((0..script.next_u8() % 80).map(|_| script.next_address()).collect()),
            _ => match script.next_u8() {
                0..64 => Input::Metadata(Bytes::copy_from_slice(script.next_bytes())),
                64..128 => Input::Broadcast(Bytes::copy_from_slice(script.next_bytes())),
                128..192 => {
                    Input::Message { to: script.next_id(), payload: Bytes::copy_from_slice(script.next_bytes()) }
                }
                192..200 => Input::Keys(Keyring::default()),
                200..208 => Input::Keys(Keyring::from_key(Key::new([7; KEY_LEN]))),
                208..254 => Input::Address(script.next_address()),
                _ => {
                    self.leave_requested = true;
                    Input::Leave
                }
            },
        };
        let foreign = matches!(input, Input::Datagram { .. } | Input::Frame { .. });
        let answer = self.swim.handle(self.now, input);
        assert!(!foreign || answer.is_ok(), "an input from the network was refused: {answer:?}");
        self.check_outputs();
        if let Err(broken) = self.swim.check_invariants() {
            panic!("{broken}");
        }
        let own = self.swim.member(self.swim.id()).map(|own| own.state);
        assert!(
            self.leave_requested || own.is_none_or(|state| state == MemberState::Alive),
            "the member sees itself as {own:?}"
        );
    }

    fn check_outputs(&mut self) {
        let mut outputs = 0;
        while let Some(output) = self.swim.poll() {
            outputs += 1;
            assert!(outputs <= MAX_OUTPUTS_PER_STEP, "too many outputs in one step");
            let closes = matches!(output, Output::CloseStream { .. });
            assert!(!self.leave_done || closes, "output after the member left: {output:?}");
            self.leave_done |= matches!(output, Output::Event(Event::LeaveDone { .. }));
            match output {
                Output::Datagram { bytes, .. } => {
                    assert!(bytes.len() <= PACKET_BUDGET, "oversized datagram of {} bytes", bytes.len());
                    self.record_probe_seq(&bytes);
                }
                Output::OpenStream { frame, .. }
                | Output::ProbeStream { frame, .. }
                | Output::SendFrame { frame, .. } => assert!(frame.len() <= MAX_FRAME),
                Output::PersistTimestamp { timestamp } => {
                    assert!(timestamp > self.highest, "timestamp {timestamp:?} is not above {:?}", self.highest);
                    self.highest = timestamp;
                    self.pending = Some(timestamp);
                }
                Output::CloseStream { .. } | Output::Event(_) => {}
            }
        }
    }

    /// Records the sequence number of the ping or ack at the beginning of a packet.
    fn record_probe_seq(&mut self, packet: &[u8]) {
        let Some([a, b, c, d]) = packet.get(super::wire::ENVELOPE_HEAD + 3..).and_then(|rest| rest.first_chunk())
        else {
            return;
        };
        if self.probe_seqs.len() >= 8 {
            self.probe_seqs.remove(0);
        }
        self.probe_seqs.push(u32::from_le_bytes([*a, *b, *c, *d]));
    }
}
