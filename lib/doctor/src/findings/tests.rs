//! For each finding, the answers that lead to it.

use muster_api::FailureKind;
use muster_api::archive::ArchiveStatus;
use muster_api::cluster::{Disk, Link, MemberState, Replica, Security};
use muster_api::health::{BrokenLink, Health, LeaderFault, LeaderFaultKind, LinkFault, MemberHealth};
use muster_api::integrity::{Integrity, WaitingRebuild};
use muster_api::registry::Cluster;
use muster_api::ring::Tombstones;

use super::*;
use crate::views::{NodeView, Registered, RegistryView};

const CLUSTER: Uuid = Uuid::from_u128(99);

fn id(n: u128) -> Uuid {
    Uuid::from_u128(n << 96)
}

fn status(n: u128, leader: Option<u128>) -> Status {
    let replica = |n: u128| Replica {
        id: id(n),
        name: format!("n{n}"),
        matched_index: None,
        lag: None,
        state: Some(MemberState::Alive),
        snapshot_percent: None,
    };
    let link = |n: u128| Link {
        id: id(n),
        connected: true,
        version: Some(1),
        round_trip_ms: None,
        last_error: None,
        failing_ms: None,
        declined: false,
    };
    Status {
        id: id(n),
        name: format!("n{n}"),
        version: "1.0.0".to_owned(),
        cluster_id: Some(CLUSTER),
        role: Some(if leader == Some(n) { Role::Leader } else { Role::Voter }),
        term: 3,
        leader: leader.map(id),
        leader_since_ms: None,
        no_leader_reason: leader.is_none().then(|| "no majority".to_owned()),
        no_leader_ms: leader.is_none().then_some(OUTAGE_MS),
        last_log_index: 1,
        committed_index: 1,
        applied_index: 1,
        oldest_revision: 1,
        integrity: Integrity::default(),
        archive: None,
        revision: 1,
        voters: vec![replica(1), replica(2), replica(3)],
        learners: Vec::new(),
        failures_tolerated: 1,
        voter_failures_tolerated: 1,
        health: Vec::new(),
        security: Security { authenticates: true, encrypts_clients: true, encrypts_peers: true, ..Security::default() },
        time_ms: 0,
        cluster_age_ms: None,
        replaced_by: None,
        cluster_version: 1,
        restoration: None,
        assembling: None,
        holds_upgrade: false,
        debug_build: false,
        retention_paused_until_ms: None,
        keys: None,
        conditions: Vec::new(),
        disk: Disk { free_bytes: 1 << 40, ..Disk::default() },
        network: (1..=3).filter(|other| *other != n).map(link).collect(),
    }
}

fn members(local: u128) -> Members {
    let member = |n: u128| Member {
        id: id(n),
        name: format!("n{n}"),
        http: format!("h:{n}"),
        peer: String::new(),
        state: MemberState::Alive,
        incarnation: 0,
        role: Some(Role::Voter),
        replica: false,
        priority: 0,
        zone: String::new(),
        last_seen_ms: None,
        round_trip_ms: None,
        suspected_by: Vec::new(),
    };
    Members {
        cluster_id: Some(CLUSTER),
        local: id(local),
        leader: Some(id(1)),
        members: (1..=3).map(member).collect(),
        foreign: Vec::new(),
    }
}

fn well() -> Evidence {
    let node = |n| NodeView {
        foreign: None,
        is_partial: false,
        address: format!("h:{n}"),
        status: Ok(status(n, Some(1))),
        failure: FailureKind::Other,
        members: Ok(members(n)),
        health: None,
        ring: None,
    };
    Evidence { cluster: "muster".to_owned(), nodes: (1..=3).map(node).collect(), ..Evidence::default() }
}

/// Changes a node's status. A node that loses its leader has been without one for long enough to count as an outage.
fn change(evidence: &mut Evidence, n: usize, change: impl FnOnce(&mut Status)) {
    let status = evidence.nodes[n - 1].status.as_mut().unwrap();
    change(status);
    if status.leader.is_none() {
        status.no_leader_ms.get_or_insert(OUTAGE_MS);
    }
}

fn silence(evidence: &mut Evidence, n: usize) {
    evidence.nodes[n - 1].status = Err("Connection refused".to_owned());
    evidence.nodes[n - 1].failure = FailureKind::ConnectionRefused;
    evidence.nodes[n - 1].members = Err("Connection refused".to_owned());
}

/// The node does not respond, and the streams of the others to it are cut.
fn kill(evidence: &mut Evidence, n: usize) {
    silence(evidence, n);
    for status in evidence.nodes.iter_mut().filter_map(|node| node.status.as_mut().ok()) {
        for link in status.network.iter_mut().filter(|link| link.id == id(n as u128)) {
            link.connected = false;
            link.last_error = Some("Connection refused".to_owned());
        }
    }
}

