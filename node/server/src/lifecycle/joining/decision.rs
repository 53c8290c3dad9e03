//! Decides what a node without a cluster does next. `testdata/joining.txt` lists the decision for every kind of input.
//!
//! | this node | it finds | it waits until |
//! |---|---|---|
//! | any | a member of a cluster, through its own seeds | that cluster admits it |
//! | any | a node of an incompatible release | that node has stopped, and this node or a peer has restored data |
//! | any | members of several clusters | its seeds lead to only one |
//! | never a member | unrelated clusters in its registries and in `--join` | both lead to the same cluster, normally after a restart with other flags |
//! | empty | a fenced node | its seeds lead to the successor, or to a restored node |
//! | empty | a restored node | that node has bootstrapped the cluster |
//! | empty | an archive with data, or no access to the archive | the archive is restored, or turns out to be empty |
//! | former member | nothing | its cluster admits it, or an operator abandons that cluster in the registry |
//! | restored | its predecessor, unless that node is fenced, or the cluster of an earlier restore | it is restarted, because that cluster may be down only for a moment |
//! | restored | a cluster or a node with other data | that cluster or node is gone |

use std::collections::BTreeMap;
use std::net::SocketAddr;

use muster_api::escape::shell_quote;
use muster_common::paths::shell_quote_path;
use uuid::Uuid;

use super::choice::Dispute;
use super::obstacles::Obstacle;
use crate::admin::readiness::{WaitKind, Waiting};
use crate::flags::Flags;

/// What the data directory of a node without a cluster holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// Nothing.
    New,
    /// The quarantined data of a cluster, which may be newer than any archive.
    FormerMember,
    /// The same, but an operator has deleted that cluster's record from the registry.
    Abandoned,
    /// Data from `muster restore`.
    Restored,
}

/// What a node without a cluster has found out about its surroundings.
#[derive(Debug, Clone)]
pub(super) struct Observations {
    pub(super) nomination: Nomination,
    pub(super) obstacle: Option<Obstacle>,
    pub(super) archive: ArchiveState,
}

/// Which node should bootstrap, according to the registries or the election.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Nomination {
    /// This node has no part to play, at least for now.
    Pending(WaitReason),
    /// The election asks for this node's vote.
    Candidate { id: Uuid, is_restored: bool },
    /// This node was chosen, or is alone.
    ThisNode,
    /// This node was chosen earlier, and has already saved the id of the new cluster.
    Claimed,
}

/// What the archive means for an empty node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ArchiveState {
    /// The archive is empty, or the node has none.
    Empty,
    /// The archive has not responded yet.
    Unread,
    /// The archive cannot be read, for this reason.
    Unusable(String),
    /// The archive has the data of this cluster.
    HasData(Uuid, AutoRestore),
}

/// How far `--restore-if-empty` has come.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum AutoRestore {
    Off,
    /// The old cluster has not been silent for long enough.
    TooEarly,
    /// The live node with the lowest id restores, and has this name.
    ByOtherNode(String),
    /// An attempt has recently failed with this error.
    Failed(String),
    Due,
}

/// The next step of a node without a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Decision {
    Wait(WaitReason),
    /// Support this node in the election of the bootstrap node.
    Vote(Uuid),
    Bootstrap,
    RestoreArchive,
}

/// Why a node has no cluster yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum WaitReason {
    /// The registries have not chosen this node. Holds their explanation.
    Registry(String),
    /// The election of the bootstrap node is not over. Holds its state.
    Election(String),
    /// The registries know this cluster.
    Admission(Uuid),
    /// The registries knew this cluster, and may have lost their data while its members are down.
    ForgottenCluster(Uuid),
    FormerCluster,
    /// The seeds lead to these clusters, each with the address of a member.
    SeveralClusters(BTreeMap<Uuid, SocketAddr>),
    Disputed(Dispute),
    /// This node is a read replica, which never bootstraps.
    ReadReplica,
    Peer(Obstacle),
    UnreadArchive,
    UnusableArchive(String),
    ManualRestore(Uuid),
    Silence,
    RestoreByOtherNode(String),
    FailedRestore(String),
}

