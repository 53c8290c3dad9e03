//! The fuzz target for the whole core. The fuzzer's bytes determine the inputs, their times, and when the disk
//! confirms a timestamp.
//!
//! Random bytes are rarely a valid packet. So there are also packets of valid messages about a few members, timestamps
//! and probes.

use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;
use uuid::Uuid;

use super::gossip::seal::Seals;
use super::membership::lww::{Incarnation, Reason, Removal};
use super::wire::fuzz::with_head;
use super::wire::{MAX_FRAME, Message, PACKET_BUDGET, PACKET_HEAD, Statement, VERSIONS, sum};
use super::{Config, Event, HlcTimestamp, Identity, Input, MemberState, Output, Parameters, StreamId, Swim};
use crate::keyring::{KEY_LEN, Key, Keyring};
use crate::time::{Mono, Now, Wall};

/// The maximum number of steps. The rest of the bytes is ignored.
const STEPS: usize = 200;

/// The number of members in messages: more than fit into the table.
const IDS: u8 = 24;

/// The maximum number of outputs of one step.
const OUTPUTS: usize = 4_096;

/// The wall clock at the start, in milliseconds since 1970.
const BEGIN: u64 = 1_750_000_000_000;

/// Decodes steps from the bytes. After their end, it returns zeros.
struct Script<'a>(&'a [u8]);

impl<'a> Script<'a> {
    fn u8(&mut self) -> u8 {
        let Some((first, rest)) = self.0.split_first() else { return 0 };
        self.0 = rest;
        *first
    }

    fn u16(&mut self) -> u16 {
        u16::from_le_bytes([self.u8(), self.u8()])
    }

    fn bytes(&mut self) -> &'a [u8] {
        let len = usize::from(self.u16()) % 2_048;
        let (head, rest) = self.0.split_at(len.min(self.0.len()));
        self.0 = rest;
        head
    }

    fn id(&mut self) -> Uuid {
        Uuid::from_u128(u128::from(self.u8() % IDS) + 1)
    }

    fn address(&mut self) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, self.u8() % IDS + 1], 7_000))
    }

    /// A timestamp shortly after the start, or any other.
    fn timestamp(&mut self) -> HlcTimestamp {
        match self.u8() {
            255 => HlcTimestamp::from_bits(u64::from_le_bytes([0; 8].map(|_| self.u8()))),
            near => HlcTimestamp::from_bits((BEGIN << 16) + u64::from(near)),
        }
    }

    fn message(&mut self, numbers: &[u32]) -> Message {
        // Prefers the numbers of the member's own probes.
        let seq = match self.u8() {
            255 => u32::from(self.u16()),
            place => numbers.get(usize::from(place) % numbers.len().max(1)).copied().unwrap_or_default(),
        };
        match self.u8() % 10 {
            0 => Message::Ping { seq, target: self.id() },
            1 => Message::Ack { seq, subject: self.id() },
            2 => Message::PingReq { seq, target: self.id(), address: self.address() },
            3 => {
                let id = self.id();
                let timestamp = self.timestamp();
                let boot = self.u8().into();
                let address = self.address();
                let metadata = self.bytes();
                let metadata = metadata.get(..metadata.len().min(512)).unwrap_or_default().into();
                let incarnation = Incarnation { timestamp, boot, address, versions: VERSIONS, metadata };
                Message::Statement(Statement::Alive { id, incarnation: Arc::new(incarnation) })
            }
            4 => {
                let id = self.id();
                let timestamp = self.timestamp();
                let by = (0..=self.u8() % 8).map(|_| self.id()).collect();
                Message::Statement(Statement::Suspect { id, timestamp, by })
            }
            5 => {
                let reason = if self.u8() < 128 { Reason::Failed } else { Reason::Left };
                let id = self.id();
                let timestamp = self.timestamp();
                let removal = Removal { timestamp, reason };
                Message::Statement(Statement::Removed { id, removal, age_secs: self.u16().into() })
            }
            6 => Message::Nack { seq, subject: self.id() },
            7 => Message::Sync,
            8 => Message::Direct { to: self.id(), payload: Bytes::new() },
            _ => {
                let origin = self.id();
                let boot = self.u8().into();
                let seq = self.u8().into();
                Message::Broadcast { origin, boot, seq, payload: Bytes::new() }
            }
        }
    }

    fn messages(&mut self, numbers: &[u32]) -> Bytes {
        let sender = self.id();
        let body: Vec<u8> = (0..self.u8() % 8).flat_map(|_| self.message(numbers).encode()).collect();
        with_head(sender, &body)
    }

    fn stream(&mut self) -> StreamId {
        match self.u8() {
            low @ 0..128 => StreamId::Dialled(u64::from(low) % 16),
            high => StreamId::Accepted(u64::from(high) % 16),
        }
    }
}

