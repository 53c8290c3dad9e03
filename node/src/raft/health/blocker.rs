//! The reasons why a node must not stop or leave, and why a new node is not ready.

use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;

use super::MIN_VOTERS;

/// A reason why the cluster cannot afford to lose a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Blocker {
    /// These voters are down.
    Votes(BTreeSet<Uuid>),
    /// These nodes are leaving. They vote until they have handed off all their data, which a full disk can prevent.
    Departures(BTreeSet<Uuid>),
    /// The voters are changing, or are about to change.
    VotersChange,
    /// The given nodes are down or leaving, and still store the given number of slots, which can be moved to other
    /// nodes.
    Slots(BTreeSet<Uuid>, usize),
    /// This many slots do not have a third owner yet.
    Copies(usize),
    /// Only this many nodes are up.
    FewNodes(usize),
    /// The configuration asks for only this many voters.
    FewVoters(usize),
    /// These nodes are down, and this many slots have no quorum without them.
    LostSlots(BTreeSet<Uuid>, usize),
    /// A quorum would depend on these unhealthy nodes. Each string describes the fault, and completes a sentence that
    /// begins with the node's name.
    Unhealthy(BTreeMap<Uuid, String>),
    /// These nodes would receive the ring data of the leaving node, but are down.
    DownReceivers(BTreeSet<Uuid>),
    /// These voters are down, and the others do not form a quorum before or after a removal.
    NoMajority(BTreeSet<Uuid>),
}

impl Blocker {
    /// Explains the blocker to an operator. `name` returns the name of a node.
    pub(crate) fn describe(&self, name: impl Fn(Uuid) -> String) -> String {
        let names = |ids: &BTreeSet<Uuid>| {
            let mut names: Vec<String> = ids.iter().map(|id| name(*id)).collect();
            names.sort();
            names.join(", ")
        };
        match self {
            Self::Votes(ids) => format!("these voters are down and have not been replaced yet: {}", names(ids)),
            Self::Departures(ids) => format!("these voters are still leaving: {}", names(ids)),
            Self::VotersChange => "the voters are changing".to_owned(),
            Self::Slots(ids, count) => format!("{count} slots of the ring have not yet moved away from {}", names(ids)),
            Self::Copies(count) => format!("{count} slots of the ring do not have their third copy yet"),
            Self::FewNodes(count) => format!("it takes {MIN_VOTERS} running nodes to tolerate a failure, not {count}"),
            Self::FewVoters(count) => {
                format!("it takes {MIN_VOTERS} voters to tolerate a failure, but `muster config voters` is {count}")
            }
            Self::LostSlots(ids, count) => format!(
                "{count} slots of the ring have no quorum without the disks of {}; start these nodes again, or see \
                 `muster ring forget --help` if the disks are lost",
                names(ids)
            ),
            Self::Unhealthy(nodes) => {
                let faults: Vec<String> = nodes.iter().map(|(id, fault)| format!("{} {fault}", name(*id))).collect();
                faults.join("; ")
            }
            Self::DownReceivers(ids) => format!(
                "some of its ring data would go to nodes that are down: {}; start them, or use `muster remove`",
                names(ids)
            ),
            Self::NoMajority(ids) if ids.is_empty() => "no other voter would remain".to_owned(),
            Self::NoMajority(ids) => format!("the live voters would be no majority; not seen: {}", names(ids)),
        }
    }
}
