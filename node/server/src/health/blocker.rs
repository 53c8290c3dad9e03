//! The reasons why a node must not stop or leave, and why a new node is not ready.

use std::collections::{BTreeMap, BTreeSet};

use muster_api::health::BrokenLink;
use muster_doctor::AWAITED_DISKS_ADVICE;
use muster_replication::raft::health::MIN_VOTERS;
use uuid::Uuid;

/// The most broken links that a description names.
const MAX_NAMED_LINKS: usize = 6;

/// A reason why the cluster cannot afford to lose a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Blocker {
    /// These voters are down.
    VotersDown(BTreeSet<Uuid>),
    /// These nodes are leaving. They vote until they have handed off all their data, and a full disk can stall the
    /// handoff.
    VotersLeaving(BTreeSet<Uuid>),
    /// The voters are changing, or are about to change.
    VotersChanging,
    /// Some ring slots have not yet moved away from nodes that are down or leaving. Contains those nodes and the number
    /// of slots.
    SlotsNotMoved(BTreeSet<Uuid>, usize),
    /// The given number of ring slots do not have a third owner yet.
    UnderReplicatedSlots(usize),
    /// Too few nodes are up to tolerate a failure. Contains the number of nodes that are up and not leaving.
    TooFewNodes(usize),
    /// The configured number of voters, which the variant contains, is too low to tolerate a failure.
    TooFewVoters(usize),
    /// Some ring slots have lost their quorum. Contains the owners that are down, and the number of slots.
    LostSlots(BTreeSet<Uuid>, usize),
    /// Some ring slots have had no quorum since a recovery. Contains the former members whose disks they wait for, and the
    /// number of slots.
    AwaitedDisks(BTreeSet<Uuid>, usize),
    /// A quorum would depend on these unhealthy nodes. Each string describes the fault, and completes a sentence that
    /// begins with the node's name.
    Unhealthy(BTreeMap<Uuid, String>),
    /// A quorum would depend on these broken links. Each comes with the node at which it begins.
    BrokenLinks(Vec<(Uuid, BrokenLink)>),
    /// These nodes would receive the ring data of the leaving node, but are down.
    DownReceivers(BTreeSet<Uuid>),
    /// The live voters would not form a quorum, either before or after the requested removal. Contains the voters that
    /// are down.
    NoMajority(BTreeSet<Uuid>),
}

/// How the ring depends on a node, and why.
#[derive(Debug)]
pub(crate) enum RingDependence {
    /// Slots have no healthy quorum without the node's data, but no request would fail because the node stops.
    Data(Blocker),
    /// Slots that work now would fail while the node is stopped.
    Service(Blocker),
}

impl Blocker {
    /// Describes the `waiting` nodes as waiting for a rebuild, instead of as unresponsive.
    pub(super) fn with_waiting_nodes(mut self, waiting: &BTreeSet<Uuid>) -> Self {
        if let Self::Unhealthy(nodes) = &mut self {
            for (_, fault) in nodes.iter_mut().filter(|(id, _)| waiting.contains(id)) {
                "needs a rebuild too".clone_into(fault);
            }
        }
        self
    }

    /// Explains the blocker to an operator. `name` returns the name of a node.
    pub(crate) fn describe(&self, name: impl Fn(Uuid) -> String) -> String {
        let names = |ids: &BTreeSet<Uuid>| {
            let mut names: Vec<String> = ids.iter().map(|id| name(*id)).collect();
            names.sort();
            names.join(", ")
        };
        match self {
            Self::VotersDown(ids) => format!("these voters are down and have not been replaced yet: {}", names(ids)),
            Self::VotersLeaving(ids) => format!("these voters are still leaving: {}", names(ids)),
            Self::VotersChanging => "the voters are changing".to_owned(),
            Self::SlotsNotMoved(ids, count) => {
                format!("{count} slots of the ring have not yet moved away from {}", names(ids))
            }
            Self::UnderReplicatedSlots(count) => format!("{count} slots of the ring do not have their third copy yet"),
            Self::TooFewNodes(count) => {
                format!("tolerating a failure requires {MIN_VOTERS} nodes that respond to their peers, not {count}")
            }
            Self::TooFewVoters(count) => {
                format!(
                    "tolerating a failure requires {MIN_VOTERS} voters, but `muster cluster config voters` is {count}"
                )
            }
            Self::LostSlots(ids, count) => format!(
                "{count} slots of the ring have no quorum without the disks of {}; start these nodes again. If the \
                 disks are lost, `muster cluster retire NODE --abandon-data` gives up the writes that only they have",
                names(ids)
            ),
            Self::AwaitedDisks(ids, count) => format!(
                "{count} slots of the ring are unavailable since a recovery, and wait for the disks of {}. \
                 {AWAITED_DISKS_ADVICE}",
                names(ids)
            ),
            Self::Unhealthy(nodes) => {
                let faults: Vec<String> = nodes.iter().map(|(id, fault)| format!("{} {fault}", name(*id))).collect();
                faults.join("; ")
            }
            Self::BrokenLinks(links) => {
                let mut texts = Vec::new();
                for (from, link) in links.iter().take(MAX_NAMED_LINKS) {
                    texts.push(format!("{} {}", name(*from), link.fault.describe(&name(link.to))));
                }
                if links.len() > MAX_NAMED_LINKS {
                    texts.push(format!("{} links are broken in total", links.len()));
                }
                texts.join("; ")
            }
            Self::DownReceivers(ids) => format!(
                "some of its ring data would go to nodes that are down: {}; start them, or use `muster cluster retire`",
                names(ids)
            ),
            Self::NoMajority(ids) if ids.is_empty() => "no other voter would remain".to_owned(),
            Self::NoMajority(ids) => format!("the live voters would not form a quorum; not seen: {}", names(ids)),
        }
    }
}
