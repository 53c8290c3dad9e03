//! Failure detection step by step. Each part of Lifeguard is compared with the behavior without it.

use std::time::Duration;

use uuid::Uuid;

use super::probe::Probes;
use crate::swim::membership::lww::{Removal, RemovalReason};
use crate::swim::tests::{address, alive, id, identity, now, outputs, persist, tell};
use crate::swim::wire::{ClusterHash, Envelope, Message, Statement};
use crate::swim::*;

/// A member that knows members 2 to `last`.
fn member_among(last: u8, config: Config) -> Swim {
    let mut swim = Swim::new(config, identity(1), 1, now(0)).expect("a sound configuration");
    persist(&mut swim, now(0));
    let others: Vec<Message> = (2..=last).map(|number| alive(number, HlcTimestamp::from_wall(now(0).wall))).collect();
    tell(&mut swim, now(1), 2, &others);
    persist(&mut swim, now(1));
    swim
}

fn lan() -> Config {
    // Stream probes have tests of their own.
    Config::lan("test").with_parameters(Parameters { stream_probes: false, ..Parameters::LAN })
}

fn without(part: impl Fn(&mut Lifeguard)) -> Config {
    let mut config = lan();
    part(&mut config.parameters.lifeguard);
    config
}

fn messages(bytes: &bytes::Bytes) -> Vec<Message> {
    Envelope::decode(bytes, ClusterHash::from_name("test"), HlcTimestamp::from_bits(u64::MAX), Vec::new())
        .expect("ours")
        .messages
}

/// The receivers and messages of all datagrams.
fn sent(outputs: &[Output]) -> Vec<(u8, Vec<Message>)> {
    let datagrams = outputs.iter().filter_map(|output| match output {
        Output::Datagram { to, bytes } => Some((to.port() == 7_000).then(|| (last_byte(*to), messages(bytes)))?),
        _ => None,
    });
    datagrams.collect()
}

fn last_byte(address: std::net::SocketAddr) -> u8 {
    match address.ip() {
        std::net::IpAddr::V4(ip) => ip.octets()[3],
        std::net::IpAddr::V6(_) => 0,
    }
}

/// Runs in steps of 10 ms. `answer` returns the reply to a message, if any.
fn run(swim: &mut Swim, from: u64, to: u64, mut answer: impl FnMut(u8, &Message) -> Option<Message>) {
    for ms in (from..=to).step_by(10) {
        swim.handle(now(ms), Input::Tick).expect("never refused");
        let said = persist(swim, now(ms));
        for (whom, words) in sent(&said) {
            for word in &words {
                if let Some(reply) = answer(whom, word) {
                    tell(swim, now(ms), whom, &[reply]);
                }
            }
        }
    }
}

fn no_answer(_: u8, _: &Message) -> Option<Message> {
    None
}

fn ack(_: u8, message: &Message) -> Option<Message> {
    match message {
        Message::Ping { seq, target } => Some(Message::Ack { seq: *seq, subject: *target }),
        _ => None,
    }
}

fn suspect(number: u8, by: &[u8]) -> Message {
    let by: Vec<Uuid> = by.iter().map(|by| id((*by).into())).collect();
    Message::Statement(Statement::Suspect {
        id: id(number.into()),
        timestamp: HlcTimestamp::from_wall(now(0).wall),
        by,
    })
}

fn state(swim: &Swim, number: u8) -> MemberState {
    swim.member(id(number.into())).expect("a member").state
}

/// When member 2 is declared failed, in steps of 100 ms. Member 3 accuses it at 10 ms. All members ack, so there are
/// no other suspicions.
fn failed_after(config: Config, confirmed: &[(u64, u8)]) -> u64 {
    let mut swim = member_among(8, config);
    tell(&mut swim, now(10), 3, &[suspect(2, &[3])]);
    for at in (10..60_000).step_by(100) {
        for (when, by) in confirmed {
            if at == *when {
                tell(&mut swim, now(at), *by, &[suspect(2, &[*by])]);
            }
        }
        run(&mut swim, at, at + 90, ack);
        if state(&swim, 2) == MemberState::Failed {
            return at;
        }
    }
    panic!("it was never declared failed");
}