fn with_sum(packet: &[u8]) -> Bytes {
    let mut packet = packet.to_vec();
    sum::put(&mut packet);
    packet.into()
}

/// Encrypts and decrypts a packet. A changed, repeated or forged packet must be rejected.
pub(crate) fn sealed(data: &[u8]) {
    // Deriving a key takes longer than the rest of this function.
    static KEY: LazyLock<Key> = LazyLock::new(|| Key::new([7; KEY_LEN]));
    let ring = || Keyring::sealed(KEY.clone());
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
    let mut sealing = Seals::default();
    let mut opening = Seals::default();
    sealing.set(ring(), 1, &mut rng);
    opening.set(ring(), 2, &mut rng);
    let [place, change, body @ ..] = data else { return };
    let packet = with_head(Uuid::from_u128(2), body);
    let receiver = (change % 2 == 0).then_some(2);
    let mut sealed = packet.to_vec();
    sealing.seal(&mut sealed, receiver);
    let mut open = |packet: &[u8]| {
        let mut opened = Vec::new();
        opening.open(packet, 2, &mut opened).map(|_| opened)
    };
    let mut changed = sealed.clone();
    let at = usize::from(*place) * 7 % changed.len();
    changed[at] ^= change | 1;
    assert!(open(&changed).is_err(), "byte {at} was changed");
    assert_eq!(open(&sealed), Ok(packet.to_vec()));
    assert!(open(&sealed).is_err(), "it is repeated");
    let mut forged = sealed;
    forged.truncate(PACKET_HEAD + crate::keyring::KeyName::LEN);
    forged.extend_from_slice(body);
    assert!(open(&forged).is_err(), "it is forged");
}

/// The core and its environment.
struct World {
    swim: Swim,
    now: Now,
    /// The timestamp that is being written to disk.
    pending: Option<HlcTimestamp>,
    /// The highest timestamp that the core has requested.
    highest: HlcTimestamp,
    /// The numbers of recent probes, from the core's packets.
    numbers: Vec<u32>,
    left: bool,
    /// [`Event::LeaveDone`] was emitted.
    gone: bool,
}

/// Runs the steps and checks the invariants after each.
pub(crate) fn core(data: &[u8]) {
    let mut script = Script(data);
    let parameters = Parameters { tombstone_ttl: Duration::from_secs(60), ..Parameters::LOCAL };
    let config = Config::lan("fuzz").with(parameters);
    let id = Uuid::from_u128(1);
    let address = SocketAddr::from(([10, 0, 0, 1], 7_000));
    let last_timestamp =
        if script.u8() < 128 { HlcTimestamp::ZERO } else { HlcTimestamp::from_bits((BEGIN << 16) - 1) };
    let identity = Identity { id, boot: 1, address, metadata: Bytes::new(), last_timestamp };
    let now = Now { mono: Mono::ZERO, wall: Wall::from_millis(BEGIN) };
    let Ok(mut swim) = Swim::new(config, identity, script.u8().into(), now) else { return };
    swim.max_members = 16;
    let mut world =
        World { swim, now, pending: None, highest: last_timestamp, numbers: Vec::new(), left: false, gone: false };
    world.perform();
    for _ in 0..STEPS {
        if script.0.is_empty() {
            break;
        }
        world.step(&mut script);
    }
}

