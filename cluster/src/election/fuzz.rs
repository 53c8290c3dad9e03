//! The fuzz targets for the election's message decoder and state machine.

use std::collections::BTreeSet;
use std::time::Duration;

use uuid::Uuid;

use super::{Config, Election, Input, LastLogPosition, MAX_TERM, Message, Output};
use crate::time::Mono;

/// Decodes one message, and checks that encoding it again yields the same bytes.
pub(crate) fn fuzz_message(data: &[u8]) {
    if let Ok(message) = Message::decode(data) {
        assert_eq!(message.encode(), data, "re-encoding the message produced different bytes");
    }
}

/// Runs the election state machine on fuzzer bytes. The first byte is the random seed, and each following pair of bytes
/// selects an input.
pub(crate) fn fuzz_state_machine(data: &[u8]) {
    let id = |number: u8| Uuid::from_u128(u128::from(number % 5) + 1);
    let [seed, rest @ ..] = data else { return };
    let Ok(mut election) = Election::new(id(0), Config::with_default_timing(u64::from(*seed))) else { return };
    let mut now = Mono::ZERO;
    election.handle(now, Input::Electorate((0..3).map(id).collect::<BTreeSet<_>>()));
    election.handle(now, Input::Start);
    let mut rest = rest;
    while let [kind, number, tail @ ..] = rest {
        rest = tail;
        let term = u64::from(*number % 16);
        let input = match kind % 14 {
            0 | 1 => {
                now = now + Duration::from_millis(u64::from(*number) * 4);
                Input::Tick
            }
            2..=4 => {
                let (bytes, after) = rest.split_at(rest.len().min(usize::from(*number)));
                rest = after;
                let Ok(message) = Message::decode(bytes) else { continue };
                Input::Message { from: message.sender(), message }
            }
            5 => Input::Electorate((0..=*number % 5).map(id).collect()),
            6 => Input::Rank { last_log: LastLogPosition { term, index: term }, priority: i32::from(*number) },
            7 => Input::LeaderHeard { leader: id(*number), term: term / 4 },
            8 => Input::LeaderSuspected { leader: id(*number) },
            9 => Input::LeaderDead { leader: id(*number) },
            10 => Input::Reachable { peer: id(*number), reachable: *number < 128 },
            11 => Input::Won { term },
            12 => Input::Majority(usize::from(*number % 5)),
            _ if *number < 128 => Input::CampaignFailed,
            _ => Input::SteppedDown,
        };
        election.handle(now, input);
        let mut outputs = 0;
        while let Some(output) = election.poll() {
            outputs += 1;
            assert!(outputs < 1_000, "one input caused too many outputs");
            if let Output::Send { message, .. } = output {
                assert_eq!(Message::decode(&message.encode()), Ok(message), "a sent message failed to decode");
            }
        }
        assert!(election.leader().is_none_or(|(_, term)| term <= MAX_TERM), "the term is too high");
    }
}
