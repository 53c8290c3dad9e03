//! Collects the lasting conditions that this node has noticed, for `/cluster/status`, `muster doctor` and the metrics.

use std::collections::BTreeMap;

use muster_api::health::{Level, Warning, WarningKind};
use muster_common::metrics::MetricsPage;
use muster_common::paths::with_given_paths;
use muster_common::warnings::{self, Severity};
use muster_store::model::records;
use uuid::Uuid;

use super::Reporter;

/// What this node's checks of its connections have found.
#[derive(Debug, Clone, Default)]
pub(crate) struct Connectivity {
    /// Why this node and its peers cannot connect.
    pub(crate) warnings: Vec<Warning>,
    /// The conditions that slow gossip down.
    pub(crate) gossip_warnings: Vec<Warning>,
    /// A warning or a note about each other cluster that this node is in contact with.
    pub(crate) neighbors: BTreeMap<Uuid, Warning>,
    /// Whether a peer has reached this node at its advertised address.
    pub(crate) is_address_confirmed: bool,
}

impl Reporter {
    /// Appends the first problem with this node's connections, if there is one, to the reason why it cannot serve.
    pub(super) fn with_connection_problem(&self, reason: String) -> String {
        let connectivity = self.connectivity.borrow();
        let neighbor = connectivity.neighbors.values().find(|it| it.level != Level::Note);
        let shared_address = self.shared_address_warning();
        match neighbor.or(shared_address.as_ref()).or(connectivity.warnings.first()) {
            Some(Warning { what, advice, .. }) => format!("{reason}; {what}. {}", advice.trim_end_matches('.')),
            None => reason,
        }
    }

    /// Returns a warning if a registry lists another node at this node's address.
    fn shared_address_warning(&self) -> Option<Warning> {
        let me = self.view.me();
        let address = self.view.member_list().members.get(&me)?.peer.to_string();
        let is_shared =
            self.registries.as_ref()?.borrow().seeds.iter().any(|seed| seed.id != me && seed.peer == address);
        let what = format!("several nodes advertise the same address, {address}");
        is_shared.then(|| Warning::new(WarningKind::Address, what, muster_doctor::SHARED_ADDRESS_ADVICE))
    }

    pub(crate) fn warnings(&self) -> Vec<Warning> {
        let Connectivity { warnings: mut all, gossip_warnings, neighbors, .. } = self.connectivity.borrow().clone();
        all.extend(gossip_warnings);
        all.extend(neighbors.into_values());
        for link in self.replication.health.broken_links() {
            if self.view.is_alive_in_gossip(link.to) {
                let what = link.fault.describe(&self.view.name(link.to));
                all.push(Warning::new(WarningKind::Link, what, link.fault.advice()));
            }
        }
        let lost_registries = self.registries.iter().flat_map(|state| state.borrow().lost_registries.clone());
        for (url, error) in lost_registries {
            let advice = "The cluster keeps running, but new nodes and new clients cannot find it through this registry. \
                Start the registry, or correct --registry-address.";
            all.push(Warning::new(WarningKind::Registry, format!("cannot register with {url}: {error}"), advice));
        }
        for (id, member) in self.view.member_list().members.iter().filter(|(_, member)| member.state.is_live()) {
            let outdated = self.view.outdated_release_message(*id, &member.metadata);
            all.extend(outdated.map(|what| Warning::new(WarningKind::Peer, what, "")));
        }
        let me = self.view.me();
        if self.flags.replica && (self.view.voters().contains(&me) || self.view.holds_slots()) {
            let what = "runs with --replica, but has not handed over its vote or its ring data yet";
            let advice = "The cluster depends on it until then. If this lasts, start another node to take its place.";
            all.push(Warning::new(WarningKind::Environment, what, advice));
        }
        for record in records::find_malformed(&self.view.configuration()) {
            let advice = "See \"A replicated record is malformed\" in docs/operations/troubleshooting.md.";
            all.push(Warning::new(WarningKind::Task, record.to_string(), advice));
        }
        for what in warnings::failing_tasks() {
            all.push(Warning::new(WarningKind::Task, with_given_paths(&what), "The node's log has the details."));
        }
        for (severity, what) in warnings::permanent() {
            let level = if severity == Severity::Note { Level::Note } else { Level::Warning };
            all.push(Warning { level, ..Warning::new(WarningKind::Environment, with_given_paths(&what), "") });
        }
        all.extend(self.budget_warnings());
        all
    }

    pub(super) fn collect_warning_metrics(&self, into: &mut MetricsPage) {
        use WarningKind::{Address, Budget, Environment, Link, Peer, Registry, SplitBrain, Task, Udp};
        let warnings = self.warnings();
        let count = |kind| warnings.iter().filter(|it| it.kind == kind && it.level != Level::Note).count();
        let counts = [Registry, Address, Peer, SplitBrain, Link, Udp, Task, Environment, Budget]
            .map(|kind| (kind.name(), count(kind)));
        into.add_labeled_gauges(
            "muster_warnings",
            "Lasting conditions that `muster doctor` warns about.",
            "kind",
            counts,
        );
    }
}
