//! The scenarios, each over many seeds.

use std::time::Duration;

use muster_cluster::election::Input;
use muster_test_support::seeds;
use rand::RngExt;

use crate::vote::Flaw;
use crate::world::{Plan, World, id, ms, up_to};

/// The time in which a working network must agree on a leader: one election, two failed attempts and a deferral.
const BOUND: Duration = Duration::from_millis(3_000);

/// Injects random faults for two seconds.
fn inject_faults(world: &mut World) {
    let nodes = world.plan.nodes;
    for _ in 0..10 {
        let node = world.rng.random_range(0..nodes);
        match world.rng.random_range(0..9) {
            0 => {
                world.network.restore_links();
                for node in 0..nodes {
                    world.network.put_in_group(node, world.rng.random_range(0..2));
                }
                world.connections_changed();
            }
            1 => {
                world.network.cut_one_way(node, world.rng.random_range(0..nodes));
                world.connections_changed();
            }
            2 => {
                world.network.restore_links();
                world.connections_changed();
            }
            3 | 4 => {
                let leader = (0..nodes).find(|n| world.nodes[*n].election.leader().is_some_and(|(l, _)| l == id(*n)));
                let victim = leader.unwrap_or(node);
                if world.nodes[victim].up {
                    if world.rng.random_bool(0.5) { world.kill(victim) } else { world.power_off(victim) }
                }
            }
            5 => {
                if !world.nodes[node].up {
                    world.start(node);
                }
            }
            6 => {
                world.network.loss = [0.0, 0.05, 0.3][world.rng.random_range(0..3)];
                world.network.duplicates = world.network.loss.min(0.05);
            }
            7 => world.network.latency = up_to([ms(2), ms(10), ms(60)][world.rng.random_range(0..3)]),
            _ => {
                // Gossip may suspect a live node.
                let leader = id(world.rng.random_range(0..nodes));
                world.report(node, ms(1), Input::LeaderSuspected { leader });
            }
        }
        let pause = ms(world.rng.random_range(20..380));
        world.run(pause);
    }
}

fn repair(world: &mut World) {
    world.network.clear_all_faults();
    world.network.latency = up_to(ms(5));
    for node in 0..world.plan.nodes {
        if !world.nodes[node].up {
            world.start(node);
        }
    }
    world.connections_changed();
}

/// Injects faults, repairs them, and checks that the nodes agree on a leader that stays. Returns how long that took.
fn explore(plan: Plan) -> (World, Result<Duration, String>) {
    let mut world = World::new(plan);
    inject_faults(&mut world);
    repair(&mut world);
    let begin = world.now;
    // A vote that is still running may replace the first leader on which all nodes agree.
    world.run_until_agreed(BOUND);
    world.run(ms(300));
    let agreed = world.run_until_agreed(BOUND).map(|_| world.now.saturating_since(begin));
    let first = world.agreed();
    world.run(ms(700));
    let verdict = match (&world.history.violation, agreed.filter(|took| *took <= BOUND)) {
        (Some(violation), _) => Err(violation.clone()),
        (None, None) => Err(format!("no leader within {BOUND:?} after the repair")),
        (None, Some(_)) if world.agreed() != first => {
            Err(format!("the leader changed without a fault: from {first:?} to {:?}", world.agreed()))
        }
        (None, Some(took)) => Ok(took),
    };
    (world, verdict)
}

#[test]
fn each_term_has_one_leader_and_a_repaired_network_elects() {
    let mut lost = 0;
    let mut duplicated = 0;
    let mut terms = 0;
    let mut slowest = Duration::ZERO;
    for seed in seeds::all(0..2_000) {
        let (world, verdict) = explore(Plan::new(3 + (seed % 3) as usize, seed));
        match verdict {
            Ok(took) => slowest = slowest.max(took),
            Err(violation) => panic!("{violation}; reproduce it with MUSTER_SEED={seed}"),
        }
        lost += world.lost;
        duplicated += world.duplicated;
        terms += world.history.terms();
    }
    println!("{lost} messages lost, {duplicated} duplicated, {terms} terms, slowest agreement {slowest:?}");
    assert!(terms > 0 && (lost > 0 && duplicated > 0 || !seeds::are_default()), "the faults had no effect");
}

#[test]
fn a_seed_always_gives_the_same_run() {
    let traces = [1, 1, 2].map(|seed| explore(Plan { traces: true, ..Plan::new(5, seed) }).0.trace);
    assert!(traces[0].len() > 1_000, "the trace is too short");
    assert_eq!(traces[0], traces[1]);
    assert_ne!(traces[0], traces[2]);
}

#[test]
fn flawed_votes_are_detected() {
    for flaw in [Flaw::OneVoteWins, Flaw::IgnoresLogs] {
        let detected = (0..300).any(|seed| {
            let (world, _) = explore(Plan { flaw, ranks_by_log: false, ..Plan::new(5, seed) });
            world.history.violation.is_some()
        });
        assert!(detected, "{flaw:?} was not detected");
    }
}

