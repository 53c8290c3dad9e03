//! Compares the health signals with what clients experience while the network fails in part.
//!
//! Clients write to both keyspaces through every node. Once the fault has lasted for [`NOTICED_WITHIN`]:
//!
//! 1. A node whose writes to `/kv` keep failing is unready. If its writes to either keyspace keep failing, `doctor` says so.
//! 2. If no write fails, all nodes are ready, and `doctor` has no critical finding.
//! 3. If the fault spares a quorum, writes succeed through a quorum of the nodes.
//! 4. If `safe-to-stop` passes for a node, writes continue after that node is killed.

use muster_api::FailureKind;
use muster_api::health::{Condition, Level};
use muster_doctor::Evidence;
use muster_doctor::views::NodeView;
use muster_sim_runtime::{Millis, now};
use muster_test_support::history::ring::{RingResponse, RingWrite};

use crate::cluster::Cluster;
use crate::configuration::Configuration;
use crate::faults::{ActiveFault, PARTIAL, Path};
use crate::ring::RingClient;
use crate::scene::{ask, put, run_for, spawn_on, until};
use crate::watchdog;

/// The time after which the signals must be right, and writes must have resumed.
pub const NOTICED_WITHIN: Millis = 10_000;
/// The number of rounds of writes on which a verdict is based.
const ROUNDS: usize = 2;
/// The shortest round of writes.
const ROUND_PAUSE: Millis = 500;
/// A value fits into a packet, needs several packets, or is forwarded on the connection for large requests.
const VALUE_BYTES: [usize; 4] = [10, 2_000, 2_000, 20_000];

/// Whether the writes through one node have succeeded.
#[derive(Debug, Clone, Copy)]
struct Outcome {
    kv: bool,
    ring: bool,
}

/// Draws a cluster and a fault, and [checks](check) the signals.
///
/// # Errors
/// The fault, and the first violation.
pub fn run(seed: u64) -> Result<String, String> {
    watchdog::begin(seed);
    let nodes = [3, 3, 4, 5][seed as usize % 4];
    let cluster = &mut start(seed, nodes);
    let bytes = VALUE_BYTES[cluster.sim.draw(0..VALUE_BYTES.len())];
    let leader = cluster.leader();
    let active = PARTIAL[seed as usize % PARTIAL.len()].begin(cluster);
    let story = format!("{nodes} nodes, leader {leader:?}, {bytes} bytes, {:?} on {:?}", active.fault, active.paths);
    check(cluster, &active, bytes).map(|end| format!("{story}: {end}")).map_err(|why| format!("{story}: {why}"))
}

/// Starts a cluster that has a ring, and whose nodes are all ready.
pub fn start(seed: u64, nodes: usize) -> Cluster {
    let mut cluster = Configuration { nodes, replicas: 0, ..Configuration::draw(seed) }.create_cluster(seed);
    cluster.replace_after = "10m";
    (0..nodes).for_each(|node| cluster.start(node));
    until(&mut cluster, "a complete cluster", |cluster| cluster.is_complete().ok());
    cluster.set_bootstrapped();
    run_for(&mut cluster, 1_000);
    write_everywhere(&mut cluster, 1);
    until(&mut cluster, "a settled ring", |cluster| cluster.is_ring_settled(0..nodes).ok());
    until(&mut cluster, "ready nodes", |cluster| (0..nodes).all(|node| is_ready(cluster, node)).then_some(()));
    cluster
}