impl World {
    fn step(&mut self, script: &mut Script<'_>) {
        let input = match script.u8() % 16 {
            0..=2 => {
                self.now.mono = self.now.mono + Duration::from_millis(script.u16().into());
                Input::Tick
            }
            3 => {
                // The wall clock jumps.
                let by = u64::from(script.u16()) * 1_000;
                let wall = self.now.wall.as_millis();
                self.now.wall = Wall::from_millis(if by % 2_000 == 0 { wall + by } else { wall.saturating_sub(by) });
                Input::Tick
            }
            4 => Input::Datagram { from: script.address(), bytes: Bytes::copy_from_slice(script.bytes()) },
            5 => {
                let sender = script.id();
                Input::Datagram { from: script.address(), bytes: with_sum(&with_head(sender, script.bytes())) }
            }
            6..=8 => Input::Datagram { from: script.address(), bytes: with_sum(&script.messages(&self.numbers)) },
            9 => {
                let sender = script.id();
                Input::Frame { stream: script.stream(), bytes: with_head(sender, script.bytes()) }
            }
            10 | 11 => Input::Frame { stream: script.stream(), bytes: script.messages(&self.numbers) },
            12 => Input::StreamClosed { stream: script.stream() },
            13 => match self.pending.take() {
                Some(timestamp) => Input::TimestampPersisted { timestamp },
                None => Input::TimestampPersisted { timestamp: script.timestamp() },
            },
            14 => Input::Seeds((0..script.u8() % 80).map(|_| script.address()).collect()),
            _ => match script.u8() {
                0..64 => Input::Metadata(Bytes::copy_from_slice(script.bytes())),
                64..128 => Input::Broadcast(Bytes::copy_from_slice(script.bytes())),
                128..192 => Input::Message { to: script.id(), payload: Bytes::copy_from_slice(script.bytes()) },
                192..200 => Input::Keys(Keyring::default()),
                200..208 => Input::Keys(Keyring::sealed(Key::new([7; KEY_LEN]))),
                208..254 => Input::Address(script.address()),
                _ => {
                    self.left = true;
                    Input::Leave
                }
            },
        };
        let foreign = matches!(input, Input::Datagram { .. } | Input::Frame { .. });
        let answer = self.swim.handle(self.now, input);
        assert!(!foreign || answer.is_ok(), "an input from the network was refused: {answer:?}");
        self.perform();
        if let Err(broken) = self.swim.check_invariants() {
            panic!("{broken}");
        }
        let own = self.swim.member(self.swim.id()).map(|own| own.state);
        assert!(self.left || own.is_none_or(|state| state == MemberState::Alive), "the member sees itself as {own:?}");
    }

    fn perform(&mut self) {
        let mut outputs = 0;
        while let Some(output) = self.swim.poll() {
            outputs += 1;
            assert!(outputs <= OUTPUTS, "too many outputs in one step");
            let closes = matches!(output, Output::CloseStream { .. });
            assert!(!self.gone || closes, "output after the member left: {output:?}");
            self.gone |= matches!(output, Output::Event(Event::LeaveDone { .. }));
            match output {
                Output::Datagram { bytes, .. } => {
                    assert!(bytes.len() <= PACKET_BUDGET, "a datagram of {} bytes", bytes.len());
                    self.note_number(&bytes);
                }
                Output::OpenStream { frame, .. }
                | Output::ProbeStream { frame, .. }
                | Output::SendFrame { frame, .. } => assert!(frame.len() <= MAX_FRAME),
                Output::PersistTimestamp { timestamp } => {
                    assert!(timestamp > self.highest, "{timestamp:?} after {:?}", self.highest);
                    self.highest = timestamp;
                    self.pending = Some(timestamp);
                }
                Output::CloseStream { .. } | Output::Event(_) => {}
            }
        }
    }

    /// Keeps the number of the ping or ack at the beginning of a packet.
    fn note_number(&mut self, packet: &[u8]) {
        let Some([a, b, c, d]) = packet.get(super::wire::ENVELOPE_HEAD + 3..).and_then(|rest| rest.first_chunk())
        else {
            return;
        };
        if self.numbers.len() >= 8 {
            self.numbers.remove(0);
        }
        self.numbers.push(u32::from_le_bytes([*a, *b, *c, *d]));
    }
}
