//! Tests of single steps. The simulation in `tests/election` explores long runs.

use std::time::Duration;

use uuid::Uuid;

use super::{Activity, Config, Election, Input, LastLogPosition, Message, Output, Rank, Stance};
use crate::time::Mono;

fn id(n: u128) -> Uuid {
    Uuid::from_u128(n)
}

fn at(ms: u64) -> Mono {
    Mono::new(Duration::from_millis(ms))
}

/// Node `me` of a cluster with nodes 1 to `nodes`, started at 1 s. It can reach all others.
fn started(me: u128, nodes: u128) -> Election {
    let mut election = Election::new(id(me), Config::with_default_timing(1)).unwrap();
    election.handle(at(1_000), Input::Electorate((1..=nodes).map(id).collect()));
    for peer in (1..=nodes).filter(|peer| *peer != me) {
        election.handle(at(1_000), Input::Reachable { peer: id(peer), reachable: true });
    }
    election.handle(at(1_000), Input::Start);
    assert!(outputs(&mut election).is_empty());
    election
}

fn outputs(election: &mut Election) -> Vec<Output> {
    std::iter::from_fn(|| election.poll()).collect()
}

/// Fires the next timer and returns its time.
fn tick(election: &mut Election) -> Mono {
    let now = election.next_deadline().expect("a timer is set");
    election.handle(now, Input::Tick);
    now
}

fn hear(election: &mut Election, now: Mono, from: u128, message: Message) {
    election.handle(now, Input::Message { from: id(from), message });
}

fn victory(term: u64, from: u128) -> Message {
    Message::Victory { term, rank: Rank::with_empty_log(id(from)) }
}

/// The round of the question among these outputs.
fn round(outputs: &[Output]) -> u64 {
    outputs
        .iter()
        .find_map(|output| match output {
            Output::Send { message: Message::Election { round, .. }, .. } => Some(*round),
            _ => None,
        })
        .expect("the node asks")
}

#[test]
fn a_lone_node_campaigns_at_once() {
    let mut election = started(1, 1);
    assert_eq!(tick(&mut election), at(1_000));
    assert_eq!(outputs(&mut election), [Output::Campaign]);
    election.handle(at(1_010), Input::Won { term: 7 });
    assert_eq!(election.leader(), Some((id(1), 7)));
    assert_eq!(election.activity(), Activity::Leading);
}

#[test]
fn old_and_forged_victories_are_ignored() {
    let mut election = started(1, 3);
    hear(&mut election, at(1_010), 3, victory(5, 3));
    assert_eq!(election.leader(), Some((id(3), 5)));
    hear(&mut election, at(1_020), 2, victory(4, 2));
    hear(&mut election, at(1_020), 2, victory(9, 3));
    election.handle(at(1_020), Input::LeaderHeard { leader: id(2), term: 5 });
    assert_eq!(election.leader(), Some((id(3), 5)));
}

#[test]
fn a_node_campaigns_once_all_peers_have_answered() {
    let mut election = started(3, 3);
    let now = tick(&mut election);
    let round = round(&outputs(&mut election));
    let answer =
        |from| Message::Answer { round, term: 0, rank: Rank::with_empty_log(id(from)), stance: Stance::Contends };
    hear(&mut election, now, 1, answer(1));
    assert!(outputs(&mut election).is_empty());
    hear(&mut election, now, 2, answer(2));
    assert_eq!(outputs(&mut election), [Output::Campaign]);
}

#[test]
fn an_outranked_node_defers_for_a_limited_time() {
    let mut election = started(2, 3);
    let now = tick(&mut election);
    let round = round(&outputs(&mut election));
    let rank = Rank { last_log: LastLogPosition { term: 1, index: 9 }, ..Rank::with_empty_log(id(1)) };
    let answer = Message::Answer { round, term: 1, rank, stance: Stance::Contends };
    hear(&mut election, now, 1, answer);
    assert_eq!(election.activity(), Activity::Deferring);
    assert!(tick(&mut election) >= now + Duration::from_millis(300));
    assert_eq!(outputs(&mut election), [Output::Campaign]);
}

#[test]
fn the_old_leader_delays_only_an_election_between_two() {
    let ask = |nodes| {
        let mut election = started(2, nodes);
        election.handle(at(1_100), Input::LeaderHeard { leader: id(1), term: 1 });
        outputs(&mut election);
        let now = tick(&mut election);
        let asked = outputs(&mut election);
        assert!(asked.iter().any(|output| matches!(output, Output::Send { to, .. } if *to == id(1))), "{asked:?}");
        (election, now, round(&asked))
    };
    let (mut election, now, round) = ask(3);
    let follows = Stance::Follows { leader: id(1), term: 1 };
    hear(&mut election, now, 3, Message::Answer { round, term: 1, rank: Rank::with_empty_log(id(3)), stance: follows });
    assert!(outputs(&mut election).contains(&Output::Campaign));
    let (mut election, now, _) = ask(2);
    assert!(outputs(&mut election).is_empty() && election.next_deadline().is_some_and(|at| at > now));
}