/// Checks the signals under a fault that has just begun, with values of `bytes`. Returns a summary.
///
/// # Errors
/// The first violation.
pub fn check(cluster: &mut Cluster, active: &ActiveFault, bytes: usize) -> Result<String, String> {
    let nodes = 0..cluster.count();
    let quorum = cluster.count() / 2 + 1;
    let began = now();
    let mut resumed = None;
    while now() - began < NOTICED_WITHIN {
        let served = write_everywhere(cluster, bytes).iter().filter(|it| it.kv).count();
        resumed = (served >= quorum).then(|| resumed.unwrap_or(now() - began));
    }

    let ready = Vec::from_iter(nodes.clone().filter(|node| is_ready(cluster, *node)));
    let rounds = Vec::from_iter((0..ROUNDS).map(|_| write_everywhere(cluster, bytes)));
    let findings = run_doctor(cluster);
    for node in &ready {
        if rounds.iter().all(|round| !round[*node].kv) && is_ready(cluster, *node) {
            return Err(format!("n{node} is ready, but its writes keep failing"));
        }
    }
    let keeps_failing = |node: &usize| rounds.iter().all(|round| !round[*node].kv || !round[*node].ring);
    if let Some(node) = nodes.clone().find(keeps_failing)
        && findings.iter().all(|it| it.level == Level::Note)
    {
        return Err(format!("doctor says that all is well, but the writes of n{node} keep failing"));
    }
    if rounds.iter().flatten().all(|it| it.kv && it.ring) {
        if let Some(node) = nodes.clone().find(|node| !ready.contains(node) && !is_ready(cluster, *node)) {
            return Err(format!("n{node} is unready, but no write fails"));
        }
        if let Some(finding) = findings.iter().find(|it| it.level == Level::Critical) {
            return Err(format!("no write fails, but doctor says: {}", finding.what));
        }
    }
    if resumed.is_none_or(|after| after > NOTICED_WITHIN + ROUND_PAUSE) && spares_quorum(cluster.count(), &active.paths)
    {
        return Err("a quorum is intact, but writes have not resumed".to_owned());
    }

    let stopped = stop_if_safe(cluster, bytes)?;
    let evidence = active.evidence(cluster).unwrap_or("no effect".to_owned());
    Ok(format!("{evidence}; writes after {resumed:?} ms, ready {ready:?}, stopped {stopped:?}"))
}

/// Kills the first node that may stop, preferably the leader, and checks that writes continue. Returns that node.
fn stop_if_safe(cluster: &mut Cluster, bytes: usize) -> Result<Option<usize>, String> {
    let Some(leader) = cluster.leader() else { return Ok(None) };
    let count = cluster.count();
    for node in (0..count).map(|offset| (leader + offset) % count) {
        let id = cluster.identity(node);
        let handover = cluster.inspect_parts(leader, |parts| parts.handover.clone()).ok_or("the leader has stopped")?;
        if !spawn_on(cluster, leader, async move { handover.check_safe_to_stop(id).await }).wait(cluster).ok {
            continue;
        }
        cluster.stop(node, false);
        let deadline = now() + NOTICED_WITHIN;
        while !write_everywhere(cluster, bytes).iter().any(|it| it.kv && it.ring) {
            if now() > deadline {
                return Err(format!("n{node} was safe to stop, but writes have ended"));
            }
        }
        return Ok(Some(node));
    }
    Ok(None)
}

/// Writes to both keyspaces through all nodes at once, and pauses briefly.
fn write_everywhere(cluster: &mut Cluster, bytes: usize) -> Vec<Outcome> {
    let value = "v".repeat(bytes);
    let mut writes = Vec::new();
    for node in 0..cluster.count() {
        let write = RingWrite { value: Some(value.clone()), context: None };
        let ring = RingClient::new(cluster, node).begin(cluster, node, &node.to_string(), Some(write));
        writes.push((ask(cluster, node, put(&value)), ring));
    }
    run_for(cluster, ROUND_PAUSE);
    let mut outcomes = Vec::new();
    for (kv, ring) in writes {
        let kv = kv.wait(cluster).is_acked();
        outcomes.push(Outcome { kv, ring: matches!(ring.wait(cluster), RingResponse::Found(_)) });
    }
    outcomes
}

/// Returns the findings of a `doctor` that reaches the client ports of all nodes.
fn run_doctor(cluster: &Cluster) -> Vec<Condition> {
    let mut evidence = Evidence::default();
    for node in 0..cluster.count() {
        let Some((status, members)) = cluster.inspect_parts(node, |it| (it.status(), it.members())) else { continue };
        let address = members.members.iter().find(|it| it.id == status.id).map(|it| it.http.clone());
        let silent = NodeView::unreachable(address.unwrap_or_default(), FailureKind::Other, String::new());
        evidence.nodes.push(NodeView { status: Ok(status), members: Ok(members), ..silent });
    }
    muster_doctor::diagnose(&evidence)
}

fn is_ready(cluster: &Cluster, node: usize) -> bool {
    cluster.inspect_parts(node, |parts| parts.why_not_ready().is_empty()) == Some(true)
}

/// Whether a majority of `count` nodes has none of the `broken` paths within it.
fn spares_quorum(count: usize, broken: &[Path]) -> bool {
    let mut majorities = (0_u32..1 << count).filter(|set| set.count_ones() as usize > count / 2);
    majorities.any(|set| broken.iter().all(|(from, to)| set & (1 << from) == 0 || set & (1 << to) == 0))
}