const NO_LEADER: (Level, &str) = (Level::Critical, "there is no leader, so writes fail (no majority)");

/// Leaves out the note that all of these clusters get for having no archive.
fn diagnose(evidence: &Evidence) -> Vec<Condition> {
    super::diagnose(evidence).into_iter().filter(|finding| finding.what != "the cluster has no archive").collect()
}

fn found(evidence: &Evidence) -> Vec<(Level, String)> {
    diagnose(evidence).into_iter().map(|finding| (finding.level, finding.what)).collect()
}

#[track_caller]
fn assert_unchecked(evidence: &Evidence, what: &str) {
    let (findings, summary) = examine(evidence);
    assert!(
        findings[0].code == Code::UNCHECKED && findings[0].what.starts_with(&format!("could not check {what}")),
        "{findings:?}"
    );
    assert!(!summary.leader_lost && summary.failures_tolerated.is_none(), "{summary:?}");
}

#[test]
fn a_healthy_cluster_brings_only_notes() {
    assert_eq!(found(&well()), [(Level::Note, "3 of 3 voters are up; 1 of them may fail now".to_owned())]);
    assert_eq!(Vec::from_iter(super::diagnose(&well()).iter().map(|finding| finding.level)), [Level::Note; 2]);
}

#[test]
fn it_says_which_zones_may_fail() {
    let in_zones = |zones: [&str; 3]| {
        let mut evidence = well();
        for (member, zone) in evidence.nodes[0].members.as_mut().unwrap().members.iter_mut().zip(zones) {
            member.zone = zone.to_owned();
        }
        found(&evidence)
    };
    assert_eq!(in_zones(["a", "b", "c"])[1], (Level::Note, "any one of these zones may fail now: a, b, c".to_owned()));
    let two = in_zones(["a", "a", "b"]);
    assert_eq!(two[0], (Level::Warning, "writes stop if one of these zones fails: a (/kv)".to_owned()));
    assert_eq!(two[2].1, "any one of these zones may fail now: b");
}

#[test]
fn a_ring_without_a_spare_is_not_well() {
    let mut evidence = well();
    change(&mut evidence, 1, |status| (status.failures_tolerated, status.voter_failures_tolerated) = (0, 1));
    assert_eq!(found(&evidence)[0].0, Level::Warning);
}

#[test]
fn a_node_that_could_not_be_asked_is_neither_well_nor_down() {
    let mut evidence = well();
    silence(&mut evidence, 1);
    assert_unchecked(&evidence, "n1 (00000001): it does not respond at h:1");
    // Another node's query times out too, but heartbeats arrive.
    evidence.unresponsive_peers.insert(id(1));
    change(&mut evidence, 3, |status| {
        status.health = vec![MemberHealth { id: id(1), up: true, ..MemberHealth::default() }]
    });
    assert_unchecked(&evidence, "n1 (00000001)");
}

#[test]
fn a_slow_member_list_is_no_outage() {
    let mut evidence = well();
    evidence.nodes.drain(..2);
    (evidence.nodes[0].members, evidence.nodes[0].is_partial) = (Err("timeout".to_owned()), true);
    assert_unchecked(&evidence, "n3 (00000003) completely");
}

#[test]
fn a_missing_leader_is_an_outage_only_after_some_time() {
    let mut evidence = well();
    evidence.nodes.truncate(1);
    evidence.nodes[0].status = Ok(Status { no_leader_ms: Some(900), ..status(1, None) });
    assert_unchecked(&evidence, "whether writes work");
    change(&mut evidence, 1, |status| status.no_leader_ms = Some(OUTAGE_MS));
    let what = "there is no leader for n1, so writes fail there (no majority)";
    assert_eq!(found(&evidence)[0], (Level::Critical, what.to_owned()));
}

#[test]
fn a_node_that_is_cut_off_does_not_speak_for_the_ring() {
    let mut evidence = well();
    let mut ring = Ring { unavailable: 1024, failures_tolerated: 0, ..well_ring() };
    ring.nodes[..2].iter_mut().for_each(|node| node.alive = false);
    (evidence.nodes[2].status, evidence.nodes[2].ring) = (Ok(status(3, None)), Some(ring));
    assert!(found(&evidence)[0].1.starts_with("could not check the ring"));
    evidence.nodes[0].ring = Some(well_ring());
    assert!(found(&evidence)[0].1.starts_with("n3 (00000003) has no leader"));
}

#[test]
fn a_hanging_node_is_reported_once_also_if_it_was_not_asked() {
    for asked in [3, 2] {
        let mut evidence = Evidence { unresponsive_peers: [id(3)].into(), ..well() };
        silence(&mut evidence, 3);
        evidence.nodes.truncate(asked);
        let found = found(&evidence);
        let warnings: Vec<_> = found.iter().filter(|(level, _)| *level == Level::Warning).collect();
        let [(_, what)] = warnings[..] else { panic!("{found:?}") };
        assert!(what.starts_with("n3 (00000003) is down: nothing "), "{what}");
        assert!(what.ends_with("; no further failure is tolerated"), "{what}");
    }
}