#[test]
fn a_missing_leader_is_detected() {
    let (_, verdict) = explore(Plan { fires_timers: false, ..Plan::new(3, 1) });
    assert!(verdict.is_err());
}

/// Stops the leader in many runs. Returns the median and the longest time until all nodes follow a new one.
fn failover_times(stop: fn(&mut World, usize)) -> (Duration, Duration) {
    let mut times: Vec<Duration> = (0..200)
        .map(|seed| {
            let mut world = World::new(Plan::new(3, seed));
            world.run_until_agreed(BOUND).expect("a first leader");
            let more = ms(world.rng.random_range(500..900));
            world.run(more);
            let (leader, _) = world.agreed().expect("the leader stays");
            stop(&mut world, leader);
            world.run_until_agreed(BOUND).expect("a second leader")
        })
        .collect();
    times.sort();
    (times[times.len() / 2], times[times.len() - 1])
}

#[test]
fn a_dead_process_is_replaced_faster_than_a_silent_one() {
    type Stop = fn(&mut World, usize);
    let stops: [(&str, Stop, u64, u64); 3] =
        [("kill", World::kill, 50, 300), ("power off", World::power_off, 450, 800), ("pause", World::pause, 450, 800)];
    for (name, stop, usual, limit) in stops {
        let (median, worst) = failover_times(stop);
        println!("{name}: median {median:?}, worst {worst:?}");
        assert!(median < ms(usual) && worst < ms(limit), "{name}: median {median:?}, worst {worst:?}");
    }
}

/// Stops the leader while the node with the highest id has a shorter log. Returns the number of failed campaigns.
fn failed_campaigns(seed: u64, ranks_by_log: bool) -> u64 {
    let mut world = World::new(Plan { ranks_by_log, ..Plan::new(3, seed) });
    world.run_until_agreed(BOUND).expect("a first leader");
    let (leader, _) = world.agreed().expect("a leader");
    let highest = (0..3).rfind(|node| *node != leader).expect("two nodes remain");
    let fresh = (0..3).find(|node| ![leader, highest].contains(node)).expect("one node remains");
    world.network.cut_one_way(leader, highest);
    while world.nodes[fresh].voter.disk.last() <= world.nodes[highest].voter.disk.last() {
        world.run(ms(10));
    }
    world.network.restore_links();
    let before = world.failed_campaigns;
    world.power_off(leader);
    world.run_until_agreed(BOUND).expect("a second leader");
    assert_eq!(world.agreed().map(|(node, _)| node), Some(fresh), "seed {seed}");
    world.failed_campaigns - before
}

#[test]
fn comparing_logs_prevents_failed_campaigns() {
    let with_logs: u64 = (0..100).map(|seed| failed_campaigns(seed, true)).sum();
    let without: u64 = (0..100).map(|seed| failed_campaigns(seed, false)).sum();
    assert!(with_logs * 4 < without, "{with_logs} campaigns failed with the logs compared, {without} without");
}

#[test]
fn nodes_elect_although_their_questions_are_lost() {
    for seed in seeds::all(0..100) {
        let mut world = World::new(Plan { delivers_messages: false, ..Plan::new(5, seed) });
        let took = world.run_until_agreed(BOUND * 2).unwrap_or_else(|| panic!("seed {seed}: no leader"));
        assert!(took > ms(650), "seed {seed}: no node waited for the fallback, only {took:?}");
        assert_eq!(world.history.violation, None);
    }
}

#[test]
fn a_returning_node_of_higher_rank_keeps_the_leader() {
    for seed in seeds::all(0..50) {
        let mut world = World::new(Plan::new(3, seed));
        world.power_off(2);
        world.run_until_agreed(BOUND).expect("a leader among the other two");
        let leader = world.agreed();
        world.start(2);
        world.run(ms(1_500));
        assert_eq!(world.agreed(), leader, "seed {seed}");
    }
}

#[test]
fn an_isolated_node_does_not_disturb_the_others() {
    for seed in seeds::all(0..50) {
        let mut world = World::new(Plan::new(3, seed));
        world.run_until_agreed(BOUND).expect("a leader");
        world.run(ms(300));
        let first = world.agreed();
        let (leader, _) = first.expect("a leader");
        let isolated = (leader + 1) % 3;
        world.network.put_in_group(isolated, 1);
        world.connections_changed();
        world.run(ms(100));
        let before = world.campaigns;
        world.run(ms(3_000));
        assert_eq!(world.campaigns, before, "seed {seed}: the isolated node campaigned");
        assert_eq!(world.nodes[isolated].election.leader(), None);
        world.network.restore_links();
        world.connections_changed();
        world.run(ms(500));
        assert_eq!(world.agreed(), first, "seed {seed}: its return changed the leader");
    }
}