pub(super) fn decide(origin: Origin, seen: &Observations) -> Decision {
    use Decision::{Bootstrap, Vote, Wait};
    use Nomination::{Candidate, Claimed, Pending, ThisNode};
    use Obstacle::{
        Conflict, Fenced, IncompatibleRelease, LiveCluster, NoGossip, NoResponse, RestoredPeer, Searching, Survivor,
    };

    // The archive is the last resort, so it counts only if no other node may have the data.
    if seen.obstacle.is_none()
        && !matches!(seen.nomination, Claimed | Pending(WaitReason::Disputed(_)))
        && let Some(decision) = decide_by_archive(origin, &seen.archive)
    {
        return decision;
    }
    match (&seen.nomination, &seen.obstacle) {
        (_, Some(conflict @ (Conflict(_) | IncompatibleRelease(_)))) => Wait(WaitReason::Peer(conflict.clone())),
        // An election that waits is of no interest if another node has data.
        (
            Pending(WaitReason::Election(_)),
            Some(peer @ (LiveCluster { .. } | Fenced { .. } | Survivor { .. } | RestoredPeer(_))),
        ) => Wait(WaitReason::Peer(peer.clone())),
        (Pending(reason), _) => Wait(reason.clone()),
        (
            _,
            Some(
                peer @ (LiveCluster { .. } | Fenced { .. } | Survivor { .. } | NoResponse(_) | NoGossip(_) | Searching),
            ),
        ) => Wait(WaitReason::Peer(peer.clone())),
        // The other nodes, including a restored one, may already be waiting for the claimed cluster.
        (Claimed, None | Some(RestoredPeer(_))) => Bootstrap,
        (ThisNode | Candidate { .. }, _) if origin == Origin::FormerMember => Wait(WaitReason::FormerCluster),
        (Candidate { id, is_restored: true }, Some(RestoredPeer(_))) | (Candidate { id, .. }, None) => Vote(*id),
        (ThisNode | Candidate { is_restored: false, .. }, Some(peer @ RestoredPeer(_))) => {
            Wait(WaitReason::Peer(peer.clone()))
        }
        (ThisNode, None) => Bootstrap,
    }
}

/// Returns `None` if the archive does not stand in the way of a bootstrap.
fn decide_by_archive(origin: Origin, archive: &ArchiveState) -> Option<Decision> {
    use ArchiveState::{Empty, HasData, Unread, Unusable};
    use Origin::{Abandoned, FormerMember, New, Restored};
    let reason = match (origin, archive) {
        (Restored, _) | (_, Empty) => return None,
        (_, Unread) => WaitReason::UnreadArchive,
        (_, Unusable(error)) => WaitReason::UnusableArchive(error.clone()),
        (FormerMember | Abandoned, HasData(cluster, _)) | (New, HasData(cluster, AutoRestore::Off)) => {
            WaitReason::ManualRestore(*cluster)
        }
        (New, HasData(_, AutoRestore::TooEarly)) => WaitReason::Silence,
        (New, HasData(_, AutoRestore::ByOtherNode(name))) => WaitReason::RestoreByOtherNode(name.clone()),
        (New, HasData(_, AutoRestore::Failed(error))) => WaitReason::FailedRestore(error.clone()),
        (New, HasData(_, AutoRestore::Due)) => return Some(Decision::RestoreArchive),
    };
    Some(Decision::Wait(reason))
}