#[test]
fn a_dead_member_is_named_by_its_id_and_not_by_its_address() {
    let mut evidence = well();
    kill(&mut evidence, 3);
    evidence.nodes[2].address = "h:2".to_owned();
    for node in &mut evidence.nodes[..2] {
        node.members.as_mut().unwrap().members[2].http = "h:2".to_owned();
    }
    let what = "n3 (00000003) is down: n2 now has its address, h:2; no further failure is tolerated";
    assert_eq!(found(&evidence), [(Level::Warning, what.to_owned())]);
}

#[test]
fn a_replaced_member_has_no_finding() {
    let mut evidence = well();
    for node in &mut evidence.nodes {
        let members = &mut node.members.as_mut().unwrap().members;
        members.push(Member {
            id: id(4),
            http: "h:4".to_owned(),
            role: None,
            state: MemberState::Failed,
            ..members[0].clone()
        });
    }
    evidence.nodes.push(NodeView::unreachable(
        "h:4".to_owned(),
        FailureKind::ConnectionRefused,
        "Connection refused".to_owned(),
    ));
    assert_eq!(found(&evidence), found(&well()));
}

#[test]
fn a_fault_gives_one_finding_and_its_advice_never_costs_the_quorum() {
    let diagnose_with = |code: Code, may_stop| {
        let mut evidence = well();
        let faults = vec![code.warning("has a fault", "")];
        for n in 1..=3 {
            change(&mut evidence, n, |status| {
                (status.failures_tolerated, status.voter_failures_tolerated) = (0, 0);
                status.health =
                    vec![MemberHealth { id: id(3), faults: faults.clone(), may_stop, ..MemberHealth::default() }];
            });
        }
        change(&mut evidence, 3, |status| {
            status.integrity.rebuild_blocker = Some("auto-rebuild is off".to_owned());
            status.integrity.needs_replacement = true;
        });
        evidence.nodes[2].health = Some(Health::new(BTreeMap::from([("lag".to_owned(), Check::failed("a fault"))])));
        let findings = diagnose(&evidence);
        let [finding] = &findings[..] else { panic!("{findings:?}") };
        assert_eq!(finding.what, "n3 (00000003) has a fault; no further failure is tolerated");
        finding.advice.clone()
    };
    diagnose_with(Code::LAG, true);
    diagnose_with(Code::CLOCK, true);
    assert!(diagnose_with(Code::CORRUPTION, true).contains("once `muster wait safe-to-stop=00000003` succeeds, stop"));
    assert!(diagnose_with(Code::CORRUPTION, false).starts_with("Keep the node running"));
}

#[test]
fn the_advice_for_a_lost_quorum_counts_the_newest_voters() {
    let mut evidence = well();
    for n in 1..=3 {
        change(&mut evidence, n, |status| {
            (status.leader, status.no_leader_reason) = (None, Some("no majority".into()))
        });
    }
    change(&mut evidence, 3, |status| {
        status.last_log_index += 1;
        status.voters[0].id = id(4);
        status.voters[1].id = id(5);
    });
    let first = &diagnose(&evidence)[0];
    assert!(first.advice.contains("2 of 3 voters must be up"), "{}", first.advice);
}

#[test]
fn a_node_that_has_left_says_so_itself() {
    let mut evidence = well();
    let check = Check { ok: false, message: "this node has left".to_owned() };
    let health = Health::new(BTreeMap::from([("cluster".to_owned(), check)]));
    let silent = || Err("no answer within 2 s".to_owned());
    let left = NodeView {
        address: "h:4".to_owned(),
        status: silent(),
        failure: FailureKind::Timeout,
        members: Err(String::new()),
        health: Some(health),
        ring: None,
        foreign: None,
        is_partial: false,
    };
    evidence.nodes.push(left);
    let expected = (Level::Warning, "h:4 is not ready: cluster: this node has left".to_owned());
    assert_eq!(found(&evidence)[0], expected);
    assert_eq!(found(&evidence).len(), 2);
}

/// A healthy ring of three nodes.
fn well_ring() -> Ring {
    let node = |n: u128| RingNode {
        id: id(n),
        name: format!("n{n}"),
        zone: String::new(),
        alive: true,
        awaited: false,
        slots: 1024,
        target: 1024,
        filling: 0,
        repair: None,
    };
    Ring { version: 1, slots: 1024, failures_tolerated: 1, nodes: (1..=3).map(node).collect(), ..Ring::default() }
}

