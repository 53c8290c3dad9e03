//! Exchanges of the full state.

use std::collections::VecDeque;
use std::time::Duration;

use uuid::Uuid;

use super::*;
use crate::swim::{Config, Event, HlcTimestamp, Identity, Input, KnownMembers, Parameters};
use crate::time::Wall;

pub(crate) fn now(ms: u64) -> Now {
    Now { mono: Mono::new(Duration::from_millis(ms)), wall: Wall::from_millis(1_800_000_000_000 + ms) }
}

/// A member with metadata as long as that of a Muster node.
pub(crate) fn identity(number: u64) -> Identity {
    let [.., a, b, c] = number.to_be_bytes();
    Identity {
        id: Uuid::from_u128(u128::from(number)),
        boot: number,
        address: ([10, a, b, c], 7_000).into(),
        metadata: Bytes::from_static(b"thirty-two bytes of description!"),
        last_timestamp: HlcTimestamp::from_wall(now(0).wall),
    }
}

fn config() -> Config {
    // No exchanges except those that a test starts.
    let never = Duration::from_secs(3_600);
    Config::lan("c").with_parameters(Parameters {
        probe_interval: never,
        exchange_interval: never,
        dead_probe_interval: never,
        ..Parameters::LAN
    })
}

/// A member that knows members `first` to `last`, including itself.
fn member(number: u64, first: u64, last: u64) -> Swim {
    let all: Vec<Identity> = (first..=last).map(identity).collect();
    Swim::with_known_members(config(), identity(number), number, now(0), &KnownMembers::new(&all)).expect("sound")
}

/// A member that has just started and has a timestamp.
fn newcomer(number: u64, seed: u64) -> Swim {
    let fresh = Identity { last_timestamp: HlcTimestamp::ZERO, ..identity(number) };
    let mut swim = Swim::new(config(), fresh, number, now(0)).expect("sound");
    let Some(Output::PersistTimestamp { timestamp }) = swim.poll() else { panic!("it requests a stamp") };
    swim.handle(now(1), Input::Seeds(vec![identity(seed).address])).expect("never refused");
    swim.handle(now(1), Input::TimestampPersisted { timestamp }).expect("never refused");
    swim
}

/// Measurements of an exchange.
#[derive(Debug, Default)]
struct Seen {
    frames: usize,
    longest: usize,
    /// The maximum number of members that joined in one step.
    max_joined: usize,
    synced: Vec<Uuid>,
}

/// Passes in an input, and returns the frames that the member sends.
fn step(swim: &mut Swim, at: Now, input: Input, seen: &mut Seen) -> Vec<(StreamId, Bytes)> {
    swim.handle(at, input).expect("never refused");
    let mut frames = Vec::new();
    let mut joined = 0;
    while let Some(output) = swim.poll() {
        match output {
            Output::OpenStream { stream, frame, .. } | Output::SendFrame { stream, frame, .. } => {
                seen.frames += 1;
                seen.longest = seen.longest.max(frame.len());
                frames.push((stream, frame));
            }
            Output::Event(Event::Joined(_)) => joined += 1,
            Output::Event(Event::Synced { with }) => seen.synced.push(with),
            _ => {}
        }
    }
    seen.max_joined = seen.max_joined.max(joined);
    frames
}

/// Delivers all frames between two members until there are no more.
fn converse(a: &mut Swim, b: &mut Swim) -> Seen {
    let mut seen = Seen::default();
    let mut ms = 2;
    // Whether a frame is for `a`, the sender's stream, and the frame.
    let mut waiting: VecDeque<(bool, StreamId, Bytes)> = VecDeque::new();
    loop {
        let (for_a, input) = match waiting.pop_front() {
            Some((for_a, StreamId::Dialled(number), bytes)) => {
                (for_a, Input::Frame { stream: StreamId::Accepted(number), bytes })
            }
            Some((for_a, StreamId::Accepted(number), bytes)) => {
                (for_a, Input::Frame { stream: StreamId::Dialled(number), bytes })
            }
            None => {
                ms += 1;
                let due = |swim: &Swim| !swim.outputs.is_empty() || !swim.merge_queue.is_empty();
                match (due(a), due(b)) {
                    (true, _) => (true, Input::Tick),
                    (_, true) => (false, Input::Tick),
                    (_, _) => break,
                }
            }
        };
        let swim = if for_a { &mut *a } else { &mut *b };
        let frames = step(swim, now(ms), input, &mut seen);
        waiting.extend(frames.into_iter().map(|(stream, frame)| (!for_a, stream, frame)));
    }
    a.check_invariants().expect("sound");
    b.check_invariants().expect("sound");
    seen
}

#[test]
fn a_new_member_receives_bounded_pages() {
    let mut a = newcomer(20_000, 1);
    let mut b = member(1, 1, 8_000);
    let seen = converse(&mut a, &mut b);
    assert_eq!((a.live_member_count(), b.live_member_count()), (8_001, 8_001));
    assert_eq!(a.state(), b.state());
    assert!(seen.longest <= PAGE_BYTES + MAX_ROW_BYTES, "a frame of {} bytes", seen.longest);
    assert!((1..=128).contains(&seen.max_joined), "{} at once", seen.max_joined);
    assert!(seen.frames < 40, "{} frames", seen.frames);
    assert!(seen.synced.contains(&identity(1).id));
}

#[test]
fn both_sides_send_their_full_state() {
    for (theirs, ours) in [(6_000, 3_000), (3_000, 6_000)] {
        let mut a = member(1, 1, ours);
        let mut b = member(50_000, 50_000, 50_000 + theirs);
        a.exchange_full_state(now(1), identity(50_000).address, None);
        let seen = converse(&mut a, &mut b);
        assert_eq!(a.state(), b.state());
        assert_eq!(a.live_member_count() as u64, ours + theirs + 1);
        assert!(seen.longest <= PAGE_BYTES + MAX_ROW_BYTES, "a frame of {} bytes", seen.longest);
    }
}

#[test]
fn differences_do_not_sync_a_new_member() {
    let mut a = newcomer(20_000, 1);
    let mut b = member(1, 1, 3_000);
    a.exchanges.running.clear();
    std::iter::from_fn(|| a.poll()).for_each(drop);
    b.exchange_differences(now(2), identity(20_000).id, identity(20_000).address);
    converse(&mut b, &mut a);
    assert!(a.live_member_count() > 1 && !a.is_synced());
}