impl WaitReason {
    /// Describes the reason for the operator. `registry_flags` are the flags with which `muster` reaches this node's
    /// registries, and `seeds` are the peer addresses that this node knows.
    pub(super) fn describe(&self, flags: &Flags, registry_flags: &str, seeds: &[String]) -> Waiting {
        use WaitKind::{Admission, Archive, Bootstrap, Conflict};
        let archive = flags.archive.location.as_ref().map(ToString::to_string).unwrap_or_default();
        let secret = flags.tls.secret.as_ref();
        match self {
            Self::Registry(why) | Self::Election(why) => Bootstrap.because(why),
            Self::Admission(cluster) => Admission.because(format!("waiting for cluster {cluster} to admit this node")),
            Self::ForgottenCluster(cluster) => Admission.because(format!(
                "the registry no longer knows cluster {cluster}; this node keeps waiting for it. If that cluster is \
                 permanently lost, run `muster cluster release-name {registry_flags}`"
            )),
            Self::FormerCluster if !flags.registry_address.is_empty() => Admission.because(format!(
                "waiting for the cluster that this node belonged to, although the registry does not know it. Start its \
                 nodes. Only if their data is permanently lost, run `muster cluster release-name {registry_flags}`"
            )),
            Self::FormerCluster if seeds.is_empty() => Admission.because(
                "this node has quarantined its data and must join a cluster, but knows no other node; restart it with \
                 --join or --registry-address",
            ),
            Self::FormerCluster => {
                Admission.because(format!("waiting for a cluster member at one of {}", seeds.join(", ")))
            }
            Self::SeveralClusters(clusters) => Conflict.because(format!(
                "this node joins no cluster, because its seeds lead to {}. An address may have a new owner; restart \
                 this node with a --join that names only nodes of its own cluster",
                Vec::from_iter(clusters.iter().map(|(id, at)| format!("cluster {id} at {at}"))).join(" and ")
            )),
            Self::Disputed(Dispute { recorded, others }) => {
                let others = others.iter().map(|(address, cluster)| match cluster {
                    Some(id) => format!("the unrelated cluster {id} at {address}"),
                    None => format!("a cluster at {address} whose name is not {:?}", flags.cluster.0),
                });
                Conflict.because(format!(
                    "this node joins no cluster, because --registry-address {} leads to cluster {recorded}, but --join \
                     leads to {}. Correct or remove the wrong setting, which may come from MUSTER_REGISTRY_ADDRESS or \
                     MUSTER_JOIN, and restart this node",
                    flags.registry_address.join(","),
                    Vec::from_iter(others).join(" and ")
                ))
            }
            Self::ReadReplica => Admission.because("this read replica is waiting for a cluster to admit it"),
            Self::Peer(Obstacle::Conflict(conflict)) => Conflict.because(conflict),
            Self::Peer(old @ Obstacle::IncompatibleRelease(_)) => Conflict.because(old),
            Self::Peer(cluster @ Obstacle::LiveCluster { .. }) => Admission.because(cluster),
            Self::Peer(obstacle) => Bootstrap.because(obstacle),
            Self::UnreadArchive => Archive.because("checking whether the archive has data"),
            Self::UnusableArchive(error) => Archive.because(format!(
                "this node is empty, and does not bootstrap while it cannot use the archive {archive}: {error}"
            )),
            Self::ManualRestore(cluster) => Archive.because(format!(
                "this node is empty, but the archive has the data of cluster {cluster}. Start that cluster's nodes. If \
                 their disks are lost, stop this node, run `muster restore {} --replace --data-dir {}{}`, and start \
                 it again. Add --abandon-data to give up any ring data on this disk. For a new, empty cluster, use \
                 another --archive",
                shell_quote(&archive),
                shell_quote_path(&flags.data_dir),
                secret.map(|file| format!(" --secret {}", shell_quote_path(file))).unwrap_or_default()
            )),
            Self::Silence => Archive.because(format!(
                "the archive {archive} will be restored once its cluster has been silent for two minutes"
            )),
            Self::RestoreByOtherNode(name) => {
                Archive.because(format!("waiting for {name} to restore the archive {archive}; see its log"))
            }
            Self::FailedRestore(error) => Archive.because(format!("the automatic restore failed: {error}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Debug;

    use super::*;
    use crate::lifecycle::joining::obstacles::RestoreConflict;

    /// Returns the names of the variants in `value`, without their other contents.
    fn variants(value: &impl Debug) -> String {
        let text = format!("{value:?}").replace("is_restored: true", "Restored");
        let words = text.split(|c: char| !c.is_alphabetic()).filter(|word| word.starts_with(char::is_uppercase));
        words.filter(|word| !["Some", "Peer", "OtherBackup"].contains(word)).collect::<Vec<_>>().join(":")
    }

    #[test]
    fn every_combination_has_the_reviewed_decision() {
        let (id, address, text) = (Uuid::nil(), "10.0.0.1:1".parse().unwrap(), String::new);
        let nominations = [
            Nomination::Pending(WaitReason::Registry(text())),
            Nomination::Pending(WaitReason::Election(text())),
            Nomination::Candidate { id, is_restored: false },
            Nomination::Candidate { id, is_restored: true },
            Nomination::ThisNode,
            Nomination::Claimed,
        ];
        let obstacles = [
            Obstacle::Conflict(RestoreConflict::OtherBackup(text())),
            Obstacle::IncompatibleRelease(address),
            Obstacle::LiveCluster { cluster: id, address },
            Obstacle::NoResponse(address),
            Obstacle::NoGossip(address),
            Obstacle::Searching,
            Obstacle::RestoredPeer(text()),
        ];
        let mut archives = vec![ArchiveState::Empty, ArchiveState::Unread, ArchiveState::Unusable(text())];
        let waiting = [AutoRestore::TooEarly, AutoRestore::ByOtherNode(text()), AutoRestore::Failed(text())];
        for restore in [AutoRestore::Off].into_iter().chain(waiting).chain([AutoRestore::Due]) {
            archives.push(ArchiveState::HasData(id, restore));
        }

        let line = |head: String, cells: [String; 6]| {
            format!("{head:33}{}", cells.map(|cell| format!("{cell:25}")).concat()).trim_end().to_owned() + "\n"
        };
        let mut table = String::new();
        for origin in [Origin::New, Origin::FormerMember, Origin::Abandoned, Origin::Restored] {
            let row = |obstacle: Option<&Obstacle>, archive: &ArchiveState| {
                nominations.clone().map(|nomination| {
                    let seen = Observations { nomination, obstacle: obstacle.cloned(), archive: archive.clone() };
                    variants(&decide(origin, &seen))
                })
            };
            table += &line(format!("# {origin:?}"), nominations.each_ref().map(variants));
            for archive in &archives {
                table += &line(format!("archive {}", variants(archive)), row(None, archive));
            }
            for obstacle in &obstacles {
                let decisions = row(Some(obstacle), &ArchiveState::Empty);
                assert!(archives.iter().all(|archive| row(Some(obstacle), archive) == decisions));
                table += &line(format!("{}, any archive", variants(obstacle)), decisions);
            }
        }
        muster_test_support::transcript::assert_matches(
            concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/joining.txt"),
            &table,
        );
    }
}