#[test]
fn the_advice_is_never_to_start_an_owner_that_runs() {
    let mut ring = Ring { unavailable: 7, failures_tolerated: 0, ..well_ring() };
    ring.nodes[2].alive = false;
    let mut restarted = well();
    for n in 1..=3 {
        restarted.nodes[n - 1].status = Ok(status(n as u128, None));
    }
    let mut corrupt = well();
    kill(&mut corrupt, 3);
    let [name, cause, blocker] = ["n3", "log/control is missing", "n2 is being rebuilt"].map(str::to_owned);
    let waiting_rebuilds = vec![WaitingRebuild { id: id(3), name, cause, blocker, needs_replacement: false }];
    change(&mut corrupt, 1, |status| status.integrity.waiting_rebuilds = waiting_rebuilds);

    for (mut evidence, expected) in [(restarted, "there is no leader"), (corrupt, "n2 is being rebuilt")] {
        evidence.nodes[0].ring = Some(ring.clone());
        let text = format!("{:?}", diagnose(&evidence));
        assert!(text.contains(expected) && text.contains("7 of 1024 slots"), "{text}");
        assert!(!text.contains("Start") && !text.contains("is down"), "{text}");
    }
}

#[test]
fn the_advice_for_disks_from_before_a_recovery_is_to_rejoin_them() {
    let mut ring = Ring { unavailable: 1024, failures_tolerated: 0, ..well_ring() };
    for (node, number) in ring.nodes.iter_mut().zip(7..) {
        (node.id, node.alive, node.awaited) = (id(number), false, true);
    }
    let mut evidence = well();
    evidence.nodes[0].ring = Some(ring);
    let text = format!("{:?}", diagnose(&evidence));
    assert!(text.contains("are missing since a recovery") && text.contains("muster-node rejoin"), "{text}");
    assert!(!text.contains("Start") && !text.contains("is down"), "{text}");
}

#[test]
fn the_ring_has_findings_of_its_own() {
    let found = |change: &dyn Fn(&mut Ring)| {
        let mut evidence = well();
        let mut ring = well_ring();
        change(&mut ring);
        if !ring.nodes[2].alive {
            kill(&mut evidence, 3);
        }
        evidence.nodes[1].ring = Some(ring);
        let mut found = found(&evidence);
        found.retain(|(_, what)| !what.contains("voters"));
        found
    };
    assert_eq!(found(&|_| ()), []);
    let unavailable = found(&|ring| {
        ring.unavailable = 7;
        ring.failures_tolerated = 0;
        ring.nodes[2].alive = false;
    });
    let what = "7 of 1024 slots of the ring have too few live owners, because n3 (00000003) is down: most requests for \
        their keys fail";
    assert_eq!(unavailable, [(Level::Critical, what.to_owned())]);
    let moving = found(&|ring| ring.moving = 1);
    assert_eq!(moving, [(Level::Note, "1 slot of the ring is still to move".to_owned())]);
    let stuck = found(&|ring| (ring.moving, ring.waiting, ring.unchanged_ms) = (1, 1, 200_000));
    let what = "2 slots of the ring are still to move, but none has moved for 3 min";
    assert_eq!(stuck, [(Level::Warning, what.to_owned())]);
    let kept = |hours: u64| Tombstones { oldest_ms: hours * 3_600_000, reason: "n3 is away".to_owned() };
    assert_eq!(found(&|ring| ring.kept_deletes = Some(kept(23))), []);
    let what = "in the ring, deletes have been kept for 3d, because n3 is away";
    let blocked = found(&|ring| (ring.kept_deletes, ring.moving) = (Some(kept(72)), 1));
    assert_eq!(blocked[0], (Level::Warning, what.to_owned()));
    assert_eq!(found(&|ring| ring.kept_deletes = Some(kept(72)))[0].0, Level::Note, "nothing blocks the deletes");
}

#[test]
fn without_a_majority_the_missing_voters_are_named() {
    let mut evidence = well();
    kill(&mut evidence, 1);
    kill(&mut evidence, 2);
    change(&mut evidence, 3, |status| (status.leader, status.no_leader_reason) = (None, Some("no majority".into())));
    let first = &diagnose(&evidence)[0];
    assert_eq!((first.level, &*first.what), NO_LEADER);
    let advice = "2 of 3 voters must be up. Bring back enough of n1 (00000001), n2 (00000002).";
    assert!(first.advice.starts_with(advice), "{}", first.advice);
    assert_eq!(found(&evidence).len(), 1);
}

#[test]
fn a_leader_without_a_majority_is_none() {
    let mut evidence = well();
    kill(&mut evidence, 2);
    kill(&mut evidence, 3);
    let led = |status: &mut Status| {
        status.role = Some(Role::Leader);
        status.leader = None;
        status.no_leader_reason = Some("no majority".into());
    };
    change(&mut evidence, 1, led);
    let first = &diagnose(&evidence)[0];
    assert_eq!((first.level, &*first.what), NO_LEADER);
    // A learner still hears it, and takes it for the leader.
    evidence.nodes[1].status = Ok(Status { role: Some(Role::Learner), ..status(2, Some(1)) });
    let first = &diagnose(&evidence)[0];
    assert_eq!((first.level, &*first.what), NO_LEADER);
}