#[test]
fn each_new_accuser_shortens_a_suspicion() {
    let alone = failed_after(lan(), &[]);
    let once = failed_after(lan(), &[(510, 4)]);
    let repeated = failed_after(lan(), &[(510, 4), (610, 4), (710, 3)]);
    let thrice = failed_after(lan(), &[(510, 4), (610, 5), (710, 6)]);
    assert!((24_000..27_000).contains(&alone), "{alone}");
    assert!((14_000..15_600).contains(&once), "{once}");
    assert_eq!(repeated, once, "a repeated accusation does not count");
    assert!((4_000..4_600).contains(&thrice), "{thrice}");
    // A confirmation that makes the timeout shorter than the time that has passed ends the suspicion at once.
    let late = failed_after(lan(), &[(10_010, 4), (12_010, 5), (13_010, 6)]);
    assert!((12_000..13_200).contains(&late), "{late}");
}

#[test]
fn without_lha_suspicion_the_timeout_is_short() {
    let config = without(|parts| parts.suspicion = false);
    let alone = failed_after(config.clone(), &[]);
    assert!((4_000..4_600).contains(&alone), "{alone}");
    assert_eq!(failed_after(config, &[(510, 4), (610, 5)]), alone);
}

#[test]
fn without_other_members_the_timeout_is_short() {
    // Both other members are suspected, so neither can confirm.
    let mut swim = member_among(3, lan());
    run(&mut swim, 10, 12_000, no_answer);
    assert_eq!([state(&swim, 2), state(&swim, 3)], [MemberState::Failed; 2]);
}

#[test]
fn accusers_are_passed_on_and_own_probes_confirm() {
    let mut swim = member_among(8, lan());
    tell(&mut swim, now(10), 3, &[suspect(2, &[3])]);
    let mut named = Vec::new();
    run(&mut swim, 20, 20_000, |to, message| {
        if let Message::Statement(Statement::Suspect { id: suspect, by, .. }) = message
            && *suspect == id(2)
        {
            named = by.clone();
        }
        if to == 2 { None } else { ack(to, message) }
    });
    assert_eq!(named, [id(3), id(1)]);
}

#[test]
fn packets_to_a_suspect_begin_with_the_suspicion() {
    let told_first = |config| {
        let mut swim = member_among(3, config);
        tell(&mut swim, now(10), 3, &[suspect(2, &[3])]);
        // After this, gossip no longer carries the suspicion.
        run(&mut swim, 20, 2_000, ack);
        let mut told = Vec::new();
        for ms in (2_010..6_000).step_by(10) {
            swim.handle(now(ms), Input::Tick).expect("never refused");
            let said = sent(&outputs(&mut swim));
            for (_, words) in said.iter().filter(|(to, _)| *to == 2) {
                let at = words.iter().position(|word| *word == suspect(2, &[3]));
                told.extend(words.first().filter(|first| matches!(first, Message::Ping { .. })).map(|_| at));
            }
            for (to, words) in said {
                let replies: Vec<Message> = words.iter().filter_map(|word| ack(to, word)).collect();
                tell(&mut swim, now(ms), to, &replies);
            }
        }
        told
    };
    let with = told_first(lan());
    assert!(!with.is_empty() && with.iter().all(|at| *at == Some(1)), "second message, after the ping: {with:?}");
    let plain = told_first(without(|parts| parts.buddy = false));
    assert!(!plain.is_empty() && plain.iter().all(Option::is_none), "{plain:?}");
}

