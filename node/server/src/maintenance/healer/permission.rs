//! The leader's decision whether a node may rebuild itself, as a pure function. `testdata/rebuild.txt` shows its cases.
//!
//! | ring files | the ring has a healthy quorum without the node | it has none |
//! |---|---|---|
//! | intact | the slots move | the node keeps its slots, unless stopping it would interrupt them |
//! | outdated or lost | the slots move | the node waits |
//!
//! - Only one node rebuilds at a time.
//! - `/kv` must have a healthy quorum without all nodes that wait for a rebuild.
//! - Slots move whenever they can. A move copies them from a quorum, and so trusts no disk that has just failed.
//! - A rebuilt node serves its old slots without copying them only if its permit in the log says so. Ring files that
//!   are known to be outdated or lost get no such permit.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use muster_doctor::RESTORED_DISKS_ADVICE;
use muster_replication::member_list::Phase;
use muster_replication::raft::health::NodeReport;
use muster_store::model::rebuild::RebuildPermit;
use uuid::Uuid;

use super::rebuild::{RebuildRefusal, RingFiles};
use crate::health::{Blocker, ClusterHealth, RingDependence};

/// The least time between two rebuilds of a corrupt node. A bad disk or a bug would otherwise fill the disk with
/// quarantined copies.
const MIN_REBUILD_INTERVAL: Duration = Duration::from_secs(24 * 3_600);
/// The space that a new node needs in addition to the data: the disk reserve, and the first segments of the log.
const EMPTY_NODE_BYTES: u64 = 128 << 20;

/// A member that asks for a rebuild.
#[derive(Debug, Clone)]
pub(super) struct Applicant {
    pub(super) id: Uuid,
    pub(super) name: String,
    pub(super) ring: RingFiles,
    pub(super) free_bytes: u64,
}

/// What the leader knows when it decides.
#[derive(Debug, Default)]
pub(super) struct Observations {
    pub(super) is_turned_off: bool,
    pub(super) health: ClusterHealth,
    /// The names and phases of the nodes that gossip considers alive.
    pub(super) live_nodes: BTreeMap<Uuid, (String, Phase)>,
    /// The nodes whose requests were recently refused.
    pub(super) waiting: BTreeMap<Uuid, RingFiles>,
    /// The last permit for each node name.
    pub(super) permits: BTreeMap<String, RebuildPermit>,
    /// The time since 1970.
    pub(super) now: Duration,
    /// The size of the leader's `/kv` state. The history is not counted, because a snapshot can leave it out.
    pub(super) state_bytes: u64,
    pub(super) ring_bytes: u64,
}

/// Why a member has to wait with its rebuild.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum WaitReason {
    TurnedOff,
    TooSoon,
    /// The node with this name has not finished its rebuild.
    OtherRebuild(String),
    /// `/kv` has no healthy quorum without the waiting nodes.
    KvQuorum(Blocker),
    /// Slots have no healthy quorum without the node.
    RingQuorum(Blocker),
    /// These waiting nodes share slots, and none of them has intact ring files. Only an operator can accept the loss.
    RingMajorityLost(BTreeSet<Uuid>),
    /// The same, but all their files are only outdated. A recovery keeps the writes that they took since the rollback.
    RingMajorityOutdated,
    NoSpace {
        free_bytes: u64,
        needed_bytes: u64,
    },
}

impl WaitReason {
    /// Returns the response for the applicant. `name` returns the name of a node.
    pub(super) fn into_refusal(self, name: impl Fn(Uuid) -> String) -> RebuildRefusal {
        match self {
            Self::TurnedOff => RebuildRefusal::TurnedOff,
            Self::TooSoon => RebuildRefusal::TooSoon,
            Self::OtherRebuild(other) => RebuildRefusal::OtherRebuild(other),
            Self::KvQuorum(blocker) | Self::RingQuorum(blocker) => RebuildRefusal::Needed(blocker.describe(name)),
            Self::RingMajorityLost(ids) => {
                let mut names = Vec::from_iter(ids.into_iter().map(name));
                names.sort();
                RebuildRefusal::Needed(format!(
                    "{} share slots of the ring, and their ring files are outdated or lost. To continue, and lose the \
                     ring writes that only they have stored: stop them, run `muster cluster retire NAME \
                     --abandon-data` for each, and once that has succeeded, replace them with new nodes",
                    names.join(" and ")
                ))
            }
            Self::RingMajorityOutdated => RebuildRefusal::Needed(format!(
                "it shares slots of the ring with other nodes whose disks were restored. {RESTORED_DISKS_ADVICE}"
            )),
            Self::NoSpace { free_bytes, needed_bytes } => RebuildRefusal::NoSpace { free_bytes, needed_bytes },
        }
    }
}