#[test]
fn two_voters_need_a_third() {
    let mut evidence = well();
    evidence.nodes.pop();
    for n in 1..=2 {
        evidence.nodes[n - 1].members.as_mut().unwrap().members.pop();
        change(&mut evidence, n, |status| {
            status.voters.pop();
            status.network.retain(|link| link.id != id(3));
            status.failures_tolerated = 0;
        });
    }
    let found = diagnose(&evidence);
    let advice = found.iter().find(|finding| finding.what.starts_with("no failure is tolerated now")).unwrap();
    assert_eq!(advice.advice, "Start another node: three voters tolerate one failure.");
}

#[test]
fn nodes_that_have_all_moved_do_not_find_each_other() {
    let mut evidence = well();
    for n in 1..=3 {
        evidence.nodes[n - 1].status = Ok(Status { network: Vec::new(), ..status(n as u128, None) });
        change(&mut evidence, n, |status| status.voters[n % 3].state = Some(MemberState::Failed));
    }
    let found = found(&evidence);
    assert!(found.iter().any(|(_, what)| what == "n1 does not know the addresses of n2, n3"), "{found:?}");
    assert!(!found.iter().any(|(_, what)| what.contains("dead")), "they are up: {found:?}");
}

#[test]
fn a_dead_leader_that_the_others_still_name_is_about_to_be_replaced() {
    let mut evidence = well();
    kill(&mut evidence, 1);
    assert_unchecked(&evidence, "whether writes work");
    assert_eq!(examine(&evidence).1.down, [id(1)]);
}

#[test]
fn a_stream_may_be_cut_in_one_direction() {
    let mut evidence = well();
    change(&mut evidence, 2, |status| status.network[1].connected = false);
    assert_eq!(found(&evidence).len(), 1, "it has not tried yet");
    let cut = |status: &mut Status| {
        status.network[1].connected = false;
        status.network[1].last_error = Some("refused".to_owned());
    };
    change(&mut evidence, 2, cut);
    assert_eq!(found(&evidence).len(), 1, "nodes with a leader check their links, and have found no fault");

    (1..=3).for_each(|n| change(&mut evidence, n, |status| status.leader = None));
    let cuts = |evidence: &Evidence| {
        Vec::from_iter(found(evidence).into_iter().map(|(_, what)| what).filter(|what| what.contains("reach")))
    };
    assert_eq!(cuts(&evidence), ["n2 cannot reach the peer port of n3, though n3 reaches n2: refused"]);
    change(&mut evidence, 3, cut);
    assert_eq!(cuts(&evidence), ["n2 and n3 cannot reach each other over their peer ports: refused"]);
}

#[test]
fn a_broken_link_comes_before_the_lag_that_it_causes() {
    let mut evidence = well();
    for (from, to) in [(1, 2), (2, 1)] {
        let broken_links = vec![BrokenLink { to: id(to), fault: LinkFault::LargePackets, fails_calls: true }];
        change(&mut evidence, from, |it| {
            it.health = vec![MemberHealth { id: it.id, broken_links, ..MemberHealth::default() }]
        });
    }
    change(&mut evidence, 2, |it| it.health[0].faults.push(Code::LAG.warning("lags", "")));
    assert!(found(&evidence)[0].1.starts_with("the link between n1 and n2 is broken: n1 loses large packets"));
    assert_eq!(found(&evidence)[1].1, "n2 (00000002) lags");

    let fault = LeaderFault { kind: LeaderFaultKind::CannotReplicate, message: "is stuck".into(), stays_because: None };
    change(&mut evidence, 1, |it| it.health[0].leader_fault = Some(fault));
    assert_eq!(found(&evidence)[0], (Level::Critical, "the leader n1 (00000001) is stuck, so writes fail".to_owned()));
}

#[test]
fn nodes_without_a_cluster_need_no_streams() {
    let mut evidence = well();
    for n in 1..=3 {
        change(&mut evidence, n, |status| {
            status.cluster_id = None;
            status.leader = None;
            status.voters = Vec::new();
            status.network.iter_mut().for_each(|link| link.connected = false);
        });
    }
    let found = found(&evidence);
    assert_eq!(found[0], (Level::Critical, "n1, n2, n3 are in no cluster yet".to_owned()));
    assert!(!found.iter().any(|(_, what)| what.contains("reach")), "{found:?}");
}

#[test]
fn a_full_disk_comes_before_a_slow_one() {
    let mut evidence = well();
    change(&mut evidence, 1, |status| status.disk.sync_ms_p99 = 400.0);
    change(&mut evidence, 3, |status| status.disk.full = true);
    let found = found(&evidence);
    assert!(found[0].1.contains("n3 (00000003) is full") && found[1].1.contains("n1 (00000001) is slow"), "{found:?}");
}