#[test]
fn a_node_does_not_defer_to_a_peer_that_stands_aside() {
    let mut election = started(1, 2);
    let now = tick(&mut election);
    let round = round(&outputs(&mut election));
    let answer = Message::Answer { round, term: 0, rank: Rank::with_empty_log(id(2)), stance: Stance::Abstains };
    hear(&mut election, now, 2, answer);
    assert_eq!(outputs(&mut election), [Output::Campaign]);
}

#[test]
fn a_suspicion_shortens_the_wait_until_the_next_heartbeat() {
    let mut election = started(3, 3);
    let heard = Input::LeaderHeard { leader: id(1), term: 1 };
    election.handle(at(2_000), heard.clone());
    assert!(election.next_deadline().unwrap() >= at(2_400));
    election.handle(at(2_010), Input::LeaderSuspected { leader: id(2) });
    assert!(election.next_deadline().unwrap() >= at(2_400), "another node was suspected");
    election.handle(at(2_010), Input::LeaderSuspected { leader: id(1) });
    let soon = election.next_deadline().unwrap();
    assert!(soon >= at(2_300) && soon < at(2_400), "{soon}");
    election.handle(at(2_050), heard);
    assert!(election.next_deadline().unwrap() >= at(2_450));
}

#[test]
fn a_dead_leader_is_followed_again_only_if_heartbeats_go_on() {
    let mut election = started(3, 3);
    let heard = Input::LeaderHeard { leader: id(1), term: 1 };
    election.handle(at(2_000), heard.clone());
    outputs(&mut election);
    election.handle(at(2_010), Input::LeaderDead { leader: id(1) });
    assert_eq!(outputs(&mut election), [Output::DropLease { dead: id(1) }]);
    assert_eq!(election.leader(), None);
    assert!(election.next_deadline().unwrap() < at(2_030));
    election.handle(at(2_020), heard.clone());
    assert_eq!(election.leader(), None);
    election.handle(at(2_120), heard);
    assert_eq!(election.leader(), Some((id(1), 1)));
}

#[test]
fn a_node_without_a_majority_waits_for_one() {
    let mut election = started(3, 5);
    for peer in [1, 2, 4] {
        election.handle(at(1_100), Input::Reachable { peer: id(peer), reachable: false });
    }
    let now = tick(&mut election);
    assert!(outputs(&mut election).is_empty());
    assert_eq!(election.activity(), Activity::NoMajority);
    election.handle(now, Input::Reachable { peer: id(4), reachable: true });
    assert!(tick(&mut election) < now + Duration::from_millis(100));
    assert_eq!(election.activity(), Activity::Asking);
}

#[test]
fn a_repeated_announcement_does_not_replace_a_heartbeat() {
    let mut election = started(2, 3);
    hear(&mut election, at(1_010), 1, victory(3, 1));
    let due = election.next_deadline();
    hear(&mut election, at(1_200), 1, victory(3, 1));
    assert_eq!(election.next_deadline(), due);
}

#[test]
fn a_node_that_is_no_voter_never_campaigns() {
    let mut election = Election::new(id(9), Config::with_default_timing(1)).unwrap();
    election.handle(at(0), Input::Electorate([id(1), id(2)].into()));
    election.handle(at(0), Input::Start);
    assert_eq!(election.next_deadline(), None);
    election.handle(at(10), Input::LeaderHeard { leader: id(1), term: 2 });
    assert_eq!(election.leader(), Some((id(1), 2)));
    tick(&mut election);
    assert_eq!(election.leader(), None);
    assert_eq!(election.next_deadline(), None);
    assert!(!outputs(&mut election).contains(&Output::Campaign));
}

#[test]
fn the_output_queue_is_bounded() {
    let mut election = started(1, 3);
    for round in 0..10_000_u64 {
        let message = Message::Election { round, term: 0, rank: Rank::with_empty_log(id(2)) };
        hear(&mut election, at(1_001), 2, message);
    }
    assert!(outputs(&mut election).len() < 300);
}

#[test]
fn campaigns_get_more_time_until_a_leader_is_confirmed() {
    let mut election = started(3, 3);
    let campaign = |election: &mut Election| loop {
        let began = tick(election);
        if outputs(election).contains(&Output::Campaign) {
            break election.next_deadline().expect("it ends").since_origin() - began.since_origin();
        }
    };
    let usual = Config::with_default_timing(1).base_campaign_timeout();
    for times in [1, 2, 4, 8, 16, 16] {
        assert_eq!(campaign(&mut election), usual * times);
    }
    let now = tick(&mut election);
    hear(&mut election, now, 1, victory(9, 1));
    assert_eq!(campaign(&mut election), usual * 16, "the leader was only announced");
    let now = tick(&mut election);
    election.handle(now, Input::LeaderHeard { leader: id(1), term: 10 });
    assert_eq!(campaign(&mut election), usual);
    election.handle(now, Input::FsyncLatency(usual));
    assert_eq!(campaign(&mut election), usual * 8, "the disk is slow");
}
