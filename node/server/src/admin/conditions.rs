//! Collects the conditions that this node has noticed, for `/cluster/status`, `muster doctor` and the metrics.
//!
//! Conditions that follow from the other fields of the status come from [`muster_doctor::diagnose_node`] instead.

use std::collections::BTreeMap;

use muster_api::health::{Code, Condition, Level};
use muster_common::paths::with_given_paths;
use muster_common::warnings;
use muster_doctor::{FENCED_ADVICE, LOST_DISK_ADVICE, RESTORED_DISKS_ADVICE};
use muster_store::model::records;
use uuid::Uuid;

use super::Reporter;
use super::readiness::WaitKind;

/// What this node's checks of its connections have found.
#[derive(Debug, Clone, Default)]
pub(crate) struct Connectivity {
    /// Why this node and its peers cannot connect.
    pub(crate) warnings: Vec<Condition>,
    /// The conditions that slow gossip down.
    pub(crate) gossip_warnings: Vec<Condition>,
    /// A warning or a note about each other cluster that this node is in contact with.
    pub(crate) neighbors: BTreeMap<Uuid, Condition>,
    /// Whether a peer has reached this node at its advertised address.
    pub(crate) is_address_confirmed: bool,
    /// Whether that has been so at any time since the start.
    pub(crate) was_address_confirmed: bool,
}

impl Reporter {
    /// Appends the first problem with this node's connections, if there is one, to the reason why it cannot serve.
    pub(super) fn with_connection_problem(&self, reason: String) -> String {
        let connectivity = self.connectivity.borrow();
        let neighbor = connectivity.neighbors.values().find(|it| it.level != Level::Note);
        let shared_address = self.shared_address_warning();
        match neighbor.or(shared_address.as_ref()).or(connectivity.warnings.first()) {
            Some(Condition { what, advice, .. }) => format!("{reason}; {what}. {}", advice.trim_end_matches('.')),
            None => reason,
        }
    }

    /// Returns a warning if a registry lists another node at this node's address.
    fn shared_address_warning(&self) -> Option<Condition> {
        let me = self.view.me();
        let address = self.view.member_list().members.get(&me)?.peer.to_string();
        let is_shared =
            self.registries.as_ref()?.borrow().seeds.iter().any(|seed| seed.id != me && seed.peer == address);
        let what = format!("several nodes advertise the same address, {address}");
        is_shared.then(|| Code::WRONG_ADDRESS.warning(what, muster_doctor::SHARED_ADDRESS_ADVICE))
    }

    pub(crate) fn conditions(&self) -> Vec<Condition> {
        let mut all = warnings::kept();
        all.extend(self.network_conditions());
        all.extend(self.quorum_conditions());
        all.extend(self.budget_warnings());
        if self.flags.replica && (self.view.voters().contains(&self.view.me()) || self.view.holds_slots()) {
            let what = "runs with --replica, but has not handed over its vote or its ring data yet";
            let advice = "The cluster depends on it until then. If this lasts, start another node to take its place.";
            all.push(Code::REPLICA_PENDING.warning(what, advice));
        }
        for record in records::find_malformed(&self.view.configuration()) {
            let advice = "See \"A replicated record is malformed\" in docs/operations/troubleshooting.md.";
            all.push(Code::MALFORMED_RECORD.warning(record.to_string(), advice));
        }
        for what in warnings::failing_tasks() {
            all.push(Code::TASK_FAILING.warning(with_given_paths(&what), "The node's log has the details."));
        }
        all.into_iter().map(|condition| condition.about(&self.flags.name)).collect()
    }

    fn quorum_conditions(&self) -> Vec<Condition> {
        let mut all = Vec::new();
        if let Some(takeover) = self.view.takeover().filter(|it| it.is_accident) {
            let what = format!(
                "is fenced, because it started without data and bootstrapped a second cluster, although the older \
                 cluster {} lists it as a member",
                takeover.successor
            );
            all.push(Code::FENCED.critical(what, LOST_DISK_ADVICE));
        } else if let Some(takeover) = self.view.takeover() {
            let what = format!("is fenced, because cluster {} has replaced its cluster", takeover.successor);
            all.push(Code::FENCED.critical(what, FENCED_ADVICE));
        }
        if self.wait_kind() == Some(WaitKind::Rebuild) {
            let advice = "Keep the node running. See docs/operations/machine-snapshots.md.";
            all.push(Code::OUTDATED_DISK.warning("must not vote, because its disk is outdated", advice));
        }
        if self.view.sees_too_few_voters() {
            let advice = "Start the missing voters, or check that this node can reach them.";
            all.push(Code::TOO_FEW_VOTERS.warning("sees too few voters for a quorum", advice));
        }
        if self.view.needs_recovery() {
            let what = "sees no quorum of voters whose disks are current";
            all.push(Code::NEEDS_RECOVERY.critical(what, format!("{RESTORED_DISKS_ADVICE}.")));
        }
        // For any other node, the conflict is the reason why it has no leader.
        if self.view.cluster_id().is_some() && self.not_participating_reason().is_none() {
            let describe =
                |message| Code::NAME_CONFLICT.critical(format!("two clusters have the same name: {message}"), "");
            all.extend(self.registry_conflict().map(describe));
        }
        all
    }

    fn network_conditions(&self) -> Vec<Condition> {
        let Connectivity { warnings, gossip_warnings: mut all, neighbors, was_address_confirmed, .. } =
            self.connectivity.borrow().clone();
        let is_address_right = was_address_confirmed && self.view.leader().is_some();
        for mut warning in warnings {
            // An address that has worked fails its check because of the network.
            if is_address_right && warning.code == Code::WRONG_ADDRESS {
                warning.code = Code::LINK_BROKEN;
            }
            all.push(warning);
        }
        all.extend(neighbors.into_values());
        all.extend(self.peer_filter.condition());
        all.extend(self.replication.health.describe_flapping_links());
        for link in self.replication.health.broken_links() {
            if self.view.is_alive_in_gossip(link.to) {
                let what = link.fault.describe(&self.view.name(link.to));
                all.push(Code::LINK_BROKEN.warning(what, link.fault.advice()));
            }
        }
        let lost_registries = self.registries.iter().flat_map(|state| state.borrow().lost_registries.clone());
        for (url, error) in lost_registries {
            let advice = "The cluster keeps running, but new nodes and new clients cannot find it through this registry. \
                Start the registry, or correct --registry-address or the registry's --allowed-networks.";
            all.push(Code::REGISTRY_UNREACHABLE.warning(format!("cannot register with {url}: {error}"), advice));
        }
        for (id, member) in self.view.member_list().members.iter().filter(|(_, member)| member.state.is_live()) {
            let outdated = self.view.outdated_release_message(*id, &member.metadata);
            all.extend(outdated.map(|what| Code::PEER_OUTDATED.warning(what, "")));
        }
        all
    }
}