#[test]
fn two_clusters_under_one_name_are_critical() {
    let mut evidence = well();
    change(&mut evidence, 3, |status| {
        status.cluster_id = Some(Uuid::from_u128(7 << 96));
        status.cluster_age_ms = Some(50_000);
        status.keys = Some(3);
    });
    let (level, text) = &found(&evidence)[0];
    assert_eq!(*level, Level::Critical);
    assert!(text.ends_with("00000007 on n3 is 50s old, at revision 1, with 3 keys and 0 MiB"), "{text}");
}

fn report(evidence: &mut Evidence, n: usize, condition: Condition) {
    change(evidence, n, |status| status.conditions.push(condition.about(&status.name)));
}

/// Returns the codes and the subjects of the findings that are not notes.
fn problems(evidence: &Evidence) -> Vec<String> {
    let problems = diagnose(evidence).into_iter().filter(|finding| finding.level > Level::Note);
    problems.map(|finding| format!("{} {}", finding.code, finding.subject)).collect()
}

#[test]
fn an_unknown_code_is_shown_once_with_all_nodes_that_report_it() {
    let json =
        r#"{"code": "from_the_future", "subject": "", "level": "critical", "what": "x", "advice": "y", "new": 1}"#;
    let mut evidence = well();
    (2..=3).for_each(|n| report(&mut evidence, n, serde_json::from_str(json).unwrap()));
    assert_eq!(problems(&evidence), ["from_the_future n2, n3"]);
    assert_eq!(found(&evidence)[0], (Level::Critical, "n2, n3: x".to_owned()));
}

#[test]
fn a_node_shows_all_its_conditions_and_the_doctor_only_their_cause() {
    let mut evidence = well();
    change(&mut evidence, 2, |status| {
        (status.disk.full, status.disk.free_bytes) = (true, 1);
        let faults = vec![Code::DISK_FULL.warning("is full", ""), Code::LAG.warning("lags", "")];
        let other =
            MemberHealth { id: id(3), faults: vec![Code::CLOCK.warning("is late", "")], ..MemberHealth::default() };
        status.health = vec![MemberHealth { id: id(2), faults, ..MemberHealth::default() }, other];
        status.conditions = diagnose_node(status);
        let codes = Vec::from_iter(status.conditions.iter().map(|condition| condition.code.as_str()));
        assert_eq!(codes, ["disk_full", "lag", "disk_low", "no_archive"]);
    });
    assert_eq!(problems(&evidence), ["disk_full n2", "clock n3"]);
}

#[test]
fn a_zone_that_is_cut_off_gets_one_finding() {
    let mut evidence = well();
    for (member, zone) in evidence.nodes[0].members.as_mut().unwrap().members.iter_mut().zip(["a", "b", "c"]) {
        member.zone = zone.to_owned();
    }
    let cut = |link: &mut Link| (link.connected, link.last_error) = (false, Some("timed out".to_owned()));
    change(&mut evidence, 3, |status| {
        status.leader = None;
        cut(&mut status.network[0]);
    });
    assert!(!problems(&evidence).contains(&"zone_cut_off c".to_owned()), "it still reaches n2");
    change(&mut evidence, 3, |status| cut(&mut status.network[1]));
    change(&mut evidence, 1, |status| (status.failures_tolerated, status.voter_failures_tolerated) = (0, 0));
    assert_eq!(problems(&evidence), ["zone_cut_off c"]);
}

#[test]
fn a_node_that_is_still_heard_is_not_down() {
    for (seen_ms, expected) in [(500, "wrong_address n3"), (4_000, "node_down n3")] {
        let mut evidence = well();
        kill(&mut evidence, 3);
        change(&mut evidence, 1, |status| status.network[1].failing_ms = Some(4_000));
        evidence.nodes[0].members.as_mut().unwrap().members[2].last_seen_ms = Some(seen_ms);
        assert_eq!(problems(&evidence)[0], expected);
    }
}

#[test]
fn lost_packets_explain_the_doubts_of_gossip() {
    let mut evidence = well();
    evidence.nodes[0].members.as_mut().unwrap().members[2].state = MemberState::Suspect;
    report(&mut evidence, 1, Code::PACKET_LOSS.note("lost", ""));
    report(&mut evidence, 2, Code::PACKET_LOSS.warning("lost", ""));
    assert_eq!(problems(&evidence), ["packet_loss n1, n2"]);
}

