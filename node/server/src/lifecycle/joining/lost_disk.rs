//! Stops a first node that has returned without its disk from serving a second cluster.
//!
//! ```text
//! n1, started without --join, loses its disk, and bootstraps again
//! n2 misses n1 ── dials its address: "cluster C, created at T, lists n1 here" ──> the new n1 fences itself
//! ```
//!
//! The older cluster dials, because the new node may not know its own address, as behind NAT. The new node decides,
//! because only it knows where its data came from.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use muster_replication::peers::greeting::MissingMember;
use muster_replication::raft::{ClusterView, Replication};
use muster_store::datadir::identity::Takeover;
use uuid::Uuid;

use super::ClusterJoiner;

/// What a node knows about itself and its cluster when another cluster misses a member at its address.
#[derive(Debug, Clone, Copy)]
struct OwnCluster<'a> {
    id: Uuid,
    node_name: &'a str,
    /// `None` for a restored or recovered cluster.
    bootstrapped_empty_at: Option<u64>,
    members: usize,
}

/// Returns the voters and learners that gossip does not consider alive.
pub(super) fn list_missing_members(view: &ClusterView) -> BTreeSet<Uuid> {
    let list = view.member_list();
    let mut ids = &view.voters() | &view.learners();
    ids.retain(|id| *id != view.me() && !list.members.get(id).is_some_and(|member| member.state.is_live()));
    ids
}

impl ClusterJoiner {
    /// Returns what to tell the nodes at the last known addresses of the members `ids`.
    pub(super) async fn describe_missing_members(&self, ids: &BTreeSet<Uuid>) -> BTreeMap<SocketAddr, MissingMember> {
        let Replication { view, ancestry, .. } = &*self.replication;
        let list = view.member_list();
        let mut missing = BTreeMap::new();
        let (Some(cluster), Some(created), Some(own), false) =
            (view.cluster_id(), ancestry.unix_time_of_creation(), list.members.get(&view.me()), view.is_fenced())
        else {
            return missing;
        };
        for &id in ids {
            let address = match list.members.get(&id) {
                Some(member) => Some(member.peer),
                None => self.context.with_identity(move |identity| identity.voter_address(id)).await,
            };
            let member = MissingMember { name: view.name(id), cluster, created, missed_by: own.peer };
            missing.extend(address.map(|address| (address, member)));
        }
        missing
    }
}

/// Returns the fence for this node, if it is `missing` without its disk.
pub(super) fn check_for_lost_disk(replication: &Replication, name: &str, missing: &MissingMember) -> Option<Takeover> {
    let Replication { view, ancestry, .. } = replication;
    let own = OwnCluster {
        id: view.cluster_id()?,
        node_name: name,
        bootstrapped_empty_at: ancestry.unix_time_of_empty_bootstrap(),
        members: view.voters().len() + view.learners().len(),
    };
    is_accident(own, missing).then(|| Takeover {
        successor: missing.cluster,
        replaces: vec![own.id],
        address: missing.missed_by,
        is_accident: true,
    })
}

fn is_accident(own: OwnCluster<'_>, missing: &MissingMember) -> bool {
    // A tie cannot stop both clusters, because the other one has at least two members.
    let is_newer = own.bootstrapped_empty_at.is_some_and(|created| missing.created <= created);
    own.id != missing.cluster && own.node_name == missing.name && own.members == 1 && is_newer
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_newer_empty_namesake_that_is_alone_is_an_accident() {
        let [old, new] = [1, 2].map(Uuid::from_u128);
        let missing =
            MissingMember { name: "n1".into(), cluster: old, created: 50, missed_by: ([10, 0, 0, 2], 1).into() };
        let own = OwnCluster { id: new, node_name: "n1", bootstrapped_empty_at: Some(60), members: 1 };
        for (case, own, expected) in [
            ("a lost disk", own, true),
            ("within the same second", OwnCluster { bootstrapped_empty_at: Some(50), ..own }, true),
            ("an older cluster", OwnCluster { bootstrapped_empty_at: Some(49), ..own }, false),
            ("restored or recovered", OwnCluster { bootstrapped_empty_at: None, ..own }, false),
            ("another name", OwnCluster { node_name: "n2", ..own }, false),
            ("not alone", OwnCluster { members: 2, ..own }, false),
            ("an old copy of the member's disk", OwnCluster { id: old, ..own }, false),
        ] {
            assert_eq!(is_accident(own, &missing), expected, "{case}");
        }
    }
}