#[test]
fn failed_probes_slow_down_later_probes() {
    let probes_in_silence = |config| {
        let mut swim = member_among(8, config);
        run(&mut swim, 10, 14_000, no_answer);
        (swim.stats().probes, swim.stats().health, swim)
    };
    let (stretched, health, mut swim) = probes_in_silence(lan());
    assert!(health >= 6, "{health}");
    for number in 2..9 {
        tell(&mut swim, now(14_010), number, &[alive(number, HlcTimestamp::from_wall(now(14_010).wall))]);
    }
    run(&mut swim, 14_020, 100_000, ack);
    assert_eq!(swim.stats().health, 0);
    let (plain, health, _) = probes_in_silence(without(|parts| parts.probe = false));
    assert_eq!(health, 0);
    assert!(plain >= 11 && stretched < 6, "{plain} and {stretched}");
}

#[test]
fn missing_nacks_raise_the_health_score() {
    // Member 2 does not ack. The relays send nacks or nothing. All other probes are acked.
    let health_after = |send_nacks: bool| {
        let mut swim = member_among(8, lan());
        run(&mut swim, 10, 9_000, |to, message| match message {
            Message::Ping { .. } if to == 2 => None,
            Message::PingReq { seq, target, .. } if send_nacks => Some(Message::Nack { seq: *seq, subject: *target }),
            other => ack(to, other),
        });
        swim.stats()
    };
    let nacked = health_after(true);
    assert!(nacked.probes_failed > 0 && nacked.nacks_received >= 3, "{nacked:?}");
    assert_eq!(nacked.nacks_missed, 0);
    assert_eq!(health_after(false).nacks_missed, 3 * health_after(false).probes_failed);
    assert!(health_after(false).probes < nacked.probes, "missing nacks slow down the probes");
}

#[test]
fn a_relay_sends_a_nack_and_forwards_a_late_ack() {
    let mut swim = member_among(3, lan());
    let asked = Message::PingReq { seq: 77, target: id(3), address: address(3) };
    tell(&mut swim, now(10), 2, &[asked]);
    let ping = sent(&outputs(&mut swim)).into_iter().find_map(|(to, words)| match words.first() {
        Some(Message::Ping { seq, .. }) if to == 3 => Some(*seq),
        _ => None,
    });
    let mut nack = None;
    for ms in (20..900).step_by(10) {
        swim.handle(now(ms), Input::Tick).expect("never refused");
        let words = sent(&outputs(&mut swim));
        if words.iter().any(|(to, words)| *to == 2 && words.contains(&Message::Nack { seq: 77, subject: id(3) })) {
            nack.get_or_insert(ms);
        }
    }
    assert!(nack.is_some_and(|ms| ms <= 10 + 480), "too late for the asker: {nack:?}");
    tell(&mut swim, now(900), 3, &[Message::Ack { seq: ping.expect("a ping"), subject: id(3) }]);
    let words = sent(&outputs(&mut swim));
    assert!(words.iter().any(|(to, words)| *to == 2 && words.contains(&Message::Ack { seq: 77, subject: id(3) })));
}

#[test]
fn refutations_and_late_timers_raise_the_health_score() {
    let mut swim = member_among(3, lan());
    let timestamp = swim.member(id(1)).expect("we are there").incarnation;
    tell(&mut swim, now(10), 2, &[Message::Statement(Statement::new_suspicion(id(1), timestamp, id(2)))]);
    assert_eq!(swim.stats().health, 1);
    persist(&mut swim, now(10));

    for (lateness, late) in [(true, 1), (false, 0)] {
        let mut swim = member_among(3, without(|parts| parts.lateness = lateness));
        // The period begins within the first second, but the process is suspended for three.
        swim.handle(now(3_000), Input::Tick).expect("never refused");
        assert_eq!((swim.stats().timers_late, swim.stats().health), (1, late));
    }
}