#[test]
fn a_transfer_is_advised_unless_the_followers_lack_access_too() {
    let advice = |has_access, error: Option<&str>| {
        let mut evidence = well();
        for n in 1..=3 {
            let (has_access, error) = if n == 1 { (Some(false), Some("failed")) } else { (has_access, error) };
            let archive = ArchiveStatus {
                location: "s3://b".into(),
                has_access,
                error: error.map(Into::into),
                ..Default::default()
            };
            change(&mut evidence, n, |status| status.archive = Some(archive));
        }
        assert_eq!(problems(&evidence), ["archive_failing n1"]);
        diagnose(&evidence).remove(0).advice
    };
    assert!(advice(Some(true), None).contains("`muster cluster transfer-leader n2`"));
    assert!(!advice(None, Some("failed")).contains("transfer-leader"));
}

#[test]
fn an_archive_that_fails_is_not_current() {
    for (error, expected) in [(None, Code::ARCHIVE_CURRENT), (Some("failed"), Code::ARCHIVE_FAILING)] {
        let mut evidence = well();
        let archive = ArchiveStatus { lag_ms: Some(500), error: error.map(Into::into), ..Default::default() };
        change(&mut evidence, 1, |status| status.archive = Some(archive));
        let codes = diagnose(&evidence).into_iter().map(|finding| finding.code);
        let codes = codes.filter(|code| [Code::ARCHIVE_CURRENT, Code::ARCHIVE_FAILING].contains(code));
        assert_eq!(Vec::from_iter(codes), [expected]);
    }
}

#[test]
fn an_overdue_copy_of_the_ring_is_a_warning() {
    for (ring_age_ms, error, expected) in [
        (Some(70_000), None, None),
        (Some(70_000), Some("failed"), Some("the archive's copy of the ring is 70s old, and is due every 60s")),
        (Some(600_000), None, Some("the archive's copy of the ring is 10m old, and is due every 60s")),
        (None, None, Some("the archive has no complete copy of the ring")),
    ] {
        let mut evidence = well();
        let (ring_interval_ms, error) = (Some(60_000), error.map(Into::into));
        let archive = ArchiveStatus { lag_ms: Some(0), ring_age_ms, ring_interval_ms, error, ..Default::default() };
        change(&mut evidence, 1, |status| status.archive = Some(archive));
        let warning = diagnose(&evidence).into_iter().find(|finding| finding.code == Code::ARCHIVE_BEHIND);
        assert_eq!(warning.map(|it| it.what).as_deref(), expected);
    }

    let mut evidence = well();
    let error = Some("failed to save the ring to the archive a: cannot read the ring: 9 slots are unavailable".into());
    change(&mut evidence, 1, |status| status.archive = Some(ArchiveStatus { error, ..Default::default() }));
    let warning = diagnose(&evidence).into_iter().find(|finding| finding.code == Code::ARCHIVE_FAILING).unwrap();
    assert!(warning.advice.contains("muster status ring") && !warning.advice.contains("AWS_"), "{warning:?}");
}

#[test]
fn a_peer_that_declines_has_answered() {
    let mut evidence = well();
    let decline = |status: &mut Status| {
        status.network[1].connected = false;
        status.network[1].last_error = Some("declined: no member".to_owned());
        status.network[1].declined = true;
    };
    change(&mut evidence, 2, decline);
    let first = &diagnose(&evidence)[0];
    assert!(first.what.contains("n2 cannot reach") && first.advice.starts_with("The network is fine"), "{first:?}");
    change(&mut evidence, 3, |status| status.cluster_id = Some(Uuid::from_u128(7 << 96)));
    assert!(!found(&evidence).iter().any(|(_, what)| what.contains("reach")), "{:?}", found(&evidence));
}

#[test]
fn old_disks_of_a_majority_need_a_decision() {
    let old = "the data directory is an old copy (n3 remembers more). Once another node leads, it quarantines it";
    let mut evidence = well();
    for n in 1..=3 {
        let why = if n == 3 { "no majority" } else { old };
        change(&mut evidence, n, |status| (status.leader, status.no_leader_reason) = (None, Some(why.to_owned())));
        change(&mut evidence, n, |it| it.conditions.extend((n != 3).then(|| Code::OUTDATED_DISK.warning("", ""))));
        let check = Check { ok: false, message: why.to_owned() };
        evidence.nodes[n - 1].health = Some(Health::new(BTreeMap::from([("leader".to_owned(), check)])));
    }
    change(&mut evidence, 3, |status| {
        status.network[0].connected = false;
        status.network[0].last_error = Some(format!("declined: {old}"));
        status.network[0].declined = true;
    });
    let all = diagnose(&evidence);
    let what = "there is no leader, so writes fail (no majority; nodes with outdated disks must not vote: n1, n2)";
    assert_eq!(all[0].what, what);
    assert!(all[0].advice.contains("muster-node recover"), "{}", all[0].advice);
    let misleads = |text: &str| text.contains("Once another") || text.contains("firewall") || text.contains("may fail");
    assert!(!all.iter().any(|finding| misleads(&finding.what) || misleads(&finding.advice)), "{all:?}");
}