/// Decides whether a member may rebuild itself. The permit takes effect once the voters have confirmed that their data
/// is equal, and the log has recorded it.
pub(super) fn decide_rebuild(applicant: &Applicant, seen: &Observations) -> Result<RebuildPermit, WaitReason> {
    if seen.is_turned_off {
        return Err(WaitReason::TurnedOff);
    }
    let is_rollback = applicant.ring == RingFiles::Outdated;
    let keeps_slots = decide_about_slots(applicant, seen);
    let ring_needs_applicant = matches!(keeps_slots, Ok(true) | Err(_));
    for (name, permit) in &seen.permits {
        // A node that is still asking has not used its permit.
        if permit.id == applicant.id || seen.waiting.contains_key(&permit.id) {
            continue;
        }
        let is_recent = seen.now.abs_diff(permit.time) < MIN_REBUILD_INTERVAL;
        if *name == applicant.name && is_recent && !is_rollback && !permit.is_rollback {
            return Err(WaitReason::TooSoon);
        }
        if *name != applicant.name && is_rebuilding(name, permit, ring_needs_applicant, seen) {
            return Err(WaitReason::OtherRebuild(name.clone()));
        }
    }
    if let Some(blocker) = seen.health.find_kv_rebuild_blocker(applicant.id, seen.waiting.keys().copied().collect()) {
        return Err(WaitReason::KvQuorum(blocker));
    }
    let keeps_slots = keeps_slots?;
    let ring_bytes = if applicant.ring == RingFiles::Lost { seen.ring_bytes } else { 0 };
    let needed_bytes = EMPTY_NODE_BYTES + seen.state_bytes + ring_bytes;
    if applicant.free_bytes < needed_bytes {
        return Err(WaitReason::NoSpace { free_bytes: applicant.free_bytes, needed_bytes });
    }
    Ok(RebuildPermit { id: applicant.id, time: seen.now, keeps_slots, is_rollback })
}

/// Returns whether the applicant keeps its slots, or why the ring cannot do without it.
fn decide_about_slots(applicant: &Applicant, seen: &Observations) -> Result<bool, WaitReason> {
    use RingDependence::{Data, Service};
    use RingFiles::{Intact, Lost, Outdated};
    let not_intact = seen.waiting.iter().filter(|(_, ring)| **ring != Intact);
    let mut not_intact = BTreeSet::from_iter(not_intact.map(|(id, _)| *id));
    not_intact.remove(&applicant.id);
    match (applicant.ring, seen.health.ring_dependence_on(applicant.id, &not_intact)) {
        (Intact | Outdated | Lost, None) => Ok(false),
        (Intact, Some(Data(_))) => Ok(true),
        (Outdated, Some(Data(Blocker::Unhealthy(others))))
            if others.keys().all(|id| seen.waiting.get(id) == Some(&Outdated)) =>
        {
            Err(WaitReason::RingMajorityOutdated)
        }
        (Outdated | Lost, Some(Data(Blocker::Unhealthy(others))))
            if others.keys().all(|id| not_intact.contains(id)) =>
        {
            Err(WaitReason::RingMajorityLost(others.into_keys().chain([applicant.id]).collect()))
        }
        (Outdated | Lost, Some(Data(blocker))) | (Intact | Outdated | Lost, Some(Service(blocker))) => {
            Err(WaitReason::RingQuorum(blocker))
        }
    }
}