#[test]
fn the_ack_timeout_follows_the_round_trips() {
    let mut swim = member_among(3, lan());
    assert_eq!(swim.ack_timeout(id(2)), Duration::from_millis(400));
    // Acks arrive within the same step, so the lower bound applies.
    run(&mut swim, 10, 40_000, ack);
    assert_eq!(swim.ack_timeout(id(2)), Duration::from_millis(50));
    let mut fixed = lan();
    fixed.parameters.probe_timeout_min = Duration::from_millis(400);
    let mut swim = member_among(3, fixed);
    run(&mut swim, 10, 40_000, ack);
    assert_eq!(swim.ack_timeout(id(2)), Duration::from_millis(400));
}

#[test]
fn sequence_numbers_wrap() {
    let mut swim = member_among(3, lan());
    swim.probes = Probes::new(u32::MAX - 3);
    let mut numbers = Vec::new();
    run(&mut swim, 10, 20_000, |to, message| {
        if let Message::Ping { seq, .. } = message {
            numbers.push(*seq);
        }
        ack(to, message)
    });
    assert_eq!(numbers[..5], [u32::MAX - 2, u32::MAX - 1, u32::MAX, 0, 1]);
    assert_eq!(swim.stats().probes_direct, swim.stats().probes);

    // Relayed probes use the same numbers.
    swim.probes = Probes::new(u32::MAX);
    tell(&mut swim, now(20_010), 2, &[Message::PingReq { seq: u32::MAX, target: id(3), address: address(3) }]);
    tell(&mut swim, now(20_020), 3, &[Message::Ack { seq: 0, subject: id(3) }]);
    let words = sent(&outputs(&mut swim));
    let answer = Message::Ack { seq: u32::MAX, subject: id(3) };
    assert!(words.iter().any(|(to, words)| *to == 2 && words.contains(&answer)), "{words:?}");
}

#[test]
fn the_report_lists_accusations_and_their_results() {
    let mut swim = member_among(4, lan());
    tell(&mut swim, now(10), 3, &[suspect(2, &[3, 4])]);
    tell(&mut swim, now(20), 2, &[alive(2, HlcTimestamp::from_wall(now(20).wall))]);
    let timestamp = swim.member(id(1)).expect("we are there").incarnation;
    tell(&mut swim, now(30), 4, &[Message::Statement(Statement::new_suspicion(id(1), timestamp, id(4)))]);
    persist(&mut swim, now(30));
    tell(&mut swim, now(40), 3, &[suspect(4, &[3])]);
    let removal = Removal { timestamp: HlcTimestamp::from_wall(now(0).wall), reason: RemovalReason::Failed };
    tell(&mut swim, now(50), 3, &[Message::Statement(Statement::Removed { id: id(4), removal, age_secs: 0 })]);
    let report = swim.metrics_report();
    let line = |by: u128, of: u128, refuted, upheld| Accusations {
        by: id(by),
        of: id(of),
        counts: AccusationCounts { accused: 1, refuted, upheld },
    };
    assert_eq!(report.accusations, [line(3, 2, 1, 0), line(3, 4, 0, 1), line(4, 1, 1, 0), line(4, 2, 1, 0)]);
}

#[test]
fn the_report_shows_the_current_state() {
    let mut swim = member_among(3, lan());
    assert_eq!(swim.metrics_report().round_trip_p99, None);
    run(&mut swim, 10, 10_000, ack);
    tell(&mut swim, now(10_010), 3, &[suspect(2, &[3])]);
    let report = swim.metrics_report();
    assert_eq!((report.live, report.suspected, report.known, report.health), (3, 1, 3, 0));
    let measured: u64 = report.round_trips.buckets.iter().map(|(_, count)| count).sum();
    assert_eq!(measured, swim.stats().probes_direct);
    assert!(report.updates_queued > 0 && report.loss < 1e-9);
    let line = report.to_string();
    assert!(line.starts_with("3 live members (1 suspected): 75 % chance to be probed in a period"), "{line}");
}