#[test]
fn conditions_decide_and_not_the_wording() {
    let advice = |code: Option<Code>, reason: &str| {
        let mut evidence = well();
        for n in 1..=3 {
            change(&mut evidence, n, |status| {
                status.leader = None;
                status.no_leader_reason = Some(reason.to_owned());
                status.conditions.extend(code.clone().map(|code| code.warning("", "")));
            });
        }
        diagnose(&evidence).remove(0).advice
    };
    assert!(advice(Some(Code::OUTDATED_DISK), "reworded").contains("muster-node recover"));
    assert!(advice(Some(Code::NEEDS_RECOVERY), "reworded").contains("muster-node recover"));
    assert!(advice(Some(Code::TOO_FEW_VOTERS), "reworded").starts_with("Start the voters"));
    assert!(advice(None, "n2 is an old copy; not seen: n3").starts_with("Enough voters are up"));
}

#[test]
fn gossip_may_miss_a_node_that_is_up() {
    let mut evidence = well();
    evidence.nodes[0].members.as_mut().unwrap().members[2].state = MemberState::Failed;
    assert_eq!(found(&evidence)[0].1, "n3 is up, but n1 cannot reach it by gossip");
}

#[test]
fn a_registry_may_be_down_or_know_another_cluster() {
    let mut evidence = well();
    let away =
        RegistryView { is_open: false, address: "r1".to_owned(), response: Err("Connection refused".to_owned()) };
    let record = muster_api::registry::BootstrapRecord::new(Uuid::from_u128(5), id(1));
    let cluster = Cluster { disputed: false, name: "muster".to_owned(), record: Some(record), seen: vec![CLUSTER] };
    let wrong = Registered { registry: String::new(), nodes: Vec::new(), cluster: Some(cluster) };
    evidence.registries = vec![away, RegistryView { is_open: false, address: "r2".to_owned(), response: Ok(wrong) }];
    let found = found(&evidence);
    assert!(found[0].1.starts_with("the registry r1 does not respond"), "{found:?}");
    assert!(found[1].1.starts_with("the registry r2 records"), "{found:?}");
}

#[test]
fn a_cluster_without_nodes_is_critical() {
    let nothing = Evidence { cluster: "muster".to_owned(), ..Evidence::default() };
    assert_eq!(found(&nothing)[0].0, Level::Critical);
    let silent =
        RegistryView { is_open: false, address: "r1".to_owned(), response: Err("Connection refused".to_owned()) };
    let first = &diagnose(&Evidence { registries: vec![silent], ..nothing })[0];
    assert_eq!(first.what, "could not check any node, because the registry does not respond");
    assert!(first.advice.starts_with("The nodes may be running"), "{}", first.advice);
}

#[test]
fn each_step_of_a_key_rotation_is_reported() {
    let warnings = |keys_of_nodes: [&[&str]; 3]| {
        let mut evidence = well();
        for (node, keys) in evidence.nodes.iter_mut().zip(keys_of_nodes) {
            node.status.as_mut().unwrap().security = Security {
                authenticates: true,
                encrypts_clients: true,
                encrypts_peers: true,
                secrets: keys.iter().map(ToString::to_string).collect(),
                ..Security::default()
            };
        }
        let findings = diagnose(&evidence).into_iter().filter(|finding| finding.level > Level::Note);
        findings.map(|finding| finding.what).collect::<Vec<_>>()
    };
    assert_eq!(
        warnings([&["b", "a"], &["a", "b"], &["b", "a"]]),
        ["the nodes do not all have the same secret file: [a, b] at n2; [b, a] at n1, n3"]
    );
    assert_eq!(warnings([&["b", "a"]; 3]), ["the rotation of the secret is not finished"]);
    assert!(warnings([&["b"]; 3]).is_empty());
}

#[test]
fn half_secured_clusters_and_old_certificates_are_reported() {
    let warnings = |security: Security| {
        let mut evidence = well();
        evidence.nodes[0].status.as_mut().unwrap().security = security;
        let findings = diagnose(&evidence).into_iter().filter(|finding| finding.level > Level::Note);
        findings.map(|finding| finding.what).collect::<Vec<_>>().join("; ")
    };
    let closed = Security { authenticates: true, encrypts_clients: true, encrypts_peers: true, ..Security::default() };
    let mut open = well();
    (1..=3).for_each(|n| change(&mut open, n, |status| status.security = Security::default()));
    assert!(found(&open).iter().all(|(level, _)| *level == Level::Note));
    assert_eq!(warnings(closed.clone()), "");
    assert!(warnings(Security { encrypts_peers: false, ..closed.clone() }).contains("can join"));
    let expiring = Security { certificate_seconds_left: Some(100_000), ..closed };
    assert_eq!(warnings(expiring), "the certificate of n1 expires within 2 days");
}