/// Whether the permitted rebuild of the node `name` is unfinished.
fn is_rebuilding(name: &str, permit: &RebuildPermit, ring_needs_applicant: bool, seen: &Observations) -> bool {
    let health = &seen.health;
    let successor = seen.live_nodes.iter().find(|(id, (other, _))| **id != permit.id && other == name);
    match successor {
        None => {
            let has_recovered = health.replicas.node_report(permit.id).is_some_and(NodeReport::is_healthy);
            health.members().contains(&permit.id) && !has_recovered
        }
        // A new node stays in this phase until all slots have a quorum. If that takes the applicant, the two nodes
        // would wait for each other, so it is enough that the new node has the data of `/kv`.
        Some((id, (_, Phase::Joining))) => {
            !(ring_needs_applicant && health.replicas.node_report(*id).is_some_and(NodeReport::counts_toward_kv_quorum))
        }
        Some((_, (_, Phase::Serving | Phase::Leaving))) => false,
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Write;

    use RingFiles::{Intact, Lost, Outdated};

    use super::*;
    use crate::health::tests::{cluster, id};

    const FIVE: &[u32] = &[1, 2, 3, 4, 5];

    /// Five voters, and a slot on n1, n2 and n3.
    fn five(up: &[u32]) -> Observations {
        Observations { health: cluster(up, FIVE, &[1, 2, 3]), ..Observations::default() }
    }

    impl Observations {
        fn waits(mut self, node: u32, ring: RingFiles) -> Self {
            self.waiting.insert(id(node), ring);
            self
        }

        fn permitted(mut self, name: &str, old: u32) -> Self {
            self.permits.insert(name.to_owned(), RebuildPermit { id: id(old), ..RebuildPermit::default() });
            self
        }

        /// The node has returned from its rebuild with the id 6.
        fn returned(mut self, node: u32, phase: Phase) -> Self {
            self.live_nodes.insert(id(6), (format!("n{node}"), phase));
            self.permitted(&format!("n{node}"), node)
        }
    }

    #[test]
    fn every_situation_has_the_reviewed_decision() {
        let others = || five(&[2, 3, 4, 5]);
        let of = |up, voters, owners| Observations { health: cluster(up, voters, owners), ..others() };
        let situations = [
            ("all others are healthy", others()),
            ("n1 runs, and all others are healthy", five(FIVE)),
            ("rebuilds are off", Observations { is_turned_off: true, ..others() }),
            ("n2 is down", five(&[3, 4, 5])),
            ("n2 is down, and there is no ring", of(&[3, 4, 5], FIVE, &[])),
            ("n2 is down, and n1 runs", five(&[1, 3, 4, 5])),
            ("n2 waits with intact ring files", five(&[3, 4, 5]).waits(2, Intact)),
            ("n2 waits with outdated ring files", five(&[3, 4, 5]).waits(2, Outdated)),
            ("n2 waits with lost ring files", five(&[3, 4, 5]).waits(2, Lost)),
            ("n1 and n2 run, and n2 waits with intact ring files", five(FIVE).waits(2, Intact)),
            ("n1 and n2 run, and n2 waits with lost ring files", five(FIVE).waits(2, Lost)),
            ("n4 and n5 run, but wait too", others().waits(4, Intact).waits(5, Intact)),
            ("there are two nodes", of(&[1, 2], &[1, 2], &[1, 2])),
            ("there are two nodes, and only n2 votes", of(&[2], &[2], &[1, 2])),
            ("n4 has a permit", five(&[2, 3, 5]).permitted("n4", 4)),
            ("n4 has a permit, but still asks", five(&[2, 3, 5]).permitted("n4", 4).waits(4, Intact)),
            ("n4 has a permit, but has recovered", others().permitted("n4", 4)),
            ("the new n4 is joining", five(&[2, 3, 5, 6]).returned(4, Phase::Joining)),
            ("the new n4 has joined", five(&[2, 3, 5, 6]).returned(4, Phase::Serving)),
            ("the new n2 has not caught up", five(&[3, 4, 5]).returned(2, Phase::Joining)),
            ("the new n2 has caught up, and needs n1 for its slot", five(&[3, 4, 5, 6]).returned(2, Phase::Joining)),
            ("n1 has an unused permit", others().permitted("n1", 1)),
            ("n1 was rebuilt today", others().permitted("n1", 9)),
            ("n1 was rebuilt yesterday", Observations { now: MIN_REBUILD_INTERVAL, ..others().permitted("n1", 9) }),
            ("a second copy of /kv does not fit", Observations { state_bytes: 1 << 30, ..others() }),
            ("a second copy of the ring does not fit", Observations { ring_bytes: 1 << 30, ..others() }),
        ];
        let mut table = "n1 asks for a rebuild, with each state of its ring files. Unless noted, n1 is stopped, five \
            nodes vote, and n1, n2 and n3 own the slot.\n"
            .to_owned();
        for (situation, seen) in situations {
            writeln!(table, "\n{situation}").unwrap();
            for ring in [Intact, Outdated, Lost] {
                let applicant = Applicant { id: id(1), name: "n1".to_owned(), ring, free_bytes: 1 << 30 };
                let decision = match decide_rebuild(&applicant, &seen) {
                    Ok(permit) if permit.keeps_slots => "rebuild, and keep the slots".to_owned(),
                    Ok(_) => "rebuild".to_owned(),
                    Err(reason) => {
                        let kind = String::from_iter(format!("{reason:?}").chars().take_while(|it| it.is_alphabetic()));
                        format!("{kind}: {}", reason.into_refusal(|id| format!("n{}", id.as_u128())))
                    }
                };
                writeln!(table, "  {:10}{decision}", format!("{ring:?}")).unwrap();
            }
        }
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/rebuild.txt");
        muster_test_support::transcript::assert_matches(path, &table);
    }
}
